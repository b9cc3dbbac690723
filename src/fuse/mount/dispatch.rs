//! `impl Filesystem`: each request is handed to the room that serves it.
//!
//! # Rules for handlers
//!
//! - A handler gets the filesystem only from `Dispatcher::begin`. That function returns a guard, which counts
//!   the request as being handled. If the request hangs, the daemon sees this count and wakes another event
//!   loop.
//! - A handler screens its request before it changes or answers anything, so that a stand-in can hold or refuse it.
//! - The event loop never invalidates a directory entry. An invalidation takes the directory's lock in the
//!   kernel, and the holder of that lock may be waiting for the event loop. A request that needs an
//!   invalidation therefore queues it together with its reply (`after_forgetting`). The event loop may
//!   invalidate attributes, because that takes no such lock.
//! - The event loop does no long work (`at_once.rs`). It reads only from memory, and it changes only
//!   metadata.
//! - A request avoids waiting while the kernel holds a directory's lock for it (`locked_dirs.rs`).
//! - CREATE never waits for readers or for a new look-up. The kernel holds the directory's lock during a
//!   CREATE, and another writer's close may need that lock for its invalidation. If the name changes
//!   meanwhile, CREATE tries again at once with the file that has the name by then (`create_in` in
//!   `opener/create.rs`).
//! - SETATTR and FSYNC wait only briefly for the invalidation of an entry. The kernel holds the inode's lock
//!   during these requests. An unlink or a rename may be waiting for that inode while it holds the
//!   directory's lock, which the invalidation needs.
//! - Inside the daemon, an ESTALE error says which kind of retry can help. After `Error::raced`, the daemon
//!   itself repeats the operation, away from the event loop. `scheduler/schedule.rs` has the only loop that does so.
//!   After `Error::lost_key`, the kernel must look the name up again. Any other ESTALE comes from a removal
//!   or a restart, and no retry helps.
//! - An OPEN does not prove that the caller has looked the file up. CREATE turns the kernel's cached negative
//!   entry for the name into the entry of the new file. Another process's path walk that has just accepted
//!   the negative entry then continues with the new inode. So the daemon also answers ESTALE when a process
//!   opens an unpublished value that a look-up would hide from it (`rules::open_staged`). The exception is an
//!   OPEN for an on-access scanner (fanotify). The kernel never retries such an OPEN, so the daemon gives it
//!   no error (`opener/scanner.rs`).
//! - Without passthrough, reads of a file that is being written bypass the page cache. The kernel releases a
//!   changed page before the daemon has received the change. A cached read at that moment would put the old
//!   bytes back into the page cache.
//! - OPENDIR answers ENOSYS, which lets the kernel cache directory listings. An entry keeps its
//!   readdir offset (cookie), so an interrupted listing continues at the right place.
//! - In two cases the daemon reads from /proc which system call its caller is in, because the FUSE request
//!   does not say. An unlink of a hidden, unpublished file reaches the daemon only as a LOOKUP. An OPEN for
//!   an on-access scanner looks like any other OPEN. In both cases the daemon reads /proc on a worker thread,
//!   and only for a request that would otherwise fail.
//!
//! `open_files/retried_lookups.rs` and `writes/ticket.rs` say how a request is retried after ESTALE.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use fuser::{
    AccessFlags, BsdFileFlags, CopyFileRangeFlags, Errno, FileHandle, Filesystem, Forget, INodeNo,
    IoctlFlags, KernelConfig, LockOwner, OpenFlags, Owner, PollEvents, PollFlags, PollNotifier, RenameFlags,
    ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry,
    ReplyIoctl, ReplyLseek, ReplyOpen, ReplyPoll, ReplyStatfs, ReplyWrite, ReplyXattr, Request, RequestId,
    TimeOrNow, WriteFlags,
};

