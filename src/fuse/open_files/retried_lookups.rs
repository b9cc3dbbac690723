//! The tickets of threads whose request was answered with ESTALE (`writes::ticket`), and what is held for them.
//!
//! The kernel retries a call once, and a busy key is replaced faster than that. So the value that the second lookup finds is held open
//! for the thread, and serves its request even if it has lost its key by then. The key had that value during the call, and the kernel
//! has checked its permissions.
//!
//! An overwriter gets its own inode the same way: its second lookup, and no other, leads there.

use std::collections::HashMap;
use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::opened::OpenedFile;
use super::pending_write::PendingWrite;
use crate::error::Error;
use crate::fuse::Fs;
use crate::fuse::caller::Caller;
use crate::fuse::writes::rules::Visibility;
use crate::fuse::writes::state::Action;
use crate::fuse::writes::ticket::{Arrival, Call, Ticket};
use crate::fuse::writes::{EntryName, Flags};
use crate::key::RecordKind;
use crate::store::index::home::TenantEpoch;
use crate::store::{self, NodeId};
use crate::sync::Mutex;

/// How long a ticket lasts if its thread sends nothing that ends it.
const TICKET_LIFE: Duration = Duration::from_secs(5);

/// The pending retries, by thread id.
#[derive(Default)]
pub(crate) struct Retries {
    threads: Mutex<HashMap<u32, Retry>>,
    is_timer_set: AtomicBool,
}

tables!(Retries { threads });

struct Retry {
    pub(crate) ticket: Ticket,
    until: Instant,
    /// An overwrite that is open on its own inode before the kernel knows of it.
    pub(crate) reserved: Option<OpenedFile>,
    pub(crate) held: Option<Held>,
}

/// The value that a second lookup has found.
#[derive(Clone)]
pub(crate) struct Held {
    pub(crate) node: NodeId,
    pub(crate) kind: RecordKind,
    pub(crate) file: Arc<File>,
    pub(crate) home: Arc<TenantEpoch>,
    /// How the caller saw it, if it was staged.
    pub(crate) staged: Option<Visibility>,
}

impl Held {
    pub(crate) fn is_removed(&self) -> bool {
        self.home.fence.admits(self.home.epoch).is_err()
    }
}

impl Retries {
    pub(crate) fn with<T>(&self, who: Caller, read: impl FnOnce(&mut Retry) -> Option<T>) -> Option<T> {
        self.threads.lock().get_mut(&who.tid).filter(|retry| Instant::now() < retry.until).and_then(read)
    }

    /// What the caller's second lookup has found, if that is `id`.
    pub(crate) fn held(&self, who: Caller, id: NodeId) -> Option<Held> {
        (who.arrival != Arrival::First)
            .then(|| self.with(who, |r| r.held.clone()))?
            .filter(|held| held.node == id)
    }

    /// The held value, unless a removal has taken it or its record is invalid.
    pub(crate) fn found(&self, who: Caller, id: NodeId) -> Option<Held> {
        let is_sound = |held: &Held| held.staged.is_some() || store::is_sound(&held.file);
        self.held(who, id).filter(|held| !held.is_removed() && is_sound(held))
    }

    /// The write that was reserved for the caller, even if it was discarded since: the caller then opens a key that has been replaced.
    pub(crate) fn reserved(&self, who: Caller) -> Option<Arc<PendingWrite>> {
        self.with(who, |retry| retry.reserved.as_ref()?.handle.writing.clone())
    }

    /// The threads whose open is being retried and has not reached its file yet, each with the open's flags.
    pub(crate) fn walking_opens(&self) -> Vec<(u32, Flags)> {
        let threads = self.threads.lock();
        let pending = threads.iter().filter(|(_, retry)| Instant::now() < retry.until);
        pending.filter_map(|(tid, retry)| Some((*tid, retry.ticket.walking_open()?))).collect()
    }

    /// Takes the open that was reserved for the caller, if `id` is its inode.
    pub(crate) fn take_reserved(&self, who: Caller, id: NodeId) -> Option<OpenedFile> {
        self.with(who, |retry| retry.reserved.take_if(|reserved| reserved.node() == id))
    }

    /// Whether no thread has a ticket.
    pub(crate) fn is_empty(&self) -> bool {
        self.threads.lock().is_empty()
    }

    /// Drops what the second lookups have found.
    #[cfg(test)]
    pub(crate) fn forget_held(&self) {
        self.threads.lock().values_mut().for_each(|retry| retry.held = None);
    }
}

impl Fs {
    /// Whether the caller's call may have used its one retry.
    pub(crate) fn has_ticket(&self, who: Caller) -> bool {
        self.retries.with(who, |_| Some(())).is_some()
    }

    /// Tells whether a request about `id` is a retry, and drops the thread's ticket if it cannot be part of one.
    pub(crate) fn arrive(&self, who: Caller, call: Call, id: NodeId) -> Caller {
        let mut ticket = self.retries.with(who, |retry| Some(retry.ticket.clone()));
        // Callers in a foreign PID namespace share one ticket, and must not end each other's.
        if ticket.take_if(|t| who.tid != 0 && !t.covers(call, id, self.view.last_name(id).as_ref())).is_some()
        {
            self.drop_ticket(who);
        }
        Caller { call, arrival: ticket.map_or(Arrival::First, |ticket| ticket.arrival(id)), ..who }
    }

