//! `impl Filesystem`: each request is handed to the component that serves it.
//!
//! # Rules for handlers
//!
//! - A handler gets the filesystem only from `Dispatcher::begin_timed_request`. That function returns a guard, which counts
//!   the request as being handled. If the request hangs, the daemon sees this count and wakes another event
//!   loop.
//! - A handler screens its request before it changes or answers anything, so that a stand-in store can hold or refuse it.
//! - The event loop never invalidates a directory entry. An invalidation takes the directory's lock in the
//!   kernel, and the holder of that lock may be waiting for the event loop. A request that needs an
//!   invalidation therefore queues it together with its reply (`run_after_entry_invalidated`). The event loop may
//!   invalidate attributes, because that takes no such lock.
//! - The event loop does no long work (`at_once.rs`). It reads only from memory, and it changes only
//!   metadata.
//! - A request avoids waiting while the kernel holds a directory's lock for it (`locked_dirs.rs`).
//! - CREATE never waits for readers or for a new look-up. The kernel holds the directory's lock during a
//!   CREATE, and another writer's close may need that lock for its invalidation. If the name changes
//!   meanwhile, CREATE tries again at once with the file that has the name by then (`attempt_create` in
//!   `opener/create.rs`).
//! - SETATTR and FSYNC wait only briefly for the invalidation of an entry. The kernel holds the inode's lock
//!   during these requests. An unlink or a rename may be waiting for that inode while it holds the
//!   directory's lock, which the invalidation needs.
//! - Inside the daemon, an ESTALE error says which kind of retry can help. After `Error::retryable_after_lost_race`, the daemon
//!   itself repeats the operation, away from the event loop. `scheduler/schedule.rs` has the only loop that does so.
//!   After `Error::stale_inode`, the kernel must look the name up again. Any other ESTALE comes from a removal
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
//! - OPENDIR answers ENOSYS, which lets the kernel cache directory listings. A readdir offset (cookie)
//!   keeps its meaning, so an interrupted listing continues at the right place.
//! - In two cases the daemon reads from /proc which system call its caller is in, because the FUSE request
//!   does not say. An unlink of a hidden, unpublished file reaches the daemon only as a LOOKUP. An OPEN for
//!   an on-access scanner looks like any other OPEN. In both cases the daemon reads /proc on a worker thread,
//!   and only for a request that would otherwise fail.
//!
//! `retry/table.rs` and `writes/ticket.rs` say how a request is retried after ESTALE.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;

use fuser::{
    AccessFlags, CopyFileRangeFlags, Errno, FallocateFlags, FileHandle, FileType, Filesystem, Forget,
    INodeNo, IoctlFlags, KernelConfig, LockOwner, Mode, OpenFlags, Owner, PollEvents, PollNotifier,
    RenameFlags, ReplyAttr, ReplyCopyFileRange, ReplyCreate, ReplyData, ReplyDirectory, ReplyDirectoryPlus,
    ReplyEmpty, ReplyEntry, ReplyIoctl, ReplyLseek, ReplyOpen, ReplyPoll, ReplyStatfs, ReplyWrite,
    ReplyXattr, Request, RequestId, SecurityContext, Whence, WriteFlags, XattrFlags,
};

use super::in_hand::{Dispatcher, RequestGuard};
use crate::control::load_ioctls::{BORROW_DESCRIPTORS, CONNECT_FD_CHANNEL, LOOK_UP};
use crate::control::request_times::FuseOperation;
use crate::control::stand_in::RequestKind;
use crate::control::{find_ioctl, ioctl, link_ioctl, retain_ioctl};
use crate::error::Result;
use crate::fuse::NodeOrVirtualInode;
use crate::fuse::access::entry::{ParentInodeAndName, ResolvedEntryName};
use crate::fuse::access::permissions::ModeAndUmask;
use crate::fuse::access::set_id;
use crate::fuse::attributes::setattr::convert_fuse_time;
use crate::fuse::attributes::xattr::classify_xattr_name;
use crate::fuse::caller::{Caller, DirectoryLockingRequest};
use crate::fuse::cut_off::CAPABILITY_XATTR;
use crate::fuse::lender::Lender;
use crate::fuse::namespace::DirectoryEditor;
use crate::fuse::namespace::dirs::EntryKindToCreate;
use crate::fuse::open_files::mapped_pages::WriteDataOrigin;
use crate::fuse::open_files::request::{FileHandleOffset, WriteRequest};
use crate::fuse::publisher::ValuePublisher;
use crate::fuse::reply::{Answer, AttrWithTtl, errno};
use crate::fuse::resolver::NameResolver;
use crate::fuse::resolver::readdir_reply::ReaddirReply;
use crate::fuse::scheduler::schedule::{SchedulingPlan, reply_with_result};
use crate::fuse::stand_in::RequestTarget;
use crate::fuse::takeover::gate::HeldRequestKind;
use crate::fuse::writes::OpenFileFlags;
use crate::fuse::writes::ticket::{RetriedCallKind, RetryRouteToInode};
use crate::key::RecordKind::{Directory, File, Symlink};
use crate::store::SyncScope;
use crate::store::space::allocator::growth::Allocation;
use crate::store::{NOWHERE, NameCreationKind, SetAttr};
use crate::workers::pool::PoolJobKind;

