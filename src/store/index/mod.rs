//! What exists: the tree of tenants, directories and keys, who holds it, and what it occupies. A plain value without
//! I/O; the store guards it with one short lock.
//!
//! A node is *linked* when its parent lists it, *pending* while its value is being written, an *orphan* when its name
//! is gone but somebody still refers to it. References are counted for whoever hands out node numbers (the mount).

mod accesses;
pub(super) mod check;
pub mod children;
pub(super) mod directory_tally;
pub(super) mod expiry;
pub(super) mod grants;
mod hidden;
pub mod home;
pub(super) mod listing;
mod lookup;
pub mod node;
pub mod open_nodes;
mod overwritten;
pub mod pathless_keys;
pub(super) mod recounts;
pub mod relocation;
mod shadows;
pub(super) mod subtree;
pub mod tenant_entry;
mod tenant_numbers;
pub mod victims;

use std::collections::HashMap;
use std::hash::BuildHasher;

use hashbrown::{DefaultHashBuilder, HashTable};

use super::evict::{Order, Slot};
use crate::error::Result;
use crate::key::{MAX_KEY_BYTES, RecordKind};
use crate::os::{FileHandle, Timespec};
use crate::store::index::tenant_entry::{TenantEntry, Usage};
use children::Children;
use directory_tally::DirectoryTally;
use expiry::Deadlines;
pub use node::{Content, DirAttr, Directory, FIRST_COOKIE, NOWHERE, Node, NodeId, NodeState, ROOT, Source};
use node::{ROOT_SLOT, Stamp};
use open_nodes::OpenCount;
use overwritten::Overwritten;
use shadows::AttachedUsage;

/// The index. INVARIANT: `usage` is the sum over tenants, and each tenant's the sum over its linked nodes and what is
/// hidden ([`Index::check`] recomputes both, and whatever else must hold).
pub struct Index {
    pub(super) nodes: Vec<Node>,
    free: Vec<Slot>,
    names: HashTable<Slot>,
    hasher: DefaultHashBuilder,
    /// Tenants by number. The entry of a removed one is not `live`, and is reused once nothing refers to it.
    pub tenants: Vec<TenantEntry>,
    tenant_numbers: tenant_numbers::TenantNumbers,
    /// What the store holds.
    pub usage: Usage,
    /// What of that removals have taken and not finished.
    pub hidden: Usage,
    /// What of that is no tenant's any more: logical removals are done with it, and it is not deleted yet.
    pub trash_bytes: u64,
    /// Bytes promised to publications under way.
    pub reserved_bytes: u64,
    /// Keys promised to publications under way.
    pub reserved_keys: u64,
    /// Space promised to open files of tenants that never evict.
    pub(super) grants: HashMap<NodeId, grants::Grant>,
    /// Bytes that eviction may not take.
    pub pinned_bytes: u64,
    /// What all tenants keep from each other's pressure ([`TenantEntry::held_bytes`]).
    pub(in crate::store) held_bytes: u64,
    /// Eviction order of every linked value and symlink.
    pub order: Order,
    /// By the number of each tenant that has directories.
    pub(super) directories: HashMap<u32, DirectoryTally>,
    /// The keys that live for a time only.
    pub(super) deadlines: Deadlines,
    /// The values whose blocks are to be counted again.
    pub(super) recounts: recounts::Recounts,
    /// What an attached directory holds of all that.
    pub(super) attached: AttachedUsage,
    /// What is open, with a name or without.
    pub(super) open: HashMap<NodeId, OpenCount>,
    /// What has taken the place of a value, for those who refer to that.
    pub(in crate::store) overwritten: Overwritten,
    /// What of that has no name occupies.
    pub(super) nameless_bytes: u64,
    /// Empty values that are open, by how many inodes.
    pub(super) held: HashMap<NodeId, u32>,
    /// The value that was published last.
    pub(super) newest: Option<NodeId>,
}

