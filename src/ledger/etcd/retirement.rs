//! Retires a store, and deletes its keys.
//!
//! Two keys stay. `retired/{id}` refuses the store if it returns. `ack/{id}/g` tells the requests that it has acknowledged
//! from those that it has missed. An acknowledgement of a tenant stays only if it followed a missed request.
//! All of them go once the store is not among the latest retired ones, and no kept request has it as a target.
//! The empty key `gone/{id}` then stays for good. Without it the store would look like one that a restore has lost, and
//! would rejoin after a `fencefs bump` with the values of all removals that it has missed.

use uuid::Uuid;

use super::EtcdLedger;
use super::failure::corrupt;
use super::keys::encode_generation;
use super::liveness::Liveness;
use super::rows::{self, RetiredRow, StorageRow};
use super::wire::{Compare, EtcdTransactionOp, Int, RangeResponse};
use crate::config::limits;
use crate::error::{Error, Kind, Result};
use crate::ledger::local::now_ms;
use crate::ledger::row;
use crate::ledger::rules::Member;
use crate::scope::{Generation, Scope};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RetireWhen {
    Always,
    /// The retirement fails if the store's daemon runs, even if that has only just started.
    Absent,
}

impl EtcdLedger {
    /// Retires a store.
    pub(super) fn retire(&self, storage: Uuid, when: RetireWhen) -> Result<()> {
        let must_be_absent = when == RetireWhen::Absent;
        let mine = self.keys.store_registration_key(storage);
        let gone = self.keys.retired_storage_key(storage);
        let seq = self.keys.highest_generation_key();
        let seen_key = self.keys.last_seen_key(storage);
        let session_key = self.keys.session(storage);
        let left_behind = if must_be_absent { self.require_daemon_not_running(storage)? } else { Int(0) };
        self.retry_until_committed(|| {
            let [found, retired, highest, seen, session] =
                self.read_keys([&mine, &gone, &seq, &seen_key, &session_key])?;
            if Member::require_registered(self.parse_registration(storage, &found, &retired)?, storage)?
                .retired
            {
                return Ok(Some(()));
            }
            let entry = found.first_entry().ok_or_else(|| corrupt("a member's entry is missing"))?;
            let StorageRow { token, first, host, registered_ms, .. } = rows::parse_row(entry)?;
            if must_be_absent && session.first_entry().is_some_and(|entry| entry.mod_revision != left_behind)
            {
                return Err(daemon_running_error(storage, &host));
            }
            let seen_ms =
                seen.first_entry().map(rows::parse_timestamp_ms).transpose()?.unwrap_or(registered_ms);
            // The requests up to `last` stop waiting for this store, and it is not a target of later ones.
            let last = rows::parse_generation_or_zero(&highest)?;
            let retired_ms = now_ms();
            let row = RetiredRow { token, first, last, host, registered_ms, seen_ms, retired_ms };
            let mut compare = vec![
                Compare::has_mod_revision(&mine, found.first_mod_revision()),
                Compare::has_mod_revision(&gone, Int(0)),
                Compare::has_mod_revision(&seq, highest.first_mod_revision()),
                // Each acknowledgement writes this key.
                Compare::has_mod_revision(&seen_key, seen.first_mod_revision()),
            ];
            if must_be_absent {
                compare.push(Compare::has_mod_revision(&session_key, session.first_mod_revision()));
            }
            let change = vec![
                EtcdTransactionOp::put(&gone, row::to_text(&row)),
                EtcdTransactionOp::delete(&mine),
                EtcdTransactionOp::delete(&session_key),
                EtcdTransactionOp::delete(&seen_key),
                EtcdTransactionOp::put(
                    &self.keys.acknowledgement_key(storage, &Scope::Global),
                    encode_generation(self.acknowledged_through(storage)?),
                ),
                EtcdTransactionOp::put(&self.keys.members_version_key(), storage.to_string()),
            ];
            step!("ledger.forget");
            Ok(self
                .commit_if_unchanged(
                    compare,
                    [change, self.delete_tenant_and_file_lists_ops(storage)].concat(),
                )?
                .then_some(()))
        })?;
        self.mark_completed_removals_or_warn(&Scope::Global, Generation(u64::MAX), None);
        if let Err(e) =
            self.delete_redundant_keys_of_retired(storage).and_then(|()| self.drop_oldest_retired())
        {
            log::warn!("cannot delete all keys of the retired storage {storage} (forget it again): {e}");
        }
        Ok(())
    }

    /// A store's registration, from its `storage` and `retired` keys. If it has neither, its `gone` key is read.
    pub(super) fn parse_registration(
        &self,
        storage: Uuid,
        row: &RangeResponse,
        retired: &RangeResponse,
    ) -> Result<Option<Member>> {
        if let Some(member) = rows::parse_registration(row, retired)? {
            return Ok(Some(member));
        }
        let [gone] = self.read_keys([&self.keys.long_retired_storage_key(storage)])?;
        Ok(gone.first_entry().map(|_| Member { token: Uuid::nil(), retired: true }))
    }

