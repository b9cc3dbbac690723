//! What is open: one [`OpenInode`] an inode that the kernel has open, one [`Handle`] an open file, and each [`PendingWrite`] by
//! the name that it will have.
//!
//! INVARIANT: all simultaneous opens of an inode carry the one backing id of its `OpenInode` (the kernel answers EIO
//! otherwise); it lives until the last RELEASE.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use fuser::BackingId;
use hashbrown::HashMap;

use super::clients::{Client, Clients};
use super::pending_write::PendingWrite;
use crate::config::limits;
use crate::error::{Error, Kind, Result};
use crate::format::legacy::Span;
use crate::fuse::caller::{Caller, Processes};
use crate::fuse::inodes::incarnation::{Incarnation, of_an_earlier_daemon};
use crate::fuse::writes::state::{Event, InodeUse, LastClose, Write};
use crate::fuse::writes::{EntryName, Flags};
use crate::key::Tenant;
use crate::os::process::descriptor_limit;
use crate::os::{self, process};
use crate::store::index::home::TenantEpoch;
use crate::store::index::open_nodes::OpenGuard;
use crate::store::{NodeId, Staged};
use crate::sync::{Condvar, Mutex};

/// [`crate::Kind::Stale`] once a removal cancels what was admitted to a home.
pub(super) fn admitted(home: &TenantEpoch) -> Result<()> {
    home.fence.admits(home.epoch)
}

/// An inode that is open.
#[derive(Debug)]
pub(in crate::fuse) struct OpenInode {
    pub(in crate::fuse) node: NodeId,
    /// As long as it is open, its space is not free.
    _kept_open: OpenGuard,
    /// The home that it was in when it was opened.
    home: Arc<TenantEpoch>,
    /// What the kernel's inode is backed by: the record, or the staged value that created the inode.
    pub(in crate::fuse) file: Arc<File>,
    /// Where in `file` the value is, where that is not all of it: then the kernel never reads it by itself.
    pub(in crate::fuse) span: Option<Span>,
    /// The record that the value was copied into since.
    pub(super) moved: OnceLock<Arc<File>>,
    pub(super) backing: Option<BackingId>,
    /// The value that created this inode, if it was created while open.
    pub(in crate::fuse) writing: Option<Arc<PendingWrite>>,
    /// Values that are written through it in place of its own, also once they are published.
    replacements: Mutex<Vec<Weak<PendingWrite>>>,
    opens: AtomicU32,
    /// Handles that only read.
    readers: AtomicU32,
    /// Handles that edit in place.
    pub(super) edits: AtomicU32,
    /// Its value was empty when it was opened, and is kept from eviction.
    pub(super) held: AtomicBool,
}

impl OpenInode {
    pub(super) fn new(
        (node, kept_open): (NodeId, OpenGuard),
        home: Arc<TenantEpoch>,
        (file, span): (Arc<File>, Option<Span>),
        backing: Option<BackingId>,
        writing: Option<Arc<PendingWrite>>,
    ) -> Arc<Self> {
        Arc::new(OpenInode {
            node,
            _kept_open: kept_open,
            home,
            file,
            span,
            moved: OnceLock::new(),
            backing,
            writing,
            replacements: Mutex::default(),
            opens: AtomicU32::new(0),
            readers: AtomicU32::new(0),
            edits: AtomicU32::new(0),
            held: AtomicBool::new(false),
        })
    }

    /// The value that created this inode, while it is neither published nor given up.
    pub(in crate::fuse) fn staged_write(&self) -> Option<&Arc<PendingWrite>> {
        self.writing.as_ref().filter(|w| w.is_staged())
    }

    pub(super) fn add_replacement(&self, writing: &Arc<PendingWrite>) {
        let mut replacements = self.replacements.lock();
        replacements.retain(|other| other.strong_count() > 0);
        replacements.push(Arc::downgrade(writing));
    }

    pub(in crate::fuse) fn replacements(&self) -> Vec<Arc<PendingWrite>> {
        self.replacements.lock().iter().filter_map(Weak::upgrade).collect()
    }

    /// The home that it was in when it was opened.
    pub(in crate::fuse) fn home(&self) -> &Arc<TenantEpoch> {
        &self.home
    }

    /// Where the value was when it was opened, if not in a record of the store.
    pub(super) fn attached(&self) -> Option<(&Arc<File>, Span)> {
        self.span.map(|span| (&self.file, span))
    }

    /// Whether a removal took it, or is about to.
    pub(super) fn is_cancelled(&self) -> bool {
        admitted(&self.home).is_err()
    }

