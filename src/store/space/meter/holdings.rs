//! The disk space that each tenant's open files take outside its usage, and which tenants are refused when it runs short.
//!
//! Open files are those being written (staged, deferred, unnamed, or growing in place), which can be discarded, and
//! deleted ones that are still open, which cannot: their tenant's new values are refused instead. While there is room,
//! a tenant is refused only if the published files that it keeps open, deleted or not, exceed its quota.
//!
//! # Room for open files (docs/reference/capacity.md)
//!
//! When room for [open files](../capacity.md#writes-in-progress) runs short, the refused tenants get ENOSPC.
//! A tenant whose open files exceed its own quota gets EDQUOT if only the disk is short.
//! A value that is larger than the store's quota minus the pinned bytes is always discarded, unless it fits into a reserve.

use std::collections::HashMap;

use super::SpaceMeter;
use super::samples::sum_bytes_by_tenant;
use crate::at_once::require_blocking_allowed;
use crate::config::{format_size, limits};
use crate::error::{Error, Kind, Result, Shortage};
use crate::key::TenantNumber;
use crate::os::FsSpace;
use crate::store::base::disk::free_space::{free_bytes_kept_by_eviction, free_bytes_to_keep_for_growth};
use crate::store::base::index::open_nodes::BytesByTenant;
use crate::store::base::report::errors::ErrorSubject;
use crate::store::space::quotas::limit::percent;

/// A lack of room for open files. A tenant *pays* for a shortage by having its writes refused or discarded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::store) enum OpenFileSpaceShortage {
    /// Open files exceed the store's quota, or will cause evictions for the disk. Writes are refused for the tenants whose
    /// open files exceed their own quota.
    AboveQuota,
    /// Open files of tenants within their quotas exceed the store's quota. Tenants beyond their reserved space are refused.
    StoreQuota,
    /// The disk will have no room for a put within a tenant's reserve. Writes are refused for the tenants with large open
    /// files beyond their own reserve.
    Reserves,
}

impl OpenFileSpaceShortage {
    /// All shortages, in the order in which they are handled.
    pub(in crate::store) const ALL: [OpenFileSpaceShortage; 3] = [
        OpenFileSpaceShortage::AboveQuota,
        OpenFileSpaceShortage::StoreQuota,
        OpenFileSpaceShortage::Reserves,
    ];
}

/// One tenant's stored bytes, open files and limits.
#[derive(Debug, Clone, Copy, Default)]
struct TenantSpaceSnapshot {
    stored_bytes: u64,
    written_bytes: u64,
    unlinked_bytes: u64,
    /// The tenant's own quota, or else the store's.
    quota_bytes: u64,
    reserve_bytes: u64,
}

impl TenantSpaceSnapshot {
    fn bytes_in_open_files(&self) -> u64 {
        self.written_bytes.saturating_add(self.unlinked_bytes)
    }

    fn is_above_quota(&self) -> bool {
        self.bytes_in_open_files() > self.quota_bytes
    }
}

/// A snapshot of the tenants' open files, and of the room that the store has for them.
#[derive(Debug, Default)]
pub(in crate::store) struct OpenFileSpaceSnapshot {
    tenants: HashMap<TenantNumber, TenantSpaceSnapshot>,
    /// The bytes of the files that are being written, summed over all tenants like the next field.
    written_bytes: u64,
    unlinked_bytes: u64,
    quota_bytes: u64,
    /// `None` if the disk could not be measured.
    space: Option<FsSpace>,
    /// The extra free disk space that background eviction keeps because it starts at the high watermark, not at 100 %.
    watermark_bytes: u64,
    /// What eviction can free on the disk for growing files.
    evictable_bytes: u64,
    reserve_bytes: u64,
    unused_reserve_bytes: u64,
}

impl OpenFileSpaceSnapshot {
    /// Counts the `bytes` of a tenant's discarded file as free.
    pub(in crate::store) fn subtract_discarded_file(&mut self, tenant: TenantNumber, bytes: u64) {
        self.tenants.entry(tenant).or_default().written_bytes -= bytes;
        self.written_bytes -= bytes;
        self.space.iter_mut().for_each(|space| space.available_bytes += bytes);
    }

    /// The worst case of this snapshot, in which the measured free space still includes all files being written.
    pub(in crate::store) fn with_written_bytes_taken_from_free_space(mut self) -> OpenFileSpaceSnapshot {
        if let Some(space) = &mut self.space {
            space.available_bytes = space.available_bytes.saturating_sub(self.written_bytes);
        }
        self
    }

    /// The bytes of all open files.
    pub(in crate::store) fn total_bytes_of_open_files(&self) -> u64 {
        self.written_bytes.saturating_add(self.unlinked_bytes)
    }

    /// The bytes of all files being written.
    pub(in crate::store) fn written_bytes(&self) -> u64 {
        self.written_bytes
    }

