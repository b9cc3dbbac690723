//! Gets read-only descriptors of records from the daemon ("borrows" them), so that reads of values bypass the daemon.
//!
//! The request is an ioctl on the keys' directory. The descriptors come through a *channel*, a socket that the daemon hands
//! out on request. A read-only mount cannot create that socket. The daemon opens a record through an idmapped mount, in
//! which it has no owner, so its mode must let "others" read it.
//!
//! The daemon checks and counts a lent value as it does an open(2). Neither a lent descriptor nor the channel keeps the
//! mount busy. A holder's fsync(2) takes the kernel's only report of a write error, so the library never syncs one. It reads
//! by the value's path if the length has changed during a read, or if the record was written after its deletion.
//!
//! After a removal, a deleted value that is still lent may count only once all removals have deleted their files. It never
//! counts if it was quarantined, was deleted just before a crash, or if the daemon ended during the removal.
//!
//! # When the daemon lends (docs/reference/library.md)
//!
//! [Lending](../library.md#lending) needs a kernel fix for file leases of March 2023, and on tmpfs Linux 6.3.
//! The library opens paths instead during a reload, and in these cases:
//!
//! - The process is outside the daemon's PID namespace, or has `CAP_DAC_READ_SEARCH` or `CAP_LEASE` but not `CAP_SYS_ADMIN`.
//!   The daemon checks only the process that asks, which can pass the descriptor on.
//! - The value is being written, is a symbolic link, or is attached.
//! - The daemon would verify the value's checksum, and the borrower does not.
//!
//! Lending reserves one random user ID above 2,147,483,647 at each boot, and chown(2) to it fails with EINVAL.
//!
//! # Lent descriptors (docs/reference/library.md)
//!
//! Even root in a container cannot change, link or lease a lent record.
//! These limits remain:
//!
//! - A descriptor sees edits in place, and zeros if the daemon truncates a record that outgrew its quota.
//!   So a borrower must check the length and times after a read, as the library does.
//! - A borrower must not sync the descriptor, or the daemon can miss a write error.
//! - A deleted value normally counts for its tenant until its descriptor is closed.
//! - A reader that delays its own page faults delays the value's eviction.
//! - After each reload, a tenant's programs can leave 512 descriptors and 256 sockets unread.
//!   These count against the limit on open files of any root process that sends descriptors without `CAP_SYS_ADMIN`
//!   or `CAP_SYS_RESOURCE`.

use std::fs::File;
use std::io::{ErrorKind, IoSliceMut, Result};
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::ioctl::{Opcode, Updater, opcode};
use rustix::net::{self, AddressFamily, RecvFlags, SocketAddrUnix, SocketFlags, SocketType};

use crate::directory::DriveDirectory;
use crate::error::errno;
use crate::find::{self, BORROW_IOCTL, MAX_KEYS_PER_IOCTL};

/// Tells the daemon that this process verifies checksums, so that it also lends the values that it has not verified.
const FLAG_BORROW_UNVERIFIED: u32 = 1;
const CONNECT_IOCTL: Opcode = opcode::read::<u64>(0xfc, 6);
/// How long the client opens keys by path after a request for descriptors fails. It then retries: a reload may enable them.
const FD_REQUEST_RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct RecordFdRequester {
    /// The socket on which descriptors arrive. Only the drive's opener thread uses it, so at most one message is under way.
    channel: Mutex<Option<RecordFdSocket>>,
    failed_at: Mutex<Option<Instant>>,
}

struct RecordFdSocket {
    number: u64,
    socket: OwnedFd,
}

impl RecordFdRequester {
    /// Whether to ask the daemon for descriptors: not outside fencefs, nor after a recent failure. Never waits for a drive.
    pub(crate) fn should_request_fds(&self, directory: &DriveDirectory) -> bool {
        !directory.is_outside_fencefs()
            && self.failed_at.lock().is_none_or(|at| at.elapsed() > FD_REQUEST_RETRY_DELAY)
    }

