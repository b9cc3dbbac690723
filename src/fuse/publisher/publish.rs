//! Publishes or discards a staged value: at a rename, at the sync of a new key, or at its last close.

use std::sync::atomic::Ordering;
use std::time::Instant;

use super::ValuePublisher;
use crate::at_once::require_blocking_allowed;
use crate::config::Durability;
use crate::error::{Error, Kind, Result};
use crate::fuse::kernel_cache::StaleEntry;
use crate::fuse::kernel_cache::invalidate::Invalidation;
use crate::fuse::open_files::pending_write::PendingWrite;
use crate::fuse::writes::rules;
use crate::fuse::writes::state::{WriteEvent, WriteState, WrittenInode};
use crate::store::NodeId;
use crate::store::SyncScope;
use crate::store::Writer;

impl ValuePublisher {
    /// Whether every close and every change of a name syncs.
    pub(crate) fn has_fsync_durability(&self) -> bool {
        self.store.settings.durability == Durability::Fsync
    }

    /// Publishes a value. Any error but [`Kind::Busy`] and [`Kind::WouldWait`] discards it. The last close passes
    /// [`Writer::Closed`], which also ends the writing of a value that is published already.
    pub(crate) fn publish(&self, writing: &PendingWrite, writer: Writer) -> Result<StaleEntry> {
        let still_open = writer == Writer::StillOpen;
        let finished = if still_open { Instant::now() } else { writing.finished_at() };
        let is_acknowledged =
            !still_open && writing.closed_at().is_some() && writing.state(WriteState::is_closed_by_opener);
        let fail = |e: Error| {
            if is_acknowledged && writing.is_staged() {
                require_blocking_allowed("deleting an outdated value")?;
                self.drop_outdated_value(writing);
            }
            self.discard_with_error(writing, &e);
            Err(e)
        };
        if let Err(e) = self.check_and_write_out(writing) {
            return fail(e);
        }
        if writing.is_staged() && !writing.integrity.has_failed() {
            self.overtake_earlier_closes(writing, finished)?;
        }
        let mut staged = self.shared.writes.lock_value_once_name_is_free(writing.node, &writing.staged);
        writing.wait_for_acknowledged_writes();
        if !still_open
            && staged.is_staged()
            && (writing.state(WriteState::is_overtaken)
                || self.empty_value_yields_to_newer_data(writing)?
                || self.empty_written_file_in_place(writing)?)
        {
            staged.discard();
        }
        if !staged.is_staged() {
            let ends = !still_open && staged.is_published();
            return if ends {
                self.store.writer.end_edit_of_published(&staged).map(|()| None)
            } else {
                Ok(None)
            };
        }
        let is_created_by_path =
            writing.state(|write| write.inode == WrittenInode::Created { by_key: false });
        staged.is_publication_deferred =
            is_created_by_path && (!still_open || writing.state(WriteState::is_closed_awaiting_rename));
        let still_open =
            still_open && writing.state(|write| write.is_open() || !write.is_closed_awaiting_rename());
        let at = writing.target_name();
        let writer = if still_open { Writer::StillOpen } else { Writer::Closed };
        let published = self.store.writer.publish(&mut staged, writer);
        if published.is_ok() {
            stall!("close.published");
            writing.apply_event(WriteEvent::Committed);
        }
        drop(staged);
        let replaced = match published {
            Ok(replaced) => replaced,
            Err(e) if matches!(e.kind(), Kind::Busy | Kind::WouldWait) => return Err(e),
            // The overwritten key was unlinked and its directory removed. Drop the value, like any unlinked file.
            Err(e) if e.kind() == Kind::NotFound && !writing.is_for_new_key() => {
                self.discard(writing);
                return Ok(None);
            }
            Err(e) => return fail(e),
        };
        self.shared.cache.invalidate_listing(at.dir);
        if self.store.tree.may_any_key_expire() && writing.state(|write| write.is_temporary) {
            // The kernel has cached the temporary file's attributes without regard to the value's time to live.
            self.shared.cache.invalidate_attributes(writing.node);
        }
        // The kernel may have cached the name as the replaced inode, or as missing unless its own CREATE made the entry.
        let created_here = self.shared.opens.open_inode_of(writing.node).is_some() && is_created_by_path;
        let stale = (replaced.is_some() || !created_here).then_some(at);
        if writing.state(|write| write.is_synced)
            && !self.has_fsync_durability()
            && let Err(e) = self.store.attributes.sync_value(
                writing.node,
                writing.file.file_after_write_blocking(),
                SyncScope::All,
            )
        {
            self.shared.cache.run_after_entry_invalidated(stale, || ());
            return Err(e);
        }
        Ok(stale)
    }

