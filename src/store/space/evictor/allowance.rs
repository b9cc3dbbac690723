//! Bounds a tenant's directories, keys and open files, which take inodes and so escape the limits on bytes.
//!
//! When keys run short, eviction begins with the tenant that exceeds its share of them the most, but spares its reserve.
//! Once the store's keys reach `--low-watermark`, a tenant above its share gives up a key of its own for each new one,
//! unless another tenant is further above its share. If only reserved keys are left, a new key evicts one of the tenant that
//! has the most keys for its reserve.
//!
//! # Directories and empty keys (docs/reference/capacity.md)
//!
//! A tenant with a quota may have one directory and one empty key for each 4 KiB of that quota.
//! Neither number exceeds its [share](#shares-of-the-keys) of `--max-keys`, or of half of the drive's inodes.
//! It may have at least 2,048 of each, unless that is more than an eighth of the inodes, or for empty keys of `--max-keys`.
//! Two directories for each value that takes space do not count.
//!
//! At the limit, a new key evicts keys of its own tenant, and a new directory replaces an unused empty one.
//! If there is none, or the tenant never evicts, the call fails with EDQUOT.
//! Nor can the tenant create a file while it has as many files open as it may have directories.
//!
//! # Shares of the keys (docs/reference/capacity.md)
//!
//! A tenant's quota gives it the same fraction of `--max-keys` and of the inodes as it has of the store's quota.
//! When keys run short, the tenants above their share lose keys first.
//! A reserve protects its own fraction of the keys, and a tenant that never evicts gets EDQUOT rather than take them.

use super::Evictor;
use super::victim::AwaitedBy;
use crate::config::limits;
use crate::error::{Error, Kind, Result};
use crate::key::TenantNumber;
use crate::store::base::counting::counters::Reason;
use crate::store::base::index::directory_tally::DirectoryStorageCost;
use crate::store::base::index::grants::GRANT_BLOCK_BYTES;
use crate::store::base::index::tenant_entry::TenantEntry;
use crate::store::base::index::victims::Search;
use crate::store::base::index::{Index, NodeId};
use crate::store::base::threads::turn::Turn;
use crate::store::space::quotas::limit::{CapacityLimit, percent};

/// Twice the empty directories that a full tenant keeps, so that reclaiming begins before the allowance is used up.
const MIN_ALLOWANCE: u64 = 2 * limits::MIN_EMPTY_DIRECTORIES_KEPT as u64;
/// The depth of the directories that an engine makes for a single value.
const DIRECTORIES_PER_VALUE: u64 = 2;

impl Evictor {
    /// The part of `entries` that corresponds to a tenant's quota.
    pub(super) fn share_of(&self, entries: u64, quota_bytes: u64) -> u64 {
        let of_store = self.quotas.quota_bytes().max(quota_bytes).max(1);
        (u128::from(entries) * u128::from(quota_bytes) / u128::from(of_store)) as u64
    }

    /// The other tenants that exceed their share of `most` keys, and by a larger factor than `tenant` would with another
    /// key. The largest factor comes first. `claim` gives the bytes that a share follows, and 0 for no share.
    pub(super) fn tenants_further_above_share(
        &self,
        index: &Index,
        tenant: &TenantEntry,
        most: u64,
        claim: fn(&TenantEntry) -> u64,
    ) -> Vec<TenantNumber> {
        let keys_per_byte =
            |keys: u64, of: &TenantEntry| (u128::from(keys) << 64).checked_div(claim(of).into());
        let Some(own) = keys_per_byte(tenant.charged_keys() + 1, tenant) else { return Vec::new() };
        let above = index.tenants().iter().filter(|it| it.charged_keys() > self.share_of(most, claim(it)));
        let mut further: Vec<_> = above
            .filter_map(|it| Some((keys_per_byte(it.charged_keys(), it)?, it.number())))
            .filter(|(theirs, _)| *theirs >= own)
            .collect();
        further.sort_unstable();
        further.into_iter().rev().map(|(_, number)| number).collect()
    }

    /// The keys that other tenants' reserves stand for, or that those tenants will never give back.
    fn keys_kept_for_others(&self, index: &Index, tenant: &TenantEntry, most: u64) -> u64 {
        let others = index.tenants().iter().filter(|it| it.live && it.number() != tenant.number());
        let kept = |it: &TenantEntry| {
            let held = if it.never_evicts() { it.charged_keys() } else { 0 };
            held.max(self.share_of(most, it.guaranteed_bytes()))
        };
        others.map(kept).fold(0, u64::saturating_add)
    }

    /// Whether this tenant has more than its share of the keys, and another key would come at other tenants' cost.
    fn crowds_others_out(&self, index: &Index, tenant: &TenantEntry) -> bool {
        let Some(quota_bytes) = tenant.quota_bytes else { return false };
        let size_of = |limit| self.quotas.eviction_goal_of(index, limit).size;
        let most = size_of(CapacityLimit::MaxKeys).min(size_of(CapacityLimit::Inodes));
        let own = tenant.charged_keys();
        if own <= self.share_of(most, quota_bytes) {
            return false;
        }
        let all = index.charged().keys;
        let is_short = own < all && all >= percent(most, self.base.settings.quota.low_percent);
        if tenant.never_evicts() {
            let kept = self.keys_kept_for_others(index, tenant, most);
            return is_short || kept > 0 && own.saturating_add(kept) >= most;
        }
        let claim = |it: &TenantEntry| it.quota_bytes.unwrap_or(it.reserve_bytes);
        is_short && self.tenants_further_above_share(index, tenant, most, claim).is_empty()
    }