    /// Asks the daemon for a file descriptor of each name's record. A missing key gets `None`. The list is cut short at the
    /// first name that the client must open by path instead.
    pub(crate) fn request_record_fds<'n>(
        &self,
        directory: &DriveDirectory,
        names: impl Iterator<Item = &'n str> + Clone,
        verifies: bool,
    ) -> Result<Vec<Option<File>>> {
        let keys = directory.open()?;
        let mut kept = self.channel.lock();
        let ask = |channel: RecordFdSocket| {
            channel.request_record_descriptors(&keys, names.clone(), verifies).map(|files| (channel, files))
        };
        let asked = match kept.take().map(ask) {
            // ENOTCONN means that a new daemon serves, which does not know this socket. So connect again.
            Some(Err(e)) if errno(&e) == Some(Errno::NOTCONN) => {
                RecordFdSocket::connect(directory, &keys).and_then(ask)
            }
            None => RecordFdSocket::connect(directory, &keys).and_then(ask),
            Some(asked) => asked,
        };
        let (channel, files) = asked.inspect_err(|_| *self.failed_at.lock() = Some(Instant::now()))?;
        *kept = Some(channel);
        Ok(files)
    }
}

impl RecordFdSocket {
    fn connect(directory: &DriveDirectory, keys: &File) -> Result<RecordFdSocket> {
        let place = directory.tenant()?.ok_or(ErrorKind::Unsupported)?.virtual_file("");
        let place = rustix::fs::open(place, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
        let first = net::socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        let number = request_fd_socket_number(keys)?;
        // Go through /proc, because the address of a socket has at most 107 bytes.
        let path = format!("/proc/self/fd/{}/{number:016x}", place.as_raw_fd());
        net::connect(&first, &SocketAddrUnix::new(path)?)?;
        let socket =
            receive_descriptors(&first, 1, RecvFlags::empty())?.pop().ok_or(ErrorKind::InvalidData)?;
        Ok(RecordFdSocket { number, socket })
    }

    fn request_record_descriptors<'n>(
        &self,
        keys: &File,
        names: impl Iterator<Item = &'n str>,
        verifies: bool,
    ) -> Result<Vec<Option<File>>> {
        let flags = if verifies { FLAG_BORROW_UNVERIFIED } else { 0 };
        let mut found = find::call_batch_ioctl::<BORROW_IOCTL>(keys, names, flags, self.number)?;
        let count = found.iter().filter(|found| found.is_ok()).count();
        // The daemon has sent the descriptors before its answer.
        let files = if count == 0 {
            Vec::new()
        } else {
            receive_descriptors(&self.socket, count, RecvFlags::DONTWAIT)?
        };
        let mut files = files.into_iter().map(File::from);
        found.truncate(found.iter().take_while(|found| matches!(found, Ok(_) | Err(Errno::NOENT))).count());
        Ok(found.iter().map(|found| found.ok().and_then(|_| files.next())).collect())
    }
}

/// Receives one message, which must have `count` descriptors. A limit on open files or a security module can drop some.
fn receive_descriptors(socket: &OwnedFd, count: usize, flags: RecvFlags) -> Result<Vec<OwnedFd>> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_KEYS_PER_IOCTL))];
    let mut rights = net::RecvAncillaryBuffer::new(&mut space);
    let flags = flags | RecvFlags::CMSG_CLOEXEC;
    rustix::io::retry_on_intr(|| net::recvmsg(socket, &mut [IoSliceMut::new(&mut [0])], &mut rights, flags))?;
    let mut files = Vec::with_capacity(count);
    for message in rights.drain() {
        if let net::RecvAncillaryMessage::ScmRights(received) = message {
            files.extend(received);
        }
    }
    if files.len() == count { Ok(files) } else { Err(ErrorKind::InvalidData.into()) }
}

#[expect(unsafe_code, reason = "rustix has no safe form of an ioctl")]
fn request_fd_socket_number(keys: &File) -> rustix::io::Result<u64> {
    let mut number = 0;
    // SAFETY: the kernel writes at most the size that the opcode states, which is that of a u64. Any bytes are a valid value of it.
    unsafe { rustix::ioctl::ioctl(keys, Updater::<CONNECT_IOCTL, u64>::new(&mut number)) }.map(|()| number)
}
