//! Serves RENAME. Values that are being written under a name move with it, and are discarded when it is replaced.
//!
//! A file's rename stores both keys in an extended attribute of its record, and copies the value if they do not
//! fit. A directory's rename first counts the entries below it, while the tenant's operations wait, and then moves
//! the records in the background. Until that is done, another directory rename in the tenant waits, and so does a
//! create under the old name.
//!
//! # Renames (docs/reference/files.md)
//!
//! - If another process is overwriting a key during its rename, the new value follows the key to its new name.
//! - `RENAME_EXCHANGE` of an unpublished value fails with EINVAL, and so does `RENAME_WHITEOUT`.
//! - fencefs copies a value whose old and new key together exceed about 3,800 bytes, or whose attributes
//!   leave no room for both.
//!   That rename fails with EBUSY while the file is open for writing, and `RENAME_EXCHANGE` fails with ENAMETOOLONG.
//!   Later edits in place fail with EBUSY while a reader has the old copy open.
//!
//! A directory's rename is atomic, also at a crash.
//! Besides the usual errors, it can fail with these:
//!
//! - ENAMETOOLONG: A key below the directory would become too long.
//! - EDQUOT: A tenant that never evicts has too little quota left for the longer keys.
//! - EXDEV: The two paths together exceed about 3,800 bytes, or a key with
//!   [no usable path](#keys-by-name) is below one of them.

use std::sync::Arc;

use fuser::RenameFlags;

use super::DirectoryEditor;
use crate::at_once::require_blocking_allowed;
use crate::error::{Error, Kind, Result};
use crate::fuse::NodeOrVirtualInode;
use crate::fuse::access::entry::ParentInodeAndName;
use crate::fuse::caller::Caller;
use crate::fuse::kernel_cache::invalidate::Invalidation;
use crate::fuse::open_files::pending_write::PendingWrite;
use crate::fuse::writes::EntryName;
use crate::fuse::writes::rules::{self, StagedFileVisibility};
use crate::fuse::writes::state::{WriteEvent, WriteState};
use crate::os::RenameHow;
use crate::store::Writer;

/// A rename of one name to another.
#[derive(Clone, Copy)]
struct EntryRename<'a> {
    from: &'a EntryName,
    to: &'a EntryName,
    how: RenameHow,
}

impl DirectoryEditor {
    /// Serves RENAME. A staged value that the caller is writing or may read is published under its new name. Returns the
    /// entries that the kernel must forget once it has moved them.
    pub(crate) fn rename(
        &self,
        who: Caller,
        old: &ParentInodeAndName,
        new: &ParentInodeAndName,
        flags: RenameFlags,
    ) -> Result<Vec<Invalidation>> {
        let from = self.access.resolve_name_to_change(who, old)?;
        let to = self.access.resolve_name_to_change(who, new)?;
        let without_copy = |e| {
            self.store.namespace.forbid_copy_of_protected(
                (from.at.dir, &from.at.name),
                (to.at.dir, &to.at.name),
                e,
            )
        };
        self.access.check_rename_through_by_key(&from, &to).map_err(without_copy)?;
        let how = match flags {
            RenameFlags::RENAME_NOREPLACE => RenameHow::NoReplace,
            RenameFlags::RENAME_EXCHANGE => RenameHow::Exchange,
            _ if flags.is_empty() => RenameHow::Replace,
            _ => return Err(Error::new(Kind::Invalid, "these rename flags are not supported")),
        };
        let replaced = self.store.child(to.at.dir, &to.at.name).filter(|_| how == RenameHow::Replace);
        self.rename_entry(who, EntryRename { from: &from.at, to: &to.at, how }).map_err(without_copy)?;
        replaced
            .and_then(|id| self.shared.opens.open_inode_of(id))
            .inspect(|open| self.publisher.journal_inode_gone(open));
        self.publisher.journal_inodes_renamed_to(&to.at);
        if how == RenameHow::Exchange {
            self.publisher.journal_inodes_renamed_to(&from.at);
        }
        self.shared.cache.uncount_negative_entry(to.at.dir, &to.at.name);
        // Invalidate a moved entry if it may be that of a replaced value, or is in `by-key`, where none may be cached.
        let is_stale = [&from, &to].iter().any(|named| {
            named.by_key || self.shared.cache.is_entry_invalidation_queued(named.at.dir, &named.at.name)
        });
        let exchanged =
            matches!(self.shared.inodes.classify_number(old.parent), NodeOrVirtualInode::Virtual(_))
                .then_some(old);
        let moved = exchanged.into_iter().chain([new]).filter(|_| is_stale);
        Ok(moved
            .map(|at| Invalidation::Entry { parent: at.parent, name: at.name.clone(), then: None })
            .collect())
    }

