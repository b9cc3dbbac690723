//! Sums up the bytes that eviction cannot free, and computes from them how much space a value can get.

use std::cell::LazyCell;
use std::collections::HashSet;

use super::SpaceMeter;
use crate::error::Shortage;
use crate::key::TenantNumber;
use crate::store::base::index::open_nodes::BytesByTenant;
use crate::store::base::index::tenant_entry::TenantEntry;
use crate::store::base::index::{Index, NodeId};
use crate::store::space::quotas::limit::CapacityLimit;

/// Why eviction cannot free some bytes, from the most lasting ("firmest") reason to the weakest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::store) enum UnevictableReason {
    /// Pins with or without a deadline, other tenants' reserves, and the value that the writer replaces.
    Protected,
    /// Values in use, space that is granted to open files, and the keys of a tenant that never evicts.
    InUse,
    /// Directories that would stay even if all possible keys were evicted.
    KeptDirectories,
    /// All other directories, which can be reclaimed once they are empty.
    Directories,
    /// Bytes that are blocked only for a moment: reservations, closed values that the kernel has not released yet, and keys
    /// that a removal is hiding.
    Passing,
    /// The bytes that other tenants hold above their reserves. These can be evicted, but only as whole keys.
    Surplus,
}

impl UnevictableReason {
    pub(in crate::store) const STRONGEST_FIRST: [UnevictableReason; 6] = [
        UnevictableReason::Protected,
        UnevictableReason::InUse,
        UnevictableReason::KeptDirectories,
        UnevictableReason::Directories,
        UnevictableReason::Passing,
        UnevictableReason::Surplus,
    ];
}

/// The bytes under a quota that eviction cannot take for one writer.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::store) struct UnevictableBytesTally {
    /// The bytes of the keys that are pinned without a deadline.
    pinned: u64,
    /// The bytes of the keys that are pinned until a deadline. A put may exceed the quota by this much.
    pub(in crate::store) retained: u64,
    /// The bytes that the reserves of other tenants protect from eviction, beyond those tenants' pinned bytes.
    reserves: u64,
    /// Per `UnevictableReason`: the bytes, besides the fields above, that a put cannot evict for that or a stronger reason.
    in_the_way: [u64; UnevictableReason::STRONGEST_FIRST.len()],
}

impl UnevictableBytesTally {
    /// Counts only pins and reserves, which the index's totals give. Without a `writer`, all tenants' reserves count.
    pub(in crate::store) fn from_totals(
        index: &Index,
        limit: CapacityLimit,
        writer: Option<TenantNumber>,
    ) -> UnevictableBytesTally {
        let with_retained = match limit.tenant() {
            Some(number) => index.try_tenant(number).map_or(0, |tenant| tenant.pinned_bytes),
            None => index.pinned_bytes(),
        };
        let reserves = match limit.tenant() {
            Some(_) => 0,
            None => {
                writer.map_or(index.protected_bytes(), |number| index.bytes_unevictable_for_tenant(number))
                    - with_retained
            }
        };
        let retained = index.retained_under_limit(limit);
        UnevictableBytesTally {
            pinned: with_retained - retained,
            retained,
            reserves,
            ..UnevictableBytesTally::default()
        }
    }

    /// Fills in the bytes that a put cannot evict, by reason. `unevictable` gives the bytes kept for a reason or any
    /// stronger one. A result of at most `harmless_bytes` is reused for the stronger reasons, since some are slow to count.
    pub(in crate::store) fn with_bytes_per_reason(
        mut self,
        harmless_bytes: u64,
        unevictable: impl Fn(UnevictableReason) -> u64,
    ) -> UnevictableBytesTally {
        let mut harmless = None;
        for obstacle in UnevictableReason::STRONGEST_FIRST.into_iter().rev() {
            let bytes = harmless.unwrap_or_else(|| unevictable(obstacle));
            harmless = (bytes <= harmless_bytes).then_some(bytes);
            self.in_the_way[obstacle as usize] =
                bytes.saturating_sub(self.pins_and_reserves() + self.retained);
        }
        self
    }

