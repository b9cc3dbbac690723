//! Whether a storage that takes part could be started anew now: asked while its daemon still runs.

use uuid::Uuid;

use super::EtcdLedger;
use super::wire::Compare;
use crate::error::{Error, Kind, Result};

impl EtcdLedger {
    /// Reads and writes as a start does, and changes nothing but when the storage was last known to run, which it does.
    ///
    /// # Errors
    /// [`Kind::NotFound`] where this is another ledger than the one that the storage takes part in; what etcd says: that it is full, or
    /// lets nobody in.
    pub fn try_out(&self, storage: Uuid) -> Result<()> {
        let mine = self.keys.storage(storage);
        let [found] = self.read_keys([&mine])?;
        if found.one().is_none() {
            let why = format!("storage {storage} is not a member of the ledger {}", self.name);
            return Err(Error::new(Kind::NotFound, why));
        }
        // Where the storage was registered again in between, that was written as well.
        self.commit(vec![Compare::unchanged(&mine, found.revision())], vec![self.put_seen(storage)]).map(drop)
    }
}
