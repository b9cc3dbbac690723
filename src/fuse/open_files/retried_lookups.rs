//! Threads that were sent back to look their path up once more.
//!
//! The kernel answers ESTALE with a fresh look-up of the path, once in a system call. A busy key is replaced faster than that. So what
//! the second look-up leads to is kept for the thread that made it: its next request is served from there, whatever has
//! replaced the value by then. It gets a value that the key had while it was asking, and that the kernel has judged.
//!
//! A writer that needs an inode for itself gets it that way as well: its second look-up, and nobody else's, leads there.

use std::collections::HashMap;
use std::fs::File;
use std::sync::Arc;
use std::time::{Duration, Instant};

use fuser::FileType;

use super::open::OpenedFile;
use super::pending_write::PendingWrite;
use super::stale_retry::tries;
use super::table::{EntryName, admitted};
use crate::error::{Error, Result};
use crate::fuse::caller::Caller;
use crate::fuse::namespace::access::wants;
use crate::fuse::namespace::entry::LookupResult;
use crate::fuse::reply::stale_entry;
use crate::fuse::{FORGET, Fs, Inode};
use crate::key::RecordKind;
use crate::store::index::home::TenantEpoch;
use crate::store::{self, NodeId};

/// How long a thread's return is expected.
const RETURN_WAIT: Duration = Duration::from_secs(5);

/// The threads whose return is expected, by their numbers.
#[derive(Default)]
pub(in crate::fuse) struct Returns {
    threads: HashMap<u32, SentBack>,
    /// Somebody will look whether any of them is overdue.
    is_watched: bool,
}

struct SentBack {
    /// How long it is expected.
    until: Instant,
    /// It has looked a name up since.
    has_looked: bool,
    /// What it is to write, and will find under the name: open for it already.
    own: Option<Own>,
    /// What it has found.
    found: Option<OpenRecord>,
    /// Where it has found nothing instead.
    missed: Option<EntryName>,
}

struct Own {
    writing: Arc<PendingWrite>,
    opened: OpenedFile,
}

struct OpenRecord {
    node: NodeId,
    kind: RecordKind,
    sight: Sight,
    file: Arc<File>,
    /// It was not published yet, and may never get a record's metadata.
    is_staged: bool,
}

/// How a second look-up has found a value.
#[derive(Clone)]
pub(super) struct Sight {
    home: Arc<TenantEpoch>,
    /// Otherwise its caller was only to see that it is there (`audience.rs`).
    pub(super) is_readable: bool,
}

impl Sight {
    /// Whether a removal has taken the value since.
    pub(super) fn is_removed(&self) -> bool {
        admitted(&self.home).is_err()
    }
}

impl Returns {
    fn expected(&mut self, tid: u32) -> Option<&mut SentBack> {
        self.threads.get_mut(&tid).filter(|back| Instant::now() < back.until)
    }
}

impl Fs {
    /// The error that has the kernel look a caller's path up once more; it is remembered that it did.
    pub(in crate::fuse) fn send_back(self: &Arc<Self>, who: Caller) -> Error {
        self.expect(who, None)
    }

    /// The same for a writer, which will find its own value there.
    pub(super) fn send_back_to(
        self: &Arc<Self>,
        who: Caller,
        writing: Arc<PendingWrite>,
        opened: OpenedFile,
    ) -> Error {
        self.expect(who, Some(Own { writing, opened }))
    }

    fn expect(self: &Arc<Self>, who: Caller, own: Option<Own>) -> Error {
        let mut returns = self.sent_back.lock();
        let until = Instant::now() + RETURN_WAIT;
        let back = SentBack { until, has_looked: false, own, found: None, missed: None };
        let before = returns.threads.insert(who.tid, back);
        let is_watched = std::mem::replace(&mut returns.is_watched, true);
        drop(returns);
        self.end_return(before);
        if !is_watched {
            self.expire_later();
        }
        stale_entry()
    }

    /// Whether a caller was sent back.
    pub(in crate::fuse) fn is_returning(&self, who: Caller) -> bool {
        self.sent_back.lock().expected(who.tid).is_some()
    }

    /// Whether a caller has looked its path up again: it is not sent back another time.
    pub(super) fn has_looked(&self, who: Caller) -> bool {
        self.sent_back.lock().expected(who.tid).is_some_and(|back| back.has_looked)
    }

    /// Whether a caller was sent back and has looked nothing up since: it has no path, but a descriptor.
    pub(super) fn has_no_path(&self, who: Caller) -> bool {
        self.sent_back.lock().expected(who.tid).is_some_and(|back| !back.has_looked)
    }

