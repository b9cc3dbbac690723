//! SETATTR: length, owner, mode and times.
//!
//! A directory's times are not written at each change, since every create would then cost a second write to
//! the disk.
//!
//! # Length, owner, mode and times (docs/reference/files.md)
//!
//! Opening a value for an in-place edit and writing nothing changes only `st_ctime`. An open with
//! O_RDONLY|O_TRUNC empties the value in place.
//!
//! truncate, utimens, chmod, chown and setxattr take effect immediately. If the calling process is writing a
//! staged value under the name that it gives, these calls apply to the staged value. A change of the mode,
//! the owner or the ACL then applies to the old value too, because other processes still use the old value.
//!
//! An overwrite that runs at the same time never undoes a change of the mode, the owner or the extended
//! attributes.
//!
//! - A directory's timestamps also change when a key in the directory is overwritten. After a crash of the
//!   daemon, they can go back to earlier values.
//! - The daemon finishes a value just after close(2) has returned. That can move the value's `st_ctime` once
//!   more, and for an empty overwrite also the times of its directory. It undoes no time that was set.
//! - With passthrough, access times are updated according to the mount options of the store's filesystem.
//! - The times of directories are kept in memory, and saved at a clean stop, except those of the mount's root.

use std::sync::Arc;
use std::time::Duration;

use fuser::{Errno, FileHandle, FileType, INodeNo, ReplyAttr, TimeOrNow};

use super::AttributeEditor;
use crate::error::{Error, Kind, Result};
use crate::fuse::access::permissions::{read_acl, write_acl};
use crate::fuse::access::set_id;
use crate::fuse::caller::Caller;
use crate::fuse::node_view::subject::{KEPT_ACCESS, Subject};
use crate::fuse::open_files::pending_write::PendingWrite;
use crate::fuse::reply::{Answer, TimedAttr};
use crate::fuse::scheduler::schedule::Plan;
use crate::fuse::{Inode, NO_CACHE};
use crate::os::{self, SetTime, Timespec};
use crate::store::attributes::change as attributes;
use crate::store::{NodeId, SetAttr};

/// How long a SETATTR waits for the kernel to forget an entry.
const FORGET_WAIT: Duration = Duration::from_secs(1);

/// A SETATTR that changes no attribute.
pub(super) const UNCHANGED: SetAttr =
    SetAttr { mode: None, uid: None, gid: None, atime: SetTime::Keep, mtime: SetTime::Keep };

impl AttributeEditor {
    /// SETATTR: length first, then owner, mode and times.
    pub(crate) fn setattr(
        self: &Arc<Self>,
        who: Caller,
        ino: INodeNo,
        fh: Option<FileHandle>,
        size: Option<u64>,
        set: SetAttr,
        reply: ReplyAttr,
    ) {
        if set.uid == Some(*os::lending::MAPPED_ID) {
            return reply.error(Errno::EINVAL);
        }
        let id = match self.inodes.inode(ino) {
            Inode::Node(id) => id,
            // A shell's `> control` truncates the control file first. The file is a stream, so that is ignored.
            Inode::Virtual(v) if size.is_some() && v.is_control() => {
                return reply.attr(&NO_CACHE, &self.virtual_files.virtual_attr(v));
            }
            Inode::Virtual(_) => return reply.error(Errno::EPERM),
        };
        let run = move |editor: &Arc<Self>, _: &_| {
            // An mtime in the past may expire the key at once. The call must still succeed, so keep attributes to reply
            // with.
            let before = if set.mtime == SetTime::Keep { None } else { editor.view.attr_of(id, who).ok() };
            size.map_or(Ok(()), |size| editor.set_size(who, id, fh, size))?;
            editor.change_key(who, id, |id| editor.set_attributes(who, id, &set))?;
            match (editor.view.attr_of(id, who), before) {
                (Err(e), Some(before)) if matches!(e.kind(), Kind::NotFound | Kind::Stale) => {
                    Ok(before.at_most(NO_CACHE))
                }
                (found, _) => found,
            }
        };
        let answer = move |editor: &Arc<Self>, reply: ReplyAttr, done| {
            let Ok(TimedAttr { attr, ttl }) = done else { return reply.answer(done) };
            editor.tickets.end_retry(who);
            let attr = editor.view.attr_with_length_in_use(id, attr, size.is_some());
            let key = editor.key_with_outdated_entry(id, &set);
            let later = Arc::clone(editor);
            editor.scheduler.after_forgetting_or(
                FORGET_WAIT,
                key.and_then(|key| editor.view.last_name(key)),
                move || {
                    key.inspect(|key| later.cache.forget_attributes(*key));
                    reply.attr(&ttl, &attr);
                },
            );
        };
        // A truncation is slow if it must read the value, to verify it first or to compute the new checksum. It is also
        // slow for a staged value, which may be in the middle of its publication.
        let reads = || {
            self.reader.keeps_checksums()
                || self.reader.verifies_first(id)
                || self.capacity.needs_grant(id)
                || self.reader.is_large(id)
        };
        let cuts = size.is_some() && (reads() || (fh.is_none() && self.view.unpublished(who, id).is_some()));
        let is_slow = cuts || self.records.is_attached(id) || self.reader.is_cold(id);
        // Wait for pending last closes in the directory, since the last close of an overwrite would change its times again.
        let after = if set.mtime == SetTime::Keep { Vec::new() } else { self.scheduler.closing_at(id, None) };
        self.scheduler.schedule_on_node(
            self,
            who,
            id,
            Plan { after, ..Plan::change(is_slow) },
            reply,
            run,
            answer,
        );
    }

