//! `VirtualFiles` serves the files in `.fencefs`. It owns their open streams, and the readers of the event feed.
//!
//! The files are control, status, metrics, requests, fleet, events, and by-key. `inodes/virtual_ino.rs` names and numbers them.
//!
//! # The files in .fencefs (docs/reference/control-file.md)
//!
//! - A tenant's `.fencefs`, which is the only one on a mount with `--tenant`, shows only the requests and events that cover
//!   the tenant, and has no file `fleet`.
//!   A command for another tenant or with `scope=global` fails there with EACCES.
//! - The file `requests` has the newest request last, and `fleet` is empty outside a fleet.
//! - Except in `by-key`, sendfile(2), splice(2) and copy_file_range(2) fail with EINVAL, and the size from stat(2) may not
//!   be that of the content.
//! - On a read-only mount or volume, the control file takes no command, not even `prefetch`.

mod commands;
mod feed;
mod feed_readers;
mod readers;
pub(super) mod streams;
mod twins;

use std::sync::Arc;
use std::time::Duration;

use fuser::{
    FileAttr, FileHandle, FileType, FopenFlags, PollEvents, PollNotifier, ReplyData, ReplyEmpty, ReplyOpen,
    ReplyPoll, ReplyWrite,
};
use serde_json::{Map, Value};

use crate::control::batch::MAX_UNREAD_REPLY_BYTES;
use crate::control::ioctl;
use crate::control::permission::{MountRestrictions, Requester};
use crate::control::removals::Removals;
use crate::control::report::{self, MountFacts};
use crate::error::{Error, Kind, Result};
use crate::fuse::access::AccessControl;
use crate::fuse::caller::Caller;
use crate::fuse::inodes::virtual_ino::{VIRTUAL_FILES_BY_NAME, VirtualFile, VirtualIno};
use crate::fuse::node_view::NodeView;
use crate::fuse::open_files::request::FileHandleOffset;
use crate::fuse::reply::{Answer, errno};
use crate::fuse::shared::Shared;
use crate::fuse::virtual_files::readers::{Reader, RoomFor};
use crate::fuse::virtual_files::streams::{ControlFileUser, OpenVirtualFiles, PendingCommandText};
use crate::os::{Attr, calling_thread, namespace, process};
use crate::printable;
use crate::scope::Audience;
use crate::store::NodeId;
use crate::store::Store;

/// Formats JSON objects, one on each line.
fn to_json_lines(objects: impl IntoIterator<Item = Map<String, Value>>) -> Vec<u8> {
    let mut text = String::new();
    for object in objects {
        text.push_str(&printable::line(&Value::Object(object).to_string()));
        text.push('\n');
    }
    text.into_bytes()
}

/// Logs the error of a line that ran at a close, because shells ignore the result of close(2).
fn log_command_failure_at_close(error: &Error) {
    log::warn!("a command without a newline failed when its control file was closed: {error}");
}

fn no_such_virtual_file_error() -> Error {
    Error::new(Kind::NotFound, "no such file in .fencefs")
}

pub(super) struct VirtualFiles {
    streams: OpenVirtualFiles,
    access: Arc<AccessControl>,
    view: Arc<NodeView>,
    removals: Arc<Removals>,
    shared: Arc<Shared>,
    store: Arc<Store>,
}

tables!(VirtualFiles { streams } except { access, view, removals, shared, store });

impl VirtualFiles {
    pub(super) fn new(
        store: &Arc<Store>,
        shared: &Arc<Shared>,
        removals: &Arc<Removals>,
        view: &Arc<NodeView>,
        access: &Arc<AccessControl>,
    ) -> Arc<Self> {
        Arc::new(VirtualFiles {
            streams: OpenVirtualFiles::new(shared.inodes.daemon_sequence_number(), shared.workers.timer()),
            access: Arc::clone(access),
            view: Arc::clone(view),
            removals: Arc::clone(removals),
            shared: Arc::clone(shared),
            store: Arc::clone(store),
        })
    }