    /// This caller is not expected any longer; whether it was.
    pub(in crate::fuse) fn came_back(&self, who: Caller) -> bool {
        let back = self.sent_back.lock().threads.remove(&who.tid);
        let is_back = back.is_some();
        self.end_return(back);
        is_back
    }

    fn end_return(&self, ended: Option<SentBack>) {
        self.give_up_own(ended.and_then(|back| back.own));
    }

    fn give_up_own(&self, own: Option<Own>) {
        if let Some(Own { writing, opened }) = own {
            self.give_up(&writing);
            self.store.release(writing.node, 1);
            self.opens.take_handle(opened.handle);
            self.leave(&opened.open);
        }
    }

    /// Whether a caller has come back with this inode.
    pub(super) fn has_found(&self, who: Caller, id: NodeId) -> bool {
        self.sight_of(who, id).is_some()
    }

    /// The same, and how it has found it.
    pub(super) fn sight_of(&self, who: Caller, id: NodeId) -> Option<Sight> {
        let mut returns = self.sent_back.lock();
        let found = returns.expected(who.tid)?.found.as_ref().filter(|found| found.node == id)?;
        Some(found.sight.clone())
    }

    /// The name that a caller has looked up again in vain. The kernel may lead it to what was created there a moment later all the same.
    pub(super) fn missed_by(&self, who: Caller) -> Option<EntryName> {
        self.sent_back.lock().expected(who.tid)?.missed.clone()
    }

    /// The value of an inode that a caller has come back with, also where the inode has lost its key since. One that would be set
    /// aside is served to nobody.
    pub(in crate::fuse) fn found(&self, who: Caller, id: NodeId) -> Option<Arc<File>> {
        self.found_by(who.tid, id).map(|(file, _)| file)
    }

    /// The same, and what it is.
    pub(in crate::fuse) fn found_by(&self, tid: u32, id: NodeId) -> Option<(Arc<File>, RecordKind)> {
        let mut returns = self.sent_back.lock();
        let found =
            returns.expected(tid)?.found.as_ref().filter(|f| f.node == id && !f.sight.is_removed())?;
        (found.is_staged || store::is_sound(&found.file)).then(|| (Arc::clone(&found.file), found.kind))
    }

    /// The value that a caller was sent back to write, once it opens its inode.
    pub(super) fn take_own(&self, who: Caller, id: NodeId) -> Option<OpenedFile> {
        let mut returns = self.sent_back.lock();
        let own = returns.expected(who.tid)?.own.take_if(|own| own.writing.node == id)?;
        self.store.release(id, 1);
        Some(own.opened)
    }

    /// What a thread sees under a name that may have been sent back to look there.
    pub(in crate::fuse) fn see_again(
        self: &Arc<Self>,
        who: Caller,
        dir: NodeId,
        name: &[u8],
    ) -> Result<LookupResult> {
        if !self.notes_look(who) {
            return self.see(who, dir, name);
        }
        if let Some(own) = self.own_at(who, dir, name) {
            self.store.retain(own.node)?;
            let (attr, _) = self.attr_of(own.node, who.tid)?;
            return Ok(LookupResult::Node(attr, FORGET));
        }
        for _ in tries() {
            let seen = self.see(who, dir, name)?;
            self.note_path_end(who, &seen);
            if let (LookupResult::Absent(_), Some(back)) = (&seen, self.sent_back.lock().expected(who.tid)) {
                back.missed = Some((dir, name.into()));
            }
            if self.keeps_found(who, &seen) {
                return Ok(seen);
            }
        }
        self.see(who, dir, name)
    }

    /// A caller looks a name up; whether it was sent back to do so.
    fn notes_look(&self, who: Caller) -> bool {
        let mut returns = self.sent_back.lock();
        let Some(back) = returns.expected(who.tid) else { return false };
        (back.has_looked, back.found, back.missed) = (true, None, None);
        true
    }

    fn own_at(&self, who: Caller, dir: NodeId, name: &[u8]) -> Option<Arc<PendingWrite>> {
        let own = Arc::clone(&self.sent_back.lock().expected(who.tid)?.own.as_ref()?.writing);
        // Also where it was given up since: then its caller has opened the key that somebody has replaced.
        let is_there = {
            let (parent, at) = &*own.place.lock();
            *parent == dir && **at == *name
        };
        // The kernel would refuse it without a word to the daemon, and the caller's next calls would find it.
        let access = if own.read_write { libc::O_RDWR } else { libc::O_WRONLY };
        (is_there && self.may_use(who, (own.node, &own.file), wants(access)).is_ok()).then_some(own)
    }

    /// A path that ends elsewhere than at the caller's own value leads there no more: the key was renamed. The kernel may refuse what the
    /// caller has found instead, and then no open comes to say that the value is not needed.
    fn note_path_end(&self, who: Caller, seen: &LookupResult) {
        if !matches!(seen, LookupResult::Node(attr, _) if attr.kind != FileType::RegularFile) {
            let own = self.sent_back.lock().expected(who.tid).and_then(|back| back.own.take());
            self.give_up_own(own);
        }
    }

