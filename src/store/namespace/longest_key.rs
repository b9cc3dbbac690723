//! How long a key may be. Its record keeps it in one attribute, and filesystems differ in the room that a file has for
//! those: ext4 gives it one block, without `ea_inode`. So a start tries how much there is, and a longer key is refused
//! before anything of it is written. Records that are there already are read whatever their length.

use crate::error::{Error, Kind, Result};
use crate::format::record;
use crate::key::{MAX_KEY_BYTES, Tenant};
use crate::store::Store;
use crate::store::index::{Index, NodeId, ROOT};

impl Store {
    /// The longest key that a tenant can have here, in bytes.
    pub fn longest_key(&self, tenant: &Tenant) -> usize {
        record::longest_key(self.disk.record_bytes(), tenant).min(MAX_KEY_BYTES)
    }

    /// The longest name that can be made in a directory; at the root, in the default tenant's.
    pub fn longest_name(&self, dir: NodeId) -> usize {
        let index = self.index.lock();
        match index.tenant_of(dir) {
            Ok(tenant) if dir != ROOT && index.dir(dir).is_ok() => {
                self.longest_key(&tenant.home.tenant).saturating_sub(index.key_bytes(dir.slot(), b""))
            }
            _ => self.longest_key(&Tenant::default_tenant()),
        }
    }

    /// Refuses a name that makes a longer key than a record holds.
    pub(in crate::store) fn refuse_long_key(&self, index: &Index, parent: NodeId, name: &[u8]) -> Result<()> {
        let (bytes, longest) =
            (index.key_bytes(parent.slot(), name), self.longest_key(&index.tenant_of(parent)?.home.tenant));
        if bytes <= longest {
            return Ok(());
        }
        let why =
            if longest < MAX_KEY_BYTES { ", the most that the store's filesystem has room for" } else { "" };
        Err(Error::new(Kind::NameTooLong, format!("a key of {bytes} bytes is longer than {longest}{why}")))
    }
}
