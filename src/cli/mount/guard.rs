//! The guard of a mount: a process beside the daemon that aborts the mount's connection when the daemon dies.
//!
//! A daemon that is killed should end its mount by itself: the kernel aborts a connection that nobody serves. But a
//! thread of it may stand in the kernel at that moment, waiting to have a directory's entry forgotten, for a lock that
//! some program holds which waits for the daemon; neither can go on, and no signal ends either of them. The guard is
//! told of the death of the daemon's main thread by the kernel and ends the wait from outside. Its only power is
//! the file that aborts this one connection, which does nothing once the connection is gone. It also logs the death.
//!
//! With `--supervise` another daemon is to take the connection over, and the guard aborts it only where that cannot be:
//! where a thread of the dead daemon is left that does not merely wait for the kernel to forget an entry.
//!
//! The guard ignores SIGTERM, SIGINT and SIGHUP: what tells both to stop is the daemon's affair. It is called
//! `fuse-guard`, so `pkill -9 fencefs` leaves it. Where it was killed as well, `fencefs mount` and `fencefs umount`
//! find a mount that does not answer and a store that nobody has, and abort the connection themselves.

use std::fs::File;
use std::io::Write;
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};
use std::time::{Duration, Instant};

use clap::Args;
use rustix::event::{PollFd, PollFlags};
use rustix::process::{Pid, PidfdFlags, Signal, getppid, pidfd_open, set_parent_process_death_signal};
use rustix::time::Timespec;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM, SIGUSR1};
use signal_hook::iterator::Signals;

use super::{blocked, logging, privileges, sd_notify};
use crate::cli::mountinfo;
use crate::error::{Error, Result};
use crate::fuse::HELD_THREADS;
use crate::os::{self, device, process};

/// How long a daemon whose mount can be taken over may take to be gone, with all of its threads.
const GRACE: Duration = Duration::from_secs(2);
/// The same for a daemon that only has to finish a call to the disk, or to release its memory.
const LONG_GRACE: Duration = Duration::from_secs(60);
/// How often is looked whether it is.
const LOOK: Duration = Duration::from_millis(100);

/// Abort a mount when its daemon dies (started by `mount`)
#[derive(Debug, Args)]
pub(in crate::cli) struct GuardArgs {
    /// The daemon
    #[arg(long)]
    daemon: i32,
    /// Who starts another daemon, which takes the mount over: abort only if neither can
    #[arg(long, value_name = "PID")]
    supervisor: Option<i32>,
    /// Log to syslog
    #[arg(long)]
    syslog: bool,
    /// Its mount
    #[arg(value_name = "MOUNTPOINT")]
    mountpoint: std::path::PathBuf,
}

/// Held by a daemon while it serves. The file is the guard's stdout, and is emptied on drop: if it is not empty when the daemon
/// is gone, the daemon was killed or has crashed.
pub(super) struct RunningMark(File);

impl Drop for RunningMark {
    fn drop(&mut self) {
        if let Err(e) = os::truncate(&self.0, 0) {
            log::warn!("the guard will report this stop as a crash: {e}");
        }
    }
}

/// Starts the guard of a live mount. To be called by the main thread, whose death it waits for. A mount that cannot
/// have a guard is a mount all the same.
pub(super) fn start(mountpoint: &Path, log_file: Option<&File>) -> Option<RunningMark> {
    let started = mountinfo::read().and_then(|mounts| {
        let Some(mount) = mountinfo::topmost(&mounts, mountpoint) else { return Ok(None) };
        let mark = os::memory_file("running")?;
        os::truncate(&mark, 1)?;
        try_start(mountpoint, mount.device.1, None, [Some(&mark), log_file])?;
        Ok(Some(RunningMark(mark)))
    });
    tell(started).flatten()
}

/// The same for the mount of a connection that another daemon may take over. Its supervisor logs a death.
pub(super) fn start_patient(mountpoint: &Path, connection: u32) {
    tell(try_start(mountpoint, connection, getppid(), [None, None]));
}

fn tell<T>(started: Result<T>) -> Option<T> {
    started
        .inspect_err(|e| {
            log::info!("cannot start the guard process, so programs may hang if the daemon is killed ({e})")
        })
        .ok()
}

