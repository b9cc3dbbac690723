//! SETATTR: length, owner, mode and times.
//!
//! A directory's times are not written at each change, since every create would then cost a second write to
//! the disk.
//!
//! If the caller is writing a staged value under the name that it gives, a change applies to that value. A change of the
//! mode, the owner or the ACL applies to the old value too, because other processes still use it. A concurrent overwrite
//! never undoes a change of the mode, the owner or the extended attributes.
//!
//! # Times (docs/reference/files.md)
//!
//! - A value's `st_ctime` can change at an open for writing, and once more just after the close.
//! - With passthrough, access times follow the mount options of the store's filesystem.
//! - An overwrite also changes the times of the key's directory.
//! - The times that a directory gets from its entries are saved at a clean stop, except those of the mount's root.
//!   After a crash, a directory is at least as new as its newest entry.

use std::sync::Arc;
use std::time::Duration;

use fuser::{Errno, FileHandle, FileType, INodeNo, ReplyAttr, TimeOrNow};

use super::AttributeEditor;
use crate::error::{Error, Kind, Result};
use crate::fuse::access::permissions::{read_acl, write_acl};
use crate::fuse::access::set_id;
use crate::fuse::caller::Caller;
use crate::fuse::node_view::subject::{RequestTargetFile, STORED_ACCESS_ACL_XATTR};
use crate::fuse::open_files::pending_write::PendingWrite;
use crate::fuse::reply::{Answer, AttrWithTtl};
use crate::fuse::scheduler::schedule::SchedulingPlan;
use crate::fuse::{NodeOrVirtualInode, ZERO_TTL};
use crate::os::{self, SetTime, Timespec};
use crate::store::values::attributes::change as attributes;
use crate::store::{NodeId, SetAttr};

/// How long a SETATTR waits for the kernel to forget an entry.
const ENTRY_INVALIDATION_TIMEOUT: Duration = Duration::from_secs(1);

