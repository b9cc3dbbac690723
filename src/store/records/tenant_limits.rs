//! A tenant's quota, reserve, time to live, eviction mode and kind of writing, as attributes of its directory.

use std::str::FromStr;

use crate::config::{DeclaredSettings, TenantEviction, Writes, format_size};
use crate::error::{Error, Kind, Result};
use crate::key::Tenant;
use crate::key::TenantNumber;
use crate::os::{self, Dir, XattrMode};
use crate::store::base::index::Index;
use crate::store::base::index::tenant_entry::TenantEntry;

const EVICTION_MODE_XATTR: &str = "user.fencefs.evict";
const QUOTA_XATTR: &str = "user.fencefs.quota";
const RESERVE_XATTR: &str = "user.fencefs.reserve";
const TTL_XATTR: &str = "user.fencefs.ttl";
/// The attribute of a tenant's directory that says how its files are written. The mount shows it under the same name.
pub(crate) const WRITES_XATTR: &str = "user.fencefs.writes";

/// The setting that a value of [`WRITES_XATTR`] stands for.
pub(in crate::store) fn writes_from_xattr(value: Option<&[u8]>) -> Writes {
    value.and_then(|value| str::from_utf8(value).ok()?.parse().ok()).unwrap_or_default()
}

pub(in crate::store) fn read_writes(top: &Dir) -> Result<Writes> {
    Ok(writes_from_xattr(os::xattr_get(top, WRITES_XATTR, 8)?.as_deref()))
}

/// The limits of one tenant.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TenantLimits {
    /// The most bytes that the tenant may use.
    pub quota_bytes: Option<u64>,
    /// The bytes of the tenant's data that other tenants' writes cannot evict.
    pub reserve_bytes: Option<u64>,
    /// How long the tenant's keys live after their last change.
    pub ttl_seconds: Option<u64>,
    /// Whether the tenant's keys may be evicted.
    pub evict: TenantEviction,
}

impl TenantLimits {
    pub(in crate::store) fn of(tenant: &TenantEntry) -> TenantLimits {
        let reserve_bytes = (tenant.reserve_bytes > 0).then_some(tenant.reserve_bytes);
        TenantLimits {
            quota_bytes: tenant.quota_bytes,
            reserve_bytes,
            ttl_seconds: tenant.ttl_seconds,
            evict: tenant.evict,
        }
    }

    /// Returns these limits with each one replaced that the mount's configuration declares for the tenant.
    pub(in crate::store) fn overridden_by(self, declared: &DeclaredSettings) -> TenantLimits {
        TenantLimits {
            quota_bytes: declared.quota_bytes.unwrap_or(self.quota_bytes),
            reserve_bytes: declared.reserve_bytes.unwrap_or(self.reserve_bytes),
            ttl_seconds: declared.ttl_seconds.unwrap_or(self.ttl_seconds),
            evict: declared.evict.unwrap_or(self.evict),
        }
    }

    /// How much of the store's quota the tenant can count on: its reserve, or its whole quota if it never evicts.
    pub(in crate::store) fn guaranteed_bytes(&self) -> u64 {
        match self.evict {
            TenantEviction::Auto => self.reserve_bytes.unwrap_or(0),
            TenantEviction::Never => self.quota_bytes.unwrap_or(0),
        }
    }

