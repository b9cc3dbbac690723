//! Operations on the FUSE device besides read and write, and on the descriptor tables of the threads that use it.
//!
//! INVARIANT: each system call here is an ioctl of `linux/fuse.h`, or changes which file a descriptor's number refers to.
//! It accesses no memory of the caller except the one integer that it passes.

use std::fs::{File, OpenOptions};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::path::Path;

use rustix::fs::{Mode, OFlags};
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsmount, fsopen};
use rustix::thread::{UnshareFlags, unshare_unsafe};

use crate::error::{Error, Result};

/// The path of the FUSE device.
pub const DEVICE: &str = "/dev/fuse";
/// The usual mountpoint of fusectl, the kernel's list of FUSE connections.
const FUSECTL_MOUNTPOINT: &str = "/sys/fs/fuse/connections";

/// `FUSE_DEV_IOC_CLONE`, which is `_IOR(229, 0, uint32_t)`.
const CLONE_IOCTL: libc::Ioctl = 0x8004_e500_u32 as libc::Ioctl;
/// `FUSE_DEV_IOC_BACKING_CLOSE`, which is `_IOW(229, 2, uint32_t)`.
const BACKING_CLOSE_IOCTL: libc::Ioctl = 0x4004_e502;

/// Opens the FUSE device. The descriptor belongs to no connection yet.
pub fn open_device() -> Result<OwnedFd> {
    let opened = OpenOptions::new().read(true).write(true).open(DEVICE);
    opened.map(OwnedFd::from).map_err(|e| Error::os(format!("cannot open {DEVICE}"), e))
}

/// Opens another descriptor of the FUSE connection `of`. Closing it fails the requests that were read through it and not
/// answered. The connection lasts as long as any of its descriptors is open.
pub fn clone_connection(of: BorrowedFd<'_>) -> Result<OwnedFd> {
    Number::of(of).clone_fuse_device_fd()
}

/// Duplicates a descriptor of a connection. Unlike a clone, it can answer what was read through the original.
pub(crate) fn duplicate(of: impl AsFd) -> Result<OwnedFd> {
    of.as_fd().try_clone_to_owned().map_err(|e| Error::os("cannot duplicate the FUSE connection", e))
}

/// Opens a connection's `abort` file in fusectl. A write to it ends the connection, or does nothing if that is gone.
pub fn abort_file(connection: u32) -> Result<File> {
    let name = format!("{connection}/abort");
    if let Ok(file) = OpenOptions::new().write(true).open(Path::new(FUSECTL_MOUNTPOINT).join(&name)) {
        return Ok(file);
    }
    // fusectl is not mounted at its usual place, so use a detached mount that only this process sees.
    let listed = || {
        let context = fsopen("fusectl", FsOpenFlags::FSOPEN_CLOEXEC)?;
        fsconfig_create(context.as_fd())?;
        let attributes = MountAttrFlags::MOUNT_ATTR_NOSUID | MountAttrFlags::MOUNT_ATTR_NODEV;
        let root = fsmount(context.as_fd(), FsMountFlags::FSMOUNT_CLOEXEC, attributes)?;
        rustix::fs::openat(root, name.as_str(), OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty())
    };
    listed().map(File::from).map_err(|e| Error::os("cannot reach the kernel's list of FUSE connections", e))
}

/// Unregisters the passthrough backing file with this `id`. Files that are already open go on using it.
pub fn close_backing(connection: BorrowedFd<'_>, id: u32) -> std::io::Result<()> {
    ioctl(connection, BACKING_CLOSE_IOCTL, id)
}

/// The number of a descriptor that other code owns, and keeps open as long as this process lives.
#[derive(Debug, Clone, Copy)]
pub struct Number(RawFd);

impl Number {
    /// Wraps the raw number of a file descriptor, without taking ownership of the descriptor.
    pub fn of(owned: BorrowedFd<'_>) -> Self {
        Number(owned.as_raw_fd())
    }

    /// Makes this number refer to `file` from now on, as dup3(2) does. The number's owner keeps it.
    #[expect(unsafe_code, reason = "what owns the number is out of reach, and goes on owning it")]
    pub fn becomes(self, file: BorrowedFd<'_>) -> Result<()> {
        // SAFETY: dup3 touches no memory. The number stays open throughout, and keeps its owner.
        let done = unsafe { libc::dup3(file.as_raw_fd(), self.0, libc::O_CLOEXEC) };
        if done < 0 {
            return Err(Error::os("cannot replace a descriptor", std::io::Error::last_os_error()));
        }
        Ok(())
    }

    fn clone_fuse_device_fd(self) -> Result<OwnedFd> {
        let device = open_device()?;
        ioctl(device.as_fd(), CLONE_IOCTL, self.0 as u32)
            .map_err(|e| Error::os("cannot clone the FUSE connection's descriptor", e))?;
        Ok(device)
    }

    /// Gives the calling thread its own descriptor table, in which only this number stays open, as a new clone of the same
    /// FUSE connection. The process's files then close when its other threads end, even if this thread is stuck.
    ///
    /// Afterwards the thread must not use or drop any other descriptor. That holds after an error too, so it must then end.
    pub fn part_from_process(self) -> Result<()> {
        self.unshare_fd_table_keeping(self)
    }

