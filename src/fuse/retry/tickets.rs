//! Issues and ends *tickets*, by which the daemon recognises a thread's retry after ESTALE.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use super::Retrier;
use crate::error::Error;
use crate::fuse::caller::Caller;
use crate::fuse::open_files::opened::OpenedFile;
use crate::fuse::retry::table::{ESTALE_RETRY_TIMEOUT, ValueKeptOpenForRetry};
use crate::fuse::writes::state::WriteAction;
use crate::fuse::writes::ticket::{RetriedCallKind, RetryRouteToInode, Ticket};
use crate::fuse::writes::{EntryName, OpenFileFlags};
use crate::store::{self, NodeId};

impl Retrier {
    /// Whether the caller's system call got ESTALE before, and so may have used the kernel's one retry.
    pub(in crate::fuse) fn is_caller_retrying(&self, who: Caller) -> bool {
        self.shared.retries.with_callers_retry(who, |_| Some(())).is_some()
    }

    /// Notes in `who` whether and how this request retries a call after ESTALE. Forgets an expected retry of another call.
    pub(in crate::fuse) fn match_request_to_retry(
        &self,
        who: Caller,
        call: RetriedCallKind,
        id: NodeId,
    ) -> Caller {
        let mut ticket = self.shared.retries.with_callers_retry(who, |retry| Some(retry.ticket.clone()));
        // Callers in a foreign PID namespace all have thread id 0, and must not cancel each other's expected retry.
        if ticket
            .take_if(|t| {
                who.tid != 0 && !t.matches_request(call, id, self.view.current_or_last_name(id).as_ref())
            })
            .is_some()
        {
            self.forget_callers_retry(who);
        }
        Caller {
            call,
            arrival: ticket.map_or(RetryRouteToInode::First, |ticket| ticket.route_to_inode(id)),
            ..who
        }
    }

    /// Records a LOOKUP by a thread that got ESTALE. Returns the call that is being retried, if the LOOKUP is part of it.
    pub(in crate::fuse) fn begin_retry_lookup(
        &self,
        who: Caller,
        dir: NodeId,
        name: &[u8],
    ) -> Option<RetriedCallKind> {
        let (call, is_covered) = self.shared.retries.with_callers_retry(who, |retry| {
            retry.kept_open = None;
            Some((retry.ticket.call, retry.ticket.record_lookup(&EntryName::new(dir, name)) || who.tid == 0))
        })?;
        if !is_covered {
            self.forget_callers_retry(who);
        }
        is_covered.then_some(call)
    }

    /// Records what a retry's lookup found, and keeps that file open. `at` is `None` for a symlink, where the walk goes on.
    pub(in crate::fuse) fn end_retry_lookup(
        &self,
        who: Caller,
        at: Option<EntryName>,
        found: Option<NodeId>,
        kept_open: Option<ValueKeptOpenForRetry>,
    ) {
        self.undo_reserved_open(self.shared.retries.with_callers_retry(who, |retry| {
            retry.kept_open = kept_open;
            retry.ticket.record_final_lookup_result(at?, found);
            // Cancel a reserved open if the path led to another file. The kernel may refuse that file, and send no OPEN.
            retry.reserved.take_if(|reserved| Some(reserved.node()) != found)
        }));
    }

    /// Notes that the caller is going to retry, and returns the ESTALE that makes the kernel walk the path again.
    pub(in crate::fuse) fn request_retry(self: &Arc<Self>, who: Caller, id: NodeId) -> Error {
        self.request_retry_with_opened_file(who, id, None)
    }

    /// Like [`Self::request_retry`], but keeps the already opened file `reserved` for the retry's lookup and OPEN.
    pub(in crate::fuse) fn request_retry_with_opened_file(
        self: &Arc<Self>,
        who: Caller,
        id: NodeId,
        reserved: Option<OpenedFile>,
    ) -> Error {
        self.register_expected_retry(
            who.tid,
            Ticket::new(who.call, id, self.view.current_or_last_name(id)),
            reserved,
        );
        Error::stale_inode()
    }

