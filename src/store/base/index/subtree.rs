//! Queries and updates of the index that renaming or removing a directory needs.

use std::collections::HashSet;
use std::time::Instant;

use super::check::CheckedIndexLock;
use super::{DirAttr, Directory, Index, Node, NodeId};
use crate::config::limits;
use crate::error::{Error, Kind, Result};
use crate::format::renamed_directory::DirectoryRename;
use crate::key::TenantNumber;
use crate::key::{Key, RecordKind};
use crate::os::Timespec;
use crate::store::base::epoch::tenant_epoch::TenantEpoch;

/// A snapshot of an empty directory, from which it can be linked again.
pub(in crate::store) struct EmptyDirectorySnapshot {
    pub(in crate::store) parent: NodeId,
    pub(in crate::store) name: Box<[u8]>,
    pub(in crate::store) attr: DirAttr,
    pub(in crate::store) blocks: u64,
    pub(in crate::store) recorded: bool,
}

impl CheckedIndexLock {
    /// Fails if a directory rename would affect a key that no path can name, which the index keeps outside the tree.
    pub(in crate::store) fn refuse_rename_of_pathless_keys(
        &self,
        number: TenantNumber,
        rename: &DirectoryRename,
    ) -> Result<()> {
        let pathless_dir = self.lock().tenants[number.index()].pathless;
        let moves = rename.moves()?;
        let is_affected = |node: &Node| {
            let is_met = |key: &Key, is_directory| match node.name.strip_prefix(key.as_bytes()) {
                Some(rest) if is_directory => rest.starts_with(b"/"),
                rest => rest.is_some_and(<[u8]>::is_empty),
            };
            moves.iter().any(|one| is_met(&one.from, one.is_directory) || is_met(&one.to, one.is_directory))
        };
        if self.entries_where(pathless_dir, is_affected).next().is_some() {
            return Err(Error::new(
                Kind::CrossTenant,
                "cannot rename a directory that holds keys which are reachable only through by-key",
            ));
        }
        Ok(())
    }
}

impl Index {
    /// The bytes of the directories below `top` that cannot be reclaimed now, whatever is evicted: directories in use, and
    /// the ancestors of a pinned or `spared` value or of a directory whose record takes no block. (Such a directory is not
    /// reclaimed to make room.) Returns 0 for a tree that is too large to walk under the lock.
    pub(in crate::store) fn unreclaimable_directory_bytes(
        &self,
        top: NodeId,
        spared: &HashSet<NodeId>,
    ) -> u64 {
        let now = Instant::now();
        let mut kept = HashSet::new();
        // In reverse, each directory comes after its entries.
        for id in self.subtree(top, limits::NODES_VISITED_PER_LOCK).unwrap_or_default().into_iter().rev() {
            let node = self.at(id.slot());
            if node.dir.as_ref().is_some_and(|dir| {
                dir.arrivals > 0 || !dir.is_idle(now) || node.may_be_directory_in_kernel_cache()
            }) {
                kept.insert(id);
            }
            let frees_nothing = node.blocks == 0 && node.dir.as_ref().is_some_and(|dir| dir.recorded);
            if frees_nothing || node.pinned || spared.contains(&id) || kept.contains(&id) {
                kept.insert(self.parent_of(node));
            }
        }
        kept.into_iter().map(|id| self.counted_bytes(id)).sum()
    }

    /// Returns a linked node and all nodes below it. Fails if there are more than `most`.
    pub(in crate::store) fn subtree(&self, id: NodeId, most: usize) -> Result<Vec<NodeId>> {
        self.linked(id)?;
        let mut nodes = Vec::new();
        let mut next = vec![id.slot()];
        while let Some(slot) = next.pop() {
            let children = self.at(slot).dir.as_ref().map(|dir| &dir.children);
            if nodes.len() + next.len() + children.map_or(0, |children| children.len()) > most {
                let why = format!("cannot rename a directory with more than {most} entries below it");
                return Err(Error::new(Kind::Unsupported, why));
            }
            nodes.push(self.id_of(slot));
            next.extend(children.into_iter().flat_map(|children| children.slots()));
        }
        Ok(nodes)
    }

    /// Returns the keys of those `nodes` that are still linked and have a record on disk, which some directories lack.
    pub(in crate::store) fn records_of(&self, nodes: &[NodeId]) -> Result<Vec<(Key, RecordKind)>> {
        let has_record = |node: &Node| node.dir.as_ref().is_none_or(|dir| dir.recorded);
        let recorded = nodes.iter().filter(|id| self.linked(**id).is_ok_and(has_record));
        recorded.map(|id| Ok((self.key_of(id.slot())?, self.at(id.slot()).kind))).collect()
    }

    /// Returns a snapshot of a linked directory, or `None` if it has entries or a value is being published into it.
    pub(in crate::store) fn snapshot_dir_if_empty(
        &self,
        id: NodeId,
    ) -> Result<Option<EmptyDirectorySnapshot>> {
        let node = self.linked(id)?;
        let dir = self.dir(id)?;
        let found = EmptyDirectorySnapshot {
            parent: self.parent_of(node),
            name: node.name.clone(),
            attr: dir.attr,
            blocks: node.blocks,
            recorded: dir.recorded,
        };
        Ok((dir.children.is_empty() && dir.arrivals == 0).then_some(found))
    }

    /// Links an empty directory again after its deletion failed and left its record on disk.
    pub(in crate::store) fn relink_empty_dir(
        &mut self,
        tenant_epoch: &TenantEpoch,
        was: EmptyDirectorySnapshot,
    ) {
        let dir = Directory::recorded(was.attr);
        let again =
            self.add_pending(was.parent, &was.name, tenant_epoch.number, RecordKind::Directory, Some(dir));
        if let Err(e) = self.link(again, was.blocks, Timespec::now()) {
            log::warn!(
                "cannot restore the empty directory {}; it reappears at the next start: {e}",
                was.name.escape_ascii()
            );
        }
    }
}