#[cfg(feature = "failpoints")]
use crate::fuse::at_rest;

impl RequestGuard<'_> {
    /// The caller of a request for which the kernel has locked `dirs`.
    fn caller_with_locked_directories(&self, req: &Request, dirs: [INodeNo; 2]) -> DirectoryLockingRequest {
        let who = self.count_request_and_get_caller(req);
        let may_retry = !self.retrier.is_caller_retrying(who);
        DirectoryLockingRequest {
            who: self.retrier.match_request_to_retry(who, RetriedCallKind::Other, NOWHERE),
            dirs,
            may_retry,
            call: RetriedCallKind::Other,
        }
    }

    /// The caller of a request that is never part of the kernel's retry after ESTALE.
    fn caller_outside_retry(&self, req: &Request) -> Caller {
        self.retrier.match_request_to_retry(
            self.count_request_and_get_caller(req),
            RetriedCallKind::Other,
            NOWHERE,
        )
    }

    /// The caller of a request about `ino`, which may be part of the kernel's retry after ESTALE.
    fn caller_of_possible_retry(&self, req: &Request, call: RetriedCallKind, ino: INodeNo) -> Caller {
        self.retrier.match_request_to_retry(
            self.count_request_and_get_caller(req),
            call,
            self.shared.inodes.node_or_invalid_id(ino),
        )
    }

    /// The caller of a request. This also counts the request as one that a program waits for.
    fn count_request_and_get_caller(&self, req: &Request) -> Caller {
        self.shared.workers.count_request();
        self.idmap.caller(req)
    }

    /// The caller of a request that creates a file, with the owner that the file gets.
    fn creating_caller_with_owner(
        &self,
        req: &Request,
        parent: INodeNo,
        owner: Owner,
    ) -> DirectoryLockingRequest {
        let locked = self.caller_with_locked_directories(req, [parent; 2]);
        DirectoryLockingRequest { who: Caller { uid: owner.uid, gid: owner.gid, ..locked.who }, ..locked }
    }

    /// Tells the store of a name that the request makes, so that the kernel's look-up of it counts as no miss.
    fn exempt_new_name_from_miss_count(&self, who: Caller, name: &ParentInodeAndName, how: NameCreationKind) {
        if let Ok(ResolvedEntryName { at, .. }) = self.access.resolve_name_to_change(who, name) {
            self.store.hits.cancel_miss_for_created_name(who.tid, at.dir, &at.name, how);
        }
    }

    /// Calls `serve` for a LOOKUP of `name` in `ino`, or a GETATTR of `ino`, unless a stand-in store holds or refuses it.
    fn screen_and_serve_path_walk<R: Send + 'static>(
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
        screen.serve_lookup_or_getattr_if_allowed(who, ino, name, reply, fail, move |reply| {
            serve(&resolver, reply)
        });
    }

    /// Serves MKDIR, MKNOD or SYMLINK.
    fn make_entry(
        &self,
        locked: DirectoryLockingRequest,
        at: ParentInodeAndName,
        what: EntryKindToCreate,
        mode: ModeAndUmask,
        reply: ReplyEntry,
    ) {
        self.exempt_new_name_from_miss_count(locked.who, &at, NameCreationKind::Exclusive);
        let backlog = matches!(what, EntryKindToCreate::Directory).then(|| {
            self.store
                .mover
                .work_needed_before_mkdir(self.shared.inodes.node_or_invalid_id(at.parent), &at.name)
        });
        let plan = self.scheduler.plan_change_after_pending_closes(locked, &[&at]);
        let run = move |editor: &Arc<DirectoryEditor>, _: &_| editor.make_entry(locked.who, &at, &what, mode);
        self.retrier.schedule_request_that_locks_dirs(
            &self.directory_editor,
            locked,
            backlog.flatten(),
            plan,
            reply,
            run,
            reply_with_result,
        );
    }

    /// Serves UNLINK or RMDIR.
    fn remove_entry(
        &self,
        req: &Request,
        name: ParentInodeAndName,
        reply: ReplyEmpty,
        remove: impl Fn(&DirectoryEditor, Caller, &ParentInodeAndName) -> Result<()> + Send + 'static,
    ) {
        let locked = self.caller_with_locked_directories(req, [name.parent; 2]);
        self.shared
            .cache
            .count_negative_entry(self.shared.inodes.node_or_invalid_id(name.parent), &name.name);
        let plan = SchedulingPlan {
            work: PoolJobKind::Free,
            ..self.scheduler.plan_change_after_pending_closes(locked, &[&name])
        };
        let run = move |editor: &Arc<DirectoryEditor>, _: &_| remove(editor, locked.who, &name);
        self.retrier.schedule_request_that_locks_dirs(
            &self.directory_editor,
            locked,
            None,
            plan,
            reply,
            run,
            reply_with_result,
        );
    }
}

/// Returns ESTALE from a handler if the inode number died with an earlier daemon. The kernel then walks the path again.
macro_rules! known {
    ($fs:ident, $ino:expr, $reply:ident) => {
        if $fs.shared.inodes.is_stale_from_earlier_daemon($ino) {
            return $reply.error(Errno::ESTALE);
        }
    };
}