    /// Returns whether all files being written exceed the store's quota, or the tenant's files exceed its own quota.
    pub(super) fn do_writes_in_progress_exceed_quota(&self, tenant: TenantNumber) -> bool {
        self.written_bytes > self.quota_bytes
            || self.tenants.get(&tenant).is_some_and(|own| own.written_bytes > own.quota_bytes)
    }

    /// Returns whether background eviction is about to start for disk space. The space that it keeps free counts twice, as
    /// a margin for fast writers.
    pub(in crate::store) fn is_disk_short(&self) -> bool {
        self.space.is_some_and(|space| {
            let kept_free = 2 * free_bytes_kept_by_eviction(&space)
                + free_bytes_to_keep_for_growth(&space, self.written_bytes);
            space.available_bytes < kept_free.saturating_add(self.watermark_bytes)
        })
    }

    /// Returns whether any tenant's writes are refused because space for open files is short.
    pub(in crate::store) fn is_any_tenant_refused(&self) -> bool {
        self.tenants.keys().any(|&tenant| self.first_shortage_refusing_tenant(tenant).is_some())
    }

    /// The first shortage of space for open files because of which the tenant's writes are refused.
    pub(in crate::store) fn first_shortage_refusing_tenant(
        &self,
        tenant: TenantNumber,
    ) -> Option<OpenFileSpaceShortage> {
        OpenFileSpaceShortage::ALL.into_iter().find(|shortage| self.is_tenant_refused_for(tenant, *shortage))
    }

    /// Returns whether there is this shortage, and the tenant's writes are refused because of it.
    pub(super) fn is_tenant_refused_for(
        &self,
        tenant: TenantNumber,
        shortage: OpenFileSpaceShortage,
    ) -> bool {
        let own = self.tenants.get(&tenant).copied().unwrap_or_default();
        let is_store_short = self.total_bytes_of_open_files() > self.quota_bytes;
        match shortage {
            OpenFileSpaceShortage::AboveQuota => {
                // A store as large as its disk is always short of space, so exempt writes up to eviction's free margin.
                let passing =
                    self.space.map_or(0, |space| free_bytes_kept_by_eviction(&space)).min(own.written_bytes);
                own.is_above_quota() && is_store_short
                    || own.bytes_in_open_files() - passing > own.quota_bytes && self.is_disk_short()
            }
            OpenFileSpaceShortage::StoreQuota => {
                let within_quota = self.tenants.values().filter(|holding| !holding.is_above_quota());
                let is_reserved = own.reserve_bytes > 0 && own.bytes_in_open_files() <= own.reserve_bytes;
                is_store_short
                    && !is_reserved
                    && within_quota.map(TenantSpaceSnapshot::bytes_in_open_files).fold(0, u64::saturating_add)
                        > self.quota_bytes
            }
            OpenFileSpaceShortage::Reserves => self.space.is_some_and(|space| {
                let floor = free_bytes_kept_by_eviction(&space);
                let of_others = self.reserve_bytes - own.reserve_bytes;
                // Files being written can be discarded when a reserve grows. Deleted files cannot, so they must leave
                // room for all unused reserves.
                let own_unused = own.reserve_bytes.saturating_sub(own.stored_bytes);
                let ahead =
                    if own.unlinked_bytes > floor / 2 { self.unused_reserve_bytes - own_unused } else { 0 };
                of_others > 0
                    && own.bytes_in_open_files() > floor / 2
                    && own.stored_bytes.saturating_add(own.bytes_in_open_files()) > own.reserve_bytes
                    && space.available_bytes.saturating_add(self.evictable_bytes)
                        < floor + of_others.min(floor) + ahead
            }),
        }
    }
}

impl SpaceMeter {
    /// A snapshot of each tenant's open files, given the bytes of its files being written and the disk's free space.
    pub(in crate::store) fn snapshot_open_file_space(
        &self,
        written: &BytesByTenant,
        space: Option<FsSpace>,
    ) -> OpenFileSpaceSnapshot {
        self.records.uncount_closed_deleted_records();
        let index = self.base.index.lock();
        let quota_bytes = self.quotas.quota_bytes();
        let unlinked = &index.open_bytes.unlinked;
        let holding = |number: &TenantNumber| {
            let tenant = index.try_tenant(*number).filter(|tenant| tenant.live);
            let holding = TenantSpaceSnapshot {
                stored_bytes: tenant.map_or(0, |t| t.charged_bytes()),
                written_bytes: written.get(number).copied().unwrap_or(0),
                unlinked_bytes: unlinked.get(number).copied().unwrap_or(0),
                quota_bytes: tenant.and_then(|t| t.quota_bytes).unwrap_or(u64::MAX).min(quota_bytes),
                reserve_bytes: tenant.map_or(0, |t| t.guaranteed_bytes()),
            };
            (*number, holding)
        };
        let stored = index.charged().bytes;
        let live = index.tenants().iter().filter(|tenant| tenant.live);
        let spared =
            space.map_or(0, |space| space.total_bytes / limits::DISK_PART).max(index.protected_bytes());
        OpenFileSpaceSnapshot {
            tenants: written.keys().chain(unlinked.keys()).map(holding).collect(),
            written_bytes: written.values().sum(),
            unlinked_bytes: index.unlinked_bytes(),
            quota_bytes,
            space,
            watermark_bytes: stored - percent(stored, self.base.settings.quota.high_percent),
            evictable_bytes: stored.saturating_sub(spared),
            reserve_bytes: index.guaranteed_bytes_except(None),
            unused_reserve_bytes: live.map(|t| t.guaranteed_bytes().saturating_sub(t.charged_bytes())).sum(),
        }
    }

