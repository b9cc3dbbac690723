//! The longest name that a directory can hold.
//!
//! A record keeps its key in an extended attribute, and filesystems limit those: ext4 without `ea_inode`
//! gives a file one block. A start probes the limit, and a longer key is refused before anything is written.
//! Existing records are read whatever their length.

use super::KeyTree;
use crate::key::Tenant;
use crate::store::base::index::{NodeId, ROOT};

impl KeyTree {
    /// The longest name that can be created in a directory, in bytes. For the root, the longest key of the default tenant.
    pub(crate) fn max_name_bytes_in_directory(&self, dir: NodeId) -> usize {
        let index = self.base.index.lock();
        match index.tenant_of(dir) {
            Ok(tenant) if dir != ROOT && index.dir(dir).is_ok() => self
                .base
                .disk
                .max_key_bytes(&tenant.tenant_epoch.tenant)
                .saturating_sub(index.key_bytes(dir.slot(), b"")),
            _ => self.base.disk.max_key_bytes(&Tenant::default_tenant()),
        }
    }
}