/// While a stand-in store serves in place of the real one, returns from a handler whose request must wait or fail.
macro_rules! screen {
    ($fs:ident, $req:ident, $reply:ident, $asked:expr, $about:expr) => {
        let screened = match &$fs.stand_in {
            None => Some($reply),
            Some(screen) => {
                screen.admit_hold_or_refuse($fs.idmap.caller($req), $asked, $about, $reply, |it, errno| {
                    it.error(errno)
                })
            }
        };
        let Some($reply) = screened else { return };
    };
}

impl Filesystem for Dispatcher {
    fn init(&mut self, _req: &Request, config: &mut KernelConfig) -> std::io::Result<()> {
        self.serve_init(config);
        Ok(())
    }

    fn destroy(&self) {
        self.serve_destroy();
    }

    /// Interrupts are not supported. A request either ends soon, or its wait checks for signals itself.
    fn interrupt(&self, _req: &Request, _request: RequestId) -> std::result::Result<(), Errno> {
        Err(Errno::ENOSYS)
    }

    fn lookup(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let fs = self.begin_timed_request("lookup", FuseOperation::Lookup, parent);
        known!(fs, parent, reply);
        let who = fs.count_request_and_get_caller(req);
        let request = ParentInodeAndName::new(parent, name);
        let serve = move |resolver: &Arc<NameResolver>, reply| resolver.lookup(who, request, reply);
        fs.screen_and_serve_path_walk(who, parent, Some(name.as_bytes()), reply, ReplyEntry::error, serve);
    }

    fn forget(&self, _req: &Request, ino: INodeNo, n: u64) {
        let fs = self.begin_untimed_request("forget");
        fs.opener.end_forgotten_inherited_opens([ino].into_iter());
        fs.lookups.forget(ino, n);
    }

    fn batch_forget(&self, _req: &Request, nodes: &[Forget]) {
        let fs = self.begin_untimed_request("batch_forget");
        fs.opener.end_forgotten_inherited_opens(nodes.iter().map(Forget::ino));
        fs.lookups.forget_all(nodes);
    }

    fn getattr(&self, req: &Request, ino: INodeNo, fh: Option<FileHandle>, reply: ReplyAttr) {
        let fs = self.begin_timed_request("getattr", FuseOperation::Getattr, ino);
        let who = fs.caller_of_possible_retry(req, RetriedCallKind::Inspect, ino);
        if fs.shared.inodes.is_stale_from_earlier_daemon(ino) {
            screen!(fs, req, reply, RequestKind::Getattr, RequestTarget::Inode(ino));
            return reply.answer(fs.resolver.attr_of_earlier_daemons_open_file(who, ino));
        }
        fs.screen_and_serve_path_walk(who, ino, None, reply, ReplyAttr::error, move |resolver, reply| {
            resolver.getattr(who, ino, fh, reply);
        });
    }

    fn setattr(
        &self,
        req: &Request,
        ino: INodeNo,
        changes: fuser::SetAttr,
        fh: Option<FileHandle>,
        _kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        let fs = self.begin_timed_request("setattr", FuseOperation::Setattr, ino);
        known!(fs, ino, reply);
        screen!(fs, req, reply, RequestKind::Setattr, RequestTarget::Inode(ino));
        let set = SetAttr {
            mode: changes.mode.map(|mode| mode.bits().into()),
            uid: changes.uid,
            gid: changes.gid,
            atime: convert_fuse_time(changes.atime),
            mtime: convert_fuse_time(changes.mtime),
        };
        fs.attribute_editor.setattr(
            fs.caller_of_possible_retry(req, RetriedCallKind::Change, ino),
            ino,
            fh,
            changes.size,
            set,
            reply,
        );
    }

    fn readlink(&self, req: &Request, ino: INodeNo, reply: ReplyData) {
        let fs = self.begin_timed_request("readlink", FuseOperation::Other, ino);
        known!(fs, ino, reply);
        screen!(fs, req, reply, RequestKind::Readlink, RequestTarget::Inode(ino));
        let who = fs.caller_of_possible_retry(req, RetriedCallKind::Inspect, ino);
        let run = move |resolver: &Arc<NameResolver>, _: &_| resolver.readlink(who, ino);
        fs.scheduler.schedule(&fs.resolver, SchedulingPlan::READ, reply, run, reply_with_result);
    }

    fn mknod(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        kind: FileType,
        mode: Mode,
        umask: Mode,
        _rdev: u32,
        owner: Owner,
        _security_contexts: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let fs = self.begin_timed_request("mknod", FuseOperation::Other, parent);
        if let Some(socket) = fs.lender.bind_socket(name.as_bytes()) {
            return reply.answer(Ok(AttrWithTtl::uncached(socket)));
        }
        screen!(
            fs,
            req,
            reply,
            RequestKind::Mknod,
            RequestTarget::NewName(&ParentInodeAndName::new(parent, name), File)
        );
        if kind != FileType::RegularFile {
            return reply.error(Errno::EPERM);
        }
        let locked = fs.creating_caller_with_owner(req, parent, owner);
        let name = ParentInodeAndName::new(parent, name);
        fs.make_entry(locked, name, EntryKindToCreate::Node, ModeAndUmask::new(mode, umask), reply);
    }

