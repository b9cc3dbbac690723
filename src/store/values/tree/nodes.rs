//! Queries about the nodes of the index, their reference counts, and the check of the index's consistency.

use super::KeyTree;
use crate::config::limits;
use crate::error::Result;
use crate::key::{Key, RecordKind, Tenant};
use crate::long_step::{LongStep, LongStepKind};
use crate::os::{self, Attr, Timespec};
use crate::store::base::index::check::IndexLockGuard;
use crate::store::base::index::node::{INHERITED_NODE_REFCOUNT, KernelForgetStage};
use crate::store::base::index::open_nodes::OpenGuard;
use crate::store::base::index::{DirAttr, NodeId, ROOT};
use crate::store::record_file::RecordPath;
use crate::store::records::lookup::LockedKey;

/// Attributes of a node.
#[derive(Debug, Clone, Copy)]
pub struct NodeAttr {
    /// Whether the node is a value, a symbolic link or a directory.
    pub kind: RecordKind,
    /// The node's stat attributes. The size of a symbolic link is its target's length.
    pub attr: Attr,
    /// The link count: 1, or for a directory 2 plus the number of its subdirectories. A closed tenant has 1, which
    /// find(1) and fts(3) take for an unknown number.
    pub links: u32,
}

/// The tenant and key of a node, and the location of its record.
#[derive(Debug, Clone)]
pub struct NodeKeyAndRecordLocation {
    /// The tenant that owns the key.
    pub tenant: crate::key::Tenant,
    /// The node's key within its tenant.
    pub key: Key,
    /// Epoch of the record.
    pub epoch: crate::key::Epoch,
    /// The layout of the epoch's shard directories.
    pub shards: crate::format::layout::Shards,
    /// The file name of the record.
    pub digest: crate::key::Digest,
}

pub(in crate::store) fn attr_of_dir(dir: &DirAttr, blocks: u64) -> Attr {
    Attr {
        mode: libc::S_IFDIR | (dir.mode & 0o7777),
        uid: dir.uid,
        gid: dir.gid,
        size_bytes: 4096,
        blocks,
        atime: dir.atime,
        mtime: dir.mtime,
        ctime: dir.ctime,
        dev: 0,
        ino: 0,
        named: true,
    }
}

impl KeyTree {
    /// The attributes of a linked node, or of a deleted directory that is still open. `None` if it is gone or has expired.
    pub(crate) fn attr(&self, id: NodeId) -> Result<Option<NodeAttr>> {
        {
            let index = self.base.index.lock();
            let (Ok(node), is_linked) = (index.get(id), index.linked(id).is_ok()) else { return Ok(None) };
            if index.is_hidden_by_removal(id) {
                return Ok(None);
            }
            match &node.dir {
                Some(dir) if is_linked || !dir.taken || !index.is_tenant_closed_by_removal(node.tenant) => {
                    // Everybody can stat a tenant, and the kernel gives all users the same cached attributes.
                    let is_closed_tenant =
                        index.parent_of(node) == ROOT && id != ROOT && dir.attr.mode & 0o011 != 0o011;
                    let links = match () {
                        () if !is_linked => 0,
                        () if is_closed_tenant => 1,
                        () => 2 + dir.subdirs,
                    };
                    let attr = attr_of_dir(&dir.attr, node.blocks());
                    return Ok(Some(NodeAttr { kind: RecordKind::Directory, attr, links }));
                }
                _ if !is_linked => return Ok(None),
                _ => {}
            }
        }
        // A miss would be untrue, since the value is back once the disk works.
        self.base.disk.health().require_working()?;
        let Some(locked) = self.records.lock_key(id)? else { return Ok(None) };
        let LockedKey { tenant_epoch, place, .. } = &locked;
        let (file, attr) =
            match tenant_epoch.dir.open_known(place.current_location_during_rename(tenant_epoch).path()) {
                _ if self.records.is_attached(id) => match self.records.open_value_of_locked_key(&locked)? {
                    Some(value) => (None, value.attr),
                    None => return Ok(None),
                },
                Ok(Some(file)) => {
                    let attr = os::stat(&file)?;
                    (Some(file), attr)
                }
                // The path is not cached, or has no regular file: open and validate the record as a get does.
                by_path => {
                    let mut found = if by_path.is_ok() {
                        self.records.open_by_handle(tenant_epoch, place, id)?
                    } else {
                        None
                    };
                    if found.is_none() {
                        found = self.records.open_record_or_drop_key(&locked)?;
                    }
                    let Some((file, attr)) = found else { return Ok(None) };
                    (Some(file), attr)
                }
            };
        if let Some(file) = file
            && (self.lifetimes.refresh_deadline_and_check_expired(id, &file, &attr)?
                || self.base.horizon.may_be_damaged_by_known_write_error(id.0, &file, &attr)?)
        {
            return Ok(None);
        }
        let mut index = self.base.index.lock();
        let Ok(before) = index.linked(id).map(|node| node.bytes()) else { return Ok(None) };
        index.set_record_blocks(id, attr.blocks)?;
        if index.counted_bytes(id) != before {
            index.remeasure_later_if_overallocated(id, attr.size_bytes);
        }
        Ok(Some(NodeAttr { kind: place.kind, attr, links: 1 }))
    }

