//! A FUSE connection that outlives its daemons. The supervisor creates it, mounts it and keeps it open.
//!
//! The supervisor reads only the kernel's first message, INIT, and answers nothing. Each daemon serves the connection
//! through its own descriptor ([`super::take`]). When a daemon dies, the requests that it had read fail, and later ones
//! wait in the kernel for the next daemon.

use std::fs::File;
use std::io::Write;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::Path;

use rustix::event::{PollFd, PollFlags};
use rustix::io::Errno;

use super::take::ConnectionInfo;
use crate::channels::memory::INODE_JOURNAL_MEMFD;
use crate::config::MountSettings;
use crate::error::{Error, Kind, Result};
use crate::fuse::inodes::incarnation::Incarnation;
use crate::fuse::inodes::journal;
use crate::os::mounts::{attach_or_replace_mount, connection_number_of, create_detached_mount};
use crate::os::privileges::{DOCKER_RUN_MOUNT_OPTIONS, is_root};
use crate::os::{device, lock_exclusive, memory_file};

/// The size of the buffer for reading INIT. The kernel refuses a buffer below 8 KiB.
const INIT_BUFFER_BYTES: usize = 16 << 10;

/// A FUSE connection and its mount.
#[derive(Debug)]
pub struct Connection {
    device: OwnedFd,
    /// The detached mount, until it is attached to a mountpoint.
    mount: Option<OwnedFd>,
    number: u32,
    first_message: Vec<u8>,
    answer: Option<Vec<u8>>,
    next: Incarnation,
    known: File,
    /// The fusectl file that aborts the connection. It works even if a daemon's thread is stuck in the kernel.
    abort: Option<File>,
    /// Whether another supervisor keeps the connection too. If so, dropping this does not abort it.
    is_shared: bool,
}

impl Connection {
    /// Creates a connection with a detached mount, which no program sees yet.
    ///
    /// # Errors
    /// [`Kind::NotPermitted`] without root and `CAP_SYS_ADMIN`, or any other error from the kernel.
    pub fn new(store: &Path, settings: &MountSettings) -> Result<Connection> {
        let device = device::open_device()?;
        let mount = create_detached_mount(&device, store, settings).map_err(|e| match e {
            Errno::PERM if is_root() => Error::new(
                Kind::NotPermitted,
                format!("cannot mount: even root needs CAP_SYS_ADMIN (for a container: {DOCKER_RUN_MOUNT_OPTIONS})"),
            ),
            Errno::PERM => Error::new(
                Kind::NotPermitted,
                "cannot mount with --supervise: only root can; run as root, or leave --supervise out",
            ),
            e => Error::os("cannot mount", e),
        })?;
        let number = connection_number_of(&mount)
            .map_err(|e| Error::os("cannot read the device number of the new mount", e))?;
        let mut first_message = vec![0; INIT_BUFFER_BYTES];
        let length = rustix::io::read(&device, &mut first_message)
            .map_err(|e| Error::os("cannot read the FUSE handshake from the kernel", e))?;
        first_message.truncate(length);
        let next = Incarnation::default();
        let known = memory_file(INODE_JOURNAL_MEMFD)?;
        // The supervisor holds this lock as long as it lives, so that no second supervisor keeps the connection.
        lock_exclusive(&known)?;
        let abort = open_fusectl_abort_file(number);
        let mount = Some(mount);
        Ok(Connection {
            device,
            mount,
            number,
            first_message,
            answer: None,
            next,
            known,
            abort,
            is_shared: false,
        })
    }

    /// Adopts another supervisor's FUSE connection. `handed` describes it, and `answer` is its reply to FUSE_INIT.
    pub(crate) fn inherit(
        device: OwnedFd,
        handed: ConnectionInfo,
        answer: Vec<u8>,
        known: File,
    ) -> Connection {
        let ConnectionInfo { incarnation, connection: number, first_message, .. } = handed;
        let abort = open_fusectl_abort_file(number);
        let next = incarnation.next_with_wraparound();
        Connection {
            device,
            mount: None,
            number,
            first_message,
            answer: Some(answer),
            next,
            known,
            abort,
            is_shared: false,
        }
    }

    /// The connection's number, which is the minor device number in mountinfo and the directory's name in fusectl.
    pub fn number(&self) -> u32 {
        self.number
    }

