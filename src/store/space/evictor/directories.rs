//! Reclaims (deletes) empty directories when they take too much of a limit or too much memory.
//!
//! A client checks that a directory exists and then creates a file in it, so the directory must not vanish in between.
//! The kernel answers the check from its cache, unseen by the daemon. So a directory is reclaimed in two steps: its
//! cached entry is invalidated, which makes the next check reach the daemon, and it is removed only if no look-up follows
//! for a while.
//!
//! A new directory is kept for a minute. Reclaiming begins in the tree that branches most widely, so the fixed 256
//! directories of SGLang's backend `nixl` survive beside the many of vLLM. A full tenant may keep empty directories that
//! take up to 5 % of its quota, or up to 1,024 as far as they fit into a quarter of it.
//!
//! # Empty directories (docs/reference/capacity.md)
//!
//! When fencefs [removes an unused empty directory](../capacity.md#directories), anything that is mounted on it is detached.

use std::time::Instant;

use super::Evictor;
use crate::config::limits;
use crate::error::Result;
use crate::key::TenantNumber;
use crate::store::Event;
use crate::store::base::disk::free_space::{free_bytes_kept_by_eviction, free_inodes_kept_by_eviction};
use crate::store::base::index::directory_tally::{DirectoryStorageCost, DirectoryTally};
use crate::store::base::index::grants::GRANT_BLOCK_BYTES;
use crate::store::base::index::node::KernelForgetStage;
use crate::store::base::index::tenant_entry::TenantEntry;
use crate::store::base::index::{Index, NodeId};
use crate::store::base::threads::turn::Turn;
use crate::store::space::quotas::limit::{CapacityLimit, EvictionGoal, percent};

/// The limits that one tenant is close to.
#[derive(Debug, Clone, Copy)]
struct NearlyFullLimits {
    /// The size in bytes of the smallest limit that is nearly used up. `None` if no byte limit is.
    full_quota: Option<u64>,
    lacks_inodes: bool,
    keys: u64,
    /// The tenant's allowance of directories.
    most_directories: u64,
}

impl NearlyFullLimits {
    /// How many empty directories with this `cost` the tenant may keep before some are reclaimed.
    fn allowed_empty_directories(self, cost: DirectoryStorageCost) -> usize {
        let blocks = |bytes: u64| (bytes / GRANT_BLOCK_BYTES) as usize;
        let allowed = match (cost, self.full_quota) {
            (DirectoryStorageCost::Memory, Some(_)) => {
                limits::MIN_EMPTY_DIRECTORIES_KEPT.max(self.keys as usize)
            }
            (DirectoryStorageCost::Inode | DirectoryStorageCost::Block, _) if self.lacks_inodes => {
                limits::MIN_EMPTY_DIRECTORIES_KEPT
            }
            (DirectoryStorageCost::Block, Some(quota)) => {
                blocks(quota / 20).max(blocks(quota / 4).min(limits::MIN_EMPTY_DIRECTORIES_KEPT))
            }
            (DirectoryStorageCost::Inode, _) | (_, None) => usize::MAX,
        };
        let of_allowance = if cost == DirectoryStorageCost::Memory {
            usize::MAX
        } else {
            self.most_directories as usize / 2
        };
        allowed.min(of_allowance).min(limits::MAX_EMPTY_DIRECTORIES_KEPT)
    }

    /// The number of empty directories to reclaim: those over the allowance, plus an eighth of the allowance, so that the
    /// next mkdir does not trigger another reclaim at once.
    fn empty_directories_to_reclaim(self, tally: &DirectoryTally, cost: DirectoryStorageCost) -> usize {
        let empty = tally.empty_directory_count(cost);
        let allowed = self.allowed_empty_directories(cost);
        if empty > allowed { empty - allowed + allowed / 8 } else { 0 }
    }
}

impl Evictor {
    /// Deletes each tenant's empty directories beyond those it may keep. Returns whether the time slice ended first.
    pub(in crate::store) fn reclaim_excess_empty_directories(&self, turn: Turn) -> bool {
        let space = self.quotas.sample_disk(0).ok();
        let lacks_inodes = space.is_some_and(|space| {
            space.available_inodes
                < 2 * free_inodes_kept_by_eviction(&space) + self.base.disk.min_free_inodes(&space)
        });
        // Other programs can fill the disk for a while, and that must not cost a program the directories it relies on.
        let least_disk_bytes = space
            .map_or(u64::MAX, |space| free_bytes_kept_by_eviction(&space))
            .min(4 * limits::MIN_EMPTY_DIRECTORIES_KEPT as u64 * GRANT_BLOCK_BYTES);
        let mut surplus = Vec::new();
        let index = self.base.index.lock();
        for (tenant, tally) in tenants_with_reclaimable_dirs(&index) {
            let pressure = NearlyFullLimits {
                full_quota: self.smallest_nearly_full_limit_bytes(&index, tenant, least_disk_bytes),
                lacks_inodes,
                keys: tenant.usage.keys,
                most_directories: self.allowed_directories(&index, tenant),
            };
            let of_cost = |cost| (tenant.number(), cost, pressure.empty_directories_to_reclaim(tally, cost));
            surplus.extend(
                [DirectoryStorageCost::Memory, DirectoryStorageCost::Inode, DirectoryStorageCost::Block]
                    .map(of_cost)
                    .into_iter()
                    .filter(|(.., n)| *n > 0),
            );
        }
        drop(index);
        for (tenant, cost, count) in surplus {
            if self.reclaim_empty_directories_of_tenant(tenant, cost, count, turn) > 0 && turn.is_over() {
                return true;
            }
        }
        false
    }