    /// Expects the retries of the opens that the previous daemon answered with ESTALE when it handed the mount over.
    pub(in crate::fuse) fn adopt_previous_daemons_retries(self: &Arc<Self>) {
        for (tid, flags) in &self.shared.inodes.inherited().refused_opens {
            self.register_expected_retry(
                *tid,
                Ticket::new(RetriedCallKind::Open(OpenFileFlags(*flags)), store::NOWHERE, None),
                None,
            );
        }
    }

    fn register_expected_retry(self: &Arc<Self>, tid: u32, ticket: Ticket, reserved: Option<OpenedFile>) {
        self.undo_reserved_open(self.shared.retries.insert(tid, ticket, reserved));
        self.start_expiry_timer();
    }

    /// Stops tracking the ESTALE retry of a call that has its final answer.
    pub(in crate::fuse) fn end_retry(&self, who: Caller) {
        if who.arrival != RetryRouteToInode::First {
            self.forget_callers_retry(who);
        }
    }

    fn forget_callers_retry(&self, who: Caller) {
        self.undo_reserved_open(self.shared.retries.remove(who.tid));
    }

    /// Undoes an open that the kernel will never hear of.
    pub(in crate::fuse) fn undo_reserved_open(&self, reserved: Option<OpenedFile>) {
        let Some(handle) = reserved.and_then(|reserved| self.shared.opens.take_handle(reserved.fh.0)) else {
            return;
        };
        self.lookups.lower_count_and_clean_up(handle.open.node, 1);
        let action = handle.writing.as_ref().map_or(WriteAction::Nothing, |w| w.undo_open());
        match action {
            WriteAction::Nothing => self.publisher.end_inode_open(&handle.open),
            // The other writers have closed the value, so undoing this open publishes it. That may block.
            WriteAction::Publish => {
                let publisher = Arc::clone(&self.publisher);
                let cache = Arc::clone(&self.shared.cache);
                self.shared.workers.run(move || {
                    cache.run_after_entry_invalidated(
                        publisher.finish_write_at_release(&handle, action),
                        || (),
                    )
                });
            }
            _ => _ = self.publisher.finish_write_at_release(&handle, WriteAction::Discard),
        }
    }

    /// Forgets all expected ESTALE retries and undoes their reserved opens, when the mount ends.
    pub(in crate::fuse) fn end_all_retries(&self) {
        self.forget_expired_retries(Instant::now() + ESTALE_RETRY_TIMEOUT);
    }

    fn forget_expired_retries(&self, due: Instant) {
        self.shared
            .retries
            .take_expired(due)
            .into_iter()
            .for_each(|retry| self.undo_reserved_open(retry.reserved));
    }

    /// Sets the timer that forgets ESTALE retries which never came, unless it is set already or none is expected.
    fn start_expiry_timer(self: &Arc<Self>) {
        if self.shared.retries.is_empty() || self.is_timer_set.swap(true, Ordering::SeqCst) {
            return;
        }
        let tickets = Arc::downgrade(self);
        let attempt = Box::new(move |is_due| {
            if let Some(tickets) = tickets.upgrade().filter(|_| is_due) {
                tickets.is_timer_set.store(false, Ordering::SeqCst);
                tickets.forget_expired_retries(Instant::now());
                tickets.start_expiry_timer();
            }
            is_due
        });
        self.shared
            .workers
            .removal_wait_queue()
            .park_background_job(Instant::now() + ESTALE_RETRY_TIMEOUT, attempt);
    }

    /// Chooses the error for a request whose inode may have lost its key. A call by path gets ESTALE, for a new lookup.
    pub(in crate::fuse) fn error_for_replaced_inode(
        self: &Arc<Self>,
        who: Caller,
        id: NodeId,
        e: Error,
    ) -> Error {
        match who.arrival == RetryRouteToInode::ByDescriptor {
            _ if !self.view.is_lost_key_error(id, &e) => e,
            // A call through an open descriptor refers to that inode, not to the key's current value, so do not retry.
            true if self.shared.opens.open_inode_of(id).is_some() => e,
            false
                if !self
                    .shared
                    .retries
                    .value_kept_open(who, id)
                    .is_some_and(|kept_open| kept_open.is_removed()) =>
            {
                self.request_retry(who, id)
            }
            true | false => Error::no_key(),
        }
    }
}
