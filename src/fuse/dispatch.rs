//! `impl Filesystem`: each request is handed to the file that holds its group of operations.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use fuser::{
    AccessFlags, BsdFileFlags, CopyFileRangeFlags, Errno, FileAttr, FileHandle, Filesystem, INodeNo,
    InitFlags, IoctlFlags, KernelConfig, LockOwner, OpenFlags, Owner, PollEvents, PollFlags, PollNotifier,
    RenameFlags, ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty,
    ReplyEntry, ReplyIoctl, ReplyLseek, ReplyOpen, ReplyPoll, ReplyStatfs, ReplyWrite, ReplyXattr, Request,
    RequestId, TimeOrNow, WriteFlags,
};

use super::caller::Caller;
use super::change::{Change, FirstTry};
use super::kernel_cache::invalidate::Invalidation;
use super::locked_dirs::Locked;
use super::namespace::access::NewMode;
use super::namespace::dirs::NewEntry;
use super::namespace::entry::RequestName;
use super::namespace::readdir::Listing;
use super::namespace::set_id;
use super::namespace::setattr::set_time;
use super::open_files::mapped_pages::Source;
use super::open_files::transfer::WriteRequest;
use super::reply::{answer_data, answer_empty, answer_entry, errno};
use super::threads::Workers;
use super::threads::timing::{Entered, Timing};
use super::writes::Flags;
use super::writes::ticket::{Arrival, Call};
use super::{Fs, Inode};
use crate::config::Passthrough;
use crate::control::request_times::Operation;
use crate::error::Result;
use crate::fuse::inodes::incarnation::REST;
use crate::store::space::growth::Allocation;
use crate::store::{NOWHERE, NewName, NodeId, SetAttr};

/// What the event loops call.
pub(super) struct Dispatcher(pub(super) Arc<Fs>);

/// What a change of names does, as far as its backlog depends on that.
#[derive(Clone, Copy)]
enum NameChange {
    Mkdir,
    Rename { exchanges: bool },
    Other,
}

/// A request in the hands of an event loop.
struct InHand<'a> {
    timing: Option<Entered>,
    operation: Operation,
    workers: &'a Workers,
}

impl Drop for InHand<'_> {
    fn drop(&mut self) {
        use Operation::{Create, Flush, Getattr, Getxattr, Lookup, Open, Release, Rename, Unlink};
        self.timing = None;
        // These make up a put or a get.
        if matches!(
            self.operation,
            Lookup | Getattr | Getxattr | Open | Create | Flush | Release | Rename | Unlink
        ) {
            self.workers.expect_request();
        }
    }
}

