//! Tells one mount of a filesystem from the next.

use std::os::unix::fs::MetadataExt;

/// A number that changes when the filesystem on device `dev` is unmounted and mounted again, and is the same in all
/// its bind mounts. It is the inode number of the filesystem's directory in sysfs, which each mount creates anew.
/// `None` for filesystems without such a directory.
pub(crate) fn superblock_instance_id(dev: u64) -> Option<u64> {
    let link = format!("/sys/dev/block/{}:{}", rustix::fs::major(dev), rustix::fs::minor(dev));
    let device = std::fs::read_link(link).ok()?;
    let name = device.file_name()?.to_str()?;
    let inode = |kind| std::fs::metadata(format!("/sys/fs/{kind}/{name}")).ok().map(|dir| dir.ino());
    ["ext4", "xfs", "f2fs"].into_iter().find_map(inode)
}