impl Index {
    /// An index with nothing but the root directory.
    pub fn new(order: Order, root: DirAttr) -> Self {
        let node = |state, dir| Node {
            generation: 0,
            parent: ROOT_SLOT,
            parent_generation: 0,
            tenant: u32::MAX,
            refs: 1,
            writers: 0,
            state,
            kind: RecordKind::Directory,
            pinned: false,
            content: Content::default(),
            handle: FileHandle::default(),
            stamp: Stamp::NONE,
            blocks: 0,
            cookie: 0,
            name: Box::default(),
            dir,
        };
        Index {
            // Slot 0 stays unused, so that no node has number 0.
            nodes: vec![
                node(NodeState::Free, None),
                node(NodeState::Linked, Some(Box::new(Directory::new(root, true)))),
            ],
            free: Vec::new(),
            names: HashTable::new(),
            hasher: DefaultHashBuilder::default(),
            tenants: Vec::new(),
            tenant_numbers: Default::default(),
            usage: Usage::default(),
            hidden: Usage::default(),
            trash_bytes: 0,
            reserved_bytes: 0,
            reserved_keys: 0,
            grants: HashMap::new(),
            pinned_bytes: 0,
            held_bytes: 0,
            order,
            directories: HashMap::new(),
            deadlines: Deadlines::default(),
            recounts: recounts::Recounts::default(),
            attached: AttachedUsage::default(),
            open: HashMap::new(),
            overwritten: Overwritten::default(),
            nameless_bytes: 0,
            held: HashMap::new(),
            newest: None,
        }
    }

    /// Makes room for so many nodes more, in one piece.
    pub fn reserve(&mut self, nodes: usize) {
        self.nodes.reserve(nodes);
        self.order.reserve(self.nodes.capacity());
        let (slots, hasher) = (&self.nodes, &self.hasher);
        self.names.reserve(nodes, |&s| {
            let n = &slots[s as usize];
            hasher.hash_one((n.parent, &*n.name))
        });
    }

    /// The node of the key that the entry `name` of a directory spells, wherever it stands.
    pub fn child(&self, parent: NodeId, name: &[u8]) -> Option<NodeId> {
        self.entry(parent.slot(), name).or_else(|| self.elsewhere(parent, name))
    }

    /// Adds a node that is not linked yet, and that nobody refers to.
    pub fn add_pending(
        &mut self,
        parent: NodeId,
        name: &[u8],
        tenant: u32,
        kind: RecordKind,
        dir: Option<Directory>,
    ) -> NodeId {
        self.tenant_numbers.count_node(tenant);
        let slot = self.free.pop().unwrap_or_else(|| {
            self.nodes.push(Node {
                generation: 0,
                parent: 0,
                parent_generation: 0,
                tenant: 0,
                refs: 0,
                writers: 0,
                state: NodeState::Free,
                kind,
                pinned: false,
                content: Content::default(),
                handle: FileHandle::default(),
                stamp: Stamp::NONE,
                blocks: 0,
                cookie: 0,
                name: Box::default(),
                dir: None,
            });
            (self.nodes.len() - 1) as Slot
        });
        let node = &mut self.nodes[slot as usize];
        *node = Node {
            generation: node.generation,
            parent: parent.slot(),
            parent_generation: parent.generation(),
            tenant,
            refs: 0,
            writers: 0,
            state: NodeState::Pending,
            kind,
            pinned: false,
            content: Content::default(),
            handle: FileHandle::default(),
            stamp: Stamp::NONE,
            blocks: 0,
            cookie: 0,
            name: name.into(),
            dir: dir.map(Box::new),
        };
        NodeId::new(slot, node.generation)
    }

    /// The place that a pending node will have in its directory's listing, unless it replaces what has one.
    pub fn expected_place(&mut self, id: NodeId) -> Result<u64> {
        let node = self.get(id)?;
        if node.cookie != 0 || node.state != NodeState::Pending {
            return Ok(node.cookie);
        }
        let parent = self.parent_of(node);
        let dir = self.dir_mut(parent)?;
        let cookie = dir.next_cookie;
        dir.next_cookie += 1;
        self.get_mut(id)?.cookie = cookie;
        Ok(cookie)
    }

