//! The store's part of the status object, and its figures for statfs(2).

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use serde::Serialize;

use super::StatusReporter;
use crate::config::limits;
use crate::error::Result;
use crate::key::Tenant;
use crate::key::TenantNumber;
use crate::scope::Audience;
use crate::store::base::counting::counters::{Counters, Reason};
use crate::store::base::counting::refusals::RefusalCounts;
use crate::store::base::counting::traffic::TenantTraffic;
use crate::store::base::index::grants::GRANT_BLOCK_BYTES;
use crate::store::base::index::tenant_entry::{TenantEntry, Usage};
use crate::store::base::index::{NodeId, ROOT};
use crate::store::mooncake::attach::AttachedStatus;
use crate::store::removal::remove::ScopeState;

/// A tenant's line of the status.
#[derive(Debug, Serialize)]
pub struct TenantStatus {
    /// The tenant's name.
    pub name: String,
    /// The tenant's current epoch, in which new writes begin.
    pub epoch: u64,
    /// The state of removals: `ready`, `removing` or `failed`.
    pub state: &'static str,
    /// The number of values and symlinks.
    pub keys: u64,
    /// Allocated bytes of the tenant's records.
    pub bytes: u64,
    /// The tenant's own quota, if it has one.
    pub quota_bytes: Option<u64>,
    /// The tenant's reserve, if set: bytes that other tenants' writes cannot evict.
    pub reserve_bytes: Option<u64>,
    /// The tenant's time to live, if set: how long a key lives after its last change.
    pub ttl_seconds: Option<u64>,
    /// Whether the tenant's keys are evicted: `auto` or `never`.
    pub evict: &'static str,
}

/// Further fields of a tenant's entry in the status. They are not in [`TenantStatus`] because new fields there
/// would break programs that build or destructure it.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct TenantCounts {
    /// Whether a removal has ever been applied to the tenant, so that its epoch is no longer the one that it began with.
    pub(crate) was_cleared: bool,
    /// Values opened for reading since the store was opened.
    pub(crate) hits: u64,
    /// Look-ups of missing keys since the store was opened.
    pub(crate) misses: u64,
    /// Values published or refused. The status has them in its member `served`.
    pub(crate) puts: u64,
    pub(crate) publications: u64,
    pub(crate) refusals: RefusalCounts,
    /// Keys evicted for each of [`Reason::WORDS`].
    pub(crate) evictions: [u64; Reason::WORDS.len()],
    pub(crate) directories: u64,
    /// The part of the tenant's bytes that the records of its directories take.
    pub(crate) directory_bytes: u64,
    /// Allocated bytes of its files being written, and of its deleted files that are still open.
    pub(crate) open_bytes: u64,
    /// Allocated bytes of the tenant's values that are protected from eviction until a deadline.
    pub(crate) retained_bytes: u64,
    /// Keys evicted since the store was opened.
    pub(crate) evicted_keys: u64,
    /// Allocated bytes of the values evicted since the store was opened.
    pub(crate) evicted_bytes: u64,
    pub(crate) traffic: TenantTraffic,
    pub(crate) is_plain: bool,
}

/// Size and use of the store or of one tenant.
#[derive(Debug, Clone, Copy)]
pub struct SpaceReport {
    /// The quota of the store. In a tenant's report, that tenant's quota if it is smaller.
    pub quota_bytes: u64,
    /// The bytes that count against the quota.
    pub used_bytes: u64,
    /// The unused part of the quota, capped by the disk space that is free or that eviction could free.
    pub available_bytes: u64,
    /// The number of values and symlinks.
    pub keys: u64,
}

/// A few members of one tenant's status.
pub(crate) struct BriefStatus {
    pub(crate) storage_id: String,
    pub(crate) quota_bytes: u64,
    pub(crate) name: String,
    pub(crate) epoch: u64,
    pub(crate) was_cleared: bool,
}