    /// Whether its attributes may change without a request.
    pub(in crate::fuse) fn is_written(&self) -> bool {
        self.edits.load(Ordering::Relaxed) > 0
            || self.writing.as_ref().is_some_and(|w| w.state(|write| write.last_close != LastClose::Done))
    }
}

/// An open file.
#[derive(Debug)]
pub(in crate::fuse) struct Handle {
    pub(super) open: Arc<OpenInode>,
    /// What this handle reads and writes.
    pub(in crate::fuse) file: Arc<File>,
    /// The value that it writes.
    pub(in crate::fuse) writing: Option<Arc<PendingWrite>>,
    /// The node that it edits in place: its inode's own, or the one that replaced it.
    pub(super) edits: Option<NodeId>,
}

impl Handle {
    /// Whether it writes a new value through the inode of the old one.
    pub(in crate::fuse) fn replaces(&self) -> bool {
        self.writing.as_ref().is_some_and(|writing| writing.node != self.open.node)
    }

    pub(super) fn only_reads(&self) -> bool {
        self.writing.is_none() && self.edits.is_none()
    }

    /// The node whose value it writes, staged or published.
    pub(in crate::fuse) fn written_node(&self) -> NodeId {
        self.edits.or(self.writing.as_ref().map(|writing| writing.node)).unwrap_or(self.open.node)
    }

    /// The write whose file it reads or writes.
    pub(super) fn write(&self) -> Option<&Arc<PendingWrite>> {
        self.writing.as_ref().or(self.open.writing.as_ref())
    }

    /// Fails if its file is a staged value that may have lost data.
    pub(in crate::fuse) fn check_whole(&self) -> Result<()> {
        self.write().map_or(Ok(()), |write| write.integrity.check_whole())
    }

    /// The node whose published value it may change in place.
    pub(super) fn edited(&self) -> Option<NodeId> {
        let is_published = |w: &PendingWrite| !w.is_staged() && w.integrity.is_published();
        self.edits.or_else(|| self.writing.as_ref().filter(|w| is_published(w)).map(|w| w.node))
    }

    /// [`crate::Kind::Stale`] where the handle may write and a removal cancels what was admitted when it was opened. Readers go
    /// on undisturbed.
    pub(in crate::fuse) fn admitted(&self) -> Result<()> {
        match (&self.writing, self.edits) {
            (Some(writing), _) => admitted(&writing.home),
            (None, Some(_)) => admitted(&self.open.home),
            (None, None) => Ok(()),
        }
    }
}

type WritesByName = HashMap<Box<[u8]>, Vec<Arc<PendingWrite>>>;

#[derive(Default)]
struct Tables {
    nodes: HashMap<NodeId, Arc<OpenInode>>,
    /// Staged writes, by the directory and the name that they will have.
    by_name: HashMap<NodeId, WritesByName>,
    /// Staged overwrites, by the overwritten node and by their own inode.
    by_inode: HashMap<NodeId, Vec<Arc<PendingWrite>>>,
    handles: HashMap<u64, Arc<Handle>>,
    next_handle: u64,
}

/// Open files up to which debug builds check the tables after each change.
const CHECKED_HANDLES: usize = 64;

impl Tables {
    /// Each handle is of the one entry of its inode, which counts it: an open counts before its handle is there, and until
    /// after it has gone.
    fn holds_together(&self) -> bool {
        let mut opens: HashMap<NodeId, u32> = HashMap::new();
        let is_entry =
            |open: &Arc<OpenInode>| self.nodes.get(&open.node).is_some_and(|o| Arc::ptr_eq(o, open));
        self.handles.values().all(|handle| {
            let counted = opens.entry(handle.open.node).or_default();
            *counted += 1;
            is_entry(&handle.open) && *counted <= handle.open.opens.load(Ordering::Relaxed)
        })
    }

    fn staged_in(&self, dir: NodeId) -> impl Iterator<Item = &Arc<PendingWrite>> {
        self.by_name.get(&dir).into_iter().flat_map(HashMap::values).flatten()
    }

    fn add_named(&mut self, writing: &Arc<PendingWrite>) {
        let (dir, name) = writing.place();
        let at_name = self.by_name.entry(dir).or_default().entry(name).or_default();
        if !at_name.iter().any(|other| other.node == writing.node) {
            at_name.push(Arc::clone(writing));
        }
    }

