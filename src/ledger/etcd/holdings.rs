//! Each store tells the fleet its tenants and its undeleted files, so that every host gives the same answer to a removal.
//! Daemons up to 0.6.0 neither write nor read these keys.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_64;

use super::watermarks::not_a_member_error;
use super::wire::{EtcdTransactionOp, Range, RangeResponse};
use super::{EtcdLedger, keys, rows};
use crate::config::limits;
use crate::error::Result;
use crate::key::Tenant;
use crate::ledger::fleet::UndeletedStoreFiles;
use crate::ledger::row;
use crate::scope::Generation;

/// The last word of the etcd value that vouches for a store's tenant list, if the daemon has stopped and the list is final.
const STOPPED_DAEMON_SUFFIX: &str = "final";

/// Whether a store's list of tenants can still change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TenantListStage {
    Running,
    /// The daemon stops.
    Final,
}

/// The value of `has/{id}/g`, which vouches for a store's list of tenants in etcd: the generation of the last `fencefs
/// bump`, a digest of the tenants, and whether the daemon still runs.
fn tenant_list_stamp(bumped: Generation, tenants: &BTreeSet<Tenant>, stage: TenantListStage) -> String {
    let names: Vec<&str> = tenants.iter().map(Tenant::as_str).collect();
    let digest = xxh3_64(names.join("/").as_bytes());
    let suffix = if stage == TenantListStage::Final { STOPPED_DAEMON_SUFFIX } else { "running" };
    format!("{bumped} {digest:016x} {suffix}")
}

/// Whether a member's list of tenants in etcd can be relied on. A member that has lost contact may have made tenants since,
/// and a list from before a `fencefs bump` may come from a backup. A daemon of 0.7.0 writes no `stamp` for its list.
fn is_tenant_list_current(stamp: Option<&str>, has_session: bool, bumped: Generation) -> bool {
    match stamp {
        Some(stamp) => {
            stamp.starts_with(&format!("{bumped} "))
                && (has_session || stamp.ends_with(STOPPED_DAEMON_SUFFIX))
        }
        None => has_session && bumped == Generation(0),
    }
}

fn first_value_as_utf8(found: &RangeResponse) -> Option<&str> {
    std::str::from_utf8(&found.first_entry()?.value.0).ok()
}

impl EtcdLedger {
    /// Records which tenants the daemon's store has. If they are the same as last time, it compares them with etcd
    /// only as often as it renews its lease.
    pub(crate) fn record_tenants(
        &self,
        storage: Uuid,
        tenants: BTreeSet<Tenant>,
        stage: TenantListStage,
    ) -> Result<()> {
        let mut last = self.recorded_tenants.lock();
        let is_known = |(of, recorded, at): &(Uuid, _, Instant)| {
            *of == storage && tenants == *recorded && at.elapsed() < self.intervals_without_jitter().renew
        };
        if stage == TenantListStage::Final {
            self.client.fail_if_known_unreachable()?;
        } else if last.as_ref().is_some_and(is_known) {
            return Ok(());
        }
        *last = None;
        let key = self.keys.tenant_list_stamp_key(storage);
        let [found, bump] = self.read_keys([&key, &self.keys.last_generation_bump_key()])?;
        let wanted = tenant_list_stamp(rows::parse_bump_generation(&bump)?, &tenants, stage);
        if first_value_as_utf8(&found) != Some(&wanted) {
            self.write_tenants(storage, &tenants, EtcdTransactionOp::put(&key, wanted))?;
        }
        *last = Some((storage, tenants, Instant::now()));
        Ok(())
    }

    /// Makes etcd's list equal to `tenants`, then writes `stamp` to mark it valid. Between transactions it is invalid.
    fn write_tenants(
        &self,
        storage: Uuid,
        tenants: &BTreeSet<Tenant>,
        stamp: EtcdTransactionOp,
    ) -> Result<()> {
        let record = |tenant: &Tenant| match self.keys.storage_has_tenant_key(storage, tenant) {
            key if tenants.contains(tenant) => EtcdTransactionOp::put(&key, ""),
            key => EtcdTransactionOp::delete(&key),
        };
        let mut change: Vec<EtcdTransactionOp> =
            tenants.symmetric_difference(&self.tenants_of(storage)?).map(record).collect();
        if change.len() >= limits::ETCD_MARKS_AT_ONCE {
            change.insert(0, EtcdTransactionOp::put(&self.keys.tenant_list_stamp_key(storage), ""));
        }
        change.push(stamp);
        change
            .chunks(limits::ETCD_MARKS_AT_ONCE)
            .try_for_each(|part| self.commit_if_still_registered(storage, part.to_vec()))
    }

    fn tenants_of(&self, storage: Uuid) -> Result<BTreeSet<Tenant>> {
        let kind = format!("has/{storage}");
        let [found] = self.read_paged([&kind])?;
        let names = found.kvs.iter().filter_map(|entry| self.keys.strip_prefix_and_kind(&kind, &entry.key.0));
        Ok(names.filter_map(|name| keys::parse_removal_scope(name)?.tenant().cloned()).collect())
    }

