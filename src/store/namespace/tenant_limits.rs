//! What a tenant may hold at most, what it keeps at least, and for how long: its quota, its reserve, its time to live
//! and whether it evicts, attributes of its directory.

use std::fs::File;
use std::str::FromStr;

use crate::config::TenantEviction;
use crate::error::{Error, Kind, Result};
use crate::key::{DEFAULT_TENANT, Tenant};
use crate::os::{self, Dir, XattrMode};
use crate::store::Store;
use crate::store::index::Index;
use crate::store::index::home::TenantEpoch;
use crate::store::index::tenant_entry::TenantEntry;

const EVICT_XATTR: &str = "user.fencefs.evict";
const QUOTA_XATTR: &str = "user.fencefs.quota";
const RESERVE_XATTR: &str = "user.fencefs.reserve";
const TTL_XATTR: &str = "user.fencefs.ttl";

/// The limits of one tenant.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TenantLimits {
    /// It holds no more than this.
    pub quota_bytes: Option<u64>,
    /// Others' pressure leaves it this much.
    pub reserve_bytes: Option<u64>,
    /// Its keys live for so long after their last change.
    pub ttl_seconds: Option<u64>,
    /// Whether its keys are evicted.
    pub evict: TenantEviction,
}

impl TenantLimits {
    pub(super) fn of(tenant: &TenantEntry) -> TenantLimits {
        let reserve_bytes = (tenant.reserve_bytes > 0).then_some(tenant.reserve_bytes);
        TenantLimits {
            quota_bytes: tenant.quota_bytes,
            reserve_bytes,
            ttl_seconds: tenant.ttl_seconds,
            evict: tenant.evict,
        }
    }

    /// How much of the store's quota the tenant can count on: its reserve, or its whole quota if it never evicts.
    fn guaranteed_bytes(&self) -> u64 {
        match self.evict {
            TenantEviction::Auto => self.reserve_bytes.unwrap_or(0),
            TenantEviction::Never => self.quota_bytes.unwrap_or(0),
        }
    }

    /// Refuses a quota that a tenant with `used` bytes could only keep by evicting, if it never does.
    fn check_hard_quota(&self, tenant: &Tenant, used: u64) -> Result<()> {
        let sentence = match (self.evict, self.quota_bytes) {
            (TenantEviction::Never, None) => {
                format!(
                    "a tenant that never evicts needs a quota; give tenant {tenant} a size, or set evict to auto"
                )
            }
            (TenantEviction::Never, Some(quota)) if quota < used => format!(
                "tenant {tenant} uses {used} bytes, more than a quota of {quota} bytes, and would never \
                 evict; delete some keys first"
            ),
            _ => return Ok(()),
        };
        Err(Error::new(Kind::Invalid, sentence))
    }

    /// What the directory of a tenant says.
    pub(super) fn read(top: &Dir, tenant: &Tenant) -> Result<TenantLimits> {
        Ok(TenantLimits {
            quota_bytes: read(top, tenant, QUOTA_XATTR, "quota")?,
            reserve_bytes: read(top, tenant, RESERVE_XATTR, "reserve")?,
            ttl_seconds: read(top, tenant, TTL_XATTR, "time to live")?,
            evict: read(top, tenant, EVICT_XATTR, "eviction mode")?.unwrap_or_default(),
        })
    }

    /// Writes what differs from `old`. Whatever was written before a crash fits: never a reserve above the quota, and never a
    /// tenant that does not evict without the quota that was checked for it.
    pub(super) fn write(&self, top: &Dir, old: &TenantLimits) -> Result<()> {
        let stored = |limits: &Self| (limits.evict == TenantEviction::Never).then_some(limits.evict.as_str());
        let mode = || write(top, EVICT_XATTR, stored(self), stored(old));
        match self.evict {
            TenantEviction::Auto => mode().and_then(|()| self.write_numbers(top, old)),
            TenantEviction::Never => self.write_numbers(top, old).and_then(|()| mode()),
        }
    }

    fn write_numbers(&self, top: &Dir, old: &TenantLimits) -> Result<()> {
        write(top, TTL_XATTR, self.ttl_seconds, old.ttl_seconds)?;
        let quota = || write(top, QUOTA_XATTR, self.quota_bytes, old.quota_bytes);
        let reserve = || write(top, RESERVE_XATTR, self.reserve_bytes, old.reserve_bytes);
        if self.reserve_bytes > old.reserve_bytes {
            quota().and_then(|()| reserve())
        } else {
            reserve().and_then(|()| quota())
        }
    }
}

fn write<T: PartialEq + ToString>(top: &Dir, name: &str, new: Option<T>, old: Option<T>) -> Result<()> {
    match new {
        _ if new == old => Ok(()),
        Some(value) => os::xattr_set(top, name, value.to_string().as_bytes(), XattrMode::Set),
        None => os::xattr_remove(top, name).map(drop),
    }
}

fn read<T: FromStr>(top: &Dir, tenant: &Tenant, name: &str, what: &str) -> Result<Option<T>> {
    let Some(text) = os::xattr_get(top, name, 64)? else { return Ok(None) };
    let parsed = std::str::from_utf8(&text).ok().and_then(|t| t.parse().ok());
    if parsed.is_none() {
        log::warn!(
            "the {what} of tenant {tenant} cannot be read and is ignored; set it again with fencefs quota"
        );
    }
    Ok(parsed)
}

