//! The command's side of a reload: asks the daemon to reload in place, or the supervisor for a new daemon, and waits.
//!
//! # The steps of a hand-over (docs/reference/operations.md)
//!
//! The reload prints what it has changed, and under systemd that output goes to the journal.
//! SIGUSR1 makes the supervisor start a new daemon from the installed program, with unchanged options.
//!
//! A reload that changes only the tenants file needs no hand-over, but these reloads always do:
//!
//! - a reload in which nothing at all has changed;
//! - a reload after the log file was moved or deleted, or after the settings for etcd in the
//!   `--coordinator-file` have changed;
//! - any reload of a mount with `--attach-legacy`;
//! - a reload by SIGUSR1.
//!
//! A hand-over takes these steps:
//!
//! 1. The new program checks its options, the tenants file, the format of the stored data, the disk, and etcd
//!    if the mount uses it.
//!    If the check fails or takes more than 30 seconds, the old daemon keeps serving, and the log gives the
//!    reason.
//! 2. The old daemon saves the eviction order and syncs its data to the disk.
//!    It still serves requests during this step.
//! 3. The old daemon waits for programs to close the files that are open for writing.
//!    On a mount without passthrough, where reads go through the daemon, it also waits for files that are
//!    open for reading.
//!    Each file gets 10 seconds from the start of this step, or from its open if that is later.
//!    New opens are delayed meanwhile, for up to 1.25 seconds at a time.
//!    If a file is still open after its time, calls on it fail with ESTALE once the new daemon takes over.
//!    The log names the programs that were still writing.
//! 4. The old daemon closes its data, and the new daemon takes over.
//!    This works even while a tenant is being cleared.
//!    Programs wait during this step, for a time that grows with the number of cached files.
//!    `--max-wait` bounds that wait.
//!
//! These rules cover rarer situations:
//!
//! - Step 1 does not check whether the cache has room for the reserves of newly declared tenants.
//!   The new daemon checks that in step 4.
//!   If the reserves do not fit, the new daemon exits, and the supervisor process starts another daemon with
//!   the options from before the reload.
//! - If slow writers overlap so that step 3 has not ended after 20 seconds, new opens wait until it ends.
//!   It ends after 40 seconds at the latest.
//! - A create that step 3 delays keeps its directory locked if root made the mount with `--no-allow-other`, or if
//!   the daemon cannot see the program's process.
//!   A busy program that needs this directory before it closes its file, as for a rename, may then run out of time.
//! - If the new version needs other FUSE features than the mount was made with, it cannot take the mount
//!   over.
//!   The supervisor then starts a daemon of the supervisor's own version.
//! - At least half a second passes between two hand-overs.
//! - If another filesystem is mounted inside the fencefs mount, fencefs refuses the hand-over.
//!   If the inner mount exists only in another mount namespace, the hand-over proceeds and the inner mount is
//!   detached.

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
