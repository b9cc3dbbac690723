//! `.fencefs/events`: a JSON line for each eviction, expiry and removal, from the open on.
//!
//! While the file has a reader, the store queues its events without waiting, and a thread copies each to the readers who
//! may list its key. A read that finds nothing is parked. It polls its caller for signals, since FUSE interrupts are off.
//!
//! If a key's directory is removed before its event is sent, its ACL is unknown, and the event may reach only the
//! directory's owner and root.
//!
//! # The event feed (docs/reference/control-file.md)
//!
//! - An [event](../control-file.md#events) for a key goes only to readers who could list that key, by their
//!   credentials at the open.
//! - A read returns whole lines, unless its buffer is too short for the next one.
//! - Without an event, a read blocks, or fails with EAGAIN under O_NONBLOCK.
//!   If the daemon has its own PID namespace, it fails with EINTR every 250 ms.
//! - A reader with more than 1 MiB of unread lines loses the oldest, and events may be lost when a new daemon takes over.
//! - `fencefs umount` gives the readers end of file.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use fuser::{Errno, ReplyData};

use super::VirtualFiles;
use super::feed_readers::FeedReader;
use super::readers::{Reader, RoomFor};
use crate::control::feed::{MAX_UNREAD_EVENT_BYTES, UnreadEvents, eviction_line, removal_line};
use crate::control::permission::Requester;
use crate::error::Result;
use crate::fuse::access::permissions::permission_check_inputs;
use crate::fuse::caller::Caller;
use crate::key::{RecordKind, Tenant};
use crate::os::access::{Credentials, READ, SEARCH};
use crate::os::calling_thread::has_signal;
use crate::scope::{Generation, Scope};
use crate::store::{EventsFileEntry, EvictedKeyEvent, NodeAttr};
use crate::sync::spawn;

/// The most events that are queued for the feed's thread. Further events are dropped, for all readers.
const MAX_QUEUED_FEED_EVENTS: usize = 16_384;
/// How often a read that waits for an event checks whether its caller has a signal.
const READER_SIGNAL_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Bounds the queue between the store and the feed's thread.
#[derive(Default)]
struct EventQueueCounts {
    queued: AtomicUsize,
    /// The events that found the queue full, since the readers were last told.
    dropped: AtomicU64,
}

impl EventQueueCounts {
    /// Counts one more queued event, unless the queue is full. The end is never refused, since an unmount waits for it.
    fn try_count_queued_event(&self, event: &EventsFileEntry) -> bool {
        let is_end = matches!(event, EventsFileEntry::End);
        let add = |queued| (is_end || queued < MAX_QUEUED_FEED_EVENTS).then_some(queued + 1);
        self.queued.try_update(Ordering::Relaxed, Ordering::Relaxed, add).is_ok()
    }
}

impl VirtualFiles {
    /// Adds a reader of `.fencefs/events`, and returns its handle. The first reader starts the thread that copies events.
    pub(super) fn open_feed(
        self: &Arc<Self>,
        who: Caller,
        reader: Reader,
        tenant: Option<Tenant>,
    ) -> Result<u64> {
        let who = who.credentials();
        let handle = self.streams.new_handle();
        let mut readers = self.streams.feed.0.lock();
        reader.require_room(
            readers.values().map(|open| (open.reader, MAX_UNREAD_EVENT_BYTES)),
            RoomFor::NewFile,
        )?;
        if readers.is_empty() {
            self.start_feed()?;
        }
        let backlog = UnreadEvents::default();
        readers.insert(handle, FeedReader { who, reader, tenant, backlog, has_ended: false, polled: None });
        Ok(handle)
    }

    /// Removes a reader. The last one stops the feed, and with it its thread.
    pub(super) fn close_feed(&self, handle: u64) {
        let mut readers = self.streams.feed.0.lock();
        if readers.remove(&handle).is_some() && readers.is_empty() {
            self.store.events.set_events_file_sink(None);
        }
    }

    fn start_feed(self: &Arc<Self>) -> Result<()> {
        // A bounded channel would allocate all its slots now, and programs that open the feed often would fragment the heap.
        let (sender, events) = mpsc::channel();
        let counts = Arc::new(EventQueueCounts::default());
        let thread_counts = Arc::clone(&counts);
        let files = Arc::downgrade(self);
        spawn("fencefs-feed", move || {
            while let Ok(event) = events.recv() {
                thread_counts.queued.fetch_sub(1, Ordering::Relaxed);
                let Some(files) = files.upgrade() else { return };
                match event {
                    EventsFileEntry::Evicted(eviction) => files.send_eviction_event(&eviction),
                    EventsFileEntry::Removed(scope, generation) => {
                        files.send_removal_event(&scope, generation)
                    }
                    EventsFileEntry::End => files.update_readers(|reader| reader.has_ended = true),
                }
                if let count @ 1.. = thread_counts.dropped.swap(0, Ordering::Relaxed) {
                    files.update_readers(|reader| reader.backlog.add_missed_count(count));
                }
            }
        })?;
        self.store.events.set_events_file_sink(Some(Box::new(move |event| {
            if !counts.try_count_queued_event(&event) || sender.send(event).is_err() {
                counts.dropped.fetch_add(1, Ordering::Relaxed);
            }
        })));
        Ok(())
    }

