//! The in-memory index: the tree of tenants, directories and keys, with their references and usage. It does
//! no I/O, and the store guards it with one briefly held lock.
//!
//! Only this folder changes the totals and the tenants. The fields that others see are tables that keep their own rules.
//!
//! A node is *linked* when its parent lists it, *pending* while its value is being written, and an *orphan*
//! when it is unlinked but still referenced. The mount takes a reference for each node ID that it hands out.

mod accesses;
mod audit;
mod batches;
pub(in crate::store) mod bulk;
mod charge;
pub(in crate::store) mod check;
pub mod children;
mod departures;
pub(in crate::store) mod directory_tally;
pub(in crate::store) mod expiry;
pub(in crate::store) mod grants;
mod hidden;
pub(in crate::store) mod listing;
pub(in crate::store) mod load_row;
pub(in crate::store) mod loans;
mod lookup;
pub mod node;
pub mod open_nodes;
mod overwritten;
pub mod pathless_keys;
pub(in crate::store) mod publication;
pub(in crate::store) mod recounts;
pub(in crate::store) mod retentions;
mod shadows;
pub(in crate::store) mod subtree;
pub mod tenant_entry;
mod tenant_numbers;
mod totals;
mod vacancies;
pub mod victims;
pub(in crate::store) mod waiting;

use std::hash::BuildHasher;

use hashbrown::{DefaultHashBuilder, HashMap};
use lru::LruCache;

use crate::error::Result;
use crate::key::TenantNumber;
use crate::key::{MAX_KEY_BYTES, RecordKind};
use crate::os::Timespec;
use crate::store::base::counting::traffic::TrafficByTenant;
use crate::store::base::index::tenant_entry::{TenantEntry, Usage};
pub use crate::store::base::policy::node_id::NodeId;
use crate::store::base::policy::{Order, Slot};
use crate::tables::{ChunkedVec, SplitTable};
pub(in crate::store) use audit::NodeTable;
use directory_tally::DirectoryTally;
use expiry::Deadlines;
pub use node::{DirAttr, Directory, FIRST_COOKIE, NOWHERE, Node, NodeState, ROOT, Source};
use open_nodes::OpenNodeAccounting;
use overwritten::OverwrittenNodeRedirects;
use shadows::AttachedLegacyDirUsage;

/// The in-memory tree of tenants, directories and keys. INVARIANT: `usage` is the sum of the tenants' usage and the trash.
/// A tenant's usage is the sum of its linked nodes and of what a removal has yet to delete. [`Index::check`] verifies both.
pub struct Index {
    nodes: NodeTable,
    free: ChunkedVec<Slot>,
    names: SplitTable<Slot>,
    hasher: DefaultHashBuilder,
    /// Tenants by number. A removed tenant's entry has `live` set to false, and is reused once nothing refers to it.
    tenants: Vec<TenantEntry>,
    tenant_numbers: tenant_numbers::TenantNumberAllocator,
    /// The usage of the whole store.
    usage: Usage,
    /// The part of `usage` that removals have hidden and not yet deleted.
    hidden: Usage,
    /// The bytes of `hidden` that logical removals moved to the trash without deleting them. No tenant is charged for them.
    trash_bytes: u64,
    /// Whether the trash has files from before the daemon's start, whose size is not included in `trash_bytes`.
    has_uncounted_trash: bool,
    /// Bytes reserved for values that are being published, and that `usage` does not count yet.
    reserved_bytes: u64,
    /// The number of keys reserved for values that are being published, and that `usage` does not count yet.
    reserved_keys: u64,
    /// Space promised to open files of tenants that never evict.
    grants: HashMap<NodeId, grants::FileSpaceGrant>,
    /// The bytes of pinned values, which are exempt from eviction.
    pinned_bytes: u64,
    /// The bytes that are pinned or within a tenant's guaranteed share: the sum of [`TenantEntry::protected_bytes`].
    protected_bytes: u64,
    /// Eviction order of every linked value and symlink.
    pub order: Order,
    /// The evictions that are under way.
    departures: departures::VictimsBeingDeleted,
    pub(in crate::store) waiting: waiting::WaitingPutQueue,
    /// Directory counts by tenant number, for the tenants that have directories.
    directories: HashMap<TenantNumber, DirectoryTally>,
    /// The keys that have a time to live.
    pub(in crate::store) deadlines: Deadlines,
    /// The keys that are protected from eviction until a deadline, and their deadlines.
    pub(in crate::store) retentions: retentions::Retentions,
    /// The values whose size on disk must be measured again, because the filesystem may free blocks that it allocated
    /// ahead.
    pub(in crate::store) recounts: recounts::BlockRecountSchedule,
    /// The part of the usage that lies in the attached directory, a legacy cache that the store serves in place.
    pub(in crate::store) attached: AttachedLegacyDirUsage,
    /// The nodes whose files are open, linked or not.
    open: HashMap<NodeId, OpenNodeAccounting>,
    /// Maps overwritten nodes that are still referenced to their replacements.
    overwritten: OverwrittenNodeRedirects,
    /// Bytes allocated to files that are unlinked but still open.
    unlinked_bytes: u64,
    /// By tenant, the bytes of files that are unlinked but still open, and of files that are being written.
    pub(in crate::store) open_bytes: open_nodes::OpenFileBytesByTenant,
    /// Deleted records that clients may still have open through descriptors that the daemon passed to them.
    pub(in crate::store) loans: loans::DeletedRecordsClientsMayHold,
    /// The hashes of the names that the client library's batched look-ups have missed lately. Like the kernel's negative
    /// entries, they keep a repeated miss from being counted again.
    missed: LruCache<u64, ()>,
    vacancies: vacancies::DeletedEntryCookies,
    /// By tenant number, how many linked keys take space.
    keys_with_bytes: HashMap<TenantNumber, u64>,
    /// The empty values that are open, and so must not be evicted or expire. The number is how many of the mount's inodes
    /// have the value open.
    protected_empty_values: HashMap<NodeId, u32>,
    /// The value that was published last.
    newest: Option<NodeId>,
    /// Each tenant's bytes read and written, and which values have not been read yet.
    pub(in crate::store) traffic: TrafficByTenant,
}

