//! `impl Filesystem`: each request is handed to the file that holds its group of operations.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use fuser::{
    AccessFlags, BsdFileFlags, CopyFileRangeFlags, Errno, FileHandle, Filesystem, INodeNo, InitFlags,
    IoctlFlags, KernelConfig, LockOwner, OpenFlags, Owner, PollEvents, PollFlags, PollNotifier, RenameFlags,
    ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry,
    ReplyIoctl, ReplyLseek, ReplyOpen, ReplyPoll, ReplyStatfs, ReplyWrite, ReplyXattr, Request, RequestId,
    TimeOrNow, WriteFlags,
};

use super::caller::Caller;
use super::locked_dirs::Locked;
use super::namespace::access::NewMode;
use super::namespace::dirs::NewEntry;
use super::namespace::entry::{NamedEntry, RequestName};
use super::namespace::readdir::Listing;
use super::namespace::set_id;
use super::namespace::setattr::set_time;
use super::open_files::cut_off::CAPABILITY;
use super::open_files::mapped_pages::Source;
use super::open_files::transfer::{Position, WriteRequest};
use super::reply::{Answer, errno};
use super::schedule::{Plan, send};
use super::writes::Flags;
use super::writes::ticket::{Arrival, Call};
use super::{Fs, Inode, passthrough};
use crate::config::Passthrough;
use crate::control::request_times::Operation;
use crate::control::{find_ioctl, ioctl, link_ioctl};
use crate::error::Result;
use crate::fuse::inodes::incarnation::REST;
use crate::os::kernel;
use crate::store::space::growth::Allocation;
use crate::store::{NOWHERE, NewName, SetAttr};
use crate::workers::Workers;
use crate::workers::timing::{Entered, Timing};

/// What the event loops call.
pub(super) struct Dispatcher(pub(super) Arc<Fs>);

/// A request in the hands of an event loop.
struct InHand<'a> {
    timing: Option<Entered>,
    operation: Operation,
    workers: &'a Workers,
}

impl Drop for InHand<'_> {
    fn drop(&mut self) {
        use Operation::{Create, Flush, Getattr, Getxattr, Lookup, Mkdir, Open, Release, Rename, Unlink};
        self.timing = None;
        // These make up a put or a get.
        self.workers.end_request(matches!(
            self.operation,
            Lookup | Getattr | Getxattr | Mkdir | Open | Create | Flush | Release | Rename | Unlink
        ));
    }
}

impl Dispatcher {
    fn begin(&self, operation: Operation) -> InHand<'_> {
        self.0.workers.begin_request();
        let timing = Some(Timing::begin(self.0.removals.request_times.start(operation)).enter());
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

    /// Tells the store of a name that the request makes, so that the kernel's look-up of it counts as no miss.
    fn note_new_name(&self, who: Caller, name: &RequestName, how: NewName) {
        if let Ok(NamedEntry { at, .. }) = self.0.named(who, name) {
            self.0.store.note_new_name(who.tid, at.dir, &at.name, how);
        }
    }

    /// MKDIR, MKNOD or SYMLINK.
    fn make(
        &self,
        req: &Request,
        owner: Owner,
        name: RequestName,
        what: NewEntry,
        mode: NewMode,
        reply: ReplyEntry,
    ) {
        let (fs, locked) = (&self.0, self.creator(req, name.parent, owner));
        self.note_new_name(locked.who, &name, NewName::Exclusive);
        let backlog = matches!(what, NewEntry::Directory)
            .then(|| fs.store.backlog_of_mkdir(fs.inodes.node_or_nowhere(name.parent), &name.name));
        let plan = fs.plan_names(locked, &[&name]);
        let run = move |fs: &Arc<Fs>, _: &_| fs.make(locked.who, &name, &what, mode);
        fs.schedule_locked(locked, backlog.flatten(), plan, reply, run, send);
    }

