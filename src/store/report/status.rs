//! What the store says of itself.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use serde::Serialize;

use super::counters::Counters;
use crate::config::limits;
use crate::error::Result;
use crate::key::Tenant;
use crate::store::Store;
use crate::store::index::grants::BLOCK_BYTES;
use crate::store::index::tenant_entry::Usage;
use crate::store::index::{NodeId, ROOT};
use crate::store::legacy::AttachedStatus;
use crate::store::removal::remove::ScopeState;

/// A tenant's line of the status.
#[derive(Debug, Serialize)]
pub struct TenantStatus {
    /// Name.
    pub name: String,
    /// The epoch that a new write is admitted under.
    pub epoch: u64,
    /// `ready`, `removing` or `failed`.
    pub state: &'static str,
    /// Values and symlinks.
    pub keys: u64,
    /// Allocated bytes.
    pub bytes: u64,
    /// Quota, if any.
    pub quota_bytes: Option<u64>,
    /// What other tenants' pressure leaves it, if that is set.
    pub reserve_bytes: Option<u64>,
    /// How long its keys live after the last change, if that is set.
    pub ttl_seconds: Option<u64>,
    /// `auto` or `never`.
    pub evict: &'static str,
}

/// More members of a tenant's line. They are apart because programs may build and destructure a [`TenantStatus`].
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub(crate) struct TenantCounts {
    /// Values opened for reading since the store was opened.
    pub(crate) hits: u64,
    /// Look-ups of missing keys since then.
    pub(crate) misses: u64,
    pub(crate) directories: u64,
    /// The part of the tenant's bytes that the records of its directories take.
    pub(crate) directory_bytes: u64,
}

/// Size and use of the store or of one tenant.
#[derive(Debug, Clone, Copy)]
pub struct SpaceReport {
    /// The quota that applies.
    pub quota_bytes: u64,
    /// What counts against it.
    pub used_bytes: u64,
    /// The rest of the quota, as far as the disk has it free or eviction can free it.
    pub available_bytes: u64,
    /// Values and symlinks.
    pub keys: u64,
}

/// The store's part of the status object.
#[derive(Debug, Serialize)]
pub struct StoreStatus {
    /// Identity of the store.
    pub storage_id: String,
    /// `ready`, `removing` or `failed`.
    pub state: &'static str,
    /// Quota.
    pub quota_bytes: u64,
    /// Allocated bytes of all records.
    pub used_bytes: u64,
    /// Values and symlinks.
    pub keys: u64,
    /// Policy.
    pub evict: &'static str,
    /// Keys evicted since the store was opened.
    pub evicted_keys: u64,
    /// Those of them that somebody's operation waited for.
    pub evictions_inline: u64,
    /// Keys evicted since the store was opened, by reason.
    pub evictions: BTreeMap<&'static str, u64>,
    /// Victims that could not be removed.
    pub eviction_errors: u64,
    /// Values opened since the store was opened.
    pub hits: u64,
    /// Look-ups of keys that did not exist.
    pub misses: u64,
    /// Allocated bytes of values being written.
    pub staged_bytes: u64,
    /// Bytes out of eviction's reach.
    pub pinned_bytes: u64,
    /// Records that failed validation since the store was opened.
    pub quarantined: u64,
    /// The longest key that the default tenant can have.
    pub longest_key_bytes: usize,
    /// Highest generation.
    pub generation: u64,
    /// What went wrong last beside an operation, and is not known to be over.
    pub last_error: Option<String>,
    /// When that was: milliseconds since 1970.
    pub last_error_ms: Option<u64>,
    /// The legacy directory that is served beside the store's own records.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub attached: Option<AttachedStatus>,
    /// Tenants, by name.
    pub tenants: Vec<TenantStatus>,
}

/// The state that scopes which are closed add up to.
fn word<'a>(closed: impl Iterator<Item = &'a ScopeState>) -> &'static str {
    closed.fold(
        "ready",
        |word, scope| if scope.failed.is_some() || word == "failed" { "failed" } else { "removing" },
    )
}

impl StoreStatus {
    fn count(&mut self, counters: &Counters) {
        let of = |n: &AtomicU64| n.load(Ordering::Relaxed);
        self.evictions = counters.evictions_by_reason().collect();
        self.evicted_keys = counters.evicted_keys();
        self.evictions_inline = of(&counters.evictions_inline);
        self.eviction_errors = of(&counters.eviction_errors);
        (self.hits, self.misses) = (of(&counters.hits), of(&counters.misses));
        self.quarantined = of(&counters.quarantined);
    }
}

