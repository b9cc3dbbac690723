//! Refuses the rename of a temporary file that is written in several opens, if fencefs has dropped an earlier part.
//!
//! # A put in several opens (docs/reference/writing.md)
//!
//! A removal, a crash, a stand-in, an eviction or an expiry can take a file with `.tmp` in its name before its
//! rename. An open with O_CREAT then makes an empty file. Unless that open has O_TRUNC, fencefs takes it for the
//! next part of the same put, and the rename of the new file fails. With O_EXCL, that holds only if the lost file
//! had been closed.
//!
//! A file with a hole is also refused if a later open of it has ended with a failed close, or with its daemon.
//!
//! A refused rename fails with ENOENT and deletes the temporary file, so the next put under that name succeeds.
//!
//! The mount remembers the last 65,536 temporary files that no program has renamed or unlinked, or fewer if they
//! are more than 14 directories deep. It has only digests of their paths, in memory, and these follow the rename
//! of a directory. It keeps them through reloads, take-overs and restarts by its supervisor, but not through an
//! unmount, or the death of both the daemon and its supervisor. If a crash interrupts a directory's rename, its puts
//! count under both paths, so one sound put may be refused.

use std::fs::File;

use super::ValuePublisher;
use crate::at_once::require_blocking_allowed;
use crate::error::{Error, Kind, Result};
use crate::fuse::inodes::unfinished::{TempFileDataLoss, UnfinishedPutState};
use crate::fuse::open_files::pending_write::PendingWrite;
use crate::fuse::writes::state::WriteState;
use crate::fuse::writes::{EntryName, OpenFileFlags};
use crate::key::is_temporary_name;
use crate::os::{self, Hole};
use crate::store::NodeId;

impl ValuePublisher {
    fn update_unfinished_put(
        &self,
        at: &EntryName,
        change: impl FnOnce(Option<UnfinishedPutState>) -> Option<UnfinishedPutState>,
    ) {
        if is_temporary_name(&at.name) {
            self.inodes.update_unfinished_put(at, change);
        }
    }

    /// Notes that an open has created a file. If it is a temporary file, its state is tracked until its rename.
    pub(crate) fn note_temp_file_created(&self, at: &EntryName, flags: OpenFileFlags) {
        self.update_unfinished_put(at, |before| Some(UnfinishedPutState::after_create(before, flags.0)));
    }

    /// Notes that a temporary file's close is about to succeed. If it was overwritten, earlier data losses are forgotten.
    pub(crate) fn note_temp_file_closed(&self, writing: &PendingWrite, size_bytes: u64) {
        // Recording the last close in this same update saves most puts a line in the journal that the next daemon reads.
        let has_left = writing.state(WriteState::is_closed_awaiting_rename)
            && writing.try_mark_put_as_no_longer_tracked();
        let change = |put: UnfinishedPutState| {
            let put = if has_left { put.after_writers_last_close() } else { put };
            match (size_bytes, writing.is_for_new_key()) {
                (0, true) => put,
                (_, true) => put.after_successful_close(),
                (_, false) => UnfinishedPutState::WHOLE_AND_CLOSED,
            }
        };
        self.update_unfinished_put(&writing.target_name(), |put| put.map(change));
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
        if let Ok((dir, name)) = self.tree.parent_and_name(id) {
            let reopen =
                |put: Option<_>| Some(put.unwrap_or(UnfinishedPutState::WHOLE_AND_CLOSED).after_reopen());
            self.update_unfinished_put(&EntryName::new(dir, name), reopen);
        }
    }

    /// Applies `change` to the tracked state of a published temporary file, at the close of an edit in place.
    pub(crate) fn note_temp_file_edited_in_place(
        &self,
        id: NodeId,
        change: fn(UnfinishedPutState) -> UnfinishedPutState,
    ) {
        if let Ok((dir, name)) = self.tree.parent_and_name(id) {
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

    /// Deletes the temporary file `at` and fails, if data from an earlier open of it was lost. The caller has locked the
    /// name. `own` is the staged value that the rename would publish.
    pub(crate) fn delete_and_refuse_incomplete_temp_file(
        &self,
        at: &EntryName,
        own: Option<&PendingWrite>,
    ) -> Result<()> {
        let loss = if is_temporary_name(&at.name) {
            self.inodes.data_loss_of_temp_file(at)
        } else {
            TempFileDataLoss::None
        };
        if loss == TempFileDataLoss::None || own.is_some_and(|own| !own.is_for_new_key()) {
            return Ok(());
        }
        require_blocking_allowed("a temporary file that may lack a part")?;
        let published = self.records.child(at.dir, &at.name);
        let Some(id) = own.map(|own| own.node).or(published) else { return Ok(()) };
        let lacks_part = match own {
            _ if self.records.is_directory(id) => false,
            _ if loss == TempFileDataLoss::Certain => true,
            Some(own) => has_hole(own.file.file_after_write_if_may_block()?)?,
            None => {
                self.reader.open_without_hit(id, None)?.map_or(Ok(false), |value| has_hole(&value.file))?
            }
        };
        if !lacks_part {
            return Ok(());
        }
        if published.is_some() {
            self.namespace.unlink(at.dir, &at.name)?;
        }
        self.writes.staged_under_name(at.dir, &*at.name).iter().for_each(|writing| self.discard(writing));
        self.stop_tracking_temp_file(at);
        self.cache.invalidate_listing(at.dir);
        self.cache.invalidate_attributes_and_entry(at.dir, at.name.clone(), id);
        let why = "a temporary file was not renamed, since an earlier part of it was dropped";
        log::info!("{why}");
        Err(Error::new(Kind::NotFound, why))
    }
}

fn has_hole(file: &File) -> Result<bool> {
    let size_bytes = os::stat(file)?.size_bytes;
    Ok(size_bytes > 0 && os::seek_hole(file, Hole::Hole, 0)? < size_bytes)
}
