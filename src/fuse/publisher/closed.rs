//! A value between its opener's close and its last RELEASE. That usually takes microseconds. If a duplicate or a fork keeps
//! the file open, the value is *held*: it may be whole or not, so its key is a miss until the last close.

use std::sync::Arc;
use std::time::{Duration, Instant};

use fuser::INodeNo;
use hashbrown::HashMap;

use super::ValuePublisher;
use crate::at_once::require_blocking_allowed;
use crate::error::{Kind, Result};
use crate::fuse::NodeOrVirtualInode;
use crate::fuse::kernel_cache::StaleEntry;
use crate::fuse::open_files::pending_write::PendingWrite;
use crate::fuse::writes::EntryName;
use crate::fuse::writes::state::{SizeAndMtimeSample, WriteEvent, WriteState, WrittenInode};
use crate::key::TenantNumber;
use crate::os::Attr;
use crate::store::NodeId;
use crate::store::Writer;
use crate::sync::Mutex;

/// How often the timer looks for closed values that are held.
const HELD_VALUE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How long after a close the files of `.fencefs` wait for its publication. They must also answer while the disk hangs.
fn max_wait_of_reports() -> Duration {
    fail::fail_point!("reports.patiently", |_| Duration::from_secs(60));
    Duration::from_secs(1)
}

/// The closed values whose RELEASE is expected.
#[derive(Default)]
pub(super) struct ClosedValues(Mutex<ClosedValueList>);

tables!(ClosedValues { 0 });

#[derive(Default)]
struct ClosedValueList {
    entries: HashMap<NodeId, Arc<PendingWrite>>,
    /// A thread is finding out whether overdue RELEASE requests are coming.
    is_examined: bool,
    has_timer: bool,
}

tables!(ClosedValueList { entries });

impl ClosedValues {
    pub(super) fn forget(&self, node: NodeId) {
        let _dropped_unlocked = self.0.lock().entries.remove(&node);
    }

    fn forget_unless_closed_again(&self, writing: &PendingWrite, closed_at: Instant) {
        let mut list = self.0.lock();
        if writing.closed_at() == Some(closed_at) {
            list.entries.remove(&writing.node);
        }
    }

    fn all(&self) -> Vec<Arc<PendingWrite>> {
        self.matching(|_| true)
    }

    /// The values that `is_wanted` accepts. It runs under the list's lock.
    fn matching(&self, is_wanted: impl Fn(&PendingWrite) -> bool) -> Vec<Arc<PendingWrite>> {
        self.0.lock().entries.values().filter(|writing| is_wanted(writing)).cloned().collect()
    }
}

impl ValuePublisher {
    /// Prepares the publication of a value that its opener closes. Returns the entry that the kernel must forget before the
    /// close succeeds, so that the next use of the name asks the daemon.
    pub(crate) fn prepare(self: &Arc<Self>, writing: &Arc<PendingWrite>, attr: &Attr) -> Result<StaleEntry> {
        writing.forget_answered_close();
        self.refuse_close_of_a_part(writing, attr)?;
        writing.staged.lock().closed_bytes = Some(attr.size_bytes);
        let is_deferred = self.try_defer_until_rename(writing, attr)?;
        let stale = if is_deferred { None } else { self.prepare_in_store(writing)? };
        let mut list = self.closed.0.lock();
        list.entries.insert(writing.node, Arc::clone(writing));
        if !std::mem::replace(&mut list.has_timer, true) {
            let publisher = Arc::downgrade(self);
            self.shared.workers.timer().repeat(move || publisher.upgrade()?.look_for_held_values());
        }
        Ok(stale)
    }

