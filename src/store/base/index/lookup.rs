//! Finds nodes by number and by name, and the key and tenant of a node.

use std::hash::BuildHasher;

use super::tenant_entry::TenantEntry;
use super::{Directory, Index, Node, NodeId, NodeState};
use crate::error::{Error, Kind, Result};
use crate::key::Key;
use crate::store::base::policy::Slot;

fn key_gone_error() -> Error {
    Error::new(Kind::NotFound, "no such key any more")
}

impl Index {
    /// Returns the node `id`, whether it is linked, still being written, or unlinked but still referenced.
    pub fn get(&self, id: NodeId) -> Result<&Node> {
        let is_it = |node: &&Node| node.state != NodeState::Free && node.generation == id.generation();
        self.nodes.get(id.slot() as usize).filter(is_it).ok_or_else(key_gone_error)
    }

    /// Returns the node `id` mutably, whether it is linked, still being written, or unlinked but still referenced.
    pub fn get_mut(&mut self, id: NodeId) -> Result<&mut Node> {
        self.get(id)?;
        Ok(&mut self.nodes[id.slot() as usize])
    }

    /// Returns the node `id` if it is linked in a directory.
    pub fn linked(&self, id: NodeId) -> Result<&Node> {
        let node = self.get(id)?;
        if node.state == NodeState::Linked { Ok(node) } else { Err(key_gone_error()) }
    }

    /// Returns the ID of a node's parent. If the node is not linked, that parent may no longer exist.
    pub fn parent_of(&self, node: &Node) -> NodeId {
        NodeId::new(node.parent, node.parent_generation)
    }

    /// The node in a slot that is known to be in use.
    pub fn at(&self, slot: Slot) -> &Node {
        &self.nodes[slot as usize]
    }

    /// Returns the ID of the node in `slot`: the slot with its current generation.
    pub fn id_of(&self, slot: Slot) -> NodeId {
        NodeId::new(slot, self.nodes[slot as usize].generation)
    }

    /// Returns the entries and attributes of a linked directory. Fails for any other node.
    pub fn dir(&self, id: NodeId) -> Result<&Directory> {
        self.linked(id)?.dir.as_deref().ok_or_else(|| Error::new(Kind::NotDirectory, "not a directory"))
    }

    /// Returns the entries and attributes of a linked directory mutably. Fails for any other node.
    pub fn dir_mut(&mut self, id: NodeId) -> Result<&mut Directory> {
        self.linked(id)?;
        let dir = self.nodes[id.slot() as usize].dir.as_deref_mut();
        dir.ok_or_else(|| Error::new(Kind::NotDirectory, "not a directory"))
    }

    pub(in crate::store) fn hash_parent_and_name(&self, parent: Slot, name: &[u8]) -> u64 {
        self.hasher.hash_one((parent, name))
    }

    /// Looks up `name` in the directory at `slot`. Unlike [`Index::child`], it ignores keys kept outside the tree.
    pub(in crate::store) fn entry(&self, slot: Slot, name: &[u8]) -> Option<NodeId> {
        let found = self.names.find(self.hash_parent_and_name(slot, name), |&s| {
            self.nodes.parent_and_name_of(s) == (slot, name)
        });
        found.map(|&s| self.id_of(s))
    }

    /// Follows the path of `key` from its tenant's directory `top`. It ignores the keys that are kept outside the tree.
    pub(in crate::store) fn entry_at_path(&self, top: NodeId, key: &Key) -> Option<NodeId> {
        key.path()?.try_fold(top, |dir, name| self.entry(dir.slot(), name))
    }

    /// Returns a node's key: its path below the tenant's directory.
    pub fn key_of(&self, slot: Slot) -> Result<Key> {
        let mut key = Vec::new();
        self.nodes.write_key_into(slot, &mut key);
        Key::new(key)
    }

    /// Returns whether [`Index::key_of`] would give `key`. Does not allocate.
    pub(in crate::store) fn node_key_equals(&self, slot: Slot, key: &Key) -> bool {
        let mut names = self.nodes.path_upwards(slot).map(|node| &*node.name);
        let above = key.as_bytes().strip_suffix(names.next().unwrap_or_default());
        above
            .and_then(|above| names.try_fold(above, |rest, name| rest.strip_suffix(b"/")?.strip_suffix(name)))
            .is_some_and(<[u8]>::is_empty)
    }

    /// The key of the entry `name` of a linked directory.
    pub(in crate::store) fn key_of_entry(&self, parent: NodeId, name: &[u8]) -> Result<Key> {
        self.dir(parent)?;
        // The key of a tenant's directory is empty.
        let above = self.key_of(parent.slot())?;
        let slash: &[u8] = if above.as_bytes().is_empty() { b"" } else { b"/" };
        Key::new([above.as_bytes(), slash, name].concat())
    }

    /// Length of the key of a new entry `name` of `parent`, in bytes.
    pub fn key_bytes(&self, parent: Slot, name: &[u8]) -> usize {
        name.len() + self.nodes.path_upwards(parent).map(|node| node.name.len() + 1).sum::<usize>()
    }

    /// Whether this is the directory of a tenant.
    pub fn is_tenant_dir(&self, slot: Slot) -> bool {
        self.tenants.get(self.at(slot).tenant.index()).is_some_and(|t| t.node.slot() == slot)
    }

    /// The tenant that a node belongs to; an error for the root.
    pub fn tenant_of(&self, id: NodeId) -> Result<&TenantEntry> {
        let node = self.get(id)?;
        self.tenants.get(node.tenant.index()).ok_or_else(|| {
            Error::new(Kind::NotPermitted, "the root of the mount can hold only tenant directories")
        })
    }

    /// All linked nodes below the root.
    pub fn linked_slots(&self) -> impl Iterator<Item = Slot> + '_ {
        (2..self.nodes.len() as Slot).filter(|&s| self.nodes[s as usize].state == NodeState::Linked)
    }
}