    /// Changes every reader that has not ended, and wakes those that have become ready.
    fn update_readers(&self, change: impl Fn(&mut FeedReader)) {
        let mut wakes = false;
        let mut polled = Vec::new();
        for reader in self.streams.feed.0.lock().values_mut().filter(|reader| !reader.has_ended) {
            let was_ready = reader.is_ready();
            change(reader);
            if reader.is_ready() && !was_ready {
                wakes = true;
                // Keep the notifier, since epoll does not poll again after a read.
                polled.extend(reader.polled.clone());
            }
        }
        if wakes {
            self.streams.wake_readers(polled);
        }
    }

    fn send_eviction_event(&self, eviction: &EvictedKeyEvent) {
        // A reader that learns of the eviction must not find the key in the kernel's cache any more.
        self.shared.cache.invalidate_attributes(eviction.node);
        let may_list = self.build_may_list_key_predicate(eviction);
        let line = eviction_line(eviction);
        self.update_readers(|reader| {
            if reader.tenant.as_ref().is_none_or(|own| *own == eviction.tenant) && may_list(&reader.who) {
                reader.backlog.push(Arc::clone(&line));
            }
        });
    }

    fn send_removal_event(&self, scope: &Scope, generation: Generation) {
        self.update_readers(|reader| {
            let asker = Requester::new(&self.store.tree, reader.who.clone(), reader.tenant.clone());
            if asker.audience.may_see(scope) {
                reader.backlog.push(removal_line(scope.tenant().or(reader.tenant.as_ref()), generation));
            }
        });
    }

    /// Returns a test of whether a user could list the evicted key: read its directory, and search the directories above.
    fn build_may_list_key_predicate(
        &self,
        eviction: &EvictedKeyEvent,
    ) -> impl Fn(&Credentials) -> bool + use<> {
        let daemon = Caller::new(0, 0, 0);
        let directories = eviction.directories.iter().map(|&(id, attr)| {
            let mut attr = self.view.file_attr(id, &NodeAttr { kind: RecordKind::Directory, attr, links: 2 });
            let acl = self.access.access_acl(daemon, id);
            if acl.is_err() || self.store.disk.has_acls() && !self.store.node(id).is_named {
                // An ACL that cannot be read may have excluded anybody but the owner.
                attr.perm &= 0o700;
            }
            (attr, acl.ok().flatten())
        });
        let directories: Vec<_> = directories.collect();
        move |who| {
            let wants = std::iter::once(READ).chain(std::iter::repeat(SEARCH));
            directories
                .iter()
                .zip(wants)
                .all(|((attr, acl), wants)| who.may(wants, permission_check_inputs(attr, acl.as_ref())))
        }
    }

    /// Serves a READ of `.fencefs/events`.
    pub(super) fn read_feed(
        self: &Arc<Self>,
        tid: u32,
        handle: u64,
        size: u32,
        blocks: bool,
        reply: ReplyData,
    ) {
        let seen = self.streams.reads.change_notification_count();
        match self.streams.feed.take_unread_bytes(handle, size) {
            Some(text) => return reply.data(&text),
            None if !blocks => return reply.error(Errno::EAGAIN),
            None => {}
        }
        let files = Arc::downgrade(self);
        let mut reply = Some(reply);
        let attempt = move |is_due: bool| {
            let Some(files) = files.upgrade() else { return true };
            let text = files.streams.feed.take_unread_bytes(handle, size);
            let Some(reply) = reply.take_if(|_| is_due || text.is_some()) else { return false };
            match text {
                Some(text) => reply.data(&text),
                // A caller that the daemon cannot see is interrupted each time, so that it can be killed.
                None if has_signal(tid).unwrap_or(true) => reply.error(Errno::EINTR),
                None => files.read_feed(tid, handle, size, blocks, reply),
            }
            true
        };
        self.streams.reads.park(seen, Instant::now() + READER_SIGNAL_POLL_INTERVAL, Box::new(attempt));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_queue_refuses_events_but_takes_the_end() {
        let counts = EventQueueCounts::default();
        let removal = EventsFileEntry::Removed(Scope::Global, Generation(1));
        let taken = (0..=MAX_QUEUED_FEED_EVENTS).filter(|_| counts.try_count_queued_event(&removal)).count();
        assert_eq!(taken, MAX_QUEUED_FEED_EVENTS);
        assert!(counts.try_count_queued_event(&EventsFileEntry::End));
    }
}
