//! A supervised daemon as another process finds it, to reload its mount or to take it over.
//!
//! A daemon has all that its supervisor knows of the FUSE connection: the connection's description is on its command line,
//! and its reply to FUSE_INIT is in a memfd. So a new supervisor takes a descriptor of the connection from the daemon, and
//! asks the daemon to release the mount. That works whether the old supervisor is gone or lives
//! ([`crate::channels::offer`]).

use std::fs::File;
use std::io::Read;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use super::place::MountPaths;
use super::state::POLL_INTERVAL_WITHOUT_DAEMON;
use super::trial;
use crate::channels::lock_file::{NoProgressTimeout, OnProgress};
use crate::channels::offer::OldSupervisorLock;
use crate::channels::{launch, memory, protocol, signals, threads};
use crate::error::{Error, Kind, Result};
use crate::fuse::{Connection, ConnectionInfo};
use crate::key::Tenant;
use crate::os::other_process::{self, OtherProcess, command_line};
use crate::os::{device, lock_exclusive, mountinfo, process};
use crate::printable::shell_word;

/// How often to check whether a daemon is gone, apart from threads that are blocked in the kernel.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long the daemon of a mount that is taken over may make no progress in letting go of it and closing the store.
const TAKEOVER_STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// A daemon whose mount this process may reload or take over.
#[derive(Debug)]
pub(crate) struct RunningDaemon {
    pub(crate) process: OtherProcess,
    /// The paths of the daemon's mount, which is live.
    pub(crate) place: MountPaths,
    /// This process's own descriptor of the daemon's FUSE connection.
    device: OwnedFd,
    handed: ConnectionInfo,
    /// The reply to FUSE_INIT.
    init_reply: Vec<u8>,
    journal: File,
    /// `None` if the daemon's supervisor has exited.
    pub(crate) supervisor: Option<OtherProcess>,
}

impl RunningDaemon {
    /// Keeps other processes from taking this daemon's mount over. Returns the lock that makes its supervisor stand by.
    fn claim_mount_for_takeover(&self) -> Result<Option<OldSupervisorLock>> {
        let predecessor =
            self.supervisor.as_ref().map(|it| OldSupervisorLock::acquire(it.pid)).transpose()?;
        let why = match predecessor {
            None if !lock_exclusive(&self.journal)? => "another process is about to supervise it",
            // Before the lock above was taken, a supervisor may have started a new daemon that this process does not know.
            _ if self.process.has_ended(Duration::ZERO) => "its daemon has just ended (try again)",
            _ => return Ok(predecessor),
        };
        Err(Error::new(Kind::Busy, why))
    }

    /// Waits a moment, and returns whether the daemon is gone. Threads that wait for the next daemon do not count.
    pub(super) fn is_gone(&self) -> bool {
        self.process.has_ended(EXIT_POLL_INTERVAL)
            || threads::is_dead_but_for_blocked_threads(self.process.pid)
    }

    /// Like [`RunningDaemon::is_gone`], but also true if the daemon still runs and has released the connection.
    fn is_gone_or_has_released_mount(&self) -> bool {
        // Read the journal's end mark before `is_gone` waits: the daemon still sends two notifications after the mark.
        let has_ended_journal = Connection::journal_shows_clean_hand_over(&self.journal);
        self.is_gone() || has_ended_journal
    }

    fn wait_until(&self, is_done: impl Fn() -> bool, limit: Duration, tell: OnProgress) -> Result<()> {
        let mut stall = NoProgressTimeout::new(&self.place.store, limit);
        while !is_done() {
            if stall.has_expired_without_progress(tell) {
                return Err(self.mount_not_released_error(limit));
            }
        }
        Ok(())
    }

    pub(super) fn mount_not_released_error(&self, limit: Duration) -> Error {
        let pid = self.process.pid;
        let why = format!(
            "its daemon (process {pid}) did not release it within {limit:?} of its last progress (its log says why)"
        );
        Error::new(Kind::Busy, why)
    }

    /// Makes the daemon release its mount, once `next` passes its self-check. Returns the FUSE connection, and the old
    /// supervisor if it stays. On error the daemon serves on. With `bounds_wait`, does not wait for the store to close.
    pub(super) fn take_over(
        self,
        mut next: Command,
        bounds_wait: bool,
        tell: OnProgress,
    ) -> Result<(Connection, Option<OldSupervisorLock>)> {
        let at = self.place.mountpoint.display().to_string();
        let stays = |e: Error| e.context(format!("the mount at {at} is not taken over"));
        let predecessor = self.claim_mount_for_takeover().map_err(stays)?;
        trial::run_self_check(&mut next).and_then(|()| self.place.refuse_mounts_inside()).map_err(stays)?;
        self.process.signal(signals::HAND_OVER).map_err(stays)?;
        let is_free = || if bounds_wait { self.is_gone_or_has_released_mount() } else { self.is_gone() };
        self.wait_until(is_free, TAKEOVER_STALL_TIMEOUT, tell).map_err(stays)?;
        // From here on, no other process serves the mount.
        let connection = Connection::inherit(self.device, self.handed, self.init_reply, self.journal);
        if !connection.is_alive() || !self.place.is_mount_to_replace_present()? {
            return Err(stays(Error::new(Kind::NotFound, "it was unmounted meanwhile (mount it again)")));
        }
        log::info!("the mount at {at} is taken over from another supervisor");
        Ok((connection, predecessor))
    }
}

/// Which daemons [`find_supervised_daemon`] returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WantedDaemon {
    /// Only a daemon whose supervisor is gone.
    Orphan,
    /// Also a daemon whose supervisor lives, for a reload or a take-over.
    Any,
}