tables!(Index {
    nodes,
    free,
    names,
    tenants,
    tenant_numbers,
    grants,
    order,
    departures,
    waiting,
    directories,
    deadlines,
    retentions,
    recounts,
    attached,
    open,
    overwritten,
    open_bytes,
    loans,
    missed,
    vacancies,
    keys_with_bytes,
    protected_empty_values,
    traffic
});

impl Index {
    /// An index with nothing but the root directory.
    pub fn new(order: Order, root: DirAttr) -> Self {
        let node = |state, dir| Node {
            refs: 1,
            state,
            ..Node::new(ROOT, b"", TenantNumber::NONE, RecordKind::Directory, dir)
        };
        let mut nodes = NodeTable::default();
        // Slot 0 stays unused, so that no node has number 0.
        nodes.push(node(NodeState::Free, None));
        nodes.push(node(NodeState::Linked, Some(Directory::recorded(root))));
        Index {
            nodes,
            free: ChunkedVec::default(),
            names: SplitTable::default(),
            hasher: DefaultHashBuilder::default(),
            tenants: Vec::new(),
            tenant_numbers: Default::default(),
            usage: Usage::default(),
            hidden: Usage::default(),
            trash_bytes: 0,
            has_uncounted_trash: false,
            reserved_bytes: 0,
            reserved_keys: 0,
            grants: HashMap::new(),
            pinned_bytes: 0,
            protected_bytes: 0,
            order,
            departures: Default::default(),
            waiting: Default::default(),
            directories: HashMap::new(),
            deadlines: Deadlines::default(),
            retentions: Default::default(),
            recounts: recounts::BlockRecountSchedule::default(),
            attached: AttachedLegacyDirUsage::default(),
            open: HashMap::new(),
            overwritten: OverwrittenNodeRedirects::default(),
            unlinked_bytes: 0,
            open_bytes: Default::default(),
            loans: Default::default(),
            missed: LruCache::unbounded(),
            vacancies: LruCache::unbounded(),
            keys_with_bytes: HashMap::new(),
            protected_empty_values: HashMap::new(),
            newest: None,
            traffic: TrafficByTenant::default(),
        }
    }

    /// Prepares the table of names for `nodes` more nodes, which makes adding them faster.
    pub fn reserve(&mut self, nodes: usize) {
        self.order.reserve(self.nodes.len() + nodes);
        self.names.reserve(nodes, |&s| self.hasher.hash_one(self.nodes.parent_and_name_of(s)));
    }

    /// Looks up `name` in `parent`. Also finds the key if the index keeps it among the tenant's keys that no path can name.
    pub fn child(&self, parent: NodeId, name: &[u8]) -> Option<NodeId> {
        self.entry(parent.slot(), name).or_else(|| self.find_key_in_alternate_location(parent, name))
    }

