//! A connection to the kernel that outlives the daemons that serve it: made, mounted and kept by who supervises them.
//!
//! Whoever keeps it reads nothing from it but its first message and answers nothing. A daemon serves it through a
//! descriptor of its own ([`super::take`]); when that daemon dies, what it had taken fails, and what comes afterwards
//! waits in the kernel for the next one.

use std::fs::File;
use std::io::Write;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::Path;

use rustix::event::{PollFd, PollFlags};
use rustix::fs::{AtFlags, CWD, Mode, OFlags, StatxFlags};
use rustix::io::Errno;
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, MoveMountFlags, UnmountFlags, fsconfig_create,
    fsconfig_set_flag, fsconfig_set_string, fsmount, fsopen, move_mount, unmount,
};

use super::take::ConnectionInfo;
use crate::config::MountSettings;
use crate::error::{Error, Kind, Result};
use crate::fuse::inodes::incarnation::Incarnation;
use crate::fuse::inodes::{inherited, journal};
use crate::os::{device, lock_exclusive, memory_file};

/// The least that the kernel takes for a buffer is 8 KiB.
const FIRST_MESSAGE_BYTES: usize = 16 << 10;
/// `MOVE_MOUNT_BENEATH`, of Linux 6.5.
const BENEATH: MoveMountFlags = MoveMountFlags::from_bits_retain(0x200);
/// Options that are the kernel's of each filesystem, not of a mount of it.
const OF_THE_FILESYSTEM: [&str; 3] = ["ro", "sync", "dirsync"];

/// A connection, and the mount that is made of it.
#[derive(Debug)]
pub struct Connection {
    device: OwnedFd,
    /// Until it has a place in the tree.
    mount: Option<OwnedFd>,
    number: u32,
    first_message: Vec<u8>,
    answer: Option<Vec<u8>>,
    next: Option<Incarnation>,
    known: File,
    /// Ends it, also where the kernel still holds a thread of a daemon that has it open.
    abort: Option<File>,
}

impl Connection {
    /// Makes a connection whose mount nobody sees yet.
    ///
    /// # Errors
    /// [`Kind::NotPermitted`] for users other than root; what the kernel says.
    pub fn new(store: &Path, settings: &MountSettings) -> Result<Connection> {
        let device = device::open_device()?;
        let mount = detached(&device, store, settings).map_err(|e| match e {
            Errno::PERM => Error::new(
                Kind::NotPermitted,
                "cannot mount with --supervise: only root can; run as root, or leave --supervise out",
            ),
            e => Error::os("cannot mount", e),
        })?;
        let number =
            number_of(&mount).map_err(|e| Error::os("cannot read the device number of the new mount", e))?;
        let mut first_message = vec![0; FIRST_MESSAGE_BYTES];
        let length = rustix::io::read(&device, &mut first_message)
            .map_err(|e| Error::os("cannot read the FUSE handshake from the kernel", e))?;
        first_message.truncate(length);
        let next = Some(Incarnation::default());
        let known = memory_file("fencefs-known")?;
        // As long as its keeper lives: nobody else keeps it as well.
        lock_exclusive(&known)?;
        let abort = abort_file(number);
        Ok(Connection { device, mount: Some(mount), number, first_message, answer: None, next, known, abort })
    }

    /// Keeps a connection whose keeper is gone. `handed` is what its last daemon was given, and `answer` what that answered the kernel.
    pub fn take_up(device: OwnedFd, handed: ConnectionInfo, answer: Vec<u8>, known: File) -> Connection {
        let ConnectionInfo { incarnation, connection: number, first_message, .. } = handed;
        let abort = abort_file(number);
        let next = incarnation.next();
        Connection { device, mount: None, number, first_message, answer: Some(answer), next, known, abort }
    }

    /// The number of its device: the minor one in mountinfo, and its directory in fusectl.
    pub fn number(&self) -> u32 {
        self.number
    }

    /// What the next daemon gets: this and [`Connection::device`]. `None`: no daemon can take it over any more.
    pub fn hand(&mut self) -> Option<ConnectionInfo> {
        let incarnation = self.next.take()?;
        let is_first = incarnation == Incarnation::default();
        if !self.is_alive() || (self.answer.is_none() && !is_first) {
            return None;
        }
        self.next = incarnation.next();
        let (first_message, answer) = (self.first_message.clone(), self.answer.clone());
        let known = format!("/proc/{}/fd/{}", std::process::id(), self.known.as_raw_fd());
        Some(ConnectionInfo { incarnation, connection: self.number, first_message, answer, known })
    }

    /// Notes what its first daemon answered the kernel, which every later one must stand by.
    pub fn note_answer(&mut self, answer: Vec<u8>) {
        self.answer = Some(answer);
    }

    /// The descriptor that each daemon is given to take its own from.
    pub fn device(&self) -> BorrowedFd<'_> {
        self.device.as_fd()
    }

    /// Whether neither the kernel nor an administrator has ended it.
    pub fn is_alive(&self) -> bool {
        let mut polled = [PollFd::new(&self.device, PollFlags::empty())];
        let now = rustix::time::Timespec { tv_sec: 0, tv_nsec: 0 };
        rustix::event::poll(&mut polled, Some(&now)).is_ok() && !polled[0].revents().contains(PollFlags::ERR)
    }

    /// Whether its daemon has let go of it in order, or is about to.
    pub fn was_let_go(&self) -> bool {
        journal::read(&self.known).is_ok_and(|text| inherited::cookies_of(&text).is_some())
    }

    /// Closes it without ending it, for another supervisor keeps it too.
    pub(crate) fn leave(mut self) {
        self.abort = None;
    }

    /// Whether the mount has no place in the tree yet.
    pub fn is_unseen(&self) -> bool {
        self.mount.is_some()
    }

    /// Gives the mount its place, instead of that of the connection `replaced` where it is still there.
    pub fn attach(&mut self, mountpoint: &Path, replaced: Option<u32>) -> Result<()> {
        self.mount.take().map_or(Ok(()), |mount| put_in_place(mount, mountpoint, replaced))
    }
}

