//! Reads each drive's `.fencefs/events` on a thread, and queues the events that concern the cache.

use std::fs::File;
use std::io::{ErrorKind, Read, Result};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use serde_json::Value;

use crate::directory::DriveDirectory;
use crate::error::failed_action_error;
use crate::name;
use crate::pool::spawn;
use crate::warnings::Warnings;

const MAX_QUEUED_EVENTS: usize = 1 << 16;
const READ_BUFFER_BYTES: usize = 1 << 16;
/// How soon a thread notices that the cache is closed, or that a mount is back.
const READER_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the events file stays closed after its end of file, which means that `fencefs umount` needs the mount idle.
const REOPEN_DELAY_FOR_UNMOUNT: Duration = Duration::from_secs(5);

/// Why keys of the cache are gone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// The daemon evicted a key, or this cache deleted it or found it damaged.
    Evicted {
        /// The key.
        key: String,
        /// The daemon's reason, such as `quota`, or else `deleted` or `damaged`.
        reason: String,
    },
    /// A key's time to live ended.
    Expired {
        /// The key.
        key: String,
    },
    /// A removal cleared the tenant on one drive.
    Removed,
    /// Events were lost, because they were not taken in time or a daemon died. Any key may be gone.
    Missed,
}

#[derive(Default, Clone)]
pub(crate) struct EventFeed(Arc<SharedEventFeed>);

#[derive(Default)]
struct SharedEventFeed {
    state: Mutex<EventFeedState>,
    /// Signals that the feed is closed or a reader has ended.
    changed: Condvar,
}

#[derive(Default)]
struct EventFeedState {
    queue: Vec<Event>,
    readers: usize,
    is_closed: bool,
}

impl EventFeed {
    /// Starts a thread that reads a drive's events. The file is opened first, so no event after the return is missed.
    pub(crate) fn start_drive_reader(
        &self,
        directory: &Arc<DriveDirectory>,
        warnings: &Arc<Warnings>,
    ) -> Result<()> {
        self.0.state.lock().readers += 1;
        let reader = EventReader {
            directory: Arc::clone(directory),
            warnings: Arc::clone(warnings),
            feed: self.clone(),
        };
        let file = reader.open();
        spawn("fencefs-events", move || reader.run(file))
    }

    pub(crate) fn push(&self, event: Event) {
        let queue = &mut self.0.state.lock().queue;
        match queue.len() {
            ..MAX_QUEUED_EVENTS => queue.push(event),
            MAX_QUEUED_EVENTS => queue.push(Event::Missed),
            _ => {}
        }
    }

    pub(crate) fn take(&self) -> Vec<Event> {
        std::mem::take(&mut self.0.state.lock().queue)
    }

    /// Ends the readers, and waits up to `patience` for them to close their files, which keep the mounts busy.
    pub(crate) fn close(&self, patience: Duration) {
        let mut state = self.0.state.lock();
        state.is_closed = true;
        self.0.changed.notify_all();
        self.0.changed.wait_while_for(&mut state, |state| state.readers > 0, patience);
    }

    /// Waits for `time`, and returns false as soon as the feed is closed.
    fn sleep_unless_closed(&self, time: Duration) -> bool {
        let mut state = self.0.state.lock();
        self.0.changed.wait_while_for(&mut state, |state| !state.is_closed, time);
        !state.is_closed
    }
}

struct EventReader {
    directory: Arc<DriveDirectory>,
    warnings: Arc<Warnings>,
    feed: EventFeed,
}

impl Drop for EventReader {
    fn drop(&mut self) {
        self.feed.0.state.lock().readers -= 1;
        self.feed.0.changed.notify_all();
    }
}

impl EventReader {
    fn open(&self) -> Option<File> {
        let path = self.directory.tenant().ok()??.virtual_file("events");
        let opened =
            rustix::fs::open(&path, OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty());
        if let Err(e @ (Errno::BUSY | Errno::ACCESS | Errno::MFILE)) = opened {
            let cause = if e == Errno::BUSY { "; this user has it open too many times" } else { "" };
            self.warnings.warn("feed", || {
                format!(
                    "{}{cause}; no events are heard until it opens",
                    failed_action_error("open", &path, e)
                )
            });
        }
        opened.ok().map(File::from)
    }

    fn run(self, mut file: Option<File>) {
        let mut bytes = vec![0; READ_BUFFER_BYTES];
        let mut pause = Duration::ZERO;
        while self.feed.sleep_unless_closed(pause) {
            if file.is_none() {
                file = self.open().inspect(|_| self.feed.push(Event::Missed));
            }
            pause = match file.as_ref().map(|file| self.read(file, &mut bytes)) {
                Some(Ok(())) => Duration::ZERO,
                Some(Err(e)) if e.kind() == ErrorKind::UnexpectedEof => REOPEN_DELAY_FOR_UNMOUNT,
                _ => READER_POLL_INTERVAL,
            };
            file.take_if(|_| !pause.is_zero());
        }
    }

    /// Reads once, or waits a little for events.
    fn read(&self, mut file: &File, bytes: &mut [u8]) -> Result<()> {
        let length = match file.read(bytes) {
            Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
            Ok(length) => length,
            Err(e) if matches!(e.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
                let timeout = Timespec::try_from(READER_POLL_INTERVAL).unwrap_or_default();
                // Ignore an error of poll(2): the next read reports whatever is wrong.
                let _ = poll(&mut [PollFd::new(file, PollFlags::IN)], Some(&timeout));
                return Ok(());
            }
            Err(e) => return Err(e),
        };
        let Some(tenant) = self.directory.tenant()? else { return Ok(()) };
        // The daemon returns whole lines.
        let lines = bytes[..length].split(|&byte| byte == b'\n');
        lines
            .filter_map(|line| parse_event_line(line, &tenant.prefix))
            .for_each(|event| self.feed.push(event));
        Ok(())
    }
}

/// Parses one line. `None` for an unknown kind of event, and for a file that is not a key below `prefix`.
fn parse_event_line(line: &[u8], prefix: &Path) -> Option<Event> {
    let line: Value = serde_json::from_slice(line).ok()?;
    let key = || name::decode(Path::new(line["key"].as_str()?).strip_prefix(prefix).ok()?.to_str()?);
    match line["event"].as_str()? {
        "evicted" => Some(Event::Evicted { key: key()?, reason: line["reason"].as_str()?.to_owned() }),
        "expired" => Some(Event::Expired { key: key()? }),
        "removed" => Some(Event::Removed),
        "missed" => Some(Event::Missed),
        _ => None,
    }
}