/// The store's part of the status object.
#[derive(Debug, Serialize)]
pub struct StoreStatus {
    /// Identity of the store.
    pub storage_id: String,
    /// `disk_failed`, or else the state of removals: `ready`, `removing` or `failed`.
    pub state: &'static str,
    /// The store's quota.
    pub quota_bytes: u64,
    /// Allocated bytes of all records.
    pub used_bytes: u64,
    /// The number of values and symlinks.
    pub keys: u64,
    /// The name of the eviction policy.
    pub evict: &'static str,
    /// Keys evicted since the store was opened.
    pub evicted_keys: u64,
    /// Evictions that a client's operation waited for.
    pub evictions_inline: u64,
    /// Keys evicted since the store was opened, by reason.
    pub evictions: BTreeMap<&'static str, u64>,
    /// Keys chosen for eviction that could not be deleted.
    pub eviction_errors: u64,
    /// Values opened for reading since the store was opened.
    pub hits: u64,
    /// Look-ups of keys that did not exist.
    pub misses: u64,
    /// Allocated bytes of values being written.
    pub staged_bytes: u64,
    /// Bytes of pinned values, which are never evicted.
    pub pinned_bytes: u64,
    /// Records that failed validation since the store was opened.
    pub quarantined: u64,
    /// The bytes that stay free on the disk for other programs.
    pub min_free_bytes: u64,
    /// The longest key that the default tenant can have.
    pub longest_key_bytes: usize,
    /// The highest epoch of any tenant, which is the generation of the latest applied removal.
    pub generation: u64,
    /// The latest unresolved error of the disk or of background work.
    pub last_error: Option<String>,
    /// The time of `last_error`, in milliseconds since 1970.
    pub last_error_ms: Option<u64>,
    /// The legacy directory that is served beside the store's own records.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub attached: Option<AttachedStatus>,
    /// The tenants, sorted by name.
    pub tenants: Vec<TenantStatus>,
}

/// The state that the status shows while a stand-in store serves because the real store is still being opened.
pub(crate) const STATE_OPENING: &str = "opening";
/// The state of a store whose disk has failed.
pub(crate) const STATE_DISK_FAILED: &str = "disk_failed";

/// `failed` if the removal of any closed scope has failed, `removing` if any scope is closed, else `ready`.
fn removal_state_name_for_status<'a>(closed: impl Iterator<Item = &'a ScopeState>) -> &'static str {
    closed.fold(
        "ready",
        |state, scope| if scope.failed.is_some() || state == "failed" { "failed" } else { "removing" },
    )
}

impl StatusReporter {
    /// The status as `audience` sees it: with the usage, counters and errors of its tenants.
    ///
    /// # Errors
    /// [`crate::error::Kind::UnknownTenant`] if its own tenant is gone.
    pub(crate) fn status_for(&self, audience: &Audience) -> Result<StoreStatus> {
        let homes = match audience {
            Audience::Store => return Ok(self.status()),
            Audience::Tenant(own) => vec![self.base.tenant_epoch(own)?],
            Audience::Tenants(all) => all.iter().filter_map(|it| self.base.tenant_epoch(it).ok()).collect(),
        };
        let counters: Vec<_> = homes.iter().map(|tenant_epoch| &*tenant_epoch.counters).collect();
        let mut status = self.status_with_counters(&counters, audience);
        status.used_bytes = status.tenants.iter().map(|t| t.bytes).sum();
        status.keys = status.tenants.iter().map(|t| t.keys).sum();
        status.staged_bytes = homes
            .iter()
            .map(|tenant_epoch| self.meter.uncounted_bytes_written_by_tenant(tenant_epoch.number))
            .sum();
        let pinned = |number: TenantNumber| self.base.index.lock().tenant(number).pinned_bytes;
        status.pinned_bytes = homes.iter().map(|tenant_epoch| pinned(tenant_epoch.number)).sum();
        if let Some(own) = audience.own_tenant() {
            status.quota_bytes = self.quotas.usage(Some(own)).2;
        }
        // Leave out the attached directory's figures, since they include other tenants' data.
        status.attached = None;
        Ok(status)
    }

    /// A snapshot of the store's state.
    pub(crate) fn status(&self) -> StoreStatus {
        self.status_with_counters(&[&*self.base.counters], &Audience::Store)
    }

