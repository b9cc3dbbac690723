//! Rebinds published volumes after the store was mounted anew. The old bind mounts are dead, and kubelet does not publish twice.

use std::collections::HashSet;
use std::path::Path;
use std::time::Duration;

use crate::bind::{self, BindOptions};
use crate::cache::Cache;
use crate::driver::Driver;
use crate::error::Result;
use crate::mount_table::MountTable;
use crate::publication::Publication;
use crate::volume_id::VolumeId;

const INTERVAL: Duration = Duration::from_secs(1);

/// Runs for the life of the process. A lasting failure is logged once.
pub(crate) fn watch(driver: &Driver) -> ! {
    let mut logged = HashSet::new();
    loop {
        let failures = rebind_all(driver).unwrap_or_else(|e| [e.message().to_owned()].into());
        failures.difference(&logged).for_each(|failure| log::warn!("cannot mount a volume again after the fencefs mount was replaced (retrying every second): {failure}"));
        logged = failures;
        std::thread::sleep(INTERVAL);
    }
}

/// Returns the failures.
fn rebind_all(driver: &Driver) -> Result<HashSet<String>> {
    let table = MountTable::read()?;
    let dead = table.store_at(&driver.mountpoint).into_iter().flat_map(|live| table.superseded_by(live));
    let failures = dead
        .filter_map(|mount| rebind(driver, &VolumeId::parse(mount.directory.as_ref()?)?, &mount.path).err());
    Ok(failures.map(|e| e.message().to_owned()).collect())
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
