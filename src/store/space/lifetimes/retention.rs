//! Retentions: pins against eviction that end at a deadline. This file limits them, stores the deadlines, and ends them.
//!
//! The deadline is an extended attribute of the record, and the record's pin flag stays clear. So a release that knows no
//! retentions sees an ordinary key. A retention that is over is ended in the index alone, and its attribute is ignored from
//! then on. Records are checked for the attribute only if a mark on the data directory says that some may have it.
//!
//! The limit is checked and the node is pinned without releasing the index lock in between. A staged value gets only the
//! attribute, and is checked when it is published. A background thread unpins the due nodes in batches.
//!
//! On ext4 the attribute can take one more block, unless the record has a block for attributes or its inode has 512 bytes.

use std::fs::File;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::KeyLifetimes;
use super::ttl::parse_own;
use crate::config::limits;
use crate::error::{Error, Kind, Result};
use crate::key::TenantNumber;
use crate::os::{self, Timespec, XattrMode};
use crate::store::base::index::check::IndexLockGuard;
use crate::store::base::index::expiry::time_between;
use crate::store::base::index::retentions::RetentionEndUnixSeconds;
use crate::store::base::index::tenant_entry::{TenantEntry, Usage};
use crate::store::base::index::{Index, NodeId};
use crate::store::base::threads::turn::Turn;
use crate::store::space::quotas::limit::{CapacityLimit, EvictionGoal, percent};
use crate::store::space::quotas::pins::CountedPins;

/// The attribute of a record that holds when its protection from eviction ends, in decimal seconds since 1970.
pub(crate) const RETENTION_END_XATTR: &str = "user.fencefs.until";
/// The attribute of the data directory that says that some record may be protected from eviction until a deadline.
pub(super) const STORE_HAS_RETENTIONS_XATTR: &str = "user.fencefs.retentions";
/// The share of the store that keys pinned until a deadline may fill, with other pins and reserves. The rest is for puts.
const MAX_RETAINED_PERCENT_OF_STORE: u8 = 90;
/// Timed pins stay this many percentage points below the low watermark, or eviction would take every new value.
const LOW_WATERMARK_MARGIN_PERCENT: u8 = 5;

/// The seconds by which a test has advanced the clock that ends the keys' timed protection from eviction.
#[cfg(test)]
pub(in crate::store) static TEST_CLOCK_ADVANCE_SECONDS: std::sync::atomic::AtomicU32 =
    std::sync::atomic::AtomicU32::new(0);

/// The wall clock's current second.
pub(in crate::store) fn now_unix_seconds() -> RetentionEndUnixSeconds {
    let seconds = Timespec::now().sec;
    #[cfg(test)]
    let seconds = seconds + i64::from(TEST_CLOCK_ADVANCE_SECONDS.load(Ordering::Relaxed));
    seconds.clamp(0, RetentionEndUnixSeconds::MAX.into()) as RetentionEndUnixSeconds
}

/// The deadline of a protection from eviction that begins now. It is rounded up, so that it lasts at least `seconds`.
pub(in crate::store) fn retention_end_after(seconds: u64) -> RetentionEndUnixSeconds {
    RetentionEndUnixSeconds::try_from(seconds).map_or(RetentionEndUnixSeconds::MAX, |seconds| {
        now_unix_seconds().saturating_add(seconds).saturating_add(1)
    })
}

/// The whole seconds left until a protection from eviction ends at `until`, and at least one. `None` if it is over.
pub(in crate::store) fn seconds_left(until: RetentionEndUnixSeconds) -> Option<u32> {
    until.checked_sub(now_unix_seconds().saturating_add(1)).map(|seconds| seconds.max(1))
}

/// Reads from a file's attribute when its protection from eviction ends. `None` if it has none, or that has passed.
pub(in crate::store) fn unexpired_retention_end(file: &File) -> Result<Option<RetentionEndUnixSeconds>> {
    let text = os::xattr_get(file, RETENTION_END_XATTR, 64)?;
    Ok(text
        .and_then(|text| RetentionEndUnixSeconds::try_from(parse_own(&text)?).ok())
        .filter(|until| *until > now_unix_seconds()))
}

impl KeyLifetimes {
    /// Returns whether any key of the store has ever been protected from eviction until a deadline.
    pub(in crate::store) fn has_had_retentions(&self) -> bool {
        self.has_had_retentions.load(Ordering::Relaxed)
    }