    /// The bytes that no put may evict or exceed the quota for: permanent pins and other tenants' reserves.
    pub(in crate::store) fn pins_and_reserves(&self) -> u64 {
        self.pinned + self.reserves
    }

    /// What to blame if a value of `bytes` finds no room in the store's quota. Pins or reserves are blamed if they alone
    /// leave it no room, or take most of the quota.
    pub(in crate::store) fn shortage(&self, bytes: u64, quota_bytes: u64) -> Shortage {
        let kept = self.pins_and_reserves();
        if bytes > quota_bytes || kept <= (quota_bytes - bytes).min(quota_bytes / 2) {
            Shortage::Quota
        } else if self.reserves >= self.pinned {
            Shortage::Reserves
        } else {
            Shortage::Pins
        }
    }

    /// The bytes that eviction cannot free, for the reason `obstacle` or a stronger one.
    pub(in crate::store) fn unevictable(&self, obstacle: UnevictableReason) -> u64 {
        (self.pins_and_reserves() + self.retained).saturating_add(self.in_the_way[obstacle as usize])
    }
}

/// The operation that needs room.
#[derive(Debug, Clone, Copy)]
pub(in crate::store) struct PutNeedingSpace {
    pub(in crate::store) tenant: TenantNumber,
    pub(in crate::store) replaces: Option<NodeId>,
}

impl SpaceMeter {
    /// Sums the bytes under a quota that `put` cannot evict. Sums up to `harmless_bytes` leave it room, so may be inexact.
    pub(in crate::store) fn tally_unevictable_bytes(
        &self,
        index: &Index,
        limit: CapacityLimit,
        put: PutNeedingSpace,
        harmless_bytes: u64,
    ) -> UnevictableBytesTally {
        UnevictableBytesTally::from_totals(index, limit, Some(put.tenant))
            .with_bytes_per_reason(harmless_bytes, |obstacle| {
                self.unevictable_bytes(index, limit, put, obstacle)
            })
    }

    /// A value's size limit: the quota less permanently pinned bytes or, if larger, a tenant's unpinned reserved space.
    pub(in crate::store) fn max_allowed_value_bytes(&self) -> u64 {
        let index = self.base.index.lock();
        let pinned = |limit| UnevictableBytesTally::from_totals(&index, limit, None).pinned;
        if pinned(CapacityLimit::Quota) == 0 {
            return self.quotas.quota_bytes();
        }
        let live = index.tenants().iter().filter(|tenant| tenant.live);
        let in_reserves =
            live.map(|t| t.reserve_bytes.saturating_sub(pinned(CapacityLimit::TenantQuota(t.number()))));
        in_reserves.fold(self.quotas.quota_bytes().saturating_sub(pinned(CapacityLimit::Quota)), u64::max)
    }

    /// The bytes under a quota that eviction cannot free for `put`, for the reason `obstacle` or a stronger one.
    fn unevictable_bytes(
        &self,
        index: &Index,
        limit: CapacityLimit,
        put: PutNeedingSpace,
        obstacle: UnevictableReason,
    ) -> u64 {
        let of_tenant = self.unevictable_by_tenant(index, put, obstacle);
        let tenants = match limit.tenant() {
            Some(number) => index.tenants().get(number.index()..=number.index()).unwrap_or_default(),
            None => index.tenants(),
        };
        let mut bytes: u64 = tenants.iter().filter(|tenant| tenant.charged_bytes() > 0).map(of_tenant).sum();
        if obstacle >= UnevictableReason::InUse {
            if let Some(number) = limit.tenant() {
                bytes += self.bytes_granted_to_overwrites(index, number, put, obstacle);
                bytes = bytes.min(limit.used_by_published_records(index));
            }
            bytes = bytes.saturating_add(limit.granted_to_open_files(index));
        }
        if obstacle >= UnevictableReason::Passing {
            bytes = bytes.saturating_add(limit.reserved_by_publications(index));
        }
        bytes
    }

