//! Requests for which the kernel holds a directory's lock, and for a rename perhaps the whole mount's.
//!
//! If such a request waited, every look-up and change in the directory would queue behind it, and then wait in turn. So it
//! gets ESTALE. The kernel drops its locks and walks the path again, and the first request of that walk waits instead. If
//! the path has no directory (a bare name, on a mount whose permissions the kernel does not check), the walk sends no such
//! request, and the call waits with the lock. A CREATE waits for a hand-over in the same way.
//!
//! A call also waits with the lock soon after a hand-over, and in an overwrite whose open a removal has overtaken.
//!
//! # Calls that wait for a removal (docs/reference/removals.md)
//!
//! A call that [waits for a removal](../removals.md#during-a-removal) normally delays no other call, but it can hold up the
//! lookups in its directory.
//! If such a call times out, further changes there fail with EBUSY at once, for another period of `--fence-wait`.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use fuser::INodeNo;

use crate::fuse::caller::DirectoryLockingRequest;
use crate::fuse::inodes::InodeNumberMap;
use crate::store::{NodeId, WorkBeforeMkdirOrRename};
use crate::sync::Mutex;

/// How long the kernel's retry is awaited after an ESTALE or a wait. It never comes if the second path walk fails.
pub(in crate::fuse) const EXPECTED_RETRY_LIFETIME: Duration = Duration::from_secs(5);

pub(in crate::fuse) enum RequestWaitCause {
    /// A removal is under way, and blocks changes in this directory's tenant.
    Fence(INodeNo),
    Backlog(WorkBeforeMkdirOrRename),
}

pub(in crate::fuse) enum EstaleRetryStage {
    Sent(RequestWaitCause),
    /// The request got ESTALE during a hand-over of the mount to another daemon. Its retry will wait for the hand-over.
    SentFromGate,
    /// The retried request has waited for a removal until its time limit, the option `--fence-wait`, ran out.
    TimedOut,
    /// The retry is walking its path, and may still have to wait while it has directories locked.
    Walking,
}

impl EstaleRetryStage {
    /// Whether the first request of the retry has yet to come.
    pub(in crate::fuse) fn is_awaiting_first_request(&self) -> bool {
        matches!(self, EstaleRetryStage::Sent(_) | EstaleRetryStage::SentFromGate)
    }
}

pub(in crate::fuse) struct DirLockingRequestEstaleRetry {
    pub(in crate::fuse) locked: DirectoryLockingRequest,
    pub(in crate::fuse) stage: EstaleRetryStage,
    until: Instant,
}

pub(in crate::fuse) struct DirectoryLockRetryTracker {
    /// The retries that are expected or under way, by thread id.
    retries: Mutex<HashMap<u32, DirLockingRequestEstaleRetry>>,
    /// False while `retries` is empty, so that most requests need not lock `retries`.
    has_retries: AtomicBool,
    /// For each directory where a wait timed out, until when requests skip the wait, since they have queued already.
    timed_out: Mutex<HashMap<INodeNo, Instant>>,
    begun: Instant,
}

tables!(DirectoryLockRetryTracker { retries, timed_out });

impl DirectoryLockRetryTracker {
    pub(in crate::fuse) fn new() -> DirectoryLockRetryTracker {
        let (retries, has_retries, timed_out) = Default::default();
        DirectoryLockRetryTracker { retries, has_retries, timed_out, begun: Instant::now() }
    }

    pub(in crate::fuse) fn update_retries_by_thread_if_any<T>(
        &self,
        change: impl FnOnce(&mut HashMap<u32, DirLockingRequestEstaleRetry>) -> Option<T>,
    ) -> Option<T> {
        if !self.has_retries.load(Ordering::Acquire) {
            return None;
        }
        let mut retries = self.retries.lock();
        let now = Instant::now();
        retries.retain(|_, retry| now < retry.until);
        self.has_retries.store(!retries.is_empty(), Ordering::Release);
        change(&mut retries)
    }

    pub(in crate::fuse) fn expect_retry(&self, locked: DirectoryLockingRequest, stage: EstaleRetryStage) {
        let mut retries = self.retries.lock();
        retries.insert(
            locked.who.tid,
            DirLockingRequestEstaleRetry { locked, stage, until: Instant::now() + EXPECTED_RETRY_LIFETIME },
        );
        self.has_retries.store(true, Ordering::Release);
    }

    pub(in crate::fuse) fn has_recent_timeout_in(&self, dir: INodeNo) -> bool {
        let mut timed_out = self.timed_out.lock();
        timed_out.retain(|_, until| Instant::now() < *until);
        timed_out.contains_key(&dir)
    }

    /// Whether a call's retry after ESTALE is about to walk to `dir`, whose attributes the kernel must then not cache.
    pub(in crate::fuse) fn expects_retry_in(&self, inodes: &InodeNumberMap, dir: NodeId) -> bool {
        let is_sent = |retry: &DirLockingRequestEstaleRetry| {
            retry.stage.is_awaiting_first_request() && retry.locked.dirs[0] == inodes.number(dir)
        };
        self.update_retries_by_thread_if_any(|retries| retries.values().any(is_sent).then_some(())).is_some()
    }

    /// Makes requests that have `dir` locked fail instead of waiting, until the time `until`.
    pub(in crate::fuse) fn fail_waits_in_directory_until(&self, dir: INodeNo, until: Instant) {
        self.timed_out.lock().insert(dir, until);
    }

    /// How long this daemon has been tracking retries.
    pub(in crate::fuse) fn time_since_creation(&self) -> Duration {
        self.begun.elapsed()
    }
}
