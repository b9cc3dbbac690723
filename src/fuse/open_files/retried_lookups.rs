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
use std::time::{Duration, Instant};

use fuser::FileType;

use super::open::{OpenedFile, Reserved};
use super::pending_write::PendingWrite;
use super::stale_retry::tries;
use super::table::admitted;
use crate::error::{Error, Result};
use crate::fuse::caller::Caller;
use crate::fuse::namespace::access::wants;
use crate::fuse::namespace::entry::LookupResult;
use crate::fuse::reply::stale_entry;
use crate::fuse::writes::EntryName;
use crate::fuse::writes::rules::Visibility;
use crate::fuse::writes::state::InodeUse;
use crate::fuse::writes::ticket::{Arrival, Call, Ticket};
use crate::fuse::{FORGET, Fs, Inode};
use crate::key::RecordKind;
use crate::store::index::home::TenantEpoch;
use crate::store::{self, NodeId};

/// How long a ticket lasts if its thread sends nothing that ends it.
const TICKET_LIFE: Duration = Duration::from_secs(5);

/// The pending retries, by thread id.
#[derive(Default)]
pub(in crate::fuse) struct Retries {
    threads: HashMap<u32, Retry>,
    is_timer_set: bool,
}

struct Retry {
    ticket: Ticket,
    until: Instant,
    reserved: Option<Reserved>,
    held: Option<Held>,
}

/// The value that a second lookup has found.
#[derive(Clone)]
pub(in crate::fuse) struct Held {
    node: NodeId,
    pub(in crate::fuse) kind: RecordKind,
    pub(in crate::fuse) file: Arc<File>,
    home: Arc<TenantEpoch>,
    /// How the caller saw it, if it was staged.
    pub(super) staged: Option<Visibility>,
}

impl Held {
    pub(super) fn is_removed(&self) -> bool {
        admitted(&self.home).is_err()
    }
}

impl Fs {
    fn with_retry<T>(&self, who: Caller, read: impl FnOnce(&mut Retry) -> T) -> Option<T> {
        self.sent_back.lock().threads.get_mut(&who.tid).filter(|retry| Instant::now() < retry.until).map(read)
    }

    /// Whether the caller's call may have used its one retry.
    pub(in crate::fuse) fn has_ticket(&self, who: Caller) -> bool {
        self.with_retry(who, |_| ()).is_some()
    }

    /// Tells whether a request about `id` is a retry, and drops the thread's ticket if it cannot be part of one.
    pub(in crate::fuse) fn arrive(&self, who: Caller, call: Call, id: NodeId) -> Caller {
        let arrival = match self.with_retry(who, |retry| retry.ticket.clone()) {
            None => Arrival::First,
            // Callers in a foreign PID namespace share one ticket, and must not end each other's.
            Some(ticket)
                if who.tid == 0 || ticket.covers(call, id, self.store.last_place(id).ok().as_ref()) =>
            {
                ticket.arrival(id)
            }
            Some(_) => {
                self.drop_ticket(who);
                Arrival::First
            }
        };
        Caller { call, arrival, ..who }
    }

    /// Issues a ticket, and returns the ESTALE that makes the kernel walk the path again.
    pub(in crate::fuse) fn request_retry(self: &Arc<Self>, who: Caller, id: NodeId) -> Error {
        self.request_retry_to(who, id, None)
    }

    /// Issues a ticket whose second lookup leads to `reserved`.
    pub(super) fn request_retry_to(
        self: &Arc<Self>,
        who: Caller,
        id: NodeId,
        reserved: Option<Reserved>,
    ) -> Error {
        let ticket = Ticket::new(who.call, id, self.store.last_place(id).ok());
        let retry = Retry { ticket, until: Instant::now() + TICKET_LIFE, reserved, held: None };
        let mut retries = self.sent_back.lock();
        let earlier = retries.threads.insert(who.tid, retry);
        let is_timer_set = std::mem::replace(&mut retries.is_timer_set, true);
        drop(retries);
        self.cancel(earlier.and_then(|retry| retry.reserved));
        if !is_timer_set {
            self.expire_later();
        }
        stale_entry()
    }

    /// Ends the ticket of a call that has its final answer.
    pub(in crate::fuse) fn end_retry(&self, who: Caller) {
        if who.arrival != Arrival::First {
            self.drop_ticket(who);
        }
    }

    fn drop_ticket(&self, who: Caller) {
        let retry = self.sent_back.lock().threads.remove(&who.tid);
        self.cancel(retry.and_then(|retry| retry.reserved));
    }

