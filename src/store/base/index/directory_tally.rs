//! How many directories each tenant has, what they occupy, and which of them are empty.

use std::cmp::Reverse;
use std::time::{Duration, Instant};

use super::node::ROOT_SLOT;
use super::{Index, NodeId};
use crate::config::limits;
use crate::key::TenantNumber;
use crate::store::base::policy::Slot;
use crate::tables::SplitMap;

/// What it costs to keep a directory: only memory, an inode as well, or a disk block too.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::store) enum DirectoryStorageCost {
    /// The directory has no record, and exists only in the index.
    Memory,
    /// The directory's record fits into its inode.
    Inode,
    /// The directory's record takes a block, which counts against the quota.
    Block,
}

/// Counts of the directories below one tenant.
#[derive(Debug, Default)]
pub(in crate::store) struct DirectoryTally {
    pub(in crate::store) count: u64,
    /// Bytes allocated to the directories' records.
    pub(in crate::store) bytes: u64,
    /// The empty directories, indexed by [`DirectoryStorageCost`].
    empty: [SplitMap<Slot, ()>; 3],
}

impl DirectoryTally {
    pub(in crate::store) fn empty_directory_count(&self, cost: DirectoryStorageCost) -> usize {
        self.empty[cost as usize].len()
    }

    fn remove_empty(&mut self, slot: Slot) {
        self.empty.iter_mut().for_each(|empty| _ = empty.remove(&slot));
    }
}

/// An empty directory that may be deleted to free resources. Candidates sort in the order in which they are deleted.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::store) struct ReclaimableEmptyDirectory {
    /// An estimate of how many directories the tenant has at this directory's depth. Directories with a high estimate are
    /// deleted first: many siblings suggest a program that creates directories on demand, while few suggest a fixed set
    /// that a program relies on.
    fan_out: Reverse<u64>,
    changed_at: crate::os::Timespec,
    pub(in crate::store) id: NodeId,
}

impl Index {
    fn is_directory_below_tenant(&self, slot: Slot) -> bool {
        self.at(slot).dir.is_some() && self.at(slot).parent != ROOT_SLOT
    }

    pub(super) fn tally_linked_directory(&mut self, slot: Slot) {
        if self.is_directory_below_tenant(slot) {
            self.directories.entry(self.at(slot).tenant).or_default().count += 1;
        }
    }

    pub(super) fn tally_unlinked_directory(&mut self, slot: Slot) {
        let tenant = self.at(slot).tenant;
        if self.is_directory_below_tenant(slot)
            && let Some(tally) = self.directories.get_mut(&tenant)
        {
            tally.remove_empty(slot);
            tally.count -= 1;
            if tally.count == 0 {
                self.directories.remove(&tenant);
            }
        }
    }

    /// Updates the tally after a linked directory's size or emptiness changed. `old_bytes` is the size counted for it so
    /// far.
    pub(super) fn tally_changed_directory(&mut self, slot: Slot, old_bytes: u64) {
        let node = &self.nodes[slot as usize];
        let (Some(dir), true) = (&node.dir, self.is_directory_below_tenant(slot)) else { return };
        let Some(tally) = self.directories.get_mut(&node.tenant) else { return };
        tally.bytes = tally.bytes - old_bytes + node.bytes();
        tally.remove_empty(slot);
        if dir.children.is_empty() {
            let cost = match (dir.recorded, node.blocks) {
                (false, _) => DirectoryStorageCost::Memory,
                (true, 0) => DirectoryStorageCost::Inode,
                (true, _) => DirectoryStorageCost::Block,
            };
            tally.empty[cost as usize].insert(slot, ());
        }
    }

    /// Updates the count of empty directories after a directory got its first entry or lost its last. A new directory is
    /// protected from automatic deletion for longer than others; this also shortens that time to the usual grace period.
    pub(super) fn update_empty_directory_tally(&mut self, slot: Slot) {
        self.tally_changed_directory(slot, self.at(slot).bytes());
        if let Some(dir) = &mut self.nodes[slot as usize].dir {
            dir.kept_until =
                dir.kept_until.map(|until| until.min(Instant::now() + limits::EMPTY_DIRECTORY_GRACE_PERIOD));
        }
    }

    /// If the node is a directory, notes that it was just used, which keeps it from being reclaimed for a while.
    pub(in crate::store) fn note_directory_use(&mut self, slot: Slot) {
        self.protect_directory_from_reclaim(slot, limits::EMPTY_DIRECTORY_GRACE_PERIOD);
    }

    /// Keeps a new, empty directory from being reclaimed before the put that follows. Its first entry ends that.
    pub(in crate::store) fn protect_new_directory_from_reclaim(&mut self, id: NodeId) {
        if self.dir(id).is_ok_and(|dir| dir.children.is_empty()) {
            self.protect_directory_from_reclaim(id.slot(), limits::NEW_DIRECTORY_GRACE_PERIOD);
        }
    }

    fn protect_directory_from_reclaim(&mut self, slot: Slot, time: Duration) {
        if let Some(dir) = &mut self.nodes[slot as usize].dir {
            dir.kept_until = dir.kept_until.max(Some(Instant::now() + time));
        }
    }

    /// Returns up to `most` of a tenant's empty directories with this `cost`, unsorted. The selection is arbitrary, but
    /// repeated calls return nearly the same directories unless many have changed in between.
    pub(in crate::store) fn empty_directories(
        &self,
        tenant: TenantNumber,
        cost: DirectoryStorageCost,
        most: usize,
    ) -> Vec<ReclaimableEmptyDirectory> {
        let slots =
            self.directories.get(&tenant).into_iter().flat_map(|tally| tally.empty[cost as usize].iter());
        let candidate = |&(slot, ()): &(Slot, ())| {
            let changed_at = self.at(slot).dir.as_ref()?.attr.mtime;
            // A directory without a record was always made on demand, so there is no need to rank it by fan-out.
            let fan_out = Reverse(if cost == DirectoryStorageCost::Memory {
                0
            } else {
                self.estimate_directories_at_same_depth(slot)
            });
            Some(ReclaimableEmptyDirectory { fan_out, changed_at, id: self.id_of(slot) })
        };
        slots.filter_map(candidate).take(most).collect()
    }

    /// Estimates how many directories the tenant has at the depth of `slot`, by multiplying the subdirectory counts of
    /// its ancestors.
    fn estimate_directories_at_same_depth(&self, slot: Slot) -> u64 {
        let above = |slot: &Slot| Some(self.at(*slot).parent).filter(|parent| *parent != ROOT_SLOT);
        let ancestors = std::iter::successors(above(&slot), above);
        ancestors
            .filter_map(|at| self.at(at).dir.as_ref())
            .fold(1, |n, dir| n.saturating_mul(dir.subdirs.into()))
    }

    /// Compares the tally with a recount of the directories, the empty ones and their bytes. Returns a sentence if they
    /// differ.
    pub(super) fn describe_directory_count_mismatch(&self, found: [u64; 3]) -> Option<String> {
        let counted = self.directories.values().fold([0; 3], |sum, tally| {
            let empty: usize = tally.empty.iter().map(SplitMap::len).sum();
            [sum[0] + tally.count, sum[1] + empty as u64, sum[2] + tally.bytes]
        });
        (found != counted).then(|| {
            format!(
                "the numbers of directories, empty directories and their bytes are {found:?}, but the \
                 accounting says {counted:?}"
            )
        })
    }
}
