//! The watch: the thread that looks at the values being written, since where the kernel writes, nothing stops a writer
//! before its close.
//!
//! Values in staging count with what they occupy; values that are edited in place with what they have grown since usage
//! last counted them, or, when their key is gone, with all of it. One that can never fit is emptied, and so is, while all of
//! them together pass the quota, the one that has grown most since they last fitted: what was accepted stays, and who comes
//! later is refused. What is being written ends at the quota plus what is written between two looks, and so does what a
//! writer adds to a value that was given up. A published value is taken from its readers first: the key is evicted. The
//! nearer the bytes are to the quota, the more often the watch looks; what it empties it does not wait for.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use super::staged_state::StagedState;
use crate::config::limits;
use crate::error::{Error, Kind, Result};
use crate::os;
use crate::store::Store;
use crate::store::counters::Reason;
use crate::store::index::NodeId;
use crate::store::index::home::TenantEpoch;
use crate::store::threads::worker::{WakeSignal, start_thread};
use crate::sync::Mutex;

/// How long the watch sleeps while nothing is written: the next writer wakes it.
const REST: Duration = Duration::from_secs(3600);

/// A value in staging.
struct Staging {
    home: Arc<TenantEpoch>,
    node: NodeId,
    file: Weak<File>,
    fate: Weak<StagedState>,
}

/// A value that is edited in place, until its last editor is gone.
struct Edited {
    file: Arc<File>,
    fate: Arc<StagedState>,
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
    left: Vec<OrphanedWriter>,
}

impl Written {
    fn is_empty(&self) -> bool {
        self.staged.is_empty() && self.edited.is_empty() && self.left.is_empty()
    }
}

/// What is watched, and what wakes the watch.
#[derive(Default)]
pub(in crate::store) struct Watch {
    written: Mutex<Written>,
    /// Values are being written, or were lately: the watch and the keeper look often, and need not be woken for one more.
    looking: AtomicBool,
    /// They have come near the quota: the next look is soon.
    near: AtomicBool,
    bell: WakeSignal,
}

impl Watch {
    pub(in crate::store) fn is_looking(&self) -> bool {
        self.looking.load(Ordering::Acquire)
    }

    pub(in crate::store) fn stop(&self) {
        self.bell.stop();
    }

    /// Whether nothing is being written, so that whoever begins wakes the watch; else it goes on looking.
    pub(in crate::store) fn may_rest(&self) -> bool {
        stall!("watch.rest");
        self.looking.store(false, Ordering::SeqCst);
        // Who came before this woke nobody: asked after it, or the watch would sleep beside a writer at full speed.
        let rests = self.written.lock().is_empty();
        if !rests {
            self.looking.store(true, Ordering::SeqCst);
        }
        rests
    }

    /// What programs write whose daemon has died.
    pub(super) fn with_left<T>(&self, run: impl FnOnce(&mut Vec<OrphanedWriter>) -> T) -> T {
        run(&mut self.written.lock().left)
    }

    fn edit(&self, id: NodeId, file: &Arc<File>) {
        let new = || Edited {
            file: Arc::clone(file),
            fate: Arc::default(),
            editors: 0,
            seen: (0, Instant::now()),
            lost_pin: false,
        };
        self.written.lock().edited.entry(id).or_insert_with(new).editors += 1;
    }
}

/// One value at one look.
struct WriteSample {
    /// What it occupies beside what usage counts.
    bytes: u64,
    allocated_bytes: u64,
    file: Arc<File>,
    fate: Arc<StagedState>,
    /// The node whose value is edited in place.
    edited: Option<NodeId>,
    /// Whose it is.
    tenant: u32,
    /// Its space was granted before it was written: it is never emptied.
    is_granted: bool,
}

impl WriteSample {
    /// Whether it is emptied for want of room that others hold: a key that was there, and has grown by little, is not.
    fn gives_way(&self) -> bool {
        self.bytes > if self.edited.is_some() { limits::EDIT_ON_FULL_DISK_BYTES } else { 0 }
    }
}

impl Store {
    pub(super) fn watch_staged(
        &self,
        (home, node): (&Arc<TenantEpoch>, NodeId),
        name: &str,
        file: &Arc<File>,
        fate: &Arc<StagedState>,
    ) {
        let (home, file, fate) = (Arc::clone(home), Arc::downgrade(file), Arc::downgrade(fate));
        self.writes.watch.written.lock().staged.insert(name.to_owned(), Staging { home, node, file, fate });
        self.wake_watch();
    }