fn abort_file(connection: u32) -> Option<File> {
    let lost = "if the supervisor stops restarting the daemon, programs that use the mount may hang";
    device::abort_file(connection).inspect_err(|e| log::info!("{e}; {lost}")).ok()
}

/// Gives a mount its place, over what is there, or instead of the dead mount of the connection `replaced`. Nobody sees the directory
/// below meanwhile, where the kernel can exchange them (Linux 6.5).
pub(in crate::fuse) fn put_in_place(mount: OwnedFd, mountpoint: &Path, replaced: Option<u32>) -> Result<()> {
    let place = |flags: MoveMountFlags| {
        let flags = flags | MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH;
        move_mount(&mount, "", CWD, mountpoint, flags)
    };
    let dead = replaced.filter(|number| number_at(mountpoint) == Ok(*number));
    let done = match dead.map(|number| (number, place(BENEATH))) {
        Some((number, Ok(()))) => {
            // From here it is seen, and must not be busy by us.
            drop(mount);
            detach(mountpoint, number).map(drop)
        }
        Some((number, Err(_))) => detach(mountpoint, number).and_then(|_| place(MoveMountFlags::empty())),
        None => place(MoveMountFlags::empty()),
    };
    done.map_err(|e| Error::os(format!("cannot mount at {}", mountpoint.display()), e))
}

/// Detaches the mount of a connection from a place, also with files open; whether it was there. What covers it, or came there since it
/// was unmounted, is somebody else's and stays.
pub fn detach(mountpoint: &Path, connection: u32) -> rustix::io::Result<bool> {
    let root = root_of(mountpoint)?;
    if number_of(&root) != Ok(connection) {
        return Ok(false);
    }
    // By its root and not by its path: at the path there may be another one by now.
    match unmount(format!("/proc/self/fd/{}", root.as_raw_fd()), UnmountFlags::DETACH) {
        Err(Errno::INVAL) => Ok(false),
        done => done.map(|()| true),
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        // Gone already: it was unmounted.
        if let Some(Err(e)) = self.abort.as_ref().map(|mut abort| abort.write_all(b"1")) {
            log::debug!("the FUSE connection has ended already: {e}");
        }
    }
}

/// A mount without a place.
pub(in crate::fuse) fn detached(
    device: &OwnedFd,
    store: &Path,
    settings: &MountSettings,
) -> rustix::io::Result<OwnedFd> {
    let context = fsopen("fuse", FsOpenFlags::FSOPEN_CLOEXEC)?;
    let set = |key: &str, value: &str| fsconfig_set_string(context.as_fd(), key, value);
    fsconfig_set_string(context.as_fd(), "source", store)?;
    set("subtype", "fencefs")?;
    set("fd", &device.as_raw_fd().to_string())?;
    set("rootmode", "40000")?;
    set("user_id", &rustix::process::getuid().as_raw().to_string())?;
    set("group_id", &rustix::process::getgid().as_raw().to_string())?;
    if !settings.only_root_sees_it() {
        fsconfig_set_flag(context.as_fd(), "default_permissions")?;
    }
    if settings.allow_other {
        fsconfig_set_flag(context.as_fd(), "allow_other")?;
    }
    let has = |option: &str| settings.kernel_options.iter().any(|o| o == option);
    for option in OF_THE_FILESYSTEM.into_iter().filter(|option| has(option)) {
        fsconfig_set_flag(context.as_fd(), option)?;
    }
    fsconfig_create(context.as_fd())?;
    let mut attributes = MountAttrFlags::MOUNT_ATTR_NODEV;
    attributes.set(MountAttrFlags::MOUNT_ATTR_NOSUID, !has("suid"));
    attributes.set(MountAttrFlags::MOUNT_ATTR_NOEXEC, has("noexec"));
    attributes.set(MountAttrFlags::MOUNT_ATTR_NOATIME, has("noatime"));
    attributes.set(MountAttrFlags::MOUNT_ATTR_RDONLY, has("ro"));
    fsmount(context.as_fd(), FsMountFlags::FSMOUNT_CLOEXEC, attributes)
}

/// The number of the connection of what is mounted at a place, if it is one.
pub(in crate::fuse) fn number_at(mountpoint: &Path) -> rustix::io::Result<u32> {
    number_of(&root_of(mountpoint)?)
}

/// The root of what is mounted at a place, whoever serves it.
fn root_of(mountpoint: &Path) -> rustix::io::Result<OwnedFd> {
    rustix::fs::openat(CWD, mountpoint, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())
}

/// The same of a mount. Its daemon is not asked: there may be none.
pub(in crate::fuse) fn number_of(mount: &OwnedFd) -> rustix::io::Result<u32> {
    let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
    let stat = rustix::fs::statx(mount, "", flags, StatxFlags::TYPE)?;
    // What has a disk has another first number.
    if stat.stx_dev_major == 0 { Ok(stat.stx_dev_minor) } else { Err(Errno::NODEV) }
}