fn try_start(
    mountpoint: &Path,
    connection: u32,
    supervisor: Option<Pid>,
    output: [Option<&File>; 2],
) -> Result<()> {
    let [stdout, stderr] =
        output.map(|file| file.and_then(|file| file.try_clone().ok()).map_or_else(Stdio::null, Stdio::from));
    let abort = device::abort_file(connection)?;
    // Its file may have been replaced since this process began.
    let spawned = Command::new("/proc/self/exe")
        .arg0("fencefs")
        .arg("guard")
        .arg(format!("--daemon={}", std::process::id()))
        .args(supervisor.map(|pid| format!("--supervisor={}", pid.as_raw_nonzero())))
        .args(logging::uses_syslog().then_some("--syslog"))
        .arg("--")
        .arg(mountpoint)
        .env_remove(sd_notify::SOCKET)
        .env_remove(sd_notify::WATCHDOG)
        .stdin(Stdio::from(abort))
        .stdout(stdout)
        .stderr(stderr)
        .spawn();
    spawned.map(drop).map_err(|e| Error::os("cannot start it", e))
}

/// Whether all of a process has ended, also its threads, before the time is over.
fn is_gone_within(process: &OwnedFd, time: Duration) -> bool {
    let until = Instant::now() + time;
    loop {
        let left = until.saturating_duration_since(Instant::now());
        let limit = Timespec { tv_sec: left.as_secs().cast_signed(), tv_nsec: left.subsec_nanos().into() };
        match rustix::event::poll(&mut [PollFd::new(process, PollFlags::IN)], Some(&limit)) {
            Err(rustix::io::Errno::INTR) => {}
            Ok(ready) => return ready > 0,
            Err(_) => return false,
        }
    }
}

/// Whether a daemon that has died is gone, so that another one can take its mount over. Threads of it that the kernel holds for programs
/// which wait for an answer are no hindrance while there is somebody to start that one.
fn is_followed(pid: i32, daemon: Option<&OwnedFd>, supervisor: Option<&OwnedFd>) -> bool {
    let (died, pid) = (Instant::now(), pid.cast_unsigned());
    let is_gone =
        |process: Option<&OwnedFd>, wait| process.is_none_or(|process| is_gone_within(process, wait));
    while !is_gone(daemon, LOOK) {
        let hinders = blocked::on_own_mount(pid)
            || (died.elapsed() >= LONG_GRACE && !process::is_held(pid, HELD_THREADS));
        if died.elapsed() >= GRACE && (hinders || is_gone(supervisor, Duration::ZERO)) {
            return false;
        }
    }
    true
}

/// Waits for the daemon's death and aborts its connection. Whatever tells both of them to stop is the daemon's affair.
pub(in crate::cli) fn run(args: &GuardArgs) -> Result<ExitCode> {
    privileges::keep_none();
    // Whoever ends every process by the daemon's name leaves this one, which then ends what those leave behind.
    if let Err(e) = rustix::thread::set_name(c"fuse-guard") {
        log::debug!("cannot rename the guard process: {e}");
    }
    let mut signals = Signals::new([SIGUSR1, SIGTERM, SIGINT, SIGHUP])
        .map_err(|e| Error::os("cannot install signal handlers", e))?;
    set_parent_process_death_signal(Some(Signal::USR1))
        .map_err(|e| Error::os("cannot watch for the daemon's exit", e))?;
    std::env::set_current_dir("/").map_err(|e| Error::os("cannot change to the root directory", e))?;
    // Before they can die: their numbers may be others' later.
    let process = |pid| pidfd_open(Pid::from_raw(pid)?, PidfdFlags::empty()).ok();
    let watched = args.supervisor.map(|supervisor| (process(args.daemon), process(supervisor)));
    let orphaned = || getppid().is_none_or(|p| p.as_raw_nonzero().get() != args.daemon);
    if !orphaned() {
        signals.forever().find(|signal| *signal == SIGUSR1);
    }
    if let Some((daemon, supervisor)) = watched
        && is_followed(args.daemon, daemon.as_ref(), supervisor.as_ref())
    {
        return Ok(ExitCode::SUCCESS);
    }
    let abort = rustix::io::dup(std::io::stdin())
        .map_err(|e| Error::os("cannot open the FUSE connection's abort file", e))?;
    // Not there any more: the mount ended before its daemon did.
    if let Err(e) = File::from(abort).write_all(b"1") {
        log::debug!("nothing to abort: {e}");
    }
    if rustix::fs::fstat(std::io::stdout()).is_ok_and(|mark| mark.st_size > 0) {
        log_death(args)?;
    }
    Ok(ExitCode::SUCCESS)
}

fn log_death(args: &GuardArgs) -> Result<()> {
    if args.syslog {
        logging::copy_to_syslog(&args.mountpoint)?;
    }
    logging::install(log::LevelFilter::Error, None)?;
    log::error!(
        "the daemon (process {}) was killed or has crashed, and the mount no longer answers; mount it again (--supervise does that by itself)",
        args.daemon
    );
    Ok(())
}
