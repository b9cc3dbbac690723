//! The baseline: a lower bound on the epoch of each tenant name, which replaces the ledger's rows of deleted tenants.
//!
//! When the rows of a deleted tenant are dropped, the baseline's generation rises to that tenant's last removal. It holds for
//! every name, so the epoch does not fall if the name returns. The tenants that stay are *named*: each keeps the
//! baseline that it had. The baseline counts only for the epoch that programs see, and not for the directory on the disk.
//!
//! `control/model/deleted_tenants.rs` checks these rules:
//!
//! 1. A tenant's floor (its last requested removal) goes only if no request is open, and together with a raised baseline.
//! 2. A store deletes its acknowledgement only after the floor, and its marker (its note of the applied removal) only when
//!    it lacks the tenant and the name's baseline has reached the marker.
//! 3. A store that has not noted all requests up to a tenant's baseline is a snapshot. It clears that tenant.
//! 4. A fleet drops nothing while one of its stores runs a release that knows no baseline.
//!
//! The ledger keeps the 32 deleted tenants that were cleared last, and drops the others after every 32nd request. In
//! a fleet, a tenant counts as deleted once no host has it and its removals are complete, and nothing is dropped
//! while a host has lost contact.
//!
//! # Deleted tenants (docs/reference/removals.md)
//!
//! fencefs eventually forgets the [epochs](../removals.md#epochs-and-conditional-writes) of deleted tenants, and keeps
//! only the highest of them.
//! A tenant whose name it does not remember begins at that epoch.
//! The client library drops a put to such a tenant if it first learns that epoch more than a second after the put.
//!
//! In a fleet, that has two more effects:
//!
//! - The epoch of a tenant that is made just then can rise once without a removal.
//!   Its values stay, but a conditional write with the earlier epoch fails.
//! - A store that has missed a forgotten removal clears each of its tenants that the rest of the fleet lacked then.
//!   This happens to an outdated copy, to an original that was cut off while its copy ran, and to a stand-in that
//!   was cut off from etcd.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::key::Tenant;
use crate::scope::Generation;

/// The map key that holds the lowest epoch of all tenants that are not listed by name. No tenant can have this name.
const OTHER_TENANTS_KEY: &str = "*";

/// The lowest epoch that programs can see for each tenant name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "BTreeMap<String, u64>", into = "BTreeMap<String, u64>")]
pub struct Baseline {
    /// The last removal of any deleted tenant that the ledger forgot. Tenants not in `named` have at least this epoch.
    pub(crate) generation: Generation,
    /// The lowest epoch of each tenant that existed when `generation` was raised. Such a tenant keeps its earlier minimum.
    pub(super) named: BTreeMap<Tenant, Generation>,
}

impl Baseline {
    pub(crate) fn lowest_epoch_of(&self, tenant: &Tenant) -> Generation {
        self.named.get(tenant).copied().unwrap_or(self.generation)
    }

    /// Merges two sets of minimum epochs by taking the higher. Names that only `self` lists stay only if it is newer.
    pub(crate) fn merged(&self, other: &Baseline) -> Baseline {
        let own_names = self.named.keys().filter(|_| self.generation > other.generation);
        let mut named = BTreeMap::new();
        for tenant in other.named.keys().chain(own_names) {
            named.insert(tenant.clone(), self.lowest_epoch_of(tenant).max(other.lowest_epoch_of(tenant)));
        }
        Baseline { generation: self.generation.max(other.generation), named }
    }
}

impl From<BTreeMap<String, u64>> for Baseline {
    fn from(rows: BTreeMap<String, u64>) -> Baseline {
        let generation = Generation(rows.get(OTHER_TENANTS_KEY).copied().unwrap_or(0));
        let to_tenant =
            |(name, own): (String, u64)| Some((Tenant::new(name.as_bytes()).ok()?, Generation(own)));
        Baseline { generation, named: rows.into_iter().filter_map(to_tenant).collect() }
    }
}

impl From<Baseline> for BTreeMap<String, u64> {
    fn from(baseline: Baseline) -> Self {
        let named = baseline.named.into_iter().map(|(tenant, own)| (tenant.to_string(), own.0));
        named.chain([(OTHER_TENANTS_KEY.to_owned(), baseline.generation.0)]).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn baseline(text: &str) -> Baseline {
        serde_json::from_str(text).unwrap()
    }

    #[test]
    fn a_merge_lowers_no_name_and_keeps_only_the_later_names() {
        let early = baseline(r#"{"*": 5, "stays": 1, "goes": 2}"#);
        let late = baseline(r#"{"*": 9, "stays": 0, "new": 0}"#);
        assert_eq!(early.merged(&late), baseline(r#"{"*": 9, "stays": 1, "new": 5}"#));
        assert_eq!(late.merged(&early), baseline(r#"{"*": 9, "stays": 1, "new": 5, "goes": 9}"#));
        assert_eq!(late.merged(&Baseline::default()), late);
        assert_eq!(baseline(&serde_json::to_string(&late).unwrap()), late);
    }
}