    /// Whether it was in the table.
    fn remove_named(&mut self, writing: &PendingWrite) -> bool {
        let (dir, name) = writing.place();
        let Some(in_dir) = self.by_name.get_mut(&dir) else { return false };
        let Some(at_name) = in_dir.get_mut(&name) else { return false };
        let was_there = at_name.extract_if(.., |other| other.node == writing.node).count() > 0;
        if at_name.is_empty() {
            in_dir.remove(&name);
        }
        if in_dir.is_empty() {
            self.by_name.remove(&dir);
        }
        was_there
    }

    fn check(&self) {
        debug_assert!(
            self.handles.len() > CHECKED_HANDLES || self.holds_together(),
            "the tables of what is open"
        );
    }
}

/// The keys of a write in `Tables::by_inode`.
fn inodes_of(writing: &PendingWrite) -> Vec<NodeId> {
    match writing.state(|write| write.inode) {
        InodeUse::Created { .. } => Vec::new(),
        InodeUse::Own { old } => vec![writing.node, old],
        InodeUse::Shared { old } => vec![old],
    }
}

/// The tables of everything open.
#[derive(Default)]
pub(in crate::fuse) struct OpenFileTable {
    tables: Mutex<Tables>,
    settled: Condvar,
    incarnation: Incarnation,
    clients: Clients,
    pub(in crate::fuse) processes: Processes,
}

impl OpenFileTable {
    pub(in crate::fuse) fn new(incarnation: Incarnation) -> Self {
        OpenFileTable { incarnation, ..OpenFileTable::default() }
    }

    /// Refuses an open that would take one of the daemon's last descriptors: those are for the closes of what is open, which
    /// have no other moment. And one whose client has so many that the others need what is left.
    pub(in crate::fuse) fn spare_descriptors(&self, who: Caller, file: &File) -> Result<()> {
        let limit = descriptor_limit();
        let spare = limits::SPARE_DESCRIPTORS.min(limit / 4);
        // The lowest free number is taken first: all below it are in use.
        let in_use = u64::try_from(file.as_raw_fd()).unwrap_or(u64::MAX);
        let free = (limit - spare).saturating_sub(in_use);
        if free == 0 {
            return Err(Error::os(
                format!("the daemon may have {limit} files open, and has"),
                rustix::io::Errno::MFILE,
            ));
        }
        self.clients.may_open(self.client(who), free)
    }

    fn client(&self, who: Caller) -> Client {
        Client { process: self.processes.recent(who).pid, uid: self.processes.recent_user(who) }
    }

    /// Begins the write of a staged value. Nobody finds it before [`OpenFileTable::add_write`].
    pub(super) fn begin_write(
        &self,
        who: Caller,
        staged: Staged,
        name: EntryName,
        inode: InodeUse,
        flags: i32,
    ) -> Arc<PendingWrite> {
        let opener = self.processes.of(who);
        let writing = PendingWrite::new(staged, Write::new(name, inode, opener, who.tid, Flags(flags)));
        if self.processes.is_io_worker(who) {
            writing.watch_exit(opener);
        }
        writing
    }

    /// A file was opened for somebody.
    pub(in crate::fuse) fn note_opened(&self, who: Caller, handle: u64) {
        self.clients.opened(self.client(who), handle);
    }

    /// Why there is no handle of this number.
    pub(super) fn missing(&self, number: u64) -> Error {
        match self.incarnation.unmark(number) {
            Some(_) => Error::new(Kind::Io(libc::EBADF), "no such open file"),
            None => of_an_earlier_daemon(),
        }
    }

    /// The open inode of a node.
    pub(in crate::fuse) fn node(&self, id: NodeId) -> Option<Arc<OpenInode>> {
        self.tables.lock().nodes.get(&id).cloned()
    }

    /// Counts one more open of `fresh`'s node, through the entry that is there or else through `fresh`.
    pub(super) fn enter(&self, fresh: Arc<OpenInode>) -> Arc<OpenInode> {
        let mut tables = self.tables.lock();
        let open = tables.nodes.entry(fresh.node).or_insert(fresh);
        open.opens.fetch_add(1, Ordering::Relaxed);
        Arc::clone(open)
    }

    /// Counts one more open of a node that is open already.
    pub(super) fn enter_if_open(&self, id: NodeId) -> Option<Arc<OpenInode>> {
        let tables = self.tables.lock();
        let open = tables.nodes.get(&id)?;
        open.opens.fetch_add(1, Ordering::Relaxed);
        Some(Arc::clone(open))
    }

    /// One open fewer; the last one lets the backing file go. Whether it was the last.
    pub(super) fn leave(&self, open: &Arc<OpenInode>) -> bool {
        let mut tables = self.tables.lock();
        let last = open.opens.fetch_sub(1, Ordering::Relaxed) == 1;
        if last {
            tables.nodes.remove(&open.node);
        }
        tables.check();
        if last {
            drop(tables);
            self.settled.notify_all();
        }
        last
    }