    fn mkdir(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        owner: Owner,
        _security_contexts: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let fs = self.begin_timed_request("mkdir", FuseOperation::Mkdir, parent);
        screen!(
            fs,
            req,
            reply,
            RequestKind::Mkdir,
            RequestTarget::NewName(&ParentInodeAndName::new(parent, name), Directory)
        );
        let locked = fs.creating_caller_with_owner(req, parent, owner);
        let name = ParentInodeAndName::new(parent, name);
        fs.make_entry(locked, name, EntryKindToCreate::Directory, ModeAndUmask::new(mode, umask), reply);
    }

    fn unlink(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let fs = self.begin_timed_request("unlink", FuseOperation::Unlink, parent);
        screen!(
            fs,
            req,
            reply,
            RequestKind::Unlink,
            RequestTarget::Name(&ParentInodeAndName::new(parent, name))
        );
        fs.remove_entry(req, ParentInodeAndName::new(parent, name), reply, DirectoryEditor::unlink);
    }

    fn rmdir(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let fs = self.begin_timed_request("rmdir", FuseOperation::Rmdir, parent);
        screen!(
            fs,
            req,
            reply,
            RequestKind::Rmdir,
            RequestTarget::Name(&ParentInodeAndName::new(parent, name))
        );
        fs.remove_entry(req, ParentInodeAndName::new(parent, name), reply, |dirs, _, name| dirs.rmdir(name));
    }

    fn symlink(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        target: &Path,
        owner: Owner,
        _security_contexts: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let fs = self.begin_timed_request("symlink", FuseOperation::Other, parent);
        let link = EntryKindToCreate::Symlink(target.as_os_str().as_bytes().into());
        screen!(
            fs,
            req,
            reply,
            RequestKind::Symlink,
            RequestTarget::NewName(&ParentInodeAndName::new(parent, name), Symlink)
        );
        let locked = fs.creating_caller_with_owner(req, parent, owner);
        let name = ParentInodeAndName::new(parent, name);
        fs.make_entry(locked, name, link, ModeAndUmask { mode: 0o777, umask: 0 }, reply);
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
        let fs = self.begin_timed_request("rename", FuseOperation::Rename, parent);
        screen!(
            fs,
            req,
            reply,
            RequestKind::Rename,
            RequestTarget::Name(&ParentInodeAndName::new(parent, name))
        );
        screen!(
            fs,
            req,
            reply,
            RequestKind::Rename,
            RequestTarget::NewName(&ParentInodeAndName::new(newparent, newname), File)
        );
        let locked = fs.caller_with_locked_directories(req, [parent, newparent]);
        let [old, new] = [ParentInodeAndName::new(parent, name), ParentInodeAndName::new(newparent, newname)];
        fs.exempt_new_name_from_miss_count(locked.who, &new, NameCreationKind::Exclusive);
        let [from, to] = [&old, &new].map(|at| (fs.shared.inodes.node_or_invalid_id(at.parent), &*at.name));
        let is_exchange = flags.contains(RenameFlags::RENAME_EXCHANGE);
        let backlog = fs.store.mover.work_needed_before_rename(from.into(), to.into(), is_exchange);
        let mut plan = fs.scheduler.plan_change_after_pending_closes(locked, &[&old, &new]);
        let deferred = if is_exchange {
            None
        } else {
            fs.publisher.take_deferred_rename_source(&mut plan.after, locked.who, from)
        };
        let run = move |editor: &Arc<DirectoryEditor>, _: &_| editor.rename(locked.who, &old, &new, flags);
        let answer = move |editor: &Arc<DirectoryEditor>, reply: ReplyEmpty, done: Result<_>| match done {
            Ok(moved) => {
                reply.ok();
                editor.finish_rename_after_reply(moved, deferred.as_deref());
            }
            Err(e) => reply.error(errno(&e)),
        };
        fs.retrier.schedule_request_that_locks_dirs(
            &fs.directory_editor,
            locked,
            backlog,
            plan,
            reply,
            run,
            answer,
        );
    }

    fn link(&self, req: &Request, ino: INodeNo, newparent: INodeNo, newname: &OsStr, reply: ReplyEntry) {
        let fs = self.begin_timed_request("link", FuseOperation::Other, ino);
        known!(fs, ino, reply);
        screen!(
            fs,
            req,
            reply,
            RequestKind::Link,
            RequestTarget::NewName(&ParentInodeAndName::new(newparent, newname), File)
        );
        let locked = fs.caller_with_locked_directories(req, [newparent; 2]);
        let new = ParentInodeAndName::new(newparent, newname);
        fs.exempt_new_name_from_miss_count(locked.who, &new, NameCreationKind::Exclusive);
        fs.directory_editor.link(locked, ino, new, reply);
    }

