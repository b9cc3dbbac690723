//! Reads each drive's `.fencefs/events` on a thread, and queues the events that concern the cache.

use std::fs::File;
use std::io::{ErrorKind, Read, Result};
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{Mode, OFlags};
use serde_json::Value;

use crate::directory::Directory;
use crate::name;
use crate::pool::spawn;

const MAX_QUEUED_EVENTS: usize = 1 << 16;
const READ_BYTES: usize = 1 << 16;
/// How soon a thread notices that the cache is closed, or that a mount is back.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// End of file means that `fencefs umount` wants the mount, which an open feed would keep busy.
const UNMOUNT_PAUSE: Duration = Duration::from_secs(5);

/// Why keys of the cache are gone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// The daemon evicted a key.
    Evicted {
        /// The key.
        key: String,
        /// The daemon's reason, such as `quota`.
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

/// The threads end when the last clone is dropped.
#[derive(Default, Clone)]
pub(crate) struct Feed {
    queue: Arc<Mutex<Vec<Event>>>,
}

impl Feed {
    /// Every event after the return is heard.
    pub(crate) fn follow(&self, directory: &Arc<Directory>) -> Result<()> {
        let reader = Reader { directory: Arc::clone(directory), queue: Arc::downgrade(&self.queue) };
        let file = reader.open();
        spawn("fencefs-events", move || reader.run(file))
    }

    pub(crate) fn take(&self) -> Vec<Event> {
        std::mem::take(&mut self.queue.lock())
    }
}

struct Reader {
    directory: Arc<Directory>,
    queue: Weak<Mutex<Vec<Event>>>,
}

impl Reader {
    fn open(&self) -> Option<File> {
        let path = self.directory.tenant().ok()??.virtual_file("events");
        let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
        rustix::fs::open(path, flags, Mode::empty()).ok().map(File::from)
    }

    fn run(self, mut file: Option<File>) {
        let mut bytes = vec![0; READ_BYTES];
        while self.queue.strong_count() > 0 {
            if let Some(open) = &file {
                if let Err(e) = self.read(open, &mut bytes) {
                    file = None;
                    if e.kind() == ErrorKind::UnexpectedEof {
                        std::thread::sleep(UNMOUNT_PAUSE);
                    }
                }
            } else {
                std::thread::sleep(CHECK_INTERVAL);
                file = self.open().inspect(|_| self.push(Event::Missed));
            }
        }
    }

    /// Reads once, or waits a little for events.
    fn read(&self, mut file: &File, bytes: &mut [u8]) -> Result<()> {
        let length = match file.read(bytes) {
            Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
            Ok(length) => length,
            Err(e) if matches!(e.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
                let timeout = Timespec::try_from(CHECK_INTERVAL).unwrap_or_default();
                // The next read reports whatever is wrong.
                let _ = poll(&mut [PollFd::new(file, PollFlags::IN)], Some(&timeout));
                return Ok(());
            }
            Err(e) => return Err(e),
        };
        let Some(tenant) = self.directory.tenant()? else { return Ok(()) };
        // The daemon returns whole lines.
        let lines = bytes[..length].split(|&byte| byte == b'\n');
        lines.filter_map(|line| parse(line, &tenant.prefix)).for_each(|event| self.push(event));
        Ok(())
    }

    fn push(&self, event: Event) {
        let Some(queue) = self.queue.upgrade() else { return };
        let mut queue = queue.lock();
        match queue.len() {
            ..MAX_QUEUED_EVENTS => queue.push(event),
            MAX_QUEUED_EVENTS => queue.push(Event::Missed),
            _ => {}
        }
    }
}

/// The event of a line, unless it is of an unknown kind or about a file that is no key below `prefix`.
fn parse(line: &[u8], prefix: &Path) -> Option<Event> {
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
