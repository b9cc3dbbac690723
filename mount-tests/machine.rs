//! What this machine allows, found by trying it.
//!
//! A function that returns false has printed `skipped: WHY`. The summary of `scripts/test` knows the causes
//! that a container's options can cure by their words.

use std::fs::{self, OpenOptions};
use std::process::Command;
use std::sync::LazyLock;

use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use rustix::thread::{CapabilitySet, capabilities};

/// Returns `is_there`, and reports the test as skipped if that is false.
pub(crate) fn needs(what: &str, is_there: bool) -> bool {
    if !is_there {
        eprintln!("skipped: needs {what}");
    }
    is_there
}

/// Whether a filesystem of the kernel's own can be mounted. A security profile can forbid that to a process
/// that has the capability.
pub(crate) fn can_mount_tmpfs() -> bool {
    static WORKS: LazyLock<bool> = LazyLock::new(|| {
        let dir = tempfile::tempdir().unwrap();
        let mounted = mount("probe", dir.path(), "tmpfs", MountFlags::empty(), None);
        mounted.and_then(|()| unmount(dir.path(), UnmountFlags::DETACH)).is_ok()
    });
    needs("root", rustix::process::geteuid().is_root()) && needs("CAP_SYS_ADMIN", *WORKS)
}

/// Whether a store can be mounted.
pub(crate) fn can_mount() -> bool {
    let device = OpenOptions::new().read(true).write(true).open("/dev/fuse");
    can_mount_tmpfs() && needs("/dev/fuse", device.is_ok())
}

/// Whether a store can be mounted from a disk image.
pub(crate) fn can_mount_images() -> bool {
    static WORKS: LazyLock<bool> = LazyLock::new(|| {
        let image = tempfile::NamedTempFile::new().unwrap();
        image.as_file().set_len(1 << 20).unwrap();
        let script =
            r#"PATH=$PATH:/usr/sbin:/sbin; device=$(losetup --find --show "$0"); losetup -d "$device""#;
        Command::new("sh").args(["-ec", script]).arg(image.path()).output().unwrap().status.success()
    });
    can_mount() && needs("loop devices", *WORKS)
}

/// Whether a store can be mounted by a process that also has these capabilities.
pub(crate) fn can_mount_with(wanted: CapabilitySet) -> bool {
    let held = capabilities(None).unwrap().effective;
    can_mount() && wanted.iter_names().all(|(name, one)| needs(&format!("CAP_{name}"), held.contains(one)))
}

/// Whether a daemon's descriptors, environment and system calls can be read in /proc.
pub(crate) fn can_inspect_daemons() -> bool {
    can_mount_with(CapabilitySet::SYS_PTRACE)
}

/// Whether a daemon can tell a writer that was killed from one that has exited.
pub(crate) fn can_see_kills() -> bool {
    can_mount_with(CapabilitySet::SYS_PTRACE)
}

/// Whether a mount can be handed to another daemon, by a reload or a take-over.
pub(crate) fn can_hand_over() -> bool {
    can_mount_with(CapabilitySet::SYS_PTRACE | CapabilitySet::NET_ADMIN)
}

/// Whether the kernel can be made to drop a mount's cached entries.
pub(crate) fn can_drop_caches() -> bool {
    let file = OpenOptions::new().write(true).open("/proc/sys/vm/drop_caches");
    can_mount() && needs("a writable /proc/sys", file.is_ok())
}

/// Whether the kernel has at least this version.
pub(crate) fn has_linux(major: u32, minor: u32) -> bool {
    needs(&format!("Linux {major}.{minor}"), is_linux_at_least(major, minor))
}

/// The same without a report, for a test that runs either way.
pub(crate) fn is_linux_at_least(major: u32, minor: u32) -> bool {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
    let mut numbers = release.split(['.', '-']).map_while(|n| n.parse::<u32>().ok());
    (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0)) >= (major, minor)
}