    /// Allocated bytes of what is open and has lost its name, of one tenant or of all: the disk has them back at the last close.
    pub(in crate::fuse) fn unlinked_bytes(&self, tenant: Option<&Tenant>) -> u64 {
        let tables = self.tables.lock();
        let read = tables.nodes.values().map(|open| (&open.home, &open.file));
        let writings = tables.handles.values().filter_map(|handle| handle.writing.as_ref());
        let all = read.chain(writings.map(|writing| (&writing.home, &writing.file)));
        let wanted = all.filter(|(home, _)| tenant.is_none_or(|tenant| home.tenant == *tenant));
        let mut files: Vec<_> = wanted.map(|(_, file)| Arc::clone(file)).collect();
        drop(tables);
        files.sort_by_key(Arc::as_ptr);
        files.dedup_by(|a, b| Arc::ptr_eq(a, b));
        files.iter().map(|file| os::unlinked_bytes(&**file)).sum()
    }

    pub(super) fn add_handle(&self, handle: Handle) -> u64 {
        let mut tables = self.tables.lock();
        tables.next_handle += 1;
        let number = self.incarnation.mark(tables.next_handle);
        handle.open.readers.fetch_add(handle.only_reads().into(), Ordering::Relaxed);
        tables.handles.insert(number, Arc::new(handle));
        tables.check();
        number
    }

    pub(in crate::fuse) fn handle(&self, number: u64) -> Option<Arc<Handle>> {
        self.tables.lock().handles.get(&number).cloned()
    }

    /// The handles of an inode that write no value of their own. This looks at every open file.
    pub(super) fn sharers_of(&self, id: NodeId) -> Vec<u64> {
        let tables = self.tables.lock();
        let readers =
            tables.handles.iter().filter(|(_, handle)| handle.open.node == id && !handle.replaces());
        readers.map(|(number, _)| *number).collect()
    }

    /// Whether an inode is open for reading only, by anybody.
    pub(super) fn is_read(&self, id: NodeId) -> bool {
        self.tables.lock().nodes.get(&id).is_some_and(|open| open.readers.load(Ordering::Relaxed) > 0)
    }

    pub(super) fn take_handle(&self, number: u64) -> Option<Arc<Handle>> {
        self.clients.closed(number);
        let handle = self.tables.lock().handles.remove(&number)?;
        handle.open.readers.fetch_sub(handle.only_reads().into(), Ordering::Relaxed);
        Some(handle)
    }

    /// Makes a write follow its name through renames and unlinks.
    pub(super) fn add_write(&self, writing: &Arc<PendingWrite>) {
        let mut tables = self.tables.lock();
        tables.add_named(writing);
        for id in inodes_of(writing) {
            tables.by_inode.entry(id).or_default().push(Arc::clone(writing));
        }
    }

    /// The new files under a name, except those that a removal has cancelled.
    pub(in crate::fuse) fn creating(&self, parent: NodeId, name: &[u8]) -> Vec<Arc<PendingWrite>> {
        let mut creating = self.all_creating(parent, name);
        creating.retain(|writing| admitted(&writing.home).is_ok());
        creating
    }

    /// The new files under a name, cancelled or not.
    pub(in crate::fuse) fn all_creating(&self, parent: NodeId, name: &[u8]) -> Vec<Arc<PendingWrite>> {
        let tables = self.tables.lock();
        let at_name = tables.by_name.get(&parent).and_then(|names| names.get(name));
        at_name.into_iter().flatten().filter(|writing| writing.is_created()).cloned().collect()
    }

    /// The new files in a directory, except those that a removal has cancelled.
    pub(in crate::fuse) fn created_in(&self, dir: NodeId) -> Vec<Arc<PendingWrite>> {
        let mut created = self.writes_in(dir);
        created.retain(|writing| writing.is_created());
        created
    }

    pub(in crate::fuse) fn is_creating_in(&self, dir: NodeId) -> bool {
        self.tables
            .lock()
            .staged_in(dir)
            .any(|writing| writing.is_created() && admitted(&writing.home).is_ok())
    }

    /// Whether any value is on its way to be a key's.
    pub(super) fn has_staged(&self) -> bool {
        !self.tables.lock().by_name.is_empty()
    }

