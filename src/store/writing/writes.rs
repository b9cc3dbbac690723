//! The table of the values that are being written, staged or in place. `write_watch` samples it.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use super::staged_state::StagedState;
use crate::config::limits;
use crate::store::index::NodeId;
use crate::store::index::home::TenantEpoch;
use crate::store::threads::worker::WakeSignal;
use crate::sync::Mutex;

/// How long the watch sleeps while nothing is written: the next writer wakes it.
const IDLE_SLEEP: Duration = Duration::from_secs(3600);

/// A value in staging.
struct Staging {
    tenant_epoch: Arc<TenantEpoch>,
    node: NodeId,
    file: Weak<File>,
    state: Weak<StagedState>,
}

/// A value that is edited in place, until its last editor is gone.
struct Edited {
    file: Arc<File>,
    state: Arc<StagedState>,
    editors: u32,
    /// What it occupied at a look, and since when.
    seen: (u64, Instant),
    /// It has grown past what may be pinned, and is pinned no more: each close says so.
    lost_pin: bool,
}

#[derive(Default)]
struct Written {
    /// By name in staging.
    staged: HashMap<String, Staging>,
    edited: HashMap<NodeId, Edited>,
    orphans: Vec<OrphanedWriter>,
}

impl Written {
    fn is_empty(&self) -> bool {
        self.staged.is_empty() && self.edited.is_empty() && self.orphans.is_empty()
    }
}

/// A value that a program may write whose daemon has died.
#[derive(Clone)]
pub(in crate::store) struct OrphanedWriter {
    pub(super) file: Arc<File>,
    pub(super) state: Arc<StagedState>,
    /// The key that it edits, or did.
    pub(super) edits: Option<NodeId>,
    pub(super) polled_at: Instant,
}

/// A value that is being written.
pub(in crate::store) struct Write {
    pub(in crate::store) file: Arc<File>,
    pub(in crate::store) state: Arc<StagedState>,
    pub(in crate::store) node: NodeId,
    /// The tenant of a staged value; none for an edit in place.
    pub(in crate::store) staged_by: Option<u32>,
}

/// The values that are being written, and the pace of the watch over them.
pub(in crate::store) struct Writes {
    written: Mutex<Written>,
    /// How many edits in place have begun, by node.
    edits: [AtomicU64; 256],
    staged_bytes: AtomicU64,
    /// Values are being written, or were lately: the watch and the keeper look often, and need not be woken for one more.
    sampling: AtomicBool,
    /// They have come near the quota: the next look is soon.
    near: AtomicBool,
    signal: WakeSignal,
}

impl Writes {
    pub(in crate::store) fn new() -> Self {
        Writes {
            written: Mutex::default(),
            edits: std::array::from_fn(|_| AtomicU64::new(0)),
            staged_bytes: AtomicU64::new(0),
            sampling: AtomicBool::new(false),
            near: AtomicBool::new(false),
            signal: WakeSignal::default(),
        }
    }

    pub(super) fn add_staged(
        &self,
        tenant_epoch: &Arc<TenantEpoch>,
        node: NodeId,
        name: &str,
        file: &Arc<File>,
        state: &Arc<StagedState>,
    ) {
        let (tenant_epoch, file, state) =
            (Arc::clone(tenant_epoch), Arc::downgrade(file), Arc::downgrade(state));
        self.written.lock().staged.insert(name.to_owned(), Staging { tenant_epoch, node, file, state });
    }

    pub(in crate::store) fn add_editor(&self, id: NodeId, file: &Arc<File>) {
        let new = || Edited {
            file: Arc::clone(file),
            state: Arc::default(),
            editors: 0,
            seen: (0, Instant::now()),
            lost_pin: false,
        };
        self.written.lock().edited.entry(id).or_insert_with(new).editors += 1;
    }

    /// Nobody writes a value in staging any more.
    pub(super) fn forget_staged(&self, name: &str) {
        self.written.lock().staged.remove(name);
    }

