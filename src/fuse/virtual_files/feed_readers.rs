//! The readers of the event feed.

use std::collections::HashMap;

use fuser::{PollEvents, PollNotifier};
use parking_lot::Mutex;

use super::readers::Reader;
use crate::control::feed::UnreadEvents;
use crate::key::Tenant;
use crate::os::access::Credentials;

pub(super) struct FeedReader {
    pub(super) who: Credentials,
    pub(super) reader: Reader,
    /// The tenant whose feed is read. `None` for the feed at the root, which covers all tenants.
    pub(crate) tenant: Option<Tenant>,
    pub(super) backlog: UnreadEvents,
    /// If set, the reader gets no more events, and end of file after its backlog.
    pub(super) has_ended: bool,
    pub(super) polled: Option<PollNotifier>,
}

impl FeedReader {
    pub(super) fn is_ready(&self) -> bool {
        self.has_ended || !self.backlog.is_empty()
    }
}

/// The open feeds, by handle.
#[derive(Default)]
pub(super) struct FeedReaders(pub(super) Mutex<HashMap<u64, FeedReader>>);

tables!(FeedReaders { 0 });

impl FeedReaders {
    /// Takes the notifiers of all readers that wait in a poll.
    pub(super) fn take_poll_notifiers(&self) -> Vec<PollNotifier> {
        self.0.lock().values_mut().filter_map(|reader| reader.polled.take()).collect()
    }

    /// Takes up to `size` bytes of a reader's backlog. `None` if the read has to wait.
    pub(super) fn take_unread_bytes(&self, handle: u64, size: u32) -> Option<Vec<u8>> {
        let mut readers = self.0.lock();
        let Some(reader) = readers.get_mut(&handle) else { return Some(Vec::new()) };
        reader.is_ready().then(|| reader.backlog.take_lines_up_to(size as usize))
    }

    /// What a reader is ready for; `notifier` is told when that changes.
    pub(super) fn poll(&self, handle: u64, notifier: Option<PollNotifier>) -> PollEvents {
        let mut readers = self.0.lock();
        let Some(reader) = readers.get_mut(&handle) else { return PollEvents::POLLERR };
        reader.polled = notifier.or(reader.polled.take());
        if reader.is_ready() { PollEvents::POLLIN } else { PollEvents::empty() }
    }
}