    /// The key of a changed inode, if the kernel's entry for it may lead to another inode that lacks the change. That is so if the inode
    /// was overwritten. It is also so for the permissions of a new value, until its close has invalidated the old value's entry.
    fn key_with_outdated_entry(&self, id: NodeId, set: &SetAttr) -> Option<NodeId> {
        self.tree.overwritten_by(id).or_else(|| {
            let writing = self.opens.node(id)?.writing.clone()?;
            let has_replaced = writing.integrity.is_published() && !writing.is_created();
            let sets_permissions = set.mode.or(set.uid).or(set.gid).is_some();
            (sets_permissions && has_replaced && self.tree.is_named(id)).then_some(id)
        })
    }

    /// Sets the length of a file, and clears its set-id bits unless the caller is root.
    pub(crate) fn set_size(&self, who: Caller, id: NodeId, fh: Option<FileHandle>, size: u64) -> Result<()> {
        self.resize(who, id, fh, size)?;
        if who.uid == 0 {
            return Ok(());
        }
        let attr = self.view.attr_of(id, who)?.attr;
        let left = set_id::mode_after_write(who, attr.perm.into(), attr.gid);
        let mode = Some(left).filter(|left| *left != u32::from(attr.perm));
        self.set_attributes(who, id, &SetAttr { mode, ..UNCHANGED })
    }

    fn resize(&self, who: Caller, id: NodeId, fh: Option<FileHandle>, size: u64) -> Result<()> {
        let resize = |writing: &PendingWrite| {
            let resized =
                self.capacity.resize(writing.node, writing.file.awaited(), size, || writing.truncate(size));
            resized.inspect_err(|e| writing.integrity.note_refusal(e))
        };
        if let Some(handle) = fh.and_then(|fh| self.opens.handle(fh.0)) {
            handle.admitted()?;
            let file = handle.file_to_change()?;
            let in_place = || self.capacity.resize(id, file, size, || os::truncate(&**file, size));
            return handle.writing.as_deref().map_or_else(in_place, resize);
        }
        self.opens.node(id).inspect(|open| open.note_edit());
        match self.view.subject_to_change(who, id)? {
            // Publishing records the length, and no close follows to correct it. So the two must not overlap.
            Subject::Staged(writing) => writing
                .unless_published(|_| resize(&writing))
                .unwrap_or_else(|| self.editor.truncate(writing.node, size)),
            Subject::Unlinked(file) => {
                self.editor.flag_nameless(&file)?;
                os::truncate(&os::reopen_to_write(&file)?, size)
            }
            Subject::Key => {
                if let Some(open) = self.opens.node(id).filter(|open| open.span.is_none())
                    && let Some(record) = self.attributes.attribute_file(id)?
                {
                    open.check_record(&record)?;
                }
                self.editor.truncate(id, size)
            }
        }
    }

    /// Sets owner, mode and times, and brings the ACL in line with the mode.
    pub(super) fn set_attributes(&self, who: Caller, id: NodeId, set: &SetAttr) -> Result<()> {
        let changes_owner = set.uid.or(set.gid).is_some();
        let mut set = *set;
        let only_times = set.mode.is_none() && !changes_owner;
        if only_times && (set.atime, set.mtime) == (SetTime::Keep, SetTime::Keep) {
            return Ok(());
        }
        let subject = self.view.subject_to_change(who, id)?;
        let staged = match &subject {
            Subject::Staged(writing) if !writing.integrity.is_published() => Some(Arc::clone(writing)),
            _ => None,
        };
        self.access.note_closing_directory(id, &set)?;
        if who.uid != 0 && set.mode.is_none() && changes_owner {
            // The disk clears set-id bits by root's rules. Set-group-id must also go if the caller is not in the group.
            let attr = self.view.attr_of(id, who)?.attr;
            let mode = u32::from(attr.perm);
            let is_taken = attr.kind == FileType::RegularFile
                && set_id::mode_after_acl_change(who, mode, attr.gid) != mode;
            set.mode = is_taken.then(|| set_id::mode_after_write(who, mode, attr.gid));
        }
        subject
            .file()
            .map_or_else(|| self.attributes.set_attr(id, &set), |file| attributes::apply(&*file, &set))?;
        if only_times && set.atime != SetTime::Keep {
            // Clients touch a key to keep it from eviction. A truncation sets only the modification time.
            self.hits.mark_used(id, self.opens.processes.opener(who));
        }
        if let Some(mode) = set.mode.filter(|_| self.disk.has_acls()) {
            self.set_mode_of_acl(who, id, mode)?;
        }
        if only_times {
            return Ok(());
        }
        stall!("setattr.share");
        self.share_permissions(who, id)?;
        // A value that was published meanwhile may have inherited the old permissions.
        if staged.is_some_and(|writing| writing.integrity.is_published()) {
            Err(Error::raced())
        } else {
            Ok(())
        }
    }

    fn set_mode_of_acl(&self, who: Caller, id: NodeId, mode: u32) -> Result<()> {
        let change = |file: &std::fs::File| {
            let acl = read_acl(file, KEPT_ACCESS)?.map(|acl| acl.with_mode(mode));
            write_acl(file, KEPT_ACCESS, acl.as_ref())
        };
        let key = self.view.key_of(who, id);
        match self.view.subject(who, key).file() {
            Some(file) => change(&file),
            None if self.is_root_or_tenant_dir(key) || self.records.is_implied(key) => Ok(()),
            None => match self.attributes.change_attributes(key, change) {
                Err(_) if self.view.key_of(who, id) != key => Err(Error::raced()),
                changed => changed,
            },
        }
    }
}

pub(crate) fn set_time(t: Option<TimeOrNow>) -> SetTime {
    match t {
        None => SetTime::Keep,
        Some(TimeOrNow::Now) => SetTime::Now,
        Some(TimeOrNow::SpecificTime(t)) => SetTime::At(Timespec::from_system_time(t)),
    }
}