    /// Whether another member than `own` has a tenant, or may have it without etcd's knowledge.
    pub(crate) fn may_another_member_have_tenant(&self, own: Uuid, tenant: &Tenant) -> Result<bool> {
        let [members] = self.read_paged(["storage"])?;
        let others: Vec<Uuid> = members
            .kvs
            .iter()
            .filter_map(|entry| self.storage_in_key("storage", entry))
            .filter(|id| *id != own)
            .collect();
        let [bump] = self.read_keys([&self.keys.last_generation_bump_key()])?;
        let bumped = rows::parse_bump_generation(&bump)?;
        let keys_of = |id: &Uuid| {
            [
                self.keys.storage_has_tenant_key(*id, tenant),
                self.keys.tenant_list_stamp_key(*id),
                self.keys.session(*id),
            ]
        };
        for part in others.chunks(limits::ETCD_QUESTIONS / 3) {
            let found = self.read_all(part.iter().flat_map(keys_of).map(|key| Range::one(&key)).collect())?;
            for [has, stamp, session] in found.as_chunks().0 {
                if has.first_entry().is_some()
                    || !is_tenant_list_current(
                        first_value_as_utf8(stamp),
                        session.first_entry().is_some(),
                        bumped,
                    )
                {
                    return Ok(true);
                }
            }
        }
        // Test that etcd takes writes. While it does not, as when it is full, the other hosts cannot record new tenants.
        if !others.is_empty() {
            self.commit_if_still_registered(own, vec![self.heartbeat_put_op(own)])?;
        }
        Ok(false)
    }

    /// The tenants of all the stores in `members`. `None` if any store may have tenants that etcd does not list.
    pub(super) fn tenants_of_all_fleet_members(&self, members: &[Uuid]) -> Result<Option<BTreeSet<Tenant>>> {
        let [bump] = self.read_keys([&self.keys.last_generation_bump_key()])?;
        let bumped = rows::parse_bump_generation(&bump)?;
        let keys_of = |id: &Uuid| [self.keys.tenant_list_stamp_key(*id), self.keys.session(*id)];
        for part in members.chunks(limits::ETCD_QUESTIONS / 2) {
            let found = self.read_all(part.iter().flat_map(keys_of).map(|key| Range::one(&key)).collect())?;
            for [stamp, session] in found.as_chunks().0 {
                if !is_tenant_list_current(
                    first_value_as_utf8(stamp),
                    session.first_entry().is_some(),
                    bumped,
                ) {
                    return Ok(None);
                }
            }
        }
        let [lists] = self.read_paged(["has"])?;
        let to_tenant = |rest: &str| keys::parse_removal_scope(rest.split_once('/')?.1)?.tenant().cloned();
        Ok(Some(
            lists
                .kvs
                .iter()
                .filter_map(|entry| to_tenant(self.keys.strip_prefix_and_kind("has", &entry.key.0)?))
                .collect(),
        ))
    }

    /// Tells the fleet which files the removals have left in the daemon's store. It is called before each acknowledgement.
    pub(crate) fn record_undeleted_files(&self, storage: Uuid, left: UndeletedStoreFiles) -> Result<()> {
        let key = self.keys.undeleted_files_key(storage);
        let has_any = !left.quarantined.is_empty() || left.attached > Some(0);
        let text =
            has_any.then(|| row::to_text(&UndeletedStoreFiles { host: Some(self.host.clone()), ..left }));
        let [found] = self.read_keys([&key])?;
        if found.first_entry().map(|entry| &entry.value.0[..]) == text.as_ref().map(String::as_bytes) {
            return Ok(());
        }
        self.commit_if_still_registered(
            storage,
            vec![
                text.map_or_else(
                    || EtcdTransactionOp::delete(&key),
                    |text| EtcdTransactionOp::put(&key, text),
                ),
            ],
        )
    }

    /// The files that removals have left, for each store that has any.
    pub(crate) fn undeleted_files_by_store(&self) -> Result<BTreeMap<Uuid, UndeletedStoreFiles>> {
        let [found] = self.read_paged(["left"])?;
        let named = found.kvs.iter().filter_map(|entry| Some((self.storage_in_key("left", entry)?, entry)));
        named.map(|(storage, entry)| Ok((storage, rows::parse_row(entry)?))).collect()
    }

    fn commit_if_still_registered(&self, storage: Uuid, change: Vec<EtcdTransactionOp>) -> Result<()> {
        let token = self.own_registration_token(storage).ok_or_else(|| not_a_member_error(storage))?;
        self.commit_if_token_matches(storage, token, change)?
            .then_some(())
            .ok_or_else(|| not_a_member_error(storage))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_is_current_if_it_follows_the_last_bump_and_cannot_have_changed_unseen() {
        let [running, stopped] = [TenantListStage::Running, TenantListStage::Final]
            .map(|stage| tenant_list_stamp(Generation(70), &BTreeSet::new(), stage));
        assert!(is_tenant_list_current(Some(&running), true, Generation(70)));
        assert!(is_tenant_list_current(Some(&stopped), false, Generation(70)));
        assert!(!is_tenant_list_current(Some(&running), false, Generation(70)));
        assert!(!is_tenant_list_current(Some(&stopped), false, Generation(7)));
        assert!(!is_tenant_list_current(Some(""), true, Generation(0)));
        assert!(is_tenant_list_current(None, true, Generation(0)));
        assert!(!is_tenant_list_current(None, true, Generation(70)));
    }
}
