//! Deletes the etcd keys of tenants that no store of a fleet has any more. `ledger/baseline.rs` has the rules.
//!
//! One host deletes the `floor` keys, which hold those tenants' last removals. Then each host deletes its acknowledgements.
//! Every change compares the key `baseline/g`, which each drop rewrites, so of two hosts that drop at once, one stops.

use std::collections::{BTreeMap, BTreeSet};

use uuid::Uuid;

use super::rows::{self, BaselineRow, StorageRow};
use super::wire::{Compare, EtcdTransactionOp, KeyValue, Range, RangeResponse};
use super::{EtcdLedger, keys};
use crate::config::limits;
use crate::error::Result;
use crate::key::Tenant;
use crate::ledger::baseline::Baseline;
use crate::ledger::row;
use crate::scope::{Generation, Scope};

/// The most tenants that one transaction drops. Each takes two operations, and the baseline takes one more.
const TENANTS_DROPPED_PER_TXN: usize = limits::ETCD_MARKS_AT_ONCE / 2;

/// A deleted tenant whose keys in etcd are to be dropped.
struct DeletedTenant<'a> {
    /// The generation of the tenant's last removal, or 0 if etcd has only a `baseline` key for it, and no removal.
    latest: Generation,
    scope: Scope,
    floor: Option<&'a KeyValue>,
}

impl EtcdLedger {
    /// Builds each tenant name's lowest epoch from one etcd read. It is 0 for a tenant that still has a key in `floors`.
    pub(super) fn parse_epoch_baseline(
        &self,
        floors: &RangeResponse,
        baselines: &RangeResponse,
    ) -> Result<Baseline> {
        let mut baseline = Baseline::default();
        for entry in &baselines.kvs {
            match self.parse_key("baseline", entry, keys::parse_removal_scope) {
                Some(Scope::Global) => {
                    baseline.generation = rows::parse_row::<BaselineRow>(entry)?.generation
                }
                Some(Scope::Tenant(tenant)) => drop(baseline.named.insert(tenant, rows::parse_row(entry)?)),
                None => {}
            }
        }
        baseline.named.extend(
            self.entries_by_tenant("floor", floors).into_keys().map(|tenant| (tenant, Generation(0))),
        );
        Ok(baseline)
    }

    /// Drops the etcd keys of all deleted tenants but the latest ones. Stops early once `goes_on` returns `false`.
    pub(crate) fn drop_deleted_tenants(&self, goes_on: &dyn Fn() -> bool) -> Result<()> {
        let key = self.keys.lowest_epoch_key(&Scope::Global);
        let [floors, baselines, open, current] = self.read([
            self.keys.range_of_kind("floor"),
            self.keys.range_of_kind("baseline"),
            self.keys.range_of_kind("open"),
            Range::one(&key),
        ])?;
        let floors = self.entries_by_tenant("floor", &floors);
        if floors.len() <= limits::KEPT_DELETED_TENANTS {
            return Ok(());
        }
        let Some(mut in_use) = self.tenants_in_use_if_all_known()? else { return Ok(()) };
        for entry in &open.kvs {
            in_use
                .extend(self.parse_incomplete_request(entry)?.and_then(|(_, scope)| scope.tenant().cloned()));
        }
        let named = self.entries_by_tenant("baseline", &baselines);
        let deleted = choose_tenants_to_drop(&floors, &named, &in_use)?;
        if deleted.is_empty() {
            return Ok(());
        }
        let mut generation =
            rows::parse_epoch_baseline_row(&current)?.map(|row| row.generation).unwrap_or_default();
        let mut unchanged = Compare::unchanged_since_read(&key, &current);
        in_use.retain(|tenant| !floors.contains_key(tenant) && !named.contains_key(tenant));
        let name = |tenant| {
            EtcdTransactionOp::put(
                &self.keys.lowest_epoch_key(&Scope::Tenant(tenant)),
                row::to_text(&generation),
            )
        };
        for part in Vec::from_iter(in_use.into_iter().map(name)).chunks(limits::ETCD_MARKS_AT_ONCE) {
            if !self.commit_if_unchanged(unchanged.clone(), part.to_vec())? {
                return Ok(());
            }
        }
        for part in deleted.chunks(TENANTS_DROPPED_PER_TXN).take_while(|_| goes_on()) {
            let mut change = Vec::new();
            for DeletedTenant { latest, scope, floor } in part {
                generation = generation.max(*latest);
                let revision = floor.map(|entry| entry.mod_revision).unwrap_or_default();
                unchanged.push(Compare::has_mod_revision(
                    &self.keys.key_of_highest_removal_generation(scope),
                    revision,
                ));
                change.push(EtcdTransactionOp::delete(&self.keys.key_of_highest_removal_generation(scope)));
                change.push(EtcdTransactionOp::delete(&self.keys.lowest_epoch_key(scope)));
            }
            let text = row::to_text(&BaselineRow { generation, mark: Uuid::new_v4() });
            change.push(EtcdTransactionOp::put(&key, text.as_str()));
            if !self.commit_if_unchanged(unchanged, change)? {
                break;
            }
            unchanged = vec![Compare::has_value(&key, &text)];
        }
        Ok(())
    }