impl Index {
    /// What all tenants but one have reserved.
    pub(in crate::store) fn reserves_but(&self, number: Option<u32>) -> u64 {
        let others = self.tenants.iter().filter(|t| t.live && Some(t.home.number) != number);
        others.map(|t| TenantLimits::of(t).guaranteed_bytes()).fold(0, u64::saturating_add)
    }
}

impl Store {
    /// Room for a value of a tenant to be pinned that holds so much more than is pinned of it. What root pins is not bounded; others
    /// leave half of what no other tenant has pinned, and a tenth of it where theirs is the only tenant.
    pub(in crate::store) fn room_to_pin(
        &self,
        home: &TenantEpoch,
        file: &File,
        more_bytes: u64,
    ) -> Result<()> {
        self.room_to_pin_for(home, os::stat(file)?.uid, more_bytes)
    }

    /// The same for a value of this owner.
    pub(in crate::store) fn room_to_pin_for(
        &self,
        home: &TenantEpoch,
        owner: u32,
        more_bytes: u64,
    ) -> Result<()> {
        if owner == 0 || owner == self.disk.daemon_uid() || more_bytes == 0 {
            return Ok(());
        }
        let index = self.index.lock();
        if index.tenants[home.number as usize].never_evicts() {
            // A pin takes nothing more from the others.
            return Ok(());
        }
        let counts = |t: &&TenantEntry| {
            t.live
                && t.home.number != home.number
                && (t.usage.keys > 0 || t.home.tenant.as_str() != DEFAULT_TENANT)
        };
        let pinned = index.tenants[home.number as usize].pinned_bytes;
        let free = self.quota_bytes().saturating_sub(index.pinned_bytes - pinned);
        let most = if index.tenants.iter().any(|t| counts(&t)) { free / 2 } else { free / 10 * 9 };
        if pinned.saturating_add(more_bytes) <= most {
            return Ok(());
        }
        let sentence = format!(
            "tenant {} has {pinned} bytes pinned, and may pin {most}, which leaves room for other writes; \
             unpin some first",
            home.tenant
        );
        Err(Error::new(Kind::TenantQuota, sentence))
    }

    /// A tenant's own limits.
    pub fn tenant_limits(&self, tenant: &Tenant) -> Result<TenantLimits> {
        let home = self.home(tenant)?;
        Ok(TenantLimits::of(&self.index.lock().tenants[home.number as usize]))
    }

    /// Changes a tenant's limits, durably. Refused is what could not be kept: a new quota below what is pinned in the tenant,
    /// a reserve above the tenant's own quota, or above what the store's quota leaves beside the reserves of the others.
    pub fn change_tenant_limits(
        &self,
        tenant: &Tenant,
        change: impl FnOnce(&mut TenantLimits),
    ) -> Result<()> {
        let _reserves = self.tenant_changes.lock();
        let home = self.home(tenant)?;
        let (old, pinned, used, others) = {
            let index = self.index.lock();
            let entry = &index.tenants[home.number as usize];
            (
                TenantLimits::of(entry),
                entry.pinned_bytes,
                index.promised_to(home.number),
                index.reserves_but(Some(home.number)),
            )
        };
        let mut limits = old;
        change(&mut limits);
        limits.reserve_bytes = limits.reserve_bytes.filter(|n| *n > 0);
        limits.ttl_seconds = limits.ttl_seconds.filter(|n| *n > 0);
        if limits.quota_bytes == Some(0) && old.quota_bytes != Some(0) {
            let sentence = format!(
                "a quota of 0 would evict every key of tenant {tenant}; use remove-all to remove them, or \
                 `none` for no quota"
            );
            return Err(Error::new(Kind::Invalid, sentence));
        }
        if let Some(quota) = limits.quota_bytes.filter(|quota| *quota < pinned)
            && limits.quota_bytes != old.quota_bytes
        {
            let sentence = format!(
                "{pinned} bytes are pinned in tenant {tenant}, more than a quota of {quota} bytes; unpin some first"
            );
            return Err(Error::new(Kind::Invalid, sentence));
        }
        if let (Some(quota), Some(reserve)) = (limits.quota_bytes, limits.reserve_bytes)
            && reserve > quota
        {
            return Err(Error::new(
                Kind::Invalid,
                format!(
                    "a reserve of {} is more than the quota of tenant {tenant}, {}; reserve less, or raise the quota",
                    crate::config::format_size(reserve),
                    crate::config::format_size(quota)
                ),
            ));
        }
        if (limits.evict, limits.quota_bytes) != (old.evict, old.quota_bytes) {
            limits.check_hard_quota(tenant, used)?;
        }
        if limits.guaranteed_bytes() > old.guaranteed_bytes() {
            let reserved = others.saturating_add(limits.guaranteed_bytes());
            self.fits_reserves(self.quota_bytes(), reserved)?;
        }
        // A lower quota frees space.
        self.root
            .spare
            .retry(|| home.top.with(|top| limits.write(top, &old).and_then(|()| os::sync_file(top))))?;
        {
            self.index.lock().change_tenant(home.number, |entry| {
                entry.quota_bytes = limits.quota_bytes;
                entry.reserve_bytes = limits.reserve_bytes.unwrap_or(0);
                entry.ttl_seconds = limits.ttl_seconds;
                entry.evict = limits.evict;
            });
        }
        if limits.quota_bytes != old.quota_bytes {
            self.sizing.quota_changed(Some(home.number));
        }
        if limits.ttl_seconds != old.ttl_seconds {
            self.ttls.note_tenant();
            self.ttls.start_round();
        }
        self.capacity.wake_keeper();
        Ok(())
    }
}
