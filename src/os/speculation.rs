//! Finds the blocks that XFS has allocated beyond the end of a growing file, although no program asked for them.
//!
//! XFS may double a file's blocks this way. It frees the excess by itself: at a close, minutes later, or when the
//! disk runs short.

use std::os::fd::{AsRawFd, BorrowedFd};

use rustix::ioctl::opcode;

use super::spare::is_xfs;

/// `FS_XFLAG_PREALLOC`, which fallocate(2) sets on a file of XFS.
const XFS_PREALLOC_FLAG: u32 = 2;
/// The most extents beyond a file's end that are examined. XFS preallocates only one or a few.
const MAX_FIEMAP_EXTENTS: usize = 32;

/// `struct fiemap` with its extents (`linux/fiemap.h`).
#[repr(C)]
#[derive(Default)]
struct ExtentMap {
    start: u64,
    length: u64,
    flags: u32,
    mapped_extents: u32,
    extent_count: u32,
    reserved: u32,
    extents: [Extent; MAX_FIEMAP_EXTENTS],
}

/// `struct fiemap_extent`.
#[repr(C)]
#[derive(Default)]
struct Extent {
    logical: u64,
    physical: u64,
    length: u64,
    unused: [u64; 4],
}

/// Whether all blocks beyond a file's end were preallocated by XFS itself, and none by fallocate(2).
pub(super) fn is_speculatively_preallocated(file: BorrowedFd<'_>) -> bool {
    is_xfs(file) && xfs_xflags(file).is_some_and(|flags| flags & XFS_PREALLOC_FLAG == 0)
}

#[expect(unsafe_code, reason = "rustix has this ioctl only as a declaration that is no safer")]
fn xfs_xflags(file: BorrowedFd<'_>) -> Option<u32> {
    let mut attributes = [0_u32; 7];
    let request = opcode::read::<[u32; 7]>(b'X', 31) as libc::Ioctl;
    // SAFETY: FS_IOC_FSGETXATTR writes one `struct fsxattr` at the address, which has the size of `attributes`.
    let done = unsafe { libc::ioctl(file.as_raw_fd(), request, attributes.as_mut_ptr()) };
    (done == 0).then_some(attributes[0])
}

/// The allocated bytes of a file from `offset` on.
#[expect(unsafe_code, reason = "rustix has this ioctl only as a declaration that is no safer")]
pub(super) fn allocated_bytes_from(file: BorrowedFd<'_>, offset: u64) -> Option<u64> {
    let mut map = ExtentMap {
        start: offset,
        length: u64::MAX,
        extent_count: MAX_FIEMAP_EXTENTS as u32,
        ..ExtentMap::default()
    };
    // The ioctl's number encodes the size of `struct fiemap` without its extents.
    let request = opcode::read_write::<[u64; 4]>(b'f', 11) as libc::Ioctl;
    // SAFETY: FS_IOC_FIEMAP writes the head and at most `extent_count` extents at the address, and `map` holds those.
    let done = unsafe { libc::ioctl(file.as_raw_fd(), request, &raw mut map) };
    let beyond = |extent: &Extent| {
        extent.logical.saturating_add(extent.length).saturating_sub(offset.max(extent.logical))
    };
    (done == 0).then(|| map.extents.iter().take(map.mapped_extents as usize).map(beyond).sum())
}