impl Dispatcher {
    fn begin(&self, operation: Operation) -> InHand<'_> {
        let timing = Some(Timing::begin(&self.0.removals.request_times, operation).enter());
        InHand { timing, operation, workers: &self.0.workers }
    }

    /// The caller of a request for which the kernel has locked `dirs`.
    fn locker(&self, req: &Request, dirs: [INodeNo; 2]) -> Locked {
        let who = self.sender(req);
        Locked {
            may_retry: !self.0.has_ticket(who),
            who: self.0.arrive(who, Call::Other, NOWHERE),
            dirs,
            call: Call::Other,
        }
    }

    /// The caller of a request that is never part of a retry.
    fn caller(&self, req: &Request) -> Caller {
        self.0.arrive(self.sender(req), Call::Other, NOWHERE)
    }

    /// The caller of a request about `ino`, which may be part of a retry.
    fn caller_at(&self, req: &Request, call: Call, ino: INodeNo) -> Caller {
        self.0.arrive(self.sender(req), call, self.0.inodes.node_or_nowhere(ino))
    }

    /// Counts a request that somebody waits for.
    fn sender(&self, req: &Request) -> Caller {
        self.0.workers.count_request();
        self.0.idmap.caller(req)
    }

    /// The caller of a request that creates a file, with the owner that the file gets.
    fn creator(&self, req: &Request, parent: INodeNo, owner: Owner) -> Locked {
        let locked = self.locker(req, [parent; 2]);
        Locked { who: Caller { uid: owner.uid, gid: owner.gid, ..locked.who }, ..locked }
    }

    /// Runs a change of names: at once, or beside the event loop where it would hold others up.
    fn change_names<const N: usize, R, T>(
        &self,
        locked: Locked,
        operation: NameChange,
        names: [&[u8]; N],
        reply: R,
        run: impl Fn(&Arc<Fs>, [&[u8]; N]) -> Result<T> + Send + 'static,
        answer: impl FnOnce(&Arc<Fs>, R, Result<T>) + Send + 'static,
    ) where
        R: Send + 'static,
    {
        let is_rename = matches!(operation, NameChange::Rename { .. });
        let (who, parents) = (locked.who, &locked.dirs[..1 + usize::from(is_rename)]);
        let name = |n: usize| (self.0.inodes.node_or_nowhere(parents[n]), names[n]);
        let backlog = match operation {
            NameChange::Mkdir => self.0.store.backlog_of_mkdir(name(0)),
            NameChange::Rename { exchanges } => self.0.store.backlog_of_rename(name(0), name(1), exchanges),
            NameChange::Other => None,
        };
        let waits = parents.iter().all(|dir| self.0.may_wait_in(*dir));
        let is_crowded = self.0.workers.crowd().meets_others(who.tid, parents.first().copied());
        let is_cold = || parents.iter().zip(names).any(|(dir, name)| self.0.is_cold_at(*dir, name));
        let change = Change {
            waits,
            // Making or removing a tenant syncs, and the rename of a directory counts what is in it.
            place: FirstTry::beside_if(
                !waits
                    || is_crowded
                    || is_cold()
                    || is_rename
                        && parents.iter().zip(names).any(|(dir, name)| self.0.is_directory_at(*dir, name)),
            ),
            reply,
            run: move |fs: &Arc<Fs>, _: &R, names: [&[u8]; N]| run(fs, names),
            answer,
        };
        let at = |(dir, name): (&INodeNo, &&[u8])| match self.0.inode(*dir) {
            Inode::Node(dir) => self.0.closing_below(dir, name),
            Inode::Virtual(_) => Vec::new(),
        };
        let closing = parents.iter().zip(&names).flat_map(at).collect();
        self.0.change_locked(locked, backlog, closing, names, change);
    }

    /// Tells the store of a name that the request makes, so that the kernel's look-up of it counts as no miss.
    fn note_new_name(&self, who: Caller, parent: INodeNo, name: &[u8], how: NewName) {
        match self.0.inode(parent) {
            Inode::Node(dir) => self.0.store.note_new_name(who.tid, dir, name, how),
            Inode::Virtual(_) => {
                if let Ok(entry) = self.0.named(who, RequestName { parent, name }) {
                    self.0.store.note_new_name(who.tid, entry.at.dir, &entry.at.name, how);
                }
            }
        }
    }

    /// Runs a change of names that makes an entry.
    fn make<const N: usize>(
        &self,
        locked: Locked,
        operation: NameChange,
        names: [&[u8]; N],
        reply: ReplyEntry,
        run: impl Fn(&Arc<Fs>, [&[u8]; N]) -> Result<(FileAttr, Duration)> + Send + 'static,
    ) {
        self.note_new_name(locked.who, locked.dirs[0], names[0], NewName::Exclusive);
        self.change_names(locked, operation, names, reply, run, |_, reply, made| answer_entry(reply, made));
    }

    /// A change of what a node is, not of names.
    fn change_node<const N: usize>(
        &self,
        who: Caller,
        ino: INodeNo,
        names: [&[u8]; N],
        reply: ReplyEmpty,
        run: impl Fn(&Arc<Fs>, NodeId, [&[u8]; N]) -> Result<()> + Send + 'static,
    ) {
        let id = match self.0.inodes.node(ino) {
            Ok(id) => id,
            Err(e) => return reply.error(errno(&e)),
        };
        let run = move |fs: &Arc<Fs>, _: &ReplyEmpty, names: [&[u8]; N]| run(fs, id, names);
        let answer = move |fs: &Arc<Fs>, reply, done: Result<()>| {
            if done.is_ok() {
                fs.end_retry(who);
            }
            answer_empty(reply, done);
        };
        let change = Change { waits: true, place: FirstTry::Here, reply, run, answer };
        self.0.change_node(who, id, names, change);
    }
}

/// Refuses what is about an inode that only an earlier daemon knew: the kernel walks the path again, once.
macro_rules! known {
    ($self:ident, $ino:expr, $reply:ident) => {
        if $self.0.inodes.is_an_earlier_daemons($ino) {
            return $reply.error(Errno::ESTALE);
        }
    };
}