    /// The parent directory and name of a linked node.
    pub(crate) fn parent_and_name(&self, id: NodeId) -> Result<(NodeId, Box<[u8]>)> {
        let index = self.base.index.lock();
        let node = index.linked(id)?;
        Ok((index.parent_of(node), node.name.clone()))
    }

    /// Finds the node that has replaced the unlinked node `id`. A replacement of another kind is ignored, because
    /// the kernel treats an inode whose file type changes as bad.
    pub(crate) fn replacing_node_of_same_kind(&self, id: NodeId) -> Option<NodeId> {
        let index = self.base.index.lock();
        let node = index.get(id).ok().filter(|n| n.state == crate::store::base::index::NodeState::Orphan)?;
        let is_alike =
            |next: &NodeId| index.at(next.slot()).kind == node.kind && !index.is_hidden_by_removal(*next);
        // Prefer the value that overwrote this one: clients see it as the same file, even if it has since been renamed.
        let overwrite = index.replacement_of(id).filter(|now| index.linked(*now).is_ok());
        overwrite.or_else(|| index.child(index.parent_of(node), &node.name)).filter(is_alike)
    }

    /// Finds the value that has overwritten this one, which clients see as the same file. `None` if there is
    /// none, or it is unlinked too.
    pub(crate) fn value_that_overwrote(&self, id: NodeId) -> Option<NodeId> {
        let index = self.base.index.lock();
        index.replacement_of(id).filter(|now| index.linked(*now).is_ok() && !index.is_hidden_by_removal(*now))
    }

    /// Protects an open, empty value from eviction until a matching [`KeyTree::end_eviction_protection`]. Returns whether the
    /// value still has its name.
    pub(crate) fn protect_empty_value_from_eviction(&self, id: NodeId) -> bool {
        self.base.index.lock().protect_open_value_from_eviction(id)
    }

    /// Ends one [`KeyTree::protect_empty_value_from_eviction`].
    pub(crate) fn end_eviction_protection(&self, id: NodeId) {
        self.base.index.lock().end_open_value_protection(id);
    }

    /// Updates a directory's times when a value is created in it. This cannot wait for the publication: the kernel
    /// rereads the times after the create, but not after the publication.
    pub(crate) fn update_dir_times_for_create(&self, dir: NodeId) {
        if let Ok(dir) = self.base.index.lock().dir_mut(dir) {
            dir.update_mtime_and_ctime(Timespec::now());
        }
    }

    /// The tenant and key of a node, and the location of its record.
    pub(crate) fn tenant_key_and_record_location(&self, id: NodeId) -> Result<NodeKeyAndRecordLocation> {
        let index = self.base.index.lock();
        let kind = index.get(id)?.kind;
        let tenant_epoch = &index.tenant_of(id)?.tenant_epoch;
        let key = index.key_of(id.slot())?;
        let digest = RecordPath::new(tenant_epoch, key.clone(), kind)
            .current_location_during_rename(tenant_epoch)
            .digest;
        Ok(NodeKeyAndRecordLocation {
            tenant: tenant_epoch.tenant.clone(),
            key,
            epoch: tenant_epoch.epoch,
            shards: tenant_epoch.shards,
            digest,
        })
    }

    /// The tenant and key of each directory in `ids`, read under one lock. `None` if a node is not a linked directory.
    pub(crate) fn keys_of_directories(
        &self,
        ids: impl Iterator<Item = NodeId>,
    ) -> Vec<Option<(Tenant, Key)>> {
        let index = self.base.index.lock();
        let key_of = |id: NodeId| {
            index.dir(id).ok()?;
            Some((index.tenant_of(id).ok()?.tenant_epoch.tenant.clone(), index.key_of(id.slot()).ok()?))
        };
        ids.map(key_of).collect()
    }

    /// Counts a reference to a node, to be given back with [`KeyTree::release_references`].
    pub(crate) fn add_reference(&self, id: NodeId) -> Result<()> {
        self.base.index.lock().retain(id)
    }

    /// Adds so many references to a node that it is never freed. Used when the kernel's real count is unknown.
    pub(crate) fn add_permanent_references(&self, id: NodeId) -> Result<()> {
        let mut index = self.base.index.lock();
        let node = index.get_mut(id)?;
        node.refs = node.refs.saturating_add(INHERITED_NODE_REFCOUNT);
        Ok(())
    }

