//! Facts of the running kernel and its filesystems that no call answers.

use std::os::fd::AsFd;

use crate::error::{Error, Result};

/// The longest name that FUSE carries: PATH_MAX since Linux 6.14, less before.
pub fn longest_fuse_name() -> usize {
    if release() >= (6, 14) { 4095 } else { 1024 }
}

/// The first two numbers of the kernel's release; zeros for one that has none.
fn release() -> (u32, u32) {
    numbers_of(&rustix::system::uname().release().to_string_lossy())
}

fn numbers_of(release: &str) -> (u32, u32) {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map(|n| n.parse().unwrap_or(0));
    (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0))
}

/// Whether a file is on a filesystem that may stand on another one, as an overlay does: the kernel counts how many do, and
/// stops at two (`FILESYSTEM_MAX_STACK_DEPTH`).
pub fn is_stacked(fd: impl AsFd) -> Result<bool> {
    const OVERLAYFS: u64 = 0x794c_7630;
    const ECRYPTFS: u64 = 0xf15f;
    const FUSE: u64 = 0x6573_5546;
    let fs = rustix::fs::fstatfs(fd).map_err(|e| Error::os("cannot query the filesystem", e))?;
    Ok([OVERLAYFS, ECRYPTFS, FUSE].contains(&(fs.f_type as u64)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_are_compared_by_number() {
        assert_eq!(numbers_of("6.18.44-fc"), (6, 18));
        assert_eq!(numbers_of("6.9.0"), (6, 9));
        assert_eq!(numbers_of("7.0-rc1"), (7, 0));
        assert_eq!(numbers_of(""), (0, 0));
        assert!((6, 9) < (6, 14) && (6, 14) < (7, 0));
    }
}
