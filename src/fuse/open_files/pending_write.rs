//! A file that is being written: its resources, and its [`Write`] state under one lock.

use std::fs::File;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use crate::error::{Error, Kind, Result};
use crate::fuse::writes::state::{Action, Content, Event, InodeUse, Intent, LastClose, Write};
use crate::fuse::writes::{EntryName, Flags};
use crate::os::process::{self, ExitWatch, Process};
use crate::os::{self, Attr, Timespec};
use crate::store::index::home::TenantEpoch;
use crate::store::writing::StagedState;
use crate::store::{NodeId, Staged, StreamingChecksum};
use crate::sync::Mutex;

/// How long a process may wait for a processor between its FLUSH and the RELEASE.
const CLOSE_TAKES: Duration = Duration::from_millis(100);

/// A value being written, shared by every handle that writes it.
#[derive(Debug)]
pub(in crate::fuse) struct PendingWrite {
    /// The value. Locked through a sync or a publication; the fields below stay usable meanwhile.
    pub(in crate::fuse) staged: Mutex<Staged>,
    /// Whether it is still whole.
    pub(in crate::fuse) integrity: Arc<StagedState>,
    pub(in crate::fuse) file: Arc<File>,
    /// The node that it becomes.
    pub(in crate::fuse) node: NodeId,
    /// The tenant and epoch that admitted it.
    pub(in crate::fuse) home: Arc<TenantEpoch>,
    /// A moment after its file was created.
    pub(super) begun: Timespec,
    checksum: Option<Arc<StreamingChecksum>>,
    /// Never held during I/O, or while another lock is taken.
    state: Mutex<Write>,
    flushed_at: Mutex<Instant>,
    /// Set once an opener may be writing without a descriptor, so that no FLUSH would report its death.
    opener_exit: OnceLock<Option<ExitWatch>>,
}

impl From<&Attr> for Content {
    fn from(attr: &Attr) -> Content {
        let mtime_nanos = i128::from(attr.mtime.sec) * 1_000_000_000 + i128::from(attr.mtime.nsec);
        Content { size_bytes: attr.size_bytes, mtime_nanos }
    }
}

impl PendingWrite {
    pub(super) fn new(staged: Staged, state: Write) -> Arc<Self> {
        if state.is_read_write {
            staged.state().note_readable();
        }
        Arc::new(PendingWrite {
            integrity: Arc::clone(staged.state()),
            file: Arc::clone(staged.file()),
            node: staged.node(),
            home: Arc::clone(staged.home()),
            begun: Timespec::now(),
            checksum: staged.passing().cloned(),
            staged: Mutex::new(staged),
            state: Mutex::new(state),
            flushed_at: Mutex::new(Instant::now()),
            opener_exit: OnceLock::new(),
        })
    }

    /// Reads the state. `read` must not block.
    pub(in crate::fuse) fn state<T>(&self, read: impl FnOnce(&Write) -> T) -> T {
        read(&self.state.lock())
    }

    /// Changes the state.
    pub(in crate::fuse) fn step(&self, event: Event) -> Action {
        if matches!(event, Event::Flushed(_)) {
            *self.flushed_at.lock() = Instant::now();
        }
        self.state.lock().step(event)
    }

    /// Where it will be published.
    pub(in crate::fuse) fn place(&self) -> EntryName {
        self.state(|write| write.name.clone())
    }

    /// Whether it is neither published nor discarded.
    pub(super) fn is_staged(&self) -> bool {
        self.state(Write::is_staged)
    }

    /// Whether it was begun as a new key.
    pub(super) fn is_created(&self) -> bool {
        self.state(|write| matches!(write.inode, InodeUse::Created { .. }))
    }

    /// The attributes of its file; zeros where they cannot be read.
    pub(super) fn attr(&self) -> Attr {
        os::stat(&*self.file).unwrap_or_default()
    }

    pub(super) fn is_empty(&self) -> bool {
        os::stat(&*self.file).is_ok_and(|a| a.size_bytes == 0)
    }