    pub(super) fn forget_edited(&self, id: NodeId) {
        let mut written = self.written.lock();
        if let Some(edited) = written.edited.get_mut(&id) {
            edited.editors = edited.editors.saturating_sub(1);
            if edited.editors == 0 {
                written.edited.remove(&id);
            }
        }
    }

    /// Whether a value that is edited in place has outgrown the quota, and is lost.
    pub(in crate::store) fn is_edit_lost(&self, id: NodeId) -> bool {
        self.written.lock().edited.get(&id).is_some_and(|e| e.state.is_doomed())
    }

    /// The watch is to take a value away that is edited in place.
    pub(in crate::store) fn fail_edit(&self, id: NodeId) {
        if let Some(edited) = self.written.lock().edited.get(&id) {
            edited.state.mark_failed();
        }
    }

    /// What is edited in place is pinned no more, since it has grown too large for that.
    pub(in crate::store) fn lose_pin(&self, id: NodeId) {
        if let Some(edited) = self.written.lock().edited.get_mut(&id) {
            edited.lost_pin = true;
        }
    }

    /// Names in staging of values that were admitted under the epochs of homes.
    pub(in crate::store) fn staged_under(&self, tenant_epochs: &[Arc<TenantEpoch>]) -> Vec<String> {
        let epochs: HashSet<_> =
            tenant_epochs.iter().map(|tenant_epoch| (tenant_epoch.number, tenant_epoch.epoch)).collect();
        let written = self.written.lock();
        let under = |w: &Staging| epochs.contains(&(w.tenant_epoch.number, w.tenant_epoch.epoch));
        written.staged.iter().filter(|(_, w)| under(w)).map(|(name, _)| name.clone()).collect()
    }

    pub(in crate::store) fn has_lost_pin(&self, id: NodeId) -> bool {
        self.written.lock().edited.get(&id).is_some_and(|edited| edited.lost_pin)
    }

    /// Notes what an edited value occupies; whether that has stayed the same for long enough to count as used.
    pub(super) fn has_stopped_growing(&self, id: NodeId, allocated_bytes: u64, now: Instant) -> bool {
        let mut written = self.written.lock();
        let Some(edited) = written.edited.get_mut(&id) else { return false };
        if edited.seen.0 != allocated_bytes {
            edited.seen = (allocated_bytes, now);
        }
        now >= edited.seen.1 + limits::EDIT_RESTS
    }

    /// Grows with each edit of a node: whoever reads a value without a lock sees whether it stayed as it was.
    pub(in crate::store) fn edits_of(&self, id: NodeId) -> u64 {
        self.edits[id.slot() as usize % self.edits.len()].load(Ordering::Acquire)
    }

    pub(super) fn count_edit(&self, id: NodeId) {
        self.edits[id.slot() as usize % self.edits.len()].fetch_add(1, Ordering::AcqRel);
    }

    pub(super) fn add_orphan(&self, orphan: OrphanedWriter) {
        self.written.lock().orphans.push(orphan);
    }

    pub(super) fn orphans(&self) -> Vec<OrphanedWriter> {
        self.written.lock().orphans.clone()
    }

    pub(super) fn forget_orphan(&self, file: &Arc<File>) {
        self.written.lock().orphans.retain(|one| !Arc::ptr_eq(&one.file, file));
    }

    /// It has just been asked whether the orphan is still there.
    pub(super) fn note_polled(&self, file: &Arc<File>) {
        for one in self.written.lock().orphans.iter_mut().filter(|one| Arc::ptr_eq(&one.file, file)) {
            one.polled_at = Instant::now();
        }
    }

    /// The staged values and the edits in place.
    pub(in crate::store) fn all(&self) -> Vec<Write> {
        let written = self.written.lock();
        let staged = written.staged.values().filter_map(|w| {
            let (file, state) = (w.file.upgrade()?, w.state.upgrade()?);
            Some(Write { file, state, node: w.node, staged_by: Some(w.tenant_epoch.number) })
        });
        let edited = written.edited.iter().map(|(id, e)| Write {
            file: Arc::clone(&e.file),
            state: Arc::clone(&e.state),
            node: *id,
            staged_by: None,
        });
        staged.chain(edited).collect()
    }

