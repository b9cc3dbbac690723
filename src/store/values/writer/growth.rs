//! Operations that make a value or its attributes grow. Each checks or frees the space that it needs first.

use std::fs::File;
use std::sync::Arc;

use super::ValueWriter;
use crate::error::{Kind, Result};
use crate::format::record::{self, Record};
use crate::key::RecordKind;
use crate::key::TenantNumber;
use crate::os::{self, XattrMode};
use crate::store::base::index::NodeId;
use crate::store::space::allocator::growth::{Allocation, Written};

impl ValueWriter {
    /// Runs fallocate(2) on a value that is staged or edited in place, and evicts if the disk is short of space.
    ///
    /// One call can take any amount of space, faster than the thread that samples growing files could react. So the calls
    /// run one at a time, and each first checks the quotas against all open files.
    pub(crate) fn allocate(
        &self,
        id: NodeId,
        file: &File,
        written: Written,
        range: Allocation,
    ) -> Result<()> {
        let Allocation { mode, offset, length } = range;
        let tenant = self.base.index.lock().get(id).map_or(TenantNumber::NONE, |node| node.tenant);
        let allocate = || {
            self.allocator
                .run_with_eviction_on_filesystem_quota(tenant, || os::fallocate(file, mode, offset, length))
        };
        if mode & libc::FALLOC_FL_PUNCH_HOLE != 0 {
            return allocate();
        }
        if self.allocator.grant_space_up_to_offset(id, file, offset.saturating_add(length))? {
            let make_room =
                || self.allocator.evict_for_allocation(tenant, range.max_added_bytes(&os::stat(file)?));
            return self.allocator.allocate_with_evict_and_retry(allocate, make_room);
        }
        let _alone = self.allocator.lock_fallocate();
        let make_room = || {
            self.watch.sample_writes();
            self.allocator.ensure_space_for_fallocate(id, &os::stat(file)?, written, range)
        };
        make_room()?;
        self.allocator.allocate_with_evict_and_retry(allocate, make_room)
    }

    /// Writes placeholder metadata to a staged file, so that the writer's own extended attributes cannot use
    /// up the room that the record's metadata needs.
    pub(crate) fn reserve_xattr_space_for_metadata(&self, id: NodeId, file: &File) -> Result<()> {
        let (tenant_epoch, key) = {
            let index = self.base.index.lock();
            // A node that is gone will not be published, and needs no space for metadata.
            let Ok(node) = index.get(id) else { return Ok(()) };
            let Ok(key) = index.key_of(id.slot()) else { return Ok(()) };
            (Arc::clone(&index.tenant(node.tenant).tenant_epoch), key)
        };
        let record = Record { checksum: Some(0), ..tenant_epoch.new_record_metadata(RecordKind::File, key) };
        match self.base.disk.write_attribute(file, record::XATTR, &record.encode()?, XattrMode::Create) {
            Err(e) if e.kind() != Kind::Exists => Err(e),
            _ => Ok(()),
        }
    }
}
