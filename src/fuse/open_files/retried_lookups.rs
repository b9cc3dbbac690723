//! The tickets of threads whose request was answered with ESTALE (`writes::ticket`), and what is held for them.
//!
//! The kernel retries a call once, and a busy key is replaced faster than that. So the value that the second lookup finds is held open
//! for the thread, and serves its request even if it has lost its key by then. The key had that value during the call, and the kernel
//! has checked its permissions.
//!
//! An overwriter gets its own inode the same way: its second lookup, and no other, leads there.

use std::collections::HashMap;
use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::handles::OpenedFile;
use super::pending_write::PendingWrite;
use crate::error::Error;
use crate::fuse::Fs;
use crate::fuse::caller::Caller;
use crate::fuse::writes::rules::Visibility;
use crate::fuse::writes::state::Action;
use crate::fuse::writes::ticket::{Arrival, Call, Ticket};
use crate::fuse::writes::{EntryName, Flags};
use crate::key::RecordKind;
use crate::store::epoch::home::TenantEpoch;
use crate::store::{self, NodeId};
use crate::sync::Mutex;

/// How long a ticket lasts if its thread sends nothing that ends it.
const TICKET_LIFE: Duration = Duration::from_secs(5);

/// The pending retries, by thread id.
#[derive(Default)]
pub(crate) struct Retries {
    threads: Mutex<HashMap<u32, Retry>>,
    is_timer_set: AtomicBool,
}

tables!(Retries { threads });

struct Retry {
    ticket: Ticket,
    until: Instant,
    /// An overwrite that is open on its own inode before the kernel knows of it.
    reserved: Option<OpenedFile>,
    held: Option<Held>,
}

/// The value that a second lookup has found.
#[derive(Clone)]
pub(crate) struct Held {
    pub(crate) node: NodeId,
    pub(crate) kind: RecordKind,
    pub(crate) file: Arc<File>,
    pub(crate) home: Arc<TenantEpoch>,
    /// How the caller saw it, if it was staged.
    pub(crate) staged: Option<Visibility>,
}

impl Held {
    pub(super) fn is_removed(&self) -> bool {
        self.home.fence.admits(self.home.epoch).is_err()
    }
}

impl Retries {
    fn with<T>(&self, who: Caller, read: impl FnOnce(&mut Retry) -> Option<T>) -> Option<T> {
        self.threads.lock().get_mut(&who.tid).filter(|retry| Instant::now() < retry.until).and_then(read)
    }

    /// What the caller's second lookup has found, if that is `id`.
    pub(super) fn held(&self, who: Caller, id: NodeId) -> Option<Held> {
        (who.arrival != Arrival::First)
            .then(|| self.with(who, |r| r.held.clone()))?
            .filter(|held| held.node == id)
    }

    /// The held value, unless a removal has taken it or its record is invalid.
    pub(crate) fn found(&self, who: Caller, id: NodeId) -> Option<Held> {
        let is_sound = |held: &Held| held.staged.is_some() || store::is_sound(&held.file);
        self.held(who, id).filter(|held| !held.is_removed() && is_sound(held))
    }

    /// The write that was reserved for the caller, even if it was discarded since: the caller then opens a key that has been replaced.
    pub(crate) fn reserved(&self, who: Caller) -> Option<Arc<PendingWrite>> {
        self.with(who, |retry| retry.reserved.as_ref()?.handle.writing.clone())
    }

    /// The threads whose open is being retried and has not reached its file yet, each with the open's flags.
    pub(crate) fn walking_opens(&self) -> Vec<(u32, Flags)> {
        let threads = self.threads.lock();
        let pending = threads.iter().filter(|(_, retry)| Instant::now() < retry.until);
        pending.filter_map(|(tid, retry)| Some((*tid, retry.ticket.walking_open()?))).collect()
    }

