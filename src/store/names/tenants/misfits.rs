//! Applies a tenant's declared limits as soon as they fit.
//!
//! A daemon that replaces a crashed one must not apply the tenants file, which may be half edited. So a hash of the limits
//! that do not fit yet is kept on the tenant's directory, and the new daemon retries only declarations that match it.

use std::collections::VecDeque;

use xxhash_rust::xxh3::xxh3_64;

use super::TenantEditor;
use crate::config::{DeclaredSettings, TenantEviction};
use crate::error::{Kind, Result};
use crate::key::Tenant;

const PENDING_LIMITS_HASH_XATTR: &str = "user.fencefs.waiting";
/// The most tenants whose declared limits, which did not fit before, are retried in one round of background work.
const MAX_LIMIT_RETRIES_PER_ROUND: usize = 64;

/// The tenants whose limits in the tenants file are not in force yet, each with its declared settings.
pub(in crate::store) type Misfits = VecDeque<(Tenant, DeclaredSettings)>;

/// The hash is stored, so its text must stay the same in every release.
fn hash_of_limits(declared: &DeclaredSettings) -> [u8; 8] {
    let limit = |limit: Option<Option<u64>>| match limit {
        None => "None".to_owned(),
        Some(None) => "Some(None)".to_owned(),
        Some(Some(number)) => format!("Some(Some({number}))"),
    };
    let [quota, reserve, ttl] =
        [declared.quota_bytes, declared.reserve_bytes, declared.ttl_seconds].map(limit);
    let evict = match declared.evict {
        None => "None",
        Some(TenantEviction::Auto) => "Some(Auto)",
        Some(TenantEviction::Never) => "Some(Never)",
    };
    xxh3_64(format!("({quota}, {reserve}, {ttl}, {evict})").as_bytes()).to_le_bytes()
}

impl TenantEditor {
    /// Returns whether a mount or a reload has marked exactly these declared limits as waiting until they fit.
    pub(in crate::store) fn are_limits_marked_pending(
        &self,
        tenant: &Tenant,
        declared: &DeclaredSettings,
    ) -> bool {
        let mark = self
            .tree
            .tenant_node(tenant)
            .and_then(|top| self.attributes.read_tenant_dir_xattr(top, PENDING_LIMITS_HASH_XATTR));
        mark.ok().flatten().is_some_and(|mark| mark == hash_of_limits(declared))
    }

    /// Stores or removes the hash of a tenant's declared limits that do not fit yet, so that a daemon retries them after a
    /// crash. If that fails, only a reload applies them after a crash.
    pub(in crate::store) fn store_hash_of_unapplied_limits(
        &self,
        tenant: &Tenant,
        declared: Option<&DeclaredSettings>,
    ) {
        let wanted = declared.map(|declared| hash_of_limits(declared).to_vec());
        let marked = self.tree.tenant_node(tenant).and_then(|top| {
            if self.attributes.read_tenant_dir_xattr(top, PENDING_LIMITS_HASH_XATTR)? == wanted {
                return Ok(());
            }
            self.attributes.set_tenant_dir_xattr(top, PENDING_LIMITS_HASH_XATTR, wanted.as_deref())
        });
        if let Err(e) = marked {
            log::info!("cannot note whether the declared limits of tenant {tenant} wait: {e}");
        }
    }

    /// Retries the declared limits that did not fit.
    pub(in crate::store) fn retry_unapplied_limits(&self) {
        // If the lock is taken, a reload is probably replacing the declarations, so skip this round.
        let Some(mut misfits) = self.misfits.try_lock() else { return };
        for _ in 0..misfits.len().min(MAX_LIMIT_RETRIES_PER_ROUND) {
            let Some((tenant, declared)) = misfits.pop_front() else { return };
            match self.apply_limits_if_they_fit(&tenant, &declared) {
                Ok(()) => {
                    log::info!("the declared limits of tenant {tenant} fit now, and are in force");
                    self.store_hash_of_unapplied_limits(&tenant, None);
                }
                Err(e) if e.kind() == Kind::UnknownTenant => {
                    self.base.errors.clear_unapplied_limits_errors(Some(&tenant))
                }
                Err(_) => misfits.push_back((tenant, declared)),
            }
        }
    }

    fn apply_limits_if_they_fit(&self, tenant: &Tenant, declared: &DeclaredSettings) -> Result<()> {
        // Check first, since `change_tenant_limits` takes a lock that a removal may have.
        self.check_tenant_limits(tenant, self.tree.tenant_limits(tenant)?.overridden_by(declared))?;
        self.change_tenant_limits(tenant, |limits| *limits = limits.overridden_by(declared))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hash_of_limits_is_the_one_that_earlier_releases_have_stored() {
        let declared = DeclaredSettings {
            quota_bytes: Some(Some(4096)),
            reserve_bytes: Some(None),
            evict: Some(TenantEviction::Never),
            ..DeclaredSettings::default()
        };
        let stored = xxh3_64(b"(Some(Some(4096)), Some(None), None, Some(Never))");
        assert_eq!(hash_of_limits(&declared), stored.to_le_bytes());
    }
}
