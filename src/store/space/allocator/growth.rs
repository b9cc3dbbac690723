//! Checks whether a value that is staged or edited in place may grow, and refuses the write or evicts the value if not.
//!
//! A write that reaches the daemon is checked before it is made. Passthrough writes bypass the daemon, so the thread that
//! samples file sizes (the write watch) can check them only afterwards.

use std::fs::File;
use std::ops::Range;

use super::SpaceAllocator;
use crate::error::{Error, Kind, Result, Shortage};
use crate::os::Attr;
use crate::store::base::index::NodeId;
use crate::store::counters::Reason;
use crate::store::space::meter::samples::FileGrowthFacts;
use crate::store::space::meter::verdict::{
    FileGrowthVerdict, GrowthCheckOccasion, GrowthRefusalCause, decide_whether_file_may_grow,
};

pub use crate::store::base::disk::allocation::Allocation;

/// Where a value is written.
#[derive(Clone, Copy)]
pub(crate) enum Written {
    Staged,
    InPlace,
}

/// The bytes to which a staged value of this owner is about to grow.
#[derive(Clone, Copy)]
pub(crate) struct StagedGrowth {
    pub(crate) bytes: u64,
    pub(crate) uid: u32,
}

/// The most that a file with `attr` allocates after a write of `bytes` at `offset`. `None` if the write needs no new space.
/// A write past the end always counts, since the allocated blocks include some that hold no data, such as an extent tree.
fn grown_bytes_after_write(attr: &Attr, offset: u64, bytes: u64) -> Option<u64> {
    let end = offset.saturating_add(bytes).max(attr.size_bytes);
    let needed = attr.allocated_bytes().saturating_add(bytes).min(end);
    (end > attr.size_bytes || needed > attr.allocated_bytes()).then_some(needed)
}

/// What a file with `attr` allocates once the part of `range` beyond its end is written. A hole before that takes no space.
fn allocated_bytes_after_extension(attr: &Attr, range: Range<u64>) -> u64 {
    attr.allocated_bytes().saturating_add(range.end.saturating_sub(range.start.max(attr.size_bytes)))
}

impl SpaceAllocator {
    /// The most bytes that a published value may allocate when it is edited in place.
    pub(in crate::store) fn max_bytes_for_in_place_edit(&self, id: NodeId) -> u64 {
        let most = self.base.index.lock().max_bytes_for_edit_in_place(id, self.quotas.quota_bytes());
        most.unwrap_or_else(|| self.meter.max_allowed_value_bytes())
    }

    /// Returns whether a value is larger than eviction can make room for.
    pub(in crate::store) fn is_value_too_large_to_keep(&self, id: NodeId) -> bool {
        let index = self.base.index.lock();
        let has = index.linked(id).map_or(0, |n| n.bytes());
        !index.is_never_evicted(id)
            && index
                .max_size_reachable_by_eviction(id, self.quotas.quota_bytes())
                .is_some_and(|room| has > room)
    }

    /// The facts that decide whether a staged value may grow to `bytes`.
    fn growth_facts_of_staged_value(&self, bytes: u64) -> FileGrowthFacts {
        self.meter.default_growth_check_inputs(bytes, self.meter.max_allowed_value_bytes())
    }

    /// The facts that decide whether an edit in place may grow a file with `attr` to `bytes`.
    fn growth_facts_of_edit(&self, id: NodeId, attr: &Attr, bytes: u64) -> FileGrowthFacts {
        let most_bytes = self.max_bytes_for_in_place_edit(id);
        // An administrator's pins have no limit, but the value must stay clear of the size at which it would be evicted.
        let is_above_pin_limit = self.quotas.check_pin_limit_for_growth(id, attr.uid, bytes).is_err()
            || bytes > most_bytes / 10 * 9 && self.base.node(id).is_pinned;
        FileGrowthFacts {
            is_edited: true,
            is_above_pin_limit,
            ..self.meter.default_growth_check_inputs(bytes, most_bytes)
        }
    }