    /// A snapshot of the tenants' open files, as they would be if a file of `tenant` allocated another `bytes`.
    pub(in crate::store) fn snapshot_with_extra_bytes(
        &self,
        tenant: TenantNumber,
        bytes: u64,
    ) -> OpenFileSpaceSnapshot {
        let mut written = sum_bytes_by_tenant(
            self.sample_all_written_files().iter().filter(|s| !s.growth.is_granted && !s.state.has_failed()),
        );
        *written.entry(tenant).or_default() += bytes;
        let after = |s: FsSpace| FsSpace { available_bytes: s.available_bytes.saturating_sub(bytes), ..s };
        self.snapshot_open_file_space(&written, self.base.disk.measure_space_without_blocking().map(after))
    }

    /// The error for a write that is refused for a shortage. The status shows it too, since no listing shows open files.
    pub(in crate::store) fn report_shortage_refusal(
        &self,
        holdings: &OpenFileSpaceSnapshot,
        number: TenantNumber,
        shortage: OpenFileSpaceShortage,
    ) -> Error {
        let own = holdings.tenants.get(&number).copied().unwrap_or_default();
        let Some(tenant) = self.base.index.lock().try_tenant(number).map(|t| t.tenant_epoch.tenant.clone())
        else {
            return Error::no_key();
        };
        let why = match shortage {
            OpenFileSpaceShortage::AboveQuota => "they exceed the quota, and room is short",
            OpenFileSpaceShortage::StoreQuota => "the open files of all tenants exceed the store's quota",
            OpenFileSpaceShortage::Reserves => "the disk's room is needed for other tenants' reserves",
        };
        let sentence = format!(
            "tenant {tenant} holds {} in files being written and {} in deleted files that are still open, and a \
             write was refused because {why}; close some of them",
            format_size(own.written_bytes),
            format_size(own.unlinked_bytes)
        );
        self.base.errors.note_error_about(ErrorSubject::Keys(tenant), sentence.clone());
        let is_own_quota = shortage == OpenFileSpaceShortage::AboveQuota
            && holdings.total_bytes_of_open_files() <= holdings.quota_bytes;
        let error = Error::new(if is_own_quota { Kind::TenantQuota } else { Kind::NoSpace }, sentence);
        if shortage == OpenFileSpaceShortage::Reserves {
            error.for_lack_of(Shortage::Reserves)
        } else {
            error
        }
    }

    /// Refuses a tenant's new value or edit if the stored and deleted files that it keeps open exceed its quota.
    pub(in crate::store) fn refuse_if_open_files_exceed_quota(&self, number: TenantNumber) -> Result<()> {
        let mut index = self.base.index.lock();
        if !index.loans.kept_open.is_empty() && index.holds_more_than_quota(number) {
            drop(index);
            // The daemon sees no close of a lent descriptor, so it looks before it refuses.
            require_blocking_allowed("a check of lent files")?;
            self.records.poll_deleted_open_records();
            index = self.base.index.lock();
        }
        if !index.holds_more_than_quota(number) {
            return Ok(());
        }
        let tenant = index.tenant(number).tenant_epoch.tenant.clone();
        drop(index);
        let sentence = format!(
            "tenant {tenant} holds more than its quota in open files, including deleted ones, so a write was \
             refused; close some of them"
        );
        self.base.errors.note_error_about(ErrorSubject::Keys(tenant), sentence.clone());
        Err(Error::new(Kind::TenantQuota, sentence))
    }

    /// Refuses a tenant's new value if deleted but open files alone take so much space that the tenant's writes would fail.
    pub(in crate::store) fn refuse_if_deleted_files_fill_space(&self, number: TenantNumber) -> Result<()> {
        let index = self.base.index.lock();
        if index.unlinked_bytes() <= self.quotas.quota_bytes()
            && !index.open_bytes.unlinked.contains_key(&number)
        {
            return Ok(());
        }
        drop(index);
        let holdings = self.snapshot_open_file_space(
            &BytesByTenant::from([(number, 0)]),
            self.base.disk.usable_space().ok(),
        );
        holdings
            .first_shortage_refusing_tenant(number)
            .map_or(Ok(()), |shortage| Err(self.report_shortage_refusal(&holdings, number, shortage)))
    }
}