    /// Fails for a value that may lack data, and writes one out that its writer has synced.
    pub(super) fn check_and_write_out(&self, writing: &PendingWrite) -> Result<()> {
        if writing.state(WriteState::may_have_lost_mapped_writes) {
            return Err(Error::new(
                Kind::Locked,
                "the file was mapped while another process overwrote it too",
            ));
        }
        if writing.state(|write| write.is_synced && write.is_staged()) {
            writing.wait_for_acknowledged_writes();
            writing.staged.lock().write_out()?;
        }
        Ok(())
    }

    /// Publishes a value outside any request of its writer, so an error is only logged.
    pub(crate) fn publish_logging_errors(&self, writing: &PendingWrite) {
        match self.publish(writing, Writer::StillOpen) {
            Ok(stale) => self.shared.cache.run_after_entry_invalidated(stale, || ()),
            Err(e) => log::info!("a value was not published: {e}"),
        }
    }

    /// Whether an empty value must be dropped because its key has received data since the value was opened.
    fn empty_value_yields_to_newer_data(&self, writing: &PendingWrite) -> Result<bool> {
        let at = writing.target_name();
        let yields = |key: &NodeId| {
            writing.state(|write| rules::empty_write_yields_to_value(write, *key)) && writing.is_empty()
        };
        match self
            .store
            .child(at.dir, &at.name)
            .filter(yields)
            .map_or(Ok(None), |key| self.store.tree.attr(key))
        {
            Err(e) if e.kind() == Kind::NotFound => Ok(false),
            key => Ok(key?.is_some_and(|key| key.attr.size_bytes > 0)),
        }
    }

    /// Empties the old value instead, if the new one is empty and a program still writes the old one in place, as it does
    /// a log. Returns whether it did.
    fn empty_written_file_in_place(&self, writing: &PendingWrite) -> Result<bool> {
        let Some(old) = writing.state(|write| write.inode.overwritten_node()) else { return Ok(false) };
        let at = writing.target_name();
        let is_log = self.shared.opens.open_inode_of(old).is_some_and(|open| open.is_written_in_place())
            && self.store.child(at.dir, &at.name) == Some(old)
            && writing.is_empty()
            && !writing.integrity.has_failed();
        if !is_log {
            return Ok(false);
        }
        require_blocking_allowed("emptying a file")?;
        if let Err(e) = self.store.editor.truncate(old, 0) {
            log::debug!("a file is replaced, since it cannot be emptied: {e}");
            return Ok(false);
        }
        self.shared.cache.invalidate_attributes(old);
        self.shared
            .cache
            .queue_awaited_invalidation(Invalidation::Inode { ino: self.shared.inodes.number(old) });
        Ok(true)
    }

    /// Discards a value that could not be published. Its later writes, syncs and closes get the same error.
    pub(crate) fn discard_with_error(&self, writing: &PendingWrite, cause: &Error) {
        writing.change_unless_published(|staged| staged.is_staged().then(|| staged.doom(cause)));
        self.discard(writing);
    }

    /// Discards a value, unless it is published.
    pub(crate) fn discard(&self, writing: &PendingWrite) {
        if writing.state(WriteState::hides_old_value) {
            let dir = writing.target_name().dir;
            self.store.tree.update_dir_times_for_create(dir);
            self.shared.cache.invalidate_listing(dir);
        }
        let mut staged = writing.staged.lock();
        self.store.counters.abandoned.fetch_add(staged.is_staged().into(), Ordering::Relaxed);
        staged.discard();
        let is_cached = !staged.is_published() && writing.state(|w| w.is_temporary && w.is_staged());
        writing.apply_event(if staged.is_published() { WriteEvent::Committed } else { WriteEvent::Dropped });
        drop(staged);
        if is_cached {
            let at = writing.target_name();
            self.shared.cache.invalidate_attributes_and_entry(at.dir, at.name, writing.node);
        }
    }
}