    /// Notes that the kernel no longer has the inode of a directory, unless it was looked up since its invalidation.
    pub(crate) fn note_kernel_dropped_directory_inode(&self, id: NodeId) {
        if let Ok(dir) = self.base.index.lock().dir_mut(id)
            && dir.in_kernel == KernelForgetStage::Invalidated
        {
            dir.in_kernel = KernelForgetStage::Dropped;
        }
    }

    /// Releases `n` references to a node.
    pub(crate) fn release_references(&self, id: NodeId, n: u64) {
        self.base.index.lock().release(id, n);
    }

    /// A linked node's parent directory.
    pub(crate) fn parent(&self, id: NodeId) -> Result<NodeId> {
        let index = self.base.index.lock();
        let parent = index.get(id)?.parent;
        Ok(index.id_of(parent))
    }

    /// Returns whether a name that a lookup did not find is really absent, rather than expired or hidden by a removal.
    /// An expired or hidden name can reappear without the kernel being told, so the kernel must not cache it as
    /// missing.
    pub(crate) fn is_absent_rather_than_hidden(&self, parent: NodeId, name: &[u8]) -> bool {
        // During a removal no name is certain to stay absent, since the removal may recreate the tenant's
        // directories when it ends.
        let is_closed = self
            .base
            .tenant_epoch_of(parent)
            .is_ok_and(|tenant_epoch| tenant_epoch.fence.closed_towards().is_some());
        let hides_values = self.lifetimes.ttl_tracking_state().is_any_ttl_in_use()
            || self.base.disk.health().has_ever_failed();
        !is_closed && (!hides_values || self.base.child(parent, name).is_none())
    }

    /// The directory and name that a key has, or would have if it existed.
    pub(crate) fn parent_and_name_of_key(&self, tenant: &Tenant, key: &Key) -> Result<(NodeId, Box<[u8]>)> {
        let tenant_epoch = self.base.tenant_epoch(tenant)?;
        self.base.index.lock().parent_and_name_for_key(tenant_epoch.number, key)
    }

    /// The directory node that holds a tenant's pathless keys, which no path can name.
    pub(crate) fn pathless_dir(&self, tenant: &Tenant) -> Result<NodeId> {
        let tenant_epoch = self.base.tenant_epoch(tenant)?;
        Ok(self.base.index.lock().tenant(tenant_epoch.number).pathless)
    }

    /// The directory whose owner and mode control access to `dir`. That is `dir` itself, except for the directory that
    /// holds the keys which no path can name, where it is the tenant's directory.
    pub(crate) fn access_controlling_directory(&self, dir: NodeId) -> NodeId {
        let index = self.base.index.lock();
        let tenant = index.tenant_of(dir).ok().filter(|t| t.pathless == dir);
        tenant.map_or(dir, |t| t.node)
    }

    /// Returns whether a node still exists but is hidden by a removal.
    pub(crate) fn is_hidden_by_removal(&self, id: NodeId) -> bool {
        let index = self.base.index.lock();
        index.get(id).is_ok() && index.is_hidden_by_removal(id)
    }

    /// Checks the index's totals and links while other operations go on. Returns a sentence for each inconsistency.
    pub(crate) fn check_index_consistency(&self) -> Vec<String> {
        let _alone = self.base.index.auditing.lock();
        let mut found = Vec::new();
        let step = LongStep::begin(LongStepKind::Checking);
        loop {
            let mut index = self.base.index.lock();
            // Bypass the guard's `DerefMut`, which marks the index as changed: the audit alters nothing checked.
            let (slots, sums) =
                index.index.as_deref_mut().expect("it is held").audit_step(limits::NODES_VISITED_PER_LOCK);
            slots.for_each(|slot| index.check_node(slot, &mut found));
            if let Some(sums) = sums {
                index.check_totals(&sums, &mut found);
                return found;
            }
            IndexLockGuard::unlock_fair(index);
            step.advance(limits::NODES_VISITED_PER_LOCK);
        }
    }

    /// Corrupts a tenant's key count, for tests of [`KeyTree::check_index_consistency`].
    #[cfg(test)]
    pub(crate) fn corrupt_key_count_for_test(&self, tenant: crate::key::Tenant) {
        let mut index = self.base.index.lock();
        let entry = index.tenants().iter().find(|t| t.tenant_epoch.tenant == tenant);
        let number = entry.expect("the tenant is there").number();
        index.change_tenant(number, |entry| entry.usage.keys += 1);
        index.changed = false;
    }

    pub(crate) fn key_count(&self) -> u64 {
        self.base.index.lock().usage().keys
    }

    /// Counts a node's file as open until the returned guard is dropped.
    pub(crate) fn count_as_open(&self, id: NodeId) -> OpenGuard {
        OpenGuard::new(&self.base.index, id)
    }
}