    /// Values that will be entries of a directory, or replace some.
    pub(super) fn writes_in(&self, dir: NodeId) -> Vec<Arc<PendingWrite>> {
        let tables = self.tables.lock();
        let there = tables.staged_in(dir);
        let mut writings: Vec<_> = there.cloned().collect();
        drop(tables);
        writings.retain(|writing| admitted(&writing.home).is_ok());
        writings
    }

    /// Values that are being written for one name. All who write it at a time mean one file, as on ext4: what becomes of
    /// that, and of its name, becomes of each.
    pub(in crate::fuse) fn writes_at(&self, dir: NodeId, name: &[u8]) -> Vec<Arc<PendingWrite>> {
        let at_name = self.tables.lock().by_name.get(&dir).and_then(|names| names.get(name)).cloned();
        let mut writings = at_name.unwrap_or_default();
        writings.retain(|writing| admitted(&writing.home).is_ok());
        writings
    }

    /// The staged overwrites of a node, or the one that it is the inode of.
    pub(in crate::fuse) fn replacing(&self, id: NodeId) -> Vec<Arc<PendingWrite>> {
        self.tables.lock().by_inode.get(&id).cloned().unwrap_or_default()
    }

    /// Takes a write out of the table once the store has published or dropped it, and wakes those that wait for that.
    pub(super) fn remove_write(&self, writing: &Arc<PendingWrite>) {
        writing.step(if writing.integrity.is_published() { Event::Committed } else { Event::Dropped });
        let mut tables = self.tables.lock();
        if tables.remove_named(writing) {
            for id in inodes_of(writing) {
                let Some(writes) = tables.by_inode.get_mut(&id) else { continue };
                writes.retain(|other| !Arc::ptr_eq(other, writing));
                if writes.is_empty() {
                    tables.by_inode.remove(&id);
                }
            }
        }
        drop(tables);
        self.settled.notify_all();
    }

    /// Changes the name that a write will be published under.
    pub(in crate::fuse) fn move_write(&self, writing: &Arc<PendingWrite>, to: EntryName) {
        let mut tables = self.tables.lock();
        let is_staged = tables.remove_named(writing);
        writing.step(Event::Renamed(to));
        if is_staged {
            tables.add_named(writing);
        }
    }

    /// Waits until these are published or given up, at most `wait`; whether they are.
    pub(super) fn wait_for(&self, writings: &[Arc<PendingWrite>], wait: Duration) -> bool {
        let deadline = Instant::now() + wait;
        let mut tables = self.tables.lock();
        while writings.iter().any(|w| w.is_staged()) {
            if self.settled.wait_until(&mut tables, deadline).timed_out() {
                return false;
            }
        }
        true
    }

    /// The nodes that are open.
    pub(in crate::fuse) fn nodes(&self) -> Vec<NodeId> {
        self.tables.lock().nodes.keys().copied().collect()
    }

    /// Whether anything is open but for reading by the kernel itself: it would fail if the daemon were not there any more.
    pub(in crate::fuse) fn need_the_daemon(&self) -> bool {
        let tables = self.tables.lock();
        let needs = |h: &Arc<Handle>| h.edits.is_some() || h.writing.is_some() || h.open.backing.is_none();
        tables.handles.values().any(needs)
    }

    /// What is open and needs the daemon, in words: for the log, when it is given up.
    pub(in crate::fuse) fn needing_the_daemon(&self) -> Vec<String> {
        let handles: Vec<_> = self.tables.lock().handles.values().cloned().collect();
        let written = |writing: &PendingWrite| {
            let name = String::from_utf8_lossy(&writing.place().1).into_owned();
            let openers = writing.state(|write| write.openers.clone());
            let by: Vec<String> = openers
                .iter()
                .map(|opener| {
                    format!("{} ({})", opener.pid, process::program(opener.pid).unwrap_or_default())
                })
                .collect();
            format!("{name} of tenant {}, which process {} writes", writing.home.tenant, by.join(", "))
        };
        let needing = handles.iter().filter_map(|handle| match &handle.writing {
            Some(writing) => Some(written(writing)),
            None if handle.edits.is_some() => Some("a file that is edited in place".to_owned()),
            None => {
                handle.open.backing.is_none().then(|| "a file that the daemon reads for a program".to_owned())
            }
        });
        needing.collect()
    }

    /// Gives up everything that is still being written: the mount is going away.
    pub(in crate::fuse) fn discard_all(&self) {
        let handles: Vec<_> = self.tables.lock().handles.drain().map(|(_, h)| h).collect();
        for writing in handles.iter().filter_map(|h| h.writing.as_ref()) {
            writing.staged.lock().discard();
        }
    }
}