    /// Keeps the result of a look: what they occupy, and whether that is near the quota.
    pub(super) fn note_sample(&self, staged_bytes: u64, is_near: bool) {
        self.near.store(is_near, Ordering::Relaxed);
        self.staged_bytes.store(staged_bytes, Ordering::Relaxed);
    }

    /// What they occupied at the last look, beside what usage counts.
    pub(in crate::store) fn staged_bytes(&self) -> u64 {
        self.staged_bytes.load(Ordering::Relaxed)
    }

    /// Whether there are any, or were lately.
    pub(in crate::store) fn are_active(&self) -> bool {
        self.sampling.load(Ordering::Acquire)
    }

    /// Wakes the watch; whether it was at rest.
    pub(in crate::store) fn wake(&self) -> bool {
        let was_at_rest = !self.sampling.swap(true, Ordering::SeqCst);
        if was_at_rest {
            self.signal.wake();
        }
        was_at_rest
    }

    /// Whether nothing is being written, so that whoever begins wakes the watch; else it goes on looking.
    pub(in crate::store) fn may_rest(&self) -> bool {
        stall!("watch.rest");
        self.sampling.store(false, Ordering::SeqCst);
        // Who came before this woke nobody: asked after it, or the watch would sleep beside a writer at full speed.
        let rests = self.written.lock().is_empty();
        if !rests {
            self.sampling.store(true, Ordering::SeqCst);
        }
        rests
    }

    /// Calls `look` whenever a look is due, until it returns false or [`Writes::stop`] is called.
    pub(super) fn watch(&self, mut sample: impl FnMut() -> bool) {
        let (mut idle_samples, mut sampling, mut took) = (0, false, Duration::ZERO);
        loop {
            let asked = !sampling && self.are_active();
            let writing = !self.written.lock().is_empty();
            idle_samples = if writing || asked { 0 } else { idle_samples + 1 };
            sampling = idle_samples < limits::IDLE_LOOKS || !self.may_rest();
            let wait = match self.near.load(Ordering::Relaxed) {
                true => limits::STAGED_POLL_NEAR,
                false if sampling => limits::STAGED_POLL,
                false => IDLE_SLEEP,
            };
            // However many values are being written, others have the processor most of the time.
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

    /// Ends the watch.
    pub(in crate::store) fn stop(&self) {
        self.signal.stop();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: NodeId = NodeId(7);

    fn with_editors(editors: u32) -> Writes {
        let (writes, file) = (Writes::new(), Arc::new(tempfile::tempfile().unwrap()));
        (0..editors).for_each(|_| writes.add_editor(KEY, &file));
        writes
    }

    #[test]
    fn what_became_of_an_edit_is_known_until_its_last_editor_is_gone() {
        let writes = with_editors(2);
        let state = || (writes.all().len(), writes.is_edit_lost(KEY), writes.has_lost_pin(KEY));
        assert_eq!(state(), (1, false, false));
        writes.fail_edit(KEY);
        writes.lose_pin(KEY);
        writes.forget_edited(KEY);
        assert_eq!(state(), (1, true, true));
        writes.forget_edited(KEY);
        assert_eq!(state(), (0, false, false));
    }

    #[test]
    fn growth_rests_once_it_has_stopped_for_a_while() {
        let (writes, begin) = (with_editors(1), Instant::now());
        let samples = [(4096, 0), (8192, 2), (8192, 3), (8192, 4), (12288, 6)];
        let rested = samples.map(|(bytes, halves)| {
            writes.has_stopped_growing(KEY, bytes, begin + limits::EDIT_RESTS * halves / 2)
        });
        assert_eq!(rested, [false, false, false, true, false]);
    }

    #[test]
    fn the_watch_is_woken_once_and_rests_only_when_nothing_is_written() {
        let writes = with_editors(1);
        assert_eq!([writes.wake(), writes.wake()], [true, false]);
        assert!(!writes.may_rest() && writes.are_active());
        writes.forget_edited(KEY);
        assert!(writes.may_rest() && !writes.are_active());
        assert!(writes.wake());
    }
}