    /// Adds a pending node, which is not linked and has no references.
    pub fn add_pending(
        &mut self,
        parent: NodeId,
        name: &[u8],
        tenant: TenantNumber,
        kind: RecordKind,
        dir: Option<Directory>,
    ) -> NodeId {
        self.tenant_numbers.count_nodes(tenant, 1);
        let node = Node::new(parent, name, tenant, kind, dir);
        let slot = if let Some(slot) = self.free.pop() {
            self.nodes[slot as usize] = Node { generation: self.at(slot).generation, ..node };
            slot
        } else {
            self.nodes.push(node);
            (self.nodes.len() - 1) as Slot
        };
        self.traffic.clear_unread(slot);
        self.id_of(slot)
    }

    /// Returns a node's readdir cookie. A pending node that has none is assigned one now. That cookie is provisional: if
    /// the node replaces another when it is linked, it takes the replaced node's cookie.
    pub fn expected_place(&mut self, id: NodeId) -> Result<u64> {
        let node = self.get(id)?;
        if node.cookie != 0 || node.state != NodeState::Pending {
            return Ok(node.cookie);
        }
        let parent = self.parent_of(node);
        let vacancy = self.reusable_readdir_cookie(id.slot());
        let dir = self.dir_mut(parent)?;
        let cookie = vacancy.unwrap_or(dir.next_cookie);
        dir.next_cookie += 1;
        self.get_mut(id)?.cookie = cookie;
        Ok(cookie)
    }

    /// Links a pending node like [`Index::link`], but does not add it to the eviction order. Returns the replaced node.
    pub(in crate::store) fn link_without_eviction_order(
        &mut self,
        id: NodeId,
        blocks: u64,
        now: Timespec,
    ) -> Result<Option<NodeId>> {
        let node = self.get(id)?;
        let parent = self.parent_of(node);
        self.dir(parent)?;
        let slot = id.slot();
        let is_dir = self.nodes[slot as usize].dir.is_some();
        let name = &self.nodes[slot as usize].name;
        // A directory does not replace a value with the same key that is kept outside the tree: they are separate records.
        let replaced = if is_dir { self.entry(parent.slot(), name) } else { self.child(parent, name) };
        let is_here = |old: &&Node| self.parent_of(old) == parent;
        let place = replaced.map(|old| self.at(old.slot())).filter(is_here).map(|old| old.cookie);
        let place = place.or_else(|| self.reusable_readdir_cookie(slot));
        if let Some(old) = replaced {
            self.make_shadow(old)?;
            self.unlink_for_later(old, now)?;
        }
        let dir = self.dir_mut(parent)?;
        let cookie = place.unwrap_or(dir.next_cookie);
        let was_empty = dir.children.is_empty();
        if place.is_some() {
            dir.children.insert(cookie, slot);
        } else {
            dir.children.push(cookie, slot);
            dir.next_cookie += 1;
        }
        dir.subdirs += u32::from(is_dir);
        dir.update_mtime_and_ctime(now);
        let node = &mut self.nodes[slot as usize];
        (node.cookie, node.state) = (cookie, NodeState::Linked);
        let hash = self.hash_parent_and_name(parent.slot(), &self.nodes[slot as usize].name);
        self.missed.pop(&hash);
        self.names.insert_unique(hash, slot, |&s| self.hasher.hash_one(self.nodes.parent_and_name_of(s)));
        self.tally_linked_directory(slot);
        if was_empty {
            self.update_empty_directory_tally(parent.slot());
        }
        self.set_blocks(id, blocks)?;
        if !is_dir {
            self.adjust_key_counts(slot, 1);
        }
        Ok(replaced)
    }

    /// Unlinks a node from its directory. It remains an orphan while it has references or writers.
    pub fn unlink(&mut self, id: NodeId, now: Timespec) -> Result<()> {
        self.unmark_served_from_legacy_dir(id)?;
        let slot = id.slot();
        let Node { blocks, handle, tenant, .. } = self.nodes[slot as usize];
        self.set_unlinked_bytes(id, blocks * 512);
        self.queue_deleted_record_for_open_check(
            loans::MaybeOpenDeletedRecord { handle, tenant, node: id },
            if self.is_hidden_by_removal(id) { loans::DeletedBy::Removal } else { loans::DeletedBy::Other },
        );
        self.set_blocks(id, 0)?;
        self.set_pin_and_update_totals(id, false)?;
        let is_dir = self.nodes[slot as usize].dir.is_some();
        if !is_dir {
            self.adjust_key_counts(slot, -1);
            self.order.removed(slot);
            self.deadlines.forget(id);
        }
        self.recounts.forget(id);
        self.remember_readdir_cookie(slot);
        self.detach_from_parent(id, now)?;
        self.nodes[slot as usize].state = NodeState::Orphan;
        self.free_slot_if_unreferenced(slot);
        Ok(())
    }