    fn prepare_in_store(&self, writing: &PendingWrite) -> Result<StaleEntry> {
        self.check_and_write_out(writing)?;
        let mut staged = self.shared.writes.lock_value_once_name_is_free(writing.node, &writing.staged);
        writing.wait_for_acknowledged_writes();
        if !staged.is_staged() {
            return Ok(None);
        }
        match self.store.writer.prepare_publication(&mut staged, writing.state(|write| write.is_synced)) {
            // The overwritten key was unlinked and its directory removed. The last close drops the value.
            Err(e) if e.kind() == Kind::NotFound && !writing.is_for_new_key() => staged.admitted()?,
            prepared => prepared?,
        }
        drop(staged);
        let at = writing.target_name();
        self.store.tree.update_dir_times_for_create(at.dir);
        self.shared.cache.invalidate_listing(at.dir);
        let is_created_by_path =
            writing.state(|write| write.inode == WrittenInode::Created { by_key: false });
        let may_be_cached = !is_created_by_path || self.store.child(at.dir, &at.name).is_some();
        Ok(may_be_cached.then_some(at))
    }

    /// The timer's task. Returns the next pause, or `None` if no value waits for its RELEASE.
    fn look_for_held_values(self: Arc<Self>) -> Option<Duration> {
        let mut overdue = self.closed.all();
        overdue.retain(|writing| {
            writing.closed_at().is_some_and(|at| at.elapsed() > HELD_VALUE_POLL_INTERVAL)
                && writing.state(WriteState::expects_release)
                && !writing.may_be_inside_close()
        });
        if !overdue.is_empty() && !std::mem::replace(&mut self.closed.0.lock().is_examined, true) {
            // A busy daemon may not have come to the RELEASE yet.
            let publisher = Arc::clone(&self);
            self.shared.workers.run_job_blocked_on_another_request(move || {
                publisher.wait_for_close(&overdue);
                publisher.closed.0.lock().is_examined = false;
            });
        }
        let mut list = self.closed.0.lock();
        list.has_timer = !list.entries.is_empty();
        list.has_timer.then_some(HELD_VALUE_POLL_INTERVAL)
    }

    /// Notes that no publication has followed the close at `closed_at`, so that the key is a miss. Not for the event loop.
    pub(crate) fn note_held(&self, writing: &PendingWrite, closed_at: Instant) {
        if writing.closed_at() != Some(closed_at) {
            return;
        }
        writing.apply_event(WriteEvent::Held);
        let Some(opener) = writing.state(|write| write.openers.first().copied().filter(|_| write.is_open()))
        else {
            return;
        };
        self.closed.forget_unless_closed_again(writing, closed_at);
        // A memory map may be all that holds the file.
        writing.watch_opener_exit(opener);
        if let Some(mut staged) = writing.staged.try_lock()
            && let Err(e) = self.store.writer.note_closed_value_held(&mut staged)
        {
            log::debug!("cannot mark a closed value as held: {e}");
        }
    }

    /// The values that a thread has closed and that still await their publication, if there are several. Its next put waits
    /// for them, or a writer could outrun a slow disk and fill the quota with values that cannot be evicted yet.
    pub(crate) fn backlog_of(&self, thread: u32) -> Vec<Arc<PendingWrite>> {
        let mut backlog = self.closed.matching(|writing| writing.was_closed_by(thread));
        backlog.retain(|writing| {
            writing
                .state(|write| write.is_prepared() && !write.is_open() && !write.is_closed_awaiting_rename())
        });
        if backlog.len() > 1 { backlog } else { Vec::new() }
    }

    /// Runs `then` once the values that were just closed are published, so that a request about `ino` finds them. Inside a
    /// tenant, only that tenant's values count.
    pub(crate) fn run_after_closed_values(&self, ino: INodeNo, then: impl FnOnce() + Send + 'static) {
        let is_due = |writing: &Arc<PendingWrite>| {
            writing.state(|write| write.is_prepared() && !write.is_closed_awaiting_rename())
                && writing.closed_at().is_some_and(|at| at.elapsed() < max_wait_of_reports())
        };
        let mut closed = self.closed.all();
        closed.retain(is_due);
        if !closed.is_empty()
            && let Some(tenant) = self.tenant_of_inode(ino)
        {
            closed.retain(|writing| writing.tenant_epoch.number == tenant);
        }
        if closed.is_empty() {
            return then();
        }
        let writes = Arc::clone(&self.shared.writes);
        let begun = Instant::now();
        self.shared.workers.run_job_blocked_on_another_request(move || {
            stall!("close.awaited");
            for writing in closed {
                while is_due(&writing) && begun.elapsed() < max_wait_of_reports() {
                    writes.wait_until_unstaged(&[writing.node], HELD_VALUE_POLL_INTERVAL);
                }
            }
            then();
        });
    }

