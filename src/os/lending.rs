//! The private mount through which the daemon opens records to pass their descriptors to clients, and who may get them.
//!
//! The mount is a read-only clone of the store's, and is attached nowhere. It is idmapped so that records have no owner in
//! it. An owner could take a file lease on a record, which would fail the daemon's own opens.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::LazyLock;

use rustix::fs::{Mode, OFlags};
use rustix::mount::{OpenTreeFlags, open_tree};
use rustix::process::{Pid, WaitOptions};
use rustix::thread::{CapabilitySet, CapabilitySets, capabilities, set_capabilities};

use super::calling_thread::CAP_SYS_ADMIN;
use super::dir::Dir;
use super::handle::Handles;
use super::idmap::is_proc_of_own_pid_namespace;
use super::thread_status::ThreadStatus;
use crate::error::{Error, Kind, Result};

/// The only user ID in the idmapping of the mount for clients' descriptors, since a mapping cannot be empty. This user
/// could take file leases there, so no client gets a descriptor of its records, and no file can be given to it. The ID is
/// drawn from a billion at each boot, so no program can depend on it. A boot's daemons agree on it, and no descriptor
/// outlives a boot.
pub(crate) static ONLY_IDMAPPED_UID: LazyLock<u32> = LazyLock::new(|| {
    let random = super::kernel::boot_id().get(..8).and_then(|digits| u32::from_str_radix(digits, 16).ok());
    1 << 31 | random.unwrap_or(u32::MAX) >> 2
});
/// Clients with `CAP_DAC_READ_SEARCH` (opens any file by handle) or `CAP_LEASE` (leases any file) get no descriptors.
const CAPS_BARRING_FD_PASSING: u64 = 1 << 2 | 1 << 28;

/// The user namespace that defines the idmapping of the private read-only mount for clients' descriptors.
pub(crate) struct IdmapUserNamespace(File);

impl IdmapUserNamespace {
    /// Creates the user namespace. That needs `CAP_SETUID` and `CAP_SETGID`, so call it before the daemon drops them.
    #[expect(unsafe_code, reason = "rustix does not have clone(2)")]
    pub(crate) fn new() -> Result<IdmapUserNamespace> {
        if !super::privileges::is_root() || !is_proc_of_own_pid_namespace() {
            return Err(Error::new(Kind::Unsupported, "it needs root, and the daemon's own /proc"));
        }
        let failed = |e| Error::os("cannot create a user namespace", e);
        // A process with threads cannot unshare a user namespace. A child's namespace stays in /proc until it is reaped.
        // SAFETY: the child has a copy of the memory, as after fork(2), and only exits.
        let child = unsafe {
            match libc::syscall(libc::SYS_clone, libc::c_long::from(libc::CLONE_NEWUSER), 0, 0, 0, 0) {
                0 => libc::_exit(0),
                ..0 => return Err(failed(io::Error::last_os_error())),
                child => child as i32,
            }
        };
        let map = |name| fs::write(format!("/proc/{child}/{name}"), format!("{0} {0} 1", *ONLY_IDMAPPED_UID));
        let users = map("uid_map").and(map("gid_map")).and(File::open(format!("/proc/{child}/ns/user")));
        let waited = rustix::process::waitpid(
            Pid::from_raw(child),
            WaitOptions::from_bits_retain(libc::__WALL as u32),
        );
        waited.map_err(io::Error::from).and(users).map(IdmapUserNamespace).map_err(failed)
    }

