//! The table of nodes, and the *audit*, which recomputes the index's totals from the nodes while they keep changing.
//!
//! An audit visits the slots in batches. If a node that it has counted is about to change, the table takes the node out of
//! the sums, and the next batch counts it again. So the final sums are exact as of the last batch, and are independent of
//! the running totals that they are compared with.

use std::hint::black_box;
use std::iter::successors;
use std::ops::{Index, IndexMut, Range};

use hashbrown::{HashMap, HashSet};

use super::node::{Node, NodeState, ROOT_SLOT, Source};
use super::tenant_entry::Usage;
use crate::key::TenantNumber;
use crate::store::base::policy::Slot;
use crate::tables::ChunkedVec;

/// A tenant's totals, recomputed from its nodes.
#[derive(Default, Clone, Copy)]
pub(super) struct TenantSums {
    pub(super) usage: Usage,
    pub(super) keys_with_bytes: u64,
    pub(super) pinned_bytes: u64,
}

/// Totals over the linked nodes below the root.
#[derive(Default)]
pub(in crate::store) struct RecomputedTotals {
    pub(super) tenants: HashMap<TenantNumber, TenantSums>,
    /// The usage of the values that are served from the attached legacy directory.
    pub(super) served: Usage,
    /// The number of nodes that should be in the index's table of names.
    pub(super) named: u64,
    /// The number of nodes below tenants' directories. It must equal `listed`, the number of entries in all directories.
    pub(super) in_directories: u64,
    pub(super) listed: u64,
    /// The number of directories below tenants. It must equal `subdirectories`, the sum of the `subdirs` counts.
    pub(super) directories: u64,
    pub(super) subdirectories: u64,
    pub(super) empty_directories: u64,
    pub(super) directory_bytes: u64,
}

impl RecomputedTotals {
    pub(super) fn add(&mut self, node: &Node) {
        self.add_or_subtract_node(node, |sum, n| *sum += n);
    }

    fn subtract(&mut self, node: &Node) {
        self.add_or_subtract_node(node, |sum, n| *sum -= n);
    }

    fn add_or_subtract_node(&mut self, node: &Node, count: impl Fn(&mut u64, u64)) {
        if node.state != NodeState::Linked {
            return;
        }
        let bytes = node.bytes();
        let is_below_tenant = node.parent != ROOT_SLOT;
        let tenant = self.tenants.entry(node.tenant).or_default();
        count(&mut tenant.usage.bytes, bytes);
        count(&mut tenant.usage.keys, node.dir.is_none().into());
        count(&mut tenant.keys_with_bytes, (node.dir.is_none() && bytes > 0).into());
        count(&mut tenant.pinned_bytes, if node.pinned { bytes } else { 0 });
        if node.content.source == Source::Attached {
            count(&mut self.served.bytes, bytes);
            count(&mut self.served.keys, 1);
        }
        // A tenant's directory for the keys that no path can name has no name itself, so it is not in the table of names.
        count(&mut self.named, (is_below_tenant || !node.name.is_empty()).into());
        count(&mut self.in_directories, is_below_tenant.into());
        let Some(dir) = &node.dir else { return };
        count(&mut self.listed, dir.children.len() as u64);
        count(&mut self.subdirectories, dir.subdirs.into());
        if is_below_tenant {
            count(&mut self.directories, 1);
            count(&mut self.empty_directories, dir.children.is_empty().into());
            count(&mut self.directory_bytes, bytes);
        }
    }
}

/// The state of an audit, which recomputes the index's totals from its nodes in batches.
struct TotalsAuditProgress {
    sums: RecomputedTotals,
    /// The slots that were visited.
    visited: Range<usize>,
    /// The visited slots that are not in `sums`, because they have changed since the last batch.
    changed: HashSet<usize>,
}

/// The nodes, by slot.
#[derive(Default)]
pub(in crate::store) struct NodeTable {
    slots: ChunkedVec<Node>,
    audit: Option<Box<TotalsAuditProgress>>,
}

tables!(NodeTable { slots } except { audit });

impl NodeTable {
    pub(in crate::store) fn len(&self) -> usize {
        self.slots.len()
    }

    #[inline]
    pub(in crate::store) fn get(&self, slot: usize) -> Option<&Node> {
        self.slots.get(slot)
    }