    /// Every tenant of the fleet. `None` if they are not all known, or a member's release is too old for dropping tenants.
    fn tenants_in_use_if_all_known(&self) -> Result<Option<BTreeSet<Tenant>>> {
        let [storages] = self.read_paged(["storage"])?;
        let mut members = Vec::new();
        for entry in &storages.kvs {
            let Some(storage) = self.storage_in_key("storage", entry) else { continue };
            if !rows::parse_row::<StorageRow>(entry)?.follows_baseline {
                return Ok(None);
            }
            members.push(storage);
        }
        self.tenants_of_all_fleet_members(&members)
    }

    /// Deletes a store's acknowledgements for tenants that etcd has dropped. Stops early once `goes_on` returns `false`.
    pub(crate) fn drop_acks_of_dropped_tenants(
        &self,
        storage: Uuid,
        goes_on: &dyn Fn() -> bool,
    ) -> Result<()> {
        let [floors, acks] = self.read([self.keys.range_of_kind("floor"), self.keys.acks_of(storage)])?;
        let floors = self.entries_by_tenant("floor", &floors);
        let mut unused = Vec::from_iter(self.entries_by_tenant(&format!("ack/{storage}"), &acks));
        unused.retain(|(tenant, _)| !floors.contains_key(tenant));
        for part in unused.chunks(limits::ETCD_MARKS_AT_ONCE).take_while(|_| goes_on()) {
            let mut compare =
                vec![Compare::has_mod_revision(&self.keys.retired_storage_key(storage), super::Int(0))];
            // A poll reads the acknowledgements again only if the heartbeat key `seen` has changed.
            let mut change = vec![self.heartbeat_put_op(storage)];
            for (tenant, entry) in part {
                let key = self.keys.acknowledgement_key(storage, &Scope::Tenant(tenant.clone()));
                compare.push(Compare::has_mod_revision(&key, entry.mod_revision));
                change.push(EtcdTransactionOp::delete(&key));
            }
            self.commit_if_unchanged(compare, change)?;
        }
        Ok(())
    }

    /// Maps each tenant to its key of this kind in `found`. The key of the global scope is left out.
    fn entries_by_tenant<'a>(&self, kind: &str, found: &'a RangeResponse) -> BTreeMap<Tenant, &'a KeyValue> {
        let tenant_of = |entry| self.parse_key(kind, entry, keys::parse_removal_scope)?.tenant().cloned();
        found.kvs.iter().filter_map(|entry| Some((tenant_of(entry)?, entry))).collect()
    }
}

/// The deleted tenants whose keys are to be dropped, oldest first. It is empty unless one of them has had a removal.
fn choose_tenants_to_drop<'a>(
    floors: &BTreeMap<Tenant, &'a KeyValue>,
    named: &BTreeMap<Tenant, &KeyValue>,
    in_use: &BTreeSet<Tenant>,
) -> Result<Vec<DeletedTenant<'a>>> {
    let mut deleted = Vec::new();
    for (tenant, entry) in floors.iter().filter(|(tenant, _)| !in_use.contains(tenant)) {
        let latest = rows::parse_highest_requested(entry)?.0.highest();
        deleted.push(DeletedTenant { latest, scope: Scope::Tenant(tenant.clone()), floor: Some(*entry) });
    }
    deleted.sort_by_key(|tenant| tenant.latest);
    deleted.truncate(deleted.len().saturating_sub(limits::KEPT_DELETED_TENANTS));
    if deleted.is_empty() {
        return Ok(deleted);
    }
    for tenant in named.keys().filter(|tenant| !in_use.contains(tenant) && !floors.contains_key(tenant)) {
        deleted.push(DeletedTenant {
            latest: Generation(0),
            scope: Scope::Tenant(tenant.clone()),
            floor: None,
        });
    }
    Ok(deleted)
}
