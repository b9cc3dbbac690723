//! Makes a store's acknowledgements in etcd agree with the removals that its own disk has recorded as applied.

use uuid::Uuid;

use super::EtcdLedger;
use super::keys::encode_generation;
use super::rows::{self, StorageRow};
use super::wire::{EtcdTransactionOp, Range};
use crate::config::limits;
use crate::error::{Error, Kind, Result};
use crate::ledger::markers::Applied;
use crate::ledger::storage::StorageFile;
use crate::scope::{Generation, Scope};

impl EtcdLedger {
    /// Takes back the acknowledgements of removals that this disk has not applied, which makes them pending
    /// again. A snapshot lacks the removals that its original acknowledged later. Returns how many there are.
    pub(super) fn retract_unapplied_acknowledgements(&self, disk: &StorageFile) -> Result<usize> {
        let storage = disk.identity();
        let applied = disk.applied();
        let [row, acked] =
            self.read([Range::one(&self.keys.store_registration_key(storage)), self.keys.acks_of(storage)])?;
        let first =
            rows::parse_row::<StorageRow>(row.first_entry().ok_or_else(|| not_a_member_error(storage))?)?
                .first;
        let acked = self.parse_acknowledged_generations(&acked)?.remove(&storage).unwrap_or_default();
        let mut lowered = Vec::new();
        for (scope, generation) in scopes_removed_after(&acked, first) {
            if !disk.has_finished_removal(&scope, generation) {
                let own = applied.of(&scope).max(first);
                lowered.push((scope, own));
            }
        }
        self.write_acknowledged_generations(storage, &lowered)?;
        Ok(lowered.len())
    }

    /// Acknowledges under a store's new identity what it has `applied` since the generation `first`.
    pub(super) fn acknowledge_under_new_identity(
        &self,
        storage: Uuid,
        applied: &Applied,
        first: Generation,
    ) -> Result<()> {
        self.write_acknowledged_generations(storage, &scopes_removed_after(applied, first))?;
        self.mark_completed_removals_or_warn(&Scope::Global, Generation(u64::MAX), None);
        Ok(())
    }

    fn write_acknowledged_generations(
        &self,
        storage: Uuid,
        watermarks: &[(Scope, Generation)],
    ) -> Result<()> {
        let token = self.own_registration_token(storage).ok_or_else(|| not_a_member_error(storage))?;
        for part in watermarks.chunks(limits::ETCD_MARKS_AT_ONCE) {
            // A poll reads the acknowledgements again only if the heartbeat key `seen` has changed.
            let mut change = vec![self.heartbeat_put_op(storage)];
            for (scope, generation) in part {
                change.push(EtcdTransactionOp::put(
                    &self.keys.acknowledgement_key(storage, scope),
                    encode_generation(*generation),
                ));
            }
            if !self.commit_if_token_matches(storage, token, change)? {
                return Err(not_a_member_error(storage));
            }
        }
        Ok(())
    }
}

/// The scopes whose generation in `marks` is above `first`, each with that generation.
fn scopes_removed_after(marks: &Applied, first: Generation) -> Vec<(Scope, Generation)> {
    let mut all = vec![(Scope::Global, marks.global)];
    for (tenant, generation) in &marks.tenants {
        all.push((Scope::Tenant(tenant.clone()), *generation));
    }
    all.retain(|(_, generation)| *generation > first);
    all
}

pub(super) fn not_a_member_error(storage: Uuid) -> Error {
    Error::new(Kind::Stale, format!("storage {storage} has just been retired, or started elsewhere"))
}
