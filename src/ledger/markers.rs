//! The highest generation of each scope, as used for a storage's markers and for its watermarks.

use std::collections::BTreeMap;

use crate::key::{Epoch, Tenant};
use crate::scope::{Generation, Scope};

/// The highest generation applied, globally and per tenant. [`super::StorageFile`] keeps a storage's markers on disk.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Applied {
    /// Highest global generation.
    pub global: Generation,
    /// Highest generation of each tenant's own requests.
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

    /// Whether a request has been applied. Only the global marker covers a global request. A tenant's request is covered by
    /// the tenant's marker or by the global one.
    pub fn covers(&self, scope: &Scope, generation: Generation) -> bool {
        generation <= self.of(scope).max(self.global)
    }

    /// Each scope that has a marker, in the order of the generations.
    pub(crate) fn scopes(&self) -> Vec<(Scope, Generation)> {
        let tenants =
            self.tenants.iter().map(|(tenant, generation)| (Scope::Tenant(tenant.clone()), *generation));
        let mut scopes: Vec<_> = tenants.chain([(Scope::Global, self.global)]).collect();
        scopes.retain(|(_, generation)| *generation > Generation(0));
        scopes.sort_by_key(|(_, generation)| *generation);
        scopes
    }

    /// Raises the marker of `scope` to `generation`. A marker never falls.
    pub fn advance(&mut self, scope: &Scope, generation: Generation) {
        let marker = match scope {
            Scope::Global => &mut self.global,
            Scope::Tenant(tenant) => self.tenants.entry(tenant.clone()).or_default(),
        };
        *marker = generation.max(*marker);
    }
}
