//! The quota of a tenant that never evicts: space is promised (granted) before a file grows, so its close cannot lack any.
//!
//! The mount uses no passthrough for such a tenant's writes, so they all reach the daemon, except writes through a memory
//! mapping. Since those can fill any hole, a grant covers a file's whole length, holes included. Room in the store and on
//! the disk is made when the grant is given, by evicting other tenants' keys.
//!
//! A file that is open at a switch to `--evict auto` keeps its grant until its close. Until the records of a renamed
//! directory have moved, each key that gets longer counts with 4 KiB more.
//!
//! # A tenant that never evicts (docs/reference/capacity.md)
//!
//! These rules apply in a tenant with [`--evict never`](../capacity.md#a-tenant-that-never-evicts):
//!
//! - Calls that grow a file fail with ENOSPC if the store is full and no other tenant's keys can be evicted.
//! - A refused write discards an unpublished value, and leaves a published file as it was.
//! - A file that is open for writing counts with its whole length, including holes, plus 4 KiB.
//! - A rename, a key's own time to live and a directory's attributes can need free quota.
//! - An overwrite may use the old value's part of the tenant's quota, but the store needs room for both values.
//! - A file that was opened with passthrough before `--evict never` was set is evicted if it outgrows the store.

use std::fs::File;

use super::SpaceAllocator;
use crate::error::{Error, Kind, Result};
use crate::key::TenantNumber;
use crate::os::{self, Attr};
use crate::store::base::index::grants::{FileSpaceGrant, GRANT_BLOCK_BYTES};
use crate::store::base::index::tenant_entry::{TenantEntry, Usage};
use crate::store::base::index::{Index, NodeId};
use crate::store::space::meter::tally::{PutNeedingSpace, UnevictableBytesTally};
use crate::store::space::quotas::limit::CapacityLimit;
use crate::store::space::quotas::reservation::Reservation;

fn round_up_to_block_size(bytes: u64) -> u64 {
    bytes.div_ceil(GRANT_BLOCK_BYTES).saturating_mul(GRANT_BLOCK_BYTES)
}

impl SpaceAllocator {
    /// Promises disk space to a file that is open for writing: enough to reach offset `end`, or the file's current length
    /// if that is more. Returns `false`, and grants nothing, unless the file's tenant is one that never evicts.
    ///
    /// # Errors
    /// [`Kind::TenantQuota`]; [`Kind::NoSpace`] where the store or its disk has no room.
    pub(crate) fn grant_space_up_to_offset(&self, id: NodeId, file: &File, end: u64) -> Result<bool> {
        if !self.base.index.lock().is_never_evicted(id) {
            return Ok(false);
        }
        self.grant_space_to_file_with_attr(id, file, &os::stat(file)?, end)
    }

    /// Whether a write up to `end` needs no more space than a file with `attr` has been granted, and so cannot evict for it.
    pub(crate) fn needs_no_grant(&self, id: NodeId, attr: &Attr, end: u64) -> bool {
        let index = self.base.index.lock();
        let has = round_up_to_block_size(attr.size_bytes);
        !index.is_never_evicted(id) || end <= has && index.has_space_grant_of_at_least(id, has)
    }

    pub(super) fn grant_space_to_file_with_attr(
        &self,
        id: NodeId,
        file: &File,
        attr: &Attr,
        end: u64,
    ) -> Result<bool> {
        if !self.base.index.lock().is_never_evicted(id) {
            return Ok(false);
        }
        let has = round_up_to_block_size(attr.size_bytes);
        let needs = round_up_to_block_size(end);
        // Filling a hole takes space without making the file longer. The block count alone does not reveal a hole,
        // because the block that holds the record's attributes can make up for the missing one.
        let is_first_grant = !self.base.index.lock().has_space_grant_of_at_least(id, has);
        let may_grow = needs > has
            || is_first_grant && attr.allocated_bytes() <= has && os::has_hole(file, attr.size_bytes);
        if needs > has {
            let tenant = self.base.index.lock().get(id)?.tenant;
            self.meter.refuse_if_open_files_exceed_quota(tenant)?;
            self.meter.refuse_if_deleted_files_fill_space(tenant)?;
        }
        self.raise_space_grant(
            id,
            if may_grow { needs.max(has).saturating_add(GRANT_BLOCK_BYTES) } else { has },
        )?;
        Ok(true)
    }

    /// Promises a new, empty file room for one more key and one block for its record. A file that will replace a value is
    /// admitted even if there is no room, with no bytes promised, because O_TRUNC must be able to free space.
    pub(in crate::store) fn grant_space_for_new_file(&self, id: NodeId) -> Result<()> {
        if !self.base.index.lock().is_never_evicted(id) {
            return Ok(());
        }
        let index = self.base.index.lock();
        let replaced_bytes = index.value_replaced_by_staged(id).map(|old| index.counted_bytes(old));
        drop(index);
        match self.raise_space_grant(id, GRANT_BLOCK_BYTES) {
            Err(e) if e.kind() == Kind::NoSpace && replaced_bytes.is_some() => self.raise_space_grant(id, 0),
            // Allow the overwrite without space, since another writer of the key was granted the old value's space.
            Err(e) if e.kind() == Kind::TenantQuota && replaced_bytes > Some(0) => {
                self.raise_space_grant(id, 0)
            }
            granted => granted,
        }
    }

