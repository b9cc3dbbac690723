//! Sets extended attributes, and reserves the blocks that they take.

use std::fs::File;

use super::AttributeWriter;
use crate::error::{Error, Result};
use crate::os::XattrMode;
use crate::os::acl::Acl;
use crate::store::base::index::{NodeId, ROOT};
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
        self.allocator.reserve(&*self.base.tenant_epoch_of(id)?, needs, Some(id))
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

    /// Runs `change` on a key's record, and makes removals in its tenant wait meanwhile. `None` if the node has no record.
    pub(crate) fn change_record_blocking_removals<T>(
        &self,
        id: NodeId,
        change: impl FnOnce() -> Result<T>,
    ) -> Result<Option<T>> {
        if id == ROOT || self.base.node(id).is_tenant_dir {
            return Ok(None);
        }
        self.mover.ensure_record(id)?;
        let tenant_epoch = self.base.tenant_epoch_of(id)?;
        let _lease = tenant_epoch.fence.enter(tenant_epoch.epoch)?;
        change().map(Some)
    }

    /// Notes that a key or a subdirectory is about to get an ACL.
    pub(crate) fn note_acl(&self, id: NodeId, acl: &Acl) -> Result<()> {
        self.base.disk.mark_store_as_having_acls();
        if self.base.node(id).is_directory && !acl.is_trivial() {
            // An ACL can exclude anybody but the owner.
            self.records.note_denied_bits(id, 0o077)?;
        }
        Ok(())
    }
}