    /// Like [`Number::part_from_process`], but the thread also keeps its copy of the descriptor `other`.
    pub(crate) fn unshare_fd_table_keeping(self, other: Number) -> Result<()> {
        unshare_descriptors()?;
        self.becomes(self.clone_fuse_device_fd()?.as_fd())?;
        close_all_fds_except_two(self.0.min(other.0), self.0.max(other.0))
    }

    /// Like [`Number::part_from_process`], but the thread keeps only its copy of this descriptor, and no connection.
    pub(crate) fn unshare_fd_table_and_close_other_fds(self) -> Result<()> {
        unshare_descriptors()?;
        close_all_fds_except_two(self.0, self.0)
    }
}

fn unshare_error(e: impl Into<std::io::Error>) -> Error {
    Error::os("cannot give a thread its own descriptor table", e.into())
}

#[expect(unsafe_code, reason = "rustix leaves this to the caller who knows the descriptors")]
fn unshare_descriptors() -> Result<()> {
    // SAFETY: only this thread gets a copy of the descriptor table. Other threads' descriptors stay valid in theirs.
    unsafe { unshare_unsafe(UnshareFlags::FILES) }.map_err(unshare_error)
}

/// Closes all descriptors but two, in a thread that has its own table.
fn close_all_fds_except_two(low: RawFd, high: RawFd) -> Result<()> {
    let gaps = [(0, low - 1), (low + 1, high - 1), (high + 1, RawFd::MAX)];
    gaps.into_iter()
        .filter(|(first, last)| first <= last)
        .try_for_each(close_descriptor_range)
        .map_err(unshare_error)
}

/// Closes the descriptors with the numbers from `first` to `last`.
///
/// INVARIANT: no other code owns any of them: they are a thread's private copies, or were inherited at the process's start.
#[expect(
    unsafe_code,
    reason = "rustix has no close_range, and leaves it to the caller who knows the descriptors"
)]
fn close_descriptor_range((first, last): (RawFd, RawFd)) -> std::io::Result<()> {
    let [first, last] = [first, last].map(libc::c_long::from);
    // SAFETY: the call touches no memory, and by the function's invariant no other code owns these descriptors.
    let done = unsafe { libc::syscall(libc::SYS_close_range, first, last, 0) };
    if done < 0 { Err(std::io::Error::last_os_error()) } else { Ok(()) }
}

/// The descriptors that this process has inherited besides its standard streams, such as a script's lock or a shell's pipe.
#[derive(Debug)]
pub struct Inherited(Vec<RawFd>);

impl Inherited {
    /// Lists the inherited descriptors. Call it before anything else is opened. Without /proc the list is empty.
    pub fn note() -> Self {
        // The listing's own descriptor appears in it too. It is the only one with O_CLOEXEC.
        let is_kept = |number: &RawFd| {
            let info = std::fs::read_to_string(format!("/proc/self/fdinfo/{number}")).unwrap_or_default();
            let flags = info.lines().find_map(|line| line.strip_prefix("flags:"));
            let flags = flags.and_then(|flags| i32::from_str_radix(flags.trim(), 8).ok());
            flags.is_some_and(|flags| flags & libc::O_CLOEXEC == 0)
        };
        let listed = std::fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
        let numbers = listed.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        Inherited(numbers.filter(|number| *number > 2).filter(is_kept).collect())
    }

    /// Closes the descriptors, so that no process that waits for a pipe's end or for a lock has to wait for this one.
    pub fn close(self) {
        for number in self.0 {
            if let Err(e) = close_descriptor_range((number, number)) {
                log::debug!("cannot close an inherited descriptor: {e}");
            }
        }
    }
}

/// Makes an ioctl that passes one integer to the kernel.
#[expect(unsafe_code, reason = "rustix has these ioctls only as declarations that are no safer")]
fn ioctl(device: BorrowedFd<'_>, request: libc::Ioctl, value: u32) -> std::io::Result<()> {
    // SAFETY: both requests read four bytes at the address, which is that of a live u32, and write nothing.
    let done = unsafe { libc::ioctl(device.as_raw_fd(), request, &raw const value) };
    if done < 0 { Err(std::io::Error::last_os_error()) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::File;
    use std::io::Read;

    #[test]
    fn a_number_becomes_another_file_under_its_owner() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        std::fs::write(path("a"), "old").unwrap();
        std::fs::write(path("b"), "new").unwrap();
        let mut owner = File::open(path("a")).unwrap();
        Number::of(owner.as_fd()).becomes(File::open(path("b")).unwrap().as_fd()).unwrap();
        let mut text = String::new();
        owner.read_to_string(&mut text).unwrap();
        assert_eq!(text, "new");
        assert!(rustix::io::fcntl_getfd(&owner).unwrap().contains(rustix::io::FdFlags::CLOEXEC));
    }

    #[test]
    fn what_is_no_connection_is_refused() {
        let null = File::open("/dev/null").unwrap();
        assert_eq!(close_backing(null.as_fd(), 1).unwrap_err().raw_os_error(), Some(libc::ENOTTY));
        let number = Number::of(null.as_fd());
        assert!(std::thread::spawn(move || number.part_from_process()).join().unwrap().is_err());
        if File::options().read(true).write(true).open(DEVICE).is_ok() {
            assert_eq!(clone_connection(null.as_fd()).unwrap_err().errno(), libc::EINVAL);
        }
    }
}