    /// Opens `dir` through a new read-only, idmapped mount, which is attached nowhere and lasts as long as its descriptors.
    #[expect(unsafe_code, reason = "rustix does not have mount_setattr(2)")]
    pub(crate) fn open_in_idmapped_mount(&self, dir: &Dir) -> Result<OwnedFd> {
        let failed = |e| Error::os("cannot clone the mount of the store's filesystem", e);
        let how =
            OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_EMPTY_PATH;
        let tree = open_tree(dir.as_fd(), "", how).map_err(failed)?;
        // Open it before the idmapping is set: even root may not open a private directory that has no owner.
        let opened = rustix::fs::openat(&tree, ".", OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())
            .map_err(failed)?;
        let limits = libc::MOUNT_ATTR_RDONLY
            | libc::MOUNT_ATTR_NOSUID
            | libc::MOUNT_ATTR_NODEV
            | libc::MOUNT_ATTR_NOEXEC;
        let attr = libc::mount_attr {
            attr_set: limits | libc::MOUNT_ATTR_IDMAP,
            attr_clr: 0,
            propagation: 0,
            userns_fd: self.0.as_raw_fd() as u64,
        };
        // SAFETY: the path ends in NUL, and the kernel reads only the given size of `attr`.
        let done = unsafe {
            let tree = tree.as_raw_fd();
            let flags = libc::AT_EMPTY_PATH;
            libc::syscall(
                libc::SYS_mount_setattr,
                tree,
                c"".as_ptr(),
                flags,
                &raw const attr,
                size_of_val(&attr),
            )
        };
        let why = "cannot make an idmapped mount of the store, which needs Linux 5.12, for btrfs 5.15 and for tmpfs 6.3";
        if done == 0 { Ok(opened) } else { Err(Error::os(why, io::Error::last_os_error())) }
    }
}

/// Fails if a file's owner can take a file lease on it `through` the idmapped mount for clients' descriptors. Before Linux
/// 6.3 leases ignored idmappings, unless the fix was backported. Such a kernel is tested with a temporary file in `dir`.
pub(crate) fn require_idmap_blocks_file_leases(through: &Handles, dir: &Dir) -> Result<()> {
    if super::kernel::release() >= (6, 3) {
        return Ok(());
    }
    let file = dir.create_unnamed_file()?;
    super::chmod(&file, 0o444)?;
    let why = "this kernel would let a client take a lease on a lent record; install its latest update, or Linux 6.3 or newer";
    match through.open(through.of(&file))? {
        Some(lent) if is_denied_a_lease(&lent)? => Ok(()),
        _ => Err(Error::new(Kind::Unsupported, why)),
    }
}

/// Whether this thread, without `CAP_LEASE`, is denied a lease because it does not own the file.
fn is_denied_a_lease(file: &File) -> Result<bool> {
    let failed = |e: rustix::io::Errno| Error::os("cannot change a thread's capabilities", e);
    let own = capabilities(None).map_err(failed)?;
    let without = CapabilitySets { effective: own.effective.difference(CapabilitySet::LEASE), ..own };
    set_capabilities(None, without).map_err(failed)?;
    let asked = super::lease::fcntl(file, libc::F_SETLEASE, libc::F_RDLCK);
    set_capabilities(None, own).map_err(failed)?;
    Ok(asked.is_err_and(|e| e.raw_os_error() == Some(libc::EACCES)))
}

/// Whether a Unix socket has sent a message that its peer has neither read nor discarded.
#[expect(unsafe_code, reason = "rustix does not have SIOCOUTQ")]
pub(crate) fn has_message_unread_by_peer(socket: &OwnedFd) -> bool {
    let mut bytes: libc::c_int = 0;
    // SAFETY: the request, which is SIOCOUTQ for a socket, writes one integer.
    let done = unsafe { libc::ioctl(socket.as_raw_fd(), libc::TIOCOUTQ, &raw mut bytes) };
    done == 0 && bytes > 0
}

/// Whether a record's descriptor can be passed to a thread without giving it new power. False if /proc does not show it.
pub(crate) fn may_receive_record_descriptor(tid: u32) -> bool {
    let status = ThreadStatus::of(tid);
    let Some((permitted, effective)) = status.mask("CapPrm").zip(status.mask("CapEff")) else { return false };
    // CAP_SYS_ADMIN exempts a thread: it is an administrator anyway, or is privileged only in its own user namespace.
    permitted & CAPS_BARRING_FD_PASSING == 0 || effective >> CAP_SYS_ADMIN & 1 == 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_file_of_another_user_is_denied_a_lease() {
        let file = tempfile::tempfile().unwrap();
        let before = capabilities(None).unwrap();
        assert!(!is_denied_a_lease(&file).unwrap());
        if crate::os::privileges::is_root() {
            crate::os::chown(&file, Some(1234), None).unwrap();
            assert!(is_denied_a_lease(&file).unwrap());
        }
        assert_eq!(capabilities(None).unwrap(), before);
    }
}
