//! Refuses the rename of a temporary file that is written in several opens, if fencefs has dropped an earlier part.
//!
//! The mount lists each file with `.tmp` in its name until a program renames or unlinks it. The list has only digests of
//! paths, and these follow the rename of a directory. It lasts until the host restarts, also through an unmount. If a crash
//! interrupts a directory's rename, its puts count under both paths, so one sound put may be refused. An unlisted file is
//! refused if it is opened or renamed in the ten minutes after a crash.
//!
//! The list holds 65,536 files, or fewer if they are more than 14 directories deep. Only the tenant that has most of them
//! loses any. Once the list is half full, it forgets that tenant's files which nobody has opened or closed for ten minutes.
//! If it overflows nevertheless, then for ten minutes every name of that tenant counts as listed.
//!
//! # A put in several opens (docs/reference/writing.md)
//!
//! In an atomic tenant, the rename of a file with `.tmp` in its name fails with ENOENT if an earlier part
//! of the file may be lost.
//! That can follow a removal, a crash, a stand-in, an eviction, an expiry or a failed close.
//! Write the put again, and begin with O_TRUNC, which discards the earlier parts.
//!
//! - The refused file is normally deleted.
//!   It may stay if it is pinned, if its tenant never evicts, or soon after a crash.
//! - A writer that outlives a crash which ended the mount must start its put anew, since fencefs may not notice that loss.
//! - fencefs keeps a list of up to 65,536 unfinished puts.
//!   Once that is half full, fencefs can forget a put that has paused for ten minutes, and once it is
//!   full, refuse a sound one.

use super::ValuePublisher;
use crate::at_once::require_blocking_allowed;
use crate::error::{Error, Kind, Result};
use crate::fuse::inodes::unfinished::{LONGEST_PAUSE, UnfinishedPutState};
use crate::fuse::open_files::pending_write::PendingWrite;
use crate::fuse::writes::state::WriteState;
use crate::fuse::writes::{EntryName, OpenFileFlags};
use crate::key::is_temporary_name;
use crate::store::NodeId;

impl ValuePublisher {
    fn is_tracked(&self, at: &EntryName) -> bool {
        is_temporary_name(&at.name) && !self.store.node(at.dir).is_plain
    }

    /// The state of a temporary file that is not listed. Only a crash can have cost the list a put that is under way.
    fn state_if_unlisted(&self) -> UnfinishedPutState {
        match self.store.run_state.started_after_crash()
            && self.store.run_state.time_since_store_ready() < LONGEST_PAUSE
        {
            true => UnfinishedPutState::UNKNOWN,
            false => UnfinishedPutState::WHOLE_AND_CLOSED,
        }
    }

    fn update_unfinished_put(
        &self,
        at: &EntryName,
        change: impl FnOnce(Option<UnfinishedPutState>) -> Option<UnfinishedPutState>,
    ) {
        if self.is_tracked(at) {
            self.shared.inodes.update_unfinished_put(at, change);
        }
    }

    /// Notes that an open has created a file. If it is a temporary file, its state is tracked until its rename.
    pub(crate) fn note_temp_file_created(&self, at: &EntryName, flags: OpenFileFlags) {
        self.update_unfinished_put(at, |before| {
            // With O_TRUNC, the writer discards the earlier parts anyway.
            Some(UnfinishedPutState::after_create(before.filter(|_| !flags.truncates())))
        });
    }

    /// Notes that mknod(2) has created a file.
    pub(crate) fn note_temp_file_created_without_open(&self, at: &EntryName) {
        self.update_unfinished_put(at, |before| {
            Some(UnfinishedPutState::after_create(before).after_writers_last_close())
        });
    }

    /// Notes that a temporary file's close is about to succeed. If it was overwritten, earlier data losses are forgotten.
    pub(crate) fn note_temp_file_closed(&self, writing: &PendingWrite) {
        if !writing.is_for_new_key() {
            self.note_temp_name_has_whole_file(&writing.target_name());
        } else if writing.state(WriteState::is_closed_awaiting_rename) {
            self.note_temp_file_last_close(writing);
        }
    }

