//! The types that describe a store's progress in a ledger, and the members of a fleet.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::markers::Applied;
use super::request::Pending;
use crate::scope::{Generation, Scope};

/// What a store has acknowledged and what it has yet to apply, as the ledger saw it at one moment.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct StorageProgress {
    /// The highest generation that the ledger has assigned.
    pub highest: Generation,
    /// The store's watermarks: the highest generation that it has acknowledged for each scope.
    pub acked: Applied,
    /// The removals that the store has not acknowledged, one per scope, in order of generation.
    pub pending: Vec<Pending>,
    /// The random ID (mark) of each scope's latest request. A restored ledger may reuse a generation, but never a mark.
    pub marks: BTreeMap<Generation, Uuid>,
    /// The ledger's highest generation when the store joined its fleet.
    pub joined_after: Generation,
    /// The highest removal generation of the deleted tenants that the fleet has forgotten. etcd may lack rows up to it.
    pub baseline: Generation,
    /// A random ID that changes whenever the fleet forgets deleted tenants. `None` until it first does.
    pub baseline_mark: Option<Uuid>,
}

/// The number of stores in a fleet, without the retired ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Census {
    /// The stores whose daemon is running.
    pub present: usize,
    /// The stores whose daemon has stopped or lost contact.
    pub absent: usize,
}

/// A store's entry in the status of its fleet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StorageStatus {
    /// The store's identity.
    pub storage: Uuid,
    /// The host from which the store last registered.
    pub host: String,
    /// Whether the store is running, absent or retired.
    pub presence: Presence,
    /// When the store last registered, in milliseconds since 1970.
    pub registered_ms: u64,
    /// When its daemon was last known to be running, in milliseconds since 1970.
    pub last_contact_ms: u64,
    /// The highest generation that the store has acknowledged for each scope.
    pub acked: Applied,
}

/// One row of the list of a fleet's stores.
#[derive(Debug)]
pub(crate) struct FleetMemberStatus {
    pub(crate) status: StorageStatus,
    /// If this store is absent, the store that its host now runs in its place.
    pub(crate) replaced_by: Option<Uuid>,
}

/// The files of a store that no removal deletes, although they may hold values. Hosts exchange this as JSON.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct UndeletedStoreFiles {
    /// The store's host, if this was read from a fleet's ledger.
    pub(crate) host: Option<String>,
    /// How many files the quarantine has from each tenant's directory.
    pub(crate) quarantined: BTreeMap<String, u64>,
    /// If a Mooncake directory is attached to the store, the number of its entries that are not records.
    pub(crate) attached: Option<u64>,
}

impl UndeletedStoreFiles {
    pub(crate) fn quarantined_file_count(&self, scope: &Scope) -> u64 {
        match scope.tenant() {
            Some(tenant) => self.quarantined.get(tenant.as_str()).copied().unwrap_or(0),
            None => self.quarantined.values().copied().fold(0, u64::saturating_add),
        }
    }
}

/// Whether a store of a fleet is running, absent or retired.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Presence {
    /// The store's daemon is running.
    Present,
    /// The daemon has stopped or cannot reach etcd. Requests keep waiting for the store.
    Absent,
    /// An operator has retired the store with `fencefs forget`. No request waits for it.
    Retired,
}

impl Presence {
    /// The word that listings print.
    pub fn as_str(self) -> &'static str {
        match self {
            Presence::Present => "present",
            Presence::Absent => "absent",
            Presence::Retired => "retired",
        }
    }
}
