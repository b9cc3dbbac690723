//! Deleted records that a client may still have open through a descriptor that the daemon passed ("lent") to it.
//!
//! The daemon sees no close of such a descriptor, which may even date from an earlier daemon. So once a store has lent a
//! record, every deleted record is listed here until `records/loans.rs` has checked whether its inode still exists. If it
//! does, the record counts for its tenant like any other deleted open file.

use hashbrown::{HashMap, HashSet};

use super::{Index, NodeId};
use crate::key::TenantNumber;
use crate::os::FileHandle;
use crate::tables::ChunkedVec;

/// A deleted record that a client may have open. While it is listed, its tenant's number is not reused.
#[derive(Debug, Clone, Copy)]
pub(in crate::store) struct MaybeOpenDeletedRecord {
    pub(in crate::store) handle: FileHandle,
    pub(in crate::store) tenant: TenantNumber,
    /// The node that the record had. If the record is open through the mount too, that open is counted under this node.
    pub(in crate::store) node: NodeId,
}

/// What has deleted a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::store) enum DeletedBy {
    Removal,
    Other,
}

#[derive(Default)]
pub(in crate::store) struct DeletedRecordsClientsMayHold {
    /// Whether any daemon has ever passed the descriptor of one of this store's records to a client.
    pub(in crate::store) has_lent: bool,
    /// The deleted records that have yet to be checked for whether a client keeps them open.
    pub(in crate::store) deleted: ChunkedVec<MaybeOpenDeletedRecord>,
    /// Like `deleted`, for the records that a removal deletes. Those stay in the trash for a while.
    pub(in crate::store) removed: ChunkedVec<MaybeOpenDeletedRecord>,
    /// The deleted records that clients were found to have still open. Each map key is the node that counts the bytes.
    pub(in crate::store) kept_open: HashMap<NodeId, MaybeOpenDeletedRecord>,
    /// The records in `kept_open` whose last open through the mount has ended since the last check. Most are now gone.
    pub(in crate::store) closed: HashSet<NodeId>,
}

tables!(DeletedRecordsClientsMayHold { deleted, removed, kept_open, closed });

impl DeletedRecordsClientsMayHold {
    pub(in crate::store) fn unchecked_mut(
        &mut self,
        by: DeletedBy,
    ) -> &mut ChunkedVec<MaybeOpenDeletedRecord> {
        match by {
            DeletedBy::Removal => &mut self.removed,
            DeletedBy::Other => &mut self.deleted,
        }
    }

    /// Whether no deleted record needs to be polled for its last close.
    pub(in crate::store) fn has_nothing_to_poll(&self) -> bool {
        self.removed.len() == 0 && self.kept_open.is_empty()
    }
}

impl Index {
    /// Lists a record that is deleted, or that a removal will delete, for a later check of whether it is still open.
    pub(in crate::store) fn queue_deleted_record_for_open_check(
        &mut self,
        loan: MaybeOpenDeletedRecord,
        by: DeletedBy,
    ) {
        if self.loans.has_lent && loan.handle.is_known() {
            self.tenant_numbers.count_nodes(loan.tenant, 1);
            self.loans.unchecked_mut(by).push(loan);
        }
    }

    /// Releases a deleted record's hold on its tenant's number. Call it after taking it from `deleted` or `removed`.
    pub(in crate::store) fn release_tenant_number_of_record(&mut self, loan: MaybeOpenDeletedRecord) {
        self.tenant_numbers.uncount_node(loan.tenant);
    }
}