    /// Returns up to `max` entries of a directory, or none if the directory is gone.
    pub fn children(&self, dir: NodeId, max: usize) -> Vec<NodeId> {
        let children = self.dir(dir).map(|d| d.children.slots().take(max).map(|s| self.id_of(s)).collect());
        children.unwrap_or_default()
    }

    /// Removes a linked node from its parent's list and the table of names.
    fn detach_from_parent(&mut self, id: NodeId, now: Timespec) -> Result<()> {
        let slot = id.slot();
        let parent = self.nodes[slot as usize].parent;
        let cookie = self.nodes[slot as usize].cookie;
        let is_dir = self.nodes[slot as usize].dir.is_some();
        let hash = self.hash_parent_and_name(parent, &self.nodes[slot as usize].name);
        self.names.remove(hash, |&s| s == slot);
        let dir = self.dir_mut(self.id_of(parent))?;
        dir.children.remove(cookie);
        dir.subdirs -= u32::from(is_dir);
        dir.update_mtime_and_ctime(now);
        if dir.children.is_empty() {
            self.update_empty_directory_tally(parent);
        }
        self.tally_unlinked_directory(slot);
        Ok(())
    }

    /// Moves a linked node to another parent and name. Returns the node that had that name, which is now unlinked.
    pub fn relink(
        &mut self,
        id: NodeId,
        parent: NodeId,
        name: &[u8],
        now: Timespec,
    ) -> Result<Option<NodeId>> {
        self.linked(id)?;
        self.dir(parent)?;
        let slot = id.slot();
        let blocks = self.nodes[slot as usize].blocks;
        let is_dir = self.nodes[slot as usize].dir.is_some();
        let stays = self.parent_of(self.at(slot)) == parent;
        self.set_blocks(id, 0)?;
        if !is_dir {
            self.adjust_key_counts(slot, -1);
        }
        self.detach_from_parent(id, now)?;
        let node = &mut self.nodes[slot as usize];
        if !stays {
            node.cookie = 0;
        }
        (node.parent, node.parent_generation) = (parent.slot(), parent.generation());
        (node.name, node.state) = (name.into(), NodeState::Pending);
        if let Some(dir) = &mut node.dir {
            // A rename updates the ctime, as the store's filesystem does for a value's file.
            dir.attr.ctime = now;
        }
        self.link_without_eviction_order(id, blocks, now)
    }

    /// Links a copy of a linked node under another parent and name. A node that had that name is unlinked.
    pub fn link_copy(
        &mut self,
        id: NodeId,
        parent: NodeId,
        name: &[u8],
        blocks: u64,
        now: Timespec,
    ) -> Result<()> {
        let node = self.linked(id)?;
        let tenant = node.tenant;
        let kind = node.kind;
        let pinned = self.is_pinned_for_ever(id);
        let dir = node.dir.as_ref().map(|d| Directory { recorded: d.recorded, ..Directory::implied(d.attr) });
        let life = self.deadlines.expiry_data_of(id);
        let until = self.retained_until(id);
        let copy = self.add_pending(parent, name, tenant, kind, dir);
        self.link(copy, blocks, now)?;
        self.set_pinned(copy, pinned)?;
        self.set_retained_until(copy, until)?;
        if let Some(life) = life {
            self.note_life(copy, life);
        }
        Ok(())
    }

    /// Exchanges the places of two linked nodes.
    pub fn exchange(&mut self, a: NodeId, b: NodeId, now: Timespec) -> Result<()> {
        let place = |node: &Node| (node.parent, node.name.clone(), node.cookie);
        let a_place = place(self.linked(a)?);
        let b_place = place(self.linked(b)?);
        // Move `a` out of the way, to a temporary name in its directory. The name is too long to collide with any key.
        let parking = vec![b'/'; MAX_KEY_BYTES + 1];
        self.relink(a, self.id_of(a_place.0), &parking, now)?;
        self.relink(b, self.id_of(a_place.0), &a_place.1, now)?;
        self.relink(a, self.id_of(b_place.0), &b_place.1, now)?;
        // Both names keep their positions in the listings.
        let positions = [(a, b_place.0, b_place.2), (b, a_place.0, a_place.2)];
        for (id, parent, _) in positions {
            let cookie = self.at(id.slot()).cookie;
            self.dir_mut(self.id_of(parent))?.children.remove(cookie);
        }
        for (id, parent, cookie) in positions {
            self.dir_mut(self.id_of(parent))?.children.insert(cookie, id.slot());
            self.nodes[id.slot() as usize].cookie = cookie;
        }
        Ok(())
    }

