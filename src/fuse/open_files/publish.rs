//! Close-to-open: when a value that is being written becomes the value of its key.
//!
//! It is published when the process that opened it closes it (FLUSH from that process, if it holds anything: a shell
//! redirect sends an empty one before its first write), when it is renamed, when it is synced and its key is new (FSYNC), else
//! at the last close (RELEASE).
//!
//! A writer that is ended by a signal takes away what was its alone: its unfinished value is given up at the last close, unless
//! somebody else has opened it as the file that is there, or has written to it since. The files of a database are never given up.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::pending_write::PendingWrite;
use crate::config::{Durability, limits};
use crate::error::{Error, Kind, Result};
use crate::fuse::Fs;
use crate::fuse::kernel_cache::Stale;
use crate::os::{self, Attr, process};
use crate::store::writing::attributes;

impl Fs {
    /// What a FLUSH by thread `tid` does to a value being written, which had `size_bytes` when the request came.
    pub(super) fn flush_writing(
        &self,
        writing: &Arc<PendingWrite>,
        tid: u32,
        size_bytes: u64,
    ) -> Result<Stale> {
        if !writing.is_unsettled() {
            writing.staged.lock().is_whole()?;
            // What was written since the publication went in place, and a close makes it as durable.
            if self.store.settings().durability == Durability::Fsync {
                os::sync_file(&*writing.file)?;
            }
            // The sync that published it may not have waited for the kernel.
            let (parent, name) = writing.place.lock().clone();
            return Ok(self.cache.is_stale(parent, &name).then_some((parent, name)));
        }
        if let process::ThreadExit::Killed { signal, program } = process::fate(tid)
            && !writing.ends_well(signal, &program)
        {
            if writing.outlasts(tid) {
                return self.publish(writing, true);
            }
            writing.forsake();
            return Ok(None);
        }
        if !writing.opened_by(tid) {
            writing.end_by_heir(tid);
            return Ok(None);
        }
        writing.end_by_opener();
        if size_bytes == 0 && writing.is_empty() && !writing.staged.lock().has_missed_anything() {
            writing.note_empty_close(tid);
            return Ok(None);
        }
        self.publish(writing, true)
    }

    /// Publishes a value. Whatever goes wrong is the close's error, and the value is given up; but for a fence that is
    /// held for a moment, which leaves all as it was. The last close is not `still_open`: it ends the writing of what an earlier
    /// one, a rename or a sync has published.
    pub(in crate::fuse) fn publish(&self, writing: &Arc<PendingWrite>, still_open: bool) -> Result<Stale> {
        if writing.is_synced() && writing.is_unsettled() {
            let written_out = writing.staged.lock().write_out();
            written_out.inspect_err(|e| self.fail(writing, e))?;
        }
        let ((parent, name), published) = {
            let mut staged = self.names.lock_to_publish(writing);
            if !staged.is_staged() {
                let ends = !still_open && staged.is_published();
                return if ends { self.store.end_writing(&staged).map(|()| None) } else { Ok(None) };
            }
            let place = writing.place.lock().clone();
            (place, self.store.publish(&mut staged, still_open))
        };
        let replaced = match published {
            Ok(replaced) => replaced,
            // Nothing has happened: it may be tried again.
            Err(e) if e.kind() == Kind::Busy => return Err(e),
            Err(e) => {
                // Its key was unlinked and its directory removed while it was opened: as for any file without a name.
                if e.kind() == Kind::NotFound && self.opens.is_replacement(writing) {
                    self.give_up(writing);
                    return Ok(None);
                }
                self.fail(writing, &e);
                return Err(e);
            }
        };
        // The kernel may hold the entry as the replaced inode, or as absent while nobody was creating it.
        let created_here = self.opens.node(writing.node).is_some()
            && !writing.by_key.load(Ordering::Relaxed)
            && !self.opens.is_replacement(writing);
        self.opens.settle(writing);
        self.hand_on(writing);
        self.cache.listing_changed(parent);
        let stale = (replaced.is_some() || !created_here).then_some((parent, name));
        if writing.is_synced()
            && self.store.settings().durability != Durability::Fsync
            && let Err(e) = self.store.sync_value(writing.node, &writing.file, false)
        {
            self.cache.after_forgetting(stale, Box::new(|| ()));
            return Err(e);
        }
        Ok(stale)
    }

    /// What was published is the key's value, and all that it has is the key's: whoever still writes another one keeps that.
    fn hand_on(&self, published: &PendingWrite) {
        let (parent, name) = published.place.lock().clone();
        for other in self.opens.writings_at(parent, &name) {
            // It is locked while it is published itself.
            let Some(mut staged) = other.staged.try_lock() else { continue };
            staged.pinned = self.store.is_pinned(published.node);
            let told = attributes::copy_attributes(&published.file, &other.file);
            if let Err(e) = told.and_then(|()| self.tell_of_key(published.node, &other)) {
                log::warn!("a value that is being written cannot have what its key has: {e}");
                staged.doom(&e);
            }
        }
    }

    /// Gives a value up that could not be published. Whoever goes on writing, syncs or closes it gets the same error.
    pub(super) fn fail(&self, writing: &Arc<PendingWrite>, cause: &Error) {
        let mut staged = writing.staged.lock();
        if staged.is_staged() {
            staged.doom(cause);
        }
        drop(staged);
        self.give_up(writing);
    }

    /// Gives a value up: nothing of it appears.
    pub(in crate::fuse) fn give_up(&self, writing: &Arc<PendingWrite>) {
        let mut staged = writing.staged.lock();
        if staged.is_staged() {
            self.store.counters.abandoned.fetch_add(1, Ordering::Relaxed);
        }
        staged.discard();
        drop(staged);
        self.opens.settle(writing);
    }

    /// Whether publishing this value may take long: then it happens beside the event loop.
    pub(super) fn publishes_slowly(&self, writing: &PendingWrite, attr: impl FnOnce() -> Attr) -> bool {
        if self.store.settings().durability == Durability::Fsync {
            return true;
        }
        if !writing.is_unsettled() && !self.store.keeps_checksums() {
            return false;
        }
        let attr = attr();
        if self.is_summed_slowly(attr.size_bytes) && !writing.has_passed(attr.size_bytes) {
            return true;
        }
        writing.is_unsettled()
            && (writing.is_synced()
                || self.store.must_evict_for(attr.allocated_bytes())
                || self.store.is_behind_horizon(writing.begun))
    }

    /// Whether reading a value of this length for its checksum would hold others up.
    pub(super) fn is_summed_slowly(&self, size_bytes: u64) -> bool {
        self.store.keeps_checksums() && size_bytes > limits::SUMMED_INLINE_BYTES
    }
}