    /// The generation up to which a store has acknowledged every request.
    fn acknowledged_through(&self, storage: Uuid) -> Result<Generation> {
        let standing = self.read_storage_progress(storage)?;
        let mut open = self.incomplete_requests()?;
        open.retain(|generation, scope| !standing.acked.covers(scope, *generation));
        // Add the store's pending removals: a copied store may still have to apply a request that the fleet has completed.
        let missed = open.into_keys().chain(standing.pending.iter().map(|pending| pending.generation));
        Ok(missed.min().map_or(standing.highest, |first| Generation(first.0.saturating_sub(1))))
    }

    fn delete_tenant_and_file_lists_ops(&self, storage: Uuid) -> Vec<EtcdTransactionOp> {
        vec![
            EtcdTransactionOp::DeleteRange(self.keys.range_of_kind(&format!("has/{storage}"))),
            EtcdTransactionOp::delete(&self.keys.undeleted_files_key(storage)),
        ]
    }

    /// Deletes a retired store's per-tenant acknowledgements that its all-tenant acknowledgement covers. Also deletes its
    /// lists of tenants (`has`) and of undeleted files (`left`), which remain if an older release retired it.
    fn delete_redundant_keys_of_retired(&self, storage: Uuid) -> Result<()> {
        let [acked] = self.read([self.keys.acks_of(storage)])?;
        let acked = self.parse_acknowledged_generations(&acked)?.remove(&storage).unwrap_or_default();
        let mut change = self.delete_tenant_and_file_lists_ops(storage);
        for (tenant, generation) in acked.tenants {
            if generation <= acked.global {
                change.push(EtcdTransactionOp::delete(
                    &self.keys.acknowledgement_key(storage, &Scope::Tenant(tenant)),
                ));
            }
        }
        for part in change.chunks(limits::ETCD_MARKS_AT_ONCE) {
            self.commit_if_unchanged(Vec::new(), part.to_vec())?;
        }
        Ok(())
    }

    /// Leaves only the tombstone `gone/{id}` of the stores retired longest ago, except those that a kept request names.
    fn drop_oldest_retired(&self) -> Result<()> {
        let [found] = self.read_paged(["retired"])?;
        let mut retired = Vec::new();
        for entry in &found.kvs {
            if let Some(storage) = self.storage_in_key("retired", entry) {
                retired.push((entry.mod_revision, storage, rows::parse_row::<RetiredRow>(entry)?));
            }
        }
        retired.sort_by_key(|(revision, ..)| *revision);
        retired.truncate(retired.len().saturating_sub(limits::KEPT_RETIRED_STORAGES));
        let [oldest] = self.read([self.keys.range_of_kind("req").with_limit(1)])?;
        let oldest = oldest.first_entry().and_then(|entry| self.generation_in_key("req", entry));
        retired.retain(|(.., row)| row.first == row.last || oldest.is_some_and(|oldest| row.last < oldest));
        for (_, storage, _) in retired.into_iter().take(limits::DROPPED_AT_ONCE) {
            let mut change = self.delete_tenant_and_file_lists_ops(storage);
            change.push(EtcdTransactionOp::delete(&self.keys.retired_storage_key(storage)));
            change.push(EtcdTransactionOp::put(&self.keys.long_retired_storage_key(storage), ""));
            change.push(EtcdTransactionOp::DeleteRange(self.keys.acks_of(storage)));
            change.push(EtcdTransactionOp::put(&self.keys.members_version_key(), storage.to_string()));
            self.commit_if_unchanged(Vec::new(), change)?;
        }
        Ok(())
    }

    /// Fails if the store's daemon runs. A crashed daemon keeps its lease for a while, so this waits until a renewal is
    /// overdue, or fails if that would take too long. Returns the revision of the dead daemon's session, or 0.
    fn require_daemon_not_running(&self, storage: Uuid) -> Result<Int> {
        let takes_long =
            self.intervals_without_jitter().longest_time_to_lease_renewal().as_secs().cast_signed()
                > limits::ETCD_ABSENCE_SECONDS;
        let mut may_wait =
            |host: &str| if takes_long { Err(daemon_running_error(storage, host)) } else { Ok(()) };
        match self.watch_session(storage, &mut may_wait)? {
            Liveness::Silent { session } => Ok(session),
            Liveness::Stopped { .. } => Ok(Int(0)),
            Liveness::Running { host } => Err(daemon_running_error(storage, &host)),
        }
    }
}

/// The error that keeps an operator from retiring a store whose daemon is running.
fn daemon_running_error(storage: Uuid, host: &str) -> Error {
    Error::new(
        Kind::Busy,
        format!(
            "storage {storage} is in use: its daemon is running on host {host}. If it is forgotten, it \
             keeps serving values that later removals report as removed. Unmount it there first, or use \
             --force (force=yes in the control file)"
        ),
    )
}