use super::in_hand::{Dispatcher, RequestGuard};
use crate::control::load_ioctls::{BORROW, CONNECT, LOOK_UP};
use crate::control::request_times::Operation;
use crate::control::stand_in::RequestKind;
use crate::control::{find_ioctl, ioctl, link_ioctl, retain_ioctl};
use crate::error::Result;
use crate::fuse::Inode;
use crate::fuse::access::entry::{NamedEntry, RequestName};
use crate::fuse::access::permissions::NewMode;
use crate::fuse::access::set_id;
use crate::fuse::attributes::setattr::set_time;
use crate::fuse::attributes::xattr::kind_of_attribute;
use crate::fuse::caller::Caller;
use crate::fuse::cut_off::CAPABILITY;
use crate::fuse::loads::RecordLender;
use crate::fuse::locked_dirs::LockedRequest;
use crate::fuse::namespace::DirectoryEditor;
use crate::fuse::namespace::dirs::NewEntry;
use crate::fuse::open_files::mapped_pages::Source;
use crate::fuse::open_files::request::{Position, WriteRequest};
use crate::fuse::publisher::ValuePublisher;
use crate::fuse::reply::{Answer, TimedAttr, errno};
use crate::fuse::resolver::NameResolver;
use crate::fuse::resolver::readdir::Listing;
use crate::fuse::scheduler::schedule::{Plan, send};
use crate::fuse::stand_in::About;
use crate::fuse::takeover::gate::Waiter;
use crate::fuse::writes::Flags;
use crate::fuse::writes::ticket::{Arrival, Call};
use crate::key::RecordKind::{Directory, File, Symlink};
use crate::store::space::growth::Allocation;
use crate::store::{NOWHERE, NewName, SetAttr};
use crate::workers::pool::Work;

#[cfg(feature = "failpoints")]
use crate::fuse::at_rest;

impl RequestGuard<'_> {
    /// The caller of a request for which the kernel has locked `dirs`.
    fn caller_with_locks(&self, req: &Request, dirs: [INodeNo; 2]) -> LockedRequest {
        let who = self.counted_caller(req);
        let may_retry = !self.tickets.has_ticket(who);
        LockedRequest {
            who: self.tickets.arrive(who, Call::Other, NOWHERE),
            dirs,
            may_retry,
            call: Call::Other,
        }
    }

    /// The caller of a request that is never part of a retry.
    fn caller(&self, req: &Request) -> Caller {
        self.tickets.arrive(self.counted_caller(req), Call::Other, NOWHERE)
    }

    /// The caller of a request about `ino`, which may be part of a retry.
    fn caller_at(&self, req: &Request, call: Call, ino: INodeNo) -> Caller {
        self.tickets.arrive(self.counted_caller(req), call, self.inodes.node_or_nowhere(ino))
    }

    /// The caller of a request. This also counts the request as one that a program waits for.
    fn counted_caller(&self, req: &Request) -> Caller {
        self.workers.count_request();
        self.idmap.caller(req)
    }

    /// The caller of a request that creates a file, with the owner that the file gets.
    fn creator(&self, req: &Request, parent: INodeNo, owner: Owner) -> LockedRequest {
        let locked = self.caller_with_locks(req, [parent; 2]);
        LockedRequest { who: Caller { uid: owner.uid, gid: owner.gid, ..locked.who }, ..locked }
    }

    /// Tells the store of a name that the request makes, so that the kernel's look-up of it counts as no miss.
    fn note_new_name(&self, who: Caller, name: &RequestName, how: NewName) {
        if let Ok(NamedEntry { at, .. }) = self.access.named(who, name) {
            self.store.hits().note_new_name(who.tid, at.dir, &at.name, how);
        }
    }

    /// Calls `serve` for a LOOKUP of `name` in `ino`, or for a GETATTR of `ino`, unless a stand-in holds or refuses it.
    fn screen_walk<R: Send + 'static>(
        &self,
        who: Caller,
        ino: INodeNo,
        name: Option<&[u8]>,
        reply: R,
        fail: fn(R, Errno),
        serve: impl FnOnce(&Arc<NameResolver>, R) + Send + 'static,
    ) {
        let Some(screen) = &self.stand_in else { return serve(&self.resolver, reply) };
        let resolver = Arc::clone(&self.resolver);
        screen.screen_path_walk(who, ino, name, reply, fail, move |reply| serve(&resolver, reply));
    }

    /// MKDIR, MKNOD or SYMLINK.
    fn make_entry(
        &self,
        locked: LockedRequest,
        at: RequestName,
        what: NewEntry,
        mode: NewMode,
        reply: ReplyEntry,
    ) {
        self.note_new_name(locked.who, &at, NewName::Exclusive);
        let backlog = matches!(what, NewEntry::Directory)
            .then(|| self.store.mover().backlog_of_mkdir(self.inodes.node_or_nowhere(at.parent), &at.name));
        let plan = self.scheduler.plan_names(locked, &[&at]);
        let run = move |editor: &Arc<DirectoryEditor>, _: &_| editor.make(locked.who, &at, &what, mode);
        self.scheduler.schedule_locked(
            &self.directory_editor,
            locked,
            backlog.flatten(),
            plan,
            reply,
            run,
            send,
        );
    }

    /// UNLINK or RMDIR.
    fn remove_entry(
        &self,
        req: &Request,
        name: RequestName,
        reply: ReplyEmpty,
        remove: impl Fn(&DirectoryEditor, Caller, &RequestName) -> Result<()> + Send + 'static,
    ) {
        let locked = self.caller_with_locks(req, [name.parent; 2]);
        self.cache.note_missing(self.inodes.node_or_nowhere(name.parent), &name.name);
        let plan = Plan { work: Work::Free, ..self.scheduler.plan_names(locked, &[&name]) };
        let run = move |editor: &Arc<DirectoryEditor>, _: &_| remove(editor, locked.who, &name);
        self.scheduler.schedule_locked(&self.directory_editor, locked, None, plan, reply, run, send);
    }
}