/// What the mount asks of the kernel, where the kernel has it. Not `FUSE_ASYNC_DIO`: with it the kernel does not look at its cache
/// again after a direct write that nobody waits for, and whoever read meanwhile goes on reading the old bytes from there.
const WANTED: [InitFlags; 13] = [
    InitFlags::FUSE_ATOMIC_O_TRUNC,
    InitFlags::FUSE_BIG_WRITES,
    InitFlags::FUSE_ASYNC_READ,
    InitFlags::FUSE_PARALLEL_DIROPS,
    InitFlags::FUSE_AUTO_INVAL_DATA,
    InitFlags::FUSE_DO_READDIRPLUS,
    InitFlags::FUSE_READDIRPLUS_AUTO,
    InitFlags::FUSE_NO_OPENDIR_SUPPORT,
    InitFlags::FUSE_CACHE_SYMLINKS,
    InitFlags::FUSE_DONT_MASK,
    InitFlags::FUSE_POSIX_ACL,
    InitFlags::FUSE_HANDLE_KILLPRIV_V2,
    InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP,
];
const MAX_WRITE_BYTES: u32 = 1 << 20;
/// From this many background requests on, the kernel reads no further ahead.
const READS_AHEAD: u16 = 12;

impl Filesystem for Dispatcher {
    fn init(&mut self, _req: &Request, config: &mut KernelConfig) -> std::io::Result<()> {
        if self.0.is_greeted.swap(true, std::sync::atomic::Ordering::Relaxed) {
            return Ok(());
        }
        // With this one the kernel checks permissions whatever the mount's options say.
        let unwanted = self.0.settings.only_root_sees_it().then_some(InitFlags::FUSE_POSIX_ACL);
        for flag in WANTED.into_iter().filter(|flag| Some(*flag) != unwanted) {
            if config.add_capabilities(flag).is_err() {
                log::info!("this kernel does not offer {flag:?}");
            } else if flag == InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP {
                self.0.cache.note_maps_uncached();
            }
        }
        self.0.idmap.negotiate(config);
        if config.set_max_write(MAX_WRITE_BYTES).is_err() {
            log::info!("cannot raise the maximum size of a FUSE write; using the kernel's default");
        }
        // RELEASE is a background request, and a wait for a last close counts on its having been sent. Read-ahead keeps its own limit.
        if config.set_max_background(u16::MAX).and(config.set_congestion_threshold(READS_AHEAD)).is_err() {
            log::info!("background requests stay at the library's limit");
        }
        // The mount counts as standing on this many filesystems, of two that the kernel allows: only where the store is on an
        // overlay itself does that leave none for an overlay over the mount.
        let depth = if self.0.store.is_stacked() { 2 } else { 1 };
        let offered = self.0.settings.passthrough != Passthrough::Off
            && config.add_capabilities(InitFlags::FUSE_PASSTHROUGH).is_ok()
            && config.set_max_stack_depth(depth).is_ok();
        self.0.passthrough.store(offered, std::sync::atomic::Ordering::Relaxed);
        Ok(())
    }

    fn destroy(&self) {
        self.0.end_retries();
    }

    /// What a caller waits for is done soon, or can be waited for by others: nothing is broken off.
    fn interrupt(&self, _req: &Request, _request: RequestId) -> std::result::Result<(), Errno> {
        Err(Errno::ENOSYS)
    }

    fn lookup(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let _request = self.begin(Operation::Lookup);
        known!(self, parent, reply);
        let who = self.sender(req);
        if self.0.must_wait_unlocked(who.tid) {
            let name = Box::<[u8]>::from(name.as_bytes());
            return self
                .0
                .wait_unlocked(who.tid, Some(parent), move |fs| fs.lookup(who, parent, &name, reply));
        }
        self.0.lookup(who, parent, name.as_bytes(), reply);
    }

    fn forget(&self, _req: &Request, ino: INodeNo, n: u64) {
        if ino.0 == REST {
            return self.0.gate.rest();
        }
        if let Inode::Node(id) = self.0.inode(ino)
            && id != self.0.inodes.top()
        {
            self.0.inodes.release(id, n);
            self.0.cache.note_released(id);
        }
    }