    /// Runs `truncate` to set the length of an open file, and adjusts the space promised to the file to the new length.
    pub(crate) fn truncate_and_adjust_space_grant(
        &self,
        id: NodeId,
        file: &File,
        size_bytes: u64,
        truncate: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        if !self.base.index.lock().is_never_evicted(id) {
            return truncate();
        }
        if size_bytes >= os::stat(file)?.size_bytes {
            return self.grant_space_up_to_offset(id, file, size_bytes).and_then(|_| truncate());
        }
        truncate()?;
        self.base.index.lock().lower_space_grant(id, round_up_to_block_size(size_bytes) + GRANT_BLOCK_BYTES);
        self.meter.recount(id, file)
    }

    /// Returns whether a staged value's grant of space is enough to publish it, with no reservation. It is not if the
    /// value has outgrown the grant, or if its tenant now allows eviction and is over its quota. In those cases the grant
    /// is ended, and the value needs a reservation like any other.
    pub(in crate::store) fn keep_space_grant_if_sufficient(&self, id: NodeId, size_bytes: u64) -> bool {
        let mut index = self.base.index.lock();
        let fits = |tenant: &TenantEntry| {
            tenant.never_evicts()
                || tenant
                    .quota_bytes
                    .is_none_or(|quota| index.bytes_against_tenant_quota(tenant.number()) <= quota)
        };
        let is_granted =
            index.has_space_grant_of_at_least(id, size_bytes) && index.tenant_of(id).is_ok_and(fits);
        if !is_granted {
            index.release_space_grant_unless_written(id);
        }
        is_granted
    }

    /// Like `Quotas::reserve_for_attributes`, reserves the blocks that a value's file has taken since `before`, as far as
    /// the space already promised to the file does not cover them.
    pub(in crate::store) fn reserve_blocks_beyond_space_grant(
        &self,
        id: NodeId,
        file: &File,
        before: &Attr,
    ) -> Result<Option<Reservation<'_>>> {
        if !self.base.index.lock().is_never_evicted(id) {
            return Ok(None);
        }
        let allocated = os::stat(file)?.allocated_bytes();
        let (tenant, granted) = {
            let index = self.base.index.lock();
            (index.get(id)?.tenant, index.granted_bytes(id))
        };
        self.quotas
            .reserve_for_attributes(tenant, allocated.saturating_sub(granted.max(before.allocated_bytes())))
    }

    fn raise_space_grant(&self, id: NodeId, bytes: u64) -> Result<()> {
        let mut index = self.base.index.lock();
        if index.has_space_grant_of_at_least(id, bytes) {
            return Ok(());
        }
        let tenant = index.get(id)?.tenant;
        let before = index.usage_against_store_quota();
        let tenant_before = index.bytes_against_tenant_quota(tenant);
        let old = index.replace_space_grant(id, Some(FileSpaceGrant { tenant, bytes }));
        let mut granted = self.check_space_grant_fits_quotas(&index, id, before.bytes, tenant_before);
        if granted.is_ok() {
            let after = index.usage_against_store_quota();
            let added = Usage {
                bytes: after.bytes.saturating_sub(before.bytes),
                keys: after.keys.saturating_sub(before.keys),
            };
            drop(index);
            granted = self.evict_for_space_grant(tenant, added);
            index = self.base.index.lock();
        }
        if granted.is_err() {
            index.replace_space_grant(id, old);
        }
        granted
    }

    /// Fails if no eviction could make room for the space just promised to a file (its grant). `before` and `tenant_before`
    /// are the bytes that counted against the store's and the tenant's quota without that grant. A grant that adds no bytes
    /// is never refused.
    fn check_space_grant_fits_quotas(
        &self,
        index: &Index,
        id: NodeId,
        before: u64,
        tenant_before: u64,
    ) -> Result<()> {
        let number = index.get(id)?.tenant;
        let tenant = index.tenant(number);
        let quota = tenant.quota_bytes.unwrap_or(u64::MAX);
        if index.bytes_against_tenant_quota(number) > quota.max(tenant_before) {
            let name = &tenant.tenant_epoch.tenant;
            let sentence = format!(
                "tenant {name} never evicts and uses {tenant_before} of {quota} bytes; delete some of its keys, or raise its quota"
            );
            return Err(Error::new(Kind::TenantQuota, sentence));
        }
        // The store reserves this tenant's whole quota. Only an overwrite needs more, as both values exist at once.
        let stays = UnevictableBytesTally::from_totals(index, CapacityLimit::Quota, None)
            .pins_and_reserves()
            .saturating_add(index.usage_promised_to_open_files().bytes);
        if index.value_replaced_by_staged(id).is_some()
            && stays > self.quotas.quota_bytes()
            && index.usage_against_store_quota().bytes > before
        {
            return Err(Error::new(
                Kind::NoSpace,
                "the store is full of keys that cannot be evicted; raise its quota",
            ));
        }
        Ok(())
    }

    /// Evicts to make room in the store and on its disk for space that was just promised to an open file, and is already
    /// counted. `added` is what that promise added to usage.
    fn evict_for_space_grant(&self, tenant: TenantNumber, added: Usage) -> Result<()> {
        let index = self.base.index.lock();
        let levels = [CapacityLimit::Quota, CapacityLimit::MaxKeys].map(|limit| {
            (limit.amount_in(added) > 0).then(|| {
                self.quotas.eviction_goal_of(&index, limit).with_target_leaving_free(
                    &index,
                    0,
                    limit.amount_in(added).saturating_mul(2),
                )
            })
        });
        drop(index);
        self.evict_until_put_fits_then_admit(
            levels,
            PutNeedingSpace { tenant, replaces: None },
            Usage::default(),
            |_| (),
        )?;
        if added.bytes > 0 { self.evict_for_allocation(tenant, added.bytes) } else { Ok(()) }
    }
}