    /// Durably flags the store before a key is first pinned until a deadline, or the next start would ignore such pins.
    pub(in crate::store) fn mark_store_as_having_retentions(&self) -> Result<()> {
        self.set_data_dir_flag_once(STORE_HAS_RETENTIONS_XATTR, &self.has_had_retentions)
    }

    /// Reads when a file's protection from eviction ends. `None` if the file has no such deadline, or it has passed.
    pub(in crate::store) fn read_retention_end(
        &self,
        file: &File,
    ) -> Result<Option<RetentionEndUnixSeconds>> {
        if self.has_had_retentions() { unexpired_retention_end(file) } else { Ok(None) }
    }

    /// Writes the attribute that says when a file's protection from eviction ends, or for `None` removes it.
    pub(in crate::store) fn write_retention_end(
        &self,
        file: &File,
        until: Option<RetentionEndUnixSeconds>,
    ) -> Result<()> {
        match until.map(|until| until.to_string()) {
            Some(text) => {
                self.base.disk.write_attribute(file, RETENTION_END_XATTR, text.as_bytes(), XattrMode::Set)
            }
            None if !self.has_had_retentions() => Ok(()),
            None => self
                .base
                .disk
                .spare_blocks()
                .release_and_retry_also_on_ext4(|| os::xattr_remove(file, RETENTION_END_XATTR))
                .map(drop),
        }
    }

    /// Gives a file the retention of the value that it replaces. Returns false if there is no room for the attribute.
    pub(in crate::store) fn try_inherit_retention(
        &self,
        file: &File,
        until: Option<RetentionEndUnixSeconds>,
    ) -> Result<bool> {
        match self.write_retention_end(file, until) {
            Err(e) if e.is_full_disk() || e.kind() == Kind::AttributesFull => Ok(false),
            written => written.map(|()| true),
        }
    }

    /// Fails, and counts the refusal, if pinning `more` until a deadline would exceed the limits of tenant `number`.
    pub(in crate::store) fn require_within_retention_limit(
        &self,
        index: &mut Index,
        number: TenantNumber,
        more: Usage,
    ) -> Result<()> {
        let own = index.tenant(number);
        // A tenant that never evicts has its whole quota reserved, so its pins take nothing more from other tenants.
        if own.never_evicts() {
            return Ok(());
        }
        let most = self.retention_limits(index, own);
        let keys = index.retentions.usage(Some(number)).keys;
        let (has, most, unit) = if more.bytes > 0 && own.pinned_bytes + more.bytes > most.bytes {
            (own.pinned_bytes, most.bytes, "bytes")
        } else if more.keys > 0 && keys + more.keys > most.keys {
            (keys, most.keys, "keys")
        } else {
            return Ok(());
        };
        let sentence = format!(
            "tenant {} has {has} {unit} pinned or retained, and may retain up to {most}, which leaves room for new values",
            own.tenant_epoch.tenant
        );
        index.traffic.count_refused_retention(number);
        Err(Error::new(Kind::TenantQuota, sentence))
    }

    /// A tenant's limits for pinning a key until a deadline: the most bytes in all pins, and the most keys in timed pins.
    fn retention_limits(&self, index: &Index, own: &TenantEntry) -> Usage {
        let smaller = |a, b| {
            self.quotas.eviction_goal_of(index, a).size.min(self.quotas.eviction_goal_of(index, b).size)
        };
        let size = smaller(CapacityLimit::Quota, CapacityLimit::DiskBytes);
        let keys = smaller(CapacityLimit::MaxKeys, CapacityLimit::Inodes);
        let most_percent = MAX_RETAINED_PERCENT_OF_STORE
            .min(self.base.settings.quota.low_percent.saturating_sub(LOW_WATERMARK_MARGIN_PERCENT));
        let number = own.number();
        let mut reserved = 0_u64;
        let mut taken = 0_u64;
        for other in index.tenants().iter().filter(|t| t.live && t.number() != number) {
            reserved = reserved.saturating_add(other.guaranteed_bytes());
            taken = taken.saturating_add(other.guaranteed_bytes().max(other.pinned_bytes));
        }
        // Half of the tenant's reserved bytes may always be pinned, since that takes nothing from other tenants.
        let in_store = percent(size, most_percent).saturating_sub(taken).max(own.reserve_bytes / 2);
        let in_tenant = own.quota_bytes.map_or(u64::MAX, |quota| percent(quota, most_percent.min(50)));
        // Assume that the tenants' reserves take the same fraction of the key limit as of the byte quota.
        let unreserved =
            u128::from(keys) * u128::from(size.saturating_sub(reserved)) / u128::from(size.max(1));
        let others_keys = index.retentions.usage(None).keys - index.retentions.usage(Some(number)).keys;
        Usage {
            bytes: self
                .quotas
                .max_pinned_bytes(index, number, CountedPins::PinsAndRetentions)
                .min(in_store)
                .min(in_tenant),
            keys: percent(unreserved as u64, most_percent).saturating_sub(others_keys) / 2,
        }
    }

