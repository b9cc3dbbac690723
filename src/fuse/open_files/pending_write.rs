//! A value on its way to publication: who has opened it, how each of them ended, and whether its last close may be near.

use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use crate::error::{Error, Kind, Result};
use crate::os::{self, Timespec, process};
use crate::store::index::home::TenantEpoch;
use crate::store::writing::StagedState;
use crate::store::{NodeId, Staged, StreamingChecksum};
use crate::sync::Mutex;

/// How long a process may wait for a processor between its FLUSH and the RELEASE.
const CLOSE_TAKES: Duration = Duration::from_millis(100);

/// A value being written, shared by every handle that writes it.
#[derive(Debug)]
pub(in crate::fuse) struct PendingWrite {
    /// The value. Locked through a publication.
    pub(in crate::fuse) staged: Mutex<Staged>,
    /// Whether it is still whole.
    pub(in crate::fuse) integrity: Arc<StagedState>,
    /// Its open file, within reach also during a publication.
    pub(in crate::fuse) file: Arc<File>,
    /// The node that it becomes.
    pub(in crate::fuse) node: NodeId,
    /// A moment after its file was created.
    pub(super) begun: Timespec,
    /// Its checksum in the making, where it is to have one.
    passing: Option<Arc<StreamingChecksum>>,
    /// The kernel may write it by itself: its disk had ample room when it was begun.
    pub(super) is_left_to_kernel: bool,
    /// It was synced before it could be published, so its publication is synced.
    is_synced: AtomicBool,
    /// What it was admitted to.
    pub(in crate::fuse) home: Arc<TenantEpoch>,
    /// Where it will be published (a rename moves it).
    pub(in crate::fuse) place: Mutex<(NodeId, Box<[u8]>)>,
    /// Processes that opened it: they see it before it is published.
    pub(super) openers: Mutex<Vec<u32>>,
    /// Handles that may still write.
    pub(super) handles: AtomicU32,
    /// Its last close has ended, which changes its record once more.
    pub(super) ended: AtomicBool,
    /// Neither published nor given up yet.
    pub(super) unsettled: AtomicBool,
    /// Closes that have published nothing. Any of them may have been the last: the kernel says so later.
    closes: AtomicU32,
    /// When the latest of them came.
    closed_at: Mutex<Instant>,
    /// How many of them are known not to have been it.
    not_last: AtomicU32,
    /// The program that closed it first while it was empty: a shell that sets up a redirection, if another program runs there later.
    redirected_by: Mutex<Option<String>>,
    /// How long it was, and when it had changed last, when a process that had it open was killed: nobody has ended it well since.
    forsaken: Mutex<Option<(u64, Timespec)>>,
    /// The thread that has written last through the daemon.
    last_writer: AtomicU32,
    /// Processes that have written so, and inherited the descriptor.
    heirs: Mutex<Vec<u32>>,
    /// Somebody else than its maker has opened it as the file that is there, and not to write it from its beginning.
    is_shared: AtomicBool,
    /// Somebody else opened it to truncate it while it was empty, maybe to lock it.
    is_opened_empty: AtomicBool,
    /// It was created for reading and writing, as lock files are.
    pub(super) read_write: bool,
    /// Who else finds it.
    pub(super) audience: Audience,
    /// It was created as databases create theirs and their journals: for reading and writing, whatever is there already.
    is_journal: bool,
    /// It was created below `by-key`: the kernel does not know of the entry that it becomes.
    pub(super) by_key: AtomicBool,
}

/// The processes that may find a new file before it is published (`audience.rs` has the rules).
#[derive(Debug, Default)]
pub(super) struct Audience {
    /// It was created with O_EXCL.
    pub(super) is_exclusive: bool,
    /// Processes that were started with its name.
    pub(super) handed_to: Mutex<Vec<u32>>,
    /// Processes that have listed its directory, and were not shown it.
    pub(super) unshown_to: Mutex<Vec<u32>>,
}

impl PendingWrite {
    /// `process` is that of the thread `opener`.
    pub(super) fn new(
        staged: Staged,
        parent: NodeId,
        name: &[u8],
        (opener, process): (u32, u32),
        flags: i32,
    ) -> Arc<Self> {
        if flags & libc::O_ACCMODE == libc::O_RDWR {
            staged.state().note_readable();
        }
        Arc::new(PendingWrite {
            integrity: Arc::clone(staged.state()),
            file: Arc::clone(staged.file()),
            node: staged.node(),
            begun: Timespec::now(),
            passing: staged.passing().cloned(),
            is_left_to_kernel: staged.is_left_to_kernel(),
            is_synced: AtomicBool::new(false),
            home: Arc::clone(staged.home()),
            staged: Mutex::new(staged),
            place: Mutex::new((parent, name.into())),
            openers: Mutex::new(vec![process]),
            handles: AtomicU32::new(1),
            ended: AtomicBool::new(false),
            unsettled: AtomicBool::new(true),
            closes: AtomicU32::new(0),
            closed_at: Mutex::new(Instant::now()),
            not_last: AtomicU32::new(0),
            redirected_by: Mutex::new(None),
            forsaken: Mutex::new(None),
            last_writer: AtomicU32::new(opener),
            heirs: Mutex::default(),
            is_shared: AtomicBool::new(false),
            is_opened_empty: AtomicBool::new(false),
            read_write: flags & libc::O_ACCMODE == libc::O_RDWR,
            audience: Audience::of(flags),
            is_journal: flags & (libc::O_ACCMODE | libc::O_TRUNC | libc::O_EXCL) == libc::O_RDWR,
            by_key: AtomicBool::new(false),
        })
    }