    /// The bytes of evictable values whose space is already promised to the files that overwrite them. Evicting them frees
    /// nothing of the tenant's quota.
    fn bytes_granted_to_overwrites(
        &self,
        index: &Index,
        tenant: TenantNumber,
        put: PutNeedingSpace,
        obstacle: UnevictableReason,
    ) -> u64 {
        let spared = LazyCell::new(|| self.values_skipped_by_eviction(index, put, obstacle));
        let is_evictable = |id| index.linked(id).is_ok_and(|node| !node.pinned) && !spared.contains(&id);
        let grants = index
            .bytes_reserved_for_open_files_by_key(tenant)
            .into_iter()
            .filter(|(id, _)| is_evictable(*id));
        grants.map(|(id, bytes)| bytes.min(index.counted_bytes(id))).sum()
    }

    /// Returns whether eviction can free `bytes` for `put` from keys that nothing protects, not even for a moment. The
    /// writer's own tenant is counted first and usually has enough, so few puts visit the other tenants.
    pub(in crate::store) fn can_evict_freely(&self, index: &Index, put: PutNeedingSpace, bytes: u64) -> bool {
        let unevictable = self.unevictable_by_tenant(index, put, UnevictableReason::Surplus);
        let (earlier, from_writer) = index.tenants().split_at(put.tenant.index());
        let mut found_bytes = 0;
        for tenant in from_writer.iter().chain(earlier) {
            if tenant.charged_bytes() > tenant.pinned_bytes {
                found_bytes += tenant.charged_bytes().saturating_sub(unevictable(tenant));
            }
            if found_bytes >= bytes {
                return true;
            }
        }
        false
    }

    /// Returns a function that gives how many of a tenant's stored bytes `put` cannot evict (see `unevictable_bytes`).
    fn unevictable_by_tenant(
        &self,
        index: &Index,
        put: PutNeedingSpace,
        obstacle: UnevictableReason,
    ) -> impl Fn(&TenantEntry) -> u64 {
        let spared = self.values_skipped_by_eviction(index, put, obstacle);
        let spared_bytes = index.unpinned_bytes_of(spared.iter().copied());
        move |tenant| {
            let number = tenant.number();
            let is_other = number != put.tenant;
            let keeps_all = obstacle >= UnevictableReason::InUse && tenant.never_evicts()
                || obstacle >= UnevictableReason::Surplus && is_other && tenant.reserve_bytes > 0
                || obstacle >= UnevictableReason::Passing && index.is_tenant_closed_by_removal(number);
            if keeps_all {
                return tenant.charged_bytes();
            }
            let directories = match index.directories().get(&number) {
                Some(tally) if obstacle >= UnevictableReason::Directories => tally.bytes,
                Some(tally) if obstacle == UnevictableReason::KeptDirectories && tally.bytes > 0 => {
                    index.unreclaimable_directory_bytes(tenant.node, &spared)
                }
                _ => 0,
            };
            let kept = tenant.pinned_bytes + spared_bytes.get(&number).unwrap_or(&0) + directories;
            if is_other { kept.max(tenant.protected_bytes()) } else { kept }
        }
    }

    /// The values that eviction skips whether they are pinned or not.
    fn values_skipped_by_eviction(
        &self,
        index: &Index,
        put: PutNeedingSpace,
        obstacle: UnevictableReason,
    ) -> HashSet<NodeId> {
        let mut spared: HashSet<NodeId> = put.replaces.into_iter().collect();
        if obstacle >= UnevictableReason::InUse {
            spared.extend(index.protected_empty_values());
            let edits = self.base.writes.in_place_edits().into_iter();
            spared.extend(
                edits.filter(|it| obstacle >= UnevictableReason::Passing || !it.is_closing).map(|it| it.node),
            );
        }
        spared
    }

