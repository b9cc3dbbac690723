//! The guard of a mount: a process beside the daemon that aborts the mount's connection when the daemon dies.
//!
//! A killed daemon normally ends its mount, since the kernel aborts a connection that nobody serves. But one of its threads
//! may be invalidating a directory entry at that moment. That thread waits in the kernel for a lock of a program, which in
//! turn waits for the daemon. No signal ends this deadlock. The kernel tells the guard of the death of the daemon's main
//! thread, and the guard breaks the deadlock from outside. Its only privilege is the open file that aborts this one
//! connection, which does nothing once the connection is gone. It also logs the death.
//!
//! With `--supervise`, another daemon is to take the connection over. The guard then aborts it only if that is impossible,
//! because a thread of the dead daemon is left that waits for something else than the invalidation of an entry.
//!
//! The guard ignores SIGTERM, SIGINT and SIGHUP, since the daemon handles a stop that is sent to both. It is called
//! `fuse-guard`, so `pkill -9 fencefs` spares it. If it was killed as well, `fencefs mount` and `fencefs umount` find a
//! mount that does not answer and a store that is not locked, and abort the connection themselves.

use std::fs::File;
use std::io::Write;
use std::os::unix::process::{CommandExt, parent_id};
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use rustix::process::set_parent_process_death_signal;

use super::service;
use crate::channels::memory::DaemonRunningMark;
use crate::channels::{signals, threads};
use crate::error::{Error, Result};
use crate::os::other_process::{OWN_PROGRAM, OtherProcess};
use crate::os::{device, mountinfo, privileges};

/// How long the threads of a dead supervised daemon get to end, before the guard considers aborting the connection.
const THREAD_EXIT_GRACE: Duration = Duration::from_secs(2);
/// How long a dead daemon's threads get to end if they only have to finish a disk call, or to release memory.
const LONG_THREAD_EXIT_GRACE: Duration = Duration::from_secs(60);
/// How often the guard checks whether the dead daemon is gone.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The daemon's log file, and whether it logs to syslog.
type LogDestination<'a> = (Option<&'a File>, bool);

/// Starts a mount's guard, and only logs a failure. Call it on the main thread, since the guard waits for the calling
/// thread's death. `connection` is set for a supervised daemon, whose death the supervisor logs. Otherwise the guard logs
/// it. With `may_stay`, the guard leaves the connection alone if the dead daemon is stuck on its drive.
pub(crate) fn start(
    mountpoint: &Path,
    connection: Option<u32>,
    may_stay: bool,
    log: LogDestination<'_>,
) -> Option<DaemonRunningMark> {
    let start = || -> Result<Option<DaemonRunningMark>> {
        let mounted = mountinfo::read_topmost_at(mountpoint)?.map(|mount| mount.device.1);
        let Some(number) = connection.or(mounted) else { return Ok(None) };
        let mark = connection.is_none().then(DaemonRunningMark::new).transpose()?;
        let [stdout, stderr] = [mark.as_ref().map(|mark| &mark.0), mark.as_ref().and(log.0)]
            .map(|file| file.and_then(|file| file.try_clone().ok()).map_or_else(Stdio::null, Stdio::from));
        let mut command = service::command_without_manager_env(Path::new(OWN_PROGRAM));
        command.arg0("fencefs").args(["guard", &format!("--daemon={}", std::process::id())]);
        command.args(connection.map(|_| format!("--supervisor={}", parent_id())));
        command.args(may_stay.then_some("--may-stay"));
        command.args(log.1.then_some("--syslog")).arg("--").arg(mountpoint);
        let spawned = command.stdin(device::abort_file(number)?).stdout(stdout).stderr(stderr).spawn();
        spawned.map(|_| mark).map_err(|e| Error::os("cannot start it", e))
    };
    let lost = "cannot start the guard process, so programs may hang if the daemon is killed";
    start().inspect_err(|e| log::info!("{lost} ({e})")).ok()?
}

/// Waits for a dead daemon to be gone, and returns whether another daemon can take its mount over. Threads that are blocked
/// behind unanswered FUSE requests are no obstacle, as long as the supervisor lives to start the next daemon.
fn can_replace_dead_daemon(daemon: &OtherProcess, supervisor: Option<&OtherProcess>, may_stay: bool) -> bool {
    let died = Instant::now();
    while !daemon.has_ended(POLL_INTERVAL) {
        let hinders = threads::any_waits_for_own_mount(daemon.pid)
            || (died.elapsed() >= LONG_THREAD_EXIT_GRACE
                && !threads::is_dead_but_for_blocked_threads(daemon.pid));
        if died.elapsed() >= THREAD_EXIT_GRACE
            && (hinders || supervisor.is_none_or(|it| it.has_ended(Duration::ZERO)))
        {
            return false;
        }
        if died.elapsed() >= THREAD_EXIT_GRACE && may_stay {
            break;
        }
    }
    true
}

/// Waits for the daemon's death and aborts its connection. Returns whether to log that the daemon was killed or crashed.
pub(crate) fn abort_connection_on_daemon_death(
    daemon: u32,
    supervisor: Option<u32>,
    may_stay: bool,
) -> Result<bool> {
    privileges::drop_all_capabilities();
    // With another name, the guard survives `pkill fencefs`, and can clean up after the processes that it kills.
    if let Err(e) = rustix::thread::set_name(c"fuse-guard") {
        log::debug!("cannot rename the guard process: {e}");
    }
    let mut caught = signals::catch_stop_signals_and(&[signals::HAND_OVER])?;
    set_parent_process_death_signal(Some(signals::HAND_OVER))
        .map_err(|e| Error::os("cannot watch for the daemon's exit", e))?;
    std::env::set_current_dir("/").map_err(|e| Error::os("cannot change to the root directory", e))?;
    // Open the pidfds now, since the pids may be reused once the processes have died.
    let watched = supervisor.map(|supervisor| [daemon, supervisor].map(OtherProcess::open));
    if parent_id() == daemon {
        caught.forever().find(|signal| *signal == signals::HAND_OVER.as_raw());
    }
    if watched.is_some_and(|[daemon, supervisor]| {
        daemon.is_none_or(|it| can_replace_dead_daemon(&it, supervisor.as_ref(), may_stay))
    }) {
        return Ok(false);
    }
    let abort = rustix::io::dup(std::io::stdin())
        .map_err(|e| Error::os("cannot open the FUSE connection's abort file", e))?;
    // The write fails if the connection is gone, because the mount ended before its daemon did.
    if let Err(e) = File::from(abort).write_all(b"1") {
        log::debug!("nothing to abort: {e}");
    }
    Ok(DaemonRunningMark::shows_crash())
}
