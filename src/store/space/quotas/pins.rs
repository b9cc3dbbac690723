//! How much a tenant may pin.
//!
//! # Pins and retentions (docs/reference/capacity.md)
//!
//! Growing a pinned key fails with EDQUOT if the pins would exceed the tenant's quota or the
//! [limit on pins](../capacity.md#pins). But
//! the daemon cannot refuse the passthrough writes of a descriptor that was opened before the pin. If they grow
//! the key beyond the limit, it loses its pin, and close(2) returns EDQUOT.
//!
//! These rules apply to [retentions](../capacity.md#retentions):
//!
//! - If you pin a retained key without a deadline, the permanent pin replaces the retention. If you retain a
//!   key that has a permanent pin, the permanent pin stays.
//! - The deadline is measured by the wall clock, and is rounded up to a whole second. The latest possible
//!   deadline is in February 2106.
//! - If the key's time to live has run out by the deadline, the key expires as soon as the retention ends.
//! - A key keeps its retention when it is renamed.
//! - After a power loss the newest retentions may be missing, just as the newest values may be missing.
//!
//! Keys without a retention take no memory for it. On ext4, storing a retention's deadline can take one more
//! block of the disk. It takes no extra block if the key already has a block for its attributes, or if the
//! filesystem was made with `mkfs.ext4 -I 512`.
//!
//! # The limits on retentions (docs/reference/capacity.md)
//!
//! Retained bytes count as pinned bytes, even in files that root owns. fencefs refuses a retention with
//! EDQUOT if the tenant's pinned and retained bytes together would then exceed any of these three limits:
//!
//! 1. The limit on pins. This limit leaves room for the pins of other tenants.
//! 2. Half of the tenant's quota. This limit leaves the tenant room for its own new values.
//! 3. 90 % of the store's size, minus the space that the other tenants' pins, retentions and reserves take.
//!    If half of the tenant's own reserve is more than that, the limit is half of that reserve. This limit
//!    ensures that every reserve can be filled, and that every tenant has room for new values.
//!
//! For the third limit, the store's size is its quota, or its room on the disk if that is less.
//!
//! Many small retained values could use up `--max-keys` or the disk's inodes, so the number of retained keys
//! is limited too. fencefs computes a tenant's limit in these steps:
//!
//! 1. It starts with the number of keys that the store can hold, according to `--max-keys` and the inodes.
//! 2. It subtracts a share for the other tenants' reserves. For example, if those reserves are a fifth of the
//!    store's bytes, it subtracts a fifth of the keys.
//! 3. It takes 90 % of the remaining keys, and subtracts the keys that other tenants have retained.
//! 4. The tenant may retain half of the result.
//!
//! If retained keys could fill the store up to `--low-watermark`, background eviction would delete every new
//! value. So if that watermark is below 95, the limits on retentions use the watermark minus five percentage
//! points in place of 90 %.
//!
//! If `--low-watermark` is below 55, the same reduced percentage also replaces the limit of half the tenant's
//! quota.
//!
//! # Writes beside retained keys (docs/reference/capacity.md)
//!
//! These rules keep a retention from making a write fail:
//!
//! - If a new value inherits a retention or asks for one, and the tenant has reached its limit on retentions or the drive is full,
//!   fencefs stores the value without a retention.
//! - If a retained value grows in place beyond that limit, the value loses its retention.
//! - Sometimes a new value could fit only by evicting retained keys, because the value is very large or a
//!   quota was lowered. fencefs then accepts the value although it exceeds the quota, and evicts that value
//!   soon afterwards.
//! - In that case the store or the tenant exceeds its quota by no more than the retained bytes. Likewise, the
//!   store exceeds `--max-keys` by no more than the number of retained keys.
//! - If retained keys fill `--max-keys`, a write exceeds `--max-keys` rather than evict a key from its own
//!   tenant's reserve.
//! - Retained keys do not reduce the size to which a file may grow by in-place edits.
//! - Retained bytes count against the limit on pins when you pin an existing key. They do not count against
//!   that limit when a pinned value is written, is overwritten or grows.
//!
//! The physical size of the disk cannot be exceeded in this way. If another program fills the disk, fencefs
//! keeps the retained keys, just as it keeps pinned keys.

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
