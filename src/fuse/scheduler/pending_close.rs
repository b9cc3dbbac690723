//! Waiting for a last close that may be on its way.
//!
//! The kernel sends the last RELEASE after close(2) has returned. A value is published then, and a request that names
//! the key in between waits for that.

use std::sync::Arc;

use fuser::FileHandle;

use super::RequestScheduler;
use super::schedule::Scheduled;
use crate::fuse::caller::Caller;
use crate::fuse::open_files::pending_write::PendingWrite;
use crate::fuse::writes::state::WriteState;
use crate::store::NodeId;
use crate::workers::pool::PoolJobKind;

/// The `writes` whose last close may be on its way when a request of `who` arrives.
fn keep_closing(who: Caller, mut writes: Vec<Arc<PendingWrite>>) -> Vec<Arc<PendingWrite>> {
    writes.retain(|writing| writing.may_be_closing());
    writes.iter().for_each(|writing| writing.note_request_of(who.tid));
    writes
}

impl RequestScheduler {
    /// The writes that a request for a node's attributes must await: those being closed, and its own if a WRITE is in flight.
    pub(crate) fn writes_to_await(&self, who: Caller, id: NodeId) -> Vec<Arc<PendingWrite>> {
        let own = self.shared.opens.open_inode_of(id).and_then(|open| open.writing.clone());
        let mut closing = self.closing_writes_for_attributes(who, id);
        closing.extend(own.filter(|writing| writing.file.has_write_in_flight()));
        closing
    }

    /// The writes that an OPEN of a node must await.
    pub(crate) fn writes_to_await_for_open(&self, who: Caller, id: NodeId) -> Vec<Arc<PendingWrite>> {
        let mut closing = self.closing_writes_of_key(who, id);
        closing.retain(|writing| writing.state(WriteState::expects_release));
        closing.extend(self.writes_to_await(who, id));
        closing
    }

    /// The closing writes of a node's key, except those that expect their RELEASE. A call by path has awaited those in
    /// its LOOKUP, and a call through a descriptor may be the very reason why no RELEASE comes.
    pub(crate) fn closing_writes_for_attributes(&self, who: Caller, id: NodeId) -> Vec<Arc<PendingWrite>> {
        let mut closing = self.closing_writes_of_key(who, id);
        closing.retain(|writing| !writing.state(WriteState::expects_release));
        closing
    }

    /// The writes for a node's key whose last close may be on its way.
    fn closing_writes_of_key(&self, who: Caller, id: NodeId) -> Vec<Arc<PendingWrite>> {
        keep_closing(who, self.view.writes_under_name_of(id))
    }

    /// The writes under a name, or in all of `dir`, whose last close may be on its way.
    pub(crate) fn closing_writes_at_name(
        &self,
        who: Caller,
        dir: NodeId,
        name: Option<&[u8]>,
    ) -> Vec<Arc<PendingWrite>> {
        keep_closing(who, self.shared.writes.staged_under_name(dir, name))
    }

    /// The other writes to `writing`'s key that may be closing. They must end first, since the value closed last wins.
    pub(crate) fn other_closing_writes_of_key(
        &self,
        who: Caller,
        writing: &PendingWrite,
    ) -> Vec<Arc<PendingWrite>> {
        let at = writing.is_staged().then(|| writing.target_name());
        let closing = at.into_iter().flat_map(|at| self.closing_writes_at_name(who, at.dir, Some(&at.name)));
        closing.filter(|other| other.node != writing.node).collect()
    }

    /// The writes that may be closing under a name, or in the directory of that name. They would block an unlink or rmdir.
    pub(super) fn closing_writes_of_name_or_children(
        &self,
        who: Caller,
        dir: NodeId,
        name: &[u8],
    ) -> Vec<Arc<PendingWrite>> {
        let below = self.shared.writes.has_staged().then(|| self.store.child(dir, name)).flatten();
        [
            self.closing_writes_at_name(who, dir, Some(name)),
            below.map(|id| self.closing_writes_at_name(who, id, None)).unwrap_or_default(),
        ]
        .concat()
    }

    /// Runs `then` once any pending RELEASE of the files in `closing` has been handled, or at once if the list is empty.
    pub(crate) fn run_after_last_closes<Component: Scheduled>(
        &self,
        component: &Arc<Component>,
        mut closing: Vec<Arc<PendingWrite>>,
        then: impl FnOnce(&Arc<Component>) + Send + 'static,
    ) {
        if closing.is_empty() {
            return then(component);
        }
        let component = Arc::clone(component);
        self.shared.workers.run_job_blocked_on_another_request(move || {
            for writing in &closing {
                writing.wait_for_acknowledged_writes();
            }
            closing.retain(|writing| writing.may_be_closing() || !writing.is_staged());
            let scheduler = component.scheduler();
            scheduler.publisher.wait_for_close(&closing);
            let component = Arc::clone(&component);
            scheduler.shared.workers.run_job_of_kind(PoolJobKind::Lookup, move || then(&component));
        });
    }

    /// The pending write of a handle, if a WRITE that was answered early has not reached its file yet.
    pub(crate) fn unfinished_write_behind(&self, fh: FileHandle) -> Option<Arc<PendingWrite>> {
        self.shared
            .opens
            .handle(fh.0)?
            .pending_write()
            .filter(|writing| writing.file.has_write_in_flight())
            .cloned()
    }

    /// Runs a request about a handle once its already answered WRITEs have reached the file. The event loop does not wait.
    pub(crate) fn run_after_write_behind<Component: Send + Sync + 'static>(
        &self,
        component: &Arc<Component>,
        fh: FileHandle,
        then: impl FnOnce(&Arc<Component>) + Send + 'static,
    ) {
        let Some(writing) = self.unfinished_write_behind(fh) else { return then(component) };
        let component = Arc::clone(component);
        // Run it as a job that frees space: the request may be a RELEASE, and the awaited write needs no more space.
        self.shared.workers.run_job_of_kind(PoolJobKind::Free, move || {
            writing.wait_for_acknowledged_writes();
            drop(writing);
            then(&component);
        });
    }
}