    /// Returns whether a value under the limit is being published or evicted, or is closed and not yet released.
    pub(in crate::store) fn may_space_be_freed_soon(&self, index: &Index, limit: CapacityLimit) -> bool {
        let is_under_limit = |id| {
            index
                .linked(id)
                .is_ok_and(|node| !node.pinned && limit.tenant().is_none_or(|it| it == node.tenant))
        };
        limit.reserved_by_publications(index) > 0
            || index.usage_being_evicted(limit.tenant()).keys > 0
            || self.base.writes.in_place_edits().iter().any(|it| it.is_closing && is_under_limit(it.node))
    }
}

impl Index {
    /// The bytes of those `nodes` that are linked and not pinned.
    fn unpinned_bytes_of(&self, nodes: impl Iterator<Item = NodeId>) -> BytesByTenant {
        let mut bytes = BytesByTenant::new();
        for node in nodes.filter_map(|id| self.linked(id).ok()).filter(|node| !node.pinned) {
            *bytes.entry(node.tenant).or_default() += node.bytes();
        }
        bytes
    }

    /// Whether a tenant's open files, deleted or not, would keep it above its quota if all its closed keys were evicted.
    pub(super) fn holds_more_than_quota(&self, number: TenantNumber) -> bool {
        let Some(tenant) = self.try_tenant(number) else { return false };
        let exceeds = |bytes| self.exceeds_quota_with_deleted_files(number, bytes);
        if !exceeds(tenant.charged_bytes()) {
            return false;
        }
        let open = self.unpinned_bytes_of(self.open_nodes()).get(&number).copied().unwrap_or(0);
        let directories = self.directories().get(&number).map_or(0, |tally| tally.bytes);
        match self.open_bytes.unlinked_bytes_of_tenant(number) {
            // Keys that are open can still have grown in place beyond the quota.
            0 => tenant.quota_bytes.is_some_and(|quota| open > quota),
            _ => tenant.never_evicts() || exceeds(tenant.pinned_bytes + open + directories),
        }
    }

    /// The most that eviction can free on the disk: the bytes outside all pins, reserves and open files.
    pub(in crate::store) fn evictable_disk_bytes(&self) -> u64 {
        let open = self.open_nodes().filter(|id| self.linked(*id).is_ok() && !self.is_hidden_by_removal(*id));
        let mut kept_bytes = UnevictableBytesTally::from_totals(self, CapacityLimit::Quota, None)
            .unevictable(UnevictableReason::Protected);
        for (number, open_bytes) in self.unpinned_bytes_of(open) {
            let Some(tenant) = self.try_tenant(number) else { continue };
            kept_bytes += (tenant.pinned_bytes + open_bytes).saturating_sub(tenant.protected_bytes());
        }
        self.charged().bytes.saturating_sub(kept_bytes)
    }

    /// The largest size to which this value could grow with the help of eviction: the store's quota, minus other values'
    /// permanent pins and other tenants' reserves. `None` if the node is not linked.
    pub(in crate::store) fn max_size_reachable_by_eviction(
        &self,
        id: NodeId,
        quota_bytes: u64,
    ) -> Option<u64> {
        let node = self.linked(id).ok()?;
        let own = if self.is_pinned_for_ever(id) { node.bytes() } else { 0 };
        Some(
            quota_bytes.saturating_sub(
                UnevictableBytesTally::from_totals(self, CapacityLimit::Quota, Some(node.tenant))
                    .pins_and_reserves()
                    - own,
            ),
        )
    }

    /// The most bytes that a value may allocate when it is edited in place. The result is never less than its current
    /// size, so that lowering the quota does not get a pinned key evicted.
    pub(in crate::store) fn max_bytes_for_edit_in_place(&self, id: NodeId, quota_bytes: u64) -> Option<u64> {
        let has = self.linked(id).ok()?.bytes();
        self.max_size_reachable_by_eviction(id, quota_bytes).map(|room| room.max(has))
    }
}