    /// Checks that a tenant with `pinned` and `used` bytes may change its limits from `old` to these.
    pub(in crate::store) fn validate_change_from_old_limits(
        &self,
        tenant: &Tenant,
        old: &Self,
        pinned: u64,
        used: u64,
    ) -> Result<()> {
        let is_new_quota = self.quota_bytes != old.quota_bytes;
        let is_new_hard_quota =
            self.evict == TenantEviction::Never && (is_new_quota || self.evict != old.evict);
        let sentence = match (self.quota_bytes, self.reserve_bytes) {
            (Some(0), _) if is_new_quota => format!(
                "a quota of 0 would evict every key of tenant {tenant}; use remove-all to remove them, or \
                 `none` for no quota"
            ),
            (Some(quota), _) if is_new_quota && quota < pinned => format!(
                "{pinned} bytes are pinned in tenant {tenant}, more than a quota of {quota} bytes; unpin some first"
            ),
            (Some(quota), Some(reserve)) if reserve > quota => format!(
                "a reserve of {} is more than the quota of tenant {tenant}, {}; reserve less, or raise the quota",
                format_size(reserve),
                format_size(quota)
            ),
            (None, _) if is_new_hard_quota => format!(
                "a tenant that never evicts needs a quota; give tenant {tenant} a size, or set evict to auto"
            ),
            (Some(quota), _) if is_new_hard_quota && quota < used => format!(
                "tenant {tenant} uses {used} bytes, more than a quota of {quota} bytes, and would never \
                 evict; delete some keys first"
            ),
            _ => return Ok(()),
        };
        Err(Error::new(Kind::Invalid, sentence))
    }

    /// Reads a tenant's limits from the attributes of its directory.
    pub(in crate::store) fn read(top: &Dir, tenant: &Tenant) -> Result<TenantLimits> {
        Ok(TenantLimits {
            quota_bytes: read_limit_xattr(top, tenant, QUOTA_XATTR, "quota")?,
            reserve_bytes: read_limit_xattr(top, tenant, RESERVE_XATTR, "reserve")?,
            ttl_seconds: read_limit_xattr(top, tenant, TTL_XATTR, "time to live")?,
            evict: read_limit_xattr(top, tenant, EVICTION_MODE_XATTR, "eviction mode")?.unwrap_or_default(),
        })
    }

    /// Writes the limits that differ from `old`. The order keeps the stored limits valid if a crash interrupts it:
    /// the reserve is never above the quota, and eviction is turned off only after the new quota is stored.
    pub(in crate::store) fn write(&self, top: &Dir, old: &TenantLimits) -> Result<()> {
        let stored = |limits: &Self| (limits.evict == TenantEviction::Never).then_some(limits.evict.as_str());
        let mode = || write_limit_xattr_if_changed(top, EVICTION_MODE_XATTR, stored(self), stored(old));
        match self.evict {
            TenantEviction::Auto => mode().and_then(|()| self.write_ttl_quota_and_reserve(top, old)),
            TenantEviction::Never => self.write_ttl_quota_and_reserve(top, old).and_then(|()| mode()),
        }
    }

    fn write_ttl_quota_and_reserve(&self, top: &Dir, old: &TenantLimits) -> Result<()> {
        write_limit_xattr_if_changed(top, TTL_XATTR, self.ttl_seconds, old.ttl_seconds)?;
        let quota = || write_limit_xattr_if_changed(top, QUOTA_XATTR, self.quota_bytes, old.quota_bytes);
        let reserve =
            || write_limit_xattr_if_changed(top, RESERVE_XATTR, self.reserve_bytes, old.reserve_bytes);
        if self.reserve_bytes > old.reserve_bytes {
            quota().and_then(|()| reserve())
        } else {
            reserve().and_then(|()| quota())
        }
    }
}

fn write_limit_xattr_if_changed<T: PartialEq + ToString>(
    top: &Dir,
    name: &str,
    new: Option<T>,
    old: Option<T>,
) -> Result<()> {
    match new {
        _ if new == old => Ok(()),
        Some(value) => os::xattr_set(top, name, value.to_string().as_bytes(), XattrMode::Set),
        None => os::xattr_remove(top, name).map(drop),
    }
}

fn read_limit_xattr<T: FromStr>(top: &Dir, tenant: &Tenant, name: &str, what: &str) -> Result<Option<T>> {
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
    /// The sum of the bytes that are guaranteed to tenants, except tenant `number`.
    pub(in crate::store) fn guaranteed_bytes_except(&self, number: Option<TenantNumber>) -> u64 {
        let others = self.tenants().iter().filter(|t| t.live && Some(t.number()) != number);
        others.map(TenantEntry::guaranteed_bytes).fold(0, u64::saturating_add)
    }
}