    /// Fails unless the file that `file` describes may keep growing. `moment` is the event that triggered the check.
    fn require_growth_allowed(&self, file: &FileGrowthFacts, moment: GrowthCheckOccasion<'_>) -> Result<()> {
        match decide_whether_file_may_grow(file, moment) {
            FileGrowthVerdict::Proceed => Ok(()),
            FileGrowthVerdict::Refuse(cause)
            | FileGrowthVerdict::Withhold(cause)
            | FileGrowthVerdict::Discard(cause) => Err(self.growth_refusal_error(cause, file, moment)),
        }
    }

    /// The error for a file that may not grow because of `cause`, as found on the occasion `moment`.
    pub(in crate::store) fn growth_refusal_error(
        &self,
        cause: GrowthRefusalCause,
        file: &FileGrowthFacts,
        moment: GrowthCheckOccasion<'_>,
    ) -> Error {
        match (cause, moment) {
            (
                GrowthRefusalCause::Shortage(shortage),
                GrowthCheckOccasion::Allocation(holdings) | GrowthCheckOccasion::Shortage { holdings, .. },
            ) => self.meter.report_shortage_refusal(holdings, file.tenant, shortage),
            (GrowthRefusalCause::NoDrive, _) => {
                Error::new(Kind::NoSpace, "no value is stored while a stand-in serves")
                    .for_lack_of(Shortage::StandIn)
            }
            (GrowthRefusalCause::StoreQuota, _) => {
                self.quotas.no_space_error("the value is larger than the quota")
            }
            (GrowthRefusalCause::TenantQuota, _) => {
                Error::new(Kind::TenantQuota, "the value has outgrown its tenant's quota")
            }
            (GrowthRefusalCause::PinLimit, _) => Error::new(
                Kind::TenantQuota,
                "the value would outgrow its tenant's limit for pins; unpin some first",
            ),
            (GrowthRefusalCause::FullDisk | GrowthRefusalCause::Shortage(_), _) => {
                self.quotas.no_space_error("the store's disk has no room").for_lack_of(Shortage::Disk)
            }
        }
    }

    /// Checks a write of `bytes` at `offset` to the file of a staged value.
    /// Returns the most that the file then allocates, if it grows.
    pub(crate) fn check_space_for_staged_write(
        &self,
        id: NodeId,
        file: &File,
        attr: &Attr,
        offset: u64,
        bytes: u64,
    ) -> Result<Option<StagedGrowth>> {
        let is_granted = self.grant_space_to_file_with_attr(id, file, attr, offset.saturating_add(bytes))?;
        let Some(needed) = grown_bytes_after_write(attr, offset, bytes) else { return Ok(None) };
        self.require_growth_allowed(
            &FileGrowthFacts { is_granted, ..self.growth_facts_of_staged_value(needed) },
            GrowthCheckOccasion::Write,
        )?;
        Ok(Some(StagedGrowth { bytes: needed, uid: attr.uid }))
    }

    /// Checks that a value that is edited in place may be written in `range`. One that would outgrow the quota is evicted.
    pub(in crate::store) fn check_edit_growth_or_evict_value(
        &self,
        id: NodeId,
        attr: &Attr,
        range: Range<u64>,
        is_granted: bool,
    ) -> Result<()> {
        self.require_edited_value_within_quota(id)?;
        if range.end <= attr.size_bytes {
            return Ok(());
        }
        let grown = allocated_bytes_after_extension(attr, range);
        let growth = FileGrowthFacts { is_granted, ..self.growth_facts_of_edit(id, attr, grown) };
        if let FileGrowthVerdict::Discard(_) =
            decide_whether_file_may_grow(&growth, GrowthCheckOccasion::Write)
        {
            self.base.writes.fail_edit(id);
            self.require_edited_value_within_quota(id)?;
        }
        self.require_growth_allowed(&growth, GrowthCheckOccasion::Write)
    }