/// Returns ESTALE from a handler if the inode number died with an earlier daemon. The kernel then walks the path again.
macro_rules! known {
    ($fs:ident, $ino:expr, $reply:ident) => {
        if $fs.inodes.is_an_earlier_daemons($ino) {
            return $reply.error(Errno::ESTALE);
        }
    };
}

/// In a stand-in, returns from a handler whose request must wait or fail (`control/stand_in.rs`).
macro_rules! screen {
    ($fs:ident, $req:ident, $reply:ident, $asked:expr, $about:expr) => {
        let screened = match &$fs.stand_in {
            None => Some($reply),
            Some(screen) => {
                screen.screen($fs.idmap.caller($req), $asked, $about, $reply, |it, errno| it.error(errno))
            }
        };
        let Some($reply) = screened else { return };
    };
}

impl Filesystem for Dispatcher {
    fn init(&mut self, _req: &Request, config: &mut KernelConfig) -> std::io::Result<()> {
        self.greet(config);
        Ok(())
    }

    fn destroy(&self) {
        self.end();
    }

    /// Interrupts are not supported. A request either ends soon, or its wait checks for signals itself.
    fn interrupt(&self, _req: &Request, _request: RequestId) -> std::result::Result<(), Errno> {
        Err(Errno::ENOSYS)
    }

    fn lookup(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let fs = self.begin("lookup", Operation::Lookup, parent);
        known!(fs, parent, reply);
        let who = fs.counted_caller(req);
        let request = RequestName::new(parent, name);
        let serve = move |resolver: &Arc<NameResolver>, reply| resolver.lookup(who, request, reply);
        fs.screen_walk(who, parent, Some(name.as_bytes()), reply, ReplyEntry::error, serve);
    }

    fn forget(&self, _req: &Request, ino: INodeNo, n: u64) {
        self.begin_untimed("forget").lookups.forget(ino, n);
    }

    fn batch_forget(&self, _req: &Request, nodes: &[Forget]) {
        self.begin_untimed("batch_forget").lookups.forget_all(nodes);
    }

    fn getattr(&self, req: &Request, ino: INodeNo, fh: Option<FileHandle>, reply: ReplyAttr) {
        let fs = self.begin("getattr", Operation::Getattr, ino);
        let who = fs.caller_at(req, Call::Inspect, ino);
        if fs.inodes.is_an_earlier_daemons(ino) {
            screen!(fs, req, reply, RequestKind::Getattr, About::Inode(ino));
            return reply.answer(fs.resolver.attr_of_inherited(who, ino));
        }
        fs.screen_walk(who, ino, None, reply, ReplyAttr::error, move |resolver, reply| {
            resolver.getattr(who, ino, fh, reply);
        });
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
        let fs = self.begin("setattr", Operation::Setattr, ino);
        known!(fs, ino, reply);
        screen!(fs, req, reply, RequestKind::Setattr, About::Inode(ino));
        let set = SetAttr { mode, uid, gid, atime: set_time(atime), mtime: set_time(mtime) };
        fs.attribute_editor.setattr(fs.caller_at(req, Call::Change, ino), ino, fh, size, set, reply);
    }

