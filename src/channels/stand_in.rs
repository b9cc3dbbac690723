//! The directory of a mount's stand-in store (`--serve-without-drive` and `--max-wait`).
//!
//! It lies in a tmpfs that is mounted nowhere, and so lasts for as long as a process has it open. The daemon makes it. Its
//! supervisor keeps it open too, so that the next daemon finds the tenants and directories that were made in it.

use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags};

use crate::error::{Error, Result};
use crate::os::other_process;

/// Other processes recognise the descriptor by this path, which is the directory's in its tmpfs.
const PATH: &str = "/fencefs-stand-in";
/// The file for the text of a tenants file. It lies beside the directory, which is a store.
const TENANTS: &str = "../tenants";
/// The options of the tmpfs. It takes memory only for what it holds.
const LIMITS: [(&str, &str); 2] = [("size", "64m"), ("nr_inodes", "131072")];
const FLAGS: OFlags = OFlags::PATH.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// An open directory of a stand-in.
#[derive(Debug)]
pub(crate) struct StandInDir(OwnedFd);

impl StandInDir {
    /// Makes an empty one.
    pub(crate) fn new() -> Result<StandInDir> {
        let made = || {
            let context = rustix::mount::fsopen("tmpfs", FsOpenFlags::FSOPEN_CLOEXEC)?;
            for (option, value) in LIMITS {
                rustix::mount::fsconfig_set_string(&context, option, value)?;
            }
            rustix::mount::fsconfig_create(&context)?;
            let root =
                rustix::mount::fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?;
            rustix::fs::mkdirat(&root, &PATH[1..], Mode::RWXU)?;
            rustix::fs::openat(&root, &PATH[1..], FLAGS, Mode::empty())
        };
        made().map(StandInDir).map_err(|e| Error::os("cannot make a tmpfs to stand in for the drive", e))
    }

    /// Opens the one that another process has open.
    pub(crate) fn of(pid: u32) -> Option<StandInDir> {
        let number = other_process::descriptor_number(pid, Path::new(PATH))?;
        rustix::fs::open(format!("/proc/{pid}/fd/{number}"), FLAGS, Mode::empty()).ok().map(StandInDir)
    }

    /// Renames it, so that no process takes a descriptor that is still open for that of a stand-in.
    pub(crate) fn retire(&self) -> Result<()> {
        let renamed = rustix::fs::renameat(&self.0, format!("..{PATH}"), &self.0, "../retired");
        renamed.map_err(|e| Error::os("cannot retire the stand-in", e))
    }

    /// Keeps the text of a tenants file that was applied to the stand-in, and that the store has yet to get.
    pub(crate) fn keep_tenants(&self, text: &str) -> Result<()> {
        let unfinished = self.path().join(TENANTS).with_extension("new");
        let written = std::fs::write(&unfinished, text);
        let kept = written.and_then(|()| std::fs::rename(&unfinished, self.path().join(TENANTS)));
        kept.map_err(|e| Error::os("cannot keep the tenants file for the store", e))
    }

    /// The text of the last [`StandInDir::keep_tenants`].
    pub(crate) fn tenants(&self) -> Option<String> {
        std::fs::read_to_string(self.path().join(TENANTS)).ok()
    }

    /// A path that leads there from this process, for as long as `self` lives.
    pub(crate) fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.0.as_raw_fd()).into()
    }
}