    /// Checks that a file with `attr` may allocate `range`, and evicts if the disk has no room for that.
    pub(in crate::store) fn ensure_space_for_fallocate(
        &self,
        id: NodeId,
        attr: &Attr,
        written: Written,
        range: Allocation,
    ) -> Result<()> {
        let tenant = self.base.index.lock().get(id)?.tenant;
        let bytes = range.max_allocated_bytes_after(attr);
        let growth = match written {
            Written::InPlace => self.growth_facts_of_edit(id, attr, bytes),
            Written::Staged => self.growth_facts_of_staged_value(bytes),
        };
        let more = range.max_added_bytes(attr);
        self.require_growth_allowed(
            &FileGrowthFacts { tenant, ..growth },
            GrowthCheckOccasion::Allocation(&self.meter.snapshot_with_extra_bytes(tenant, more)),
        )?;
        self.evict_for_allocation(tenant, more)
    }

    /// Checks that a value has survived being edited in place. If an edit made the value outgrow the quota, evicts the
    /// value and fails with [`Kind::NoSpace`] or [`Kind::TenantQuota`].
    pub(crate) fn require_edited_value_within_quota(&self, id: NodeId) -> Result<()> {
        let Some(kind) = self.base.writes.edit_failure_kind(id) else { return Ok(()) };
        self.evict_overgrown_open_value(id);
        Err(Error::new(kind, "the value has outgrown the quota in place and is evicted"))
    }

    /// Fails if a published value, at a size of `bytes`, would exceed its tenant's quota or the room in the store's
    /// quota.
    pub(crate) fn require_edited_size_within_quota(&self, id: NodeId, bytes: u64) -> Result<()> {
        let growth = self.meter.default_growth_check_inputs(bytes, self.max_bytes_for_in_place_edit(id));
        let index = self.base.index.lock();
        let is_unpinned = index.linked(id).is_ok_and(|n| !n.pinned);
        let is_granted = index.is_never_evicted(id);
        let tenant_quota_bytes = index.tenant_of(id).ok().filter(|_| is_unpinned).and_then(|t| t.quota_bytes);
        drop(index);
        self.require_growth_allowed(
            &FileGrowthFacts { is_edited: true, is_granted, tenant_quota_bytes, ..growth },
            GrowthCheckOccasion::Close,
        )
    }

    /// Evicts a value if an edit in place has grown it to `bytes` and that exceeds a quota. Returns whether it was
    /// evicted. Call it before adding the new size to usage, or other keys would be evicted to make room. A pinned value
    /// may exceed its tenant's quota, but not the store's.
    pub(in crate::store) fn evict_if_grown_past_quota(&self, id: NodeId, bytes: u64) -> bool {
        if self.require_edited_size_within_quota(id, bytes).is_ok() {
            return false;
        }
        log::warn!("a value of {bytes} bytes grew in place past its quota and is evicted");
        self.evictor.evict(id, Reason::Overgrown).is_ok_and(|went| went)
    }

    /// Evicts a value that has outgrown the quota while it is still open for writing. Returns whether its key is gone.
    pub(in crate::store) fn evict_overgrown_open_value(&self, id: NodeId) -> bool {
        if self.base.index.lock().linked(id).is_err() {
            return true;
        }
        match self.evictor.evict(id, Reason::Overgrown) {
            Ok(true) => {
                log::warn!("a value that was edited in place has outgrown the quota and is evicted");
                true
            }
            // A removal or a rename got to the key first. If the key still exists, the thread that samples file sizes tries
            // again at its next sample.
            Ok(false) => self.base.index.lock().linked(id).is_err(),
            Err(e) => {
                log::warn!("a value that has outgrown the quota in place cannot be evicted: {e}");
                false
            }
        }
    }

    /// Checks that a value edited in place may be written in `range`. A tenant that never evicts is granted the room first.
    /// If the value `is_short_of_room`, a write is also refused after which its close would exceed a quota.
    pub(crate) fn check_space_for_edit(
        &self,
        id: NodeId,
        file: &File,
        attr: &Attr,
        range: Range<u64>,
        is_short_of_room: bool,
    ) -> Result<()> {
        if is_short_of_room {
            let grown = allocated_bytes_after_extension(attr, range.clone());
            self.require_edited_size_within_quota(id, grown)?;
        }
        let is_granted = self.grant_space_to_file_with_attr(id, file, attr, range.end)?;
        self.check_edit_growth_or_evict_value(id, attr, range, is_granted)
    }
}
