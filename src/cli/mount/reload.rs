//! `fencefs mount --reload`: has a running supervisor start a new daemon with this command's options, and waits for the result.

use std::ffi::OsString;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::process::Command;
use std::time::Duration;

use rustix::process::{Signal, pidfd_send_signal};

use super::args::MountArgs;
use super::mailbox::{self, Mailbox};
use super::orphan::{self, Orphan};
use super::trial;
use crate::cli::progress::Progress;
use crate::cli::progress_note::StallLimit;
use crate::cli::{mountpoint, underlay};
use crate::config::Passthrough;
use crate::error::{Error, Kind, Result};

/// How long the old daemon may make no progress towards its exit, the new program's trial included.
const RELEASE_WAIT: Duration = Duration::from_secs(90);
const POLL: Duration = Duration::from_millis(20);

/// Returns once a new daemon serves with `args`, whose spelled form is `argv`. After an error the old options hold.
pub(super) fn run(args: &MountArgs, argv: &[OsString]) -> Result<()> {
    reload(args, argv).map_err(|e| e.context(format!("cannot reload {}", args.mountpoint.display())))
}

fn reload(args: &MountArgs, argv: &[OsString]) -> Result<()> {
    let found = orphan::find(args)?.and_then(|daemon| Some((daemon.supervisor?, daemon)));
    let found = found.and_then(|(pid, daemon)| Some((pid, orphan::open_process(pid)?, daemon)));
    let Some((pid, supervisor, daemon)) = found else {
        let store = args.store.display();
        let why = format!(
            "no supervised daemon serves {store} there (another STORE or MOUNTPOINT needs a restart)"
        );
        return Err(Error::new(Kind::NotFound, why));
    };
    let (running, running_argv) = crate::cli::parse_mount(orphan::command_line(pid))?;
    if let Some(option) = changed_for_good(&running, args) {
        let why = format!(
            "{option} cannot change while it is mounted (restart the service, or unmount and mount again)"
        );
        return Err(Error::new(Kind::Unsupported, why));
    }
    if args.seal_mountpoint && !running.seal_mountpoint {
        underlay::prepare(&daemon.place, true);
    }
    let Some(file) = orphan::memory_of(pid, &mailbox::name(pid)) else {
        if options_of(&running_argv) != options_of(argv) {
            let why = "its supervisor is older than version 0.3 and keeps its options (restart the service to change them)";
            return Err(Error::new(Kind::Unsupported, why));
        }
        return upgrade_only(args, argv, &supervisor, &daemon);
    };
    let mailbox = Mailbox::request(file, argv)?;
    signal(&supervisor)?;
    let (mut limit, mut shown) = (StallLimit::new(&daemon.place.store, RELEASE_WAIT), Progress::new());
    loop {
        if let Some(outcome) = mailbox.outcome()? {
            return outcome;
        }
        require_alive(&supervisor)?;
        if limit.is_over(&mut |phase, count| shown.update(phase, count)) && !daemon.is_gone()? {
            return Err(not_released());
        }
    }
}

/// The first option that differs and is fixed when the kernel mounts. `--tenant` is checked with the daemon's search.
fn changed_for_good(running: &MountArgs, wanted: &MountArgs) -> Option<&'static str> {
    let [old, new] = [running, wanted].map(|args| args.mount_settings(true));
    let sorted = |options: &[String]| options.iter().cloned().collect::<std::collections::BTreeSet<_>>();
    let changes = [
        (
            sorted(&old.kernel_options) != sorted(&new.kernel_options),
            "--read-only or an option such as -o noexec",
        ),
        (old.allow_other != new.allow_other, "--allow-other"),
        (running.allow_idmap != wanted.allow_idmap, "--allow-idmap"),
        ((old.passthrough == Passthrough::Off) != (new.passthrough == Passthrough::Off), "--passthrough off"),
    ];
    changes.into_iter().find_map(|(is_changed, option)| is_changed.then_some(option))
}

/// The options that affect a running mount.
fn options_of(argv: &[OsString]) -> Vec<&OsString> {
    const OF_THE_START: [&str; 5] =
        ["--supervise", "--take-over", "--make-mountpoint", "--seal-mountpoint", "--require-drive"];
    let is_of_start =
        |word: &OsString| OF_THE_START.iter().any(|o| word.as_encoded_bytes().starts_with(o.as_bytes()));
    argv.iter().skip(3).filter(|word| !is_of_start(word)).collect()
}

/// Has a supervisor without a mailbox start the installed program. It gives no answer, so the result is read from its next daemon.
fn upgrade_only(args: &MountArgs, argv: &[OsString], supervisor: &OwnedFd, daemon: &Orphan) -> Result<()> {
    let mut command = Command::new(trial::OWN_PROGRAM);
    command.args(argv);
    trial::ask(command)?;
    if daemon.can_hand_over() { signal(supervisor) } else { daemon.dismiss() }?;
    let mut shown = Progress::new();
    if !daemon.is_gone_unless_stalled(RELEASE_WAIT, &mut |phase, count| shown.update(phase, count))? {
        return Err(not_released());
    }
    let next = loop {
        require_alive(supervisor)?;
        // An error means that the next daemon is still starting.
        if let (Ok(false), Ok(Some(next))) =
            (mountpoint::is_dead(&daemon.place.mountpoint), orphan::find(args))
        {
            break next;
        }
    };
    let file = |path: &str| std::fs::metadata(path).map(|meta| (meta.dev(), meta.ino())).ok();
    if file(&format!("/proc/{}/exe", next.pid)) != file(trial::OWN_PROGRAM) {
        let why = "another program than this one serves it: the supervisor starts the one at its own path, and goes back \
                   to the old version if that fails (its log then says why)";
        return Err(Error::new(Kind::Invalid, why));
    }
    Ok(())
}

fn signal(supervisor: &OwnedFd) -> Result<()> {
    pidfd_send_signal(supervisor, Signal::USR1).map_err(|e| Error::os("cannot signal its supervisor", e))
}

/// Waits for [`POLL`], and fails if the supervisor has exited.
fn require_alive(supervisor: &OwnedFd) -> Result<()> {
    match orphan::has_ended(supervisor, POLL)? {
        true => Err(Error::new(Kind::NotFound, "its supervisor has exited")),
        false => Ok(()),
    }
}

fn not_released() -> Error {
    Error::new(
        Kind::Busy,
        format!(
            "its daemon did not release it within {RELEASE_WAIT:?} of its last progress (its log says why)"
        ),
    )
}
