//! What each store tells the fleet of its contents, so that every host gives the same answer to a removal.
//! Daemons up to 0.6.0 neither write nor read these keys.

use std::collections::{BTreeMap, BTreeSet};

use uuid::Uuid;

use super::watermarks::no_member;
use super::wire::{Op, Range};
use super::{EtcdLedger, keys, rows};
use crate::config::limits;
use crate::error::Result;
use crate::key::Tenant;
use crate::ledger::fleet::Leftovers;
use crate::ledger::row;

impl EtcdLedger {
    /// Records which tenants the daemon's store has. Asks nothing of etcd if they are the same as last time.
    pub(crate) fn record_tenants(&self, storage: Uuid, tenants: BTreeSet<Tenant>) -> Result<()> {
        let mut last = self.recorded_tenants.lock();
        let recorded = match last.take() {
            Some((of, recorded)) if of == storage => recorded,
            _ => self.tenants_of(storage)?,
        };
        let changed: Vec<_> = tenants.symmetric_difference(&recorded).collect();
        let record = |tenant: &&Tenant| match self.keys.has(storage, tenant) {
            key if tenants.contains(tenant) => Op::put(&key, ""),
            key => Op::delete(&key),
        };
        for part in changed.chunks(limits::ETCD_MARKS_AT_ONCE) {
            self.change_own(storage, part.iter().map(record).collect())?;
        }
        *last = Some((storage, tenants));
        Ok(())
    }

    fn tenants_of(&self, storage: Uuid) -> Result<BTreeSet<Tenant>> {
        let kind = format!("has/{storage}");
        let [found] = self.read_parts([&kind])?;
        let names = found.kvs.iter().filter_map(|entry| self.keys.rest(&kind, &entry.key.0));
        Ok(names.filter_map(|name| keys::to_scope(name)?.tenant().cloned()).collect())
    }

    /// Whether another member than `own` has a tenant, even if that member is absent.
    pub(crate) fn has_tenant_elsewhere(&self, own: Uuid, tenant: &Tenant) -> Result<bool> {
        let [members] = self.read_parts(["storage"])?;
        let others =
            members.kvs.iter().filter_map(|entry| self.named("storage", entry)).filter(|id| *id != own);
        let questions: Vec<_> = others.map(|id| Range::one(&self.keys.has(id, tenant))).collect();
        for part in questions.chunks(limits::ETCD_QUESTIONS) {
            if self.read_all(part.to_vec())?.iter().any(|found| found.one().is_some()) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Records what removals have left in the daemon's store. This comes before each acknowledgement.
    pub(crate) fn record_leftovers(&self, storage: Uuid, left: Leftovers) -> Result<()> {
        let key = self.keys.left(storage);
        let has_any = !left.quarantined.is_empty() || left.attached > Some(0);
        let text = has_any.then(|| row::to_text(&Leftovers { host: Some(self.host.clone()), ..left }));
        let [found] = self.read_keys([&key])?;
        if found.one().map(|entry| &entry.value.0[..]) == text.as_ref().map(String::as_bytes) {
            return Ok(());
        }
        self.change_own(storage, vec![text.map_or_else(|| Op::delete(&key), |text| Op::put(&key, text))])
    }

    /// What removals have left, in each store that has anything.
    pub(crate) fn leftovers(&self) -> Result<BTreeMap<Uuid, Leftovers>> {
        let [found] = self.read_parts(["left"])?;
        let named = found.kvs.iter().filter_map(|entry| Some((self.named("left", entry)?, entry)));
        named.map(|(storage, entry)| Ok((storage, rows::record(entry)?))).collect()
    }

    fn change_own(&self, storage: Uuid, change: Vec<Op>) -> Result<()> {
        let token = self.own_token(storage).ok_or_else(|| no_member(storage))?;
        self.change_as(storage, token, change)?.then_some(()).ok_or_else(|| no_member(storage))
    }
}
