//! Facts of the running kernel and its filesystems.

use std::os::fd::AsFd;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::fs::{CWD, Mode, OFlags, ResolveFlags};

use crate::error::{Error, Kind, Result};

/// A feature of FUSE_SUPER_MAGIC that a mount uses if the kernel has it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FuseKernelFeature {
    Passthrough,
    Resend,
    Epoch,
    Prune,
    /// Invalidating an entry drops a cached miss (a negative dentry).
    MissInvalidation,
    /// An invalidation drops a cached name, or cached attributes.
    Invalidation,
}

impl FuseKernelFeature {
    pub(crate) const ALL: [FuseKernelFeature; 6] = [
        Self::Passthrough,
        Self::Resend,
        Self::Epoch,
        Self::Prune,
        Self::MissInvalidation,
        Self::Invalidation,
    ];

    /// The feature's name in the status.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Passthrough => "passthrough",
            Self::Resend => "resend",
            Self::Epoch => "epoch",
            Self::Prune => "prune",
            Self::MissInvalidation => "miss_invalidation",
            Self::Invalidation => "invalidation",
        }
    }

    /// A sentence with the feature's name, the Linux release that has it, and what its absence costs.
    pub(crate) fn describe(self) -> String {
        let (release, cost) = match self {
            Self::Passthrough => ("6.9", "the daemon copies all data, which is slower"),
            Self::Resend => ("6.9", "a hand-over fails calls that wait for a removal"),
            Self::Epoch => ("6.16", "removals and hand-overs take longer with many keys"),
            Self::Prune => ("6.18", "a removal can detach working directories"),
            Self::MissInvalidation => {
                ("before 6.19 or from 7.1.4", "misses are not cached, so each costs a request")
            }
            Self::Invalidation => {
                ("2.6.31", "no names or attributes are cached, so each part of a path costs requests")
            }
        };
        format!("{} (Linux {release}): {cost}", self.name())
    }
}

/// The features that the mount has found missing. Distributions backport features, so the release number does not tell.
static MISSING: [AtomicBool; FuseKernelFeature::ALL.len()] = [const { AtomicBool::new(false) }; _];

/// Records that the kernel lacks a feature.
pub(crate) fn mark_feature_missing(feature: FuseKernelFeature) {
    MISSING[feature as usize].store(true, Ordering::Relaxed);
}

pub(crate) fn is_feature_missing(feature: FuseKernelFeature) -> bool {
    MISSING[feature as usize].load(Ordering::Relaxed)
}

pub(crate) fn missing_fuse_features() -> Vec<FuseKernelFeature> {
    FuseKernelFeature::ALL.into_iter().filter(|feature| is_feature_missing(*feature)).collect()
}

/// Refuses a kernel without openat2(2), through which the store opens every file.
pub(crate) fn require_openat2() -> Result<()> {
    match rustix::fs::openat2(CWD, "/", OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), ResolveFlags::empty())
    {
        Err(rustix::io::Errno::NOSYS) => {
            let cause =
                if release() < (5, 6) { "upgrade the kernel" } else { "a seccomp filter may block it" };
            let release = release_name();
            let sentence = format!(
                "cannot mount: fencefs needs Linux 5.6 or newer for openat2(2), which is missing on this Linux {release} ({cause})"
            );
            Err(Error::new(Kind::Unsupported, sentence))
        }
        _ => Ok(()),
    }
}

/// The kernel's release, as `uname -r` prints it.
pub(crate) fn release_name() -> String {
    rustix::system::uname().release().to_string_lossy().into_owned()
}

/// The random ID of this boot of the machine; empty where /proc does not tell.
pub(crate) fn boot_id() -> String {
    std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default()
}

/// How FUSE_SUPER_MAGIC behaves in this kernel, apart from its features.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FuseKernelBehavior {
    /// A name can be as long as a path (Linux 6.15).
    pub(crate) takes_long_names: bool,
    /// A long read fills the page cache with long requests, whatever the read-ahead window is (Linux 7.3).
    pub(crate) sends_long_reads: bool,
    /// The ACL of a mount's root is never cached, so each path costs a request unless its user owns that directory.
    pub(crate) asks_for_root_acl: bool,
}

static LIMITS: OnceLock<FuseKernelBehavior> = OnceLock::new();

/// Records the limits that the daemon's probe of the kernel has found. Only the first call counts.
pub(crate) fn set_probed_fuse_behavior(limits: FuseKernelBehavior) {
    LIMITS.get_or_init(|| limits);
}

/// The kernel's limits. If they could not be probed, they are those of the mainline release.
pub(crate) fn limits() -> FuseKernelBehavior {
    LIMITS.get().copied().unwrap_or_else(|| FuseKernelBehavior {
        takes_long_names: release() >= (6, 15),
        sends_long_reads: release() >= (7, 3),
        asks_for_root_acl: release() >= (7, 2),
    })
}

/// The longest name that every kernel's FUSE_SUPER_MAGIC carries.
pub(crate) const PORTABLE_FUSE_NAME_BYTES: usize = 1024;

/// The longest name that FUSE_SUPER_MAGIC carries.
pub fn longest_fuse_name() -> usize {
    if limits().takes_long_names { 4095 } else { PORTABLE_FUSE_NAME_BYTES }
}

/// The major and minor number of the kernel's release; 0 for a number that cannot be parsed.
pub(super) fn release() -> (u32, u32) {
    parse_major_minor(&release_name())
}

fn parse_major_minor(release: &str) -> (u32, u32) {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map(|n| n.parse().unwrap_or(0));
    (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0))
}

/// Whether a file is on a filesystem that may be stacked on another, such as overlayfs. The kernel allows two levels of
/// stacking (`FILESYSTEM_MAX_STACK_DEPTH`).
pub fn is_stacked(fd: impl AsFd) -> Result<bool> {
    const OVERLAYFS: u64 = 0x794c_7630;
    const ECRYPTFS: u64 = 0xf15f;
    const FUSE_SUPER_MAGIC: u64 = 0x6573_5546;
    let fs = rustix::fs::fstatfs(fd).map_err(|e| Error::os("cannot query the filesystem", e))?;
    Ok([OVERLAYFS, ECRYPTFS, FUSE_SUPER_MAGIC].contains(&(fs.f_type as u64)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_are_compared_by_number() {
        assert_eq!(parse_major_minor("6.18.44-fc"), (6, 18));
        assert_eq!(parse_major_minor("6.9.0"), (6, 9));
        assert_eq!(parse_major_minor("7.0-rc1"), (7, 0));
        assert_eq!(parse_major_minor(""), (0, 0));
        assert!((6, 9) < (6, 14) && (6, 14) < (7, 0));
    }
}