    fn getattr(&self, req: &Request, ino: INodeNo, fh: Option<FileHandle>, reply: ReplyAttr) {
        let _request = self.begin(Operation::Getattr);
        let who = self.caller_at(req, Call::Inspect, ino);
        if self.0.inodes.is_an_earlier_daemons(ino) {
            return match self.0.attr_of_inherited(who, ino) {
                Ok(attr) => reply.attr(&super::FORGET, &attr),
                Err(e) => reply.error(errno(&e)),
            };
        }
        if self.0.must_wait_unlocked(who.tid) {
            return self.0.wait_unlocked(who.tid, None, move |fs| fs.getattr(who, ino, fh, reply));
        }
        self.0.getattr(who, ino, fh, reply);
    }

    fn setattr(
        &self,
        req: &Request,
        ino: INodeNo,
        mode: Option<u32>,
        uid: Option<u32>,
        gid: Option<u32>,
        size: Option<u64>,
        atime: Option<TimeOrNow>,
        mtime: Option<TimeOrNow>,
        _ctime: Option<SystemTime>,
        fh: Option<FileHandle>,
        _crtime: Option<SystemTime>,
        _chgtime: Option<SystemTime>,
        _bkuptime: Option<SystemTime>,
        _flags: Option<BsdFileFlags>,
        _kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        let _request = self.begin(Operation::Setattr);
        known!(self, ino, reply);
        let set = SetAttr { mode, uid, gid, atime: set_time(atime), mtime: set_time(mtime) };
        self.0.setattr(self.caller_at(req, Call::Change, ino), ino, fh, size, set, reply);
    }

    fn readlink(&self, req: &Request, ino: INodeNo, reply: ReplyData) {
        let _request = self.begin(Operation::Other);
        known!(self, ino, reply);
        let who = self.caller_at(req, Call::Inspect, ino);
        let run = move |fs: &Arc<Fs>, _: &ReplyData, []: [&[u8]; 0]| fs.readlink(who, ino);
        let answer = |_: &Arc<Fs>, reply, target| answer_data(reply, target);
        let look = Change { waits: false, place: FirstTry::AtOnce, reply, run, answer };
        self.0.change(Vec::new(), [], look);
    }

    fn mknod(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        _rdev: u32,
        owner: Owner,
        reply: ReplyEntry,
    ) {
        let _request = self.begin(Operation::Other);
        let locked @ Locked { who, .. } = self.creator(req, parent, owner);
        self.make(locked, NameChange::Other, [name.as_bytes()], reply, move |fs, [name]| {
            fs.make(who, RequestName { parent, name }, NewEntry::Node, NewMode { mode, umask })
        });
    }

    fn mkdir(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        owner: Owner,
        reply: ReplyEntry,
    ) {
        let _request = self.begin(Operation::Mkdir);
        let locked @ Locked { who, .. } = self.creator(req, parent, owner);
        self.make(locked, NameChange::Mkdir, [name.as_bytes()], reply, move |fs, [name]| {
            fs.make(who, RequestName { parent, name }, NewEntry::Directory, NewMode { mode, umask })
        });
    }

    fn unlink(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let _request = self.begin(Operation::Unlink);
        let locked @ Locked { who, .. } = self.locker(req, [parent; 2]);
        let run = move |fs: &Arc<Fs>, [name]: [&[u8]; 1]| fs.unlink(who, RequestName { parent, name });
        let answer = |_: &Arc<Fs>, reply, done| answer_empty(reply, done);
        self.change_names(locked, NameChange::Other, [name.as_bytes()], reply, run, answer);
    }

    fn rmdir(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let _request = self.begin(Operation::Rmdir);
        let locked @ Locked { who, .. } = self.locker(req, [parent; 2]);
        let run = move |fs: &Arc<Fs>, [name]: [&[u8]; 1]| fs.rmdir(who, RequestName { parent, name });
        let answer = |_: &Arc<Fs>, reply, done| answer_empty(reply, done);
        self.change_names(locked, NameChange::Other, [name.as_bytes()], reply, run, answer);
    }

