//! A pod's `subPath`: kubelet binds a directory inside the volume, and does not tell the driver.
//!
//! A removal would delete that directory under the running pod. So a volume with such a mount keeps its directories.

use std::collections::HashSet;

use crate::cache::Cache;
use crate::driver::Driver;
use crate::error::Result;
use crate::mount_table::MountTable;
use crate::volume_id::VolumeId;

/// The mounts whose volume is set to keep its directories, by mount ID and volume.
#[derive(Default)]
pub(crate) struct SubPaths(HashSet<(String, String)>);

impl SubPaths {
    /// Returns a result for each new mount.
    pub(crate) fn protect(&mut self, driver: &Driver, table: &MountTable) -> Vec<Result<()>> {
        let Some(live) = table.store_at(&driver.mountpoint) else { return Vec::new() };
        let (known, mut results) = (std::mem::take(&mut self.0), Vec::new());
        for (mount, tenant) in table.inside_tenants(live) {
            let Some(id) = VolumeId::parse(tenant) else { continue };
            let key = (mount.id.clone(), id.to_string());
            let protect = || Cache::open(&driver.mountpoint)?.set_keeps_directories(&id, true);
            match if known.contains(&key) { Ok(()) } else { protect() } {
                Ok(()) => drop(self.0.insert(key)),
                Err(e) => results.push(Err(e)),
            }
        }
        results
    }
}
