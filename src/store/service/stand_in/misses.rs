//! What a stand-in does before it tells a program that a name is absent: it makes sure that the store can and will drop it.

use std::sync::Arc;

use super::StandInTransfer;
use super::absent::{Absence, AbsentNames};
use super::outline::Outline;
use crate::error::Result;
use crate::key::{Key, RecordKind, Tenant, is_temporary_name};
use crate::store::base::index::NodeId;

impl StandInTransfer {
    /// Gives this stand-in the list that earlier daemons have begun.
    pub(crate) fn continue_absent_names(&self, names: AbsentNames) {
        *self.absent.lock() = names;
    }

    /// Gives a stand-in without a drive the outline from which it knows the store's pinned keys.
    pub(crate) fn learn_pins(&self, outline: &Arc<Outline>) {
        self.outline_with_pins.get_or_init(|| Arc::clone(outline));
    }

    /// The key of `path` below a directory. An empty path stands for the directory.
    pub(crate) fn key_below(&self, dir: NodeId, path: &[u8]) -> Result<Key> {
        let index = self.base.index.lock();
        if path.is_empty() { index.key_of(dir.slot()) } else { index.key_of_entry(dir, path) }
    }

    /// Whether the store is known to keep a value that a program would take for absent. `dir` is any node of the tenant.
    pub(crate) fn store_keeps(&self, dir: NodeId, key: &Key) -> Result<bool> {
        let tenant = &self.base.tenant_epoch_of(dir)?.tenant;
        if let Some(outline) = self.outline_with_pins.get() {
            return Ok(outline.has_pin_at_or_below(tenant, key));
        }
        self.is_protected_in_real_store(dir, key)
    }

    /// Whether the missing drive has a pinned value with this name.
    pub(crate) fn drive_has_pin(&self, dir: NodeId, name: &[u8]) -> Result<bool> {
        let Some(outline) = self.outline_with_pins.get() else { return Ok(false) };
        Ok(outline.has_pin_at(&self.base.tenant_epoch_of(dir)?.tenant, &self.key_below(dir, name)?))
    }

    /// Notes what a program is about to be told of a key. `dir` is any node of its tenant.
    pub(crate) fn note_absent(&self, dir: NodeId, key: &Key, absence: Absence) -> Result<()> {
        let tenant = &self.base.tenant_epoch_of(dir)?.tenant;
        if self.real_store_lacks(dir, key, absence) {
            return Ok(());
        }
        self.absent.lock().note(tenant, key, absence)
    }

    pub(crate) fn note_tenant_absent(&self, tenant: &Tenant) -> Result<()> {
        self.absent.lock().note_tenant(tenant)
    }

    /// Whether the store that is being opened has nothing to drop. Most of an engine's misses need no note for that reason.
    fn real_store_lacks(&self, dir: NodeId, key: &Key, absence: Absence) -> bool {
        let Some(opening) = self.base.disk.health().opening.get() else { return false };
        // Mooncake's values have no records, and neither have the directories that were made on demand.
        let needs_record = absence == Absence::Missed && !opening.has_attached;
        let name = key.as_bytes().rsplit(|byte| *byte == b'/').next().unwrap_or_default();
        let lacks = |kind| self.open_real_store_record(dir, key, kind).is_ok_and(|found| found.is_none());
        (needs_record || is_temporary_name(name)) && lacks(RecordKind::File) && lacks(RecordKind::Directory)
    }

    /// Whether a program may have been told that a key is absent, so that the store's record must stay unseen.
    pub(super) fn was_told_absent(&self, tenant: &Tenant, key: &Key, kind: RecordKind) -> bool {
        let absent = self.absent.lock();
        let Some(names) = absent.tenants.get(tenant) else { return false };
        names.covers(key) || kind != RecordKind::Directory && names.has_all_values()
    }
}