    /// The attributes of a virtual file. Its owner, and who may write to `control`, follow the directory above `.fencefs`.
    pub(super) fn virtual_attr(&self, v: VirtualIno) -> FileAttr {
        let dir = if v.scope == 0 {
            Ok(self.shared.inodes.mount_root_node())
        } else {
            self.store.tree.tenant_node_in_slot(v.scope)
        };
        let above =
            dir.and_then(|d| self.store.tree.attr(d)).ok().flatten().map(|a| a.attr).unwrap_or_default();
        let is_root_scope = v.scope == 0 && self.shared.settings.tenant.is_none();
        let (kind, mode) = match v.what {
            VirtualFile::Directory => (FileType::Directory, 0o555),
            VirtualFile::ByKey => return self.access.by_key_attr(v),
            VirtualFile::Socket => {
                let attr = Attr { mode: 0o666, ..Attr::default() };
                return super::reply::fuse_attr_without_overrides(
                    self.shared.inodes.virtual_ino(v),
                    FileType::Socket,
                    &attr,
                );
            }
            // Anybody may write to the root's control file, since each command is checked against its user.
            VirtualFile::Control if is_root_scope => (FileType::RegularFile, 0o666),
            VirtualFile::Control => {
                let writers = above.mode & 0o222;
                (FileType::RegularFile, 0o600 | writers | writers << 1)
            }
            VirtualFile::Status
            | VirtualFile::Metrics
            | VirtualFile::Requests
            | VirtualFile::Fleet
            | VirtualFile::Events => (FileType::RegularFile, 0o444),
        };
        // An open file is never empty: sendfile(2) would copy nothing and report success. With a size it reads through the
        // page cache, which is refused, and programs fall back to read(2).
        let size_bytes = match (v.what, self.streams.longest_unread_length(v.user_visible_inode_number())) {
            (VirtualFile::Events, _) | (VirtualFile::Control, Some(_)) => MAX_UNREAD_REPLY_BYTES,
            // Programs such as tail(1) believe the size of a file that they have opened.
            (_, open) => open.map_or(0, |bytes| bytes.max(1)),
        };
        // cp(1) looks for holes in a file with fewer blocks than its size, and the control file cannot seek.
        let blocks = if v.is_control() { size_bytes.div_ceil(512) as u64 } else { 0 };
        let Attr { uid, gid, .. } = above;
        let attr = Attr { mode, size_bytes: size_bytes as u64, blocks, uid, gid, ..Attr::default() };
        super::reply::attr_with_current_times(self.shared.inodes.virtual_ino(v), kind, attr)
    }

    pub(super) fn lookup_virtual(&self, who: Caller, dir: VirtualIno, name: &[u8]) -> Result<FileAttr> {
        let found = self.directory_entries(dir).into_iter().skip(2).find(|(row, _)| *row == name);
        let (_, mut file) = found.ok_or_else(no_such_virtual_file_error)?;
        if file.is_control() {
            file.twin =
                self.streams.twins.lock().choose_inode_for_lookup(who.tid, file.user_visible_inode_number());
        }
        Ok(FileAttr { ino: self.shared.inodes.kernel_ino_of_virtual_file(file), ..self.virtual_attr(file) })
    }

    /// Whether this `.fencefs` has the file. Only a tenant's has `by-key`, and only the root's has `fleet`.
    fn exists_in_its_fencefs_dir(&self, v: VirtualIno) -> bool {
        let of_tenant = matches!(self.access.tenant_of_virtual_inode(v), Ok(Some(_)));
        match v.what {
            VirtualFile::ByKey => of_tenant,
            VirtualFile::Fleet => !of_tenant,
            _ => true,
        }
    }

    pub(super) fn directory_entries(&self, dir: VirtualIno) -> Vec<(&'static [u8], VirtualIno)> {
        let mut rows: Vec<(&[u8], VirtualIno)> = vec![(b".", dir), (b"..", dir.parent_directory())];
        if dir.what == VirtualFile::Directory {
            let files =
                VIRTUAL_FILES_BY_NAME.iter().map(|(name, what)| (*name, VirtualIno { what: *what, ..dir }));
            rows.extend(files.filter(|(_, v)| self.exists_in_its_fencefs_dir(*v)));
        }
        rows
    }