    fn readlink(&self, req: &Request, ino: INodeNo, reply: ReplyData) {
        let fs = self.begin("readlink", Operation::Other, ino);
        known!(fs, ino, reply);
        screen!(fs, req, reply, RequestKind::Readlink, About::Inode(ino));
        let who = fs.caller_at(req, Call::Inspect, ino);
        let run = move |resolver: &Arc<NameResolver>, _: &_| resolver.readlink(who, ino);
        fs.scheduler.schedule(&fs.resolver, Plan::READ, reply, run, send);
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
        let fs = self.begin("mknod", Operation::Other, parent);
        if let Some(socket) = fs.lender.socket_named(name.as_bytes(), true) {
            return reply.answer(Ok(TimedAttr::uncached(socket)));
        }
        screen!(fs, req, reply, RequestKind::Mknod, About::NewName(&RequestName::new(parent, name), File));
        let locked = fs.creator(req, parent, owner);
        let name = RequestName::new(parent, name);
        fs.make_entry(locked, name, NewEntry::Node, NewMode { mode, umask }, reply);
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
        let fs = self.begin("mkdir", Operation::Mkdir, parent);
        screen!(
            fs,
            req,
            reply,
            RequestKind::Mkdir,
            About::NewName(&RequestName::new(parent, name), Directory)
        );
        let locked = fs.creator(req, parent, owner);
        let name = RequestName::new(parent, name);
        fs.make_entry(locked, name, NewEntry::Directory, NewMode { mode, umask }, reply);
    }

    fn unlink(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let fs = self.begin("unlink", Operation::Unlink, parent);
        screen!(fs, req, reply, RequestKind::Unlink, About::Name(&RequestName::new(parent, name)));
        let stand_in = fs.stand_in.clone();
        fs.remove_entry(req, RequestName::new(parent, name), reply, move |editor, who, name| {
            if let Some(screen) = &stand_in {
                screen.supersede_refused_put(who, name)?;
            }
            editor.unlink(who, name)
        });
    }

    fn rmdir(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let fs = self.begin("rmdir", Operation::Rmdir, parent);
        screen!(fs, req, reply, RequestKind::Rmdir, About::Name(&RequestName::new(parent, name)));
        fs.remove_entry(req, RequestName::new(parent, name), reply, DirectoryEditor::rmdir);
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
        let fs = self.begin("symlink", Operation::Other, parent);
        let link = NewEntry::Symlink(target.as_os_str().as_bytes().into());
        screen!(
            fs,
            req,
            reply,
            RequestKind::Symlink,
            About::NewName(&RequestName::new(parent, name), Symlink)
        );
        let locked = fs.creator(req, parent, owner);
        let name = RequestName::new(parent, name);
        fs.make_entry(locked, name, link, NewMode { mode: 0o777, umask: 0 }, reply);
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
        let fs = self.begin("rename", Operation::Rename, parent);
        screen!(fs, req, reply, RequestKind::Rename, About::Name(&RequestName::new(parent, name)));
        screen!(
            fs,
            req,
            reply,
            RequestKind::Rename,
            About::NewName(&RequestName::new(newparent, newname), File)
        );
        let locked = fs.caller_with_locks(req, [parent, newparent]);
        let [old, new] = [RequestName::new(parent, name), RequestName::new(newparent, newname)];
        fs.note_new_name(locked.who, &new, NewName::Exclusive);
        let [from, to] = [&old, &new].map(|at| (fs.inodes.node_or_nowhere(at.parent), &*at.name));
        let is_exchange = flags.contains(RenameFlags::RENAME_EXCHANGE);
        let backlog = fs.store.mover().backlog_of_rename(from.into(), to.into(), is_exchange);
        let mut plan = fs.scheduler.plan_names(locked, &[&old, &new]);
        let deferred =
            if is_exchange { None } else { fs.publisher.take_renamed(&mut plan.after, locked.who, from) };
        let run = move |editor: &Arc<DirectoryEditor>, _: &_| editor.rename(locked.who, &old, &new, flags);
        let answer = move |editor: &Arc<DirectoryEditor>, reply: ReplyEmpty, done: Result<_>| match done {
            Ok(moved) => {
                reply.ok();
                editor.end_rename(moved, deferred.as_deref());
            }
            Err(e) => reply.error(errno(&e)),
        };
        fs.scheduler.schedule_locked(&fs.directory_editor, locked, backlog, plan, reply, run, answer);
    }