    /// Notes the last close of a newly created temporary file, so that it no longer counts as having a writer.
    pub(super) fn note_temp_file_last_close(&self, writing: &PendingWrite) {
        if writing.is_for_new_key() && writing.try_mark_put_as_no_longer_tracked() {
            self.update_unfinished_put(&writing.target_name(), |put| {
                put.map(UnfinishedPutState::after_writers_last_close)
            });
        }
    }

    /// Notes an open that edits a published temporary file, which an earlier mount may have left.
    pub(crate) fn note_temp_file_reopened(&self, id: NodeId) {
        if let Ok((dir, name)) = self.store.tree.parent_and_name(id) {
            let reopen = |put: Option<_>| Some(put.unwrap_or(self.state_if_unlisted()).after_reopen());
            self.update_unfinished_put(&EntryName::new(dir, name), reopen);
        }
    }

    /// Applies `change` to the tracked state of a published temporary file, at the close of an edit in place.
    pub(crate) fn note_temp_file_edited_in_place(
        &self,
        id: NodeId,
        change: fn(UnfinishedPutState) -> UnfinishedPutState,
    ) {
        if let Ok((dir, name)) = self.store.tree.parent_and_name(id) {
            self.update_unfinished_put(&EntryName::new(dir, name), |put| put.map(change));
        }
    }

    /// Notes that a rename or a link has given a file this name. If the name is a temporary one, the file counts as whole.
    pub(crate) fn note_temp_name_has_whole_file(&self, to: &EntryName) {
        self.update_unfinished_put(to, |_| Some(UnfinishedPutState::WHOLE_AND_CLOSED));
    }

    /// Stops tracking the temporary file of this name, because a program has renamed or unlinked it.
    pub(crate) fn stop_tracking_temp_file(&self, at: &EntryName) {
        self.update_unfinished_put(at, |_| None);
    }

    /// Deletes the temporary file `at` and fails, if it may lack the data of an earlier open. The caller has locked the
    /// name. `own` is the staged value that the rename would publish.
    pub(crate) fn delete_and_refuse_incomplete_temp_file(
        &self,
        at: &EntryName,
        own: Option<&PendingWrite>,
    ) -> Result<()> {
        let is_overwrite = own.is_some_and(|own| !own.is_for_new_key());
        if is_overwrite || !self.is_tracked(at) {
            return Ok(());
        }
        let put = self.shared.inodes.unfinished_put(at);
        if !put.unwrap_or(self.state_if_unlisted()).may_lack_part {
            return Ok(());
        }
        require_blocking_allowed("a temporary file that may lack a part")?;
        let published = self.store.child(at.dir, &at.name);
        let mut files = own.map(|own| own.node).into_iter().chain(published);
        let Some(id) = files.find(|id| self.store.node(*id).is_regular_file) else { return Ok(()) };
        let why = "a temporary file was not renamed, since an earlier part of it may have been dropped";
        log::info!("{why}");
        if put.is_none() || self.store.node(id).must_last() {
            return Err(Error::new(Kind::NotFound, why));
        }
        stall!("rename.refused");
        // The timer may have published `own` meanwhile, so the name is looked up again.
        self.shared
            .writes
            .staged_under_name(at.dir, &*at.name)
            .iter()
            .for_each(|writing| self.discard(writing));
        if self.store.child(at.dir, &at.name).is_some() {
            self.store.namespace.unlink(at.dir, &at.name)?;
        }
        self.stop_tracking_temp_file(at);
        self.shared.cache.invalidate_listing(at.dir);
        self.shared.cache.invalidate_attributes_and_entry(at.dir, at.name.clone(), id);
        Err(Error::new(Kind::NotFound, why))
    }
}