    /// Records a LOOKUP; the call whose retry it is part of.
    pub(crate) fn begin_second_lookup(&self, who: Caller, dir: NodeId, name: &[u8]) -> Option<Call> {
        let (call, is_covered) = self.retries.with(who, |retry| {
            retry.held = None;
            Some((retry.ticket.call, retry.ticket.look_up(&EntryName::new(dir, name)) || who.tid == 0))
        })?;
        if !is_covered {
            self.drop_ticket(who);
        }
        is_covered.then_some(call)
    }

    /// Holds what a second lookup has found. The walk ends there unless that is a symbolic link.
    pub(crate) fn end_second_lookup(
        &self,
        who: Caller,
        at: Option<EntryName>,
        found: Option<NodeId>,
        held: Option<Held>,
    ) {
        self.cancel(self.retries.with(who, |retry| {
            retry.held = held;
            retry.ticket.end_walk(at?, found);
            // The path ends elsewhere than at the reservation. The kernel may refuse that file, and send no OPEN.
            retry.reserved.take_if(|reserved| Some(reserved.node()) != found)
        }));
    }

    /// Issues a ticket, and returns the ESTALE that makes the kernel walk the path again.
    pub(crate) fn request_retry(self: &Arc<Self>, who: Caller, id: NodeId) -> Error {
        self.request_retry_to(who, id, None)
    }

    /// Issues a ticket whose second lookup leads to `reserved`.
    pub(super) fn request_retry_to(
        self: &Arc<Self>,
        who: Caller,
        id: NodeId,
        reserved: Option<OpenedFile>,
    ) -> Error {
        self.issue_ticket(who.tid, Ticket::new(who.call, id, self.view.last_name(id)), reserved);
        Error::lost_key()
    }

    /// Issues tickets for the opens that the last daemon answered with ESTALE when it let go.
    pub(crate) fn inherit_retries(self: &Arc<Self>) {
        for (tid, flags) in &self.inodes.inherited().refused_opens {
            self.issue_ticket(*tid, Ticket::new(Call::Open(Flags(*flags)), store::NOWHERE, None), None);
        }
    }

    fn issue_ticket(self: &Arc<Self>, tid: u32, ticket: Ticket, reserved: Option<OpenedFile>) {
        let retry = Retry { ticket, until: Instant::now() + TICKET_LIFE, reserved, held: None };
        let earlier = self.retries.threads.lock().insert(tid, retry);
        self.cancel(earlier.and_then(|retry| retry.reserved));
        self.expire_later();
    }

    /// Ends the ticket of a call that has its final answer.
    pub(crate) fn end_retry(&self, who: Caller) {
        if who.arrival != Arrival::First {
            self.drop_ticket(who);
        }
    }

    pub(crate) fn drop_ticket(&self, who: Caller) {
        let retry = self.retries.threads.lock().remove(&who.tid);
        self.cancel(retry.and_then(|retry| retry.reserved));
    }

    /// Undoes an open that the kernel will never hear of.
    pub(super) fn cancel(&self, reserved: Option<OpenedFile>) {
        let Some(handle) = reserved.and_then(|reserved| self.opens.take_handle(reserved.fh.0)) else {
            return;
        };
        self.lookups.release_node(handle.open.node, 1);
        let action = handle.writing.as_ref().map_or(Action::Nothing, |w| w.undo_open(handle.opened_by));
        match (action, self.me.upgrade()) {
            (Action::Nothing, _) => self.publisher.leave(&handle.open),
            // The value's other writers have closed it, and it has waited for this open. A publication may block.
            (Action::Publish, Some(fs)) => {
                self.workers
                    .run(move || fs.cache.after_forgetting(fs.publisher.finish(&handle, action), || ()));
            }
            _ => _ = self.publisher.finish(&handle, Action::Discard),
        }
    }

    /// Drops all tickets, when the mount ends.
    pub(crate) fn end_retries(&self) {
        self.expire(Instant::now() + TICKET_LIFE);
    }

    /// Drops the tickets that end by `due`.
    fn expire(&self, due: Instant) {
        let expired: Vec<_> = self.retries.threads.lock().extract_if(|_, retry| retry.until <= due).collect();
        expired.into_iter().for_each(|(_, retry)| self.cancel(retry.reserved));
    }

    /// Sets the timer, while there are tickets.
    fn expire_later(self: &Arc<Self>) {
        if self.retries.threads.lock().is_empty() || self.retries.is_timer_set.swap(true, Ordering::SeqCst) {
            return;
        }
        let fs = Arc::downgrade(self);
        let attempt = Box::new(move |is_due| {
            if let Some(fs) = fs.upgrade().filter(|_| is_due) {
                fs.retries.is_timer_set.store(false, Ordering::SeqCst);
                fs.expire(Instant::now());
                fs.expire_later();
            }
            is_due
        });
        self.workers.fences().park(self.workers.fences().changes(), Instant::now() + TICKET_LIFE, attempt);
    }
}