    /// Keeps the value that a look-up leads to for its caller; `false` where it was replaced this very moment.
    fn keeps_found(&self, who: Caller, seen: &LookupResult) -> bool {
        let LookupResult::Node(attr, _) = seen else { return true };
        let Inode::Node(node) = self.inode(attr.ino) else { return true };
        // What is attached is replaced by a copy.
        if self.store.is_directory(node) || self.store.is_attached(node) {
            return true;
        }
        // It may be published or unlinked before the open comes.
        if let Some(open) = self.opens.node(node).filter(|_| self.store.is_pending(node)) {
            let is_readable = open.writing.as_ref().is_some_and(|writing| writing.is_read_by(who.tid));
            let (sight, file) =
                (Sight { home: Arc::clone(open.home()), is_readable }, Arc::clone(&open.file));
            self.keep_found(who, OpenRecord { node, kind: RecordKind::File, sight, file, is_staged: true });
            return true;
        }
        // Its content may prove to be wrong, and is served to nobody then.
        if self.store.verifies_first(node) {
            return true;
        }
        let opened = self.store.home_of(node).and_then(|home| Ok((home, self.store.attribute_file(node)?)));
        let Ok((home, Some(file))) = opened else {
            self.store.release(node, 1);
            return false;
        };
        let kind = if attr.kind == FileType::Symlink { RecordKind::Symlink } else { RecordKind::File };
        let sight = Sight { home, is_readable: true };
        self.keep_found(who, OpenRecord { node, kind, sight, file: Arc::new(file), is_staged: false });
        true
    }

    fn keep_found(&self, who: Caller, found: OpenRecord) {
        if let Some(back) = self.sent_back.lock().expected(who.tid) {
            back.found = Some(found);
        }
    }

    /// Nobody comes back to a mount that ends.
    pub(in crate::fuse) fn end_returns(&self) {
        let threads = std::mem::take(&mut self.sent_back.lock().threads);
        threads.into_values().for_each(|back| self.end_return(Some(back)));
    }

    fn expire_later(self: &Arc<Self>) {
        let fs = Arc::downgrade(self);
        let attempt = Box::new(move |last| {
            if let Some(fs) = fs.upgrade().filter(|_| last) {
                fs.expire_returns();
            }
            last
        });
        self.workers.fences().park(self.workers.fences().changes(), Instant::now() + RETURN_WAIT, attempt);
    }

    /// Whoever has not come back by now was killed, or needed nothing more.
    fn expire_returns(self: &Arc<Self>) {
        let mut returns = self.sent_back.lock();
        let now = Instant::now();
        let overdue: Vec<_> = returns.threads.extract_if(|_, back| back.until <= now).collect();
        returns.is_watched = !returns.threads.is_empty();
        let is_watched = returns.is_watched;
        drop(returns);
        if is_watched {
            self.expire_later();
        }
        for (_, back) in overdue {
            self.end_return(Some(back));
        }
    }
}

/// Opens beside replacements, in the orders that a scheduler chooses. The kernel's part is played: it looks a path up and opens what it
/// was led to, and does both once more where that was ESTALE.
#[cfg(test)]
pub(in crate::fuse) mod tests {
    use std::io::Write;
    use std::os::unix::fs::FileExt;
    use std::sync::atomic::{AtomicU32, Ordering};

    use shuttle::thread;
    use tempfile::TempDir;

    use super::*;
    use crate::config::{Coordinator, MountSettings, StoreSettings};
    use crate::control::removals::Removals;
    use crate::error::Kind;
    use crate::fuse::inodes::Inodes;
    use crate::fuse::open_files::open::OpenReply;
    use crate::key::Tenant;
    use crate::os::RenameHow;
    use crate::store::Owner;
    use crate::sync::scheduled::{explore, find};

    const OWNER: Owner = Owner { mode: 0o644, uid: 0, gid: 0 };
    /// No thread of the system has this number, so nothing is found out about it.
    const READER: Caller = Caller { uid: 0, gid: 0, tid: u32::MAX - 1 };

    /// A filesystem that no kernel knows of, with nothing going on by itself.
    pub(in crate::fuse) fn quiet() -> (TempDir, Arc<Fs>) {
        let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        let (path, settings) = (dir.path().join("store"), StoreSettings::default());
        let removals = Removals::open(&path, &settings, &Coordinator::Local, &mut |_, _| {}).unwrap();
        removals.store().stop_keeper();
        let top = removals.store().tenant_node(&Tenant::default_tenant()).unwrap();
        let inodes = Inodes::new(removals.store(), top);
        (dir, Fs::new(removals, &MountSettings::default(), inodes).unwrap())
    }

