//! Which entries of `Index::tenants` can be reused, so that the table does not grow with tenants that come and go.
//!
//! A tenant that was removed by rmdir keeps its entry and its number while a node or an operation still refers to it.

use std::collections::BTreeSet;
use std::sync::Arc;

use hashbrown::HashMap;

use super::Index;
use super::tenant_entry::{TenantEntry, Usage};
use crate::key::TenantNumber;

/// Tracks which tenant numbers are in use and which can be reused.
#[derive(Debug, Default)]
pub(super) struct TenantNumberAllocator {
    /// How many nodes each tenant has, in any state.
    nodes: HashMap<TenantNumber, u32>,
    /// Removed tenants that may still be referred to.
    removed: Vec<TenantNumber>,
    /// Removed tenants that nothing refers to.
    free: BTreeSet<TenantNumber>,
}

tables!(TenantNumberAllocator { nodes, removed, free });

impl TenantNumberAllocator {
    pub(super) fn count_nodes(&mut self, number: TenantNumber, nodes: u32) {
        *self.nodes.entry(number).or_default() += nodes;
    }

    pub(super) fn uncount_node(&mut self, number: TenantNumber) {
        if let Some(nodes) = self.nodes.get_mut(&number) {
            *nodes -= 1;
            if *nodes == 0 {
                self.nodes.remove(&number);
            }
        }
    }
}

impl Index {
    /// Returns the lowest free tenant number. It stays free until [`Index::add_tenant`].
    pub(in crate::store) fn next_tenant_number(&self) -> TenantNumber {
        self.tenant_numbers.free.first().copied().unwrap_or(TenantNumber(self.tenants.len() as u32))
    }

    /// Adds a tenant under the number in its `TenantEpoch`.
    pub(in crate::store) fn add_tenant(&mut self, entry: TenantEntry) {
        let number = entry.number();
        match self.tenant_numbers.free.remove(&number) {
            true => self.tenants[number.index()] = entry,
            false => self.tenants.push(entry),
        }
    }

    /// Marks a tenant as removed by rmdir.
    pub(in crate::store) fn mark_tenant_removed(&mut self, number: TenantNumber) {
        self.tenants[number.index()].live = false;
        self.tenant_numbers.removed.push(number);
    }

    /// Frees the numbers of removed tenants that nothing refers to any more, and drops the free entries at the table's end.
    pub(in crate::store) fn drop_removed_tenants(&mut self) {
        let TenantNumberAllocator { nodes, removed, .. } = &mut self.tenant_numbers;
        let is_unused = |number: &mut TenantNumber| {
            let TenantEntry { tenant_epoch, usage, reserved_bytes, .. } = &self.tenants[number.index()];
            // Operations in progress and the tenant's earlier epochs each hold a reference to `fence`, so its reference
            // count shows whether any remain.
            let is_referenced =
                Arc::strong_count(tenant_epoch) > 1 || Arc::strong_count(&tenant_epoch.fence) > 1;
            !is_referenced
                && !nodes.contains_key(&*number)
                && *usage == Usage::default()
                && *reserved_bytes == 0
        };
        let unused: Vec<TenantNumber> = removed.extract_if(.., is_unused).collect();
        for number in unused {
            self.forget_tenant(number);
        }
        let free = &mut self.tenant_numbers.free;
        while free.last().is_some_and(|last| last.index() + 1 == self.tenants.len()) {
            free.pop_last();
            self.tenants.pop();
        }
    }

    /// Takes a removed tenant's rows out of every table of the index, and frees its number for a new tenant.
    fn forget_tenant(&mut self, number: TenantNumber) {
        // This call changes no pin. It only forgets which ranges of keys the tenant's searches for a key to evict skip.
        self.order.unpinned(number);
        self.keys_with_bytes.remove(&number);
        self.traffic.forget_tenant(number);
        self.retentions.forget_tenant(number);
        self.attached.forget_tenant(number);
        self.tenant_numbers.free.insert(number);
    }

    /// Counts the tenants that exist or are still referenced.
    #[cfg(test)]
    pub(in crate::store) fn tenants_in_use(&self) -> usize {
        self.tenants.len() - self.tenant_numbers.free.len()
    }
}