    /// Describes the connection for the next daemon, which also needs [`Connection::device`]. `None` if none can take over.
    pub fn hand(&mut self) -> Option<ConnectionInfo> {
        let incarnation = self.next;
        let is_first = incarnation == Incarnation::default();
        if !self.is_alive() || (self.answer.is_none() && !is_first) {
            return None;
        }
        self.next = incarnation.next_with_wraparound();
        Some(self.info_for(incarnation))
    }

    /// Describes the connection for the next daemon. Skips sequence number 0, since a temporary daemon may serve first.
    pub(crate) fn info_for_daemon_after_interim(&mut self) -> Option<ConnectionInfo> {
        let mut handed = self.hand()?;
        if handed.incarnation == Incarnation::default() {
            handed.incarnation = self.next;
            self.next = self.next.next_with_wraparound();
        }
        Some(handed)
    }

    /// Describes the connection for an interim daemon, which serves only until the store's daemon is ready.
    pub(crate) fn info_for_interim_daemon(&self) -> ConnectionInfo {
        self.info_for(self.next.for_interim_daemon(uuid::Uuid::new_v4().as_u128() as u16))
    }

    /// Describes the connection as it is now, for one of its daemons.
    pub(crate) fn info_for(&self, incarnation: Incarnation) -> ConnectionInfo {
        ConnectionInfo {
            incarnation,
            connection: self.number,
            first_message: self.first_message.clone(),
            answer: self.answer.clone(),
            known: format!("/proc/{}/fd/{}", std::process::id(), self.known.as_raw_fd()),
        }
    }

    /// Notes the first daemon's answer to INIT, which every later daemon must match.
    pub fn note_answer(&mut self, answer: Vec<u8>) {
        self.answer = Some(answer);
    }

    /// The descriptor from which each daemon clones its own.
    pub fn device(&self) -> BorrowedFd<'_> {
        self.device.as_fd()
    }

    /// Whether the connection still works, so that neither the kernel nor an administrator has ended it.
    pub fn is_alive(&self) -> bool {
        let mut polled = [PollFd::new(&self.device, PollFlags::empty())];
        let now = rustix::time::Timespec { tv_sec: 0, tv_nsec: 0 };
        rustix::event::poll(&mut polled, Some(&now)).is_ok() && !polled[0].revents().contains(PollFlags::ERR)
    }

    /// Whether the daemon has let go of the connection in a clean hand-over, or is about to.
    pub fn was_let_go(&self) -> bool {
        Connection::journal_shows_clean_hand_over(&self.known)
    }

    /// Whether the daemon has released its connection in a clean hand-over, as the last line of its inode journal says.
    pub(crate) fn journal_shows_clean_hand_over(known: &File) -> bool {
        journal::has_clean_hand_over_line(known)
    }

    /// Sets whether another supervisor would keep the connection if this one ended.
    pub(crate) fn set_kept_by_other_supervisor(&mut self, is_shared: bool) {
        self.is_shared = is_shared;
    }

    /// Closes this descriptor without aborting the connection, because another supervisor keeps it too.
    pub(crate) fn close_without_abort(mut self) {
        self.is_shared = true;
    }

    /// Whether the mount is not yet attached to a mountpoint.
    pub fn is_unseen(&self) -> bool {
        self.mount.is_some()
    }

    /// Attaches the mount at `mountpoint`. It replaces the mount of the connection `replaced`, if that is still there.
    pub fn attach(&mut self, mountpoint: &Path, replaced: Option<u32>) -> Result<()> {
        self.mount.take().map_or(Ok(()), |mount| attach_or_replace_mount(mount, mountpoint, replaced))
    }
}

fn open_fusectl_abort_file(connection: u32) -> Option<File> {
    let lost = "if the supervisor stops restarting the daemon, programs that use the mount may hang";
    device::abort_file(connection).inspect_err(|e| log::info!("{e}; {lost}")).ok()
}

impl Drop for Connection {
    fn drop(&mut self) {
        if self.is_shared {
            return;
        }
        // The write fails if the mount was unmounted already.
        if let Some(Err(e)) = self.abort.as_ref().map(|mut abort| abort.write_all(b"1")) {
            log::debug!("the FUSE connection has ended already: {e}");
        }
    }
}
