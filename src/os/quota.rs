//! Finds the quotas of a filesystem that statfs does not show, and that bind root too.

use std::os::fd::{AsFd, AsRawFd, BorrowedFd};

use rustix::ioctl::opcode;

use super::in_place::frees_late;
use super::spare::is_xfs;

/// The size of `struct btrfs_ioctl_fs_info_args` (`linux/btrfs.h`). `BTRFS_FSID_OFFSET` is the offset of its `fsid`.
const FS_INFO_BYTES: usize = 1024;
const BTRFS_FSID_OFFSET: usize = 16;
/// The size of `struct fs_quota_stat` at most, and the place of its `qs_flags` (`linux/dqblk_xfs.h`).
const QUOTA_STAT_BYTES: usize = 80;
const QUOTA_FLAGS_AT: usize = 2;
/// `QCMD(Q_XGETQSTAT, USRQUOTA)`, which reports on all kinds of quota.
const GET_QUOTA_STAT: libc::c_uint = 0x5805 << 8;
/// `FS_QUOTA_UDQ_ENFD | FS_QUOTA_GDQ_ENFD`.
const USER_OR_GROUP_ENFORCED: u16 = 1 << 1 | 1 << 3;

/// Returns whether a write by root may fail with EDQUOT although statfs shows free space. On ext4 and tmpfs,
/// root may exceed every quota.
pub(crate) fn has_quota_invisible_to_statfs(dir: impl AsFd) -> bool {
    let dir = dir.as_fd();
    is_xfs(dir) && enforces_owner_quotas(dir) || frees_late(dir) && has_qgroup_limit(dir)
}

/// Whether XFS enforces user or group quotas. It uses quotactl_fd (Linux 5.14), which every kernel with passthrough has.
#[expect(unsafe_code, reason = "rustix has no quotactl_fd")]
fn enforces_owner_quotas(dir: BorrowedFd<'_>) -> bool {
    let mut stat = [0_u8; QUOTA_STAT_BYTES];
    let call = libc::c_long::from(linux_raw_sys::general::__NR_quotactl_fd);
    // SAFETY: the call writes one `fs_quota_stat` at the address, and `stat` is large enough for that.
    let done = unsafe { libc::syscall(call, dir.as_raw_fd(), GET_QUOTA_STAT, 0, stat.as_mut_ptr()) };
    let flags = u16::from_ne_bytes([stat[QUOTA_FLAGS_AT], stat[QUOTA_FLAGS_AT + 1]]);
    done == 0 && flags & USER_OR_GROUP_ENFORCED != 0
}

/// Whether any qgroup of a btrfs has a limit. All count, because sysfs does not show which qgroups contain a subvolume.
fn has_qgroup_limit(dir: BorrowedFd<'_>) -> bool {
    let Some(id) = btrfs_id(dir) else { return false };
    let Ok(qgroups) = std::fs::read_dir(format!("/sys/fs/btrfs/{id}/qgroups")) else { return false };
    let mut flags =
        qgroups.flatten().filter_map(|it| std::fs::read_to_string(it.path().join("limit_flags")).ok());
    flags.any(|flags| flags.trim() != "0")
}

#[expect(unsafe_code, reason = "rustix has this ioctl only as a declaration that is no safer")]
fn btrfs_id(dir: BorrowedFd<'_>) -> Option<uuid::Uuid> {
    let mut info = [0_u8; FS_INFO_BYTES];
    let request = opcode::read::<[u8; FS_INFO_BYTES]>(0x94, 31) as libc::Ioctl;
    // SAFETY: BTRFS_IOC_FS_INFO reads and writes `FS_INFO_BYTES` at the address, which is the size of `info`.
    let done = unsafe { libc::ioctl(dir.as_raw_fd(), request, info.as_mut_ptr()) };
    uuid::Uuid::from_slice(&info[BTRFS_FSID_OFFSET..BTRFS_FSID_OFFSET + 16]).ok().filter(|_| done == 0)
}
