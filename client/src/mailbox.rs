//! A queue that an event loop can poll.

use std::collections::BTreeMap;
use std::io::Result;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use parking_lot::Mutex;
use rustix::event::{EventfdFlags, eventfd};

/// A queue for the reports of [`Cache::start`](crate::Cache::start). Its descriptor is readable exactly while it has items.
#[derive(Debug)]
pub struct Mailbox<T> {
    /// The last sequence number that `push` returned, and the queued items by their numbers.
    queue: Mutex<(u64, BTreeMap<u64, T>)>,
    eventfd: OwnedFd,
}

impl<T> Mailbox<T> {
    /// An empty mailbox.
    pub fn new() -> Result<Self> {
        let eventfd = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        Ok(Mailbox { queue: Mutex::default(), eventfd })
    }

    /// Appends an item, and returns its sequence number, the `ticket` for [`remove`](Self::remove).
    pub fn push(&self, item: T) -> u64 {
        let (ticket, items) = &mut *self.queue.lock();
        *ticket += 1;
        items.insert(*ticket, item);
        // This fails only if the counter would overflow.
        let _ = rustix::io::write(&self.eventfd, &1u64.to_ne_bytes());
        *ticket
    }

    /// Takes all items, oldest first.
    pub fn take(&self) -> Vec<T> {
        self.take_and_clear_eventfd_if_empty(std::mem::take).into_values().collect()
    }

    /// Takes the item for which [`push`](Self::push) returned `ticket`, if it is still there.
    pub fn remove(&self, ticket: u64) -> Option<T> {
        self.take_and_clear_eventfd_if_empty(|items| items.remove(&ticket))
    }

    fn take_and_clear_eventfd_if_empty<R>(&self, take: impl FnOnce(&mut BTreeMap<u64, T>) -> R) -> R {
        let (_, items) = &mut *self.queue.lock();
        let had_items = !items.is_empty();
        let taken = take(items);
        if had_items && items.is_empty() {
            let _ = rustix::io::read(&self.eventfd, &mut [0; 8]);
        }
        taken
    }
}

impl<T> AsFd for Mailbox<T> {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.eventfd.as_fd()
    }
}
