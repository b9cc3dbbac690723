//! A mount whose daemon answers, and its status.

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::Value;

use crate::cli::shared::control_client::option_in_force;
use crate::os::mountinfo::MountEntry;

/// How long the doctor waits for one answer of a daemon or a drive.
pub(super) const WAIT: Duration = Duration::from_secs(5);

pub(super) struct Live<'a> {
    pub(super) mount: &'a MountEntry,
    /// The directory that the user named: the mountpoint, or one below it.
    pub(super) place: &'a Path,
    pub(super) status: &'a Value,
}

impl Live<'_> {
    pub(super) fn number(&self, member: &str) -> u64 {
        self.status[member].as_u64().unwrap_or(0)
    }

    pub(super) fn strings(&self, member: &str) -> Vec<&str> {
        self.status[member].as_array().into_iter().flatten().filter_map(Value::as_str).collect()
    }

    pub(super) fn option(&self, name: &str) -> Option<&str> {
        option_in_force(self.status, name)
    }

    /// Whether the mount shows a single tenant, whose status has that tenant's sizes.
    pub(super) fn is_one_tenant(&self) -> bool {
        self.mount.root != Path::new("/") || self.option("--tenant").is_some()
    }

    /// The tenants at or around the named directory, each with its directory.
    pub(super) fn tenants(&self) -> Vec<(PathBuf, &Value)> {
        let (top, is_one) = (&self.mount.mountpoint, self.is_one_tenant());
        let tenants = self.status["tenants"].as_array().into_iter().flatten();
        tenants
            .filter_map(|tenant| {
                Some((if is_one { top.clone() } else { top.join(tenant["name"].as_str()?) }, tenant))
            })
            .filter(|(dir, _)| self.place == top || self.place.starts_with(dir))
            .collect()
    }
}
