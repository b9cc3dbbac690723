//! The table of tenants, by number. A number is never reused.
//!
//! A tenant that was removed by rmdir keeps its entry only while a node or an operation still refers to it.

use std::collections::BTreeMap;
use std::sync::Arc;

use hashbrown::HashMap;

use super::tenant_entry::{TenantEntry, Usage};

/// The tenants of an index.
#[derive(Debug, Default)]
pub struct Tenants {
    entries: BTreeMap<usize, TenantEntry>,
    next_number: u32,
    /// How many nodes each tenant has, in any state.
    nodes: HashMap<u32, u32>,
    /// Tenants that are no longer live and still have an entry.
    removed: Vec<u32>,
}

impl Tenants {
    /// The tenant of this number.
    pub fn get(&self, number: usize) -> Option<&TenantEntry> {
        self.entries.get(&number)
    }

    /// The tenant of this number.
    pub fn get_mut(&mut self, number: usize) -> Option<&mut TenantEntry> {
        self.entries.get_mut(&number)
    }

    /// All entries, in order of creation.
    pub fn iter(&self) -> impl Iterator<Item = &TenantEntry> {
        self.entries.values()
    }

    /// The entries, in order of creation.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut TenantEntry> {
        self.entries.values_mut()
    }

    /// The number that the next tenant gets.
    pub(in crate::store) fn next_number(&self) -> u32 {
        self.next_number
    }

    /// Adds a tenant under the next number.
    pub fn push(&mut self, entry: TenantEntry) {
        self.entries.insert(self.next_number as usize, entry);
        self.next_number += 1;
    }

    pub(super) fn count_node(&mut self, number: u32) {
        *self.nodes.entry(number).or_default() += 1;
    }

    pub(super) fn uncount_node(&mut self, number: u32) {
        if let Some(nodes) = self.nodes.get_mut(&number) {
            *nodes -= 1;
            if *nodes == 0 {
                self.nodes.remove(&number);
            }
        }
    }

    /// Marks a tenant as removed by rmdir.
    pub(in crate::store) fn mark_removed(&mut self, number: u32) {
        self[number as usize].live = false;
        self.removed.push(number);
    }

    /// Drops the entries of removed tenants that nothing refers to; their numbers.
    pub(super) fn drop_unused(&mut self) -> Vec<u32> {
        let (entries, nodes) = (&self.entries, &self.nodes);
        let is_unused = |number: &mut u32| {
            let TenantEntry { home, usage, reserved_bytes, .. } = &entries[&(*number as usize)];
            // The homes of earlier epochs, and leases, share the fence.
            let is_held = Arc::strong_count(home) > 1 || Arc::strong_count(&home.fence) > 1;
            !is_held && !nodes.contains_key(&*number) && *usage == Usage::default() && *reserved_bytes == 0
        };
        let unused: Vec<u32> = self.removed.extract_if(.., is_unused).collect();
        for &number in &unused {
            self.entries.remove(&(number as usize));
        }
        unused
    }
}

impl std::ops::Index<usize> for Tenants {
    type Output = TenantEntry;

    fn index(&self, number: usize) -> &TenantEntry {
        self.get(number).expect("a tenant keeps its entry while a node or a home refers to it")
    }
}

impl std::ops::IndexMut<usize> for Tenants {
    fn index_mut(&mut self, number: usize) -> &mut TenantEntry {
        self.get_mut(number).expect("a tenant keeps its entry while a node or a home refers to it")
    }
}
