//! The directory of the stand-in, a fallback store in memory for `--serve-without-drive` and `--max-wait`.
//!
//! It lies in a tmpfs that is mounted nowhere, and so lasts for as long as a process has it open. The daemon makes it. Its
//! supervisor keeps it open too, so that the next daemon finds the tenants and directories that were made in it.

use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags};

use crate::error::{Error, Result};
use crate::os::other_process;

/// The directory's path within its tmpfs. Other processes recognise the descriptor by this path in /proc.
const DIR_PATH_IN_TMPFS: &str = "/fencefs-stand-in";
/// Where a tenants file's text is saved. It lies outside the stand-in store's directory, where it would be a foreign file.
const SAVED_TENANTS_FILE: &str = "../tenants";
/// Where the names are listed that the stand-in has reported as absent.
const ABSENT_NAMES_DIR: &str = "../absent";
/// The options of the tmpfs. It takes memory only for what it holds.
const TMPFS_LIMIT_OPTIONS: [(&str, &str); 2] = [("size", "64m"), ("nr_inodes", "131072")];
const FLAGS: OFlags = OFlags::PATH.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

#[derive(Debug)]
pub(crate) struct StandInDir(OwnedFd);

impl StandInDir {
    /// Makes an empty directory for a stand-in store in a new tmpfs.
    pub(crate) fn new() -> Result<StandInDir> {
        let made = || {
            let context = rustix::mount::fsopen("tmpfs", FsOpenFlags::FSOPEN_CLOEXEC)?;
            for (option, value) in TMPFS_LIMIT_OPTIONS {
                rustix::mount::fsconfig_set_string(&context, option, value)?;
            }
            rustix::mount::fsconfig_create(&context)?;
            let root =
                rustix::mount::fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?;
            rustix::fs::mkdirat(&root, &DIR_PATH_IN_TMPFS[1..], Mode::RWXU)?;
            rustix::fs::openat(&root, &DIR_PATH_IN_TMPFS[1..], FLAGS, Mode::empty())
        };
        made().map(StandInDir).map_err(|e| Error::os("cannot make a tmpfs to stand in for the drive", e))
    }

    /// Opens the stand-in store's directory that the process `pid` has open, if it has one.
    pub(crate) fn of_process(pid: u32) -> Option<StandInDir> {
        let number = other_process::descriptor_number(pid, Path::new(DIR_PATH_IN_TMPFS))?;
        rustix::fs::open(format!("/proc/{pid}/fd/{number}"), FLAGS, Mode::empty()).ok().map(StandInDir)
    }

    /// Renames the directory, so that no process finds this stand-in store again through a descriptor that is still open.
    pub(crate) fn rename_as_retired(&self) -> Result<()> {
        let renamed = rustix::fs::renameat(&self.0, format!("..{DIR_PATH_IN_TMPFS}"), &self.0, "../retired");
        renamed.map_err(|e| Error::os("cannot retire the stand-in", e))
    }

    /// Saves the text of a tenants file that was applied to the stand-in store, so that the real store can get it later.
    pub(crate) fn save_tenants_file(&self, text: &str) -> Result<()> {
        let unfinished = self.path().join(SAVED_TENANTS_FILE).with_extension("new");
        let written = std::fs::write(&unfinished, text);
        let kept = written.and_then(|()| std::fs::rename(&unfinished, self.path().join(SAVED_TENANTS_FILE)));
        kept.map_err(|e| Error::os("cannot keep the tenants file for the store", e))
    }

    /// The text that [`StandInDir::save_tenants_file`] has saved last, if any.
    pub(crate) fn saved_tenants_file(&self) -> Option<String> {
        std::fs::read_to_string(self.path().join(SAVED_TENANTS_FILE)).ok()
    }

    pub(crate) fn absent_names_path(&self) -> PathBuf {
        self.path().join(ABSENT_NAMES_DIR)
    }

    /// A path by which this process reaches the directory, for as long as `self` lives.
    pub(crate) fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.0.as_raw_fd()).into()
    }
}