    pub(super) fn open_virtual(self: &Arc<Self>, who: Caller, v: VirtualIno, writes: bool, reply: ReplyOpen) {
        let files = Arc::clone(self);
        let open = move || match files.open_stream(who, v, writes) {
            Ok(handle) if v.is_control() || v.what == VirtualFile::Events => {
                reply.opened(handle, FopenFlags::FOPEN_DIRECT_IO | FopenFlags::FOPEN_STREAM);
            }
            Ok(handle) => reply.opened(handle, FopenFlags::FOPEN_DIRECT_IO),
            Err(e) => reply.error(errno(&e)),
        };
        match v.what {
            VirtualFile::Control => open(),
            // Use a separate pool: the status is long with many tenants, and must answer while the main pool is stuck.
            VirtualFile::Status => self.shared.workers.run_job_blocked_on_another_request(open),
            // Opening the other files may be slow: it reads the ledger, from etcd or the disk, or starts the feed's thread.
            _ => self.shared.workers.run(open),
        }
    }

    fn open_stream(self: &Arc<Self>, who: Caller, v: VirtualIno, writes: bool) -> Result<FileHandle> {
        let audience = || self.audience(who, v);
        let on_host = who.with_host_ids();
        let reader = Reader { uid: on_host.uid, directory: v.scope };
        self.streams.require_room(reader, RoomFor::NewFile)?;
        let text = match v.what {
            VirtualFile::Events => {
                return self.open_feed(who, reader, self.access.tenant_of_virtual_inode(v)?).map(FileHandle);
            }
            VirtualFile::Control => None,
            VirtualFile::Status => Some(self.status_text(&audience()?)?),
            VirtualFile::Metrics => {
                let asker = self.control_requester(who, v)?;
                // A mount of one tenant has no other file from which `fencefs bench` could learn the store's room.
                let has_totals =
                    asker.must_administer().is_ok() && !self.is_root_without_sys_admin(on_host, v);
                let totals = if has_totals { &Audience::Store } else { &asker.audience };
                Some(
                    report::metrics(&self.removals, self.mount_facts(totals), &asker.audience, totals)?
                        .into(),
                )
            }
            VirtualFile::Requests => {
                let requests = report::requests_shown_to(&self.removals, &audience()?)?;
                Some(to_json_lines(report::requests_json_with_awaited_hosts(&self.removals, &requests)?))
            }
            VirtualFile::Fleet => {
                Some(to_json_lines(report::fleet_file_lines(&self.removals, &audience()?)?))
            }
            VirtualFile::Directory | VirtualFile::ByKey | VirtualFile::Socket => {
                return Err(no_such_virtual_file_error());
            }
        };
        let handle = self.streams.open(who.tid, reader, v.user_visible_inode_number(), text);
        if writes
            && v.is_control()
            && !self.streams.twins.lock().try_add_writer(
                who.tid,
                handle,
                v.user_visible_inode_number(),
                v.twin,
            )
        {
            self.streams.close(handle);
            return Err(Error::stale_inode());
        }
        self.shared.cache.force_nonzero_cached_size(self.shared.inodes.kernel_ino_of_virtual_file(v));
        Ok(FileHandle(handle))
    }

    /// The facts about this mount for the status. Only the unlinked bytes of the tenants of `audience` are counted.
    pub(super) fn mount_facts(&self, audience: &Audience) -> MountFacts {
        let unlinked = |tenant| self.shared.opens.bytes_of_open_unlinked_files(&self.store.survivors, tenant);
        MountFacts {
            passthrough: self.shared.opens.is_passthrough_enabled(),
            unlinked_bytes: match audience {
                Audience::Tenants(all) => all.iter().map(|tenant| unlinked(Some(tenant))).sum(),
                _ => unlinked(audience.own_tenant()),
            },
            tells_clients_apart: namespace::numbers_every_process(),
        }
    }