    /// UNLINK or RMDIR.
    fn remove(
        &self,
        req: &Request,
        name: RequestName,
        reply: ReplyEmpty,
        run: fn(&Fs, Caller, &RequestName) -> Result<()>,
    ) {
        let locked = self.locker(req, [name.parent; 2]);
        let plan = self.0.plan_names(locked, &[&name]);
        self.0.schedule_locked(locked, None, plan, reply, move |fs, _| run(fs, locked.who, &name), send);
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
        if !passthrough::is_offered(config) {
            kernel::note_missing(kernel::Feature::Passthrough);
        }
        let offered = self.0.settings.passthrough != Passthrough::Off
            && passthrough::negotiate(config, self.0.store.is_stacked());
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
        let (who, name) = (self.sender(req), RequestName::new(parent, name));
        self.0.wait_unlocked(who.tid, Some(parent), move |fs| fs.lookup(who, name, reply));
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
            return reply.answer(self.0.attr_of_inherited(who, ino));
        }
        self.0.wait_unlocked(who.tid, None, move |fs| fs.getattr(who, ino, fh, reply));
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
        self.0.schedule(Plan::READ, reply, move |fs, _| fs.readlink(who, ino), send);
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
        self.make(req, owner, RequestName::new(parent, name), NewEntry::Node, NewMode { mode, umask }, reply);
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
        let mode = NewMode { mode, umask };
        self.make(req, owner, RequestName::new(parent, name), NewEntry::Directory, mode, reply);
    }

    fn unlink(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let _request = self.begin(Operation::Unlink);
        self.remove(req, RequestName::new(parent, name), reply, Fs::unlink);
    }

    fn rmdir(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let _request = self.begin(Operation::Rmdir);
        self.remove(req, RequestName::new(parent, name), reply, Fs::rmdir);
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
        let link = NewEntry::Symlink(target.as_os_str().as_bytes().into());
        self.make(req, owner, RequestName::new(parent, name), link, NewMode { mode: 0o777, umask: 0 }, reply);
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
        let (fs, locked) = (&self.0, self.locker(req, [parent, newparent]));
        let [old, new] = [RequestName::new(parent, name), RequestName::new(newparent, newname)];
        self.note_new_name(locked.who, &new, NewName::Exclusive);
        let [from, to] = [&old, &new].map(|at| (fs.inodes.node_or_nowhere(at.parent), &*at.name));
        let is_exchange = flags.contains(RenameFlags::RENAME_EXCHANGE);
        let backlog = fs.store.backlog_of_rename(from.into(), to.into(), is_exchange);
        let mut plan = fs.plan_names(locked, &[&old, &new]);
        let deferred = if is_exchange { None } else { fs.take_renamed(&mut plan, locked.who, from) };
        let run = move |fs: &Arc<Fs>, _: &_| fs.rename(locked.who, &old, &new, flags);
        fs.schedule_locked(
            locked,
            backlog,
            plan,
            reply,
            run,
            move |fs, reply: ReplyEmpty, done| match done {
                Ok(moved) => {
                    reply.ok();
                    moved.into_iter().for_each(|entry| fs.cache.invalidate(entry));
                    deferred.iter().for_each(|writing| fs.end_deferral(writing));
                }
                Err(e) => reply.error(errno(&e)),
            },
        );
    }

    fn link(&self, req: &Request, ino: INodeNo, newparent: INodeNo, newname: &OsStr, reply: ReplyEntry) {
        let _request = self.begin(Operation::Other);
        known!(self, ino, reply);
        let (locked, new) = (self.locker(req, [newparent; 2]), RequestName::new(newparent, newname));
        self.note_new_name(locked.who, &new, NewName::Exclusive);
        self.0.link(locked, ino, new, reply);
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
        self.0.gate.pass(who, reply, move |reply| fs.open(who, ino, Flags(flags.0), reply));
    }

    /// Only where the kernel checks no permissions: those of root, then.
    fn access(&self, req: &Request, ino: INodeNo, mask: AccessFlags, reply: ReplyEmpty) {
        let _request = self.begin(Operation::Other);
        known!(self, ino, reply);
        let who = self.caller_at(req, Call::Inspect, ino);
        self.0.schedule(Plan::READ, reply, move |fs, _| fs.root_may(who, ino, mask), send);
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
        let (locked, name) = (self.creator(req, parent, owner), RequestName::new(parent, name));
        let how = if flags & libc::O_EXCL == 0 { NewName::Created } else { NewName::Exclusive };
        self.note_new_name(locked.who, &name, how);
        self.0.store.note_value_created(locked.who.tid);
        // The kernel leaves these flags out of an OPEN.
        let locked = Locked { call: Call::Open(Flags(flags & !(libc::O_CREAT | libc::O_EXCL))), ..locked };
        let fs = Arc::clone(&self.0);
        let create = move |reply| fs.create(locked, name, NewMode { mode, umask }, Flags(flags), reply);
        if !locked.may_retry {
            // The gate may refuse a request, which needs a retry.
            return create(reply);
        }
        self.0.gate.pass(Caller { call: locked.call, ..locked.who }, reply, create);
    }

    fn tmpfile(
        &self,
        req: &Request,
        parent: INodeNo,
        mode: u32,
        umask: u32,
        flags: i32,
        _kill_suid_gid: bool,
        owner: Owner,
        reply: ReplyCreate,
    ) {
        let _request = self.begin(Operation::Create);
        let (fs, locked) = (Arc::clone(&self.0), self.creator(req, parent, owner));
        fs.store.note_value_created(locked.who.tid);
        self.0.gate.pass(locked.who, reply, move |reply| {
            fs.tmpfile(locked, NewMode { mode, umask }, Flags(flags), reply)
        });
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
        let from = Position { fh, offset };
        match self.0.inode(ino) {
            Inode::Node(_) => {
                self.0.workers.count_request();
                self.0.serve_read(from, size, lock_owner.map(|_| flags.0), reply);
            }
            // Only read(2) names a lock owner. The page cache (sendfile, splice) cannot hold a text that differs for each open.
            Inode::Virtual(_) if lock_owner.is_none() => reply.error(Errno::EINVAL),
            Inode::Virtual(v) => self.0.read_virtual(self.caller(req), v, from, size, flags.0, reply),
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
            Inode::Node(_) => self.0.fsync(fh, datasync, |done| reply.answer(done)),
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
        self.0.on_pool(reply, move |_| {
            fs.publish_all_deferred();
            fs.store.sync_names()
        });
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
        let (name, value) = (name.as_bytes().to_vec(), value.to_vec());
        self.0.change_xattr(who, ino, reply, move |fs, id| fs.setxattr(who, id, &name, &value, flags));
    }

    fn getxattr(&self, req: &Request, ino: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        let _request = self.begin(Operation::Getxattr);
        known!(self, ino, reply);
        if name == CAPABILITY && size == 0 && self.0.write_refusal(ino).is_some() {
            return reply.size(1);
        }
        self.0.getxattr(self.caller_at(req, Call::Inspect, ino), ino, Some(name.as_bytes()), size, reply);
        // The kernel asks for this before a first write, so the client is now busy copying its value.
        if name == CAPABILITY && self.0.defers_temp_files() && self.0.workers.is_quick() {
            self.0.store.prepare_next_temporary();
        }
    }

    fn listxattr(&self, req: &Request, ino: INodeNo, size: u32, reply: ReplyXattr) {
        let _request = self.begin(Operation::Other);
        known!(self, ino, reply);
        self.0.getxattr(self.caller_at(req, Call::Inspect, ino), ino, None, size, reply);
    }

    fn removexattr(&self, req: &Request, ino: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let _request = self.begin(Operation::Other);
        if let Some(refusal) = self.0.write_refusal(ino).filter(|_| name == CAPABILITY) {
            return reply.error(errno(&refusal));
        }
        let (who, name) = (self.caller_at(req, Call::Change, ino), name.as_bytes().to_vec());
        self.0.change_xattr(who, ino, reply, move |fs, id| fs.removexattr(who, id, &name));
    }

    fn ioctl(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        _flags: IoctlFlags,
        cmd: u32,
        in_data: &[u8],
        _out_size: u32,
        reply: ReplyIoctl,
    ) {
        match self.0.inode(ino) {
            Inode::Virtual(v) if v.is_control() && ioctl::is_command(cmd) => {
                let (who, argument) = (self.caller(req), in_data.to_vec());
                self.0.on_pool(reply, move |fs| {
                    ioctl::execute(&fs.removals, &fs.asker(who, v)?, cmd, &argument)
                });
            }
            Inode::Virtual(v) if v.is_by_key() && cmd == find_ioctl::FIND => {
                let (who, argument) = (self.caller(req), in_data.to_vec());
                self.0.on_pool(reply, move |fs| fs.find_batch(who, v, &argument));
            }
            Inode::Node(_) if cmd == link_ioctl::LINK => {
                let _request = self.begin(Operation::Other);
                self.0.link_batch(self.caller(req), fh, in_data, reply);
            }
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
        let (_request, range) = (self.begin(Operation::Other), Allocation { mode, offset, length });
        match self.0.inode(ino) {
            Inode::Node(_) => self.0.on_pool(reply, move |fs| fs.fallocate(fh, range)),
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
            Inode::Node(_) => reply.answer(self.0.lseek(fh, offset, whence)),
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
        let [from, to] =
            [Position { fh: fh_in, offset: offset_in }, Position { fh: fh_out, offset: offset_out }];
        match (self.0.inode(ino_in), self.0.inode(ino_out)) {
            (Inode::Node(_), Inode::Node(_)) => self.0.on_pool(reply, move |fs| fs.copy_range(from, to, len)),
            _ => reply.error(Errno::EXDEV),
        }
    }
}
