//! The command's side of a reload: asks the daemon to reload in place, or the supervisor for a new daemon, and waits.
//!
//! A hand-over begins with the new program's self-check (`trial.rs`), which leaves the reserves of new tenants to the new
//! daemon. If that daemon fails, the supervisor starts one with the old options. If the new version needs other FUSE
//! features than the mount has, the supervisor starts a daemon of its own version.
//!
//! A create that the hand-over delays keeps its directory locked if root made the mount with `--no-allow-other`, or if the
//! daemon cannot see the caller. A program that needs that directory before it closes its file may then run out of time.
//!
//! # The steps of a hand-over (docs/reference/operations.md)
//!
//! A reload that changes only the tenants file needs no hand-over, unless the mount has `--attach-legacy`, the log file was
//! moved or deleted, or the settings for etcd have changed.
//! A reload that changes nothing is a hand-over, and so is SIGUSR1 to the supervisor.
//!
//! 1. The new program checks its options, the tenants file, the store and etcd.
//!    If that fails or takes more than 30 seconds, the old daemon serves on, and the log gives the reason.
//! 2. The old daemon delays new opens, and waits for writers to close their files, and without passthrough for readers too.
//!    Each file gets 10 seconds, and the step takes at most 40.
//!    The log names the programs that were still writing.
//! 3. The new daemon takes over, and calls wait for a time that grows with the number of keys, up to `--max-wait`.
//!
//! A hand-over is refused if another filesystem is mounted inside the mount.
//! One that is mounted there only in another mount namespace is detached.

use std::ffi::OsString;
use std::time::Duration;

use super::running_daemon::RunningDaemon;
use crate::channels::lock_file::{NoProgressTimeout, OnProgress};
use crate::channels::mailbox::{ReloadAnswer, ReloadMailbox};
use crate::channels::signals;
use crate::error::{Error, Kind, Result};
use crate::os::other_process::OtherProcess;

/// How long the old daemon may make no progress towards its exit. The time for the new program's self-check counts too.
const RELOAD_STALL_TIMEOUT: Duration = Duration::from_secs(90);
const RELOAD_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Asks the daemon to apply its tenants file. Returns `false` if the reload needs a hand-over.
pub(crate) fn try_reload_in_place(
    daemon: &RunningDaemon,
    argv: &[OsString],
    tell: OnProgress,
) -> Result<bool> {
    let Some(mailbox) = ReloadMailbox::of_process(daemon.process.pid) else { return Ok(false) };
    mailbox.post_request(argv)?;
    daemon.process.signal(signals::RELOAD_IN_PLACE)?;
    let mut limit = NoProgressTimeout::new(&daemon.place.store, RELOAD_STALL_TIMEOUT);
    loop {
        let has_ended = daemon.is_gone();
        match mailbox.poll_answer()? {
            Some(answer) => return was_reload_applied(answer),
            None if has_ended => return Ok(false),
            None if limit.has_expired_without_progress(tell) => {
                let why = format!(
                    "its daemon (process {}) did not apply the tenants file within {RELOAD_STALL_TIMEOUT:?} of its last progress (its log says why)",
                    daemon.process.pid
                );
                return Err(Error::new(Kind::Busy, why));
            }
            None => {}
        }
    }
}

/// Leaves `argv` in the mailbox of the daemon's supervisor, and waits for the answer. The daemons' progress goes to `tell`.
pub(crate) fn request_reload_from_supervisor(
    daemon: &RunningDaemon,
    mailbox: &ReloadMailbox,
    argv: &[OsString],
    tell: OnProgress,
) -> Result<()> {
    mailbox.post_request(argv)?;
    require_live_supervisor(daemon, Duration::ZERO)?.signal(signals::HAND_OVER)?;
    let mut limit = NoProgressTimeout::new(&daemon.place.store, RELOAD_STALL_TIMEOUT);
    loop {
        if let Some(answer) = mailbox.poll_answer()? {
            return was_reload_applied(answer).map(drop);
        }
        require_live_supervisor(daemon, RELOAD_POLL_INTERVAL)?;
        if limit.has_expired_without_progress(tell) && !daemon.is_gone() {
            return Err(daemon.mount_not_released_error(RELOAD_STALL_TIMEOUT));
        }
    }
}

fn was_reload_applied(answer: ReloadAnswer) -> Result<bool> {
    match answer {
        ReloadAnswer::Applied => Ok(true),
        ReloadAnswer::NeedsHandOver => Ok(false),
        ReloadAnswer::Refused(why) => Err(Error::new(Kind::Invalid, why)),
    }
}

/// Returns the daemon's supervisor, after waiting `wait` for its exit. Fails if it has exited.
fn require_live_supervisor(daemon: &RunningDaemon, wait: Duration) -> Result<&OtherProcess> {
    let alive = daemon.supervisor.as_ref().filter(|supervisor| !supervisor.has_ended(wait));
    alive.ok_or_else(|| Error::new(Kind::NotFound, "its supervisor has exited"))
}