    /// Refuses another file in `parent` if its tenant has too many open. A staged or deleted one takes an inode too.
    pub(in crate::store) fn admit_open_file(&self, parent: NodeId) -> Result<()> {
        let index = self.base.index.lock();
        let tenant = index.tenant_of(parent)?;
        if tenant.quota_bytes.is_some()
            && index.open_node_count(tenant.number()) >= self.allowance(&index, tenant, MIN_ALLOWANCE)
        {
            return Err(Error::new(
                Kind::TenantQuota,
                "the tenant has as many open files as its quota allows",
            ));
        }
        Ok(())
    }

    /// A tenant's share of the entries that the store can have, or `least` if that is more.
    fn allowance(&self, index: &Index, tenant: &TenantEntry, least: u64) -> u64 {
        let size_of = |limit| self.quotas.eviction_goal_of(index, limit).size;
        let inodes = size_of(CapacityLimit::Inodes);
        let entries = size_of(CapacityLimit::MaxKeys).min(inodes / 2);
        let share = tenant
            .quota_bytes
            .map_or(entries, |quota| self.share_of(entries, quota).min(quota / GRANT_BLOCK_BYTES));
        share.max(least.min(inodes / 8)).max(1)
    }

    pub(super) fn allowed_directories(&self, index: &Index, tenant: &TenantEntry) -> u64 {
        self.allowance(index, tenant, MIN_ALLOWANCE)
    }

    /// Whether a tenant may get another directory. Empty ones that exist only in memory are bounded by reclaiming.
    fn has_room_for_directory(&self, index: &Index, tenant: &TenantEntry) -> bool {
        let Some(tally) = index.directories().get(&tenant.number()) else { return true };
        let in_memory = tally.empty_directory_count(DirectoryStorageCost::Memory) as u64;
        let exempt = DIRECTORIES_PER_VALUE * (index.nonempty_key_count(tenant) + in_memory);
        tally.count.saturating_sub(exempt) < self.allowed_directories(index, tenant)
    }

    /// Whether a tenant may get another key, which may be empty. Without a quota, only the store's limits apply.
    fn has_room_for_empty_key(&self, index: &Index, tenant: &TenantEntry) -> bool {
        let least = MIN_ALLOWANCE.min(self.base.settings.quota.max_keys.unwrap_or(u64::MAX) / 8);
        tenant.quota_bytes.is_none() || index.empty_key_count(tenant) < self.allowance(index, tenant, least)
    }

    /// Makes room for a new directory in `parent`, at the cost of its own tenant.
    pub(in crate::store) fn admit_directory(&self, parent: NodeId) -> Result<()> {
        let index = self.base.index.lock();
        let tenant = index.tenant_of(parent)?;
        if self.has_room_for_directory(&index, tenant) {
            return Ok(());
        }
        let (number, never_evicts) = (tenant.number(), tenant.never_evicts());
        drop(index);
        crate::at_once::require_blocking_allowed("reclaiming directories")?;
        let reclaim = |cost| {
            self.reclaim_empty_directories_of_tenant(number, cost, limits::EVICTED_FOR_ROOM, Turn::endless())
                > 0
        };
        if !never_evicts
            && [DirectoryStorageCost::Inode, DirectoryStorageCost::Block].into_iter().any(reclaim)
        {
            return Ok(());
        }
        Err(Error::new(Kind::TenantQuota, "the tenant has as many directories as its quota allows"))
    }

    /// Makes room for a new key in `parent`, at the cost of its own tenant. It evicts a bounded number of keys, and
    /// leaves the rest to later calls.
    pub(in crate::store) fn admit_key(&self, parent: NodeId) -> Result<()> {
        self.admit_open_file(parent)?;
        let mut evicted = 0;
        while evicted < limits::EVICTED_FOR_ROOM {
            let mut index = self.base.index.lock();
            let tenant = index.tenant_of(parent)?;
            if self.has_room_for_empty_key(&index, tenant)
                && (evicted > 0 || !self.crowds_others_out(&index, tenant))
            {
                break;
            }
            let number = tenant.number();
            let found = index.victim_of(Some(number), None, &[]);
            drop(index);
            crate::at_once::require_blocking_allowed("an eviction")?;
            match found {
                Search::Found(victim) => {
                    self.evict_and_update_counters(victim, Reason::TenantQuota, AwaitedBy::Client)?;
                    evicted += 1;
                }
                Search::Again => {}
                Search::Nothing if evicted > 0 => break,
                Search::Nothing => {
                    return Err(Error::new(
                        Kind::TenantQuota,
                        "the tenant has as many keys as its quota allows",
                    ));
                }
            }
        }
        Ok(())
    }
}
