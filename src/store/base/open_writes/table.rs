//! The table of the values that are being written, staged or in place. `write_watch` samples it.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use super::staged_state::StagedState;
use crate::config::limits;
use crate::error::Kind;
use crate::key::TenantNumber;
use crate::store::base::disk::checksum::{ChecksumBeforeEdit, ChecksumComputedWithoutLock, StatedChecksum};
use crate::store::base::epoch::tenant_epoch::TenantEpoch;
use crate::store::base::index::NodeId;
use crate::store::base::threads::worker::WakeSignal;
use crate::sync::Mutex;

/// How long the thread that samples file sizes sleeps while nothing is written: the next writer wakes it.
const SAMPLER_IDLE_SLEEP: Duration = Duration::from_secs(3600);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DescriptorDisablingMethod {
    RefuseWrites,
    /// Reads fail too, so that the file can be truncated for its room.
    Revoke,
}

/// A callback by which the mount disables the open descriptors of a discarded value. It returns whether the file may
/// be truncated now, which is so if no working descriptor can read it. It must not wait.
pub(crate) type DisableDescriptorsCallback =
    Arc<dyn Fn(NodeId, &Arc<StagedState>, DescriptorDisablingMethod) -> bool + Send + Sync>;

/// The table's entry for a staged value.
struct StagedEntry {
    tenant_epoch: Arc<TenantEpoch>,
    node: NodeId,
    file: Weak<File>,
    state: Weak<StagedState>,
}

/// The table's entry for a value that is edited in place. It stays until the last editor closes.
struct InPlaceEditEntry {
    file: Arc<File>,
    state: Arc<StagedState>,
    editors: u32,
    /// The value's allocated bytes at the last sample, and the time when they last changed.
    seen: (u64, Instant),
    /// The value was unpinned because it grew beyond the limit on pinned bytes. Every close of the value reports
    /// this as an error.
    lost_pin: bool,
    /// When the value was published or closed, unless it has been opened since.
    closed_at: Option<Instant>,
    /// The checksum that the only editor has stated.
    stated: Option<StatedChecksum>,
    before: Option<Arc<ChecksumBeforeEdit>>,
}

#[derive(Default)]
struct StagedAndEditedEntries {
    /// The staged values, by file name in staging.
    staged: HashMap<String, StagedEntry>,
    edited: HashMap<NodeId, InPlaceEditEntry>,
}

tables!(StagedAndEditedEntries { staged, edited });

impl StagedAndEditedEntries {
    fn is_empty(&self) -> bool {
        self.staged.is_empty() && self.edited.is_empty()
    }
}

/// A value that is being written.
pub(in crate::store) struct ValueBeingWritten {
    pub(in crate::store) file: Arc<File>,
    pub(in crate::store) state: Arc<StagedState>,
    pub(in crate::store) node: NodeId,
    /// The number of the tenant, for a staged value; `None` for an edit in place.
    pub(in crate::store) staged_by: Option<TenantNumber>,
}

/// A published value that is open for writing.
pub(in crate::store) struct InPlaceEdit {
    pub(in crate::store) node: NodeId,
    /// A writer has just closed the value. Unless that writer has another descriptor, the kernel's RELEASE follows.
    pub(in crate::store) is_closing: bool,
}

/// The table of the values that are being written, and the timing of the thread that samples their sizes (the write watch).
pub(crate) struct OpenWriteTable {
    written: Mutex<StagedAndEditedEntries>,
    /// Held by each round of sampling file sizes, from its samples to its decision. If rounds overlapped, the slower round
    /// would record outdated sizes, and the oldest value would then seem to have grown most.
    pub(in crate::store) round: Mutex<()>,
    /// Counts of the edits in place that have begun, indexed by the node's slot modulo 256.
    edits: [AtomicU64; 256],
    staged_bytes: AtomicU64,
    /// Values are being written, or recently were. The threads that sample file sizes and evict then poll often, so a new
    /// writer need not wake them.
    sampling: AtomicBool,
    /// The values being written are near the quota, so the next sample comes sooner.
    is_near_quota: AtomicBool,
    signal: WakeSignal,
    cut_off: Mutex<Option<DisableDescriptorsCallback>>,
}

tables!(OpenWriteTable { written });

impl OpenWriteTable {
    pub(in crate::store) fn new() -> Self {
        OpenWriteTable {
            written: Mutex::default(),
            round: Mutex::default(),
            edits: std::array::from_fn(|_| AtomicU64::new(0)),
            staged_bytes: AtomicU64::new(0),
            sampling: AtomicBool::new(false),
            is_near_quota: AtomicBool::new(false),
            signal: WakeSignal::default(),
            cut_off: Mutex::default(),
        }
    }

