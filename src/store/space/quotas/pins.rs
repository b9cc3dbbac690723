//! How much a tenant may pin.
//!
//! The limits on retentions leave room for other tenants' pins and reserves, and for every tenant's new values. They stay
//! below `--low-watermark`, or background eviction would delete every new value. The limit on retained keys starts with the
//! keys that `--max-keys` and the inodes allow, less the share of the other tenants' reserves. From 90 % of that it
//! subtracts the keys that other tenants have retained, and the tenant may retain half of the result.
//!
//! A retention never makes a write fail. So retained bytes count against the limit on pins only when an existing key is
//! pinned, and do not limit the growth of a file in place. The store or a tenant may exceed its quota by the retained bytes,
//! and `--max-keys` by the retained keys, also to spare the writer's own reserve.
//!
//! # Pins and retentions (docs/reference/capacity.md)
//!
//! - Growing a pinned key beyond the tenant's quota or the [limit on pins](../capacity.md#pins) fails with EDQUOT.
//!   If the descriptor has passthrough and is older than the pin, the key loses its pin instead, and
//!   the close returns EDQUOT.
//! - A permanent pin replaces a [retention](../capacity.md#retentions), and a retention never replaces a permanent pin.
//! - A deadline follows the wall clock, and is February 2106 at the latest.
//! - A retention survives a rename, but the newest ones may be missing after a power loss.
//! - A key whose time to live has run out expires as soon as its retention ends.
//! - At the limit on retentions, a new or growing value loses its retention without an error.
//!   So does a new value on a full drive.
//! - A value that fits only in place of retained keys is accepted, and evicted soon afterwards.
//!
//! # The limits on retentions (docs/reference/capacity.md)
//!
//! A retention fails with EDQUOT if the tenant's pinned and retained bytes together would exceed any of these, even
//! in files that root owns:
//!
//! - the limit on pins;
//! - half of the tenant's quota;
//! - 90 % of the store's quota or of its room on the disk, whichever is less, minus the other tenants' pins,
//!   retentions and reserves.
//!   This limit is never below half of the tenant's own reserve.
//!
//! A tenant may also retain at most 45 % of the keys that `--max-keys` and the inodes allow, and fewer beside other tenants'
//! reserves and retentions.
//! A `--low-watermark` below 95 can lower these limits.

use std::fs::File;
use std::sync::Arc;

use super::Quotas;
use crate::error::{Error, Kind, Result};
use crate::key::DEFAULT_TENANT;
use crate::key::TenantNumber;
use crate::os;
use crate::store::base::epoch::tenant_epoch::TenantEpoch;
use crate::store::base::index::tenant_entry::TenantEntry;
use crate::store::base::index::{Index, NodeId};

/// What counts against the limit on pins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::store) enum CountedPins {
    /// Only the pins without a deadline. Writes are checked in this way, because a timed pin must never make a write fail.
    Pins,
    PinsAndRetentions,
}

impl CountedPins {
    /// The counted bytes of a tenant, or for `None` of the store.
    pub(super) fn bytes(self, index: &Index, tenant: Option<TenantNumber>) -> u64 {
        let pinned = tenant.map_or(index.pinned_bytes(), |number| index.tenant(number).pinned_bytes);
        if self == CountedPins::Pins { pinned - index.retentions.usage(tenant).bytes } else { pinned }
    }
}

impl Quotas {
    /// Fails if pinning another `more_bytes` of `file` would exceed the bytes that its tenant may pin.
    pub(in crate::store) fn check_pin_limit(
        &self,
        tenant_epoch: &TenantEpoch,
        file: &File,
        more_bytes: u64,
        counted: CountedPins,
    ) -> Result<()> {
        self.check_pin_limit_for_owner(tenant_epoch, os::stat(file)?.uid, more_bytes, counted)
    }

    /// Fails if pinning `more_bytes` of a file owned by `owner` would exceed the bytes that the tenant may pin.
    /// Files owned by root or by the daemon's user are exempt.
    fn check_pin_limit_for_owner(
        &self,
        tenant_epoch: &TenantEpoch,
        owner: u32,
        more_bytes: u64,
        counted: CountedPins,
    ) -> Result<()> {
        if owner == 0 || owner == self.base.disk.daemon_uid() || more_bytes == 0 {
            return Ok(());
        }
        let index = self.base.index.lock();
        if index.tenant(tenant_epoch.number).never_evicts() {
            // A tenant that never evicts has its whole quota reserved, so its pins take nothing more from other tenants.
            return Ok(());
        }
        let pinned = counted.bytes(&index, Some(tenant_epoch.number));
        let most = self.max_pinned_bytes(&index, tenant_epoch.number, counted);
        if pinned.saturating_add(more_bytes) <= most {
            return Ok(());
        }
        let sentence = format!(
            "tenant {} has {pinned} bytes pinned, and may pin {most}, which leaves room for other writes; \
             unpin some first",
            tenant_epoch.tenant
        );
        Err(Error::new(Kind::TenantQuota, sentence))
    }

    /// The limit on a tenant's pins: half of what other tenants' pins leave of the store's quota, or nine tenths if it is the
    /// only tenant.
    pub(in crate::store) fn max_pinned_bytes(
        &self,
        index: &Index,
        number: TenantNumber,
        counted: CountedPins,
    ) -> u64 {
        let is_other = |t: &TenantEntry| {
            t.live
                && t.number() != number
                && (t.usage.keys > 0 || t.tenant_epoch.tenant.as_str() != DEFAULT_TENANT)
        };
        let others = counted.bytes(index, None) - counted.bytes(index, Some(number));
        let free = self.quota_bytes().saturating_sub(others);
        if index.tenants().iter().any(is_other) { free / 2 } else { free / 10 * 9 }
    }

    /// Fails with [`Kind::TenantQuota`] if a value was unpinned because an edit grew it past the bytes that its tenant
    /// may pin.
    pub(in crate::store) fn fail_if_growth_cost_value_its_pin(&self, id: NodeId) -> Result<()> {
        if self.base.writes.was_unpinned_for_growth(id) && !self.base.node(id).is_pinned {
            let sentence =
                "the value has grown past its tenant's limit for pins: it is kept, but no longer pinned";
            return Err(Error::new(Kind::TenantQuota, sentence));
        }
        Ok(())
    }

    /// Fails if growing a pinned value to `bytes` would exceed its tenant's limit for pins. Does no I/O, so an error always
    /// means just that. A value that is pinned only until a deadline may grow, and loses that pin instead.
    pub(in crate::store) fn check_pin_limit_for_growth(
        &self,
        id: NodeId,
        owner: u32,
        bytes: u64,
    ) -> Result<()> {
        let (tenant_epoch, pinned_bytes) = {
            let index = self.base.index.lock();
            let Some(node) = index.linked(id).ok().filter(|_| index.is_pinned_for_ever(id)) else {
                return Ok(());
            };
            let tenant = index.tenant(node.tenant);
            let more_bytes = bytes.saturating_sub(node.bytes());
            let pinned = CountedPins::Pins.bytes(&index, Some(node.tenant)).saturating_add(more_bytes);
            if more_bytes > 0
                && !tenant.never_evicts()
                && tenant.quota_bytes.is_some_and(|quota| pinned > quota)
            {
                return Err(Error::new(
                    Kind::TenantQuota,
                    "the tenant's pinned values would exceed its quota",
                ));
            }
            (Arc::clone(&tenant.tenant_epoch), node.bytes())
        };
        self.check_pin_limit_for_owner(
            &tenant_epoch,
            owner,
            bytes.saturating_sub(pinned_bytes),
            CountedPins::Pins,
        )
    }
}