    /// Replaces the key, as an overwrite does or as a temporary file and its rename do.
    fn replace(fs: &Fs, value: u32, renames: bool) {
        let name: &[u8] = if renames { b"temporary" } else { b"key" };
        let mut staged = fs.store.stage(fs.inodes.top(), name, RecordKind::File, OWNER).unwrap();
        (&**staged.file()).write_all(&value.to_le_bytes()).unwrap();
        fs.store.publish(&mut staged, false).unwrap();
        if renames {
            fs.store.rename((fs.inodes.top(), name), (fs.inodes.top(), b"key"), RenameHow::Replace).unwrap();
        }
    }

    /// What open(2) comes to; `looked` is told of each look-up before its inode is opened.
    fn open(fs: &Arc<Fs>, flags: i32, looked: fn(&Fs)) -> Result<OpenedFile> {
        for _ in 0..2 {
            let LookupResult::Node(attr, _) = fs.see_again(READER, fs.inodes.top(), b"key")? else {
                panic!("a key that is always there was not found");
            };
            looked(fs);
            let Inode::Node(id) = fs.inode(attr.ino) else { panic!("a value is no virtual file") };
            let done = fs.open_looked_up(READER, id, flags, &OpenReply::Nobody);
            fs.note_open(READER, &done);
            fs.store.release(id, 1);
            if !done.as_ref().is_err_and(|e| e.kind() == Kind::Stale) {
                return done;
            }
        }
        Err(stale_entry())
    }

    fn close(fs: &Fs, opened: &OpenedFile) {
        let handle = fs.opens.take_handle(opened.handle).unwrap();
        if let Some(id) = handle.edits {
            fs.store.end_edit(id, &handle.file).unwrap();
        }
        if let Some(writing) = &handle.writing {
            fs.give_up(writing);
        }
        fs.leave(&opened.open);
    }

    /// Opens a key that another program replaces: each open gets a value, and none that had gone before.
    fn open_beside_replacements(fs: &Arc<Fs>, looked: fn(&Fs)) {
        replace(fs, 0, false);
        let newest = Arc::new(AtomicU32::new(0));
        let (theirs, replaced) = (Arc::clone(fs), Arc::clone(&newest));
        let writer = thread::spawn(move || {
            for value in 1..=4 {
                replace(&theirs, value, value % 2 == 0);
                replaced.store(value, Ordering::SeqCst);
            }
        });
        for flags in [libc::O_RDONLY, libc::O_RDWR] {
            let before = newest.load(Ordering::SeqCst);
            let opened = open(fs, flags, looked).expect("an open was sent away twice");
            let mut value = [0; 4];
            fs.opens.handle(opened.handle).unwrap().file.read_exact_at(&mut value, 0).unwrap();
            assert!(u32::from_le_bytes(value) >= before, "{value:?} is older than {before}");
            close(fs, &opened);
        }
        writer.join().unwrap();
        assert!(fs.sent_back.lock().threads.is_empty(), "somebody is expected who was served");
        assert_eq!(fs.store.check(), [""; 0]);
    }

    #[test]
    fn in_every_order_an_open_beside_replacements_is_served() {
        let (_dir, fs) = quiet();
        explore(200, move || open_beside_replacements(&fs, |_| ()));
    }

    /// Its reader has the page cache, which the kernel cuts or pads to the length that anybody is told.
    #[test]
    fn in_no_order_is_an_open_inode_told_its_successors_length() {
        let (_dir, fs) = quiet();
        explore(200, move || {
            replace(&fs, 0, false);
            let id = fs.store.child(fs.inodes.top(), b"key").unwrap();
            fs.store.truncate(id, 2).unwrap();
            fs.store.retain(id).unwrap();
            let theirs = Arc::clone(&fs);
            let asker = thread::spawn(move || theirs.attr_of(id, READER.tid - 1).unwrap().0.size);
            let opened = open(&fs, libc::O_RDONLY, |_| ()).unwrap();
            replace(&fs, 1, false);
            assert_eq!(asker.join().unwrap(), 2);
            close(&fs, &opened);
            fs.store.release(id, 1);
        });
    }

    /// What the second look-up has led to is not kept.
    #[test]
    fn an_open_that_is_overtaken_again_and_again_is_found() {
        let (_dir, fs) = quiet();
        let forgets = |fs: &Fs| {
            let mut returns = fs.sent_back.lock();
            returns.threads.values_mut().for_each(|back| back.found = None);
        };
        let found = find(200, move || open_beside_replacements(&fs, forgets));
        assert!(found.contains("sent away twice"), "{found}");
    }
}