    /// Takes the open that was reserved for the caller, if `id` is its inode.
    pub(super) fn take_reserved(&self, who: Caller, id: NodeId) -> Option<OpenedFile> {
        self.with(who, |retry| retry.reserved.take_if(|reserved| reserved.node() == id))
    }
}

impl Fs {
    /// Whether the caller's call may have used its one retry.
    pub(crate) fn has_ticket(&self, who: Caller) -> bool {
        self.retries.with(who, |_| Some(())).is_some()
    }

    /// Tells whether a request about `id` is a retry, and drops the thread's ticket if it cannot be part of one.
    pub(crate) fn arrive(&self, who: Caller, call: Call, id: NodeId) -> Caller {
        let mut ticket = self.retries.with(who, |retry| Some(retry.ticket.clone()));
        // Callers in a foreign PID namespace share one ticket, and must not end each other's.
        if ticket.take_if(|t| who.tid != 0 && !t.covers(call, id, self.last_name(id).as_ref())).is_some() {
            self.drop_ticket(who);
        }
        Caller { call, arrival: ticket.map_or(Arrival::First, |ticket| ticket.arrival(id)), ..who }
    }

    /// Records a LOOKUP; the call whose retry it is part of.
    pub(crate) fn begin_second_lookup(&self, who: Caller, dir: NodeId, name: &[u8]) -> Option<Call> {
        let (call, is_covered) = self.retries.with(who, |retry| {
            retry.held = None;
            Some((retry.ticket.call, retry.ticket.look_up(&EntryName::new(dir, name)) || who.tid == 0))
        })?;
        if !is_covered {
            self.drop_ticket(who);
        }
        is_covered.then_some(call)
    }

    /// Holds what a second lookup has found. The walk ends there unless that is a symbolic link.
    pub(crate) fn end_second_lookup(
        &self,
        who: Caller,
        at: Option<EntryName>,
        found: Option<NodeId>,
        held: Option<Held>,
    ) {
        self.cancel(self.retries.with(who, |retry| {
            retry.held = held;
            retry.ticket.end_walk(at?, found);
            // The path ends elsewhere than at the reservation. The kernel may refuse that file, and send no OPEN.
            retry.reserved.take_if(|reserved| Some(reserved.node()) != found)
        }));
    }

    /// Issues a ticket, and returns the ESTALE that makes the kernel walk the path again.
    pub(crate) fn request_retry(self: &Arc<Self>, who: Caller, id: NodeId) -> Error {
        self.request_retry_to(who, id, None)
    }

    /// Issues a ticket whose second lookup leads to `reserved`.
    pub(super) fn request_retry_to(
        self: &Arc<Self>,
        who: Caller,
        id: NodeId,
        reserved: Option<OpenedFile>,
    ) -> Error {
        self.issue_ticket(who.tid, Ticket::new(who.call, id, self.last_name(id)), reserved);
        Error::lost_key()
    }

    /// Issues tickets for the opens that the last daemon answered with ESTALE when it let go.
    pub(crate) fn inherit_retries(self: &Arc<Self>) {
        for (tid, flags) in &self.inodes.inherited().refused_opens {
            self.issue_ticket(*tid, Ticket::new(Call::Open(Flags(*flags)), store::NOWHERE, None), None);
        }
    }

    fn issue_ticket(self: &Arc<Self>, tid: u32, ticket: Ticket, reserved: Option<OpenedFile>) {
        let retry = Retry { ticket, until: Instant::now() + TICKET_LIFE, reserved, held: None };
        let earlier = self.retries.threads.lock().insert(tid, retry);
        self.cancel(earlier.and_then(|retry| retry.reserved));
        self.expire_later();
    }

    /// Ends the ticket of a call that has its final answer.
    pub(crate) fn end_retry(&self, who: Caller) {
        if who.arrival != Arrival::First {
            self.drop_ticket(who);
        }
    }

    fn drop_ticket(&self, who: Caller) {
        let retry = self.retries.threads.lock().remove(&who.tid);
        self.cancel(retry.and_then(|retry| retry.reserved));
    }

