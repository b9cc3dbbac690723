//! What the store must know of the mount's descriptors, so that the next daemon can find the files that stay open.

use std::fs::File;
use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_64;

use super::Survivors;
use crate::error::Result;
use crate::key::Tenant;
use crate::os::{self, RangeLock};
use crate::store::base::disk::user_attributes::STAGED_OPEN_FOR_READING_XATTR;
use crate::store::base::index::NodeId;
use crate::store::base::open_writes::StagedState;

/// An inode of a mount, through which programs have a file of the store open.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
pub(crate) struct FuseConnectionAndInode {
    /// Identifies the mount's FUSE connection among all since the host booted.
    pub(crate) connection: u64,
    pub(crate) inode: u64,
}

/// A file of the store that a program has open through the mount.
pub(crate) struct OpenFile {
    pub(crate) id: NodeId,
    pub(crate) file: Arc<File>,
    pub(crate) can_read: bool,
}

/// The store's view of the mount's passthrough files. No method may block.
pub(crate) trait Descriptors: Send + Sync {
    /// The files that are open with passthrough.
    fn open_files(&self) -> Vec<OpenFile>;

    /// The FUSE inode of a node. `None` if the FUSE connection ends with this daemon.
    fn holder(&self, id: NodeId) -> Option<FuseConnectionAndInode>;

    /// The text for the file `puts`, if it has changed since the last call. `is_last` says that the mount is ending.
    fn changed_puts(&self, is_last: bool) -> Option<String>;

    /// Makes every read and write through these inodes fail, and then calls `done`.
    fn revoke(&self, holders: Vec<FuseConnectionAndInode>, done: Box<dyn FnOnce(Result<()>) + Send>);
}

/// The xattr on a staged file that is open for reading. It names its tenant and FUSE inode. Daemons up to 0.4 omit both.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::store) struct ReadableStagedFileXattr {
    /// A hash of the tenant's name, since a long name would cost the attribute a block of its own.
    pub(in crate::store) tenant: Option<u64>,
    pub(in crate::store) holder: Option<FuseConnectionAndInode>,
}

impl ReadableStagedFileXattr {
    pub(in crate::store) fn hash_tenant_name(tenant: &Tenant) -> u64 {
        xxh3_64(tenant.as_str().as_bytes())
    }

    /// Reads the attribute from a staged file. Returns `None` only if the file is known not to have it.
    pub(in crate::store) fn read(file: &File) -> Option<ReadableStagedFileXattr> {
        let bytes = os::xattr_get(file, STAGED_OPEN_FOR_READING_XATTR, 64).unwrap_or(Some(Vec::new()))?;
        let mut numbers = bytes.as_chunks().0.iter().map(|bytes| u64::from_le_bytes(*bytes));
        let tenant = numbers.next();
        let holder = numbers.next().zip(numbers.next());
        Some(ReadableStagedFileXattr {
            tenant,
            holder: holder.map(|(connection, inode)| FuseConnectionAndInode { connection, inode }),
        })
    }

    fn encode(self) -> Vec<u8> {
        let holder = self.tenant.and(self.holder).into_iter().flat_map(|it| [it.connection, it.inode]);
        self.tenant.into_iter().chain(holder).flat_map(u64::to_le_bytes).collect()
    }
}

/// Marks a staged file as open for reading by a lock, if the attribute for that failed. The lock outlasts the daemon.
fn mark_readable_with_file_lock(file: &File) -> Result<()> {
    os::lock_range(file, RangeLock::Alone, 0, 1).map(drop)
}

/// Whether an earlier daemon has marked a staged file as open for reading, with [`mark_readable_with_file_lock`].
pub(super) fn has_open_for_reading_lock(file: &File) -> bool {
    os::lock_range(file, RangeLock::Shared, 0, 1).is_ok_and(|was_free| !was_free)
}

impl Survivors {
    /// Records that the value being written for a node is open for reading too, also on its staged `file`.
    pub(crate) fn mark_staged_open_for_reading(&self, id: NodeId, state: &StagedState, file: &File) {
        if !state.mark_open_for_reading() || state.is_published() {
            return;
        }
        let tenant = self
            .base
            .index
            .lock()
            .tenant_of(id)
            .ok()
            .map(|entry| ReadableStagedFileXattr::hash_tenant_name(&entry.tenant_epoch.tenant));
        let label = ReadableStagedFileXattr {
            tenant,
            holder: self.open_files_of_fuse_mount().and_then(|mount| mount.holder(id)),
        };
        let labelled =
            os::xattr_set(file, STAGED_OPEN_FOR_READING_XATTR, &label.encode(), os::XattrMode::Set);
        if let Err(e) = labelled.or_else(|_| mark_readable_with_file_lock(file)) {
            log::debug!("cannot mark a staged file as readable: {e}");
        }
    }
}