    fn link(&self, req: &Request, ino: INodeNo, newparent: INodeNo, newname: &OsStr, reply: ReplyEntry) {
        let fs = self.begin("link", Operation::Other, ino);
        known!(fs, ino, reply);
        screen!(
            fs,
            req,
            reply,
            RequestKind::Link,
            About::NewName(&RequestName::new(newparent, newname), File)
        );
        let locked = fs.caller_with_locks(req, [newparent; 2]);
        let new = RequestName::new(newparent, newname);
        fs.note_new_name(locked.who, &new, NewName::Exclusive);
        fs.directory_editor.link(locked, ino, new, reply);
    }

    fn open(&self, req: &Request, ino: INodeNo, flags: OpenFlags, _kill_suid_gid: bool, reply: ReplyOpen) {
        let fs = self.begin("open", Operation::Open, ino);
        screen!(fs, req, reply, RequestKind::Open, About::Inode(ino));
        let flags = Flags(flags.0);
        let opener = Arc::clone(&fs.opener);
        let who = fs.caller_at(req, Call::Open(flags), ino);
        if fs.inodes.is_an_earlier_daemons(ino) {
            return fs.opener.refuse_open(who, NOWHERE, fs.tickets.request_retry(who, NOWHERE), reply);
        }
        if who.arrival != Arrival::First {
            // A retry skips the gate, because only this daemon has the state that its first attempt prepared.
            return fs.opener.open(who, ino, flags, reply);
        }
        fs.gate.pass(who, Waiter::Open, reply, ReplyOpen::error, move |reply| {
            opener.open(who, ino, flags, reply)
        });
    }