    fn status_text(&self, audience: &Audience) -> Result<Vec<u8>> {
        report::status(&self.removals, self.mount_facts(audience), audience)
            .map(|status| to_json_lines([status]))
    }

    pub(super) fn brief_status_text(&self, tenant_dir: NodeId) -> Option<String> {
        report::brief_status(&self.removals, tenant_dir).map(|status| status.to_string())
    }

    /// The tenants that the caller may learn about through a virtual file.
    fn audience(&self, who: Caller, v: VirtualIno) -> Result<Audience> {
        match self.access.tenant_of_virtual_inode(v)? {
            // Spare a tenant's reader the look at its credentials.
            Some(own) => Ok(Audience::Tenant(own)),
            None => Ok(self.control_requester(who, v)?.audience),
        }
    }

    pub(super) fn read_virtual(
        self: &Arc<Self>,
        who: Caller,
        v: VirtualIno,
        FileHandleOffset { fh, offset }: FileHandleOffset,
        size: u32,
        flags: i32,
        reply: ReplyData,
    ) {
        let waits = flags & libc::O_NONBLOCK == 0;
        if v.what == VirtualFile::Events {
            return self.read_feed(who.tid, fh.0, size, waits, reply);
        }
        if !v.is_control() {
            return self.streams.read_at(fh.0, offset, size, reply);
        }
        let who = who.with_host_ids();
        self.run_unterminated_command_then(who, v, fh, move |files, ended| match ended {
            Err(e) => reply.error(errno(&e)),
            Ok(()) => {
                files.streams.read_replies(
                    fh.0,
                    ControlFileUser { uid: who.uid, file: v.user_visible_inode_number() },
                    size,
                    waits,
                    reply,
                );
            }
        });
    }

    /// Serves POLL. First runs any command that the caller wrote without a newline. Its error shows only in its reply line.
    pub(super) fn poll_virtual(
        self: &Arc<Self>,
        who: Caller,
        v: VirtualIno,
        fh: FileHandle,
        events: PollEvents,
        notifier: Option<PollNotifier>,
        reply: ReplyPoll,
    ) {
        if v.what == VirtualFile::Events {
            return reply.poll(self.streams.feed.poll(fh.0, notifier));
        }
        self.run_unterminated_command_then(who.with_host_ids(), v, fh, move |files, _| {
            reply.poll(files.streams.poll(fh.0, events, notifier))
        });
    }

    pub(super) fn flush_virtual(
        self: &Arc<Self>,
        who: Caller,
        v: VirtualIno,
        fh: FileHandle,
        reply: ReplyEmpty,
    ) {
        let who = who.with_host_ids();
        let Some(opener) = self.streams.opener_of_unfinished_line(fh.0, who) else { return reply.ok() };
        if process::fate(who.tid) != process::ThreadExit::Ordinary {
            // The writer was killed in mid-line. Drop the line, since `tenant=a` may be the start of a longer name.
            self.streams.take_unfinished_line(fh.0, who);
            return reply.ok();
        }
        if !process::same_process(who.tid, opener) {
            return reply.ok();
        }
        self.run_unterminated_command_then(who, v, fh, move |_, ended| {
            reply.answer(ended.inspect_err(log_command_failure_at_close))
        });
    }

    /// Serves RELEASE. Command lines that lack their newline are run now, since no writer can complete them any more.
    pub(super) fn release_virtual(self: &Arc<Self>, v: VirtualIno, fh: FileHandle, reply: ReplyEmpty) {
        self.close_feed(fh.0);
        for begun in self.streams.close(fh.0) {
            let files = Arc::clone(self);
            self.shared.workers.run(move || {
                files.run_command_lines(v, fh, begun, |_, ended| {
                    drop(ended.inspect_err(log_command_failure_at_close))
                })
            });
        }
        reply.ok();
    }