    /// Nobody writes a value in staging any more.
    pub(super) fn forget_staged(&self, name: &str) {
        self.writes.watch.written.lock().staged.remove(name);
    }

    /// One more may change the value of a node in place, until [`Store::forget_edited`].
    pub(in crate::store) fn watch_edited(&self, id: NodeId, file: &Arc<File>) {
        self.writes.watch.edit(id, file);
        self.wake_watch();
    }

    pub(super) fn forget_edited(&self, id: NodeId) {
        let mut written = self.writes.watch.written.lock();
        if let Some(edited) = written.edited.get_mut(&id) {
            edited.editors = edited.editors.saturating_sub(1);
            if edited.editors == 0 {
                written.edited.remove(&id);
            }
        }
    }

    /// Whether a value that is edited in place has outgrown the quota, and is lost.
    pub(in crate::store) fn is_edit_lost(&self, id: NodeId) -> bool {
        self.writes.watch.written.lock().edited.get(&id).is_some_and(|e| e.fate.is_doomed())
    }

    /// The watch is to take a value away that is edited in place.
    pub(in crate::store) fn doom_edit(&self, id: NodeId) {
        if let Some(edited) = self.writes.watch.written.lock().edited.get(&id) {
            edited.fate.doom();
        }
    }

    /// What is edited in place is pinned no more, since it has grown too large for that.
    pub(in crate::store) fn lose_pin(&self, id: NodeId) {
        if let Some(edited) = self.writes.watch.written.lock().edited.get_mut(&id) {
            edited.lost_pin = true;
        }
    }

    /// [`Kind::TenantQuota`] where it has lost its pin while it was edited.
    pub(in crate::store) fn has_pin(&self, id: NodeId) -> Result<()> {
        let has_lost = self.writes.watch.written.lock().edited.get(&id).is_some_and(|edited| edited.lost_pin);
        if has_lost && !self.is_pinned(id) {
            let sentence =
                "the value has grown past what may be pinned of its tenant: it is kept, and pinned no more";
            return Err(Error::new(Kind::TenantQuota, sentence));
        }
        Ok(())
    }

    pub(super) fn watch_one_more(&self, left: OrphanedWriter) {
        self.writes.watch.with_left(|all| all.push(left));
        self.wake_watch();
    }

    fn wake_watch(&self) {
        if !self.writes.watch.looking.swap(true, Ordering::SeqCst) {
            self.writes.watch.bell.wake();
            self.wake_keeper();
        }
    }

    /// Names in staging of values that were admitted under the epochs of homes.
    fn staged_under(&self, homes: &[Arc<TenantEpoch>]) -> Vec<String> {
        let epochs: HashSet<_> = homes.iter().map(|home| (home.number, home.epoch)).collect();
        let written = self.writes.watch.written.lock();
        let under = |w: &Staging| epochs.contains(&(w.home.number, w.home.epoch));
        written.staged.iter().filter(|(_, w)| under(w)).map(|(name, _)| name.clone()).collect()
    }

    /// Unlinks the values being written under epochs that are over: they can never be published. Whoever writes them
    /// keeps the open file, and is watched as before.
    pub(in crate::store) fn give_up_staged(&self, homes: &[Arc<TenantEpoch>]) -> Result<()> {
        self.staged_under(homes).iter().try_for_each(|name| {
            step!("removal.staged");
            self.disk.staging().unlink(name).map(drop)
        })
    }

    /// A value in staging that was admitted under the epoch of a home, if one is left.
    pub(in crate::store) fn staged_below(&self, homes: &[Arc<TenantEpoch>]) -> Result<Option<String>> {
        for name in self.staged_under(homes) {
            if self.disk.staging().stat(&name)?.is_some() {
                return Ok(Some(name));
            }
        }
        Ok(None)
    }

