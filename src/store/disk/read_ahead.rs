//! Shard directories that are not in memory, read together: who has to wait for one would wait for the next as well, and for a rename
//! everybody who works in the same directory of the mount waits along.

use std::thread;

use super::Disk;
use crate::config::limits;
use crate::error::Result;
use crate::os::{Below, Dir};
use crate::store::index::home::TenantEpoch;

/// A name that no record has: to look for it, the directory is read.
const ABSENT_NAME: &str = "-";

fn read(epoch: &Below, upper: &[u8]) -> Result<()> {
    let Some(upper) = epoch.open_dir_if_any(upper)? else { return Ok(()) };
    let read = |shard: Dir| shard.stat(ABSENT_NAME).map(drop);
    upper.entries()?.iter().try_for_each(|lower| upper.open_dir_if_any(&lower.name)?.map_or(Ok(()), read))
}

impl Disk {
    /// A shard of this tenant is not in memory: reads them all beside the caller, where they are few.
    pub(super) fn read_shards_ahead(&self, tenant_epoch: &TenantEpoch) {
        if tenant_epoch.shards.most_uppers() > limits::READ_AHEAD_AT_ONCE {
            return;
        }
        let epoch = tenant_epoch.dir.clone();
        let read_all = move || {
            let uppers = epoch.entries().unwrap_or_default();
            thread::scope(|scope| {
                for upper in uppers.iter().take(limits::READ_AHEAD_AT_ONCE) {
                    // Whoever needs what could not be read here is told why.
                    let read = || drop(read(&epoch, &upper.name));
                    drop(thread::Builder::new().name("fencefs-ahead".into()).spawn_scoped(scope, read));
                }
            });
        };
        self.read_ahead.start_if_due(limits::READ_AHEAD_INTERVAL, || Some(read_all));
    }
}
