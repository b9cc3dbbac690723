//! The calls of this crate that still go through [`Store`].

use std::fs::File;

use crate::error::Result;
use crate::store::Store;
use crate::store::evict::node_id::NodeId;

impl Store {
    pub(crate) fn survivors(&self) -> crate::store::survivors::Survivors<'_> {
        crate::store::survivors::Survivors::new(self)
    }

    #[cfg(all(test, feature = "failpoints"))]
    pub(crate) fn set_min_free_bytes(&self, bytes: u64) {
        self.quotas.set_min_free_bytes(bytes)
    }

    pub(crate) fn room_to_write_edited(&self, id: NodeId, file: &File, end: u64) -> Result<()> {
        self.capacity.room_to_write_edited(id, file, end)
    }
}