    /// Starts the watch: a thread of its own, since a round of evictions may take long, and a look that comes late is a
    /// fuller disk. It ends with the store.
    pub(in crate::store) fn start_watch(self: &Arc<Self>) -> Result<()> {
        let (store, watch) = (Arc::downgrade(self), Arc::clone(&self.writes.watch));
        let run = move || {
            os::process::stand_back(limits::WATCH_NICE);
            let (mut idle_looks, mut looking, mut took) = (0, false, Duration::ZERO);
            loop {
                let asked = !looking && watch.is_looking();
                let writing = !watch.written.lock().is_empty();
                idle_looks = if writing || asked { 0 } else { idle_looks + 1 };
                looking = idle_looks < limits::IDLE_LOOKS || !watch.may_rest();
                let wait = match watch.near.load(Ordering::Relaxed) {
                    true => limits::STAGED_POLL_NEAR,
                    false if looking => limits::STAGED_POLL,
                    false => REST,
                };
                // However many values are being written, others have the processor most of the time.
                if !watch.bell.wait(wait.max(took * limits::LOOKS_REST)) {
                    return;
                }
                let Some(store) = store.upgrade() else { return };
                let begin = Instant::now();
                store.look_at_written();
                took = begin.elapsed();
            }
        };
        start_thread("fencefs-watch", run)
    }

    /// Looks at the values being written: what they occupy, and which can never be kept.
    pub(in crate::store) fn look_at_written(self: &Arc<Self>) {
        let (mut looks, mut lost) = self.looks(self.disk_is_full());
        let (quota, watched) = (self.quota_bytes(), looks.len() + lost.len());
        let left = self.look_at_left();
        self.count_what_rests(&looks);
        let granted: u64 = looks.extract_if(.., |look| look.is_granted).map(|look| look.bytes).sum();
        // Those that are lost already go first, then what was not accepted.
        looks.sort_by_key(|l| (l.fate.is_doomed(), l.fate.beyond_accepted(l.bytes), l.bytes));
        let mut sum: u64 = looks.iter().map(|l| l.bytes).sum();
        let is_lost = |last: Option<&WriteSample>| last.is_some_and(|l| l.fate.is_doomed());
        let near = sum > 0 && sum.saturating_add(limits::STAGED_RUSH_BYTES) > quota;
        while (sum > quota || sum > quota / 2 && is_lost(looks.last()))
            && let Some(look) = looks.pop()
        {
            sum -= look.bytes;
            lost.push(look);
        }
        // What is open without a name occupies the disk as they do.
        let nameless = self.index.lock().nameless_bytes;
        while sum.saturating_add(nameless) > quota
            && let Some(at) = looks.iter().rposition(WriteSample::gives_way)
        {
            let look = looks.remove(at);
            sum -= look.bytes;
            lost.push(look);
        }
        looks.iter().for_each(|look| look.fate.accept(look.bytes));
        for (n, look) in lost.iter().enumerate() {
            self.empty(look, n < limits::EMPTIED_AT_ONCE);
        }
        let near = (near || left || !lost.is_empty()) && watched <= limits::WATCHED_CLOSELY;
        self.writes.watch.near.store(near, Ordering::Relaxed);
        self.writes.staged_bytes.store(sum + granted, Ordering::Relaxed);
    }

    /// What is being written, and of that what can never be kept: all of it where the disk is full.
    fn looks(&self, full: bool) -> (Vec<WriteSample>, Vec<WriteSample>) {
        let (mut looks, largest) = (Vec::new(), self.largest_value_bytes());
        {
            let written = self.writes.watch.written.lock();
            let staged =
                written.staged.values().filter_map(|w| Some((w.file.upgrade()?, w.fate.upgrade()?, w)));
            let edited = written.edited.iter();
            looks.extend(staged.map(|(file, fate, w)| (file, fate, w.node, Err(w.home.number))));
            looks.extend(edited.map(|(id, e)| (Arc::clone(&e.file), Arc::clone(&e.fate), *id, Ok(*id))));
        }
        let (mut kept, mut lost) = (Vec::new(), Vec::new());
        for (file, fate, node, of) in looks {
            let edited = of.ok();
            let Ok(attr) = os::stat_unsettled(&*file) else { continue };
            let allocated_bytes = attr.allocated_bytes();
            let counted = match of {
                Ok(id) => self.counted(id),
                Err(tenant) => Counted { bytes: 0, most: None, tenant },
            };
            let bytes = allocated_bytes.saturating_sub(counted.bytes);
            // What is edited in place was written by somebody who saw that the disk was full.
            let missed = full && (edited.is_none() || bytes >= limits::EDIT_ON_FULL_DISK_BYTES);
            let outgrown = allocated_bytes > counted.most.unwrap_or(largest);
            let doomed = counted.most.is_some() && fate.is_doomed();
            let is_granted = self.index.lock().is_granted(node, attr.size_bytes);
            let to = if !is_granted && (missed || outgrown) || doomed || fate.is_being_emptied() {
                &mut lost
            } else {
                &mut kept
            };
            to.push(WriteSample {
                bytes,
                allocated_bytes,
                file,
                fate,
                edited,
                tenant: counted.tenant,
                is_granted,
            });
        }
        (kept, lost)
    }

