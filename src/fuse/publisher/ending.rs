//! The end of a write or of an edit in place, once its last handle is gone.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::ValuePublisher;
use crate::error::{Kind, Result};
use crate::fuse::inodes::unfinished::UnfinishedPutState;
use crate::fuse::kernel_cache::StaleEntry;
use crate::fuse::open_files::pending_write::PendingWrite;
use crate::fuse::open_files::table::{Handle, OpenInode};
use crate::fuse::writes::rules;
use crate::fuse::writes::state::{WriteAction, WriteEvent, WriteState};
use crate::os::{self, SetTime};
use crate::store::SetAttr;
use crate::store::Writer;
use crate::store::values::attributes::change::have_same_attributes;

impl ValuePublisher {
    /// Does the work of a RELEASE that ends a write or an edit in place. Errors are logged, since no program can get them.
    pub(crate) fn finish_write_at_release(&self, handle: &Handle, action: WriteAction) -> StaleEntry {
        let Some(writing) = &handle.writing else {
            if let Err(e) =
                self.store.editor.end_edit(handle.open.node, handle.file.file_after_write_blocking())
                && handle.check_not_cancelled_by_removal().is_ok()
            {
                log::warn!("cannot update the record of a value that was edited in place: {e}");
            }
            self.note_temp_file_edited_in_place(
                handle.open.node,
                UnfinishedPutState::after_writers_last_close,
            );
            handle.open.uses.edits.fetch_sub(1, Ordering::Release);
            self.end_inode_open(&handle.open);
            return None;
        };
        let kept = if action == WriteAction::Publish {
            self.discard_empty_overwrite_keeping_inode(handle, writing)
        } else {
            Ok(None)
        };
        if let Ok(Some(made)) = &kept {
            let stale = self.clean_up_after_last_close(made, None, self.publish(made, Writer::Closed));
            self.shared.cache.run_after_entry_invalidated(stale, || ());
        }
        if handle.is_overwriting_through_old_inode() {
            // End the open of the old inode before it loses its key, or the next open by path would be taken for a reopen.
            self.end_inode_open(&handle.open);
        }
        if action == WriteAction::Discard {
            self.discard(writing);
        }
        // For a value that is no longer staged, `publish` only tells the store that the writing has ended.
        let own_inode = (!handle.is_overwriting_through_old_inode()).then_some(&*handle.open);
        self.clean_up_after_last_close(
            writing,
            own_inode,
            kept.and_then(|_| self.publish(writing, Writer::Closed)),
        )
    }

    /// Cleans up after a last close has tried to publish a write. `open` is its inode, if that open is still counted.
    pub(crate) fn clean_up_after_last_close(
        &self,
        writing: &PendingWrite,
        open: Option<&OpenInode>,
        published: Result<StaleEntry>,
    ) -> StaleEntry {
        self.discard(writing);
        if let Err(e) = &published {
            let level = if e.kind() == Kind::Stale { log::Level::Debug } else { log::Level::Warn };
            log::log!(level, "a value was not published at its last close: {e}");
        }
        if writing.is_for_new_key() && !writing.staged.lock().is_published() {
            // The name is missing again, but the kernel still has the entry that the CREATE made.
            let at = writing.target_name();
            self.shared.cache.count_negative_entry(at.dir, &at.name);
        }
        self.closed.forget(writing.node);
        self.note_temp_file_last_close(writing);
        open.inspect(|open| self.end_inode_open(open));
        writing.apply_event(WriteEvent::Closed);
        published.unwrap_or_default()
    }

    /// Whether `writing` is that of a program which has not got the lock of another writer of the inode.
    fn is_locked_and_written_by_another(&self, open: &OpenInode, writing: &PendingWrite) -> Result<bool> {
        let mut writers = self.shared.writes.overwrites_of(open.node, WriteState::uses_old_values_inode);
        writers.extend(open.writing.clone());
        let is_another = |other: &Arc<PendingWrite>| {
            other.node != writing.node && other.state(|write| write.is_staged() && write.is_open())
        };
        Ok(writers.iter().any(is_another) && self.shared.cache.is_locked(open.node)?)
    }

    /// Discards an empty overwrite of an equal empty value and copies only its times, so that the key keeps its inode and
    /// its file locks. If that inode was unlinked meanwhile, the name may be another lock file's, and is left alone.
    /// Any other empty value is discarded if it would take the name from a locked inode that is still being written.
    ///
    /// Returns the write that created the inode, if its killed writer left it staged and it must be published now.
    fn discard_empty_overwrite_keeping_inode(
        &self,
        handle: &Handle,
        writing: &PendingWrite,
    ) -> Result<Option<Arc<PendingWrite>>> {
        if !handle.is_overwriting_through_old_inode()
            || writing.integrity.has_failed()
            || handle.open.span.is_some()
        {
            return Ok(None);
        }
        let new_file = writing.file.file_after_write_blocking();
        let old_file = handle.open.file.file_after_write_blocking();
        let new = os::stat(&**new_file)?;
        let old = os::stat(&**old_file)?;
        let at = writing.target_name();
        if new.size_bytes > 0 {
            return Ok(None);
        }
        let is_equal = (old.size_bytes, old.mode, old.uid, old.gid) == (0, new.mode, new.uid, new.gid)
            && have_same_attributes(new_file, old_file)?;
        let key = self.store.child(at.dir, &at.name);
        // The writer's truncation may apply to a newer value than this inode's.
        let empties_newer_value = key.is_some_and(|key| {
            key != handle.open.node && !writing.state(|w| rules::empty_write_yields_to_value(w, key))
        });
        if !is_equal || empties_newer_value {
            if self.is_locked_and_written_by_another(&handle.open, writing)? {
                writing.staged.lock().discard();
            }
            return Ok(None);
        }
        let times = SetAttr {
            mode: None,
            uid: None,
            gid: None,
            atime: SetTime::At(new.atime),
            mtime: SetTime::At(new.mtime),
        };
        let touched = key
            .filter(|id| *id == handle.open.node)
            .map_or(Ok(()), |id| self.store.attributes.set_attr(id, &times));
        // Discarded here, so that the counter `abandoned` does not include it.
        writing.staged.lock().discard();
        touched.or_else(|e| if e.kind() == Kind::NotFound { Ok(()) } else { Err(e) })?;
        Ok(handle
            .open
            .staged_write()
            .filter(|made| made.apply_event(WriteEvent::Touched) == WriteAction::Publish)
            .cloned())
    }
}
