//! A supervised mount whose supervisor is gone: its daemon serves on, says so, and can be given another supervisor.
//!
//! All that a supervisor knows of a connection its daemon has as well: what it was handed stands on its command line, and what it answered
//! the kernel is in a file in memory. So another one takes a descriptor of the connection from it, and has it let go in order.
//! With `--take-over` the same is done to a daemon whose supervisor lives ([`super::succession`]).

use std::ffi::{OsStr, OsString};
use std::fs::{File, OpenOptions};
use std::io::{Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags};
use rustix::process::{
    Pid, PidfdFlags, PidfdGetfdFlags, Signal, getppid, pidfd_getfd, pidfd_open, pidfd_send_signal,
};
use rustix::time::Timespec;

use super::args::MountArgs;
use super::succession::{Predecessor, offer_name};
use crate::cli::mountinfo;
use crate::cli::mountpoint::{self, MountPaths};
use crate::cli::progress_note::StallLimit;
use crate::error::{Error, Kind, Result};
use crate::fuse::{Connection, ConnectionInfo, HELD_THREADS};
use crate::os::{device, lock_exclusive, memory_file, process};
use crate::store::Store;

/// The file in which a daemon keeps what it answered the kernel.
const ANSWER: &str = "fencefs-answer";
/// And the one by which it tells the next one what the kernel knows, which its supervisor has made.
const KNOWN: &str = "fencefs-known";

/// How often to look whether the kernel holds the last threads of a daemon.
const HELD_POLL: Duration = Duration::from_millis(50);

/// A daemon whose mount this process may take over.
#[derive(Debug)]
pub(super) struct Orphan {
    /// Its id.
    pub(super) pid: u32,
    /// A descriptor of the process.
    process: OwnedFd,
    /// Its mount, which is live.
    pub(super) place: MountPaths,
    /// One more descriptor of its connection.
    device: OwnedFd,
    handed: ConnectionInfo,
    /// `None` if the daemon cannot hand its mount over: before version 0.3 that needed Linux 6.16.
    answer: Option<Vec<u8>>,
    known: File,
    /// The id of its supervisor, if that lives.
    pub(super) supervisor: Option<u32>,
    /// The claim on that supervisor.
    predecessor: Option<Predecessor>,
}

impl Orphan {
    /// The number of its connection.
    pub(super) fn connection(&self) -> u32 {
        self.handed.connection()
    }

    /// How many more daemons can serve its connection.
    pub(super) fn successors_left(&self) -> usize {
        std::iter::successors(self.handed.incarnation.next(), |daemon| daemon.next()).count()
    }

    /// Whether its daemon can release the connection to another one.
    pub(super) fn can_hand_over(&self) -> bool {
        self.answer.is_some()
    }

    /// Makes its daemon close the store and exit. One that cannot hand over has its connection aborted, which leaves the dead mount
    /// in place until it is replaced.
    pub(super) fn dismiss(&self) -> Result<()> {
        if self.can_hand_over() {
            return match pidfd_send_signal(&self.process, Signal::USR1) {
                Ok(()) | Err(rustix::io::Errno::SRCH) => Ok(()),
                Err(e) => Err(Error::os("cannot signal the daemon", e)),
            };
        }
        let aborted = device::abort_file(self.connection())?.write_all(b"1");
        aborted.map_err(|e| Error::os("cannot abort the FUSE connection", e))
    }

    /// Makes it this process's, for as long as that lives.
    ///
    /// # Errors
    /// [`Kind::Busy`] where another one is about to take it.
    pub(super) fn claim(&mut self) -> Result<()> {
        match &mut self.predecessor {
            Some(predecessor) => predecessor.claim()?,
            None if lock_exclusive(&self.known)? => {}
            None => return Err(Error::new(Kind::Busy, "another process is about to supervise it")),
        }
        // Before the claim, a supervisor may have started a daemon that this process knows nothing of.
        match has_ended(&self.process, Duration::ZERO)? {
            true => Err(Error::new(Kind::Busy, "its daemon has just ended (try again)")),
            false => Ok(()),
        }
    }

    /// Waits a moment for its end, and returns whether it came. Threads that the kernel holds end only once the next daemon answers.
    pub(super) fn is_gone(&self) -> Result<bool> {
        Ok(has_ended(&self.process, HELD_POLL)? || process::is_held(self.pid, HELD_THREADS))
    }