    /// Undoes an open that the kernel will never hear of.
    pub(super) fn cancel(&self, reserved: Option<OpenedFile>) {
        let Some(handle) = reserved.and_then(|reserved| self.opens.take_handle(reserved.fh.0)) else {
            return;
        };
        self.release_node(handle.open.node, 1);
        let action = handle.writing.as_ref().map_or(Action::Nothing, |w| w.undo_open(handle.opened_by));
        match (action, self.me.upgrade()) {
            (Action::Nothing, _) => self.leave(&handle.open),
            // The value's other writers have closed it, and it has waited for this open. A publication may block.
            (Action::Publish, Some(fs)) => {
                self.workers.run(move || fs.cache.after_forgetting(fs.finish(&handle, action), || ()));
            }
            _ => _ = self.finish(&handle, Action::Discard),
        }
    }

    /// Drops all tickets, when the mount ends.
    pub(crate) fn end_retries(&self) {
        self.expire(Instant::now() + TICKET_LIFE);
    }

    /// Drops the tickets that end by `due`.
    fn expire(&self, due: Instant) {
        let expired: Vec<_> = self.retries.threads.lock().extract_if(|_, retry| retry.until <= due).collect();
        expired.into_iter().for_each(|(_, retry)| self.cancel(retry.reserved));
    }

    /// Sets the timer, while there are tickets.
    fn expire_later(self: &Arc<Self>) {
        if self.retries.threads.lock().is_empty() || self.retries.is_timer_set.swap(true, Ordering::SeqCst) {
            return;
        }
        let fs = Arc::downgrade(self);
        let attempt = Box::new(move |is_due| {
            if let Some(fs) = fs.upgrade().filter(|_| is_due) {
                fs.retries.is_timer_set.store(false, Ordering::SeqCst);
                fs.expire(Instant::now());
                fs.expire_later();
            }
            is_due
        });
        self.workers.fences().park(self.workers.fences().changes(), Instant::now() + TICKET_LIFE, attempt);
    }
}

/// Opens beside replacements, in the orders that a scheduler chooses. The kernel's part is played: it looks a path up and opens what it
/// was led to, and does both once more where that was ESTALE.
#[cfg(test)]
pub(crate) mod tests {
    use std::io::Write;
    use std::os::unix::fs::FileExt;
    use std::sync::atomic::AtomicU32;

    use shuttle::thread;
    use tempfile::TempDir;

    use super::*;
    use crate::config::{Coordinator, MountSettings, StoreSettings};
    use crate::control::removals::Removals;
    use crate::error::{Kind, Result};
    use crate::fuse::Inode;
    use crate::fuse::inodes::Inodes;
    use crate::fuse::open_files::handles::{OpenReply, Opening};
    use crate::fuse::schedule::repeat;
    use crate::fuse::writes::Flags;
    use crate::key::Tenant;
    use crate::os::RenameHow;
    use crate::store::Owner;
    use crate::sync::scheduled::{explore, find};

    const OWNER: Owner = Owner { mode: 0o644, uid: 0, gid: 0 };
    /// No thread of the system has this number, so nothing is found out about it.
    const READER: Caller = Caller::new(0, 0, u32::MAX - 1);