    fn tenant_of_inode(&self, ino: INodeNo) -> Option<TenantNumber> {
        let id = match self.shared.inodes.classify_number(ino) {
            NodeOrVirtualInode::Node(id) => id,
            NodeOrVirtualInode::Virtual(v) => self.store.tree.tenant_node_in_slot(v.scope).ok()?,
        };
        self.store.tenant_epoch_of(id).ok().map(|epoch| epoch.number)
    }

    /// Tells the name's values that were closed before `finished` that they must not replace `writing`. Waits for one that
    /// is being published already.
    pub(super) fn overtake_earlier_closes(&self, writing: &PendingWrite, finished: Instant) -> Result<()> {
        let at = writing.target_name();
        for other in self.shared.writes.staged_under_name(at.dir, &*at.name) {
            if other.node != writing.node && other.closed_at().is_some_and(|closed| closed < finished) {
                require_blocking_allowed("waiting for an earlier publication")?;
                other.apply_event(WriteEvent::Overtaken);
                drop(other.staged.lock());
            }
        }
        Ok(())
    }

    /// Deletes the old value of a key whose new value is lost although its close has succeeded. A value that has followed
    /// a removal is not the old one.
    pub(super) fn drop_outdated_value(&self, writing: &PendingWrite) {
        if writing.tenant_epoch.fence.admits(writing.tenant_epoch.epoch).is_err() {
            return;
        }
        let at = writing.target_name();
        if let Some(old) = self.store.child(at.dir, &at.name).filter(|old| *old != writing.node) {
            self.drop_value_unless_kept(&at, old);
        }
    }

    /// Makes the value `id` a miss, unless it is pinned or its tenant never evicts.
    pub(super) fn drop_value_unless_kept(&self, at: &EntryName, id: NodeId) {
        if self.store.node(id).must_last() {
            return;
        }
        if let Err(e) = self.store.namespace.unlink(at.dir, &at.name) {
            log::info!("cannot delete an outdated value: {e}");
        }
        self.shared.cache.invalidate_listing(at.dir);
        self.shared.cache.invalidate_attributes_and_entry(at.dir, at.name.clone(), id);
    }

    /// Lets the closed temporary files whose RELEASE has not come yet outlive a crash. Not for the event loop.
    pub(super) fn prepare_deferred_but_open(&self) -> Result<()> {
        let mut deferred = self.closed.all();
        deferred.retain(|writing| writing.state(WriteState::is_closed_awaiting_rename));
        deferred.iter().try_for_each(|writing| self.prepare_in_store(writing).map(drop))
    }

    /// At the end of the mount, publishes the closed values whose RELEASE will not be served. A held value is lost.
    pub(crate) fn settle_closed_values(&self) {
        for writing in self.closed.all() {
            let content = SizeAndMtimeSample::from(&writing.attr());
            if writing.state(|write| write.is_published_by_release(content))
                && let Err(e) = self.publish(&writing, Writer::Closed)
            {
                log::warn!("a value was not published at the end of the mount: {e}");
            }
            self.closed.forget(writing.node);
        }
        let open = self.shared.opens.handles().into_values().filter_map(|handle| handle.writing.clone());
        for held in open.filter(|writing| writing.state(WriteState::hides_old_value)) {
            self.drop_outdated_value(&held);
        }
    }
}