    /// What [`Index::link`] does, without a word to the eviction order.
    pub(super) fn join(&mut self, id: NodeId, blocks: u64, now: Timespec) -> Result<Option<NodeId>> {
        let node = self.get(id)?;
        let parent = self.parent_of(node);
        self.dir(parent)?;
        let slot = id.slot();
        let is_dir = self.nodes[slot as usize].dir.is_some();
        let name = &self.nodes[slot as usize].name;
        // A directory and a value of one key are two records.
        let replaced = if is_dir { self.entry(parent.slot(), name) } else { self.child(parent, name) };
        let is_here = |old: &&Node| self.parent_of(old) == parent;
        let place = replaced.map(|old| self.at(old.slot())).filter(is_here).map(|old| old.cookie);
        let place = place.or(Some(self.at(slot).cookie).filter(|expected| *expected != 0));
        if let Some(old) = replaced {
            self.leave_shadow(old)?;
            self.unlink_for_later(old, now)?;
        }
        let dir = self.dir_mut(parent)?;
        let (cookie, was_empty) = (place.unwrap_or(dir.next_cookie), dir.children.is_empty());
        if place.is_some() {
            dir.children.insert(cookie, slot);
        } else {
            dir.children.push(cookie, slot);
            dir.next_cookie += 1;
        }
        dir.subdirs += u32::from(is_dir);
        dir.changes(now);
        let node = &mut self.nodes[slot as usize];
        (node.cookie, node.state) = (cookie, NodeState::Linked);
        let hash = self.hash(parent.slot(), &self.nodes[slot as usize].name);
        let (nodes, hasher) = (&self.nodes, &self.hasher);
        self.names.insert_unique(hash, slot, |&s| {
            let n = &nodes[s as usize];
            hasher.hash_one((n.parent, &*n.name))
        });
        self.tally_linked(slot);
        if was_empty {
            self.tally_emptiness(parent.slot());
        }
        self.set_blocks(id, blocks)?;
        if !is_dir {
            self.count_keys(slot, 1);
        }
        Ok(replaced)
    }

    /// Takes a linked node's name away. It lives on as an orphan while anyone refers to it.
    pub fn unlink(&mut self, id: NodeId, now: Timespec) -> Result<()> {
        self.unmark_attached(id)?;
        let slot = id.slot();
        self.set_nameless(id, self.nodes[slot as usize].blocks * 512);
        self.set_blocks(id, 0)?;
        self.count_pinned(id, false)?;
        let is_dir = self.nodes[slot as usize].dir.is_some();
        if !is_dir {
            self.count_keys(slot, -1);
            self.order.removed(slot);
            self.deadlines.forget(id);
            self.recounts.forget(id);
        }
        self.detach(id, now)?;
        self.nodes[slot as usize].state = NodeState::Orphan;
        self.drop_if_unused(slot);
        Ok(())
    }

    /// Up to `max` entries of a directory; none where it is gone.
    pub fn children(&self, dir: NodeId, max: usize) -> Vec<NodeId> {
        let children = self.dir(dir).map(|d| d.children.slots().take(max).map(|s| self.id_of(s)).collect());
        children.unwrap_or_default()
    }

    /// Removes a linked node from its parent's list and the table of names.
    fn detach(&mut self, id: NodeId, now: Timespec) -> Result<()> {
        let slot = id.slot();
        let (parent, cookie) = (self.nodes[slot as usize].parent, self.nodes[slot as usize].cookie);
        let is_dir = self.nodes[slot as usize].dir.is_some();
        let hash = self.hash(parent, &self.nodes[slot as usize].name);
        if let Ok(entry) = self.names.find_entry(hash, |&s| s == slot) {
            entry.remove();
        }
        let dir = self.dir_mut(self.id_of(parent))?;
        dir.children.remove(cookie);
        dir.subdirs -= u32::from(is_dir);
        dir.changes(now);
        if dir.children.is_empty() {
            self.tally_emptiness(parent);
        }
        self.tally_unlinked(slot);
        Ok(())
    }