    /// For each opener that /proc still has, whether it is running rather than exiting.
    fn openers_run(&self) -> Vec<bool> {
        let openers = self.state(|write| write.openers.clone());
        openers.iter().filter_map(|opener| process::is_running(opener.pid)).collect()
    }

    /// Whether only processes that inherited it still have it open.
    pub(super) fn has_outlived_openers(&self) -> bool {
        self.state(Write::is_open) && !self.openers_run().contains(&true)
    }

    /// Whether it is a journal whose openers are all exiting. Their locks may be released before their closes, and the next holder
    /// looks for the journal.
    pub(super) fn is_orphaned_journal(&self) -> bool {
        let are_exiting = |run: Vec<bool>| !run.is_empty() && !run.contains(&true);
        self.state(|write| write.intent == Intent::Journal && write.is_staged())
            && are_exiting(self.openers_run())
    }

    /// Whether a last close that decides the value may be on its way.
    pub(super) fn may_be_closing(&self) -> bool {
        self.state(|write| write.is_staged() && write.last_close != LastClose::NotInSight)
            || self.is_orphaned_journal()
    }

    /// Whether the last close is deciding the value.
    pub(super) fn is_closing(&self) -> bool {
        self.state(|write| write.is_staged() && !write.is_open())
    }

    /// Marks the first `flushes` FLUSH requests as not final, if no RELEASE came within [`CLOSE_TAKES`].
    pub(super) fn note_still_open(&self, flushes: u32) {
        if self.flushed_at.lock().elapsed() > CLOSE_TAKES {
            self.step(Event::StillOpen { flushes });
        }
    }

    pub(super) fn watch_exit(&self, opener: Process) {
        self.opener_exit.get_or_init(|| ExitWatch::of(opener));
    }

    /// Takes a handle away. `attr` is that of the file while it is staged.
    pub(super) fn release(&self, attr: Option<&Attr>) -> Action {
        let content = attr.map(Content::from).unwrap_or_default();
        if self.state(|write| write.has_unflushed(content))
            && self.opener_exit.get().is_some_and(|exit| exit.as_ref().is_some_and(ExitWatch::was_killed))
        {
            self.step(Event::KilledWithoutFlush(content));
        }
        self.step(Event::Released(content))
    }

    /// Adds a handle. [`Kind::Stale`] once the last close has begun: the caller must open the key instead.
    pub(super) fn join(&self, process: Process, flags: Flags) -> Result<()> {
        let closed = || Error::new(Kind::Stale, "its last writer has just closed it");
        if flags.truncates() {
            // A publication holds this lock, and its readers must not see the value emptied.
            let staged = self.staged.lock();
            if !staged.is_staged() || self.is_closing() {
                return Err(closed());
            }
            self.truncate(0)?;
        }
        if self.step(Event::Joined(process, flags)) == Action::Refuse { Err(closed()) } else { Ok(()) }
    }

    /// Hashes bytes that are about to be written.
    pub(super) fn hash_write(&self, offset: u64, bytes: &[u8]) {
        self.checksum.iter().for_each(|checksum| checksum.passed(offset, bytes));
    }

    /// Whether the checksum of a value of this length is known without reading it back.
    pub(super) fn has_checksum(&self, size_bytes: u64) -> bool {
        self.checksum.as_ref().is_some_and(|checksum| checksum.sum(size_bytes).is_some())
    }

    /// The file changes other than by a complete write, so its checksum must be read back.
    pub(super) fn invalidate_checksum(&self) {
        self.checksum.iter().for_each(|checksum| checksum.changed());
    }

    pub(in crate::fuse) fn truncate(&self, size_bytes: u64) -> Result<()> {
        self.checksum.iter().for_each(|checksum| checksum.cut(size_bytes));
        self.integrity.note_deallocation(size_bytes);
        os::truncate(&*self.file, size_bytes)
    }
}
