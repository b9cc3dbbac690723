//! The highest generation of each scope, as used for the removals that a store has applied or has acknowledged.

use std::collections::BTreeMap;

use crate::key::{Epoch, Tenant};
use crate::scope::{Generation, Scope};

/// The generation of the last removal that was applied, globally and per tenant. [`super::StorageFile`] keeps it on disk.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Applied {
    /// The highest generation among the removals of all tenants at once.
    pub global: Generation,
    /// For each tenant, the highest generation among the removals of that tenant alone.
    pub tenants: BTreeMap<Tenant, Generation>,
}

impl Applied {
    /// The highest generation that covers a tenant: its epoch.
    pub fn epoch_of(&self, tenant: &Tenant) -> Epoch {
        self.tenants.get(tenant).copied().unwrap_or_default().max(self.global).into()
    }

    /// The highest generation of exactly this scope.
    pub fn of(&self, scope: &Scope) -> Generation {
        match scope {
            Scope::Global => self.global,
            Scope::Tenant(tenant) => self.tenants.get(tenant).copied().unwrap_or_default(),
        }
    }

    /// Whether a request has been applied. A global request needs a global removal of at least its generation. For a
    /// tenant's request, such a removal of that tenant is enough too.
    pub fn covers(&self, scope: &Scope, generation: Generation) -> bool {
        generation <= self.of(scope).max(self.global)
    }

    /// Each scope that has had a removal, with its highest generation, in the order of the generations.
    pub(crate) fn generations_by_scope(&self) -> Vec<(Scope, Generation)> {
        let tenants =
            self.tenants.iter().map(|(tenant, generation)| (Scope::Tenant(tenant.clone()), *generation));
        let mut scopes: Vec<_> = tenants.chain([(Scope::Global, self.global)]).collect();
        scopes.retain(|(_, generation)| *generation > Generation(0));
        scopes.sort_by_key(|(_, generation)| *generation);
        scopes
    }

    /// Raises the highest generation of `scope` to `generation`. It never falls.
    pub fn advance(&mut self, scope: &Scope, generation: Generation) {
        let marker = match scope {
            Scope::Global => &mut self.global,
            Scope::Tenant(tenant) => self.tenants.entry(tenant.clone()).or_default(),
        };
        *marker = generation.max(*marker);
    }
}
