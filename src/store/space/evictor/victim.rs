//! Evicts one key: locks, rechecks and deletes it, and reports the eviction. Skips the key if its tenant is being removed.

use std::sync::atomic::Ordering;

use super::Evictor;
use crate::error::{Error, Result};
use crate::os::Timespec;
use crate::store::base::disk::AppliedDiskChange;
use crate::store::base::epoch::tenant_epoch::TenantEpoch;
use crate::store::base::index::{Node, NodeId};
use crate::store::base::report::errors::ErrorSubject;
use crate::store::counters::Reason;
use crate::store::records::lookup::LockedKey;

/// Who waits for an eviction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AwaitedBy {
    Nobody,
    /// A client's operation. The counters record an inline eviction.
    Client,
}

impl Evictor {
    /// Evicts one value, and returns whether it did. If the value has changed since it was chosen, it is kept and the
    /// result is `false`.
    pub(in crate::store) fn evict(&self, id: NodeId, reason: Reason) -> Result<bool> {
        self.evict_and_update_counters(id, reason, AwaitedBy::Nobody)
    }

    /// Like [`Evictor::evict`], for an eviction that a client may wait for.
    pub(super) fn evict_and_update_counters(
        &self,
        id: NodeId,
        reason: Reason,
        awaited_by: AwaitedBy,
    ) -> Result<bool> {
        let Ok((tenant_epoch, _)) = self.records.tenant_epoch_and_record_path(id) else { return Ok(false) };
        let evicted = self.evict_unless_changed(id, &tenant_epoch, reason);
        self.records.account_for_open_deleted_records(1);
        if evicted.is_err() && tenant_epoch.fence.admits(tenant_epoch.epoch).is_err() {
            // A removal has closed the tenant and will delete the victim, so do not count a failed eviction.
            return evicted.map(|_| false);
        }
        let counters = [&*self.base.counters, &*tenant_epoch.counters];
        if let Ok(Some(bytes)) = evicted {
            let waited = awaited_by == AwaitedBy::Client;
            counters.iter().for_each(|counters| counters.count_evicted(reason, bytes, waited));
        } else if let Err(e) = &evicted {
            counters.iter().for_each(|counters| _ = counters.eviction_errors.fetch_add(1, Ordering::Relaxed));
            let sentence = format!("cannot evict: {e}");
            log::warn!("{sentence}");
            self.base.errors.note_error_about(ErrorSubject::Keys(tenant_epoch.tenant.clone()), sentence);
        }
        evicted.map(|bytes| bytes.is_some())
    }

    /// Performs one eviction. Returns the bytes that the value occupied, or `None` if the value is gone or may no longer
    /// be evicted.
    fn evict_unless_changed(
        &self,
        id: NodeId,
        tenant_epoch: &TenantEpoch,
        reason: Reason,
    ) -> Result<Option<u64>> {
        let _lease = tenant_epoch.fence.enter(tenant_epoch.epoch)?;
        let Some(locked) = self.records.lock_key(id)? else { return Ok(None) };
        if !self.is_still_victim(&locked, reason)? {
            return Ok(None);
        }
        let modified = self.delete_victim(&locked)?;
        // Count the bytes as about to be freed by the filesystem before the index stops counting them.
        let bytes = self.base.index.lock().counted_bytes(id);
        self.base.disk.note_evicted(bytes);
        self.unlink_and_report(&locked, reason, modified).map(Some)
    }

    /// Checks, under the key's lock, that a victim may still be evicted. It may have been pinned or opened for writing
    /// since it was chosen.
    fn is_still_victim(&self, locked: &LockedKey<'_>, reason: Reason) -> Result<bool> {
        if reason == Reason::Expired && !self.lifetimes.is_expired_on_disk(locked)? {
            return Ok(false);
        }
        let index = self.base.index.lock();
        let id = locked.id;
        // A value that has outgrown its quota is evicted even if it is pinned or being written.
        let is_free =
            |node: &Node| reason == Reason::Overgrown || !node.pinned && !index.is_written_or_protected(id);
        let is_kept = index.is_never_evicted(id) && !matches!(reason, Reason::Expired | Reason::Overgrown);
        Ok(index.linked(id).is_ok_and(is_free) && !is_kept && !index.is_being_replaced(id))
    }

    /// Deletes a victim's files, and returns its record's modification time. A victim that cannot be deleted is retried later.
    fn delete_victim(&self, locked: &LockedKey<'_>) -> Result<Option<Timespec>> {
        step!("evict.record");
        let TenantEpoch { tenant, number, .. } = &*locked.tenant_epoch;
        match self.records.delete_all_copies(locked) {
            Ok(AppliedDiskChange { outcome: Ok(modified) }) => Ok(modified),
            Ok(AppliedDiskChange { outcome: Err(e) }) => {
                self.base
                    .errors
                    .note_private_error(format!("an evicted key may reappear after a power loss: {e}"));
                Ok(None)
            }
            Err(e) => {
                self.base.index.lock().order.postpone(locked.id.slot(), *number);
                log::warn!("{} of tenant {tenant} cannot be evicted: {e}", locked.place.key);
                // The error reaches the status, which other tenants can read, so it does not name the key.
                Err(Error::new(e.kind(), format!("a key of tenant {tenant}: {e}")))
            }
        }
    }

    /// Unlinks an evicted key's node, and notifies the mount and the event feed. Returns the bytes that the key occupied.
    fn unlink_and_report(
        &self,
        locked: &LockedKey<'_>,
        reason: Reason,
        modified: Option<Timespec>,
    ) -> Result<u64> {
        let mut index = self.base.index.lock();
        let id = locked.id;
        let node = index.linked(id)?;
        let parent = index.id_of(node.parent);
        let name = node.name.clone();
        let bytes = node.bytes();
        let report = self.base.events.build_eviction_event(&index, id, reason);
        index.traffic.count_eviction(locked.tenant_epoch.number, id.slot(), bytes, modified);
        index.credit_victim_space_to_put(id);
        index.unlink_for_later(id, Timespec::now())?;
        drop(index);
        if matches!(reason, Reason::Expired | Reason::Command) {
            self.base.sizing.record_unlink(locked.place.name);
        }
        self.base.events.send_entry_gone(parent, &name, id);
        self.base.events.publish_to_events_file(report);
        Ok(bytes)
    }
}
