//! The bytes that eviction cannot take under a quota.

use std::collections::{HashMap, HashSet};

use super::Capacity;
use super::limit::Limit;
use crate::store::index::{Index, NodeId};

/// Why eviction cannot take some bytes, from the firmest reason to the weakest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Obstacle {
    /// Pins, retentions, other tenants' reserves, and the value that the writer replaces.
    Protected,
    /// Values in use, space that is granted to open files, and the keys of a writer that never evicts.
    InUse,
    /// Directories that would stay even if all possible keys were evicted.
    KeptDirectories,
    /// All other directories, which can be reclaimed once they are empty.
    Directories,
    /// Room that is about to come: reservations, closed values before their release, and keys that a removal
    /// is hiding.
    Passing,
    /// What other tenants hold above their reserves. Only whole keys can be taken from that.
    Surplus,
}

impl Obstacle {
    pub(super) const WEAKEST_FIRST: [Obstacle; 6] = [
        Obstacle::Surplus,
        Obstacle::Passing,
        Obstacle::Directories,
        Obstacle::KeptDirectories,
        Obstacle::InUse,
        Obstacle::Protected,
    ];
}

/// The operation that needs room.
#[derive(Debug, Clone, Copy)]
pub(super) struct Put {
    pub(super) tenant: u32,
    pub(super) replaces: Option<NodeId>,
}

impl Capacity<'_> {
    /// The bytes under a quota that eviction cannot take for `put`, because of `obstacle` or a firmer one.
    pub(super) fn unevictable_bytes(&self, index: &Index, limit: Limit, put: Put, obstacle: Obstacle) -> u64 {
        let spared = self.spared_values(index, put, obstacle);
        let mut spared_bytes = HashMap::<u32, u64>::new();
        for node in spared.iter().filter_map(|id| index.linked(*id).ok()).filter(|node| !node.pinned) {
            *spared_bytes.entry(node.tenant).or_default() += node.blocks * 512;
        }
        let tenants = match limit.tenant() {
            Some(number) => index.tenants.get(number as usize..=number as usize).unwrap_or_default(),
            None => &index.tenants,
        };
        let mut bytes = 0;
        for tenant in tenants.iter().filter(|tenant| tenant.charged_bytes() > 0) {
            let number = tenant.home.number;
            let is_other = number != put.tenant;
            let keeps_all = obstacle >= Obstacle::InUse && tenant.never_evicts()
                || obstacle >= Obstacle::Surplus && is_other && tenant.reserve_bytes > 0
                || obstacle >= Obstacle::Passing && index.is_closed(number);
            if keeps_all {
                bytes += tenant.charged_bytes();
                continue;
            }
            let directories = match index.directories.get(&number) {
                Some(tally) if obstacle >= Obstacle::Directories => tally.bytes,
                Some(tally) if obstacle == Obstacle::KeptDirectories && tally.bytes > 0 => {
                    index.kept_directory_bytes(tenant.node, &spared)
                }
                _ => 0,
            };
            let kept = tenant.pinned_bytes + spared_bytes.get(&number).unwrap_or(&0) + directories;
            bytes += if is_other { kept.max(tenant.held_bytes()) } else { kept };
        }
        if obstacle >= Obstacle::InUse {
            bytes = bytes.saturating_add(limit.granted(index));
        }
        if obstacle >= Obstacle::Passing {
            bytes = bytes.saturating_add(limit.reserved(index));
        }
        bytes
    }

    /// The values that eviction skips whether they are pinned or not.
    fn spared_values(&self, index: &Index, put: Put, obstacle: Obstacle) -> HashSet<NodeId> {
        let mut spared: HashSet<NodeId> = put.replaces.into_iter().collect();
        if obstacle >= Obstacle::InUse {
            spared.extend(index.held.keys());
            let edits = self.writes.edited().into_iter();
            spared
                .extend(edits.filter(|it| obstacle >= Obstacle::Passing || !it.is_closing).map(|it| it.node));
        }
        spared
    }

    /// Returns whether a value under the limit is being published, or is closed and not yet released.
    pub(super) fn is_room_coming(&self, index: &Index, limit: Limit) -> bool {
        let is_under_limit = |id| {
            index
                .linked(id)
                .is_ok_and(|node| !node.pinned && limit.tenant().is_none_or(|it| it == node.tenant))
        };
        limit.reserved(index) > 0
            || self.writes.edited().iter().any(|it| it.is_closing && is_under_limit(it.node))
    }
}

impl Index {
    /// The largest size to which this value could grow with the help of eviction: the store's quota, minus the bytes of
    /// other values that cannot be evicted and are not retained. `None` if the node is not linked.
    pub(super) fn room_in_place(&self, id: NodeId, quota_bytes: u64) -> Option<u64> {
        let node = self.linked(id).ok()?;
        let own = if self.is_pinned_for_ever(id) { node.blocks * 512 } else { 0 };
        let retained = self.retained_of(Limit::Quota);
        Some(quota_bytes.saturating_sub(self.held_from(node.tenant) - retained - own))
    }

    /// The most bytes that a value may allocate when it is edited in place. The result is never less than its current
    /// size, so that lowering the quota does not get a pinned key evicted.
    pub(in crate::store) fn most_in_place(&self, id: NodeId, quota_bytes: u64) -> Option<u64> {
        let has = self.linked(id).ok()?.blocks * 512;
        self.room_in_place(id, quota_bytes).map(|room| room.max(has))
    }
}