    /// After a RENAME is answered, invalidates the `moved` entries and ends the postponed RELEASE of a temporary file.
    pub(crate) fn finish_rename_after_reply(
        &self,
        moved: Vec<Invalidation>,
        deferred: Option<&PendingWrite>,
    ) {
        moved.into_iter().for_each(|entry| self.shared.cache.queue_awaited_invalidation(entry));
        deferred.inspect(|writing| self.publisher.finish_postponed_release(writing));
    }

    fn rename_entry(&self, who: Caller, change: EntryRename) -> Result<()> {
        let EntryRename { from, to, how } = change;
        let names = [change.from, change.to];
        self.store.namespace.delete_entry_if_expired(to.dir, &to.name)?;
        // This includes writes that a removal has cancelled, so that their writer gets ESTALE.
        let mut staged = self.shared.writes.staged_writes_at(from.dir, Some(&from.name)).into_iter();
        let mut own = staged.rfind(|writing| self.would_rename_publish_write(who, writing, how));
        if own.as_ref().is_some_and(|writing| !writing.state(WriteState::is_closed_awaiting_rename)) {
            require_blocking_allowed("a publication by rename")?;
        }
        stall!("rename.chosen");
        let _names = self.lock_names_and_await_publications(&names, own.as_ref().map(|writing| writing.node));
        let mut source = self.store.child(from.dir, &from.name);
        let target = self.store.child(to.dir, &to.name);
        if source.is_some() {
            // If a removal has cancelled the caller's closed temporary file, the name belongs to the newer value.
            // The timer may have discarded that file by now.
            own.take_if(|own| {
                own.state(|write| write.is_closed_awaiting_rename() || !write.is_open())
                    && own.tenant_epoch.fence.admits(own.tenant_epoch.epoch).is_err()
            });
        }
        if how != RenameHow::Exchange {
            self.refuse_directory_with_staged_values(target)?;
            self.access.check_sticky_for_staged_files(
                who,
                to.dir,
                &self.shared.writes.writes_creating_new_key(to.dir, &*to.name),
            )?;
        }
        let is_directory = source.is_some_and(|id| self.store.node(id).is_directory);
        if how == RenameHow::NoReplace {
            self.view.require_name_free(to)?;
        } else if how == RenameHow::Replace
            && is_directory
            && !self.shared.writes.staged_under_name(to.dir, &*to.name).is_empty()
        {
            return Err(Error::new(Kind::NotDirectory, "somebody is writing a file under that name"));
        }
        self.publisher.delete_and_refuse_incomplete_temp_file(from, own.as_deref())?;
        if how == RenameHow::Exchange {
            self.publisher.delete_and_refuse_incomplete_temp_file(to, None)?;
        }
        if let Some(overwrite) = own.take_if(|writing| !writing.is_for_new_key()) {
            // Publish the caller's overwrite first, since the kernel is about to move the old inode's entry.
            self.shared
                .cache
                .run_after_entry_invalidated(self.publisher.publish(&overwrite, Writer::StillOpen)?, || ());
            source.inspect(|old| self.shared.cache.invalidate_attributes(*old));
            source = self.store.child(from.dir, &from.name);
        }
        let Some(id) = source else {
            return self.publish_staged_under_new_name(who, &own.ok_or_else(Error::no_key)?, change);
        };
        let rename = || {
            self.rename_key(who, change)?;
            step!("rename.unnoted");
            Ok(())
        };
        self.shared.inodes.rename_with_unfinished_puts(id, to, || {
            match target.filter(|_| how == RenameHow::Exchange) {
                Some(other) => self.shared.inodes.rename_with_unfinished_puts(other, from, || {
                    self.shared.inodes.exchange_with_journal([id, other], rename)
                }),
                None => self.shared.inodes.rename_with_journal(id, to, rename),
            }
        })?;
        self.update_pending_writes_after_rename(change);
        if !is_directory {
            self.update_temp_files_after_rename(change);
        }
        // If another process had published a value under the old name, the caller's staged value now replaces it.
        own.map(|writing| self.publisher.publish(&writing, Writer::StillOpen)).transpose()?;
        self.shared.cache.invalidate_listing(from.dir);
        self.shared.cache.invalidate_listing(to.dir);
        step!("rename.answer");
        Ok(())
    }