    fn symlink(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        target: &Path,
        owner: Owner,
        reply: ReplyEntry,
    ) {
        let _request = self.begin(Operation::Other);
        let locked @ Locked { who, .. } = self.creator(req, parent, owner);
        let names = [name.as_bytes(), target.as_os_str().as_bytes()];
        self.make(locked, NameChange::Other, names, reply, move |fs, [name, target]| {
            let mode = NewMode { mode: 0o777, umask: 0 };
            fs.make(who, RequestName { parent, name }, NewEntry::Symlink(target), mode)
        });
    }

    fn rename(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        newparent: INodeNo,
        newname: &OsStr,
        flags: RenameFlags,
        _owner: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let _request = self.begin(Operation::Rename);
        let locked @ Locked { who, .. } = self.locker(req, [parent, newparent]);
        let run = move |fs: &Arc<Fs>, [name, newname]: [&[u8]; 2]| {
            let new = RequestName { parent: newparent, name: newname };
            fs.rename(who, RequestName { parent, name }, new, flags)
        };
        let answer = move |fs: &Arc<Fs>, reply: ReplyEmpty, done: Result<Vec<Invalidation>>| match done {
            Ok(moved) => {
                reply.ok();
                moved.into_iter().for_each(|entry| fs.cache.invalidate(entry));
            }
            Err(e) => reply.error(errno(&e)),
        };
        let names = [name.as_bytes(), newname.as_bytes()];
        self.note_new_name(who, newparent, newname.as_bytes(), NewName::Exclusive);
        let exchanges = flags.contains(RenameFlags::RENAME_EXCHANGE);
        self.change_names(locked, NameChange::Rename { exchanges }, names, reply, run, answer);
    }

    /// There are no hard links. A link into another directory stands for a copy, which programs make on EXDEV. Within one
    /// directory they expect no EXDEV, and fall back on EPERM (docs/clients.md names them).
    fn link(&self, _req: &Request, ino: INodeNo, newparent: INodeNo, _newname: &OsStr, reply: ReplyEntry) {
        reply.error(match (self.0.inodes.node(ino), self.0.inodes.node(newparent)) {
            (Ok(id), Ok(dir)) if !self.0.store.stands_in(id, dir) => Errno::EXDEV,
            _ => Errno::EPERM,
        });
    }

    fn open(&self, req: &Request, ino: INodeNo, flags: OpenFlags, _kill_suid_gid: bool, reply: ReplyOpen) {
        let _request = self.begin(Operation::Open);
        let (fs, who) = (Arc::clone(&self.0), self.caller_at(req, Call::Open(Flags(flags.0)), ino));
        if fs.inodes.is_an_earlier_daemons(ino) {
            return reply.error(errno(&fs.request_retry(who, NOWHERE)));
        }
        if who.arrival != Arrival::First {
            // What it comes back for is this daemon's.
            return fs.open(who, ino, Flags(flags.0), reply);
        }
        self.0.gate.pass(move || fs.open(who, ino, Flags(flags.0), reply));
    }

    /// Only where the kernel checks no permissions: those of root, then.
    fn access(&self, req: &Request, ino: INodeNo, mask: AccessFlags, reply: ReplyEmpty) {
        let _request = self.begin(Operation::Other);
        known!(self, ino, reply);
        let who = self.caller_at(req, Call::Inspect, ino);
        let run = move |fs: &Arc<Fs>, _: &ReplyEmpty, []: [&[u8]; 0]| fs.root_may(who, ino, mask);
        let answer = |_: &Arc<Fs>, reply, done| answer_empty(reply, done);
        self.0.change(Vec::new(), [], Change { waits: false, place: FirstTry::AtOnce, reply, run, answer });
    }

    fn create(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        flags: i32,
        _kill_suid_gid: bool,
        owner: Owner,
        reply: ReplyCreate,
    ) {
        let _request = self.begin(Operation::Create);
        let locked @ Locked { who, .. } = self.creator(req, parent, owner);
        let how = if flags & libc::O_EXCL == 0 { NewName::Created } else { NewName::Exclusive };
        self.note_new_name(who, parent, name.as_bytes(), how);
        self.0.store.note_value_created(who.tid);
        // The kernel leaves these flags out of an OPEN.
        let locked = Locked { call: Call::Open(Flags(flags & !(libc::O_CREAT | libc::O_EXCL))), ..locked };
        let (mode, flags) = (NewMode { mode, umask }, Flags(flags));
        if self.0.gate.is_closed() {
            let (fs, name) = (Arc::clone(&self.0), Box::<[u8]>::from(name.as_bytes()));
            return self.0.gate.pass(move || fs.create(locked, &name, mode, flags, reply));
        }
        self.0.create(locked, name.as_bytes(), mode, flags, reply);
    }

