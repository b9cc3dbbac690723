//! Publishing and discarding a staged value. `writes::state` decides which close does it; a rename and the sync of a new key do too.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::pending_write::PendingWrite;
use crate::config::{Durability, limits};
use crate::error::{Error, Kind, Result};
use crate::fuse::Fs;
use crate::fuse::caller::Caller;
use crate::fuse::kernel_cache::Stale;
use crate::fuse::writes::state::{Action, Content, Event, Flush, InodeUse};
use crate::os::process::{self, Program, ThreadExit};
use crate::os::{self, Attr};

impl Fs {
    /// FLUSH of a value that had `attr` when the request came.
    pub(super) fn flush_writing(
        &self,
        writing: &Arc<PendingWrite>,
        who: Caller,
        attr: &Attr,
    ) -> Result<Stale> {
        if writing.is_staged() {
            let action = writing.step(Event::Flushed(self.flush_facts(writing, who, attr)));
            if action == Action::Publish {
                return self.publish(writing, true);
            }
        }
        if writing.is_staged() {
            return Ok(None);
        }
        writing.integrity.check_whole()?;
        // What was written since the publication went in place, and a close makes it as durable.
        if self.store.settings().durability == Durability::Fsync {
            os::sync_file(&*writing.file)?;
        }
        // The sync that published it may not have waited for the kernel.
        let (parent, name) = writing.place();
        Ok(self.cache.is_stale(parent, &name).then_some((parent, name)))
    }

    fn flush_facts(&self, writing: &PendingWrite, who: Caller, attr: &Attr) -> Flush {
        let process = self.opens.processes.of(who);
        let content = if attr.size_bytes > 0 { Content::from(attr) } else { Content::from(&writing.attr()) };
        let signal = match process::fate(who.tid) {
            ThreadExit::Killed { signal, .. } => Some(signal),
            ThreadExit::Ordinary => None,
        };
        let may_redirect =
            content.size_bytes == 0 && writing.state(|w| w.flushes == 0 && w.is_opener(process));
        if may_redirect {
            // An io_uring may still hold the file.
            writing.watch_exit(process);
        }
        let program = (signal.is_some() || may_redirect)
            .then(|| Program::of_closer(process, who.tid, &writing.place().1));
        Flush {
            process,
            signal,
            program: program.flatten(),
            content,
            has_failed_call: writing.integrity.has_failed_call(),
        }
    }

    /// Publishes a value. Whatever goes wrong is the close's error, and the value is given up; but for a fence that is
    /// held for a moment, which leaves all as it was. The last close is not `still_open`: it ends the writing of what an earlier
    /// one, a rename or a sync has published.
    pub(in crate::fuse) fn publish(&self, writing: &Arc<PendingWrite>, still_open: bool) -> Result<Stale> {
        if writing.state(|write| write.is_synced && write.is_staged()) {
            let written_out = writing.staged.lock().write_out();
            written_out.inspect_err(|e| self.fail(writing, e))?;
        }
        let ((parent, name), published) = {
            let mut staged = self.names.lock_to_publish(writing);
            if !staged.is_staged() {
                let ends = !still_open && staged.is_published();
                return if ends { self.store.end_writing(&staged).map(|()| None) } else { Ok(None) };
            }
            let place = writing.place();
            (place, self.store.publish(&mut staged, still_open))
        };
        let replaced = match published {
            Ok(replaced) => replaced,
            // Nothing has happened: it may be tried again.
            Err(e) if matches!(e.kind(), Kind::Busy | Kind::WouldWait) => return Err(e),
            Err(e) => {
                // Its key was unlinked and its directory removed while it was opened: as for any file without a name.
                if e.kind() == Kind::NotFound && !writing.is_created() {
                    self.discard(writing);
                    return Ok(None);
                }
                self.fail(writing, &e);
                return Err(e);
            }
        };
        // The kernel may hold the entry as the replaced inode, or as absent while nobody was creating it.
        let created_here = self.opens.node(writing.node).is_some()
            && writing.state(|write| write.inode == InodeUse::Created { by_key: false });
        self.opens.remove_write(writing);
        self.cache.listing_changed(parent);
        let stale = (replaced.is_some() || !created_here).then_some((parent, name));
        if writing.state(|write| write.is_synced)
            && self.store.settings().durability != Durability::Fsync
            && let Err(e) = self.store.sync_value(writing.node, &writing.file, false)
        {
            self.cache.after_forgetting(stale, Box::new(|| ()));
            return Err(e);
        }
        Ok(stale)
    }

    /// Gives a value up that could not be published. Whoever goes on writing, syncs or closes it gets the same error.
    pub(super) fn fail(&self, writing: &Arc<PendingWrite>, cause: &Error) {
        let mut staged = writing.staged.lock();
        if staged.is_staged() {
            staged.doom(cause);
        }
        drop(staged);
        self.discard(writing);
    }

    /// Gives a value up: nothing of it appears.
    pub(in crate::fuse) fn discard(&self, writing: &Arc<PendingWrite>) {
        let mut staged = writing.staged.lock();
        if staged.is_staged() {
            self.store.counters.abandoned.fetch_add(1, Ordering::Relaxed);
        }
        staged.discard();
        drop(staged);
        self.opens.remove_write(writing);
    }

    /// Whether publishing this value may take long: then it happens beside the event loop.
    pub(super) fn publishes_slowly(&self, writing: &PendingWrite, attr: impl FnOnce() -> Attr) -> bool {
        if self.store.settings().durability == Durability::Fsync {
            return true;
        }
        if !writing.is_staged() && !self.store.keeps_checksums() {
            return false;
        }
        let attr = attr();
        if self.is_summed_slowly(attr.size_bytes) && !writing.has_checksum(attr.size_bytes) {
            return true;
        }
        writing.is_staged()
            && (writing.state(|write| write.is_synced)
                || self.store.must_evict_for(attr.allocated_bytes())
                || self.store.is_behind_horizon(writing.begun))
    }

    /// Whether reading a value of this length for its checksum would hold others up.
    pub(super) fn is_summed_slowly(&self, size_bytes: u64) -> bool {
        self.store.keeps_checksums() && size_bytes > limits::SUMMED_INLINE_BYTES
    }
}