    fn would_rename_publish_write(&self, who: Caller, writing: &PendingWrite, how: RenameHow) -> bool {
        let Some(old) = writing.state(|write| write.inode.overwritten_node()) else {
            return writing.visibility(who) == StagedFileVisibility::Readable
                || writing.state(WriteState::shows_name_while_held);
        };
        let is_lock_file = writing.is_empty()
            && self.store.tree.attr(old).is_ok_and(|old| old.is_none_or(|old| old.attr.size_bytes == 0));
        let who = writing.callers_relation_to_openers(who);
        how != RenameHow::Exchange
            && writing.state(|write| rules::rename_publishes_overwrite(write, who, is_lock_file))
    }

    fn rename_key(&self, who: Caller, EntryRename { from, to, how }: EntryRename) -> Result<()> {
        let opener = self.shared.opens.processes.opener_for_eviction_order(who);
        let renamed = self.store.namespace.rename((from.dir, &from.name), (to.dir, &to.name), how, opener);
        // `Locked` means an open writer prevents a rename by copying. RELEASE may lag behind close(2), so allow a retry.
        renamed.map(drop).map_err(|e| if e.kind() == Kind::Locked { e.marked_as_retryable() } else { e })
    }

    /// Publishes a value that its writer renames.
    fn publish_staged_under_new_name(
        &self,
        who: Caller,
        writing: &Arc<PendingWrite>,
        change: EntryRename,
    ) -> Result<()> {
        // Check first that no removal has cancelled or blocks the write, so that a refusal leaves everything unchanged.
        drop(writing.tenant_epoch.fence.commit(writing.tenant_epoch.epoch)?);
        if change.how == RenameHow::Exchange {
            return Err(Error::new(Kind::Invalid, "a value that is still being written cannot be exchanged"));
        }
        self.set_name_of_staged_write(writing, change.to)?;
        writing.staged.lock().mark_as_renamed_by(self.shared.opens.processes.opener_for_eviction_order(who));
        // The kernel moves the entry itself, so the stale entry that `publish` returns is ignored.
        match self.publisher.publish(writing, Writer::StillOpen) {
            Ok(_) => {}
            Err(e) if !writing.is_staged() => return Err(e),
            // The request runs again, and must find the value under its old name.
            Err(e) => {
                self.set_name_of_staged_write(writing, change.from)?;
                if self.store.child(change.to.dir, &change.to.name) != Some(writing.node) {
                    return Err(e);
                }
            }
        }
        if self.store.child(change.from.dir, &change.from.name) == Some(writing.node) {
            // Another thread's close has published the value under its old name meanwhile, so rename that key.
            self.rename_key(who, change)?;
        }
        // No key was renamed, so the store has not moved the name's other writers.
        for other in self.shared.writes.staged_under_name(change.from.dir, &*change.from.name) {
            self.store.writer.move_staged_to_entry(&other.staged.lock(), change.to.dir, &change.to.name)?;
        }
        self.update_pending_writes_after_rename(change);
        self.update_temp_files_after_rename(change);
        Ok(())
    }

    fn update_temp_files_after_rename(&self, EntryRename { from, to, how }: EntryRename) {
        if how == RenameHow::Exchange {
            self.publisher.note_temp_name_has_whole_file(from)
        } else {
            self.publisher.stop_tracking_temp_file(from)
        }
        self.publisher.note_temp_name_has_whole_file(to);
    }

    fn set_name_of_staged_write(&self, writing: &PendingWrite, to: &EntryName) -> Result<()> {
        self.store.writer.move_staged_to_entry(&writing.staged.lock(), to.dir, &to.name)?;
        writing.apply_event(WriteEvent::Renamed(to.clone()));
        Ok(())
    }

    /// Notes that the writes for a renamed key have followed it, and discards those for the key that it has replaced.
    fn update_pending_writes_after_rename(&self, EntryRename { from, to, how }: EntryRename) {
        let moved = self.shared.writes.staged_under_name(from.dir, &*from.name);
        for writing in self.shared.writes.staged_under_name(to.dir, &*to.name) {
            if how == RenameHow::Exchange {
                writing.apply_event(WriteEvent::Renamed(from.clone()));
            } else {
                self.publisher.discard(&writing);
            }
        }
        for writing in moved {
            writing.apply_event(WriteEvent::Renamed(to.clone()));
        }
    }
}
