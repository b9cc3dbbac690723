//! Remembers each thread whose request was answered with ESTALE (`writes::ticket`), and keeps files open for its retry.
//!
//! The kernel retries a call once, and a busy key is replaced faster than that. So the value that the second lookup finds
//! is kept open for the thread, and serves its request even if it has lost its key by then. The key had that value during
//! the call, and the kernel has checked its permissions.
//!
//! An overwriter gets its own inode the same way: its second lookup, and no other, leads there.

use std::collections::HashMap;
use std::fs::File;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::fuse::caller::Caller;
use crate::fuse::open_files::opened::OpenedFile;
use crate::fuse::open_files::pending_write::PendingWrite;
use crate::fuse::writes::OpenFileFlags;
use crate::fuse::writes::rules::StagedFileVisibility;
use crate::fuse::writes::ticket::{RetryRouteToInode, Ticket};
use crate::key::RecordKind;
use crate::store::base::epoch::tenant_epoch::TenantEpoch;
use crate::store::{self, NodeId};
use crate::sync::Mutex;

/// How long the daemon expects a thread's retry after ESTALE, unless another request of that thread ends the wait.
pub(crate) const ESTALE_RETRY_TIMEOUT: Duration = Duration::from_secs(5);

/// The retries after ESTALE that the daemon expects from the kernel, by thread id.
#[derive(Default)]
pub(crate) struct RetryTable {
    threads: Mutex<HashMap<u32, ThreadEstaleRetry>>,
}

tables!(RetryTable { threads });

/// One thread's expected retry after ESTALE, and the files that are kept open for it.
pub(crate) struct ThreadEstaleRetry {
    pub(crate) ticket: Ticket,
    until: Instant,
    /// An overwrite that was opened on a new inode in advance. The retry's lookup leads the kernel to that inode.
    pub(crate) reserved: Option<OpenedFile>,
    pub(crate) kept_open: Option<ValueKeptOpenForRetry>,
}

/// The value that a retry's lookup has found, which is kept open for the rest of the call.
#[derive(Clone)]
pub(crate) struct ValueKeptOpenForRetry {
    pub(crate) node: NodeId,
    pub(crate) kind: RecordKind,
    pub(crate) file: Arc<File>,
    pub(crate) tenant_epoch: Arc<TenantEpoch>,
    /// If the value was staged at the lookup, how visible it was to the caller.
    pub(crate) staged: Option<StagedFileVisibility>,
}

impl ValueKeptOpenForRetry {
    pub(crate) fn is_removed(&self) -> bool {
        self.tenant_epoch.fence.admits(self.tenant_epoch.epoch).is_err()
    }
}

impl RetryTable {
    pub(crate) fn with_callers_retry<T>(
        &self,
        who: Caller,
        read: impl FnOnce(&mut ThreadEstaleRetry) -> Option<T>,
    ) -> Option<T> {
        self.threads.lock().get_mut(&who.tid).filter(|retry| Instant::now() < retry.until).and_then(read)
    }

    /// The value that the lookup of the caller's retry has found, if that is `id`.
    pub(crate) fn value_kept_open(&self, who: Caller, id: NodeId) -> Option<ValueKeptOpenForRetry> {
        (who.arrival != RetryRouteToInode::First)
            .then(|| self.with_callers_retry(who, |r| r.kept_open.clone()))?
            .filter(|kept_open| kept_open.node == id)
    }

    /// The value that is kept open for the caller's retry, unless a removal has taken it or its record is invalid.
    pub(crate) fn valid_value_kept_open(&self, who: Caller, id: NodeId) -> Option<ValueKeptOpenForRetry> {
        let is_sound = |kept_open: &ValueKeptOpenForRetry| {
            kept_open.staged.is_some() || store::is_sound(&kept_open.file)
        };
        self.value_kept_open(who, id).filter(|kept_open| !kept_open.is_removed() && is_sound(kept_open))
    }

    /// The overwrite that was opened in advance for the caller's retry, and its inode. It may have been discarded since.
    pub(crate) fn reserved_overwrite(&self, who: Caller) -> Option<(Arc<PendingWrite>, NodeId)> {
        self.with_callers_retry(who, |retry| {
            let reserved = retry.reserved.as_ref()?;
            Some((reserved.handle.writing.clone()?, reserved.node()))
        })
    }

    /// The threads whose open is being retried and has not reached its file yet, each with the open's flags.
    pub(crate) fn opens_being_retried(&self) -> Vec<(u32, OpenFileFlags)> {
        let threads = self.threads.lock();
        let pending = threads.iter().filter(|(_, retry)| Instant::now() < retry.until);
        pending
            .filter_map(|(tid, retry)| Some((*tid, retry.ticket.open_flags_while_walking_path()?)))
            .collect()
    }

    /// Takes the overwrite that was opened in advance for the caller's retry, if `id` is its inode.
    pub(crate) fn take_open_prepared_for_retry(&self, who: Caller, id: NodeId) -> Option<OpenedFile> {
        self.with_callers_retry(who, |retry| retry.reserved.take_if(|reserved| reserved.node() == id))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.threads.lock().is_empty()
    }

    #[cfg(test)]
    pub(crate) fn forget_kept_open(&self) {
        self.threads.lock().values_mut().for_each(|retry| retry.kept_open = None);
    }

    /// Expects a retry from a thread. Returns any file opened for its earlier retry, which the caller must close.
    pub(crate) fn insert(
        &self,
        tid: u32,
        ticket: Ticket,
        reserved: Option<OpenedFile>,
    ) -> Option<OpenedFile> {
        let retry = ThreadEstaleRetry {
            ticket,
            until: Instant::now() + ESTALE_RETRY_TIMEOUT,
            reserved,
            kept_open: None,
        };
        let earlier = self.threads.lock().insert(tid, retry);
        earlier?.reserved
    }

    /// Stops expecting a retry from a thread. Returns the file that was opened in advance for that retry, if any.
    pub(crate) fn remove(&self, tid: u32) -> Option<OpenedFile> {
        let retry = self.threads.lock().remove(&tid);
        retry?.reserved
    }

    /// Removes and returns the expected retries that expire by `due`.
    pub(crate) fn take_expired(&self, due: Instant) -> Vec<ThreadEstaleRetry> {
        self.threads.lock().extract_if(|_, retry| retry.until <= due).map(|(_, retry)| retry).collect()
    }
}