    fn open(&self, req: &Request, ino: INodeNo, flags: OpenFlags, _kill_suid_gid: bool, reply: ReplyOpen) {
        let fs = self.begin_timed_request("open", FuseOperation::Open, ino);
        screen!(fs, req, reply, RequestKind::Open, RequestTarget::Inode(ino));
        let flags = OpenFileFlags(flags.0);
        let opener = Arc::clone(&fs.opener);
        let who = fs.caller_of_possible_retry(req, RetriedCallKind::Open(flags), ino);
        if fs.shared.inodes.is_stale_from_earlier_daemon(ino) {
            return fs.opener.refuse_open_unless_virus_scanner(
                who,
                NOWHERE,
                fs.retrier.request_retry(who, NOWHERE),
                reply,
            );
        }
        if who.arrival != RetryRouteToInode::First {
            // A retry does not wait for a hand-over, because only this daemon has the state from its first attempt.
            return fs.opener.open(who, ino, flags, reply);
        }
        fs.shared.gate.admit_or_hold_open(
            who,
            HeldRequestKind::Open,
            reply,
            ReplyOpen::error,
            move |reply| opener.open(who, ino, flags, reply),
        );
    }

    /// The kernel sends ACCESS only if it checks no permissions itself, and then only root can use the mount.
    fn access(&self, req: &Request, ino: INodeNo, mask: AccessFlags, reply: ReplyEmpty) {
        let fs = self.begin_timed_request("access", FuseOperation::Other, ino);
        known!(fs, ino, reply);
        screen!(fs, req, reply, RequestKind::Access, RequestTarget::Inode(ino));
        let who = fs.caller_of_possible_retry(req, RetriedCallKind::Inspect, ino);
        let run = move |resolver: &Arc<NameResolver>, _: &_| resolver.check_root_access(who, ino, mask);
        fs.scheduler.schedule(&fs.resolver, SchedulingPlan::READ, reply, run, reply_with_result);
    }

    fn create(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        OpenFlags(flags): OpenFlags,
        _kill_suid_gid: bool,
        owner: Owner,
        _security_contexts: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let fs = self.begin_timed_request("create", FuseOperation::Create, parent);
        let name = ParentInodeAndName::new(parent, name);
        // Drop O_CREAT and O_EXCL, as the kernel does if it retries this CREATE as an OPEN.
        let call = RetriedCallKind::Open(OpenFileFlags(flags & !(libc::O_CREAT | libc::O_EXCL)));
        let locked = DirectoryLockingRequest { call, ..fs.creating_caller_with_owner(req, parent, owner) };
        let who = Caller { call, ..locked.who };
        let screened = match &fs.stand_in {
            None => Some(reply),
            Some(screen) => screen.admit_hold_or_refuse(
                who,
                RequestKind::Create,
                RequestTarget::NewName(&name, File),
                reply,
                ReplyCreate::error,
            ),
        };
        let Some(reply) = screened else { return };
        let how =
            if flags & libc::O_EXCL == 0 { NameCreationKind::Created } else { NameCreationKind::Exclusive };
        fs.exempt_new_name_from_miss_count(locked.who, &name, how);
        fs.store.namespace.mark_thread_as_value_creator(locked.who.tid);
        let opener = Arc::clone(&fs.opener);
        let create = move |reply| {
            opener.create(locked, name, ModeAndUmask::new(mode, umask), OpenFileFlags(flags), reply)
        };
        fs.retrier.serve_or_hold_create_in_hand_over(locked, reply, create);
    }

    fn tmpfile(
        &self,
        req: &Request,
        parent: INodeNo,
        mode: Mode,
        umask: Mode,
        OpenFlags(flags): OpenFlags,
        _kill_suid_gid: bool,
        owner: Owner,
        _security_contexts: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let fs = self.begin_timed_request("tmpfile", FuseOperation::Create, parent);
        screen!(fs, req, reply, RequestKind::Tmpfile, RequestTarget::Inode(parent));
        let opener = Arc::clone(&fs.opener);
        let locked = fs.creating_caller_with_owner(req, parent, owner);
        fs.store.namespace.mark_thread_as_value_creator(locked.who.tid);
        fs.shared.gate.admit_or_hold_open(
            locked.who,
            HeldRequestKind::Open,
            reply,
            ReplyCreate::error,
            move |reply| opener.tmpfile(locked, ModeAndUmask::new(mode, umask), OpenFileFlags(flags), reply),
        );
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
        let fs = self.begin_timed_request("read", FuseOperation::Read, ino);
        screen!(fs, req, reply, RequestKind::Read, RequestTarget::Inode(ino));
        let from = FileHandleOffset { fh, offset };
        match fs.shared.inodes.classify_number(ino) {
            NodeOrVirtualInode::Node(_) => {
                fs.shared.workers.count_request();
                fs.io.serve_read(from, size, lock_owner.map(|_| flags.0), reply);
            }
            // Refuse page cache reads (sendfile, splice), which have no lock owner: each open has its own file content.
            NodeOrVirtualInode::Virtual(_) if lock_owner.is_none() => reply.error(Errno::EINVAL),
            NodeOrVirtualInode::Virtual(v) => {
                fs.virtual_files.read_virtual(fs.caller_outside_retry(req), v, from, size, flags.0, reply)
            }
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
        let fs = self.begin_timed_request("write", FuseOperation::Write, ino);
        screen!(fs, req, reply, RequestKind::Write, RequestTarget::Inode(ino));
        match fs.shared.inodes.classify_number(ino) {
            NodeOrVirtualInode::Node(_) => {
                let who = fs.caller_outside_retry(req);
                if write_flags.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID)
                    && let Some(handle) = fs.shared.opens.handle(fh.0)
                    && let Err(e) = set_id::clear_set_id_bits(who, handle.file.file_without_waiting())
                {
                    return reply.error(errno(&e));
                }
                let (source, flags) = match lock_owner {
                    // The flags of a page's writeback may be those of any open descriptor, so they are ignored.
                    _ if write_flags.contains(WriteFlags::FUSE_WRITE_CACHE) => {
                        (WriteDataOrigin::WriteBack, 0)
                    }
                    Some(_) => (WriteDataOrigin::Uncached, flags.0),
                    None => (WriteDataOrigin::Cached, flags.0),
                };
                fs.io.serve_write(WriteRequest { who, fh, offset, flags, source }, data, reply);
                // Precreate the next put's file here, as uncached writers send no GETXATTR. Other loops serve the writer.
                if offset == 0 && !fs.shared.opens.is_passthrough_enabled() {
                    fs.publisher.precreate_next_staging_file();
                }
            }
            NodeOrVirtualInode::Virtual(v) => {
                let who = fs.caller_outside_retry(req);
                let files = Arc::clone(&fs.virtual_files);
                let data = data.to_vec();
                fs.publisher
                    .run_after_closed_values(ino, move || files.write_virtual(who, v, fh, data, reply))
            }
        }
    }