    /// The kernel sends ACCESS only if it checks no permissions itself, and then only root can use the mount.
    fn access(&self, req: &Request, ino: INodeNo, mask: AccessFlags, reply: ReplyEmpty) {
        let fs = self.begin("access", Operation::Other, ino);
        known!(fs, ino, reply);
        screen!(fs, req, reply, RequestKind::Access, About::Inode(ino));
        let who = fs.caller_at(req, Call::Inspect, ino);
        let run = move |resolver: &Arc<NameResolver>, _: &_| resolver.check_root_access(who, ino, mask);
        fs.scheduler.schedule(&fs.resolver, Plan::READ, reply, run, send);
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
        let fs = self.begin("create", Operation::Create, parent);
        let name = RequestName::new(parent, name);
        // The kernel leaves these flags out of an OPEN.
        let call = Call::Open(Flags(flags & !(libc::O_CREAT | libc::O_EXCL)));
        let locked = LockedRequest { call, ..fs.creator(req, parent, owner) };
        let who = Caller { call, ..locked.who };
        let screened = match &fs.stand_in {
            None => Some(reply),
            Some(screen) => screen.screen(
                who,
                RequestKind::Create,
                About::NewName(&name, File),
                reply,
                ReplyCreate::error,
            ),
        };
        let Some(reply) = screened else { return };
        let how = if flags & libc::O_EXCL == 0 { NewName::Created } else { NewName::Exclusive };
        fs.note_new_name(locked.who, &name, how);
        if let Some(screen) = &fs.stand_in {
            screen.note_created(locked.who, &name);
        }
        fs.store.namespace().note_value_created(locked.who.tid);
        let opener = Arc::clone(&fs.opener);
        let create = move |reply| opener.create(locked, name, NewMode { mode, umask }, Flags(flags), reply);
        fs.scheduler.create_behind_gate(locked, reply, create);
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
        let fs = self.begin("tmpfile", Operation::Create, parent);
        screen!(fs, req, reply, RequestKind::Tmpfile, About::Inode(parent));
        let opener = Arc::clone(&fs.opener);
        let locked = fs.creator(req, parent, owner);
        fs.store.namespace().note_value_created(locked.who.tid);
        fs.gate.pass(locked.who, Waiter::Open, reply, ReplyCreate::error, move |reply| {
            opener.tmpfile(locked, NewMode { mode, umask }, Flags(flags), reply)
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
        let fs = self.begin("read", Operation::Read, ino);
        screen!(fs, req, reply, RequestKind::Read, About::Inode(ino));
        let from = Position { fh, offset };
        match fs.inodes.inode(ino) {
            Inode::Node(_) => {
                fs.workers.count_request();
                fs.io.serve_read(from, size, lock_owner.map(|_| flags.0), reply);
            }
            // Only read(2) names a lock owner. The page cache (sendfile, splice) cannot hold a text that differs for each open.
            Inode::Virtual(_) if lock_owner.is_none() => reply.error(Errno::EINVAL),
            Inode::Virtual(v) => fs.virtual_files.read_virtual(fs.caller(req), v, from, size, flags.0, reply),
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
        let fs = self.begin("write", Operation::Write, ino);
        screen!(fs, req, reply, RequestKind::Write, About::Inode(ino));
        match fs.inodes.inode(ino) {
            Inode::Node(_) => {
                let who = fs.caller(req);
                if write_flags.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID)
                    && let Some(handle) = fs.opens.handle(fh.0)
                    && let Err(e) = set_id::clear_set_id_bits(who, handle.file.ignoring_data())
                {
                    return reply.error(errno(&e));
                }
                let (source, flags) = match lock_owner {
                    // The flags of a page's writeback may be those of any open descriptor, so they are ignored.
                    _ if write_flags.contains(WriteFlags::FUSE_WRITE_CACHE) => (Source::WriteBack, 0),
                    Some(_) => (Source::Uncached, flags.0),
                    None => (Source::Cached, flags.0),
                };
                fs.io.serve_write(WriteRequest { who, fh, offset, flags, source }, data, reply);
                // Prepare here, since an uncached writer sends no GETXATTR. Another loop takes its next request.
                if offset == 0 && !fs.opens.is_passthrough() {
                    fs.publisher.prepare_next_temporary();
                }
            }
            Inode::Virtual(v) => fs.virtual_files.write_virtual(fs.caller(req), v, fh, data, reply),
        }
    }

    fn flush(&self, req: &Request, ino: INodeNo, fh: FileHandle, _lock_owner: LockOwner, reply: ReplyEmpty) {
        let fs = self.begin("flush", Operation::Flush, ino);
        screen!(fs, req, reply, RequestKind::Flush, About::Inode(ino));
        let who = fs.caller(req);
        match fs.inodes.inode(ino) {
            Inode::Node(_) => {
                fs.scheduler.once_written(&fs.closer, fh, move |closer| closer.flush(who, fh, reply))
            }
            Inode::Virtual(v) => fs.virtual_files.flush_virtual(who, v, fh, reply),
        }
    }

    fn release(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        _flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        _flush: bool,
        reply: ReplyEmpty,
    ) {
        let fs = self.begin("release", Operation::Release, ino);
        screen!(fs, req, reply, RequestKind::Release, About::Inode(ino));
        match fs.inodes.inode(ino) {
            Inode::Node(_) => {
                fs.scheduler.once_written(&fs.closer, fh, move |closer| closer.release_file(fh, reply))
            }
            Inode::Virtual(v) => fs.virtual_files.release_virtual(v, fh, reply),
        }
    }

    fn fsync(&self, req: &Request, ino: INodeNo, fh: FileHandle, datasync: bool, reply: ReplyEmpty) {
        let fs = self.begin("fsync", Operation::Fsync, ino);
        screen!(fs, req, reply, RequestKind::Fsync, About::Inode(ino));
        match fs.inodes.inode(ino) {
            Inode::Node(_) => fs.io.fsync(fh, datasync, |done| reply.answer(done)),
            Inode::Virtual(_) => reply.ok(),
        }
    }

    fn opendir(&self, _req: &Request, _ino: INodeNo, _flags: OpenFlags, reply: ReplyOpen) {
        // ENOSYS makes the kernel open directories by itself from now on, and cache their listings.
        reply.error(Errno::ENOSYS);
    }

    fn readdir(&self, req: &Request, ino: INodeNo, _fh: FileHandle, offset: u64, reply: ReplyDirectory) {
        let fs = self.begin("readdir", Operation::Readdir, ino);
        known!(fs, ino, reply);
        screen!(fs, req, reply, RequestKind::Readdir, About::Inode(ino));
        fs.resolver.readdir(fs.caller(req), ino, offset, Listing::Plain(reply));
    }

    fn readdirplus(
        &self,
        req: &Request,
        ino: INodeNo,
        _fh: FileHandle,
        offset: u64,
        reply: ReplyDirectoryPlus,
    ) {
        let fs = self.begin("readdirplus", Operation::Readdir, ino);
        known!(fs, ino, reply);
        screen!(fs, req, reply, RequestKind::Readdir, About::Inode(ino));
        fs.resolver.readdir(fs.caller(req), ino, offset, Listing::Plus(reply));
    }

    fn fsyncdir(&self, req: &Request, ino: INodeNo, _fh: FileHandle, _datasync: bool, reply: ReplyEmpty) {
        let fs = self.begin("fsyncdir", Operation::Fsync, ino);
        screen!(fs, req, reply, RequestKind::Fsyncdir, About::Inode(ino));
        fs.scheduler.on_pool(&fs.publisher, Work::Change, reply, ValuePublisher::sync_directories);
    }

    fn statfs(&self, req: &Request, ino: INodeNo, reply: ReplyStatfs) {
        let fs = self.begin("statfs", Operation::Other, ino);
        screen!(fs, req, reply, RequestKind::Statfs, About::Inode(ino));
        fs.view.statfs(ino, reply);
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
        let fs = self.begin("setxattr", Operation::Other, ino);
        screen!(fs, req, reply, RequestKind::ChangeXattr(kind_of_attribute(name)), About::Inode(ino));
        let who = fs.caller_at(req, Call::Change, ino);
        let name = name.as_bytes().to_vec();
        let value = value.to_vec();
        fs.attribute_editor
            .change_xattr(who, ino, reply, move |editor, id| editor.setxattr(who, id, &name, &value, flags));
    }

    fn getxattr(&self, req: &Request, ino: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        let fs = self.begin("getxattr", Operation::Getxattr, ino);
        #[cfg(feature = "failpoints")]
        if name == at_rest::ATTRIBUTE {
            return at_rest::answer(
                fs.store.watch(),
                fs.store.keeper(),
                &fs.workers,
                &fs.publisher,
                size,
                reply,
            );
        } else if name == at_rest::TABLES {
            return at_rest::answer_with_tables(&*fs, size, reply);
        }
        known!(fs, ino, reply);
        screen!(fs, req, reply, RequestKind::Getxattr, About::Inode(ino));
        if name == CAPABILITY && size == 0 && fs.revoker.write_refusal(ino).is_some() {
            return reply.size(1);
        }
        fs.attribute_editor.getxattr(
            fs.caller_at(req, Call::Inspect, ino),
            ino,
            Some(name.as_bytes()),
            size,
            reply,
        );
        // The kernel asks for this before a first write, so the client is now busy copying its value.
        if name == CAPABILITY {
            fs.publisher.prepare_next_temporary();
        }
    }

    fn listxattr(&self, req: &Request, ino: INodeNo, size: u32, reply: ReplyXattr) {
        let fs = self.begin("listxattr", Operation::Other, ino);
        known!(fs, ino, reply);
        screen!(fs, req, reply, RequestKind::Getxattr, About::Inode(ino));
        fs.attribute_editor.getxattr(fs.caller_at(req, Call::Inspect, ino), ino, None, size, reply);
    }

    fn removexattr(&self, req: &Request, ino: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let fs = self.begin("removexattr", Operation::Other, ino);
        if let Some(refusal) = fs.revoker.write_refusal(ino).filter(|_| name == CAPABILITY) {
            return reply.error(errno(&refusal));
        }
        screen!(fs, req, reply, RequestKind::ChangeXattr(kind_of_attribute(name)), About::Inode(ino));
        let who = fs.caller_at(req, Call::Change, ino);
        let name = name.as_bytes().to_vec();
        fs.attribute_editor
            .change_xattr(who, ino, reply, move |editor, id| editor.removexattr(who, id, &name));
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
        let is_timed = matches!(cmd, link_ioctl::LINK | LOOK_UP | CONNECT | BORROW);
        let fs =
            if is_timed { self.begin("ioctl", Operation::Other, ino) } else { self.begin_untimed("ioctl") };
        let asked = match cmd {
            link_ioctl::LINK => RequestKind::LinkBatch,
            retain_ioctl::RETAIN => RequestKind::RetainBatch,
            _ => RequestKind::Ioctl,
        };
        screen!(fs, req, reply, asked, About::Inode(ino));
        match fs.inodes.inode(ino) {
            Inode::Virtual(v) if v.is_control() && ioctl::is_command(cmd) => {
                let who = fs.caller(req);
                let argument = in_data.to_vec();
                fs.scheduler.on_pool(&fs.virtual_files, Work::Change, reply, move |files| {
                    files.control_ioctl(who, v, cmd, &argument)
                });
            }
            Inode::Virtual(v) if v.is_by_key() && cmd == find_ioctl::FIND => {
                let who = fs.caller(req);
                let argument = in_data.to_vec();
                fs.scheduler.on_pool(&fs.resolver, Work::Lookup, reply, move |resolver| {
                    resolver.find_batch(who, v, &argument)
                });
            }
            Inode::Virtual(v) if v.is_by_key() && cmd == retain_ioctl::RETAIN => {
                let who = fs.caller(req);
                let argument = in_data.to_vec();
                fs.scheduler.on_pool(&fs.attribute_editor, Work::Change, reply, move |editor| {
                    editor.retain_batch(who, v, &argument)
                });
            }
            Inode::Node(_) if cmd == link_ioctl::LINK => {
                fs.directory_editor.link_batch(fs.caller(req), fh, in_data, reply)
            }
            Inode::Node(_) if cmd == CONNECT => fs.lender.connect(fs.caller(req), ino, reply),
            Inode::Node(_) if cmd == BORROW => {
                let who = fs.caller(req);
                let argument = in_data.to_vec();
                fs.scheduler.on_pool(&fs.lender, Work::Lookup, reply, move |lender| {
                    lender.borrow(who, ino, &argument)
                });
            }
            Inode::Node(_) if cmd == LOOK_UP => {
                let who = fs.caller(req);
                let argument = in_data.to_vec();
                let run = move |lender: &Arc<RecordLender>, _: &_| lender.look_up_all(who, ino, &argument);
                fs.scheduler.schedule(&fs.lender, Plan::READ, reply, run, send);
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
        let fs = self.begin_untimed("poll");
        screen!(fs, req, reply, RequestKind::Poll, About::Inode(ino));
        match fs.inodes.inode(ino) {
            Inode::Node(_) => reply.poll(events),
            Inode::Virtual(v) => {
                let wanted = flags.contains(PollFlags::FUSE_POLL_SCHEDULE_NOTIFY).then_some(notifier);
                fs.virtual_files.poll_virtual(fs.caller(req), v, fh, events, wanted, reply);
            }
        }
    }

    fn fallocate(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        length: u64,
        mode: i32,
        reply: ReplyEmpty,
    ) {
        let fs = self.begin("fallocate", Operation::Other, ino);
        let range = Allocation { mode, offset, length };
        screen!(fs, req, reply, RequestKind::Fallocate, About::Inode(ino));
        match fs.inodes.inode(ino) {
            Inode::Node(_) => {
                fs.scheduler.on_pool(&fs.io, Work::Change, reply, move |io| io.fallocate(fh, range))
            }
            Inode::Virtual(_) => reply.error(Errno::EPERM),
        }
    }

    fn lseek(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: i64,
        whence: i32,
        reply: ReplyLseek,
    ) {
        let fs = self.begin_untimed("lseek");
        screen!(fs, req, reply, RequestKind::Lseek, About::Inode(ino));
        match fs.inodes.inode(ino) {
            Inode::Node(_) => {
                fs.scheduler.once_written(&fs.io, fh, move |io| reply.answer(io.lseek(fh, offset, whence)))
            }
            Inode::Virtual(_) => reply.error(Errno::EINVAL),
        }
    }

    fn copy_file_range(
        &self,
        req: &Request,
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
        let fs = self.begin("copy_file_range", Operation::Other, ino_out);
        screen!(fs, req, reply, RequestKind::CopyRange, About::Inode(ino_out));
        let [from, to] =
            [Position { fh: fh_in, offset: offset_in }, Position { fh: fh_out, offset: offset_out }];
        match (fs.inodes.inode(ino_in), fs.inodes.inode(ino_out)) {
            (Inode::Node(_), Inode::Node(_)) => {
                fs.scheduler.on_pool(&fs.io, Work::Change, reply, move |io| io.copy_range(from, to, len))
            }
            _ => reply.error(Errno::EXDEV),
        }
    }
}