/// A SETATTR that changes no attribute.
pub(super) const EMPTY_SETATTR: SetAttr =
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
        if set.uid == Some(*os::lending::ONLY_IDMAPPED_UID) {
            return reply.error(Errno::EINVAL);
        }
        let id = match self.shared.inodes.classify_number(ino) {
            NodeOrVirtualInode::Node(id) => id,
            // A shell's `> control` truncates the control file first. The file is a stream, so that is ignored.
            NodeOrVirtualInode::Virtual(v) if size.is_some() && v.is_control() => {
                return reply.attr(&ZERO_TTL, &self.virtual_files.virtual_attr(v));
            }
            NodeOrVirtualInode::Virtual(_) => return reply.error(Errno::EPERM),
        };
        let run = move |editor: &Arc<Self>, _: &_| {
            // An mtime in the past may expire the key at once. The call must still succeed, so keep attributes for the
            // reply.
            let before = if set.mtime == SetTime::Keep { None } else { editor.view.attr_of(id, who).ok() };
            size.map_or(Ok(()), |size| editor.resize_and_clear_set_id_bits(who, id, fh, size))?;
            editor.apply_to_current_value_of_key(who, id, |id| {
                editor.set_owner_mode_and_times(who, id, &set)
            })?;
            match (editor.view.attr_of(id, who), before) {
                (Err(e), Some(before)) if matches!(e.kind(), Kind::NotFound | Kind::Stale) => {
                    Ok(before.with_ttl_capped(ZERO_TTL))
                }
                (found, _) => found,
            }
        };
        let answer = move |editor: &Arc<Self>, reply: ReplyAttr, done| {
            let Ok(AttrWithTtl { attr, ttl }) = done else { return reply.answer(done) };
            editor.retrier.end_retry(who);
            let attr = editor.view.attr_keeping_length_of_open_inode(id, attr, size);
            let key = editor.key_with_stale_kernel_entry(id, &set);
            let later = Arc::clone(editor);
            editor.scheduler.run_after_invalidation_or_timeout(
                ENTRY_INVALIDATION_TIMEOUT,
                key.and_then(|key| editor.view.current_or_last_name(key)),
                move || {
                    key.inspect(|key| later.shared.cache.invalidate_attributes(*key));
                    reply.attr(&ttl, &attr);
                },
            );
        };
        // A truncation is slow if it must read the value, to verify it first or to compute the new checksum. It is also
        // slow for a staged value, which may be in the middle of its publication.
        let node = self.store.node(id);
        let reads = || {
            self.store.reader.keeps_checksums()
                || self.store.reader.needs_verification_before_use(id)
                || node.never_evicts
                || node.is_slow_to_delete
        };
        let cuts = size.is_some()
            && (reads() || (fh.is_none() && self.view.staged_write_seen_by_caller(who, id).is_some()));
        let is_slow = cuts || node.is_attached || self.store.reader.is_change_likely_to_block(id);
        // Wait for pending last closes in the directory, since the last close of an overwrite would change its times again.
        let after = if set.mtime == SetTime::Keep {
            Vec::new()
        } else {
            self.scheduler.closing_writes_at_name(who, id, None)
        };
        self.retrier.schedule_on_node(
            self,
            who,
            id,
            SchedulingPlan { after, ..SchedulingPlan::for_change(is_slow) },
            reply,
            run,
            answer,
        );
    }

    /// The key's current node, if the kernel's cached entry may lead to an inode that lacks this attribute change. That is
    /// so if `id` was overwritten, or if a new value's permissions change before its close invalidates the entry.
    fn key_with_stale_kernel_entry(&self, id: NodeId, set: &SetAttr) -> Option<NodeId> {
        self.store.tree.value_that_overwrote(id).or_else(|| {
            let writing = self.shared.opens.open_inode_of(id)?.writing.clone()?;
            let has_replaced = writing.integrity.is_published() && !writing.is_for_new_key();
            let sets_permissions = set.mode.or(set.uid).or(set.gid).is_some();
            (sets_permissions && has_replaced && self.store.node(id).is_named).then_some(id)
        })
    }

    /// Sets the length of a file, and clears its set-id bits unless the caller is root.
    pub(crate) fn resize_and_clear_set_id_bits(
        &self,
        who: Caller,
        id: NodeId,
        fh: Option<FileHandle>,
        size: u64,
    ) -> Result<()> {
        self.resize(who, id, fh, size)?;
        if who.uid == 0 {
            return Ok(());
        }
        let attr = self.view.attr_of(id, who)?.attr;
        let left = set_id::mode_after_write(who, attr.perm.into(), attr.gid);
        let mode = Some(left).filter(|left| *left != u32::from(attr.perm));
        self.set_owner_mode_and_times(who, id, &SetAttr { mode, ..EMPTY_SETATTR })
    }

    fn resize(&self, who: Caller, id: NodeId, fh: Option<FileHandle>, size: u64) -> Result<()> {
        let resize = |writing: &PendingWrite| {
            let resized = self.store.allocator.truncate_and_adjust_space_grant(
                writing.node,
                writing.file.file_after_write_blocking(),
                size,
                || writing.truncate(size),
            );
            resized.inspect_err(|e| writing.integrity.note_growth_refused(e))
        };
        if let Some(handle) = fh.and_then(|fh| self.shared.opens.handle(fh.0)) {
            handle.check_not_cancelled_by_removal()?;
            handle.refuse_growth_for_map(size)?;
            let file = handle.file_to_change()?;
            let in_place = || self.store.editor.truncate_in_place(id, file, size);
            return handle.writing.as_deref().map_or_else(in_place, resize);
        }
        self.shared.opens.open_inode_of(id).inspect(|open| open.note_in_place_edit());
        match self.view.target_file_to_change(who, id)? {
            // The resize must not overlap a publication, which records the length: no later close would correct it.
            RequestTargetFile::Staged(writing) => writing
                .change_unless_published(|_| resize(&writing))
                .unwrap_or_else(|| self.store.editor.truncate(writing.node, size)),
            RequestTargetFile::Unlinked(file) => {
                self.store.editor.flag_unlinked_value_as_edited(&file)?;
                os::truncate(&os::reopen_to_write(&file)?, size)
            }
            RequestTargetFile::Key => {
                if let Some(open) = self.shared.opens.open_inode_of(id).filter(|open| open.span.is_none())
                    && let Some(record) = self.store.attributes.open_record_for_attributes(id)?
                {
                    open.require_same_record_file(&record)?;
                }
                self.store.editor.truncate(id, size)
            }
        }
    }

    /// Sets owner, mode and times, and brings the ACL in line with the mode.
    pub(super) fn set_owner_mode_and_times(&self, who: Caller, id: NodeId, set: &SetAttr) -> Result<()> {
        let changes_owner = set.uid.or(set.gid).is_some();
        let mut set = *set;
        let only_times = set.mode.is_none() && !changes_owner;
        if only_times && (set.atime, set.mtime) == (SetTime::Keep, SetTime::Keep) {
            return Ok(());
        }
        let subject = self.view.target_file_to_change(who, id)?;
        let staged = match &subject {
            RequestTargetFile::Staged(writing) if !writing.integrity.is_published() => {
                Some(Arc::clone(writing))
            }
            _ => None,
        };
        self.access.downgrade_group_setting_for_setattr(id, &set)?;
        if who.uid != 0 && set.mode.is_none() && changes_owner {
            // The daemon's chown as root may keep set-group-id, so clear it if the caller is not in the group.
            let attr = self.view.attr_of(id, who)?.attr;
            let mode = u32::from(attr.perm);
            let is_taken = attr.kind == FileType::RegularFile
                && set_id::mode_after_acl_change(who, mode, attr.gid) != mode;
            set.mode = is_taken.then(|| set_id::mode_after_write(who, mode, attr.gid));
        }
        match subject.into_staged_or_unlinked_file() {
            Some(file) => attributes::apply(&*file, &set)?,
            None if only_times => self.store.attributes.set_attr(id, &set)?,
            None => self.store.attributes.set_permissions_for_client(id, &set)?,
        }
        if only_times && set.atime != SetTime::Keep {
            // Clients touch a key to keep it from eviction. A truncation sets only the modification time.
            self.store
                .hits
                .record_use_without_hit(id, self.shared.opens.processes.opener_for_eviction_order(who));
        }
        if let Some(mode) = set.mode.filter(|_| self.store.disk.has_acls()) {
            self.update_acl_to_match_mode(who, id, mode)?;
        }
        if only_times {
            return Ok(());
        }
        stall!("setattr.share");
        self.copy_permissions_to_same_named_files(who, id)?;
        // A value that was published meanwhile may have inherited the old permissions.
        if staged.is_some_and(|writing| writing.integrity.is_published()) {
            Err(Error::retryable_after_lost_race())
        } else {
            Ok(())
        }
    }

    fn update_acl_to_match_mode(&self, who: Caller, id: NodeId, mode: u32) -> Result<()> {
        let change = |file: &std::fs::File| {
            let acl = read_acl(file, STORED_ACCESS_ACL_XATTR)?.map(|acl| acl.with_mode(mode));
            write_acl(file, STORED_ACCESS_ACL_XATTR, acl.as_ref())
        };
        let key = self.view.current_node_after_overwrites(who, id);
        match self.view.target_file_for_caller(who, key).into_staged_or_unlinked_file() {
            Some(file) => change(&file),
            None if self.is_root_or_tenant_dir(key) || self.store.node(key).is_implied_directory => Ok(()),
            None => match self.store.attributes.change_record_and_update_usage(key, change) {
                Err(_) if self.view.current_node_after_overwrites(who, id) != key => {
                    Err(Error::retryable_after_lost_race())
                }
                changed => changed,
            },
        }
    }
}

pub(crate) fn convert_fuse_time(t: Option<TimeOrNow>) -> SetTime {
    match t {
        None => SetTime::Keep,
        Some(TimeOrNow::Now) => SetTime::Now,
        Some(TimeOrNow::SpecificTime(t)) => SetTime::At(Timespec::from_system_time(t)),
    }
}