    fn flush(&self, req: &Request, ino: INodeNo, fh: FileHandle, _lock_owner: LockOwner, reply: ReplyEmpty) {
        let fs = self.begin_timed_request("flush", FuseOperation::Flush, ino);
        screen!(fs, req, reply, RequestKind::Flush, RequestTarget::Inode(ino));
        let who = fs.caller_outside_retry(req);
        match fs.shared.inodes.classify_number(ino) {
            NodeOrVirtualInode::Node(_) => {
                fs.scheduler
                    .run_after_write_behind(&fs.closer, fh, move |closer| closer.flush(who, fh, reply))
            }
            NodeOrVirtualInode::Virtual(v) => fs.virtual_files.flush_virtual(who, v, fh, reply),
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
        let fs = self.begin_timed_request("release", FuseOperation::Release, ino);
        fs.opener.note_release_of_inode(ino);
        screen!(fs, req, reply, RequestKind::Release, RequestTarget::Inode(ino));
        match fs.shared.inodes.classify_number(ino) {
            NodeOrVirtualInode::Node(_) => {
                fs.scheduler
                    .run_after_write_behind(&fs.closer, fh, move |closer| closer.release_file(fh, reply))
            }
            NodeOrVirtualInode::Virtual(v) => fs.virtual_files.release_virtual(v, fh, reply),
        }
    }

    fn fsync(&self, req: &Request, ino: INodeNo, fh: FileHandle, datasync: bool, reply: ReplyEmpty) {
        let fs = self.begin_timed_request("fsync", FuseOperation::Fsync, ino);
        screen!(fs, req, reply, RequestKind::Fsync, RequestTarget::Inode(ino));
        let scope = if datasync { SyncScope::Data } else { SyncScope::All };
        match fs.shared.inodes.classify_number(ino) {
            NodeOrVirtualInode::Node(_) => fs.io.fsync(fh, scope, |done| reply.answer(done)),
            NodeOrVirtualInode::Virtual(_) => reply.ok(),
        }
    }

    fn opendir(&self, _req: &Request, _ino: INodeNo, _flags: OpenFlags, reply: ReplyOpen) {
        // ENOSYS makes the kernel open directories by itself from now on, and cache their listings.
        reply.error(Errno::ENOSYS);
    }

    fn readdir(&self, req: &Request, ino: INodeNo, _fh: FileHandle, offset: u64, reply: ReplyDirectory) {
        let fs = self.begin_timed_request("readdir", FuseOperation::Readdir, ino);
        known!(fs, ino, reply);
        screen!(fs, req, reply, RequestKind::Readdir, RequestTarget::Inode(ino));
        fs.resolver.readdir(fs.caller_outside_retry(req), ino, offset, ReaddirReply::Plain(reply));
    }

    fn readdirplus(
        &self,
        req: &Request,
        ino: INodeNo,
        _fh: FileHandle,
        offset: u64,
        reply: ReplyDirectoryPlus,
    ) {
        let fs = self.begin_timed_request("readdirplus", FuseOperation::Readdir, ino);
        known!(fs, ino, reply);
        screen!(fs, req, reply, RequestKind::Readdir, RequestTarget::Inode(ino));
        fs.resolver.readdir(fs.caller_outside_retry(req), ino, offset, ReaddirReply::Plus(reply));
    }

    fn fsyncdir(&self, req: &Request, ino: INodeNo, _fh: FileHandle, _datasync: bool, reply: ReplyEmpty) {
        let fs = self.begin_timed_request("fsyncdir", FuseOperation::Fsync, ino);
        screen!(fs, req, reply, RequestKind::Fsyncdir, RequestTarget::Inode(ino));
        fs.scheduler.run_on_pool(&fs.publisher, PoolJobKind::Change, reply, ValuePublisher::sync_directories);
    }

    fn statfs(&self, req: &Request, ino: INodeNo, reply: ReplyStatfs) {
        let fs = self.begin_timed_request("statfs", FuseOperation::Other, ino);
        screen!(fs, req, reply, RequestKind::Statfs, RequestTarget::Inode(ino));
        let who = fs.caller_outside_retry(req);
        let view = Arc::clone(&fs.view);
        fs.publisher.run_after_closed_values(ino, move || view.statfs(who, ino, reply));
    }

    fn setxattr(
        &self,
        req: &Request,
        ino: INodeNo,
        name: &OsStr,
        value: &[u8],
        flags: XattrFlags,
        _position: u32,
        _kill_sgid: bool,
        reply: ReplyEmpty,
    ) {
        let fs = self.begin_timed_request("setxattr", FuseOperation::Other, ino);
        screen!(
            fs,
            req,
            reply,
            RequestKind::ChangeXattr(classify_xattr_name(name)),
            RequestTarget::Inode(ino)
        );
        let who = fs.caller_of_possible_retry(req, RetriedCallKind::Change, ino);
        let name = name.as_bytes().to_vec();
        let value = value.to_vec();
        fs.attribute_editor.change_xattr(who, ino, reply, move |editor, id| {
            editor.setxattr(who, id, &name, &value, flags.bits())
        });
    }

    fn getxattr(&self, req: &Request, ino: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        let fs = self.begin_timed_request("getxattr", FuseOperation::Getxattr, ino);
        #[cfg(feature = "failpoints")]
        if name == at_rest::WAIT_FOR_IDLE_XATTR {
            fs.opener.invalidate_entries_of_inherited_inodes();
            return at_rest::reply_once_mount_is_idle(
                &fs.store.watch,
                &fs.store.keeper,
                &fs.shared.workers,
                &fs.publisher,
                size,
                reply,
            );
        } else if name == at_rest::TABLE_ROW_COUNTS_XATTR {
            return at_rest::reply_with_table_row_counts(&*fs, size, reply);
        }
        known!(fs, ino, reply);
        screen!(fs, req, reply, RequestKind::Getxattr, RequestTarget::Inode(ino));
        if name == CAPABILITY_XATTR && size == 0 && fs.revoker.passthrough_write_error(ino).is_some() {
            return reply.size(1);
        }
        fs.attribute_editor.getxattr(
            fs.caller_of_possible_retry(req, RetriedCallKind::Inspect, ino),
            ino,
            Some(name.as_bytes()),
            size,
            reply,
        );
        // The kernel reads this xattr before a file's first write, so the daemon has time while the client copies data.
        if name == CAPABILITY_XATTR {
            fs.publisher.precreate_next_staging_file();
        }
    }

    fn listxattr(&self, req: &Request, ino: INodeNo, size: u32, reply: ReplyXattr) {
        let fs = self.begin_timed_request("listxattr", FuseOperation::Other, ino);
        known!(fs, ino, reply);
        screen!(fs, req, reply, RequestKind::Getxattr, RequestTarget::Inode(ino));
        fs.attribute_editor.getxattr(
            fs.caller_of_possible_retry(req, RetriedCallKind::Inspect, ino),
            ino,
            None,
            size,
            reply,
        );
    }

    fn removexattr(&self, req: &Request, ino: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let fs = self.begin_timed_request("removexattr", FuseOperation::Other, ino);
        if let Some(refusal) = fs.revoker.passthrough_write_error(ino).filter(|_| name == CAPABILITY_XATTR) {
            return reply.error(errno(&refusal));
        }
        screen!(
            fs,
            req,
            reply,
            RequestKind::ChangeXattr(classify_xattr_name(name)),
            RequestTarget::Inode(ino)
        );
        let who = fs.caller_of_possible_retry(req, RetriedCallKind::Change, ino);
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
        let is_timed = matches!(cmd, link_ioctl::LINK | LOOK_UP | CONNECT_FD_CHANNEL | BORROW_DESCRIPTORS);
        let fs = if is_timed {
            self.begin_timed_request("ioctl", FuseOperation::Other, ino)
        } else {
            self.begin_untimed_request("ioctl")
        };
        let asked = match cmd {
            link_ioctl::LINK => RequestKind::LinkBatch,
            retain_ioctl::RETAIN_OPCODE => RequestKind::RetainBatch,
            LOOK_UP | find_ioctl::FIND_KEYS_IOCTL => RequestKind::LookupBatch,
            _ => RequestKind::Ioctl,
        };
        screen!(fs, req, reply, asked, RequestTarget::Inode(ino));
        match fs.shared.inodes.classify_number(ino) {
            NodeOrVirtualInode::Virtual(v) if v.is_control() && ioctl::is_removal_ioctl(cmd) => {
                let who = fs.caller_outside_retry(req);
                let argument = in_data.to_vec();
                fs.scheduler.run_on_pool(&fs.virtual_files, PoolJobKind::Change, reply, move |files| {
                    files.control_ioctl(who, v, fh, cmd, &argument)
                });
            }
            NodeOrVirtualInode::Virtual(v)
                if v.is_by_key_directory() && cmd == find_ioctl::FIND_KEYS_IOCTL =>
            {
                let who = fs.caller_outside_retry(req);
                let argument = in_data.to_vec();
                fs.scheduler.run_on_pool_after_closed_values(
                    ino,
                    &fs.resolver,
                    PoolJobKind::Lookup,
                    reply,
                    move |resolver| resolver.serve_find_keys_ioctl(who, v, &argument),
                );
            }
            NodeOrVirtualInode::Virtual(v) if v.is_control() && cmd == retain_ioctl::RETAIN_OPCODE => {
                if !fs.virtual_files.is_open_for_writing(fh) {
                    return reply.error(Errno::EBADF);
                }
                let who = fs.caller_outside_retry(req);
                let argument = in_data.to_vec();
                fs.scheduler.run_on_pool_after_closed_values(
                    ino,
                    &fs.attribute_editor,
                    PoolJobKind::Change,
                    reply,
                    move |editor| editor.serve_retain_ioctl(who, v, &argument),
                );
            }
            NodeOrVirtualInode::Node(_) if cmd == link_ioctl::LINK => {
                fs.directory_editor.link_batch(fs.caller_outside_retry(req), fh, in_data, reply)
            }
            NodeOrVirtualInode::Node(_) if cmd == CONNECT_FD_CHANNEL => {
                fs.lender.serve_connect_ioctl(fs.caller_outside_retry(req), ino, reply)
            }
            NodeOrVirtualInode::Node(_) if cmd == BORROW_DESCRIPTORS => {
                let who = fs.caller_outside_retry(req);
                let argument = in_data.to_vec();
                fs.scheduler.run_on_pool_after_closed_values(
                    ino,
                    &fs.lender,
                    PoolJobKind::Lookup,
                    reply,
                    move |lender| lender.serve_send_descriptors_ioctl(who, ino, &argument),
                );
            }
            NodeOrVirtualInode::Node(_) if cmd == LOOK_UP => {
                let who = fs.caller_outside_retry(req);
                let argument = in_data.to_vec();
                let run =
                    move |lender: &Arc<Lender>, _: &_| lender.serve_batch_lookup_ioctl(who, ino, &argument);
                let scheduler = Arc::clone(&fs.scheduler);
                let lender = Arc::clone(&fs.lender);
                fs.publisher.run_after_closed_values(ino, move || {
                    scheduler.schedule(&lender, SchedulingPlan::READ, reply, run, reply_with_result)
                });
            }
            _ => reply.error(Errno::ENOTTY),
        }
    }

    fn poll(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        events: PollEvents,
        notifier: Option<PollNotifier>,
        reply: ReplyPoll,
    ) {
        let fs = self.begin_untimed_request("poll");
        screen!(fs, req, reply, RequestKind::Poll, RequestTarget::Inode(ino));
        match fs.shared.inodes.classify_number(ino) {
            NodeOrVirtualInode::Node(_) => reply.poll(events),
            NodeOrVirtualInode::Virtual(v) => {
                fs.virtual_files.poll_virtual(fs.caller_outside_retry(req), v, fh, events, notifier, reply);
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
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let fs = self.begin_timed_request("fallocate", FuseOperation::Other, ino);
        let range = Allocation { mode: mode.bits(), offset, length };
        screen!(fs, req, reply, RequestKind::Fallocate, RequestTarget::Inode(ino));
        match fs.shared.inodes.classify_number(ino) {
            NodeOrVirtualInode::Node(_) => {
                fs.scheduler
                    .run_on_pool(&fs.io, PoolJobKind::Change, reply, move |io| io.fallocate(fh, range))
            }
            NodeOrVirtualInode::Virtual(_) => reply.error(Errno::EPERM),
        }
    }

    fn lseek(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        whence: Whence,
        reply: ReplyLseek,
    ) {
        let fs = self.begin_untimed_request("lseek");
        screen!(fs, req, reply, RequestKind::Lseek, RequestTarget::Inode(ino));
        match fs.shared.inodes.classify_number(ino) {
            NodeOrVirtualInode::Node(_) => fs
                .scheduler
                .run_after_write_behind(&fs.io, fh, move |io| reply.answer(io.lseek(fh, offset, whence))),
            NodeOrVirtualInode::Virtual(_) => reply.error(Errno::EINVAL),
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
        reply: ReplyCopyFileRange,
    ) {
        let fs = self.begin_timed_request("copy_file_range", FuseOperation::Other, ino_out);
        screen!(fs, req, reply, RequestKind::CopyRange, RequestTarget::Inode(ino_out));
        let [from, to] = [
            FileHandleOffset { fh: fh_in, offset: offset_in },
            FileHandleOffset { fh: fh_out, offset: offset_out },
        ];
        match (fs.shared.inodes.classify_number(ino_in), fs.shared.inodes.classify_number(ino_out)) {
            (NodeOrVirtualInode::Node(_), NodeOrVirtualInode::Node(_)) => {
                fs.scheduler
                    .run_on_pool(&fs.io, PoolJobKind::Change, reply, move |io| io.copy_range(from, to, len))
            }
            _ => reply.error(Errno::EXDEV),
        }
    }
}