    /// Runs the caller's command line that has no newline yet, if there is one, and then calls `then` with the result.
    fn run_unterminated_command_then(
        self: &Arc<Self>,
        who: Caller,
        v: VirtualIno,
        fh: FileHandle,
        then: impl FnOnce(&Arc<Self>, Result<()>) + Send + 'static,
    ) {
        let Some(begun) = self.streams.take_unfinished_line(fh.0, who) else { return then(self, Ok(())) };
        let files = Arc::clone(self);
        self.shared.workers.run(move || {
            // Use the ID mapping that was found at the write, since the writer's container cannot be found during a close.
            files.run_command_lines(
                v,
                fh,
                PendingCommandText { who: Caller { ids: begun.who.ids, ..who }, ..begun },
                then,
            );
        });
    }

    /// WRITE to a virtual file. Only the control file accepts writes, which are command lines.
    pub(super) fn write_virtual(
        self: &Arc<Self>,
        who: Caller,
        v: VirtualIno,
        fh: FileHandle,
        data: Vec<u8>,
        reply: ReplyWrite,
    ) {
        if !v.is_control() {
            return reply.error(fuser::Errno::EPERM);
        }
        if let Err(e) = self.streams.require_room_for_more_text(fh.0) {
            return reply.error(errno(&e));
        }
        // A command may evict, so it must not run on the event loop.
        let files = Arc::clone(self);
        self.shared.workers.run(move || {
            // Identify the writer now, since an unfinished line may run after its writer has exited.
            let who = who.with_host_ids_and_container();
            let length = data.len() as u32;
            let is_confined = files.is_root_without_sys_admin(who, v);
            let lines = files
                .streams
                .append_and_take_complete_lines(fh.0, PendingCommandText { who, is_confined, text: data });
            if lines.text.is_empty() {
                return reply.written(length);
            }
            files.run_command_lines(v, fh, lines, move |_, done| reply.answer(done.map(|()| length)));
        });
    }

    /// Whether the writer of a tenant's control file is root without CAP_SYS_ADMIN, and so gets only the owner's rights. A
    /// root with unknown capabilities counts too, except on a single-tenant mount, which has no other control file.
    fn is_root_without_sys_admin(&self, who: Caller, v: VirtualIno) -> bool {
        let is_view = self.shared.settings.tenant.is_some();
        who.uid == 0
            && (v.scope != 0 || is_view)
            && !calling_thread::has_sys_admin(who.tid).unwrap_or(is_view)
    }

    /// IOCTL of a control file. Returns the argument with the results.
    pub(super) fn control_ioctl(
        &self,
        who: Caller,
        v: VirtualIno,
        fh: FileHandle,
        command: u32,
        argument: &[u8],
    ) -> Result<Vec<u8>> {
        let who = who.with_host_ids_and_container();
        let restrictions = MountRestrictions {
            is_confined: self.is_root_without_sys_admin(who, v),
            is_read_only: !self.is_open_for_writing(fh),
        };
        ioctl::execute(&self.removals, &self.control_requester(who, v)?, restrictions, command, argument)
    }

    /// Whether a control file is open for writing, which the kernel refuses on a read-only mount or volume.
    pub(super) fn is_open_for_writing(&self, fh: FileHandle) -> bool {
        self.streams.twins.lock().is_writer(fh.0)
    }

    /// The caller's credentials, and the tenant of the control file that it uses.
    fn control_requester(&self, who: Caller, v: VirtualIno) -> Result<Requester> {
        Ok(Requester::new(&self.store.tree, who.credentials(), self.access.tenant_of_virtual_inode(v)?))
    }

    /// The handles of the open files in `.fencefs`, each with the thread that opened it.
    pub(super) fn handles_with_opener_threads(&self) -> Vec<(u64, u32)> {
        self.streams.handles_with_opener_threads()
    }

    /// Leaves the waiting reads and writes unanswered, for the next daemon.
    pub(super) fn leave_waiters_to_next_daemon(&self, wait: Duration) {
        self.streams.leave_waiters_to_next_daemon(wait);
    }

    /// Ends the waiting reads and writes, once the mount is gone.
    pub(super) fn end_waiters_at_unmount(&self) {
        self.streams.end_waiters_at_unmount();
    }
}