    /// Unpins the keys whose protection from eviction is over, for one time slice. Returns the time until more is due.
    pub(in crate::store) fn end_due_retentions(&self, turn: Turn) -> Duration {
        if !self.has_had_retentions() {
            return Duration::MAX;
        }
        while self.end_batch_of_retentions() && !turn.is_over() {}
        if self.read_queued_expiry_deadlines(turn) {
            return Duration::ZERO;
        }
        let next = self.base.index.lock().retentions.earliest_deadline();
        let Some(until) = next else { return Duration::MAX };
        let from = Timespec { sec: now_unix_seconds().into(), ..Timespec::now() };
        time_between(from, Timespec { sec: until.into(), nsec: 0 })
    }

    /// Unpins one batch of keys whose protection has ended, without a call to the disk. Returns whether more may be due.
    fn end_batch_of_retentions(&self) -> bool {
        let mut index = self.base.index.lock();
        let due = index.retentions.expired_slots(now_unix_seconds(), limits::EXPIRED_AT_ONCE);
        let mut ended: Vec<_> = due.map(|slot| index.id_of(slot)).collect();
        ended.retain(|id| index.set_retained_until(*id, None).is_ok());
        IndexLockGuard::unlock_fair(index);
        // Pinned keys are not in the expiry queue, so the background thread must read these keys' TTL deadlines again.
        self.ttl_tracking_state().queue_keys_for_deadline_read(&ended);
        ended.len() == limits::EXPIRED_AT_ONCE
    }

    /// Ends a key's timed pin if growing in place to `bytes` takes its tenant over the limit on timed pins.
    pub(in crate::store) fn end_retention_if_growth_over_limit(
        &self,
        id: NodeId,
        file: &File,
        bytes: u64,
    ) -> Result<()> {
        let mut index = self.base.index.lock();
        let Some(node) = index.retained_until(id).map(|_| index.at(id.slot())) else { return Ok(()) };
        let tenant = node.tenant;
        let more = Usage { bytes: bytes.saturating_sub(node.bytes()), keys: 0 };
        let Err(e) = self.require_within_retention_limit(&mut index, tenant, more) else { return Ok(()) };
        drop(index);
        log::info!("a value grew in place and is no longer retained: {e}");
        self.end_retention(id, file)
    }

    /// Ends a linked key's protection from eviction before its deadline, in the record and in the index.
    pub(in crate::store) fn end_retention(&self, id: NodeId, file: &File) -> Result<()> {
        self.write_retention_end(file, None)?;
        self.base.index.lock().set_retained_until(id, None)
    }
}

impl EvictionGoal {
    /// Returns whether only keys pinned until a deadline block a put that `adds` this usage and must still free `lacking`.
    pub(in crate::store) fn is_blocked_only_by_retentions(
        &self,
        index: &Index,
        lacking: u64,
        adds: Usage,
    ) -> bool {
        self.shortfall_beside_retentions(index, lacking, adds) == 0
    }

    /// How much of its shortfall `lacking` a put must free, given that it may exceed the limit by the keys with timed pins.
    pub(in crate::store) fn shortfall_beside_retentions(
        &self,
        index: &Index,
        lacking: u64,
        adds: Usage,
    ) -> u64 {
        // If usage far exceeds the limit, the eviction target is above the limit too, so `lacking` is too low.
        let excess =
            self.limit.used(index).saturating_add(self.limit.amount_in(adds)).saturating_sub(self.size);
        lacking.max(excess).saturating_sub(index.retained_under_limit(self.limit))
    }
}

impl Index {
    /// How much of a limit the keys pinned until a deadline use. A put may exceed the limit by that much, rather than fail.
    pub(in crate::store) fn retained_under_limit(&self, limit: CapacityLimit) -> u64 {
        let tenant = limit.tenant().and_then(|number| self.try_tenant(number));
        if tenant.is_some_and(TenantEntry::never_evicts) {
            return 0;
        }
        limit.amount_in(self.retentions.usage(limit.tenant()))
    }
}
