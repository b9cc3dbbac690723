//! Follows the mount table, and rebinds published volumes after the store was mounted anew. The old bind mounts are dead, and kubelet
//! does not publish twice.

use std::path::Path;
use std::time::Duration;

use crate::bind::{self, BindOptions};
use crate::cache::Cache;
use crate::driver::Driver;
use crate::error::{LastingFailures, Result};
use crate::mount_table::{Changes, MountTable};
use crate::publication::Publication;
use crate::sub_paths::SubPaths;
use crate::volume_id::VolumeId;

const INTERVAL: Duration = Duration::from_secs(1);
/// Bounds how often the mount table is read while a node starts many pods.
const LEAST_INTERVAL: Duration = Duration::from_millis(100);

/// Runs for the life of the process.
pub(crate) fn watch(driver: &Driver) -> ! {
    let (mut sub_paths, changes) = (SubPaths::default(), Changes::watch());
    let (mut of_rebinding, mut of_sub_paths) = (LastingFailures::default(), LastingFailures::default());
    loop {
        let table = MountTable::read();
        of_rebinding.log(
            "cannot mount a volume again after the fencefs mount was replaced (retrying every second)",
            table.as_ref().map_or_else(|e| vec![Err(e.clone())], |table| rebind_all(driver, table)),
        );
        of_sub_paths.log(
            "a remove-all would take a subPath from its pod (retrying every second)",
            table.iter().flat_map(|table| sub_paths.protect(driver, table)),
        );
        std::thread::sleep(LEAST_INTERVAL);
        changes.wait(INTERVAL - LEAST_INTERVAL);
    }
}

fn rebind_all(driver: &Driver, table: &MountTable) -> Vec<Result<()>> {
    let dead = table.store_at(&driver.mountpoint).into_iter().flat_map(|live| table.superseded_by(live));
    dead.filter_map(|mount| Some(rebind(driver, &VolumeId::parse(mount.directory.as_ref()?)?, &mount.path)))
        .collect()
}

fn rebind(driver: &Driver, id: &VolumeId, target: &Path) -> Result<()> {
    // Without the lock first: a call for this volume must not be refused while the daemon hangs.
    drop(Cache::open(&driver.mountpoint)?);
    let _lock = driver.locks.try_lock(id)?;
    let cache = Cache::open(&driver.mountpoint)?;
    // The target may have been unpublished before the lock was taken.
    if let Some(dead) = MountTable::read()?.at(target)
        && dead.is_of(id.as_str())
        && dead.is_superseded_by(&cache.mount)
    {
        if let Some(publication) = Publication::noted(id, target) {
            publication.ensure_tenant(driver, &cache, id)?;
            publication.grant_group(&cache, id)?;
        }
        bind::attach(id, &cache.directory(id)?, target, BindOptions::of(dead))?;
        log::info!("mounted {id} again at {} after the fencefs mount was replaced", target.display());
    }
    Ok(())
}
