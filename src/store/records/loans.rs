//! Finds out which deleted records are still open through descriptors that were passed to clients (`index/loans.rs`). A
//! deleted file can be found by its file handle until its last descriptor of any kind is closed.
//!
//! Before the daemon ends, it makes one system call for each removed record that may still be held.

use super::Records;
use crate::key::{RecordKind, Tenant};
use crate::store::base::index::loans::{DeletedBy, MaybeOpenDeletedRecord};
use crate::store::base::index::{Index, NOWHERE, NodeId, ROOT};
use crate::store::base::threads::turn::Turn;

impl Records {
    /// Checks up to `most` of the most recently deleted records, and counts the bytes of those that are still open.
    pub(in crate::store) fn account_for_open_deleted_records(&self, most: usize) {
        self.probe_deleted_records_batch(most, DeletedBy::Other);
    }

    /// Counts the bytes of deleted records that are still open, for one time slice. Returns `true` if time ran out first.
    pub(in crate::store) fn account_open_deleted_records_in_slice(&self, turn: Turn) -> bool {
        while self.probe_deleted_records_batch(1, DeletedBy::Other) {
            if turn.is_over() {
                return true;
            }
        }
        false
    }

    /// Checks which records that removals deleted are still open. Stops at the first that is still in the trash.
    pub(in crate::store) fn account_for_open_removed_records(&self) {
        self.probe_deleted_records_batch(usize::MAX, DeletedBy::Removal);
    }

    /// Checks all newly deleted records, and stops counting those that were open earlier and have since been closed.
    pub(in crate::store) fn poll_deleted_open_records(&self) {
        self.probe_deleted_records_batch(usize::MAX, DeletedBy::Other);
        self.account_for_open_removed_records();
        self.base.index.lock().loans.closed.clear();
        self.uncount_vanished_records(self.tracked_deleted_open_records());
    }

    /// Stops counting the deleted records that the mount has closed and no client keeps open, ahead of the next poll.
    pub(in crate::store) fn uncount_closed_deleted_records(&self) {
        let index = self.base.index.lock();
        let closed =
            index.loans.closed.iter().filter_map(|id| index.loans.kept_open.get(id).copied()).collect();
        drop(index);
        self.uncount_vanished_records(closed);
    }

    fn uncount_vanished_records(&self, loans: Vec<MaybeOpenDeletedRecord>) {
        for loan in loans {
            if matches!(self.stat_by_handle(loan.handle), Ok(None)) {
                let mut index = self.base.index.lock();
                if index.loans.kept_open.remove(&loan.node).is_some() {
                    index.loans.closed.remove(&loan.node);
                    index.count_close(loan.node);
                    index.release(loan.node, 1);
                }
            }
        }
    }

    /// Checks up to `most` deleted records. Returns `false` if none is left, or if one must be checked again later.
    fn probe_deleted_records_batch(&self, most: usize, by: DeletedBy) -> bool {
        for _ in 0..most {
            let mut index = self.base.index.lock();
            let may_be_in_trash = by == DeletedBy::Removal && index.has_undeleted();
            let Some(loan) = index.loans.unchecked_mut(by).pop() else {
                return false;
            };
            drop(index);
            let found = self.stat_by_handle(loan.handle);
            let mut index = self.base.index.lock();
            index.release_tenant_number_of_record(loan);
            match found {
                Ok(Some(attr)) if !attr.named => {
                    count_deleted_record_as_open(&mut index, loan, attr.allocated_bytes())
                }
                // The record is gone, or it still has a name because it is in the quarantine or belongs to another node.
                Ok(found) if found.is_none() || !may_be_in_trash => {}
                // The stat failed, or the record may still be in the trash. Check it again in the next round.
                _ => {
                    index.queue_deleted_record_for_open_check(loan, by);
                    return false;
                }
            }
        }
        true
    }

    fn tracked_deleted_open_records(&self) -> Vec<MaybeOpenDeletedRecord> {
        self.base.index.lock().loans.kept_open.values().copied().collect()
    }

    /// The deleted records that are still open, with their tenants and bytes. The bytes are 0 while the mount has the
    /// record open too, since they are counted there.
    pub(in crate::store) fn deleted_records_still_open(
        &self,
    ) -> Vec<(MaybeOpenDeletedRecord, Option<Tenant>, u64)> {
        let describe = |loan: MaybeOpenDeletedRecord| {
            let index = self.base.index.lock();
            let tenant = index.tenant_of(loan.node).ok().map(|entry| entry.tenant_epoch.tenant.clone());
            let is_only_lent = index.open_count_of(loan.node) == 1;
            (loan, tenant, if is_only_lent { index.unlinked_bytes_of(loan.node) } else { 0 })
        };
        self.tracked_deleted_open_records().into_iter().map(describe).collect()
    }

    /// Lists a node's old record as deleted, after a copy has replaced it. A client may still have the old file open.
    pub(super) fn note_record_replaced_by_copy(&self, id: NodeId) {
        let mut index = self.base.index.lock();
        let Ok(node) = index.get_mut(id) else { return };
        let loan = MaybeOpenDeletedRecord {
            handle: std::mem::take(&mut node.handle),
            tenant: node.tenant,
            node: NOWHERE,
        };
        index.queue_deleted_record_for_open_check(loan, DeletedBy::Other);
    }
}

/// Counts a deleted record as open: under its old node if that still exists, so that an open through the mount does not count twice.
fn count_deleted_record_as_open(index: &mut Index, loan: MaybeOpenDeletedRecord, bytes: u64) {
    let node = match index.get(loan.node) {
        Ok(_) => loan.node,
        Err(_) => index.add_pending(ROOT, b"", loan.tenant, RecordKind::File, None),
    };
    if index.loans.kept_open.insert(node, MaybeOpenDeletedRecord { node, ..loan }).is_none()
        && index.retain(node).is_ok()
    {
        index.abandon(node);
        index.count_open(node);
        index.set_unlinked_bytes(node, bytes);
    }
}
