//! The immutable flag of a file or directory, as `chattr +i` sets it.

use std::os::fd::AsFd;

use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};

/// Sets the flag. That needs CAP_LINUX_IMMUTABLE.
pub(crate) fn make_immutable(fd: impl AsFd) -> std::io::Result<()> {
    let flags = ioctl_getflags(&fd)?;
    if !flags.contains(IFlags::IMMUTABLE) {
        ioctl_setflags(&fd, flags | IFlags::IMMUTABLE)?;
    }
    Ok(())
}
