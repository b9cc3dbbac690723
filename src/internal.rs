//! What the project's own benchmarks and tests use. It promises nothing.

use std::io::Write;
use std::path::Path;
use std::sync::Arc;

pub use crate::config::{Coordinator, CoordinatorWords, EvictOptions, limits};
pub use crate::error::{Error, Kind, Result};
pub use crate::format::record::{Record, XATTR};
pub use crate::format::superblock::Superblock;
pub use crate::key::{Digest, Epoch, Key, RecordKind, Tenant};
pub use crate::ledger::{EtcdLedger, Ledger, RequestName};
pub use crate::scope::{Mode, Scope};
pub use crate::store::NodeId;
pub use crate::store::base::policy::{Opener, Order, Policy, Slot, Use, VictimVerdict, new as new_policy};

use crate::config::StoreSettings;
use crate::format::legacy::{self, StorageKey};
use crate::store::Writer;
use crate::store::{Owner, Store, StoreRoot};

/// The size of a node of the index.
pub const NODE_BYTES: usize = size_of::<crate::store::base::index::Node>();
/// The directory in which Mooncake keeps its files.
pub const MOONCAKE_DIR: &str = legacy::FSDIR;

/// The path below [`MOONCAKE_DIR`] and the content of the file in which Mooncake would keep a value of the default tenant.
pub fn mooncake_file(key: &Key, value: &[u8]) -> (Vec<u8>, Vec<u8>) {
    let storage_key = StorageKey::scoped(&Tenant::default_tenant(), key);
    let head = legacy::head(&storage_key, value.len() as u64);
    (legacy::path(storage_key.as_bytes()), [&head, value].concat())
}

/// Fills the default tenant of a store that is not mounted.
pub struct Filler {
    store: Arc<Store>,
    /// The tenant's directory.
    pub top: NodeId,
}

impl Filler {
    /// Opens a store, creating it if needed.
    pub fn open(root: &Path) -> Result<Filler> {
        let store = Store::open(StoreRoot::lock(root)?, &StoreSettings::default(), &[], &mut |_, _| {})?;
        let top = store.tree.tenant_node(&Tenant::default_tenant())?;
        Ok(Filler { store, top })
    }

    /// Makes a directory in `top`.
    pub fn make_dir(&self, name: &str) -> Result<NodeId> {
        self.store.namespace.make_dir(self.top, name.as_bytes(), Owner { mode: 0o755, uid: 0, gid: 0 })
    }

    /// Stores a value.
    pub fn put(&self, dir: NodeId, name: &str, value: &[u8]) -> Result<()> {
        let owner = Owner { mode: 0o644, uid: 0, gid: 0 };
        let mut staged = self.store.writer.stage(dir, name.as_bytes(), RecordKind::File, owner)?;
        (&**staged.file()).write_all(value).map_err(|e| Error::os("cannot write a value", e))?;
        self.store.writer.publish(&mut staged, Writer::Closed).map(drop)
    }

    /// Counts a hit of a key in `top`.
    pub fn touch(&self, name: &str) {
        if let Some(id) = self.store.child(self.top, name.as_bytes()) {
            self.store.hits.record_use_and_count_hit(id, None);
        }
    }

    /// Makes the values durable.
    pub fn sync(&self) -> Result<()> {
        self.store.horizon.sync_filesystem_and_save_time()
    }

    /// Stops the store cleanly.
    pub fn close(&self) -> Result<()> {
        self.store.close()
    }
}
