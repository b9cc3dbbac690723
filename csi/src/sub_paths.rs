//! A pod's `subPath`: kubelet binds a directory inside the volume, and does not tell the driver.
//!
//! A removal would delete that directory under the running pod. So a volume with such a mount keeps its directories.

use std::collections::HashSet;

use rustix::mount::UnmountFlags;

use crate::cache::OpenedCacheMount;
use crate::driver::Driver;
use crate::error::{Result, os_error};
use crate::mount_table::{Mount, MountTable};
use crate::volume_id::VolumeId;

/// The `subPath` mounts whose volume has been set to keep its directories at a removal, by mount ID and volume.
#[derive(Default)]
pub(crate) struct ProtectedSubPathMounts(HashSet<(String, String)>);

impl ProtectedSubPathMounts {
    /// Makes the volume of each new `subPath` mount keep its directories, and returns the failures.
    pub(crate) fn protect_new_mounts_dirs_from_removals(
        &mut self,
        driver: &Driver,
        table: &MountTable,
    ) -> Vec<Result<()>> {
        let Some(live) = table.store_at(&driver.mountpoint) else { return Vec::new() };
        let known = std::mem::take(&mut self.0);
        let mut results = Vec::new();
        for (mount, tenant) in table.mounts_of_tenant_subdirectories(live) {
            let Some(id) = VolumeId::parse(tenant) else { continue };
            let key = (mount.id.clone(), id.to_string());
            let protect = || OpenedCacheMount::open(&driver.mountpoint)?.set_keeps_directories(&id, true);
            match if known.contains(&key) { Ok(()) } else { protect() } {
                Ok(()) => drop(self.0.insert(key)),
                Err(e) => results.push(Err(e)),
            }
        }
        results
    }
}

/// Returns whether kubelet has made this mount for a `subPath`, at `volume-subpaths/VOLUME/CONTAINER/INDEX`.
pub(crate) fn is_sub_path_mount(mount: &Mount) -> bool {
    mount.path.ancestors().nth(3).is_some_and(|directory| directory.ends_with("volume-subpaths"))
}

/// Unmounts a pod's `subPath` bind mount that is left from an earlier mount of the store. kubelet starts no container while
/// the dead bind mount exists, and creates a new bind mount once it is gone.
pub(crate) fn unmount_dead_sub_path(dead: &Mount, live: &Mount) -> Result<()> {
    // Newer versions of kubelet replace a dead mount themselves.
    if !MountTable::read()?.at(&dead.path).is_some_and(|mount| mount.is_superseded_by(live)) {
        return Ok(());
    }
    let at = dead.path.display();
    rustix::mount::unmount(&dead.path, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)
        .map_err(|e| os_error(format!("cannot unmount the dead subPath at {at}"), e))?;
    log::info!("unmounted the dead subPath at {at}; its container gets the volume back when it restarts");
    Ok(())
}
