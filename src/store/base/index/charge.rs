//! The bytes of a key. A node's own bytes are those of its record, and of any copy that a failed directory rename has
//! left. Its *charge* also has its shadows, and is what deleting the key frees.

use super::grants::FileSpaceGrant;
use super::{Index, NodeId};
use crate::error::Result;
use crate::key::Key;
use crate::store::base::disk::record_file::RecordPath;
use crate::store::base::epoch::relocation::ObsoleteRecordAtRenameTarget;

impl Index {
    /// What deleting a key frees, or 0 if it is not linked.
    pub(in crate::store) fn charge_of(&self, id: NodeId) -> u64 {
        self.linked(id).map_or(0, |node| node.bytes() + self.shadow_bytes_of(id.slot()))
    }

    /// Notes that a linked node's record takes this many blocks of 512 bytes.
    pub(in crate::store) fn set_record_blocks(&mut self, id: NodeId, mut blocks: u64) -> Result<()> {
        let node = self.linked(id)?;
        let tenant_epoch = &self.tenants[node.tenant.index()].tenant_epoch;
        if tenant_epoch.relocation.has_obsolete_records() {
            let digest = RecordPath::new(tenant_epoch, self.key_of(id.slot())?, node.kind).digest;
            blocks += tenant_epoch.relocation.obsolete_record_at_target(digest).map_or(0, |copy| copy.blocks);
        }
        if node.blocks == blocks { Ok(()) } else { self.set_blocks(id, blocks) }
    }

    /// Notes that the start of an edit has freed `freed` blocks of a node's record.
    pub(in crate::store) fn lend_freed_blocks(&mut self, id: NodeId, freed: u64) -> Result<()> {
        let node = self.linked(id)?;
        let (tenant, bytes, blocks) = (node.tenant, node.bytes(), node.blocks);
        if self.is_never_evicted(id) {
            // The edit allocates the freed blocks again when it ends, so reserve them, or other writers could take them.
            let grant = self.grants.entry(id).or_insert(FileSpaceGrant { tenant, bytes: 0 });
            grant.bytes = grant.bytes.max(bytes);
        }
        self.set_blocks(id, blocks.saturating_sub(freed))
    }

    /// Charges a node for the copy of `blocks` that a directory rename has left under `key`, in place of any earlier one.
    /// Returns `false`, and does nothing, if the node is not linked.
    pub(in crate::store) fn charge_for_obsolete_record(
        &mut self,
        id: NodeId,
        place: &RecordPath,
        key: &Key,
        blocks: u64,
    ) -> Result<bool> {
        if self.linked(id).is_err() {
            return Ok(false);
        }
        let copy = ObsoleteRecordAtRenameTarget { key: key.clone(), blocks };
        self.replace_obsolete_record(id, place, Some(copy)).map(|()| true)
    }

    /// Sets or ends the charge for the copy that a directory rename has left of the record at `place`.
    pub(in crate::store) fn replace_obsolete_record(
        &mut self,
        id: NodeId,
        place: &RecordPath,
        copy: Option<ObsoleteRecordAtRenameTarget>,
    ) -> Result<()> {
        let node = self.linked(id)?;
        let relocation = &self.tenants[node.tenant.index()].tenant_epoch.relocation;
        let old_blocks = relocation.obsolete_record_at_target(place.digest).map_or(0, |old| old.blocks);
        let own_blocks = node.blocks.saturating_sub(old_blocks);
        relocation.set_obsolete_record_at_target(place.digest, copy);
        self.set_record_blocks(id, own_blocks)
    }

    /// Sets a linked node's size in 512-byte blocks, and updates the usage totals.
    pub(super) fn set_blocks(&mut self, id: NodeId, blocks: u64) -> Result<()> {
        let node = self.linked(id)?;
        let old = node.bytes();
        let new = blocks * 512;
        let tenant = node.tenant;
        let pinned = node.pinned;
        if node.dir.is_none() && (old == 0) != (new == 0) {
            let count = self.keys_with_bytes.entry(tenant).or_default();
            *count = *count + u64::from(new > 0) - u64::from(old > 0);
        }
        if self.is_attached(id) {
            self.attached.served.bytes = self.attached.served.bytes - old + new;
        }
        self.nodes[id.slot() as usize].blocks = blocks;
        self.tally_changed_directory(id.slot(), old);
        self.usage.bytes = self.usage.bytes - old + new;
        if pinned {
            self.pinned_bytes = self.pinned_bytes - old + new;
            self.retentions.resize(id.slot(), tenant, old, new);
        }
        self.change_tenant(tenant, |t| {
            t.usage.bytes = t.usage.bytes - old + new;
            if pinned {
                t.pinned_bytes = t.pinned_bytes - old + new;
            }
        });
        Ok(())
    }
}
