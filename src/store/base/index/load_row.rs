//! The compact form of a record that the scan at a start has found, and how that record becomes a node of the index.

use super::Index;
use super::node::{DirAttr, Directory};
use crate::error::Result;
use crate::key::{RecordKind, is_temporary_name};
use crate::os::{FileHandle, Timespec};
use crate::store::base::policy::node_id::NodeId;
use crate::store::base::policy::{Heat, Slot};

/// Adds an implied directory to the index: one that has no record and exists only because of the keys below it.
pub(in crate::store) fn add_directory_without_record(
    index: &mut Index,
    parent: NodeId,
    name: &[u8],
) -> Result<NodeId> {
    let now = Timespec::now();
    let above = index.dir(parent)?.attr;
    let attr = DirAttr { mode: above.mode, atime: now, mtime: now, ctime: now, ..above };
    link_recovered_node(index, parent, name, &CompactScannedRecord::default(), Some(Directory::implied(attr)))
}

/// A scanned record in compact form. It must be small, because a start keeps one for every key in memory while it also
/// builds the index.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::store) struct CompactScannedRecord {
    pub(in crate::store) blocks: u64,
    /// The sort key for eviction; the lowest is evicted first. It is the record's position in the saved eviction order or,
    /// if the record has none, its ctime, which sorts after all positions.
    pub(in crate::store) warmth: u64,
    /// The offset of the key in `ScannedRecordBatch::keys`.
    pub(in crate::store) at: u32,
    /// The record's ctime in seconds, rounded up.
    pub(in crate::store) changed: u32,
    /// The slot of a value's directory, which `link_directories` finds. It means nothing if the key is not a valid path.
    pub(in crate::store) parent: Slot,
    pub(in crate::store) length: u16,
    pub(in crate::store) heat: Heat,
    pub(in crate::store) handle: FileHandle,
    /// Bit flags: [`FLAG_PINNED`], [`FLAG_UNVERIFIED`], [`FLAG_ATTACHED`], [`FLAG_SYMLINK`], [`FLAG_HAS_PREALLOCATED_BLOCKS`].
    pub(in crate::store) marks: u8,
}

pub(in crate::store) const FLAG_PINNED: u8 = 1;
pub(in crate::store) const FLAG_UNVERIFIED: u8 = 2;
pub(in crate::store) const FLAG_ATTACHED: u8 = 4;
pub(in crate::store) const FLAG_SYMLINK: u8 = 8;
pub(in crate::store) const FLAG_HAS_PREALLOCATED_BLOCKS: u8 = 16;

impl CompactScannedRecord {
    pub(in crate::store) fn has_flag(&self, mark: u8) -> bool {
        self.marks & mark != 0
    }

    /// Returns the record's key, which is a slice of `keys`, the buffer with all keys of its batch.
    pub(in crate::store) fn key<'a>(&self, keys: &'a [u8]) -> &'a [u8] {
        let at = self.at as usize;
        &keys[at..at + usize::from(self.length)]
    }
}

/// Links a recovered node into `parent` without updating the parent's times.
pub(in crate::store) fn link_recovered_node(
    index: &mut Index,
    parent: NodeId,
    name: &[u8],
    row: &CompactScannedRecord,
    dir: Option<Directory>,
) -> Result<NodeId> {
    let tenant = index.tenant_of(parent)?.number();
    let above = index.dir(parent)?;
    let attr = above.attr;
    let dirty = above.dirty;
    let is_value = dir.is_none();
    let kind = match dir {
        Some(_) => RecordKind::Directory,
        None if row.has_flag(FLAG_SYMLINK) => RecordKind::Symlink,
        None => RecordKind::File,
    };
    let id = index.add_pending(parent, name, tenant, kind, dir);
    index.link_without_eviction_order(id, row.blocks, attr.mtime)?;
    if is_value {
        index.order.restored(id.slot(), row.heat);
        if is_temporary_name(name) {
            index.order.evict_last_until_renamed(id.slot(), tenant);
        }
    }
    let above = index.dir_mut(parent)?;
    (above.attr, above.dirty) = (attr, dirty);
    if row.has_flag(FLAG_PINNED) {
        index.set_pinned(id, true)?;
    }
    index.get_mut(id)?.content.unverified = row.has_flag(FLAG_UNVERIFIED);
    if row.has_flag(FLAG_ATTACHED) {
        index.mark_served_from_legacy_dir(id)?;
    }
    Ok(id)
}
