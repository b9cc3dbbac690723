//! The set-uid helper through which an ordinary user unmounts: `fusermount3`, or `fusermount` of FUSE 2.
//!
//! fuser runs the helper to mount. This module searches the same places, so a user who could mount can unmount.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use rustix::fs::Access;

use crate::error::{Error, Kind, Result};

const NAMES: [&str; 2] = ["fusermount3", "fusermount"];

/// Returns the helper's path, or an error that says what is missing.
pub fn find() -> Result<PathBuf> {
    let can_run = |path: &PathBuf| path.is_file() && rustix::fs::access(path, Access::EXEC_OK).is_ok();
    if let Some(path) = std::env::var_os("FUSERMOUNT_PATH").map(PathBuf::from) {
        // A name without a directory is searched for in PATH when it is run.
        if path.components().count() > 1 && !can_run(&path) {
            let sentence =
                format!("FUSERMOUNT_PATH is {}, which is not an executable file (unset it)", path.display());
            return Err(Error::new(Kind::NotFound, sentence));
        }
        return Ok(path);
    }
    let search_path = std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin".into());
    let dirs = std::env::split_paths(&search_path).chain(["/sbin", "/bin"].map(PathBuf::from));
    dirs.flat_map(|dir| NAMES.map(|name| dir.join(name))).find(can_run).ok_or_else(|| {
        let sentence = "neither fusermount3 nor fusermount is installed, and mounting without them needs \
                        root with CAP_SYS_ADMIN (install the package fuse3, or run as root; in a container: \
                        --cap-add SYS_ADMIN)";
        Error::new(Kind::NotPermitted, sentence)
    })
}

pub fn unmount(mountpoint: &Path) -> Result<()> {
    run_helper(&["-u"], mountpoint)
}

/// Unmounts even if files are open.
pub fn detach(mountpoint: &Path) -> Result<()> {
    run_helper(&["-u", "-z"], mountpoint)
}

fn run_helper(flags: &[&str], mountpoint: &Path) -> Result<()> {
    let what = format!("cannot unmount {}", mountpoint.display());
    let helper = find().map_err(|e| e.context(what.clone()))?;
    let mut command = Command::new(&helper);
    command.args(flags).arg("--").arg(mountpoint).stdin(Stdio::null());
    let output =
        command.output().map_err(|e| Error::os(format!("{what}: cannot run {}", helper.display()), e))?;
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    let kind = if stderr.contains("busy") { Kind::Busy } else { Kind::NotPermitted };
    let why = if stderr.contains("not found in") {
        "only root and the user who mounted it may unmount it"
    } else {
        &stderr
    };
    Err(Error::new(kind, format!("{what}: {why}")))
}