    /// The status with the store's usage, the tenants and errors of `audience`, and the sums of `counters`.
    fn status_with_counters(&self, counters: &[&Counters], audience: &Audience) -> StoreStatus {
        self.watch.sample_writes();
        self.hits.count_all_pending_misses();
        let attached = self.recovery.legacy_directory_status();
        let (last_error, last_error_ms) = self.base.errors.last(audience).unzip();
        let scopes = self.remover.lock_closed_scopes();
        let index = self.base.index.lock();
        let line = |t: &TenantEntry| TenantStatus {
            name: t.tenant_epoch.tenant.to_string(),
            epoch: self
                .base
                .root
                .storage()
                .epoch_shown_to_programs(&t.tenant_epoch.tenant, t.tenant_epoch.fence.epoch())
                .0,
            state: removal_state_name_for_status(scopes.states_covering_tenant(&t.tenant_epoch.tenant)),
            keys: t.usage.keys,
            bytes: t.usage.bytes,
            quota_bytes: t.quota_bytes,
            reserve_bytes: (t.reserve_bytes > 0).then_some(t.reserve_bytes),
            ttl_seconds: t.ttl_seconds,
            evict: t.evict.as_str(),
        };
        let visible =
            || index.tenants().iter().filter(|t| t.live && audience.includes(&t.tenant_epoch.tenant));
        let mut tenants: Vec<_> = visible().map(line).collect();
        tenants.sort_by(|a, b| a.name.cmp(&b.name));
        let has_no_disk = self.base.disk.is_disk_failed() || self.base.disk.missing_drive().is_some();
        let count = |of: &dyn Fn(&Counters) -> &AtomicU64| {
            counters.iter().map(|it| of(it).load(Ordering::Relaxed)).sum()
        };
        let evictions =
            Reason::WORDS.into_iter().enumerate().map(|(at, word)| (word, count(&|it| &it.evictions[at])));
        StoreStatus {
            storage_id: self.base.root.storage.identity().to_string(),
            state: match self.base.disk.path_of_store_being_opened() {
                Some(_) => STATE_OPENING,
                None if has_no_disk => STATE_DISK_FAILED,
                None if audience.is_store() => removal_state_name_for_status(scopes.all()),
                None => removal_state_name_for_status(
                    visible().flat_map(|t| scopes.states_covering_tenant(&t.tenant_epoch.tenant)),
                ),
            },
            quota_bytes: self.quotas.quota_bytes(),
            used_bytes: index.usage().bytes,
            keys: index.usage().keys,
            evict: self.base.settings.policy.as_str(),
            evicted_keys: counters.iter().map(|it| it.evicted_keys()).sum(),
            evictions_inline: count(&|it| &it.evictions_inline),
            evictions: evictions.collect(),
            eviction_errors: count(&|it| &it.eviction_errors),
            hits: count(&|it| &it.hits),
            misses: count(&|it| &it.misses),
            staged_bytes: self.base.writes.staged_bytes(),
            pinned_bytes: index.pinned_bytes(),
            quarantined: count(&|it| &it.quarantined),
            min_free_bytes: self.base.disk.min_free_bytes(),
            longest_key_bytes: self.base.disk.max_key_bytes(&Tenant::default_tenant()),
            generation: tenants.iter().map(|t| t.epoch).max().unwrap_or(0),
            last_error,
            last_error_ms,
            attached,
            tenants,
        }
    }

