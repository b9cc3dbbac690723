//! Reads a tenant's shard directories into the kernel's cache in parallel. If one shard is not cached, the others
//! probably are not either, and each operation would wait for a disk read of its own. That is worst for a rename,
//! which blocks all other work in its directory of the mount while it waits.

use std::thread;

use super::Disk;
use crate::config::limits;
use crate::error::Result;
use crate::os::{Below, Dir};
use crate::store::base::epoch::tenant_epoch::TenantEpoch;

/// A name that no record has. Looking it up makes the kernel read the directory.
const NONEXISTENT_LOOKUP_NAME: &str = "-";

fn prefetch_shards_below(epoch: &Below, upper: &[u8]) -> Result<()> {
    let Some(upper) = epoch.open_dir_if_any(upper)? else { return Ok(()) };
    let read = |shard: Dir| shard.stat(NONEXISTENT_LOOKUP_NAME).map(drop);
    upper.entries()?.iter().try_for_each(|lower| upper.open_dir_if_any(&lower.name)?.map_or(Ok(()), read))
}

impl Disk {
    /// Starts reading all shards of a tenant in the background, unless the tenant has too many. Called when one
    /// shard was found missing from the kernel's cache.
    pub(super) fn read_shards_ahead(&self, tenant_epoch: &TenantEpoch) {
        if tenant_epoch.shards.most_uppers() > limits::READ_AHEAD_AT_ONCE {
            return;
        }
        let epoch = tenant_epoch.dir.clone();
        let read_all = move || {
            let uppers = epoch.entries().unwrap_or_default();
            thread::scope(|scope| {
                for upper in uppers.iter().take(limits::READ_AHEAD_AT_ONCE) {
                    // Errors are ignored: an operation that needs the shard gets the error itself.
                    let read = || drop(prefetch_shards_below(&epoch, &upper.name));
                    drop(thread::Builder::new().name("fencefs-ahead".into()).spawn_scoped(scope, read));
                }
            });
        };
        self.read_ahead.start_if_due(limits::READ_AHEAD_INTERVAL, || Some(read_all));
    }
}
