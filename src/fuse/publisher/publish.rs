//! Publishes or discards a staged value, at a rename, at the sync of a new key, or at the close that `writes::state` picks.

use std::sync::atomic::Ordering;

use super::ValuePublisher;
use crate::config::Durability;
use crate::error::{Error, Kind, Result};
use crate::fuse::kernel_cache::StaleEntry;
use crate::fuse::open_files::pending_write::PendingWrite;
use crate::fuse::writes::rules;
use crate::fuse::writes::state::{Event, InodeUse, Write};
use crate::store::NodeId;

impl ValuePublisher {
    /// Whether every close and every change of a name syncs.
    pub(crate) fn always_syncs(&self) -> bool {
        self.store_settings.durability == Durability::Fsync
    }

    /// Publishes a value. Any error but [`Kind::Busy`] and [`Kind::WouldWait`] discards it. The last close passes `false`
    /// for `still_open`, which also ends the writing of a value that is published already.
    pub(crate) fn publish(&self, writing: &PendingWrite, still_open: bool) -> Result<StaleEntry> {
        if writing.state(Write::may_have_lost_pages) {
            let e = Error::new(Kind::Locked, "the file was mapped while another process overwrote it too");
            return Err(e).inspect_err(|e| self.fail(writing, e));
        }
        if writing.state(|write| write.is_synced && write.is_staged()) {
            writing.await_write();
            let written_out = writing.staged.lock().write_out();
            written_out.inspect_err(|e| self.fail(writing, e))?;
        }
        let mut staged = self.writes.lock_to_publish(writing.node, &writing.staged);
        writing.await_write();
        if !still_open && staged.is_staged() && self.yields_to_key(writing)? {
            staged.discard();
        }
        if !staged.is_staged() {
            let ends = !still_open && staged.is_published();
            return if ends { self.writer.end_writing(&staged).map(|()| None) } else { Ok(None) };
        }
        let is_created_by_path = writing.state(|write| write.inode == InodeUse::Created { by_key: false });
        staged.is_publication_deferred =
            is_created_by_path && (!still_open || writing.state(Write::is_deferred));
        let still_open = still_open && writing.state(|write| write.is_open() || !write.is_deferred());
        let at = writing.place();
        let published = self.writer.publish(&mut staged, still_open);
        if published.is_ok() {
            stall!("close.published");
            writing.step(Event::Committed);
        }
        drop(staged);
        let replaced = match published {
            Ok(replaced) => replaced,
            Err(e) if matches!(e.kind(), Kind::Busy | Kind::WouldWait) => return Err(e),
            // The overwritten key was unlinked and its directory removed. Drop the value, like any unlinked file.
            Err(e) if e.kind() == Kind::NotFound && !writing.is_created() => {
                self.discard(writing);
                return Ok(None);
            }
            Err(e) => return Err(e).inspect_err(|e| self.fail(writing, e)),
        };
        self.cache.listing_changed(at.dir);
        if self.tree.has_expiry() && writing.state(|write| write.is_temporary) {
            // The kernel has cached the temporary file's attributes without regard to the value's time to live.
            self.cache.forget_attributes(writing.node);
        }
        // The kernel may have cached the name as the replaced inode, or as missing unless its own CREATE made the entry.
        let created_here = self.opens.node(writing.node).is_some() && is_created_by_path;
        let stale = (replaced.is_some() || !created_here).then_some(at);
        if writing.state(|write| write.is_synced)
            && !self.always_syncs()
            && let Err(e) = self.attributes.sync_value(writing.node, writing.file.awaited(), false)
        {
            self.cache.after_forgetting(stale, || ());
            return Err(e);
        }
        Ok(stale)
    }

    /// Publishes a value outside any request of its writer, so an error is only logged.
    pub(crate) fn publish_logging_errors(&self, writing: &PendingWrite) {
        match self.publish(writing, true) {
            Ok(stale) => self.cache.after_forgetting(stale, || ()),
            Err(e) => log::info!("a value was not published: {e}"),
        }
    }

    /// Whether an empty value must be dropped because its key has received data since the value was opened.
    fn yields_to_key(&self, writing: &PendingWrite) -> Result<bool> {
        let at = writing.place();
        let yields =
            |key: &NodeId| writing.state(|write| rules::empty_yields_to(write, *key)) && writing.is_empty();
        match self.records.child(at.dir, &at.name).filter(yields).map_or(Ok(None), |key| self.tree.attr(key))
        {
            Err(e) if e.kind() == Kind::NotFound => Ok(false),
            key => Ok(key?.is_some_and(|key| key.attr.size_bytes > 0)),
        }
    }

    /// Discards a value that could not be published. Its later writes, syncs and closes get the same error.
    pub(crate) fn fail(&self, writing: &PendingWrite, cause: &Error) {
        writing.unless_published(|staged| staged.is_staged().then(|| staged.doom(cause)));
        self.discard(writing);
    }

    /// Discards a value, unless it is published.
    pub(crate) fn discard(&self, writing: &PendingWrite) {
        let mut staged = writing.staged.lock();
        self.counters.get().abandoned.fetch_add(staged.is_staged().into(), Ordering::Relaxed);
        staged.discard();
        let is_cached = !staged.is_published() && writing.state(|w| w.is_temporary && w.is_staged());
        writing.step(if staged.is_published() { Event::Committed } else { Event::Dropped });
        drop(staged);
        if is_cached {
            let at = writing.place();
            self.cache.forget_entry(at.dir, at.name, writing.node);
        }
    }
}
