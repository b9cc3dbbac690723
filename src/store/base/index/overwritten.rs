//! Tracks nodes that were overwritten while still referenced. On ext4 an overwritten file keeps its inode,
//! but here the key gets a new node, so references to the old node must be redirected.

use std::collections::HashMap;

use super::NodeId;

/// Maps each overwritten node that is still referenced to the node that now has its key.
#[derive(Debug, Default)]
pub(in crate::store) struct OverwrittenNodeRedirects {
    now: HashMap<NodeId, NodeId>,
    /// The reverse of `now`: for each current node, the overwritten nodes that are redirected to it.
    before: HashMap<NodeId, Vec<NodeId>>,
}

tables!(OverwrittenNodeRedirects { now, before });

impl OverwrittenNodeRedirects {
    /// Notes that `new` has replaced `old`. Nodes that were redirected to `old` are now redirected to `new`. If
    /// `is_referred_to` is set, `old` still has references, and is redirected to `new` too.
    pub(in crate::store) fn record_replacement(&mut self, old: NodeId, new: NodeId, is_referred_to: bool) {
        let mut before = self.before.remove(&old).unwrap_or_default();
        before.extend(is_referred_to.then_some(old));
        if !before.is_empty() {
            self.now.extend(before.iter().map(|id| (*id, new)));
            self.before.insert(new, before);
        }
    }

    /// Returns the current replacement of an overwritten node.
    pub(in crate::store) fn replacement_of(&self, old: NodeId) -> Option<NodeId> {
        self.now.get(&old).copied()
    }

    /// Drops the redirection of a node that is no longer referenced.
    pub(in crate::store) fn forget(&mut self, old: NodeId) {
        let Some(now) = self.now.remove(&old) else { return };
        let Some(before) = self.before.get_mut(&now) else { return };
        before.retain(|id| *id != old);
        if before.is_empty() {
            self.before.remove(&now);
        }
    }
}

impl super::Index {
    /// The node that has overwritten `id`, if `id` is still referenced.
    pub(in crate::store) fn replacement_of(&self, id: NodeId) -> Option<NodeId> {
        self.overwritten.replacement_of(id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_leads_to_the_last_that_took_its_place() {
        let [a, b, c, d] = [1, 2, 3, 4].map(NodeId);
        let mut overwritten = OverwrittenNodeRedirects::default();
        overwritten.record_replacement(a, b, true);
        overwritten.record_replacement(b, c, false);
        overwritten.record_replacement(c, d, true);
        assert_eq!([a, b, c, d].map(|id| overwritten.replacement_of(id)), [Some(d), None, Some(d), None]);
        overwritten.forget(a);
        assert_eq!(overwritten.replacement_of(a), None);
        overwritten.forget(c);
        assert!(overwritten.now.is_empty() && overwritten.before.is_empty());
    }
}
