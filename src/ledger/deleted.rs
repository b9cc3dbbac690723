//! The number of records that each removal has deleted in this store, kept for as many removals as the ledger keeps.

use redb::{ReadableTable, TableError};

use super::storage::StorageFile;
use super::tables::{self, RECORDS_DELETED_BY_REMOVAL};
use crate::error::Result;
use crate::scope::{Generation, Scope};

impl StorageFile {
    /// The number of records deleted by the removal that applied this request, which may be a later removal that included
    /// it. `None` if the number is no longer kept.
    pub fn deleted_records(&self, scope: &Scope, generation: Generation) -> Result<Option<u64>> {
        self.database().read(|tx| {
            let table = match tx.open_table(RECORDS_DELETED_BY_REMOVAL) {
                Err(TableError::TableDoesNotExist(_)) => return Ok(None),
                opened => opened?,
            };
            for entry in table.range(generation.0..)? {
                let (_, removal) = entry?;
                let (of, records) = removal.value();
                if tables::parse_removal_scope_key(of)?.includes(scope) {
                    return Ok(Some(records));
                }
            }
            Ok(None)
        })
    }
}
