//! `--defer-temp-files`: a closed temporary file waits in staging, so that its rename publishes it in one step.
//!
//! To every other request such a value counts as published: a request that names it publishes it first
//! (`scheduler/pending_close.rs`). So do the timer and the end of the mount.
//!
//! The close of a temporary file reserves space
//! for the value and reports errors as usual, but does not publish the value. If anything else uses the
//! file's name or its directory before the writer's rename, fencefs first publishes the file under its
//! temporary name. fencefs also does that if no rename comes within 0.1 s.
//!
//! - Until the first write, the file's timestamps can be some seconds earlier than its creation.
//! - `fencefs status` counts the file among the stored keys only once the file is published.
//!
//! With `--durability fsync`, with `--checksum on`, or on a nearly full disk, the close publishes a temporary
//! file like any other file. Files that are created in `by-key` are never deferred.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use hashbrown::HashMap;

use super::ValuePublisher;
use crate::error::Result;
use crate::fuse::caller::Caller;
use crate::fuse::open_files::pending_write::PendingWrite;
use crate::fuse::open_files::table::Handle;
use crate::fuse::writes::state::{WriteAction, WriteEvent, WriteState};
use crate::os::Attr;
use crate::store::NodeId;
use crate::sync::Mutex;
use crate::workers::pool::PoolJobKind;

/// How long a closed temporary file waits for its rename, at least. It waits at most twice as long.
const TEMP_FILE_RENAME_TIMEOUT: Duration = Duration::from_millis(50);
/// The most closed temporary files that wait for their rename at once. Each keeps a descriptor open.
const MAX_TEMP_FILES_AWAITING_RENAME: usize = 256;

/// The closed temporary files that stay staged until their rename publishes them.
#[derive(Default)]
pub(super) struct DeferredPublications {
    is_enabled: AtomicBool,
    list: Mutex<DeferredPublicationList>,
}

tables!(DeferredPublications { list });

#[derive(Default)]
struct DeferredPublicationList {
    entries: HashMap<NodeId, TempFileAwaitingRename>,
    has_timer: bool,
    /// The pool is publishing overdue values. Only one such job runs at a time, so that a hung disk blocks only one thread.
    is_publishing: bool,
}

tables!(DeferredPublicationList { entries });

struct TempFileAwaitingRename {
    writing: Arc<PendingWrite>,
    closed_at: Instant,
    /// The value's last handle. Its cleanup follows the publication.
    released: Arc<Handle>,
}

impl DeferredPublications {
    fn older_than(&self, age: Duration) -> Vec<Arc<PendingWrite>> {
        let list = self.list.lock();
        let due = list.entries.values().filter(|entry| entry.closed_at.elapsed() >= age);
        due.map(|entry| Arc::clone(&entry.writing)).collect()
    }
}

impl ValuePublisher {
    /// Defers the publication of a closed file, if the rename can do it on the event loop. Returns whether it
    /// did. The value's space is reserved now, so that the close reports a lack of space.
    pub(super) fn try_defer_until_rename(
        self: &Arc<Self>,
        writing: &Arc<PendingWrite>,
        attr: &Attr,
    ) -> Result<bool> {
        let may_defer = writing.state(WriteState::may_await_rename)
            && self.is_only_file_with_its_name(writing)
            && self.deferred.list.lock().entries.len() < MAX_TEMP_FILES_AWAITING_RENAME
            && !self.shared.gate.is_closed();
        if !may_defer
            || !self.store.writer.reserve_for_deferred_publication(&mut writing.staged.lock(), attr)?
            || writing.apply_event(WriteEvent::Deferred) == WriteAction::Refuse
        {
            return Ok(false);
        }
        stall!("close.deferred");
        Ok(true)
    }

    /// Whether no published key and no other staged value has the name that `writing` will be published under.
    fn is_only_file_with_its_name(&self, writing: &PendingWrite) -> bool {
        let at = writing.target_name();
        self.shared.writes.staged_writes_at(at.dir, Some(&at.name)).len() == 1
            && self.store.child(at.dir, &at.name).is_none()
    }

    /// The timer's task: publishes the values whose rename is overdue. Returns the next pause, or `None` if no value waits.
    fn publish_overdue_temp_files(self: Arc<Self>) -> Option<Duration> {
        let due = self.deferred.older_than(TEMP_FILE_RENAME_TIMEOUT);
        let mut list = self.deferred.list.lock();
        list.has_timer = !list.entries.is_empty();
        let pause = list.has_timer.then_some(TEMP_FILE_RENAME_TIMEOUT);
        if due.is_empty() || std::mem::replace(&mut list.is_publishing, true) {
            return pause;
        }
        drop(list);
        Arc::clone(&self).shared.workers.run_job_of_kind(PoolJobKind::Free, move || {
            stall!("close.overdue");
            self.publish_deferred(&due);
            self.deferred.list.lock().is_publishing = false;
        });
        pause
    }

