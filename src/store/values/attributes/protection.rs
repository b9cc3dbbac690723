//! A value that is renamed over another takes over its pin and its retention, and survives a power loss if that one did.

use std::fs::File;

use super::AttributeWriter;
use crate::error::Result;
use crate::format::record::Record;
use crate::key::RecordKind;
use crate::os::OpenFor;
use crate::store::base::epoch::tenant_epoch::TenantEpoch;
use crate::store::base::index::NodeId;
use crate::store::base::index::retentions::RetentionEndUnixSeconds;
use crate::store::base::index::tenant_entry::Usage;
use crate::store::record_file::{RecordLookup, key_not_found_error};
use crate::store::records::moves::KeyChange;
use crate::store::space::quotas::pins::CountedPins;

impl AttributeWriter {
    /// Runs `rename` on a value that has its target's protection already, so that no crash leaves that key unprotected.
    /// If it fails, the value gets its own protection back. The caller has locked both keys.
    pub(in crate::store) fn with_protection_of_target<T>(
        &self,
        tenant_epoch: &TenantEpoch,
        change: KeyChange<'_>,
        rename: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        let protection = || {
            let index = self.base.index.lock();
            (index.is_pinned_for_ever(change.id), index.retained_until(change.id))
        };
        let own = protection();
        let renamed = self.inherit_protection(tenant_epoch, change).and_then(|()| rename());
        if renamed.is_err()
            && protection() != own
            && let Err(e) = self.reset_protection(tenant_epoch, change, own.1)
        {
            log::warn!("a file stays protected from eviction although its rename has failed: {e}");
        }
        renamed
    }

    /// Prepares the exchange of two values, after which a pinned or synced key must still survive a power loss.
    pub(in crate::store) fn write_out_both_if_one_must_last(
        &self,
        values: [(NodeId, &File, &mut Record); 2],
    ) -> Result<()> {
        let mut must_last = false;
        for (_, file, record) in &values {
            must_last |= record.pinned || self.base.horizon.was_synced_by_program(file)?;
        }
        for (id, file, record) in values.into_iter().filter(|_| must_last) {
            record.synced = self.write_out_value(id, file)?;
        }
        Ok(())
    }

    /// Unpins the source of a failed rename, and gives it the retention `until`.
    fn reset_protection(
        &self,
        tenant_epoch: &TenantEpoch,
        change: KeyChange<'_>,
        until: Option<RetentionEndUnixSeconds>,
    ) -> Result<()> {
        let KeyChange { id, old, .. } = change;
        let RecordLookup::Record(file, _, record) =
            self.records.open_record(tenant_epoch, old, OpenFor::Read)?
        else {
            return Ok(());
        };
        self.base.disk.update_record_xattr(&file, &Record { pinned: false, ..record })?;
        let mut index = self.base.index.lock();
        index.set_pinned(id, false)?;
        index.set_retained_until(id, until)?;
        drop(index);
        self.lifetimes.write_retention_end(&file, until)?;
        self.meter.recount(id, &file)?;
        self.lifetimes.update_deadline_after_change(id, &file)
    }

    fn inherit_protection(&self, tenant_epoch: &TenantEpoch, change: KeyChange<'_>) -> Result<()> {
        let KeyChange { id, old, new, target } = change;
        let Some(target) = target.filter(|_| old.kind == RecordKind::File) else { return Ok(()) };
        let is_pinned = self.base.node(target).is_pinned;
        let must_last = is_pinned || self.records.is_synced(tenant_epoch, new)?;
        if !must_last && self.base.index.lock().retained_until(target).is_none() {
            return Ok(());
        }
        let RecordLookup::Record(file, attr, mut record) =
            self.records.open_record(tenant_epoch, old, OpenFor::Read)?
        else {
            return Err(key_not_found_error(&old.key));
        };
        let more_bytes = attr.allocated_bytes().saturating_sub(self.base.index.lock().counted_bytes(target));
        if is_pinned && !record.pinned {
            self.quotas.check_pin_limit(tenant_epoch, &file, more_bytes, CountedPins::Pins)?;
        }
        let mut inherit = || {
            if must_last {
                record.synced = self.write_out_value(id, &file)?;
                record.pinned |= is_pinned;
                self.base.disk.update_record_xattr(&file, &record)?;
            }
            if record.pinned {
                self.base.index.lock().set_pinned(id, true)?;
            } else {
                self.inherit_retention(tenant_epoch, [id, target], &file, more_bytes)?;
            }
            self.meter.recount(id, &file)?;
            self.lifetimes.update_deadline_after_change(id, &file)
        };
        inherit().inspect_err(|_| self.base.index.lock().remeasure_later_after_error(id))
    }

    /// As in a put, a retention that would exceed the tenant's limit is left out.
    fn inherit_retention(
        &self,
        tenant_epoch: &TenantEpoch,
        [id, target]: [NodeId; 2],
        file: &File,
        more_bytes: u64,
    ) -> Result<()> {
        let mut index = self.base.index.lock();
        let own = index.retained_until(id);
        let until = index.retained_until(target);
        let more = Usage { bytes: if own.is_some() { 0 } else { more_bytes }, keys: 0 };
        if until <= own
            || self.lifetimes.require_within_retention_limit(&mut index, tenant_epoch.number, more).is_err()
        {
            return Ok(());
        }
        drop(index);
        if self.lifetimes.try_inherit_retention(file, until)? {
            self.base.index.lock().set_retained_until(id, until)?;
        }
        Ok(())
    }
}