    fn read(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        size: u32,
        flags: OpenFlags,
        lock_owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let _request = self.begin(Operation::Read);
        match self.0.inode(ino) {
            Inode::Node(_) => {
                self.0.workers.count_request();
                self.0.serve_read(fh, offset, size, lock_owner.map(|_| flags.0), reply);
            }
            // Only read(2) names a lock owner. The page cache (sendfile, splice) cannot hold a text that differs for each open.
            Inode::Virtual(_) if lock_owner.is_none() => reply.error(Errno::EINVAL),
            Inode::Virtual(v) => self.0.read_virtual(self.caller(req), v, fh, (offset, size), flags.0, reply),
        }
    }

    fn write(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        data: &[u8],
        write_flags: WriteFlags,
        flags: OpenFlags,
        lock_owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let _request = self.begin(Operation::Write);
        match self.0.inode(ino) {
            Inode::Node(_) => {
                let who = self.caller(req);
                if write_flags.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID)
                    && let Some(handle) = self.0.opens.handle(fh.0)
                    && let Err(e) = set_id::drop_from(who, &handle.file)
                {
                    return reply.error(errno(&e));
                }
                let (source, flags) = match lock_owner {
                    // A page that the kernel writes back comes with the flags of any descriptor.
                    _ if write_flags.contains(WriteFlags::FUSE_WRITE_CACHE) => (Source::WriteBack, 0),
                    Some(_) => (Source::Uncached, flags.0),
                    None => (Source::Cached, flags.0),
                };
                self.0.serve_write(WriteRequest { who, fh, offset, flags, source }, data, reply);
            }
            Inode::Virtual(v) => self.0.write_virtual(self.caller(req), v, fh, data, reply),
        }
    }

    fn flush(&self, req: &Request, ino: INodeNo, fh: FileHandle, _lock_owner: LockOwner, reply: ReplyEmpty) {
        let _request = self.begin(Operation::Flush);
        match self.0.inode(ino) {
            Inode::Node(_) => self.0.flush(self.caller(req), fh, reply),
            Inode::Virtual(v) => self.0.flush_virtual(self.caller(req), v, fh, reply),
        }
    }

    fn release(
        &self,
        _req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        _flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        _flush: bool,
        reply: ReplyEmpty,
    ) {
        let _request = self.begin(Operation::Release);
        match self.0.inode(ino) {
            Inode::Node(_) => self.0.release_file(fh, reply),
            Inode::Virtual(v) => self.0.release_virtual(v, fh, reply),
        }
    }

    fn fsync(&self, _req: &Request, ino: INodeNo, fh: FileHandle, datasync: bool, reply: ReplyEmpty) {
        let _request = self.begin(Operation::Fsync);
        match self.0.inode(ino) {
            Inode::Node(_) => self.0.fsync(fh, datasync, |done| answer_empty(reply, done)),
            Inode::Virtual(_) => reply.ok(),
        }
    }

    fn opendir(&self, _req: &Request, _ino: INodeNo, _flags: OpenFlags, reply: ReplyOpen) {
        // "No such request" makes the kernel open directories by itself from now on, and keep their listings.
        reply.error(Errno::ENOSYS);
    }

    fn readdir(&self, req: &Request, ino: INodeNo, _fh: FileHandle, offset: u64, reply: ReplyDirectory) {
        let _request = self.begin(Operation::Readdir);
        known!(self, ino, reply);
        self.0.readdir(self.caller(req), ino, offset, Listing::Plain(reply));
    }

    fn readdirplus(
        &self,
        req: &Request,
        ino: INodeNo,
        _fh: FileHandle,
        offset: u64,
        reply: ReplyDirectoryPlus,
    ) {
        let _request = self.begin(Operation::Readdir);
        known!(self, ino, reply);
        self.0.readdir(self.caller(req), ino, offset, Listing::Plus(reply));
    }

    fn fsyncdir(&self, _req: &Request, _ino: INodeNo, _fh: FileHandle, _datasync: bool, reply: ReplyEmpty) {
        let _request = self.begin(Operation::Fsync);
        let fs = Arc::clone(&self.0);
        self.0.workers.run(move || answer_empty(reply, fs.store.sync_names()));
    }

    fn statfs(&self, _req: &Request, ino: INodeNo, reply: ReplyStatfs) {
        let _request = self.begin(Operation::Other);
        self.0.statfs(ino, reply);
    }

    fn setxattr(
        &self,
        req: &Request,
        ino: INodeNo,
        name: &OsStr,
        value: &[u8],
        flags: i32,
        _position: u32,
        reply: ReplyEmpty,
    ) {
        let _request = self.begin(Operation::Other);
        let who = self.caller_at(req, Call::Change, ino);
        self.change_node(who, ino, [name.as_bytes(), value], reply, move |fs, id, [name, value]| {
            fs.change_key(who, id, |id| fs.setxattr(who, id, name, value, flags))
        });
    }

    fn getxattr(&self, req: &Request, ino: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        let _request = self.begin(Operation::Getxattr);
        known!(self, ino, reply);
        self.0.getxattr(self.caller_at(req, Call::Inspect, ino), ino, Some(name.as_bytes()), size, reply);
    }

    fn listxattr(&self, req: &Request, ino: INodeNo, size: u32, reply: ReplyXattr) {
        let _request = self.begin(Operation::Other);
        known!(self, ino, reply);
        self.0.getxattr(self.caller_at(req, Call::Inspect, ino), ino, None, size, reply);
    }

    fn removexattr(&self, req: &Request, ino: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let _request = self.begin(Operation::Other);
        let who = self.caller_at(req, Call::Change, ino);
        self.change_node(who, ino, [name.as_bytes()], reply, move |fs, id, [name]| {
            fs.change_key(who, id, |id| fs.removexattr(who, id, name))
        });
    }

    fn ioctl(
        &self,
        req: &Request,
        ino: INodeNo,
        _fh: FileHandle,
        _flags: IoctlFlags,
        cmd: u32,
        in_data: &[u8],
        _out_size: u32,
        reply: ReplyIoctl,
    ) {
        match self.0.inode(ino) {
            Inode::Virtual(v) if v.is_control() => self.0.ioctl(self.caller(req), v, cmd, in_data, reply),
            _ => reply.error(Errno::ENOTTY),
        }
    }

    fn poll(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        notifier: PollNotifier,
        events: PollEvents,
        flags: PollFlags,
        reply: ReplyPoll,
    ) {
        match self.0.inode(ino) {
            Inode::Node(_) => reply.poll(events),
            Inode::Virtual(v) => {
                let wanted = flags.contains(PollFlags::FUSE_POLL_SCHEDULE_NOTIFY).then_some(notifier);
                self.0.poll_virtual(self.caller(req), v, fh, events, wanted, reply);
            }
        }
    }

    fn fallocate(
        &self,
        _req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        length: u64,
        mode: i32,
        reply: ReplyEmpty,
    ) {
        let _request = self.begin(Operation::Other);
        match self.0.inode(ino) {
            Inode::Node(_) => self.0.fallocate(fh, Allocation { mode, offset, length }, reply),
            Inode::Virtual(_) => reply.error(Errno::EPERM),
        }
    }

    fn lseek(
        &self,
        _req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: i64,
        whence: i32,
        reply: ReplyLseek,
    ) {
        match self.0.inode(ino) {
            Inode::Node(_) => match self.0.lseek(fh, offset, whence) {
                Ok(at) => reply.offset(at as i64),
                Err(e) => reply.error(errno(&e)),
            },
            Inode::Virtual(_) => reply.error(Errno::EINVAL),
        }
    }

    fn copy_file_range(
        &self,
        _req: &Request,
        ino_in: INodeNo,
        fh_in: FileHandle,
        offset_in: u64,
        ino_out: INodeNo,
        fh_out: FileHandle,
        offset_out: u64,
        len: u64,
        _flags: CopyFileRangeFlags,
        reply: ReplyWrite,
    ) {
        let _request = self.begin(Operation::Other);
        match (self.0.inode(ino_in), self.0.inode(ino_out)) {
            (Inode::Node(_), Inode::Node(_)) => {
                self.0.copy_range((fh_in, offset_in), (fh_out, offset_out), len, reply);
            }
            _ => reply.error(Errno::EXDEV),
        }
    }
}