    /// What all that is being written occupies beside what usage counts.
    pub(in crate::store) fn written_bytes(&self) -> u64 {
        let (kept, lost) = self.looks(false);
        kept.iter().chain(&lost).map(|look| look.bytes).sum()
    }

    /// The same of one tenant's values.
    pub(in crate::store) fn written_bytes_of(&self, tenant: u32) -> u64 {
        let (kept, lost) = self.looks(false);
        kept.iter().chain(&lost).filter(|look| look.tenant == tenant).map(|look| look.bytes).sum()
    }

    fn counted(&self, id: NodeId) -> Counted {
        let index = self.index.lock();
        let bytes = index.linked(id).map_or_else(|_| index.nameless_bytes_of(id), |n| n.blocks * 512);
        Counted {
            bytes,
            most: index.most_in_place(id, self.quota_bytes()),
            tenant: index.at(id.slot()).tenant,
        }
    }

    /// Growth in place that has come to rest counts as used, also while its editor stays: a database may for days. Growth
    /// that goes on does not, or a writer without end would have every other key evicted before it is stopped.
    fn count_what_rests(&self, looks: &[WriteSample]) {
        let mut rested = Vec::new();
        {
            let mut written = self.writes.watch.written.lock();
            for look in looks {
                let edited = look.edited.and_then(|id| Some((id, written.edited.get_mut(&id)?)));
                let Some((id, edited)) = edited else { continue };
                if edited.seen.0 != look.allocated_bytes {
                    edited.seen = (look.allocated_bytes, Instant::now());
                } else if look.bytes > 0 && edited.seen.1.elapsed() >= limits::EDIT_RESTS {
                    rested.push((id, look));
                }
            }
        }
        for (id, look) in rested {
            if !look.is_granted && look.allocated_bytes > self.most_in_place(id) {
                // Another one that came to rest just now has taken its room.
                self.doom_edit(id);
                continue;
            }
            // Its close is told if it has lost its pin.
            let pinned = self.keeps_pin(id, &look.file);
            if let Err(e) = self.recount(id, &look.file) {
                log::debug!("a value that is edited in place is counted at its close: {e} ({pinned:?})");
            }
        }
    }

    fn empty(self: &Arc<Self>, look: &WriteSample, beside: bool) {
        let (store, edited) = (Arc::downgrade(self), look.edited);
        let remove =
            move || edited.is_none_or(|id| store.upgrade().is_some_and(|store| store.evict_edited(id)));
        look.fate.empty(&look.file, beside, remove);
    }

    /// Evicts a value under its editors, if it is still there; whether it is gone.
    pub(in crate::store) fn evict_edited(&self, id: NodeId) -> bool {
        if self.index.lock().linked(id).is_err() {
            return true;
        }
        match self.evict(id, Reason::Overgrown) {
            Ok(true) => {
                log::warn!("a value that was edited in place has outgrown the quota and is evicted");
                true
            }
            // A removal, or whoever moves it, is faster; the next look finds out.
            Ok(false) => self.index.lock().linked(id).is_err(),
            Err(e) => {
                log::warn!("a value that has outgrown the quota in place cannot be evicted: {e}");
                false
            }
        }
    }
}

/// What is counted of a value that is being written.
struct Counted {
    bytes: u64,
    /// What it may come to, while it has its name.
    most: Option<u64>,
    /// Whose it is.
    tenant: u32,
}

/// A value that such a program may write.
#[derive(Clone)]
pub(in crate::store) struct OrphanedWriter {
    pub(super) file: Arc<File>,
    pub(super) fate: Arc<StagedState>,
    /// The key that it edits, or did.
    pub(super) edits: Option<NodeId>,
    pub(super) asked: Instant,
}