    /// Changes the parent and name under which a pending node will be linked. Does nothing to any other node.
    pub fn retarget(&mut self, id: NodeId, parent: NodeId, name: &[u8]) {
        // The node may no longer be pending: it may have just been abandoned.
        if let Ok(node) = self.get_mut(id)
            && node.state == NodeState::Pending
        {
            (node.parent, node.parent_generation) = (parent.slot(), parent.generation());
            (node.name, node.cookie) = (name.into(), 0);
        }
    }

    /// Gives up a node whose value was still being written: it is never linked, and is freed once it has no references.
    pub fn abandon(&mut self, id: NodeId) {
        if let Ok(node) = self.get_mut(id)
            && node.state == NodeState::Pending
        {
            node.state = NodeState::Orphan;
            self.free_slot_if_unreferenced(id.slot());
        }
    }

    /// Adds a reference to a node.
    pub fn retain(&mut self, id: NodeId) -> Result<()> {
        let node = self.get_mut(id)?;
        node.refs = node.refs.saturating_add(1);
        if let Some(dir) = &mut node.dir {
            dir.in_kernel = node::KernelForgetStage::Cached;
        }
        Ok(())
    }

    /// Drops `n` references to a node, and frees it if it is unlinked and has no references or writers left.
    pub fn release(&mut self, id: NodeId, n: u64) {
        if let Ok(node) = self.get_mut(id) {
            node.refs = node.refs.saturating_sub(u32::try_from(n).unwrap_or(u32::MAX));
            self.note_directory_use(id.slot());
            self.free_slot_if_unreferenced(id.slot());
        }
    }

    fn free_slot_if_unreferenced(&mut self, slot: Slot) {
        let id = self.id_of(slot);
        let node = &mut self.nodes[slot as usize];
        if node.state == NodeState::Orphan && node.refs == 0 && node.writers == 0 {
            self.overwritten.forget(id);
            self.tenant_numbers.uncount_node(node.tenant);
            node.state = NodeState::Free;
            node.generation = NodeId::next_generation(node.generation);
            node.name = Box::default();
            node.dir = None;
            self.free.push(slot);
        }
    }

    /// Adds `n`, which may be negative, to a node's count of handles that can edit it in place. Returns the new count.
    pub fn add_writers(&mut self, id: NodeId, n: i32) -> Result<u32> {
        let node = self.get_mut(id)?;
        node.writers = node.writers.saturating_add_signed(n);
        let left = node.writers;
        self.free_slot_if_unreferenced(id.slot());
        Ok(left)
    }

    /// Schedules measuring a linked value's disk usage again if it has more blocks than `size_bytes` needs, because the
    /// filesystem may free the extra blocks later.
    pub(in crate::store) fn remeasure_later_if_overallocated(&mut self, id: NodeId, size_bytes: u64) {
        let Ok(node) = self.linked(id) else { return };
        if node.dir.is_none() && crate::os::has_excess_blocks(node.blocks, size_bytes) {
            self.recounts.schedule_first(id, std::time::Instant::now());
        }
    }

    /// Schedules measuring a linked node again, because after an error it is unknown whether its record has changed.
    pub(in crate::store) fn remeasure_later_after_error(&mut self, id: NodeId) {
        if self.linked(id).is_ok() {
            self.recounts.schedule_first(id, std::time::Instant::now());
        }
    }

    /// Counts a tenant's linked keys that take no space, which no quota limits.
    pub(in crate::store) fn empty_key_count(&self, tenant: &TenantEntry) -> u64 {
        tenant.charged_keys().saturating_sub(self.nonempty_key_count(tenant))
    }

    pub(in crate::store) fn nonempty_key_count(&self, tenant: &TenantEntry) -> u64 {
        self.keys_with_bytes.get(&tenant.number()).copied().unwrap_or(0)
    }

    fn adjust_key_counts(&mut self, slot: Slot, n: i64) {
        let tenant = self.nodes[slot as usize].tenant.index();
        self.usage.keys = self.usage.keys.saturating_add_signed(n);
        if let Some(t) = self.tenants.get_mut(tenant) {
            t.usage.keys = t.usage.keys.saturating_add_signed(n);
        }
    }

    #[cfg(test)]
    pub(in crate::store) fn node_count(&self) -> usize {
        (0..self.nodes.len()).filter(|&slot| self.nodes[slot].state != NodeState::Free).count()
    }
}
