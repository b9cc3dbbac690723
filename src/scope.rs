//! The scope, the mode and the generation (sequence number) of a removal, and the tenants that a report covers.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::key::{Epoch, Tenant};

/// The sequence number of a removal request. Global and tenant requests share one sequence, so a global request covers
/// every tenant request with a lower number. Zero comes before the first request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Generation(pub u64);

impl fmt::Display for Generation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A tenant's epoch is the highest generation applied to it.
impl From<Generation> for Epoch {
    fn from(generation: Generation) -> Self {
        Epoch(generation.0)
    }
}

/// The tenants that a reader may learn about.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Audience {
    /// An administrator at the mount's root learns everything.
    Store,
    /// Another user at the mount's root learns about the tenants that this user may enter.
    Tenants(BTreeSet<Tenant>),
    /// The reader of a tenant's own `.fencefs` learns about that tenant.
    Tenant(Tenant),
}

impl Audience {
    /// The tenant whose own `.fencefs` is read.
    pub(crate) fn own_tenant(&self) -> Option<&Tenant> {
        if let Audience::Tenant(own) = self { Some(own) } else { None }
    }

    pub(crate) fn is_store(&self) -> bool {
        *self == Audience::Store
    }

    pub(crate) fn includes(&self, tenant: &Tenant) -> bool {
        match self {
            Audience::Store => true,
            Audience::Tenants(tenants) => tenants.contains(tenant),
            Audience::Tenant(own) => own == tenant,
        }
    }

    /// Whether the reader may learn of a removal with this scope. A global one concerns everybody.
    pub(crate) fn may_see(&self, scope: &Scope) -> bool {
        scope.tenant().is_none_or(|tenant| self.includes(tenant))
    }

    /// Whether the reader may learn what a removal with this scope has deleted, and which file made it fail.
    pub(crate) fn covers(&self, scope: &Scope) -> bool {
        scope.tenant().map_or(self.is_store(), |tenant| self.includes(tenant))
    }
}

/// What a reader is told of a failed removal that also covers other tenants.
pub(crate) const HIDDEN_REMOVAL_ERROR: &str =
    "a removal of all tenants has failed; an administrator can see why";

/// What a removal covers.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Scope {
    /// Every tenant.
    Global,
    /// One tenant.
    Tenant(Tenant),
}

impl Scope {
    /// The word of the control language: `global` or `tenant`.
    pub fn word(&self) -> &'static str {
        match self {
            Scope::Global => "global",
            Scope::Tenant(_) => "tenant",
        }
    }

    /// Parses a scope's [`word`](Self::word) and its tenant's name; `None` if they are not a valid scope.
    pub fn from_words(word: &str, tenant: Option<&str>) -> Option<Scope> {
        match (word, tenant) {
            ("global", None) => Some(Scope::Global),
            ("tenant", Some(name)) => Tenant::new(name.as_bytes()).ok().map(Scope::Tenant),
            _ => None,
        }
    }

    /// Whether everything in `other` is in this scope.
    pub fn includes(&self, other: &Scope) -> bool {
        *self == Scope::Global || self == other
    }

    /// Whether a tenant is in this scope.
    pub fn includes_tenant(&self, tenant: &Tenant) -> bool {
        self.tenant().is_none_or(|own| own == tenant)
    }

    /// The scope's tenant; `None` for the global scope.
    pub fn tenant(&self) -> Option<&Tenant> {
        match self {
            Scope::Global => None,
            Scope::Tenant(tenant) => Some(tenant),
        }
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Scope::Global => f.write_str("global"),
            Scope::Tenant(tenant) => write!(f, "tenant {tenant}"),
        }
    }
}

/// Whether a removal deletes the values' files before it is acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// The bytes are gone before the removal is acknowledged.
    #[default]
    Physical,
    /// The keys are gone before the removal is acknowledged, but their bytes may be deleted later.
    Logical,
}

impl Mode {
    /// The word of the control language: `physical` or `logical`.
    pub fn word(self) -> &'static str {
        match self {
            Mode::Physical => "physical",
            Mode::Logical => "logical",
        }
    }
}