    pub(super) fn push(&mut self, node: Node) {
        self.slots.push(node);
    }

    /// Adds nodes in the next slots. Must not be called while an audit is recomputing the totals.
    pub(super) fn append(&mut self, nodes: Vec<Node>) {
        self.slots.append(nodes);
    }

    /// Drops the node in the last slot. Must not be called while an audit is recomputing the totals.
    pub(super) fn pop(&mut self) {
        self.slots.pop();
    }

    /// Prefetches nodes and their names into the processor's cache. The cache misses of these loops overlap, whereas work
    /// on one node after another would wait for each miss in turn.
    pub(in crate::store) fn prefetch_into_cpu_cache(&self, slots: impl Iterator<Item = Slot> + Clone) {
        let nodes = slots.filter_map(|slot| self.get(slot as usize));
        let fields = |node: &Node| node.blocks ^ node.name.len() as u64 ^ u64::from(node.pinned);
        black_box(nodes.clone().fold(0, |sum, node| sum ^ fields(node)));
        let ends = |node: &Node| node.name.first().unwrap_or(&0) ^ node.name.last().unwrap_or(&0);
        black_box(nodes.fold(0, |sum, node| sum ^ ends(node)));
    }

    /// A node's directory and name, by which the table of names finds it.
    #[inline]
    pub(super) fn parent_and_name_of(&self, slot: Slot) -> (Slot, &[u8]) {
        let node = &self[slot as usize];
        (node.parent, &node.name)
    }

    /// A node and its ancestors below its tenant's directory.
    pub(super) fn path_upwards(&self, slot: Slot) -> impl Iterator<Item = &Node> + Clone {
        let parent = |node: &&Node| Some(&self[node.parent as usize]);
        successors(Some(&self[slot as usize]), parent).take_while(|node| node.parent != ROOT_SLOT)
    }

    /// Replaces the content of `key` by a node's path below its tenant's directory.
    pub(in crate::store) fn write_key_into(&self, slot: Slot, key: &mut Vec<u8>) {
        let path = self.path_upwards(slot);
        let mut end = path.clone().map(|node| node.name.len() + 1).sum::<usize>().saturating_sub(1);
        key.clear();
        key.resize(end, b'/');
        for node in path {
            let start = end - node.name.len();
            key[start..end].copy_from_slice(&node.name);
            end = start.saturating_sub(1);
        }
    }

    /// Adds up to `most` more slots to the recomputed totals. Returns those slots, and the totals if they are complete.
    pub(in crate::store) fn recompute_totals_step(
        &mut self,
        most: usize,
    ) -> (Range<Slot>, Option<RecomputedTotals>) {
        let first = ROOT_SLOT as usize + 1;
        let begin = || {
            Box::new(TotalsAuditProgress {
                sums: RecomputedTotals::default(),
                visited: first..first,
                changed: HashSet::new(),
            })
        };
        let mut audit = self.audit.take().unwrap_or_else(begin);
        let batch = audit.visited.end..self.len().min(audit.visited.end + most);
        audit.changed.drain().chain(batch.clone()).for_each(|slot| audit.sums.add(&self.slots[slot]));
        audit.visited.end = batch.end;
        let slots = batch.start as Slot..batch.end as Slot;
        if batch.end == self.len() {
            return (slots, Some(audit.sums));
        }
        self.audit = Some(audit);
        (slots, None)
    }
}

impl Index<usize> for NodeTable {
    type Output = Node;

    #[inline]
    fn index(&self, slot: usize) -> &Node {
        &self.slots[slot]
    }
}

impl IndexMut<usize> for NodeTable {
    #[inline]
    fn index_mut(&mut self, slot: usize) -> &mut Node {
        let node = &mut self.slots[slot];
        if let Some(audit) = &mut self.audit
            && audit.visited.contains(&slot)
            && audit.changed.insert(slot)
        {
            audit.sums.subtract(node);
        }
        node
    }
}

impl super::Index {
    /// One step of [`NodeTable::recompute_totals_step`].
    pub(in crate::store) fn audit_step(&mut self, most: usize) -> (Range<Slot>, Option<RecomputedTotals>) {
        self.nodes.recompute_totals_step(most)
    }
}
