//! The doctor's calls that can block on a mount or a drive. They run in a helper process, and change nothing.

use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::{Access, AtFlags, Dir, Mode, OFlags};
use rustix::process::{Gid, Uid, geteuid};
use rustix::thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::channels::lock_file;

/// How many of a tenant's entries are searched for a directory that the user cannot write.
const MAX_DIR_ENTRIES_SAMPLED: usize = 64;

/// The store's filesystem, and the process that has locked the store.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Disk {
    pub(super) bytes: u64,
    pub(super) free_bytes: u64,
    /// `None` if the filesystem makes inodes as needed.
    pub(super) free_inodes: Option<u64>,
    pub(super) daemon: Option<u32>,
}

/// Measures the [`Disk`] of a store.
pub(in crate::cli) fn probe_store_disk(store: &Path) -> io::Result<Value> {
    let stat = rustix::fs::statvfs(store)?;
    Ok(json!(Disk {
        bytes: stat.f_blocks.saturating_mul(stat.f_frsize),
        free_bytes: stat.f_bavail.saturating_mul(stat.f_frsize),
        free_inodes: (stat.f_files > 0).then_some(stat.f_favail),
        daemon: lock_file::last_lock_holder_pid(store),
    }))
}

/// The IDs that an engine runs with.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct User {
    pub(super) uid: u32,
    pub(super) gid: u32,
    pub(super) groups: Vec<u32>,
}

/// What a user may do in a tenant's directory.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct UserDirectoryRights {
    pub(super) can_write: bool,
    /// Whether the directories above admit the user. A container's volume bypasses them.
    pub(super) can_reach: bool,
    /// The name of a subdirectory that the user cannot write, if one was found.
    pub(super) closed_child: Option<String>,
    pub(super) owner: (u32, u32),
    pub(super) mode: u32,
    /// The extra group (`fsGroup`) that a Kubernetes pod needs to get these permissions.
    pub(super) fs_group: Option<u32>,
}

/// Asks the kernel for the [`UserDirectoryRights`] in `dir` of the [`User`] on the next line of stdin, so that ACLs and
/// mount options count.
pub(in crate::cli) fn probe_user_rights(dir: &Path) -> io::Result<Value> {
    let user: User = serde_json::from_str(&io::stdin().lines().next().transpose()?.unwrap_or_default())?;
    let opened = rustix::fs::open(dir, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
    let stat = rustix::fs::fstat(&opened)?;
    let as_user = || {
        if geteuid().is_root() {
            let uid = Uid::from_raw(user.uid);
            let gid = Gid::from_raw(user.gid);
            match set_thread_groups(&user.groups.iter().copied().map(Gid::from_raw).collect::<Vec<_>>()) {
                // A user namespace may forbid the call even to root, who needs it only to check somebody else.
                Err(rustix::io::Errno::PERM) if uid.is_root() => {}
                set => set?,
            }
            set_thread_res_gid(gid, gid, gid)?;
            set_thread_res_uid(uid, uid, uid)?;
        }
        let can_write = rustix::fs::accessat(&opened, ".", WRITE_AND_SEARCH_ACCESS, AtFlags::empty()).is_ok();
        Ok(json!(UserDirectoryRights {
            can_write,
            can_reach: rustix::fs::access(dir, Access::EXISTS).is_ok(),
            closed_child: can_write.then(|| find_unwritable_subdirectory(&opened)).flatten(),
            owner: (stat.st_uid, stat.st_gid),
            mode: stat.st_mode & 0o7777,
            fs_group: None,
        }))
    };
    // Use a thread of its own, since the user and group IDs change only for the calling thread.
    std::thread::scope(|scope| scope.spawn(as_user).join())
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

const WRITE_AND_SEARCH_ACCESS: Access = Access::WRITE_OK.union(Access::EXEC_OK);

fn find_unwritable_subdirectory(dir: &OwnedFd) -> Option<String> {
    let listed = rustix::fs::openat(dir, ".", OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty()).ok()?;
    let entries = Dir::new(listed).ok()?.map_while(Result::ok).take(MAX_DIR_ENTRIES_SAMPLED);
    entries
        .filter(|entry| entry.file_type().is_dir() && !entry.file_name().to_bytes().starts_with(b"."))
        .find(|entry| {
            rustix::fs::accessat(dir, entry.file_name(), WRITE_AND_SEARCH_ACCESS, AtFlags::empty())
                == Err(rustix::io::Errno::ACCESS)
        })
        .map(|entry| entry.file_name().to_string_lossy().into_owned())
}