    pub(in crate::store) fn set_disable_descriptors_callback(&self, cut_off: DisableDescriptorsCallback) {
        *self.cut_off.lock() = Some(cut_off);
    }

    /// Has the mount disable a discarded value's open descriptors. Returns whether the file may be truncated now.
    pub(in crate::store) fn disable_descriptors(
        &self,
        id: NodeId,
        state: &Arc<StagedState>,
        means: DescriptorDisablingMethod,
    ) -> bool {
        let cut_off = self.cut_off.lock().clone();
        cut_off.is_none_or(|cut_off| cut_off(id, state, means))
    }

    pub(in crate::store) fn add_staged(
        &self,
        tenant_epoch: &Arc<TenantEpoch>,
        node: NodeId,
        name: &str,
        file: &Arc<File>,
        state: &Arc<StagedState>,
    ) {
        let tenant_epoch = Arc::clone(tenant_epoch);
        let file = Arc::downgrade(file);
        let state = Arc::downgrade(state);
        self.written.lock().staged.insert(name.to_owned(), StagedEntry { tenant_epoch, node, file, state });
    }

    pub(in crate::store) fn add_editor(&self, id: NodeId, file: &Arc<File>) {
        self.insert_editor(id, file, None, None);
        // The previous editor may have left the table with its stated checksum, and not have stored it yet.
        self.increment_edit_count(id);
    }

    /// Registers the writer of a value that a close has just published. It counts as an editor until its RELEASE.
    pub(in crate::store) fn add_editor_awaiting_release(
        &self,
        id: NodeId,
        file: &Arc<File>,
        stated: Option<StatedChecksum>,
    ) {
        self.insert_editor(id, file, Some(Instant::now()), stated);
    }

    fn insert_editor(
        &self,
        id: NodeId,
        file: &Arc<File>,
        closed_at: Option<Instant>,
        stated: Option<StatedChecksum>,
    ) {
        let new = || InPlaceEditEntry {
            file: Arc::clone(file),
            state: Arc::default(),
            editors: 0,
            seen: (0, Instant::now()),
            lost_pin: false,
            closed_at,
            stated,
            before: None,
        };
        let mut written = self.written.lock();
        let edited = written.edited.entry(id).or_insert_with(new);
        edited.editors += 1;
        edited.closed_at = closed_at;
        edited.stated = stated;
    }

    /// Notes the checksum that an editor has stated, unless the value has other editors too.
    pub(in crate::store) fn note_stated_checksum(&self, id: NodeId, stated: StatedChecksum) {
        if let Some(edited) = self.written.lock().edited.get_mut(&id).filter(|edited| edited.editors == 1) {
            edited.stated = Some(stated);
        }
    }

    /// Keeps the checksum that the first editor has taken from the record.
    pub(in crate::store) fn keep_checksum_before_edit(&self, id: NodeId, before: ChecksumBeforeEdit) {
        if let Some(edited) = self.written.lock().edited.get_mut(&id) {
            edited.before = Some(Arc::new(before));
        }
    }

    pub(in crate::store) fn checksum_before_edit(&self, id: NodeId) -> Option<Arc<ChecksumBeforeEdit>> {
        self.written.lock().edited.get(&id)?.before.clone()
    }

    /// Records that an edited value got a FLUSH (a close), so that its RELEASE will probably follow soon.
    pub(in crate::store) fn note_editor_flushed(&self, id: NodeId) {
        if let Some(edited) = self.written.lock().edited.get_mut(&id) {
            edited.closed_at = Some(Instant::now());
        }
    }

    /// Lists a staged value under the new name of its file.
    pub(in crate::store) fn rename_staged(&self, from: &str, to: &str) {
        let staged = &mut self.written.lock().staged;
        if let Some(entry) = staged.remove(from) {
            staged.insert(to.to_owned(), entry);
        }
    }

    /// Removes a staged value from the table, once it is published or can no longer be written.
    pub(in crate::store) fn forget_staged(&self, name: &str) {
        self.written.lock().staged.remove(name);
    }

    /// Removes an editor. If it was the last one, returns the checksum that it has stated, or that no editor has outdated.
    pub(in crate::store) fn remove_editor(&self, id: NodeId) -> Option<ChecksumComputedWithoutLock> {
        let mut written = self.written.lock();
        let edited = written.edited.get_mut(&id)?;
        edited.editors = edited.editors.saturating_sub(1);
        if edited.editors > 0 {
            return None;
        }
        let edited = written.edited.remove(&id)?;
        let known = edited.stated.or_else(|| edited.before?.if_current())?;
        Some(known.at_edit_count(self.edit_count_of(id)))
    }

