//! The immutable flag of a file or directory, as `chattr +i` sets it.

use std::os::fd::AsFd;

use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};

/// Sets or clears the flag. That needs CAP_LINUX_IMMUTABLE.
pub(crate) fn set_immutable(fd: impl AsFd, is_immutable: bool) -> std::io::Result<()> {
    let flags = ioctl_getflags(&fd)?;
    if flags.contains(IFlags::IMMUTABLE) != is_immutable {
        ioctl_setflags(&fd, flags ^ IFlags::IMMUTABLE)?;
    }
    Ok(())
}
