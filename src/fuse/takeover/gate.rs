//! The *gate*, at which new opens wait while the mount is handed to another daemon, and where the event loops then pause.
//!
//! The kernel locks a directory for a CREATE, and an open file may need that lock before it is closed: for a rename, or for
//! an invalidation that its close waits for. So a CREATE is sent into the kernel's retry where that is possible, and the
//! first request of that retry waits here instead (`fuse/retry/locked_dirs.rs`).

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use fuser::Errno;
use parking_lot::{Condvar, Mutex};

use super::held_reply::{HeldReply, kernel_resends};
use crate::fuse::caller::Caller;
use crate::fuse::inodes::InodeNumberMap;
use crate::fuse::writes::ticket::RetriedCallKind;

/// The kind of a request that waits while a hand-over blocks new opens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::fuse) enum HeldRequestKind {
    /// An OPEN or a TMPFILE, for which the kernel holds no lock.
    Open,
    /// A CREATE, for which the kernel has locked the directory.
    Create,
    /// The first request that the kernel sends when it retries a CREATE after ESTALE.
    Retry,
}

struct HeldOpen {
    who: Caller,
    waiter: HeldRequestKind,
    reply: HeldReply,
}

/// Holds new opens back while the mount is handed to another daemon, and pauses the event loops at the end of that.
#[derive(Default)]
pub(in crate::fuse) struct HandOverGate {
    closed: AtomicBool,
    /// The opens that wait for the hand-over. `None` while opens are allowed.
    held: Mutex<Option<Vec<HeldOpen>>>,
    resting: Mutex<PausedEventLoops>,
    changed: Condvar,
}

tables!(HandOverGate { held });

#[derive(Default)]
struct PausedEventLoops {
    loops: usize,
    /// How many times the paused loops were resumed. A change of this count ends their pause.
    woken: u64,
}

impl HandOverGate {
    pub(in crate::fuse) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    /// Lets a request that opens something through, or holds it. `fail` answers the request with an error.
    pub(in crate::fuse) fn admit_or_hold_open<R: Send + 'static>(
        &self,
        who: Caller,
        waiter: HeldRequestKind,
        reply: R,
        fail: fn(R, Errno),
        open: impl FnOnce(R) + Send + 'static,
    ) {
        self.hold(who, waiter, move |verdict| match verdict {
            Ok(()) => open(reply),
            Err(errno) => fail(reply, errno),
        });
    }

    /// Serves the first request of a CREATE that the kernel retries after ESTALE, or holds it during a hand-over. It is
    /// never refused, as the kernel retries only once. It opens nothing, so the next daemon can serve the rest of the call.
    pub(in crate::fuse) fn admit_or_hold_create_retry(
        &self,
        who: Caller,
        serve: impl FnOnce() + Send + 'static,
    ) {
        self.hold(who, HeldRequestKind::Retry, move |_| serve());
    }

    fn hold(
        &self,
        who: Caller,
        waiter: HeldRequestKind,
        finish: impl FnOnce(Result<(), Errno>) + Send + 'static,
    ) {
        if self.is_closed()
            && let Some(held) = &mut *self.held.lock()
        {
            return held.push(HeldOpen { who, waiter, reply: HeldReply(Box::new(finish)) });
        }
        finish(Ok(()));
    }

    pub(crate) fn close(&self) {
        self.held.lock().get_or_insert_default();
        self.closed.store(true, Ordering::Release);
    }

    /// Allows opens again, and serves the requests that were held back.
    pub(crate) fn open(&self) {
        self.closed.store(false, Ordering::Release);
        let held = self.held.lock().take();
        for open in held.into_iter().flatten() {
            open.reply.serve();
        }
    }

    /// Serves the held requests that `is_chosen` accepts, by their thread and kind. Other opens stay blocked.
    pub(crate) fn serve_chosen_held_requests(&self, is_chosen: impl Fn(u32, HeldRequestKind) -> bool) {
        for open in self.take_held_requests(|open| is_chosen(open.who.tid, open.waiter)) {
            open.reply.serve();
        }
    }

    fn take_held_requests(&self, is_chosen: impl Fn(&HeldOpen) -> bool) -> Vec<HeldOpen> {
        let mut held = self.held.lock();
        held.iter_mut().flat_map(|held| held.extract_if(.., |open| is_chosen(open))).collect()
    }

    /// Leaves the held requests to the next daemon, and tells that daemon which calls have used the kernel's one retry
    /// after ESTALE. Call this only once no event loop reads from the kernel any more.
    pub(crate) fn leave_held_opens_to_next_daemon(&self, inodes: &InodeNumberMap) {
        for HeldOpen { who, waiter, reply } in self.take_held_requests(|_| true) {
            if let RetriedCallKind::Open(flags) = who.call
                && (!kernel_resends() || waiter == HeldRequestKind::Retry)
            {
                inodes.journal_open_refused_with_estale(who.tid, flags.0);
            }
            reply.leave_to_next_daemon();
        }
    }

    /// Blocks the calling event loop until [`HandOverGate::resume_event_loops`] is called, or the process ends.
    pub(in crate::fuse) fn pause_event_loop(&self) {
        let mut resting = self.resting.lock();
        let before = resting.woken;
        resting.loops += 1;
        self.changed.notify_all();
        self.changed.wait_while(&mut resting, |resting| resting.woken == before);
    }

    /// Waits at most `wait` until `loops` event loops have paused. Returns whether they have.
    pub(crate) fn wait_for_paused_loops(&self, loops: usize, wait: Duration) -> bool {
        let mut resting = self.resting.lock();
        !self.changed.wait_while_for(&mut resting, |r| r.loops < loops, wait).timed_out()
    }

    /// Sends the paused event loops back to work.
    pub(crate) fn resume_event_loops(&self) {
        let mut resting = self.resting.lock();
        resting.loops = 0;
        resting.woken += 1;
        self.changed.notify_all();
    }
}
