//! Tests, while a store's daemon still runs, whether a new daemon could use the fleet's ledger.

use uuid::Uuid;

use super::EtcdLedger;
use super::wire::Compare;
use crate::error::{Error, Kind, Result};

impl EtcdLedger {
    /// Tests that etcd allows the reads and writes of a start. It changes only the heartbeat of the running store.
    ///
    /// # Errors
    /// [`Kind::NotFound`] if the store is no member of this ledger; etcd's errors, as when it is full or denies access.
    pub fn try_out(&self, storage: Uuid) -> Result<()> {
        let mine = self.keys.store_registration_key(storage);
        let [found] = self.read_keys([&mine])?;
        if found.first_entry().is_none() {
            let why = format!("storage {storage} is not a member of the ledger {}", self.name);
            return Err(Error::new(Kind::NotFound, why));
        }
        // The comparison fails if the store has just registered again, which also proves that etcd takes writes.
        self.commit_if_unchanged(
            vec![Compare::has_mod_revision(&mine, found.first_mod_revision())],
            vec![self.heartbeat_put_op(storage)],
        )
        .map(drop)
    }
}