/// Finds the supervised daemon that serves `store` at `mountpoint`. Both paths are canonical, and `is_expected` judges the
/// daemon's `--tenant`.
///
/// # Errors
/// [`Kind::Unsupported`] if such a daemon runs, but its mount cannot be taken over, as under too old a supervisor.
pub(crate) fn find_supervised_daemon(
    store: PathBuf,
    mountpoint: PathBuf,
    is_expected: &dyn Fn(Option<&Tenant>) -> bool,
    wanted: WantedDaemon,
    tell: OnProgress,
) -> Result<Option<RunningDaemon>> {
    let ours = mountinfo::read_topmost_at(&mountpoint)?.filter(|mount| mount.is_mount_of_store(&store));
    let Some(number) = ours.map(|mount| mount.device.1) else { return Ok(None) };
    // Any user can fake a command line. And a connection's number is reused while its old daemon still closes its store.
    let is_ours =
        |pid| process::is_of_root(pid) && command_line(pid).get(2).is_some_and(|word| *word == store);
    let has_interim = other_process::pids().any(|pid| {
        launch::command_line_option_of(pid, launch::TEMPORARY_DAEMON_OPTION).is_some() && is_ours(pid)
    });
    let mut daemons = other_process::pids()
        .filter_map(|pid| Some((pid, connection_passed_to(pid).filter(|h| h.connection() == number)?)));
    let Some((pid, handed)) = daemons.find(|(pid, _)| is_ours(*pid)) else {
        if wanted == WantedDaemon::Any && has_interim {
            // The supervisor is about to start the next daemon.
            std::thread::sleep(POLL_INTERVAL_WITHOUT_DAEMON);
            return find_supervised_daemon(store, mountpoint, is_expected, wanted, tell);
        }
        return Ok(None);
    };
    let supervisor = supervisor_of(pid, &handed);
    if supervisor.is_some() && wanted == WantedDaemon::Orphan {
        return Ok(None);
    }
    let at = mountpoint.display();
    let cannot = |why: &str| {
        let cure = format!("fencefs umount {}, and mount again", shell_word(&mountpoint));
        Error::new(Kind::Unsupported, format!("the mount at {at} cannot be taken over: {why} ({cure})"))
    };
    let process = OtherProcess::open(pid).ok_or_else(|| cannot("its daemon has just ended"))?;
    let shown =
        launch::command_line_option_of(pid, "--tenant=").and_then(|name| Tenant::new(name.as_bytes()).ok());
    if !is_expected(shown.as_ref()) {
        return Err(cannot("--tenant differs, and its users would see other tenants' keys"));
    }
    if launch::command_line_option_of(pid, "--max-wait=").is_some()
        && !wait_for_start(&process, &store, tell)?
    {
        std::thread::sleep(POLL_INTERVAL_WITHOUT_DAEMON);
        return find_supervised_daemon(store, mountpoint, is_expected, wanted, tell);
    }
    let journal = memory::open_memfd_of_process(pid, memory::INODE_JOURNAL_MEMFD)
        .ok_or_else(|| cannot("its daemon's hand-over state cannot be read"))?;
    if let Some(supervisor) = &supervisor {
        protocol::check_supervisor(supervisor.pid)?;
    }
    let mut init_reply = Vec::new();
    let read = memory::open_memfd_of_process(pid, memory::INIT_REPLY_MEMFD)
        .map(|mut file| file.read_to_end(&mut init_reply));
    if !matches!(read, Some(Ok(1..))) {
        let why = "its daemon is still starting (try again)";
        return Err(Error::new(Kind::Busy, format!("the mount at {at} cannot be taken over yet: {why}")));
    }
    let served = process.duplicate_descriptor_for(device::DEVICE.as_ref());
    let served = served.ok_or_else(|| cannot("the kernel does not allow access to its FUSE connection"))?;
    // Use a clone of the device, so that the requests which the daemon has read and not answered fail when it dies.
    let device = device::clone_connection(served.as_fd())?;
    let place = MountPaths { store, mountpoint, replaced: Some(number) };
    Ok(Some(RunningDaemon { process, place, device, handed, init_reply, journal, supervisor }))
}

/// Waits for a daemon with `--max-wait`, whose mount is ready before its store, to serve. Returns `false` if it ends.
fn wait_for_start(daemon: &OtherProcess, store: &Path, tell: OnProgress) -> Result<bool> {
    let mut stall = NoProgressTimeout::new(store, TAKEOVER_STALL_TIMEOUT);
    while memory::open_memfd_of_process(daemon.pid, memory::INIT_REPLY_MEMFD).is_none() {
        if daemon.has_ended(EXIT_POLL_INTERVAL) || process::is_running(daemon.pid) != Some(true) {
            return Ok(false);
        }
        if stall.has_expired_without_progress(tell) {
            let why = format!("its daemon (process {}) makes no progress in opening the store", daemon.pid);
            return Err(Error::new(Kind::Busy, why));
        }
    }
    Ok(true)
}

/// Opens pidfds of the daemon with this pid and of its supervisor, leaving out those that have exited.
pub(crate) fn pidfds_of_daemon_and_supervisor(daemon: u32) -> Vec<OtherProcess> {
    let supervisor = connection_passed_to(daemon).and_then(|handed| supervisor_of(daemon, &handed));
    OtherProcess::open(daemon).into_iter().chain(supervisor).collect()
}

fn supervisor_of(daemon: u32, handed: &ConnectionInfo) -> Option<OtherProcess> {
    process::parent(daemon).filter(|parent| Some(*parent) == handed.keeper()).and_then(OtherProcess::open)
}

/// The connection that a supervisor has passed to the process `pid`. `None` unless that is a supervised daemon.
fn connection_passed_to(pid: u32) -> Option<ConnectionInfo> {
    launch::command_line_option_of(pid, launch::INHERITED_CONNECTION_OPTION)?.parse().ok()
}