    /// Waits for its end, and passes its progress to `tell`. Returns `false` once it has made none for `limit`.
    pub(super) fn is_gone_unless_stalled(
        &self,
        limit: Duration,
        tell: &mut dyn FnMut(&str, u64),
    ) -> Result<bool> {
        let mut limit = StallLimit::new(&self.place.store, limit);
        while !self.is_gone()? {
            if limit.is_over(tell) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Its connection, and its supervisor if that stands by. To be called when it has let go of the connection.
    pub(super) fn into_connection(self) -> Result<(Connection, Option<Predecessor>)> {
        let predecessor = self.predecessor.map(Predecessor::displace).transpose()?.flatten();
        Ok((Connection::inherit(self.device, self.handed, self.answer, self.known), predecessor))
    }
}

/// The daemon that serves the store at the mountpoint, if its supervisor is gone or `--take-over` or `--reload` is given.
///
/// # Errors
/// [`Kind::Unsupported`] where it can be given to nobody.
pub(super) fn find(args: &MountArgs) -> Result<Option<Orphan>> {
    let (store, mountpoint) = (mountpoint::resolve_new(&args.store)?, mountpoint::resolve(&args.mountpoint)?);
    let mounts = mountinfo::read()?;
    let ours = mountinfo::topmost(&mounts, &mountpoint).filter(|m| m.is_fencefs() && m.source == store);
    let Some(number) = ours.map(|mount| mount.device.1) else { return Ok(None) };
    let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = processes.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    let mut daemons =
        pids.filter_map(|pid| Some((pid, handed_to(pid).filter(|h| h.connection() == number)?)));
    // Any user can fake a command line. And the kernel reuses an unmounted connection's number while that daemon still closes its store.
    let is_ours =
        |pid| process::is_of_root(pid) && command_line(pid).get(2).is_some_and(|word| *word == store);
    let Some((pid, handed)) = daemons.find(|(pid, _)| is_ours(*pid)) else { return Ok(None) };
    let supervisor = process::parent(pid).filter(|parent| Some(*parent) == handed.keeper());
    let is_wanted = args.take_over || args.reload;
    if supervisor.is_some() && !is_wanted {
        return Ok(None);
    }
    let cannot = |why: &str| {
        let at = mountpoint.display();
        let why =
            format!("the mount at {at} cannot be taken over: {why} (fencefs umount {at}, and mount again)");
        Error::new(Kind::Unsupported, why)
    };
    let process = open_process(pid).ok_or_else(|| cannot("its daemon has just ended"))?;
    let shown = option_of(pid, "--tenant=").and_then(|name| super::args::tenant(&name).ok());
    if shown != args.mount_settings(true).tenant {
        return Err(cannot("--tenant differs, and its users would see other tenants' keys"));
    }
    let known = memory_of(pid, KNOWN).ok_or_else(|| cannot("its daemon's hand-over state cannot be read"))?;
    let mut answer = Vec::new();
    let read = memory_of(pid, ANSWER).map(|mut file| file.read_to_end(&mut answer));
    let answer = matches!(read, Some(Ok(1..))).then_some(answer);
    // A connection's first daemon has saved its answer, if it ever does, before its mount appears.
    if answer.is_none() && handed.was_served() {
        let at = mountpoint.display();
        let why =
            format!("the mount at {at} cannot be taken over yet: its daemon is still starting (try again)");
        return Err(Error::new(Kind::Busy, why));
    }
    if answer.is_none() && !is_wanted {
        return Err(cannot(
            "its daemon is too old to hand it over on this kernel; add --take-over to replace it",
        ));
    }
    let served = descriptors(pid).find(|(_, of)| *of == Path::new(device::DEVICE));
    let served = served.and_then(|(n, _)| pidfd_getfd(&process, n, PidfdGetfdFlags::empty()).ok());
    let served = served.ok_or_else(|| cannot("the kernel does not allow access to its FUSE connection"))?;
    // Of its own: what the daemon has taken and not answered must fail when that dies.
    let device = device::clone_connection(std::os::fd::AsFd::as_fd(&served))?;
    let predecessor = supervisor.map(|supervisor| match memory_of(supervisor, &offer_name(supervisor)) {
        Some(offer) => Some(Predecessor::with_offer(offer)),
        None => {
            let lock = memory_of(pid, ANSWER).or_else(|| File::open(format!("/proc/{pid}")).ok())?;
            Some(Predecessor::without_offer(open_process(supervisor)?, lock))
        }
    });
    let predecessor =
        predecessor.map(|found| found.ok_or_else(|| cannot("its supervisor has just ended"))).transpose()?;
    let place = MountPaths { store, mountpoint, replaced: Some(number) };
    Ok(Some(Orphan { pid, process, place, device, handed, answer, known, supervisor, predecessor }))
}

/// Waits at most `wait` for a process to end. Returns whether it has.
pub(in crate::cli) fn has_ended(process: &OwnedFd, wait: Duration) -> Result<bool> {
    let wait = Timespec::try_from(wait).unwrap_or_default();
    match rustix::event::poll(&mut [PollFd::new(process, PollFlags::IN)], Some(&wait)) {
        Err(rustix::io::Errno::INTR) => Ok(false),
        ready => ready.map(|n| n > 0).map_err(|e| Error::os("cannot wait for a process", e)),
    }
}

pub(in crate::cli) fn open_process(pid: u32) -> Option<OwnedFd> {
    pidfd_open(Pid::from_raw(pid.cast_signed())?, PidfdFlags::empty()).ok()
}

/// What a process was handed by who supervises it, if it is a daemon that was.
pub(in crate::cli) fn handed_to(pid: u32) -> Option<ConnectionInfo> {
    option_of(pid, "--handed=")?.parse().ok()
}

/// The value of an option on a daemon's command line, where each is one word.
fn option_of(pid: u32, prefix: &str) -> Option<String> {
    command_line(pid).iter().find_map(|word| word.to_str()?.strip_prefix(prefix).map(str::to_owned))
}

/// The words of a process's command line; none if it has ended.
pub(super) fn command_line(pid: u32) -> Vec<OsString> {
    let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let words = line.strip_suffix(&[0]).into_iter().flat_map(|line| line.split(|b| *b == 0));
    words.map(|word| OsStr::from_bytes(word).into()).collect()
}

fn descriptors(pid: u32) -> impl Iterator<Item = (i32, std::path::PathBuf)> {
    let listed = std::fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    listed.filter_map(|entry| {
        Some((entry.file_name().to_str()?.parse().ok()?, std::fs::read_link(entry.path()).ok()?))
    })
}

/// A file in memory that another process has open.
pub(super) fn memory_of(pid: u32, name: &str) -> Option<File> {
    let called = format!("/memfd:{name} (deleted)");
    let (n, _) = descriptors(pid).find(|(_, of)| *of == Path::new(&called))?;
    OpenOptions::new().read(true).write(true).open(format!("/proc/{pid}/fd/{n}")).ok()
}

/// Keeps what the daemon answered the kernel where another supervisor finds it, for as long as this is held.
pub(super) fn keep(answer: Option<&[u8]>) -> Result<Option<File>> {
    let Some(answer) = answer else { return Ok(None) };
    let mut file = memory_file(ANSWER)?;
    file.write_all(answer)
        .map_err(|e| Error::os("cannot save the FUSE connection's settings for a later take-over", e))?;
    Ok(Some(file))
}

/// Says, in the log and in the status, when the supervisor of this daemon dies. To be called by the daemon.
pub(super) fn watch_supervisor(store: &Arc<Store>, mountpoint: &Path) -> Result<()> {
    let failed = |e| Error::os("cannot watch the supervisor process", e);
    let Some(supervisor) = getppid() else { return Ok(()) };
    let watched = pidfd_open(supervisor, PidfdFlags::empty()).map_err(|e| failed(e.into()))?;
    let (store, mountpoint) = (Arc::downgrade(store), mountpoint.to_owned());
    let watch = move || {
        while let Err(rustix::io::Errno::INTR) =
            rustix::event::poll(&mut [PollFd::new(&watched, PollFlags::IN)], None)
        {}
        let Some(store) = store.upgrade() else { return };
        let told = format!(
            "the process {supervisor} that supervised this mount is gone: the daemon will not be restarted if it dies (fencefs mount \
             --supervise {} {}, with the same options, takes the mount over)",
            store.path().display(),
            mountpoint.display()
        );
        log::error!("{told}");
        store.note_error(told);
    };
    let spawned = std::thread::Builder::new().name("fencefs-keeper".into()).spawn(watch);
    spawned.map(drop).map_err(failed)
}
