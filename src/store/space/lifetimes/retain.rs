//! Sets or ends a value's protection from eviction until a deadline. `retention.rs` has the limit and the on-disk format.

use std::fs::File;
use std::sync::Arc;

use super::KeyLifetimes;
use super::retention::{retention_end_after, seconds_left};
use crate::error::{Error, Result};
use crate::os;
use crate::os::access::Credentials;
use crate::store::base::index::NodeId;
use crate::store::base::index::retentions::RetentionEndUnixSeconds;
use crate::store::base::index::tenant_entry::Usage;

impl KeyLifetimes {
    /// Protects a linked value from eviction for at least `seconds`, or ends that for 0. The caller holds the key's lock.
    pub(in crate::store) fn protect_from_eviction_for(
        &self,
        id: NodeId,
        file: &File,
        seconds: u64,
    ) -> Result<()> {
        let changed = match seconds {
            0 => self.end_retention(id, file),
            _ => self.extend_retention(id, file, retention_end_after(seconds)),
        };
        changed.and(self.update_deadline_after_change(id, file))
    }

    fn extend_retention(&self, id: NodeId, file: &File, until: RetentionEndUnixSeconds) -> Result<()> {
        let attr = os::stat(file)?;
        if self.refresh_deadline_and_check_expired(id, file, &attr)? {
            return Err(Error::no_key());
        }
        // Update the index before the record, so that the tenant's limit is checked and used up under one lock.
        let mut index = self.base.index.lock();
        let old = index.retained_until(id);
        let tenant = index.linked(id)?.tenant;
        if old >= Some(until) || index.is_pinned_for_ever(id) {
            return Ok(());
        }
        if old.is_none() {
            self.require_within_retention_limit(
                &mut index,
                tenant,
                Usage { bytes: attr.allocated_bytes(), keys: 1 },
            )?;
        }
        index.set_retained_until(id, Some(until))?;
        drop(index);
        let undo = |e| self.base.index.lock().set_retained_until(id, old).and(Err(e));
        self.write_retention_end(file, Some(until)).or_else(undo)?;
        // The xattr may take a new block, which shows only after writing it. A tenant that never evicts needs quota for it.
        let grown = os::stat(file)?.allocated_bytes().saturating_sub(attr.allocated_bytes());
        match self.quotas.reserve_for_attributes(tenant, grown) {
            Ok(_reservation) => self.meter.recount(id, file),
            Err(refusal) => self.write_retention_end(file, old).and_then(|()| undo(refusal)),
        }
    }

    /// Extends a value's protection from eviction to at least `seconds` from now. Returns false if it has no such deadline
    /// yet. The new attribute is as long as the old one, so the record needs no more room.
    pub(in crate::store) fn prolong_existing_retention(
        &self,
        id: NodeId,
        file: &File,
        seconds: u64,
    ) -> Result<bool> {
        let until = retention_end_after(seconds);
        let mut index = self.base.index.lock();
        let Some(old) = index.retained_until(id) else { return Ok(false) };
        if old < until {
            index.set_retention_deadline(id, until);
            drop(index);
            self.write_retention_end(file, Some(until))
                .inspect_err(|_| self.base.index.lock().set_retention_deadline(id, old))?;
        }
        Ok(true)
    }

    /// Stores in a staged or unlinked file that it is to be protected from eviction for `seconds`, or for 0 removes that. A
    /// staged value gets the protection at its publication, if its tenant's limit allows.
    pub(crate) fn set_retention_of_staged_or_unlinked(&self, file: &File, seconds: u64) -> Result<()> {
        if seconds == 0 {
            return self.write_retention_end(file, None);
        }
        self.mark_store_as_having_retentions()?;
        self.write_retention_end(file, self.read_retention_end(file)?.max(Some(retention_end_after(seconds))))
    }

    /// Remembers that `who` may read a value that is pinned until a deadline. Pass `None` when its permissions change.
    pub(crate) fn cache_read_permission(&self, id: NodeId, who: Option<&Arc<Credentials>>) {
        if self.has_had_retentions() {
            self.base.index.lock().cache_read_permission(id, who);
        }
    }

    /// Returns whether the index alone shows that a value is there, and that `who` may read it.
    pub(crate) fn is_known_to_be_readable_by(&self, id: NodeId, who: &Credentials) -> bool {
        if !self.has_had_retentions() || self.base.disk.health().may_have_lost_value(id.0) {
            return false;
        }
        let index = self.base.index.lock();
        index.is_known_to_be_readable_by(id, who) && !index.is_hidden_by_removal(id)
    }

    /// For how many more seconds a linked value is protected from eviction, if its protection has a deadline.
    pub(crate) fn retention_seconds_left(&self, id: NodeId) -> Option<u32> {
        self.base.index.lock().retained_until(id).and_then(seconds_left)
    }

    /// For how many more seconds a staged or unlinked file is to be protected from eviction, according to its attribute.
    pub(crate) fn retention_left_of_staged_or_unlinked(&self, file: &File) -> Result<Option<u32>> {
        Ok(self.read_retention_end(file)?.and_then(seconds_left))
    }
}