    /// Undoes an open that the kernel will never hear of.
    fn cancel(&self, reserved: Option<Reserved>) {
        if let Some(Reserved { writing, opened }) = reserved {
            self.discard(&writing);
            self.store.release(writing.node, 1);
            self.opens.take_handle(opened.handle);
            self.leave(&opened.open);
        }
    }

    /// What the caller's second lookup has found, if that is `id`.
    pub(super) fn held(&self, who: Caller, id: NodeId) -> Option<Held> {
        if who.arrival == Arrival::First {
            return None;
        }
        self.with_retry(who, |retry| retry.held.clone())?.filter(|held| held.node == id)
    }

    /// The held value, unless a removal has taken it or its record is invalid.
    pub(in crate::fuse) fn found(&self, who: Caller, id: NodeId) -> Option<Held> {
        let is_sound = |held: &Held| held.staged.is_some() || store::is_sound(&held.file);
        self.held(who, id).filter(|held| !held.is_removed() && is_sound(held))
    }

    /// The open that was reserved for the caller, if `id` is its inode.
    pub(super) fn take_reserved(&self, who: Caller, id: NodeId) -> Option<OpenedFile> {
        let reserved = self.with_retry(who, |retry| retry.reserved.take_if(|r| r.writing.node == id))??;
        self.store.release(id, 1);
        Some(reserved.claim())
    }

    /// LOOKUP's answer, for a thread that may be retrying.
    pub(in crate::fuse) fn see_again(&self, who: Caller, dir: NodeId, name: &[u8]) -> Result<LookupResult> {
        let place = || -> EntryName { (dir, name.into()) };
        let noted = self.with_retry(who, |retry| {
            retry.held = None;
            (retry.ticket.look_up(&place()) || who.tid == 0).then_some(retry.ticket.call)
        });
        let Some(Some(call)) = noted else {
            noted.inspect(|_| self.drop_ticket(who));
            return self.see(who, dir, name);
        };
        if let Some(reserved) = self.reserved_at(who, &place()) {
            let seen = self.see_own(who, &reserved)?;
            self.with_retry(who, |retry| retry.ticket.end_walk(place(), Some(reserved.node)));
            return Ok(seen);
        }
        for _ in tries() {
            let own = self.own_inode_at(who, call, dir, name).and_then(|own| self.see_own(who, &own).ok());
            let seen = own.map_or_else(|| self.see(who, dir, name), Ok)?;
            if self.hold_found(who, place(), &seen) {
                return Ok(seen);
            }
        }
        self.see(who, dir, name)
    }

    fn see_own(&self, who: Caller, own: &PendingWrite) -> Result<LookupResult> {
        let node = self.node_ref(own.node)?;
        let (attr, _) = self.attr_of(own.node, who)?;
        node.keep();
        Ok(LookupResult::Node(attr, FORGET))
    }

    /// The caller's reservation under a name, even if it was discarded since: the caller then opens a key that has been replaced.
    fn reserved_at(&self, who: Caller, place: &EntryName) -> Option<Arc<PendingWrite>> {
        let own = self.with_retry(who, |retry| retry.reserved.as_ref().map(|r| Arc::clone(&r.writing)))??;
        // The kernel would refuse the inode without telling the daemon, and the caller's next lookup would find it.
        let access = if own.state(|write| write.is_read_write) { libc::O_RDWR } else { libc::O_WRONLY };
        (own.place() == *place && self.may_use(who, (own.node, &own.file), wants(access)).is_ok())
            .then_some(own)
    }

    /// The overwrite with its own inode that a retried open continues.
    fn own_inode_at(&self, who: Caller, call: Call, dir: NodeId, name: &[u8]) -> Option<Arc<PendingWrite>> {
        let Call::Open(flags) = call else { return None };
        let own = self.joinable_overwrite(who, flags.0, self.opens.writes_at(dir, name))?;
        own.state(|write| matches!(write.inode, InodeUse::Own { .. })).then_some(own)
    }

