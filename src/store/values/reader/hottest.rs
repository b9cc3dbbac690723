//! Lists and opens values, starting with those that would be evicted last, without changing the eviction order.

use super::ValueReader;
use crate::error::Result;
use crate::key::RecordKind;
use crate::store::base::index::{Index, NodeId, ROOT};
use crate::store::records::open::OpenValue;

impl Index {
    fn is_value_below(&self, id: NodeId, dir: NodeId) -> bool {
        let parent =
            |id: &NodeId| self.linked(*id).ok().filter(|_| *id != ROOT).map(|node| self.parent_of(node));
        // Also match by tenant: a key that is no valid path belongs to its tenant, but its node is not below the tenant's
        // directory node.
        let is_below = || {
            self.tenant_of(id).is_ok_and(|tenant| dir == ROOT || dir == tenant.node)
                || std::iter::successors(Some(id), parent).any(|above| above == dir)
        };
        self.linked(id).is_ok_and(|node| node.kind == RecordKind::File) && is_below()
    }
}

impl ValueReader {
    /// Lists all values below the directory `at`, starting with the one that would be evicted last. If `at` is a
    /// value, lists only that value.
    pub(crate) fn values_hottest_first(&self, at: NodeId) -> Vec<NodeId> {
        if !self.base.node(at).is_directory {
            return vec![at];
        }
        let below = |index: &Index, id, _| index.is_value_below(id, at).then_some(id);
        let mut values: Vec<NodeId> = self.base.index.map_keys_in_eviction_order(below).collect();
        values.reverse();
        values
    }

    /// Opens a value without counting a hit or a use. `None` if it is gone.
    pub(crate) fn open_uncounted(&self, id: NodeId) -> Result<Option<OpenValue>> {
        if self.tree.is_hidden_by_removal(id) {
            return Ok(None);
        }
        let Some(locked) = self.records.lock_key(id)? else { return Ok(None) };
        self.records.open_value_of_locked_key(&locked)
    }
}
