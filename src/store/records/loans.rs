//! Finds out which deleted records are still held through lent descriptors (`index/loans.rs`). A file's handle leads to it until its
//! last descriptor of any kind is closed.

use super::Records;
use crate::key::{RecordKind, Tenant};
use crate::store::index::loans::Loan;
use crate::store::index::{Index, NOWHERE, NodeId, ROOT};
use crate::store::threads::turn::Turn;

impl Records {
    /// Asks about up to `most` of the records that were deleted last, and counts those that are held.
    pub(in crate::store) fn probe_deleted(&self, most: usize) {
        self.probe(most, false);
    }

    /// [`Records::probe_deleted`] for as many records as the turn allows. Returns whether it could go on at once.
    pub(in crate::store) fn probe_deleted_in_turn(&self, turn: Turn) -> bool {
        while self.probe(1, false) {
            if turn.is_over() {
                return true;
            }
        }
        false
    }

    /// Asks about the records of removals, until it meets one that is still in the trash.
    pub(in crate::store) fn probe_removed(&self) {
        self.probe(usize::MAX, true);
    }

    /// Asks about all records that are listed or held.
    pub(in crate::store) fn poll_loans(&self) {
        self.probe(usize::MAX, false);
        self.probe_removed();
        self.index.lock().loans.closed.clear();
        self.release_gone(self.held_loans());
    }

    /// Stops counting the records that are gone since the mount has closed them, without waiting for the next look.
    pub(in crate::store) fn release_closed_loans(&self) {
        let index = self.index.lock();
        let closed = index.loans.closed.iter().filter_map(|id| index.loans.held.get(id).copied()).collect();
        drop(index);
        self.release_gone(closed);
    }

    fn release_gone(&self, loans: Vec<Loan>) {
        for loan in loans {
            if matches!(self.stat_by_handle(loan.handle), Ok(None)) {
                let mut index = self.index.lock();
                if index.loans.held.remove(&loan.node).is_some() {
                    index.loans.closed.remove(&loan.node);
                    index.count_close(loan.node);
                    index.release(loan.node, 1);
                }
            }
        }
    }

    /// Returns `false` if the list has ended, or if a record must be asked about again later.
    fn probe(&self, most: usize, of_removals: bool) -> bool {
        for _ in 0..most {
            let mut index = self.index.lock();
            let may_be_in_trash = of_removals && index.has_undeleted();
            let loans = &mut index.loans;
            let Some(loan) = (if of_removals { &mut loans.removed } else { &mut loans.deleted }).pop() else {
                return false;
            };
            drop(index);
            let found = self.stat_by_handle(loan.handle);
            let mut index = self.index.lock();
            index.forget_loan(loan);
            match found {
                Ok(Some(attr)) if !attr.named => count_held(&mut index, loan, attr.blocks * 512),
                // A record that keeps a name is in the quarantine, or belongs to another node.
                Ok(found) if found.is_none() || !may_be_in_trash => {}
                // Ask again in the next round.
                _ => {
                    index.note_deleted(loan, of_removals);
                    return false;
                }
            }
        }
        true
    }

    fn held_loans(&self) -> Vec<Loan> {
        self.index.lock().loans.held.values().copied().collect()
    }

    /// The records that are held, each with its tenant and its bytes. The bytes are 0 while the mount has the record open and counts them.
    pub(in crate::store) fn held_records(&self) -> Vec<(Loan, Option<Tenant>, u64)> {
        let describe = |loan: Loan| {
            let index = self.index.lock();
            let tenant = index.tenant_of(loan.node).ok().map(|entry| entry.home.tenant.clone());
            let is_only_lent = index.open_files_of(loan.node) == 1;
            (loan, tenant, if is_only_lent { index.unlinked_bytes_of(loan.node) } else { 0 })
        };
        self.held_loans().into_iter().map(describe).collect()
    }

    /// Lists a node's record, which a copy has replaced under the same node.
    pub(super) fn note_copied(&self, id: NodeId) {
        let mut index = self.index.lock();
        let Ok(node) = index.get_mut(id) else { return };
        let loan = Loan { handle: std::mem::take(&mut node.handle), tenant: node.tenant, node: NOWHERE };
        index.note_deleted(loan, false);
    }
}

/// Counts a deleted record as open: under its old node if that still exists, so that an open through the mount does not count twice.
fn count_held(index: &mut Index, loan: Loan, bytes: u64) {
    let node = match index.get(loan.node) {
        Ok(_) => loan.node,
        Err(_) => index.add_pending(ROOT, b"", loan.tenant, RecordKind::File, None),
    };
    if index.loans.held.insert(node, Loan { node, ..loan }).is_none() && index.retain(node).is_ok() {
        index.abandon(node);
        index.count_open(node);
        index.set_unlinked_bytes(node, bytes);
    }
}