    /// Records the result of a second lookup and holds its value. `false` if that was replaced at this moment.
    fn hold_found(&self, who: Caller, place: EntryName, seen: &LookupResult) -> bool {
        let (node, kind) = match seen {
            LookupResult::Node(attr, _) => match (self.inode(attr.ino), attr.kind) {
                (Inode::Node(node), FileType::RegularFile) => (Some(node), RecordKind::File),
                (Inode::Node(node), FileType::Symlink) => (Some(node), RecordKind::Symlink),
                _ => return true,
            },
            LookupResult::Absent(_) => (None, RecordKind::File),
        };
        let mut held = None;
        // An attached value is replaced by a copy. An unverified one may prove to be wrong.
        if let Some(node) = node.filter(|id| !self.store.is_attached(*id) && !self.store.verifies_first(*id))
        {
            held = self.open_found(who, node, kind);
            if held.is_none() {
                self.store.release(node, 1);
                return false;
            }
        }
        let unneeded = self.with_retry(who, |retry| {
            retry.held = held;
            (kind == RecordKind::File).then(|| {
                retry.ticket.end_walk(place, node);
                // The path ends elsewhere than at the reservation. The kernel may refuse that file, and send no OPEN.
                retry.reserved.take()
            })?
        });
        self.cancel(unneeded.flatten());
        true
    }

    fn open_found(&self, who: Caller, node: NodeId, kind: RecordKind) -> Option<Held> {
        if let Some(open) = self.opens.node(node).filter(|_| self.store.is_pending(node)) {
            let seen =
                open.writing.as_ref().map_or(Visibility::Hidden, |writing| self.visibility(who, writing));
            let (file, home) = (Arc::clone(&open.file), Arc::clone(open.home()));
            return Some(Held { node, kind, file, home, staged: Some(seen) });
        }
        let home = self.store.home_of(node).ok()?;
        Some(Held { node, kind, file: Arc::new(self.store.attribute_file(node).ok()??), home, staged: None })
    }

    /// Drops all tickets, when the mount ends.
    pub(in crate::fuse) fn end_retries(&self) {
        let threads = std::mem::take(&mut self.sent_back.lock().threads);
        threads.into_values().for_each(|retry| self.cancel(retry.reserved));
    }

    fn expire_later(self: &Arc<Self>) {
        let fs = Arc::downgrade(self);
        let attempt = Box::new(move |last| {
            if let Some(fs) = fs.upgrade().filter(|_| last) {
                fs.expire_tickets();
            }
            last
        });
        self.workers.fences().park(self.workers.fences().changes(), Instant::now() + TICKET_LIFE, attempt);
    }

    fn expire_tickets(self: &Arc<Self>) {
        let mut retries = self.sent_back.lock();
        let now = Instant::now();
        let expired: Vec<_> = retries.threads.extract_if(|_, retry| retry.until <= now).collect();
        retries.is_timer_set = !retries.threads.is_empty();
        let is_timer_set = retries.is_timer_set;
        drop(retries);
        if is_timer_set {
            self.expire_later();
        }
        expired.into_iter().for_each(|(_, retry)| self.cancel(retry.reserved));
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
    use crate::fuse::writes::Flags;
    use crate::key::Tenant;
    use crate::os::RenameHow;
    use crate::store::Owner;
    use crate::sync::scheduled::{explore, find};

    const OWNER: Owner = Owner { mode: 0o644, uid: 0, gid: 0 };
    /// No thread of the system has this number, so nothing is found out about it.
    const READER: Caller = Caller::new(0, 0, u32::MAX - 1);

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

    /// One OPEN.
    pub(in crate::fuse::open_files) fn open_inode(
        fs: &Arc<Fs>,
        who: Caller,
        id: NodeId,
        flags: i32,
    ) -> Result<OpenedFile> {
        let who = fs.arrive(who, Call::Open(Flags(flags)), id);
        fs.conclude_open(who, id, fs.open_looked_up(who, id, flags, &OpenReply::Nobody))
    }

    /// What open(2) comes to; `looked` is told of each look-up before its inode is opened.
    fn open(fs: &Arc<Fs>, flags: i32, looked: fn(&Fs)) -> Result<OpenedFile> {
        for _ in 0..2 {
            let LookupResult::Node(attr, _) = fs.see_again(READER, fs.inodes.top(), b"key")? else {
                panic!("a key that is always there was not found");
            };
            looked(fs);
            let Inode::Node(id) = fs.inode(attr.ino) else { panic!("a value is no virtual file") };
            let done = open_inode(fs, READER, id, flags);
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
            fs.discard(writing);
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
            let asker =
                thread::spawn(move || theirs.attr_of(id, Caller::new(0, 0, READER.tid - 1)).unwrap().0.size);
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
            returns.threads.values_mut().for_each(|back| back.held = None);
        };
        let found = find(200, move || open_beside_replacements(&fs, forgets));
        assert!(found.contains("sent away twice"), "{found}");
    }
}