impl Store {
    /// What one tenant is to see of the store's state: what it has, and what has happened to that.
    ///
    /// # Errors
    /// [`crate::error::Kind::UnknownTenant`].
    pub fn status_of(self: &Arc<Self>, tenant: &Tenant) -> Result<StoreStatus> {
        let tenant_epoch = self.records().tenant_epoch(tenant)?;
        let mut status = self.status();
        status.tenants.retain(|t| t.name == tenant.as_str());
        status.state = status.tenants.first().map_or("ready", |t| t.state);
        (status.used_bytes, status.keys, status.quota_bytes) = self.capacity().usage(Some(tenant));
        status.staged_bytes = self.capacity().written_bytes_of(tenant_epoch.number);
        status.pinned_bytes = self.index.lock().tenants[tenant_epoch.number as usize].pinned_bytes;
        (status.last_error, status.last_error_ms) = self.errors.last(Some(tenant)).unzip();
        // What it counts is of all tenants.
        status.attached = None;
        status.count(&tenant_epoch.counters);
        Ok(status)
    }

    /// A snapshot of the store's state.
    pub fn status(self: &Arc<Self>) -> StoreStatus {
        self.sample_writes();
        self.commit_misses();
        let attached = self.attached_status();
        let (last_error, last_error_ms) = self.errors.last(None).unzip();
        let scopes = self.removing().scopes();
        let index = self.index.lock();
        let mut tenants: Vec<TenantStatus> = index
            .tenants
            .iter()
            .filter(|t| t.live)
            .map(|t| TenantStatus {
                name: t.home.tenant.to_string(),
                epoch: t.home.fence.epoch().0,
                state: word(scopes.of(&t.home.tenant)),
                keys: t.usage.keys,
                bytes: t.usage.bytes,
                quota_bytes: t.quota_bytes,
                reserve_bytes: (t.reserve_bytes > 0).then_some(t.reserve_bytes),
                ttl_seconds: t.ttl_seconds,
                evict: t.evict.as_str(),
            })
            .collect();
        tenants.sort_by(|a, b| a.name.cmp(&b.name));
        let mut status = StoreStatus {
            storage_id: self.root.storage_id().to_string(),
            state: word(scopes.all()),
            quota_bytes: self.capacity().quota_bytes(),
            used_bytes: index.usage.bytes,
            keys: index.usage.keys,
            evict: self.settings.policy.as_str(),
            evicted_keys: 0,
            evictions_inline: 0,
            evictions: BTreeMap::new(),
            eviction_errors: 0,
            hits: 0,
            misses: 0,
            staged_bytes: self.writes.staged_bytes(),
            pinned_bytes: index.pinned_bytes,
            quarantined: 0,
            longest_key_bytes: self.disk.longest_key(&Tenant::default_tenant()),
            generation: tenants.iter().map(|t| t.epoch).max().unwrap_or(0),
            last_error,
            last_error_ms,
            attached,
            tenants,
        };
        status.count(&self.counters);
        status
    }

    /// The counts of the tenants of a status, in its order.
    pub(crate) fn tenant_counts(&self, status: &StoreStatus) -> Vec<TenantCounts> {
        let index = self.index.lock();
        let counts = |line: &TenantStatus| {
            let tenant_epoch = &index.tenant_of(index.child(ROOT, line.name.as_bytes())?).ok()?.home;
            let tally = index.directories.get(&tenant_epoch.number);
            Some(TenantCounts {
                hits: tenant_epoch.counters.hits.load(Ordering::Relaxed),
                misses: tenant_epoch.counters.misses.load(Ordering::Relaxed),
                directories: tally.map_or(0, |tally| tally.count),
                directory_bytes: tally.map_or(0, |tally| tally.bytes),
            })
        };
        status.tenants.iter().map(|line| counts(line).unwrap_or_default()).collect()
    }

    /// What statfs(2) tells at a node: the figures of its tenant if that never evicts or is all that the mount shows, else the store's.
    pub fn space_report(&self, at: NodeId, is_view: bool) -> SpaceReport {
        let disk_bytes = self.disk.usable_space().map_or(u64::MAX, |space| space.available_bytes);
        let (index, store_quota) = (self.index.lock(), self.capacity().quota_bytes());
        let tenant = index.tenant_of(at).ok().filter(|tenant| is_view || tenant.never_evicts());
        let quota_bytes = tenant.and_then(|t| t.quota_bytes).map_or(store_quota, |own| own.min(store_quota));
        let Usage { bytes, keys } = tenant.map_or(index.usage, |tenant| tenant.usage);
        let on_disk = disk_bytes.saturating_add(index.charged().bytes.saturating_sub(index.held_bytes));
        let Some(tenant) = tenant.filter(|tenant| tenant.never_evicts()) else {
            let available_bytes = quota_bytes.saturating_sub(bytes).min(on_disk);
            return SpaceReport { quota_bytes, used_bytes: bytes, available_bytes, keys };
        };
        let used_bytes = index.promised_to(tenant.home.number);
        let in_store = store_quota.saturating_sub(index.held_bytes).saturating_sub(index.granted().bytes);
        let room = quota_bytes
            .saturating_sub(used_bytes)
            .min(in_store)
            .min(on_disk.saturating_sub(limits::FULL_DISK_BYTES));
        // A file of exactly this length fits, with its record.
        SpaceReport { quota_bytes, used_bytes, available_bytes: room.saturating_sub(BLOCK_BYTES), keys }
    }
}