    /// A filesystem that no kernel knows of, with nothing going on by itself.
    pub(crate) fn quiet() -> (TempDir, Arc<Fs>) {
        let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        let (path, settings) = (dir.path().join("store"), StoreSettings::default());
        let removals = Removals::open(&path, &settings, &Coordinator::Local, &mut |_, _| {}).unwrap();
        removals.store().lifecycle().stop_keeper();
        let top = removals.store().tenant_node(&Tenant::default_tenant()).unwrap();
        let inodes = Inodes::new(removals.store(), top);
        (
            dir,
            Fs::new(
                removals,
                &MountSettings::default(),
                inodes,
                crate::fuse::event_loops::Loops::new(None, 1, false),
            )
            .unwrap(),
        )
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

    /// One OPEN.
    pub(in crate::fuse::open_files) fn open_inode(
        fs: &Arc<Fs>,
        who: Caller,
        id: NodeId,
        flags: i32,
    ) -> Result<OpenedFile> {
        let who = fs.arrive(who, Call::Open(Flags(flags)), id);
        let op = Opening { who, flags: Flags(flags), reply: &OpenReply::Nobody };
        fs.conclude_open(who, id, repeat(|| fs.open_looked_up(op, id)))
    }

    /// What open(2) comes to; `looked` is told of each look-up before its inode is opened.
    fn open(fs: &Arc<Fs>, flags: i32, looked: fn(&Fs)) -> Result<OpenedFile> {
        for _ in 0..2 {
            let found = repeat(|| fs.resolve_retry(READER, fs.inodes.top(), b"key"))?;
            assert!(!found.is_absent(), "a key that is always there was not found");
            looked(fs);
            let Inode::Node(id) = fs.inode(found.attr.ino) else { panic!("a value is no virtual file") };
            let done = open_inode(fs, READER, id, flags);
            fs.store.release(id, 1);
            if !done.as_ref().is_err_and(|e| e.kind() == Kind::Stale) {
                return done;
            }
        }
        Err(Error::lost_key())
    }

    fn close(fs: &Fs, opened: &OpenedFile) {
        let handle = fs.opens.take_handle(opened.fh.0).unwrap();
        if let Some(id) = handle.edits {
            fs.store.end_edit(id, handle.file.awaited()).unwrap();
        }
        if let Some(writing) = &handle.writing {
            fs.discard(writing);
        }
        fs.leave(&handle.open);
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
            fs.opens.handle(opened.fh.0).unwrap().file.awaited().read_exact_at(&mut value, 0).unwrap();
            assert!(u32::from_le_bytes(value) >= before, "{value:?} is older than {before}");
            close(fs, &opened);
        }
        writer.join().unwrap();
        assert!(fs.retries.threads.lock().is_empty(), "somebody is expected who was served");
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
            let asker = thread::spawn(move || {
                theirs.attr_of(id, Caller::new(0, 0, READER.tid - 1)).unwrap().attr.size
            });
            let opened = open(&fs, libc::O_RDONLY, |_| ()).unwrap();
            replace(&fs, 1, false);
            assert_eq!(asker.join().unwrap(), 2);
            close(&fs, &opened);
            fs.store.release(id, 1);
        });
    }

    /// The open has spent its retry on a key that was unlinked, and finds it created again.
    #[test]
    fn an_overwrite_that_cannot_get_its_own_inode_cuts_no_reader_off() {
        let (_dir, fs) = quiet();
        let (flags, writer) = (libc::O_WRONLY | libc::O_TRUNC, Caller::new(0, 0, READER.tid - 1));
        replace(&fs, 0, false);
        let reader = open(&fs, libc::O_RDONLY, |_| ()).unwrap();
        let overwrite = || {
            fs.request_retry(Caller { call: Call::Open(Flags(flags)), ..writer }, store::NOWHERE);
            fs.resolve_retry(writer, fs.inodes.top(), b"key").unwrap();
            open_inode(&fs, writer, reader.node(), flags).err().map(|e| e.errno())
        };
        assert_eq!(overwrite(), Some(libc::EBUSY));
        close(&fs, &reader);
        assert_eq!(overwrite(), None);
    }

    /// What the second look-up has led to is not kept.
    #[test]
    fn an_open_that_is_overtaken_again_and_again_is_found() {
        let (_dir, fs) = quiet();
        let forgets = |fs: &Fs| {
            fs.retries.threads.lock().values_mut().for_each(|retry| retry.held = None);
        };
        let found = find(200, move || open_beside_replacements(&fs, forgets));
        assert!(found.contains("sent away twice"), "{found}");
    }
}
