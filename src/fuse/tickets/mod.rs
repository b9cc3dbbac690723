//! `RetryTickets` issues and ends the tickets of threads whose request was answered with ESTALE.
//! It owns their timer, and is the only room that adds or drops a ticket in `Retries`.
//! It may call the rooms `ValuePublisher`, `NodeView` and `LookupCounter`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use crate::error::Error;
use crate::fuse::caller::Caller;
use crate::fuse::inodes::Inodes;
use crate::fuse::kernel_cache::KernelCache;
use crate::fuse::lookup_counts::LookupCounter;
use crate::fuse::node_view::NodeView;
use crate::fuse::open_files::opened::OpenedFile;
use crate::fuse::open_files::retried_lookups::{KeptOpenValue, Retries, TICKET_LIFE};
use crate::fuse::open_files::table::OpenFileTable;
use crate::fuse::publisher::ValuePublisher;
use crate::fuse::writes::state::Action;
use crate::fuse::writes::ticket::{Arrival, Call, Ticket};
use crate::fuse::writes::{EntryName, Flags};
use crate::store::{self, NodeId};
use crate::workers::Workers;

/// Follows each system call that got ESTALE through the kernel's single retry.
pub(super) struct RetryTickets {
    is_timer_set: AtomicBool,
    publisher: Arc<ValuePublisher>,
    view: Arc<NodeView>,
    lookups: Arc<LookupCounter>,
    retries: Arc<Retries>,
    opens: Arc<OpenFileTable>,
    workers: Arc<Workers>,
    cache: Arc<KernelCache>,
    inodes: Arc<Inodes>,
}

tables!(RetryTickets { retries } except { publisher, view, lookups, opens, workers, cache, inodes });

impl RetryTickets {
    #[expect(clippy::too_many_arguments, reason = "one for each part that the room uses")]
    pub(super) fn new(
        inodes: &Arc<Inodes>,
        cache: &Arc<KernelCache>,
        workers: &Arc<Workers>,
        opens: &Arc<OpenFileTable>,
        retries: &Arc<Retries>,
        lookups: &Arc<LookupCounter>,
        view: &Arc<NodeView>,
        publisher: &Arc<ValuePublisher>,
    ) -> Arc<Self> {
        Arc::new(RetryTickets {
            is_timer_set: AtomicBool::new(false),
            publisher: Arc::clone(publisher),
            view: Arc::clone(view),
            lookups: Arc::clone(lookups),
            retries: Arc::clone(retries),
            opens: Arc::clone(opens),
            workers: Arc::clone(workers),
            cache: Arc::clone(cache),
            inodes: Arc::clone(inodes),
        })
    }

    /// Whether the caller's call may have used its one retry.
    pub(super) fn has_ticket(&self, who: Caller) -> bool {
        self.retries.with(who, |_| Some(())).is_some()
    }

    /// Returns the caller with `call` and `arrival` set. Drops the thread's ticket if this request is not its retry.
    pub(super) fn arrive(&self, who: Caller, call: Call, id: NodeId) -> Caller {
        let mut ticket = self.retries.with(who, |retry| Some(retry.ticket.clone()));
        // Callers in a foreign PID namespace share one ticket, and must not end each other's.
        if ticket.take_if(|t| who.tid != 0 && !t.covers(call, id, self.view.last_name(id).as_ref())).is_some()
        {
            self.drop_ticket(who);
        }
        Caller { call, arrival: ticket.map_or(Arrival::First, |ticket| ticket.arrival(id)), ..who }
    }

    /// Records a LOOKUP in the caller's ticket. Returns the call that is being retried, if the LOOKUP is part of a retry.
    pub(super) fn begin_second_lookup(&self, who: Caller, dir: NodeId, name: &[u8]) -> Option<Call> {
        let (call, is_covered) = self.retries.with(who, |retry| {
            retry.kept_open = None;
            Some((retry.ticket.call, retry.ticket.look_up(&EntryName::new(dir, name)) || who.tid == 0))
        })?;
        if !is_covered {
            self.drop_ticket(who);
        }
        is_covered.then_some(call)
    }