    /// Whether a thread's process has opened this value.
    pub(in crate::fuse) fn opened_by(&self, tid: u32) -> bool {
        self.openers.lock().iter().any(|&opener| process::same_process(opener, tid))
    }

    pub(super) fn is_opened_by_any(&self, processes: &[u32]) -> bool {
        self.openers.lock().iter().any(|opener| processes.contains(opener))
    }

    /// Whether only processes that inherited it have it open still.
    pub(super) fn has_outlived_openers(&self) -> bool {
        let is_gone = |opener: &u32| process::has_memory(*opener) != Some(true);
        self.handles.load(Ordering::Acquire) > 0 && self.openers.lock().iter().all(is_gone)
    }

    /// Whether it is settled, and no key's value.
    pub(super) fn is_given_up(&self) -> bool {
        !self.is_unsettled() && !self.integrity.is_published()
    }

    /// Whether the name that it will have is there for a thread already: for those of the processes that opened it. Callers of whom
    /// nothing is known are all taken for one, since its writer may rename it.
    pub(super) fn is_named_for(&self, tid: u32) -> bool {
        self.opened_by(tid) || (tid == 0 && self.openers.lock().contains(&tid))
    }

    pub(super) fn is_empty(&self) -> bool {
        os::stat(&*self.file).is_ok_and(|a| a.size_bytes == 0)
    }

    /// Whether somebody else who opens it now may mean to lock it: then it outlasts its maker, as long as it stays empty.
    pub(super) fn may_be_lock(&self) -> bool {
        let is_empty = self.is_empty();
        self.is_opened_empty.fetch_or(is_empty, Ordering::Relaxed);
        is_empty
    }

    /// Whether a sync publishes it. What a program syncs is to outlast it; a key that has a value keeps that until the close.
    pub(super) fn is_published_by_sync(&self) -> bool {
        self.is_unsettled() && self.staged.lock().is_new()
    }

    /// A sync has left it unpublished.
    pub(super) fn note_synced(&self) {
        self.is_synced.store(true, Ordering::SeqCst);
    }

    pub(super) fn is_synced(&self) -> bool {
        self.is_synced.load(Ordering::SeqCst)
    }

    /// Whether it outlasts the process of this thread, whatever ends that: the files of a database do.
    pub(super) fn outlasts(&self, tid: u32) -> bool {
        self.is_journal && self.opened_by(tid)
    }

    /// Whether everybody who opened this file of a database is dying. Their locks may be gone before they close it, and who has
    /// those next looks for the journal.
    pub(super) fn is_left_behind(&self) -> bool {
        let is_left = || {
            let openers = self.openers.lock();
            let mut found = openers.iter().filter_map(|&opener| process::has_memory(opener)).peekable();
            found.peek().is_some() && found.all(|has_memory| !has_memory)
        };
        self.is_journal && self.is_unsettled() && is_left()
    }

    /// The attributes of its file; zeros where they cannot be read.
    pub(super) fn attr(&self) -> os::Attr {
        os::stat(&*self.file).unwrap_or_default()
    }

    fn state(&self) -> (u64, Timespec) {
        let attr = self.attr();
        (attr.size_bytes, attr.mtime)
    }

    /// A process that had it open is killed: what it wrote is not whole.
    pub(super) fn forsake(&self) {
        *self.forsaken.lock() = Some(self.state());
        self.note_close();
    }

    /// A thread writes through the daemon. The kernel's own writes are not seen.
    pub(super) fn note_writer(&self, tid: u32) {
        if self.last_writer.swap(tid, Ordering::Relaxed) == tid || tid == 0 || self.opened_by(tid) {
            return;
        }
        let (process, mut heirs) = (process::of_thread(tid), self.heirs.lock());
        if !heirs.contains(&process) {
            heirs.push(process);
        }
    }

