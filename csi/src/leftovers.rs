//! Finds the stores that the chart's `erase=true` would miss because its Helm values name another path or other nodes.
//!
//! Helm forgets its values at an uninstall, so the node remembers them: the driver adds its drive to a list
//! beside its socket. `fencefs-csi await-erased` waits until no listed drive has a store, and deletes the list.

use std::fmt;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use tonic::Status;

use crate::drive::{self, none_if_not_found};
use crate::error::{FailureLogDeduplicator, Result, os_error};

const DRIVE_LIST_FILE_NAME: &str = "drives";
/// Where the chart puts the driver's socket, below kubelet's directory.
const SOCKET_DIRECTORY: &str = "plugins/csi.fencefs";
const ERASE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The chart's `drive.type` and `drive.path`, written as TYPE:PATH.
#[derive(Clone, PartialEq)]
pub(crate) struct HelmChartDrive {
    kind: String,
    path: PathBuf,
}

impl FromStr for HelmChartDrive {
    type Err = &'static str;

    fn from_str(text: &str) -> std::result::Result<Self, Self::Err> {
        match text.split_once(':') {
            Some((kind @ ("kubelet" | "mounted" | "blank" | "manual"), path)) if path.starts_with('/') => {
                Ok(HelmChartDrive { kind: kind.to_owned(), path: path.into() })
            }
            _ => Err("expected the chart's drive.type and drive.path, such as mounted:/mnt/nvme"),
        }
    }
}

impl fmt::Display for HelmChartDrive {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.kind, self.path.display())
    }
}

impl HelmChartDrive {
    /// Adds this drive to the list beside `socket`.
    pub(crate) fn add_to_drive_list(&self, socket: &Path) -> Result<()> {
        let list = socket.with_file_name(DRIVE_LIST_FILE_NAME);
        if read_drive_list(&list)?.contains(self) {
            return Ok(());
        }
        let failed = |e| os_error(format!("cannot write {}", list.display()), e);
        let mut file = File::options().create(true).append(true).open(&list).map_err(failed)?;
        // The line break comes first, so that it ends a line that a crash has cut off.
        file.write_all(format!("\n{self}").as_bytes()).map_err(failed)
    }

    fn require_erased(&self) -> Result<()> {
        if drive::has_store(&self.path)? {
            return Err(Status::failed_precondition(format!(
                "a store is left: erase it with drive.type={}, drive.path={} and a nodeSelector that selects \
                 this node",
                self.kind,
                self.path.display()
            )));
        }
        // A drive of the kind "blank" has no directory once it is erased, so a missing path needs no mounted drive.
        let has_own_drive = matches!(self.kind.as_str(), "mounted" | "blank") && self.path.exists();
        drive::require_drive_mounted(&self.path, has_own_drive)
    }
}

fn read_drive_list(list: &Path) -> Result<Vec<HelmChartDrive>> {
    let bytes = none_if_not_found(fs::read(list));
    let bytes =
        bytes.map_err(|e| os_error(format!("cannot read {}", list.display()), e))?.unwrap_or_default();
    Ok(String::from_utf8_lossy(&bytes).lines().filter_map(|line| line.parse().ok()).collect())
}

/// Returns once neither the `given` drives nor the listed ones have a store. A node that never ran the driver has no list.
pub(crate) fn wait_until_drives_have_no_store(
    kubelet_directory: &Path,
    given: &[HelmChartDrive],
) -> Result<()> {
    drive::enter_node_mount_namespace()?;
    if !kubelet_directory.join("pods").is_dir() {
        return Err(Status::failed_precondition(format!(
            "cannot tell whether a store is left, since kubelet does not use {}: correct the chart's kubeletDir",
            kubelet_directory.display()
        )));
    }
    let list = kubelet_directory.join(SOCKET_DIRECTORY).join(DRIVE_LIST_FILE_NAME);
    let mut failures = FailureLogDeduplicator::default();
    loop {
        let listed = read_drive_list(&list)?;
        let results: Vec<_> = listed.iter().chain(given).map(HelmChartDrive::require_erased).collect();
        if results.iter().all(Result::is_ok) {
            break;
        }
        failures.log("this node is not clean yet", results);
        std::thread::sleep(ERASE_POLL_INTERVAL);
    }
    none_if_not_found(fs::remove_file(&list))
        .map_err(|e| os_error(format!("cannot delete {}", list.display()), e))?;
    log::info!("no store is left on this node");
    Ok(())
}