    /// Records what a retry's lookup found, and keeps that file open. `at` is `None` for a symlink, where the walk goes on.
    pub(super) fn end_second_lookup(
        &self,
        who: Caller,
        at: Option<EntryName>,
        found: Option<NodeId>,
        kept_open: Option<KeptOpenValue>,
    ) {
        self.cancel(self.retries.with(who, |retry| {
            retry.kept_open = kept_open;
            retry.ticket.end_walk(at?, found);
            // Cancel a reserved open if the path led to another file. The kernel may refuse that file, and send no OPEN.
            retry.reserved.take_if(|reserved| Some(reserved.node()) != found)
        }));
    }

    /// Issues a ticket, and returns the ESTALE that makes the kernel walk the path again.
    pub(super) fn request_retry(self: &Arc<Self>, who: Caller, id: NodeId) -> Error {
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

    /// Issues tickets for the opens that the previous daemon answered with ESTALE when it handed the mount over.
    pub(super) fn inherit_retries(self: &Arc<Self>) {
        for (tid, flags) in &self.inodes.inherited().refused_opens {
            self.issue_ticket(*tid, Ticket::new(Call::Open(Flags(*flags)), store::NOWHERE, None), None);
        }
    }

    fn issue_ticket(self: &Arc<Self>, tid: u32, ticket: Ticket, reserved: Option<OpenedFile>) {
        self.cancel(self.retries.insert(tid, ticket, reserved));
        self.expire_later();
    }

    /// Ends the ticket of a call that has its final answer.
    pub(super) fn end_retry(&self, who: Caller) {
        if who.arrival != Arrival::First {
            self.drop_ticket(who);
        }
    }

    fn drop_ticket(&self, who: Caller) {
        self.cancel(self.retries.remove(who.tid));
    }

    /// Undoes an open that the kernel will never hear of.
    pub(super) fn cancel(&self, reserved: Option<OpenedFile>) {
        let Some(handle) = reserved.and_then(|reserved| self.opens.take_handle(reserved.fh.0)) else {
            return;
        };
        self.lookups.release_node(handle.open.node, 1);
        let action = handle.writing.as_ref().map_or(Action::Nothing, |w| w.undo_open(handle.opened_by));
        match action {
            Action::Nothing => self.publisher.leave(&handle.open),
            // The other writers have closed the value, so undoing this open publishes it. That may block.
            Action::Publish => {
                let publisher = Arc::clone(&self.publisher);
                let cache = Arc::clone(&self.cache);
                self.workers.run(move || cache.after_forgetting(publisher.finish(&handle, action), || ()));
            }
            _ => _ = self.publisher.finish(&handle, Action::Discard),
        }
    }

    /// Drops all tickets, when the mount ends.
    pub(super) fn end_retries(&self) {
        self.expire(Instant::now() + TICKET_LIFE);
    }

    fn expire(&self, due: Instant) {
        self.retries.take_expired(due).into_iter().for_each(|retry| self.cancel(retry.reserved));
    }

    /// Sets the timer that drops expired tickets, unless it is set already or there are no tickets.
    fn expire_later(self: &Arc<Self>) {
        if self.retries.is_empty() || self.is_timer_set.swap(true, Ordering::SeqCst) {
            return;
        }
        let tickets = Arc::downgrade(self);
        let attempt = Box::new(move |is_due| {
            if let Some(tickets) = tickets.upgrade().filter(|_| is_due) {
                tickets.is_timer_set.store(false, Ordering::SeqCst);
                tickets.expire(Instant::now());
                tickets.expire_later();
            }
            is_due
        });
        self.workers.fences().park(self.workers.fences().changes(), Instant::now() + TICKET_LIFE, attempt);
    }

    /// Chooses the error for a request whose inode may have lost its key. A call by path gets ESTALE, for a new lookup.
    pub(super) fn overtaken(self: &Arc<Self>, who: Caller, id: NodeId, e: Error) -> Error {
        match who.arrival == Arrival::ByDescriptor {
            _ if !self.view.has_lost_key(id, &e) => e,
            // A caller that has the inode open means that inode, and not the key.
            true if self.opens.node(id).is_some() => e,
            false if !self.retries.kept_open(who, id).is_some_and(|kept_open| kept_open.is_removed()) => {
                self.request_retry(who, id)
            }
            true | false => Error::no_key(),
        }
    }
}