    /// The counts of each tenant in `status.tenants`, in that order.
    pub(crate) fn tenant_counts(&self, status: &StoreStatus) -> Vec<TenantCounts> {
        let index = self.base.index.lock();
        let counts = |line: &TenantStatus| {
            let tenant = index.tenant_of(index.child(ROOT, line.name.as_bytes())?).ok()?;
            let tenant_epoch = &tenant.tenant_epoch;
            let tally = index.directories().get(&tenant_epoch.number);
            Some(TenantCounts {
                was_cleared: tenant_epoch.fence.epoch().0 > 0,
                hits: tenant_epoch.counters.hits.load(Ordering::Relaxed),
                misses: tenant_epoch.counters.misses.load(Ordering::Relaxed),
                puts: tenant_epoch.counters.puts(),
                publications: tenant_epoch.counters.publications.load(Ordering::Relaxed),
                refusals: tenant_epoch.counters.refusals.read(),
                evictions: tenant_epoch.counters.evictions.each_ref().map(|n| n.load(Ordering::Relaxed)),
                directories: tally.map_or(0, |tally| tally.count),
                directory_bytes: tally.map_or(0, |tally| tally.bytes),
                open_bytes: index.open_bytes.total_bytes_of_tenant(tenant_epoch.number),
                retained_bytes: index.retentions.usage(Some(tenant_epoch.number)).bytes,
                evicted_keys: tenant_epoch.counters.evicted_keys(),
                evicted_bytes: tenant_epoch.counters.evicted_bytes.load(Ordering::Relaxed),
                is_plain: tenant.is_plain(),
                traffic: index.traffic.traffic_of_tenant(tenant_epoch.number),
            })
        };
        status.tenants.iter().map(|line| counts(line).unwrap_or_default()).collect()
    }

    /// The bytes promised to open files beyond their usage. They count against the store's quota.
    pub(crate) fn bytes_promised_to_open_files(&self) -> u64 {
        self.base.index.lock().usage_promised_to_open_files().bytes
    }

    /// Why the limits that the tenants file declares for a tenant are not in force.
    pub(crate) fn unapplied_limits_reason(&self, line: &TenantStatus) -> Option<String> {
        self.base.errors.unapplied_limits_reason(&Tenant::new(line.name.as_bytes()).ok()?)
    }

    /// The figures for statfs(2) on a node. They describe the node's tenant if that tenant has a quota or the mount shows
    /// only one tenant (`is_view`), and the whole store otherwise.
    pub(crate) fn statfs_figures(&self, at: NodeId, is_view: bool) -> SpaceReport {
        let disk_bytes = self.base.disk.usable_space().map_or(u64::MAX, |space| space.available_bytes);
        let index = self.base.index.lock();
        let store_quota = self.quotas.quota_bytes();
        let tenant = index.tenant_of(at).ok().filter(|tenant| is_view || tenant.quota_bytes.is_some());
        let quota_bytes = tenant.and_then(|t| t.quota_bytes).map_or(store_quota, |own| own.min(store_quota));
        let Usage { bytes, keys } = tenant.map_or(index.usage(), |tenant| tenant.usage);
        let on_disk =
            disk_bytes.saturating_add(index.charged().bytes.saturating_sub(index.protected_bytes()));
        let Some(tenant) = tenant.filter(|tenant| tenant.never_evicts()) else {
            let available_bytes = quota_bytes.saturating_sub(bytes).min(on_disk);
            return SpaceReport { quota_bytes, used_bytes: bytes, available_bytes, keys };
        };
        let used_bytes = index.bytes_against_tenant_quota(tenant.number());
        let free_bytes =
            quota_bytes.saturating_sub(used_bytes).min(on_disk.saturating_sub(limits::FULL_DISK_BYTES));
        // Subtract a block for the record's metadata, so that a file of exactly `available_bytes` still fits.
        SpaceReport {
            quota_bytes,
            used_bytes,
            available_bytes: free_bytes.saturating_sub(GRANT_BLOCK_BYTES),
            keys,
        }
    }

    /// What the writers of a tenant must know of it. `None` during a removal and in a stand-in, which the status explains.
    pub(crate) fn brief_status(&self, tenant_dir: NodeId) -> Option<BriefStatus> {
        if self.base.disk.is_stand_in_store() {
            return None;
        }
        let tenant_epoch = self.base.tenant_epoch_of(tenant_dir).ok()?;
        let _lease = tenant_epoch.fence.enter(tenant_epoch.epoch).ok()?;
        let storage = &self.base.root.storage;
        Some(BriefStatus {
            storage_id: storage.identity().to_string(),
            quota_bytes: self.quotas.usage(Some(&tenant_epoch.tenant)).2,
            name: tenant_epoch.tenant.to_string(),
            epoch: storage.epoch_shown_to_programs(&tenant_epoch.tenant, tenant_epoch.epoch).0,
            was_cleared: tenant_epoch.epoch.0 > 0,
        })
    }
}
