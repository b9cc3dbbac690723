//! The watch: the thread that looks at the values being written, since where the kernel writes, nothing stops a writer
//! before its close.
//!
//! Values in staging count with what they occupy; values that are edited in place with what they have grown since usage
//! last counted them, or, when their key is gone, with all of it. One that can never fit is emptied, and so is, while all of
//! them together pass the quota, the one that has grown most since they last fitted: what was accepted stays, and who comes
//! later is refused. What is being written ends at the quota plus what is written between two looks, and so does what a
//! writer adds to a value that was given up. A published value is taken from its readers first: the key is evicted. The
//! nearer the bytes are to the quota, the more often the watch looks; what it empties it does not wait for.

use std::fs::File;
use std::sync::Arc;
use std::time::Instant;

use super::staged_state::StagedState;
use super::writes::Write;
use crate::config::limits;
use crate::error::{Error, Kind, Result};
use crate::os;
use crate::store::Store;
use crate::store::counters::Reason;
use crate::store::index::NodeId;
use crate::store::index::home::TenantEpoch;
use crate::store::threads::worker::start_thread;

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
    /// One more may change the value of a node in place, until `Writes::forget_edited`.
    pub(in crate::store) fn watch_edited(&self, id: NodeId, file: &Arc<File>) {
        self.writes.add_editor(id, file);
        self.wake_watch();
    }

    /// [`Kind::TenantQuota`] where it has lost its pin while it was edited.
    pub(in crate::store) fn has_pin(&self, id: NodeId) -> Result<()> {
        if self.writes.has_lost_pin(id) && !self.is_pinned(id) {
            let sentence =
                "the value has grown past its tenant's limit for pins: it is kept, but no longer pinned";
            return Err(Error::new(Kind::TenantQuota, sentence));
        }
        Ok(())
    }

    pub(super) fn wake_watch(&self) {
        if self.writes.wake() {
            self.capacity.wake_keeper();
        }
    }

    /// Unlinks the values being written under epochs that are over: they can never be published. Whoever writes them
    /// keeps the open file, and is watched as before.
    pub(in crate::store) fn give_up_staged(&self, homes: &[Arc<TenantEpoch>]) -> Result<()> {
        self.writes.staged_under(homes).iter().try_for_each(|name| {
            step!("removal.staged");
            self.disk.staging().unlink(name).map(drop)
        })
    }

    /// A value in staging that was admitted under the epoch of a home, if one is left.
    pub(in crate::store) fn staged_below(&self, homes: &[Arc<TenantEpoch>]) -> Result<Option<String>> {
        for name in self.writes.staged_under(homes) {
            if self.disk.staging().stat(&name)?.is_some() {
                return Ok(Some(name));
            }
        }
        Ok(None)
    }

    /// Starts the watch: a thread of its own, since a round of evictions may take long, and a look that comes late is a
    /// fuller disk. It ends with the store.
    pub(in crate::store) fn start_watch(self: &Arc<Self>) -> Result<()> {
        let (store, writes) = (Arc::downgrade(self), Arc::clone(&self.writes));
        let run = move || {
            os::process::stand_back(limits::WATCH_NICE);
            writes.watch(|| store.upgrade().inspect(Store::look_at_written).is_some());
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
        let is_disk_near =
            self.capacity.headroom.ample_now().is_none() && looks.iter().any(|l| l.fate.is_left_to_kernel());
        let near = (near || is_disk_near || left || !lost.is_empty()) && watched <= limits::WATCHED_CLOSELY;
        self.writes.note_look(sum + granted, near);
    }

    /// What is being written, and of that what can never be kept: all of it where the disk is full.
    fn looks(&self, full: bool) -> (Vec<WriteSample>, Vec<WriteSample>) {
        let (mut kept, mut lost, largest) = (Vec::new(), Vec::new(), self.largest_value_bytes());
        for Write { file, fate, node, staged_by } in self.writes.all() {
            let edited = staged_by.is_none().then_some(node);
            let Ok(attr) = os::stat_unsettled(&*file) else { continue };
            let allocated_bytes = attr.allocated_bytes();
            let counted = match staged_by {
                None => self.counted(node),
                Some(tenant) => Counted { bytes: 0, most: None, tenant },
            };
            let bytes = allocated_bytes.saturating_sub(counted.bytes);
            // What is edited in place was written by somebody who saw that the disk was full.
            let needs_disk = match edited {
                None => !fate.is_preallocated(attr.size_bytes),
                Some(_) => bytes >= limits::EDIT_ON_FULL_DISK_BYTES,
            };
            let is_suspect = fate.may_have_met_full_disk(attr.size_bytes, &self.capacity.headroom);
            // A reader would see zeros after a truncation, so a readable value keeps its data while the disk has any room.
            let missed = full && needs_disk || is_suspect && !fate.is_readable();
            let outgrown = allocated_bytes > counted.most.unwrap_or(largest);
            let doomed = counted.most.is_some() && fate.is_doomed();
            let is_granted = self.index.lock().is_granted(node, attr.size_bytes);
            if (missed || is_suspect) && !is_granted && !fate.is_doomed() {
                self.explain_min_free();
            }
            if is_suspect && !is_granted && !fate.is_doomed() && fate.doom_unclaimed() {
                log::warn!(
                    "a value will not be published: the disk was nearly full while the kernel wrote it"
                );
            }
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
        let now = Instant::now();
        for (id, look) in looks.iter().filter_map(|look| Some((look.edited?, look))) {
            if !self.writes.has_rested(id, look.allocated_bytes, now) || look.bytes == 0 {
                continue;
            }
            if !look.is_granted && look.allocated_bytes > self.most_in_place(id) {
                // Another one that came to rest just now has taken its room.
                self.writes.doom_edit(id);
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
