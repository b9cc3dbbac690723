//! A mount whose daemon answers, and its status.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::control::status::{Status, TenantEntry};
use crate::os::mountinfo::MountEntry;

/// How long the doctor waits for one answer of a daemon or a drive.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct LiveMount<'a> {
    pub(super) mount: &'a MountEntry,
    /// The directory that the user named: the mountpoint, or one below it.
    pub(super) place: &'a Path,
    pub(super) status: &'a Status,
}

impl LiveMount<'_> {
    pub(super) fn mount_option(&self, name: &str) -> Option<&str> {
        self.status.mount_option_value(name)
    }

    /// What makes the mount read its tenants file again.
    pub(super) fn reload_or_mount_again(&self) -> &'static str {
        if self.mount_option("--supervise").is_some() { "reload" } else { "mount again" }
    }

    /// Whether `--require-drive` names a drive. The unit passes an empty one for a store on the root disk.
    pub(super) fn requires_drive(&self) -> bool {
        self.mount_option("--require-drive").is_some_and(|drive| !drive.is_empty())
    }

    /// Whether the mount shows a single tenant, whose status has that tenant's sizes.
    pub(super) fn shows_single_tenant(&self) -> bool {
        self.mount.root != Path::new("/") || self.mount_option("--tenant").is_some()
    }

    /// Each tenant with its directory. If the user named a path below the mountpoint, only the tenant containing that path.
    pub(super) fn tenants(&self) -> Vec<(PathBuf, &TenantEntry)> {
        let top = &self.mount.mountpoint;
        let is_one = self.shows_single_tenant();
        let dir_of = |tenant: &TenantEntry| if is_one { top.clone() } else { top.join(&tenant.name) };
        let tenants = self.status.tenants.iter().map(|tenant| (dir_of(tenant), tenant));
        tenants.filter(|(dir, _)| self.place == top || self.place.starts_with(dir)).collect()
    }
}