    /// Moves a linked node to another parent and name; what stood there becomes an orphan and is returned.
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
        let (blocks, pinned) = (self.nodes[slot as usize].blocks, self.nodes[slot as usize].pinned);
        let is_dir = self.nodes[slot as usize].dir.is_some();
        let stays = self.parent_of(self.at(slot)) == parent;
        self.set_blocks(id, 0)?;
        if !is_dir {
            self.count_keys(slot, -1);
        }
        self.detach(id, now)?;
        let node = &mut self.nodes[slot as usize];
        if !stays {
            node.cookie = 0;
        }
        (node.parent, node.parent_generation) = (parent.slot(), parent.generation());
        (node.name, node.state) = (name.into(), NodeState::Pending);
        if let Some(dir) = &mut node.dir {
            // As the store's filesystem does for the file of a value.
            dir.attr.ctime = now;
        }
        let replaced = self.join(id, blocks, now)?;
        self.set_pinned(id, pinned)?;
        Ok(replaced)
    }

    /// Links a copy of a linked node under another parent and name; what stood there becomes an orphan.
    pub fn link_copy(
        &mut self,
        id: NodeId,
        parent: NodeId,
        name: &[u8],
        blocks: u64,
        now: Timespec,
    ) -> Result<()> {
        let node = self.linked(id)?;
        let (tenant, kind, pinned) = (node.tenant, node.kind, node.pinned);
        let dir = node.dir.as_ref().map(|d| Directory::new(d.attr, d.recorded));
        let life = self.deadlines.of(id);
        let copy = self.add_pending(parent, name, tenant, kind, dir);
        self.link(copy, blocks, now)?;
        self.set_pinned(copy, pinned)?;
        self.inherit_life(life, copy);
        Ok(())
    }

    /// Has the next entry of a directory stand at this place of its listing; `false` where that is not behind all others.
    pub(super) fn expect_at(&mut self, dir: NodeId, cookie: u64) -> Result<bool> {
        let dir = self.dir_mut(dir)?;
        let is_behind = cookie >= dir.next_cookie && cookie < u64::MAX;
        if is_behind {
            dir.next_cookie = cookie;
        }
        Ok(is_behind)
    }

    /// Puts entries to other places of their directories' listings: directory, place, entry. `false` where a place is taken, or none.
    pub(super) fn seat(&mut self, mut seats: Vec<(Slot, u64, Slot)>) -> bool {
        seats.sort_unstable();
        seats.chunk_by(|a, b| a.0 == b.0).all(|seats| {
            for &(_, cookie, slot) in seats {
                self.nodes[slot as usize].cookie = cookie;
            }
            let dir = self.id_of(seats[0].0);
            let Ok(old) = self.dir(dir) else { return false };
            let mut places: Vec<(u64, Slot)> =
                old.children.slots().map(|slot| (self.at(slot).cookie, slot)).collect();
            places.sort_unstable();
            let Ok(dir) = self.dir_mut(dir) else { return false };
            dir.children = Children::default();
            for &(cookie, slot) in &places {
                dir.children.push(cookie, slot);
                dir.next_cookie = cookie.saturating_add(1);
            }
            places.is_sorted_by(|a, b| a.0 < b.0)
                && places.iter().all(|place| (FIRST_COOKIE..u64::MAX).contains(&place.0))
        })
    }

    /// Exchanges the places of two linked nodes.
    pub fn exchange(&mut self, a: NodeId, b: NodeId, now: Timespec) -> Result<()> {
        let place = |node: &Node| (node.parent, node.name.clone(), node.cookie);
        let (a_place, b_place) = (place(self.linked(a)?), place(self.linked(b)?));
        // `a` waits under a name of its own parent's that is too long to be any key.
        let parking = vec![b'/'; MAX_KEY_BYTES + 1];
        self.relink(a, self.id_of(a_place.0), &parking, now)?;
        self.relink(b, self.id_of(a_place.0), &a_place.1, now)?;
        self.relink(a, self.id_of(b_place.0), &b_place.1, now)?;
        // Both names are listed where they were.
        let seats = [(a, b_place.0, b_place.2), (b, a_place.0, a_place.2)];
        for (id, parent, _) in seats {
            let cookie = self.at(id.slot()).cookie;
            self.dir_mut(self.id_of(parent))?.children.remove(cookie);
        }
        for (id, parent, cookie) in seats {
            self.dir_mut(self.id_of(parent))?.children.insert(cookie, id.slot());
            self.nodes[id.slot() as usize].cookie = cookie;
        }
        Ok(())
    }

    /// Gives a pending node another place to be linked at; one that is linked by now stays where it is.
    pub fn retarget(&mut self, id: NodeId, parent: NodeId, name: &[u8]) {
        // It may have been given up this very moment.
        if let Ok(node) = self.get_mut(id)
            && node.state == NodeState::Pending
        {
            (node.parent, node.parent_generation) = (parent.slot(), parent.generation());
            (node.name, node.cookie) = (name.into(), 0);
        }
    }

    /// Gives a pending node up: it will never be linked.
    pub fn abandon(&mut self, id: NodeId) {
        if let Ok(node) = self.get_mut(id)
            && node.state == NodeState::Pending
        {
            node.state = NodeState::Orphan;
            self.drop_if_unused(id.slot());
        }
    }

    /// Counts one more reference.
    pub fn retain(&mut self, id: NodeId) -> Result<()> {
        let node = self.get_mut(id)?;
        node.refs = node.refs.saturating_add(1);
        if let Some(dir) = &mut node.dir {
            dir.is_invalidated = false;
        }
        Ok(())
    }

    /// Gives references back.
    pub fn release(&mut self, id: NodeId, n: u64) {
        if let Ok(node) = self.get_mut(id) {
            node.refs = node.refs.saturating_sub(u32::try_from(n).unwrap_or(u32::MAX));
            self.note_directory_use(id.slot());
            self.drop_if_unused(id.slot());
        }
    }

    fn drop_if_unused(&mut self, slot: Slot) {
        let id = self.id_of(slot);
        let node = &mut self.nodes[slot as usize];
        if node.state == NodeState::Orphan && node.refs == 0 && node.writers == 0 {
            self.overwritten.forget(id);
            self.tenant_numbers.uncount_node(node.tenant);
            node.state = NodeState::Free;
            node.generation = NodeId::after(node.generation);
            node.name = Box::default();
            node.dir = None;
            self.free.push(slot);
        }
    }

    /// Has no node lead to a file by its handle. It looks at each of them.
    pub(in crate::store) fn forget_handle(&mut self, handle: FileHandle) {
        let there = self.nodes.iter_mut().filter(|node| node.handle == handle);
        there.for_each(|node| node.handle = FileHandle::default());
    }

    /// Counts a handle that may change the content in place, or one fewer; how many there are.
    pub fn add_writers(&mut self, id: NodeId, n: i32) -> Result<u32> {
        let node = self.get_mut(id)?;
        node.writers = node.writers.saturating_add_signed(n);
        let left = node.writers;
        self.drop_if_unused(id.slot());
        Ok(left)
    }

    /// Sets what usage counts for a linked node.
    pub fn set_blocks(&mut self, id: NodeId, blocks: u64) -> Result<()> {
        let node = self.linked(id)?;
        let (old, new, tenant, pinned) = (node.blocks * 512, blocks * 512, node.tenant as usize, node.pinned);
        if self.is_attached(id) {
            self.attached.served.bytes = self.attached.served.bytes - old + new;
        }
        self.nodes[id.slot() as usize].blocks = blocks;
        self.tally_changed(id.slot(), old);
        self.usage.bytes = self.usage.bytes - old + new;
        if pinned {
            self.pinned_bytes = self.pinned_bytes - old + new;
        }
        self.change_tenant(tenant as u32, |t| {
            t.usage.bytes = t.usage.bytes - old + new;
            if pinned {
                t.pinned_bytes = t.pinned_bytes - old + new;
            }
        });
        Ok(())
    }

    /// Schedules recounts of a linked value of this length, if it is counted with blocks beyond its end.
    pub(in crate::store) fn watch_allocation(&mut self, id: NodeId, size_bytes: u64) {
        if self
            .linked(id)
            .is_ok_and(|node| node.dir.is_none() && recounts::is_allocated_ahead(node.blocks, size_bytes))
        {
            self.recounts.begin(id, std::time::Instant::now());
        }
    }

    fn count_keys(&mut self, slot: Slot, n: i64) {
        let tenant = self.nodes[slot as usize].tenant as usize;
        self.usage.keys = self.usage.keys.saturating_add_signed(n);
        if let Some(t) = self.tenants.get_mut(tenant) {
            t.usage.keys = t.usage.keys.saturating_add_signed(n);
        }
    }

    /// Nodes in use.
    #[cfg(test)]
    pub(in crate::store) fn node_count(&self) -> usize {
        self.nodes.iter().filter(|n| n.state != NodeState::Free).count()
    }
}