    /// If a value that is edited in place has failed, as by outgrowing its room, returns the kind of the error.
    pub(in crate::store) fn edit_failure_kind(&self, id: NodeId) -> Option<Kind> {
        let written = self.written.lock();
        written.edited.get(&id).filter(|e| e.state.has_failed()).map(|e| e.state.failure_error().kind())
    }

    /// Marks a value that is edited in place as failed, so that it is evicted and truncated at the next sample of its size.
    pub(in crate::store) fn fail_edit(&self, id: NodeId) {
        if let Some(edited) = self.written.lock().edited.get(&id) {
            edited.state.mark_failed();
        }
    }

    /// Records that a value that is edited in place was unpinned because it grew too large.
    pub(in crate::store) fn note_unpinned_for_growth(&self, id: NodeId) {
        if let Some(edited) = self.written.lock().edited.get_mut(&id) {
            edited.lost_pin = true;
        }
    }

    /// The file names and nodes of the staged values whose writes began in one of these tenant epochs.
    pub(in crate::store) fn staged_in_tenant_epochs(
        &self,
        tenant_epochs: &[Arc<TenantEpoch>],
    ) -> Vec<(String, NodeId)> {
        let epochs: HashSet<_> =
            tenant_epochs.iter().map(|tenant_epoch| (tenant_epoch.number, tenant_epoch.epoch)).collect();
        let written = self.written.lock();
        let under = |w: &StagedEntry| epochs.contains(&(w.tenant_epoch.number, w.tenant_epoch.epoch));
        written.staged.iter().filter(|(_, w)| under(w)).map(|(name, w)| (name.clone(), w.node)).collect()
    }

    /// The nodes of a tenant's staged values.
    pub(in crate::store) fn staged_nodes_of_tenant(&self, tenant: TenantNumber) -> Vec<NodeId> {
        self.written
            .lock()
            .staged
            .values()
            .filter(|w| w.tenant_epoch.number == tenant)
            .map(|w| w.node)
            .collect()
    }

    /// The values that are being edited in place.
    pub(in crate::store) fn in_place_edits(&self) -> Vec<InPlaceEdit> {
        let now = Instant::now();
        let is_recent = |at| now < at + limits::PUT_FREE_SPACE_TIMEOUT;
        let written = self.written.lock();
        written
            .edited
            .iter()
            .map(|(id, it)| InPlaceEdit { node: *id, is_closing: it.closed_at.is_some_and(is_recent) })
            .collect()
    }

    pub(in crate::store) fn was_unpinned_for_growth(&self, id: NodeId) -> bool {
        self.written.lock().edited.get(&id).is_some_and(|edited| edited.lost_pin)
    }

    /// Records the space that an edited value occupies. Returns whether that size has stayed the same for long
    /// enough to be added to usage.
    pub(in crate::store) fn has_stopped_growing(
        &self,
        id: NodeId,
        allocated_bytes: u64,
        now: Instant,
    ) -> bool {
        let mut written = self.written.lock();
        let Some(edited) = written.edited.get_mut(&id) else { return false };
        if edited.seen.0 != allocated_bytes {
            edited.seen = (allocated_bytes, now);
        }
        now >= edited.seen.1 + limits::EDIT_RESTS
    }

    /// A count that grows with each edit of a node. A reader without the key's lock compares it before and
    /// after, to detect an edit.
    pub(in crate::store) fn edit_count_of(&self, id: NodeId) -> u64 {
        self.edits[id.slot() as usize % self.edits.len()].load(Ordering::Acquire)
    }

    pub(in crate::store) fn increment_edit_count(&self, id: NodeId) {
        self.edits[id.slot() as usize % self.edits.len()].fetch_add(1, Ordering::AcqRel);
    }

    /// Lists the staged values and the edits in place.
    pub(in crate::store) fn all(&self) -> Vec<ValueBeingWritten> {
        let written = self.written.lock();
        let staged = written.staged.values().filter_map(|w| {
            let file = w.file.upgrade()?;
            let state = w.state.upgrade()?;
            Some(ValueBeingWritten { file, state, node: w.node, staged_by: Some(w.tenant_epoch.number) })
        });
        let edited = written.edited.iter().map(|(id, e)| ValueBeingWritten {
            file: Arc::clone(&e.file),
            state: Arc::clone(&e.state),
            node: *id,
            staged_by: None,
        });
        staged.chain(edited).collect()
    }

    /// Stores the result of a sample: the bytes being written, and whether they are near the quota.
    pub(in crate::store) fn store_sampled_bytes(&self, staged_bytes: u64, is_near: bool) {
        self.is_near_quota.store(is_near, Ordering::Relaxed);
        self.staged_bytes.store(staged_bytes, Ordering::Relaxed);
    }

