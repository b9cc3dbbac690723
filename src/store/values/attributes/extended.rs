//! Sets extended attributes, and reserves the blocks that they take.

use std::fs::File;

use super::AttributeWriter;
use crate::error::{Error, Result};
use crate::os::XattrMode;
use crate::store::base::index::NodeId;
use crate::store::space::quotas::reservation::{Reservation, SpaceRequest};

impl AttributeWriter {
    /// Reserves space and sets an extended attribute, under the key's lock so that no rename copies the record.
    pub(crate) fn lock_record_and_set_xattr(
        &self,
        id: NodeId,
        attribute: (&str, &[u8]),
        mode: XattrMode,
    ) -> Result<()> {
        // Reserving may evict, so it runs without the key's lock. Check the key first, so as not to evict in vain.
        drop(self.records.lock_key_to_change(id)?.ok_or_else(Error::no_key)?);
        let _reservation = self.reserve_space_for_xattr(id, attribute.1)?;
        self.change_record_and_update_usage(id, |file| {
            self.write_xattr_without_accounting(file, attribute, mode)
        })
    }

    fn reserve_space_for_xattr(&self, id: NodeId, value: &[u8]) -> Result<Reservation<'_>> {
        let bytes = (value.len() as u64).next_multiple_of(4096);
        let needs = SpaceRequest { bytes, key: false, is_content: false };
        self.allocator.reserve(&*self.records.tenant_epoch_of(id)?, needs, Some(id))
    }

    /// Writes an extended attribute to a file, without updating the store's usage. Fails with
    /// [`AttributesFull`](crate::error::Kind::AttributesFull) if the disk has room but the file cannot hold any more
    /// attribute data.
    pub(crate) fn write_xattr_without_accounting(
        &self,
        file: &File,
        attribute: (&str, &[u8]),
        mode: XattrMode,
    ) -> Result<()> {
        let (name, value) = attribute;
        self.base.disk.write_attribute(file, name, value, mode)
    }
}