    /// Keeps the last handle of a closed temporary file until its rename, or a timeout, publishes the file.
    pub(crate) fn keep_handle_until_publication(
        self: &Arc<Self>,
        writing: &Arc<PendingWrite>,
        handle: Arc<Handle>,
    ) {
        self.closed.forget(writing.node);
        let entry = TempFileAwaitingRename {
            writing: Arc::clone(writing),
            closed_at: Instant::now(),
            released: handle,
        };
        let mut list = self.deferred.list.lock();
        list.entries.insert(writing.node, entry);
        if !std::mem::replace(&mut list.has_timer, true) {
            let publisher = Arc::downgrade(self);
            self.shared.workers.timer().repeat(move || publisher.upgrade()?.publish_overdue_temp_files());
        }
        drop(list);
        // The value may have been published since the RELEASE arrived.
        self.finish_postponed_release(writing);
    }

    /// If the rename's source is the caller's closed, unpublished temporary file, takes its write out of `closing`.
    pub(crate) fn take_deferred_rename_source(
        &self,
        closing: &mut Vec<Arc<PendingWrite>>,
        who: Caller,
        (dir, name): (NodeId, &[u8]),
    ) -> Option<Arc<PendingWrite>> {
        let is_source = |write: &WriteState| {
            write.is_closed_awaiting_rename() && write.name.dir == dir && *write.name.name == *name
        };
        let is_renamed = |writing: &Arc<PendingWrite>| {
            writing.state(is_source) && writing.is_opener(who) && self.is_only_file_with_its_name(writing)
        };
        closing.iter().position(is_renamed).map(|at| closing.swap_remove(at))
    }

    /// Publishes those `writes` that await their rename, under their temporary names. Must not run on the event loop.
    pub(crate) fn publish_deferred(self: &Arc<Self>, writes: &[Arc<PendingWrite>]) {
        for writing in writes {
            if writing.state(|write| write.is_closed_awaiting_rename() && !write.is_open()) {
                self.publish_logging_errors(writing);
            }
            self.finish_postponed_release(writing);
        }
    }

    /// Publishes every closed temporary file that awaits its rename. Must not run on the event loop.
    pub(crate) fn publish_all_deferred(self: &Arc<Self>) {
        self.publish_deferred(&self.deferred.older_than(Duration::ZERO));
    }

    /// Does the postponed work of a temporary file's RELEASE, once the file is published or discarded.
    pub(crate) fn finish_postponed_release(self: &Arc<Self>, writing: &PendingWrite) {
        let entry = (!writing.is_staged()).then(|| self.deferred.list.lock().entries.remove(&writing.node));
        let Some(handle) = entry.flatten().map(|entry| entry.released) else { return };
        let publisher = Arc::clone(self);
        let finish = move || {
            publisher.shared.cache.run_after_entry_invalidated(
                publisher.finish_write_at_release(&handle, WriteAction::Finish),
                || (),
            )
        };
        if self.store.disk.has_ample_free_space() && self.shared.workers.may_event_loop_modify_store() {
            finish()
        } else {
            self.shared.workers.run_job_of_kind(PoolJobKind::Free, finish)
        }
    }

    /// Creates the staging file for the next temporary file in advance, unless that could block the event loop.
    pub(crate) fn precreate_next_staging_file(&self) {
        if self.defers_temp_files() && self.shared.workers.may_event_loop_modify_store() {
            self.store.writer.precreate_file_for_next_value();
        }
    }

    pub(crate) fn defers_temp_files(&self) -> bool {
        self.deferred.is_enabled.load(Ordering::Relaxed)
    }

    /// Serves FSYNCDIR: publishes the closed temporary files and syncs the store's filesystem. Not for the event loop.
    pub(crate) fn sync_directories(self: &Arc<Self>) -> Result<()> {
        self.prepare_deferred_but_open()?;
        self.publish_all_deferred();
        self.store.horizon.sync_for_program()
    }

    pub(crate) fn set_defers_temp_files(&self, defers: bool) {
        self.deferred.is_enabled.store(defers, Ordering::Relaxed);
    }
}