    /// The bytes that the values being written occupied at the last sample, beyond what usage counts.
    pub(in crate::store) fn staged_bytes(&self) -> u64 {
        self.staged_bytes.load(Ordering::Relaxed)
    }

    /// Returns whether values are being written, or recently were.
    pub(in crate::store) fn has_recent_writes(&self) -> bool {
        self.sampling.load(Ordering::Acquire)
    }

    /// Wakes the thread that samples the sizes of written files. Returns whether it was idle.
    pub(in crate::store) fn wake_file_size_sampler(&self) -> bool {
        let was_at_rest = !self.sampling.swap(true, Ordering::SeqCst);
        if was_at_rest {
            self.signal.wake();
        }
        was_at_rest
    }

    /// Marks the thread that samples file sizes as idle if nothing is being written, so that the next writer wakes it.
    /// Returns whether it is idle.
    pub(in crate::store) fn mark_sampler_idle_if_no_writes(&self) -> bool {
        stall!("watch.rest");
        self.sampling.store(false, Ordering::SeqCst);
        // Check the table only after clearing `sampling`. A writer that arrived while the flag was set sent no wake-up, so
        // the thread that samples file sizes would otherwise sleep without seeing that writer.
        let rests = self.written.lock().is_empty();
        if !rests {
            self.sampling.store(true, Ordering::SeqCst);
        }
        rests
    }

    /// Runs the loop of the thread that samples file sizes: calls `sample` whenever one is due, until it returns false or
    /// [`OpenWriteTable::stop_sampling_loop`] is called.
    pub(in crate::store) fn run_sampling_loop(&self, mut sample: impl FnMut() -> bool) {
        let mut idle_samples = 0;
        let mut sampling = false;
        let mut took = Duration::ZERO;
        loop {
            let asked = !sampling && self.has_recent_writes();
            let writing = !self.written.lock().is_empty();
            idle_samples = if writing || asked { 0 } else { idle_samples + 1 };
            sampling = idle_samples < limits::IDLE_LOOKS || !self.mark_sampler_idle_if_no_writes();
            let wait = match self.is_near_quota.load(Ordering::Relaxed) {
                true => limits::STAGED_POLL_NEAR,
                false if sampling => limits::STAGED_POLL,
                false => SAMPLER_IDLE_SLEEP,
            };
            // Sleep for a multiple of the last sample's duration, so that sampling never uses a whole processor.
            if !self.signal.wait(wait.max(took * limits::LOOKS_REST)) {
                return;
            }
            let begin = Instant::now();
            if !sample() {
                return;
            }
            took = begin.elapsed();
        }
    }

    pub(in crate::store) fn stop_sampling_loop(&self) {
        self.signal.stop();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: NodeId = NodeId(7);

    fn with_editors(editors: u32) -> OpenWriteTable {
        let writes = OpenWriteTable::new();
        let file = Arc::new(tempfile::tempfile().unwrap());
        (0..editors).for_each(|_| writes.add_editor(KEY, &file));
        writes
    }

    #[test]
    fn what_became_of_an_edit_is_known_until_its_last_editor_is_gone() {
        let writes = with_editors(2);
        let state = || {
            (writes.all().len(), writes.edit_failure_kind(KEY).is_some(), writes.was_unpinned_for_growth(KEY))
        };
        assert_eq!(state(), (1, false, false));
        writes.fail_edit(KEY);
        writes.note_unpinned_for_growth(KEY);
        writes.remove_editor(KEY);
        assert_eq!(state(), (1, true, true));
        writes.remove_editor(KEY);
        assert_eq!(state(), (0, false, false));
    }

    #[test]
    fn growth_rests_once_it_has_stopped_for_a_while() {
        let writes = with_editors(1);
        let begin = Instant::now();
        let samples = [(4096, 0), (8192, 2), (8192, 3), (8192, 4), (12288, 6)];
        let rested = samples.map(|(bytes, halves)| {
            writes.has_stopped_growing(KEY, bytes, begin + limits::EDIT_RESTS * halves / 2)
        });
        assert_eq!(rested, [false, false, false, true, false]);
    }

    #[test]
    fn the_watch_is_woken_once_and_rests_only_when_nothing_is_written() {
        let writes = with_editors(1);
        assert_eq!([writes.wake_file_size_sampler(), writes.wake_file_size_sampler()], [true, false]);
        assert!(!writes.mark_sampler_idle_if_no_writes() && writes.has_recent_writes());
        writes.remove_editor(KEY);
        assert!(writes.mark_sampler_idle_if_no_writes() && !writes.has_recent_writes());
        assert!(writes.wake_file_size_sampler());
    }
}
