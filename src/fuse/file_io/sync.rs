//! FSYNC, and writes that ask for one (O_SYNC, O_DSYNC).

use std::sync::Arc;
use std::time::Duration;

use fuser::FileHandle;

use super::FileIo;
use crate::error::Result;
use crate::fuse::kernel_cache::StaleEntry;
use crate::fuse::open_files::table::Handle;
use crate::fuse::scheduler::schedule::SchedulingPlan;
use crate::fuse::writes::state::{WriteEvent, WriteState};
use crate::store::{SyncScope, Writer};

/// How long an FSYNC that publishes a value waits for the old entry's invalidation. The close waits until that is done.
const ENTRY_INVALIDATION_TIMEOUT: Duration = Duration::from_millis(50);

impl FileIo {
    /// Syncs an open file on the thread pool, and calls `reply` with the result.
    pub(crate) fn fsync<Reply>(self: &Arc<Self>, fh: FileHandle, scope: SyncScope, reply: Reply)
    where
        Reply: FnOnce(Result<()>) + Send + 'static,
    {
        let handle = match self.usable_handle(fh) {
            Ok(handle) => handle,
            Err(e) => return reply(Err(e)),
        };
        let run = move |io: &Arc<Self>, _: &Reply| io.sync_handle(&handle, scope);
        let answer = |io: &Arc<Self>, reply: Reply, done: Result<StaleEntry>| match done {
            Ok(stale) => {
                io.scheduler.run_after_invalidation_or_timeout(ENTRY_INVALIDATION_TIMEOUT, stale, move || {
                    reply(Ok(()))
                })
            }
            Err(e) => reply(Err(e)),
        };
        self.scheduler.schedule(self, SchedulingPlan::SLOW_CHANGE, reply, run, answer);
    }

    fn sync_handle(&self, handle: &Handle, scope: SyncScope) -> Result<StaleEntry> {
        let Some(writing) = handle.pending_write() else {
            return self
                .store
                .attributes
                .sync_value(handle.open.node, handle.file.file_after_write_blocking(), scope)
                .map(|()| None);
        };
        // An fsync publishes nothing through a read-only descriptor, as `sync /dev/fd/3` opens it. Nor does it publish an
        // empty value that shares another writer's inode, since that inode must keep its file locks.
        let may_publish = handle.writing.is_some()
            && !(handle.is_overwriting_through_old_inode() && writing.is_empty())
            || writing.state(WriteState::is_closed_awaiting_rename);
        let publishes =
            may_publish && writing.state(WriteState::is_staged_under_name) && writing.staged.lock().is_new();
        if !publishes {
            writing.apply_event(WriteEvent::Synced);
        }
        // The lock waits for a publication under way, and keeps the next one from missing a failure of this sync.
        let mut staged = writing.staged.lock();
        writing.wait_for_acknowledged_writes();
        if !staged.is_published() {
            staged.write_out()?;
        }
        drop(staged);
        let stale = if publishes { self.publisher.publish(writing, Writer::StillOpen)? } else { None };
        // An overwrite is still staged here. Its later publication syncs it.
        if writing.integrity.is_published() {
            self.store.attributes.sync_value(
                writing.node,
                handle.file.file_after_write_blocking(),
                if publishes { SyncScope::All } else { scope },
            )?;
        }
        handle.require_no_lost_data().map(|()| stale)
    }
}