    /// A process that inherited it closes it. If that has written to it, or anything was written since its writer was killed, the value
    /// is that process's too.
    pub(super) fn end_by_heir(&self, tid: u32) {
        let has_written = self.heirs.lock().contains(&process::of_thread(tid));
        let mut forsaken = self.forsaken.lock();
        if has_written || forsaken.is_some_and(|left| left != self.state()) {
            *forsaken = None;
        }
        drop(forsaken);
        self.note_close();
    }

    /// A process that opened it closes it: it is as that means it.
    pub(super) fn end_by_opener(&self) {
        *self.forsaken.lock() = None;
    }

    /// Whether its last close gives it up: it was a killed writer's alone.
    pub(super) fn is_forsaken(&self) -> bool {
        let is_lock = || self.is_opened_empty.load(Ordering::Relaxed) && self.is_empty();
        let is_alone = || !self.is_journal && !self.is_shared.load(Ordering::Relaxed) && !is_lock();
        self.is_unsettled() && is_alone() && self.forsaken.lock().is_some()
    }

    /// A close that publishes nothing, so far.
    pub(super) fn note_close(&self) {
        *self.closed_at.lock() = Instant::now();
        self.closes.fetch_add(1, Ordering::AcqRel);
    }

    /// An opener closed the value while it was empty.
    pub(super) fn note_empty_close(&self, tid: u32) {
        if self.closes() == 0 {
            *self.redirected_by.lock() = process::program(tid);
        }
        self.note_close();
    }

    /// Whether an end by this signal ends the value as it was meant to: a command whose output a shell redirects here
    /// and that is told to end (tail -f, a logger) has no other way. A program that opened the value by itself has.
    pub(super) fn ends_well(&self, signal: i32, program: &str) -> bool {
        let polite = matches!(signal, libc::SIGTERM | libc::SIGINT | libc::SIGHUP);
        polite && self.redirected_by.lock().as_deref().is_some_and(|shell| shell != program)
    }

    /// Adds a handle. [`Kind::Stale`] once the last close has begun: that fixes the value's length, and the caller must open the key.
    pub(super) fn join(&self, tid: u32, flags: i32) -> Result<()> {
        let closed = || Error::new(Kind::Stale, "its last writer has just closed it");
        if flags & libc::O_TRUNC != 0 {
            // A publication holds this lock, and its readers must not see the value emptied.
            let staged = self.staged.lock();
            if !staged.is_staged() || self.is_closing() {
                return Err(closed());
            }
            self.truncate(0)?;
        }
        let one_more = |handles| (handles > 0).then_some(handles + 1);
        self.handles.fetch_update(Ordering::AcqRel, Ordering::Acquire, one_more).map_err(|_| closed())?;
        let process = process::of_thread(tid);
        let mut openers = self.openers.lock();
        if !openers.contains(&process) {
            openers.push(process);
            self.is_shared.fetch_or(flags & libc::O_TRUNC == 0, Ordering::Relaxed);
        }
        Ok(())
    }

    /// These bytes are about to be written.
    pub(super) fn passes(&self, offset: u64, bytes: &[u8]) {
        if let Some(passing) = &self.passing {
            passing.passed(offset, bytes);
        }
    }

    /// Whether the checksum of a value of this length is known without reading it back.
    pub(super) fn has_passed(&self, size_bytes: u64) -> bool {
        self.passing.as_ref().is_some_and(|p| p.sum(size_bytes).is_some())
    }

    /// The file changes otherwise than by a write that came whole.
    pub(super) fn changes(&self) {
        if let Some(passing) = &self.passing {
            passing.changed();
        }
    }

    /// Sets the length.
    pub(in crate::fuse) fn truncate(&self, size_bytes: u64) -> Result<()> {
        if let Some(passing) = &self.passing {
            passing.cut(size_bytes);
        }
        self.integrity.note_deallocation(size_bytes);
        os::truncate(&*self.file, size_bytes)
    }

    pub(super) fn is_unsettled(&self) -> bool {
        self.unsettled.load(Ordering::Acquire)
    }

    /// Whether the last close may be on its way.
    pub(super) fn may_be_closing(&self) -> bool {
        let closes = self.closes() != self.not_last.load(Ordering::Acquire);
        self.is_unsettled() && (closes || self.is_closing() || self.is_left_behind())
    }

    pub(super) fn closes(&self) -> u32 {
        self.closes.load(Ordering::Acquire)
    }

    /// No RELEASE is in sight. So none of the first `closes` was the last, unless its process has yet to leave close(2).
    pub(super) fn is_still_open_after(&self, closes: u32) {
        if self.closed_at.lock().elapsed() > CLOSE_TAKES {
            self.not_last.store(closes, Ordering::Release);
        }
    }

    /// Whether the last close is at work.
    pub(super) fn is_closing(&self) -> bool {
        self.is_unsettled() && self.handles.load(Ordering::Acquire) == 0
    }
}
