//! Lists the stores of a fleet, and finds the absent ones whose host now runs another store in their place.

use std::collections::{BTreeMap, BTreeSet};

use uuid::Uuid;

use super::EtcdLedger;
use super::rows::{self, RetiredRow, StorageRow};
use crate::error::Result;
use crate::ledger::fleet::{FleetMemberStatus, Presence, StorageStatus};
use crate::ledger::local::now_ms;
use crate::ledger::markers::Applied;

impl EtcdLedger {
    /// Every current or retired store of the fleet, with the highest generation that it has acknowledged for each scope.
    pub(crate) fn list_stores_with_acks(&self) -> Result<Vec<FleetMemberStatus>> {
        let mut roster = self.list_stores()?;
        let [acked] = self.read_paged(["ack"])?;
        let mut acked = self.parse_acknowledged_generations(&acked)?;
        for entry in &mut roster {
            entry.status.acked = acked.remove(&entry.status.storage).unwrap_or_default();
        }
        Ok(roster)
    }

    /// Lists the fleet's current and retired stores. Each `acked` is left empty, to avoid reading one etcd key per tenant.
    pub(crate) fn list_stores(&self) -> Result<Vec<FleetMemberStatus>> {
        let [storages, retired, sessions, seen] =
            self.read_paged(["storage", "retired", "session", "seen"])?;
        let now_ms = now_ms();
        let here: BTreeSet<Uuid> =
            sessions.kvs.iter().filter_map(|entry| self.storage_in_key("session", entry)).collect();
        let mut last = BTreeMap::new();
        for entry in &seen.kvs {
            if let Some(storage) = self.storage_in_key("seen", entry) {
                last.insert(storage, rows::parse_timestamp_ms(entry)?);
            }
        }
        let mut members = Vec::new();
        for entry in &storages.kvs {
            if let Some(storage) = self.storage_in_key("storage", entry) {
                members.push((storage, rows::parse_row::<StorageRow>(entry)?));
            }
        }
        let mut running_on = BTreeMap::<&str, Vec<(Uuid, &StorageRow)>>::new();
        for (storage, row) in members.iter().filter(|(storage, _)| here.contains(storage)) {
            running_on.entry(&row.host).or_default().push((*storage, row));
        }
        let mut roster = Vec::new();
        for (storage, row) in &members {
            let is_here = here.contains(storage);
            // Prefer the heartbeat even if it is earlier: a clock that was ahead at registration would hide an absence.
            let seen_ms = last.remove(storage).unwrap_or(row.registered_ms);
            let status = StorageStatus {
                storage: *storage,
                host: row.host.clone(),
                presence: if is_here { Presence::Present } else { Presence::Absent },
                registered_ms: row.registered_ms,
                last_contact_ms: if is_here { now_ms } else { seen_ms },
                acked: Applied::default(),
            };
            let neighbours = running_on.get(row.host.as_str()).filter(|_| !is_here);
            let successor = neighbours
                .into_iter()
                .flatten()
                .find(|(_, new)| has_replaced_absent_store(new, row, seen_ms));
            roster.push(FleetMemberStatus { status, replaced_by: successor.map(|(storage, _)| *storage) });
        }
        for entry in &retired.kvs {
            let Some(storage) = self.storage_in_key("retired", entry) else { continue };
            let row = rows::parse_row::<RetiredRow>(entry)?;
            let status = StorageStatus {
                storage,
                host: row.host,
                presence: Presence::Retired,
                registered_ms: row.registered_ms,
                last_contact_ms: row.seen_ms,
                acked: Applied::default(),
            };
            roster.push(FleetMemberStatus { status, replaced_by: None });
        }
        Ok(roster)
    }

    /// The absent stores of this host that this daemon's store may have replaced. For a store that is new to
    /// the fleet these are all of them, since a new drive may have another path.
    pub(crate) fn possibly_replaced_stores(&self) -> Result<Vec<StorageStatus>> {
        let Some(own) = self.sole_storage_with_session() else { return Ok(Vec::new()) };
        let is_new = self.sessions.lock().get(&own).is_some_and(|session| session.is_storages_first_join());
        let mut found = Vec::new();
        for FleetMemberStatus { status, replaced_by } in self.list_stores()? {
            let is_absent_here = status.presence == Presence::Absent && status.host == self.host;
            if replaced_by == Some(own) || (is_new && is_absent_here) {
                found.push(status);
            }
        }
        Ok(found)
    }
}

/// Whether a running store has taken the place of an absent store of its host. The other drives of a host have
/// other paths. Daemons up to 0.5.0 record no path.
fn has_replaced_absent_store(running: &StorageRow, absent: &StorageRow, last_contact_ms: u64) -> bool {
    let paths = running.path.as_ref().zip(absent.path.as_ref());
    running.registered_ms >= last_contact_ms && paths.is_none_or(|(one, other)| one == other)
}