    /// Removes empty directories when a write would otherwise fail for a quota, since no key can be evicted. Returns whether
    /// any were removed.
    pub(in crate::store) fn reclaim_directories_for_space(&self, limit: CapacityLimit) -> bool {
        let tenant = self.tenant_with_most_empty_directories(limit);
        tenant.is_some_and(|tenant| {
            self.reclaim_empty_directories_of_tenant(
                tenant,
                DirectoryStorageCost::Block,
                limits::EVICTED_FOR_ROOM,
                Turn::endless(),
            ) > 0
        })
    }

    /// The tenant whose empty directories take most of a quota, if any take room and may be reclaimed.
    pub(in crate::store) fn tenant_with_most_empty_directories(
        &self,
        limit: CapacityLimit,
    ) -> Option<TenantNumber> {
        if limit.counts_keys() || limit.limits_disk_blocks_or_inodes() {
            return None;
        }
        let only = limit.tenant();
        let index = self.base.index.lock();
        let tenants = tenants_with_reclaimable_dirs(&index).map(|(tenant, tally)| {
            (tally.empty_directory_count(DirectoryStorageCost::Block), tenant.number())
        });
        let (empty, tenant) = tenants.filter(|(_, number)| only.is_none_or(|only| only == *number)).max()?;
        (empty > 0).then_some(tenant)
    }

    /// The size of the tenant's smallest byte limit that is nearly full, meaning that its use is at least 90 % of the low
    /// watermark. The disk counts as at least `least_disk_bytes`.
    fn smallest_nearly_full_limit_bytes(
        &self,
        index: &Index,
        tenant: &TenantEntry,
        least_disk_bytes: u64,
    ) -> Option<u64> {
        let is_full = |level: &EvictionGoal| {
            level.limit.used_by_published_records(index)
                >= percent(level.size, self.base.settings.quota.low_percent) / 10 * 9
        };
        let of_bytes = self
            .quotas
            .eviction_goals_for_tenant(index, tenant.number())
            .into_iter()
            .filter(|level| !level.limit.counts_keys());
        let size = |level: EvictionGoal| {
            if level.limit.limits_disk_blocks_or_inodes() {
                level.size.max(least_disk_bytes)
            } else {
                level.size
            }
        };
        of_bytes.filter(is_full).map(size).min()
    }

    /// Takes the next step in deleting up to `count` empty, idle directories of a tenant. A directory that the kernel may
    /// have cached is only invalidated, so that a later call can delete it; any other is deleted now. Returns the number
    /// deleted.
    pub(in crate::store) fn reclaim_empty_directories_of_tenant(
        &self,
        tenant: TenantNumber,
        cost: DirectoryStorageCost,
        count: usize,
        turn: Turn,
    ) -> usize {
        let mut candidates =
            self.base.index.lock().empty_directories(tenant, cost, limits::DIRECTORY_RECLAIM_SAMPLE_SIZE);
        candidates.sort_unstable();
        let mut reclaimed = 0;
        for candidate in candidates.iter().take(count.min(limits::DIRECTORY_RECLAIM_SAMPLE_SIZE / 2)) {
            match self.reclaim_directory_if_unused(candidate.id) {
                Ok(went) => reclaimed += usize::from(went),
                Err(e) => log::debug!("cannot reclaim an empty directory now: {e}"),
            }
            if reclaimed > 0 && turn.is_over() {
                break;
            }
        }
        reclaimed
    }

    fn reclaim_directory_if_unused(&self, id: NodeId) -> Result<bool> {
        let mut index = self.base.index.lock();
        let node = index.linked(id)?;
        let parent = index.parent_of(node);
        let name = node.name.clone();
        let is_cached = node.may_be_directory_in_kernel_cache();
        if !index.dir(id)?.is_idle(Instant::now()) {
            return Ok(false);
        }
        if is_cached {
            index.note_directory_use(id.slot());
            index.dir_mut(id)?.in_kernel = KernelForgetStage::Invalidated;
            drop(index);
            self.base.events.send(Event::Ages { parent, name, node: id });
            return Ok(false);
        }
        drop(index);
        let is_unused = |index: &Index| {
            index.linked(id).is_ok_and(|node| !node.may_be_directory_in_kernel_cache())
                && index.dir(id).is_ok_and(|dir| dir.is_idle(Instant::now()))
                && index.tenant_of(id).is_ok_and(|tenant| !tenant.never_evicts())
        };
        let went = self.records.remove_dir_if(id, is_unused)?;
        if went {
            self.base.events.send_entry_gone(parent, &name, id);
        }
        Ok(went)
    }
}

/// The tenants whose directories may be reclaimed.
fn tenants_with_reclaimable_dirs(index: &Index) -> impl Iterator<Item = (&TenantEntry, &DirectoryTally)> {
    let all =
        index.directories().iter().filter_map(|(number, tally)| Some((index.try_tenant(*number)?, tally)));
    all.filter(|(tenant, _)| !tenant.never_evicts() && !index.is_tenant_closed_by_removal(tenant.number()))
}
