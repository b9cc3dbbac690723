//! Follows the mount table, and rebinds published volumes after the store was mounted anew. The old bind mounts are dead,
//! and kubelet does not publish twice.
//!
//! For each volume, one dead mount stays below the new one until the pod ends. With passthrough, files that were
//! open for reading stay readable. Other open files and working directories stay dead.

use std::path::Path;
use std::time::Duration;

use crate::bind::{self, BindOptions};
use crate::cache::OpenedCacheMount;
use crate::driver::Driver;
use crate::error::{FailureLogDeduplicator, Result};
use crate::mount_table::{MountTable, MountTableWatcher};
use crate::publication::PublishedVolumeSettings;
use crate::sub_paths::{self, ProtectedSubPathMounts};
use crate::volume_id::VolumeId;

const REPAIR_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Bounds how often the mount table is read while a node starts many pods.
const MIN_MOUNT_TABLE_READ_INTERVAL: Duration = Duration::from_millis(100);

/// Runs for the life of the process.
pub(crate) fn watch_and_rebind_volumes(driver: &Driver) -> ! {
    let mut sub_paths = ProtectedSubPathMounts::default();
    let changes = MountTableWatcher::watch();
    let mut of_rebinding = FailureLogDeduplicator::default();
    let mut of_sub_paths = FailureLogDeduplicator::default();
    loop {
        let table = MountTable::read();
        of_rebinding.log(
            "cannot mount a volume again after the fencefs mount was replaced (retrying every second)",
            table.as_ref().map_or_else(|e| vec![Err(e.clone())], |table| rebind_all(driver, table)),
        );
        of_sub_paths.log(
            "a remove-all would take a subPath from its pod (retrying every second)",
            table.iter().flat_map(|table| sub_paths.protect_new_mounts_dirs_from_removals(driver, table)),
        );
        std::thread::sleep(MIN_MOUNT_TABLE_READ_INTERVAL);
        changes.wait(REPAIR_CHECK_INTERVAL - MIN_MOUNT_TABLE_READ_INTERVAL);
    }
}

fn rebind_all(driver: &Driver, table: &MountTable) -> Vec<Result<()>> {
    let Some(live) = table.store_at(&driver.mountpoint) else { return Vec::new() };
    let mut results = Vec::new();
    for dead in table.dead_mounts_superseded_by(live) {
        if let Some(id) = dead.directory.as_deref().and_then(VolumeId::parse) {
            results.push(rebind(driver, &id, &dead.path));
        } else if sub_paths::is_sub_path_mount(dead) {
            results.push(sub_paths::unmount_dead_sub_path(dead, live));
        }
    }
    results
}

fn rebind(driver: &Driver, id: &VolumeId, target: &Path) -> Result<()> {
    // Try the daemon without the lock first: if it hangs, the lock would make other calls for this volume fail.
    drop(OpenedCacheMount::open_allowing_stand_in_store(&driver.mountpoint)?);
    let _lock = driver.locks.try_lock(id)?;
    let cache = OpenedCacheMount::open_allowing_stand_in_store(&driver.mountpoint)?;
    // The target may have been unpublished before the lock was taken.
    if let Some(dead) = MountTable::read()?.at(target)
        && dead.is_of_tenant(id.as_str())
        && dead.is_superseded_by(&cache.mount)
    {
        if let Some(publication) = PublishedVolumeSettings::load_from_parent_xattr(id, target) {
            publication.ensure_tenant(driver, &cache, id)?;
            publication.grant_group(&cache, id)?;
        }
        bind::attach(id, &cache.open_tenant_directory(id)?, target, BindOptions::of(dead))?;
        log::info!("mounted {id} again at {} after the fencefs mount was replaced", target.display());
    }
    Ok(())
}
