//! Leads from a key to its node, and from a node to its record's path and its key's lock.

use std::sync::Arc;

use super::Records;
use super::key_locks::KeyGuard;
use crate::error::{Error, Kind, Result};
use crate::key::{Key, MAX_KEY_BYTES, Tenant};
use crate::os;
use crate::os::OpenFor;
use crate::store::base::disk::record_file::RecordPath;
use crate::store::base::epoch::tenant_epoch::TenantEpoch;
use crate::store::base::index::{Index, NOWHERE, NodeId};

/// A linked node whose key is locked: neither its name nor its record moves until this is dropped.
pub(in crate::store) struct LockedKey<'a> {
    pub(in crate::store) id: NodeId,
    pub(in crate::store) tenant_epoch: Arc<TenantEpoch>,
    pub(in crate::store) place: RecordPath,
    _guard: KeyGuard<'a>,
}

impl Records {
    /// Locks the key of a linked node, so that neither its name nor its record moves. `None` if the node is
    /// gone.
    pub(in crate::store) fn lock_key(&self, id: NodeId) -> Result<Option<LockedKey<'_>>> {
        loop {
            let Ok((tenant_epoch, place)) = self.tenant_epoch_and_record_path(id) else { return Ok(None) };
            let lock = self.keys.lock_unless_would_wait(&tenant_epoch, &place)?;
            let index = self.base.index.lock();
            if index.linked(id).is_err() {
                return Ok(None);
            }
            // Retry if a rename changed the key before the lock was granted.
            if index.node_key_equals(id.slot(), &place.key) {
                return Ok(Some(LockedKey { id, tenant_epoch, place, _guard: lock }));
            }
        }
    }

    /// Returns the tenant epoch and the record path of a linked node below a tenant's directory.
    pub(in crate::store) fn tenant_epoch_and_record_path(
        &self,
        id: NodeId,
    ) -> Result<(Arc<TenantEpoch>, RecordPath)> {
        let index = self.base.index.lock();
        let kind = index.linked(id)?.kind;
        let tenant_epoch = Arc::clone(&index.tenant_of(id)?.tenant_epoch);
        let key = index.key_of(id.slot())?;
        drop(index);
        let place = RecordPath::new(&tenant_epoch, key, kind);
        Ok((tenant_epoch, place))
    }

    /// Fails if `name` in `parent` would make a key that is too long for a record.
    pub(in crate::store) fn refuse_long_key(&self, index: &Index, parent: NodeId, name: &[u8]) -> Result<()> {
        let bytes = index.key_bytes(parent.slot(), name);
        let longest = self.base.disk.max_key_bytes(&index.tenant_of(parent)?.tenant_epoch.tenant);
        if bytes <= longest {
            return Ok(());
        }
        let why =
            if longest < MAX_KEY_BYTES { ", the most that the store's filesystem has room for" } else { "" };
        Err(Error::new(Kind::NameTooLong, format!("a key of {bytes} bytes is longer than {longest}{why}")))
    }

    /// Returns whether the record at `place` was synced by a program, so that a power loss must leave its key a value.
    pub(in crate::store) fn is_synced(&self, tenant_epoch: &TenantEpoch, place: &RecordPath) -> Result<bool> {
        let file = tenant_epoch
            .dir
            .open_file(place.current_location_during_rename(tenant_epoch).path(), OpenFor::Read)?;
        file.map_or(Ok(false), |file| self.base.horizon.was_synced_by_program(&file))
    }

    /// Returns whether a node is pinned, or belongs to a tenant that never evicts.
    pub(in crate::store) fn is_kept(&self, id: NodeId) -> bool {
        let index = self.base.index.lock();
        index.is_never_evicted(id) || index.is_pinned_for_ever(id)
    }

    /// Returns whether a node is kept or retained.
    pub(in crate::store) fn is_unevictable(&self, id: NodeId) -> bool {
        let index = self.base.index.lock();
        index.is_never_evicted(id) || index.is_pinned_for_ever(id) || index.retained_until(id).is_some()
    }

    /// Finds the node of a key: a value, or the directory with that path.
    pub(in crate::store) fn find_key(&self, tenant: &Tenant, key: &Key) -> Result<Option<NodeId>> {
        let tenant_epoch = self.base.tenant_epoch(tenant)?;
        let index = self.base.index.lock();
        let entry = index.tenant(tenant_epoch.number);
        let pathless = index.entry(entry.pathless.slot(), key.as_bytes());
        Ok(pathless.or_else(|| index.entry_at_path(entry.node, key)))
    }

    /// Finds the node that has the key and kind of `place`; [`NOWHERE`] if there is none.
    pub(in crate::store) fn node_at(&self, tenant_epoch: &TenantEpoch, place: &RecordPath) -> NodeId {
        let index = self.base.index.lock();
        let Some(tenant) = index.try_tenant(tenant_epoch.number) else { return NOWHERE };
        let at_path = index.entry_at_path(tenant.node, &place.key);
        let found = [at_path, index.entry(tenant.pathless.slot(), place.key.as_bytes())];
        let is_it = |id: &NodeId| index.at(id.slot()).kind == place.kind;
        found.into_iter().flatten().find(is_it).unwrap_or(NOWHERE)
    }

    /// Removes a node from its directory in the index, because its record is gone. Also tells the mount to
    /// invalidate the kernel's cached entry.
    pub(in crate::store) fn unlink_node_of_missing_record(&self, id: NodeId) {
        let mut index = self.base.index.lock();
        let Ok(node) = index.linked(id) else { return };
        let parent = index.id_of(node.parent);
        let name = node.name.clone();
        _ = index.unlink(id, os::Timespec::now());
        drop(index);
        self.base.events.send_entry_gone(parent, &name, id);
    }
}
