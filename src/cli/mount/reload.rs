//! `fencefs mount --reload`: has a running supervisor start a new daemon with this command's options, and waits for the result.

use std::collections::HashMap;
use std::ffi::OsString;
use std::fs::File;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::process::Command;
use std::time::Duration;

use rustix::process::{Signal, pidfd_send_signal};
use serde_json::Value;

use super::args::MountArgs;
use super::mailbox::{self, Mailbox};
use super::orphan::{self, Orphan};
use super::{changes, spelled, trial};
use crate::cli::progress::Progress;
use crate::cli::progress_note::StallLimit;
use crate::cli::relay::Task;
use crate::cli::underlay::Underlay;
use crate::cli::{control_client, mountpoint, print, shrink_warning};
use crate::config::{Passthrough, TenantsFile};
use crate::error::{Error, Kind, Result};

/// How long the old daemon may make no progress towards its exit, the new program's trial included.
const RELEASE_WAIT: Duration = Duration::from_secs(90);
/// The daemons that a reload may need: the new one, and two attempts with the old options.
const DAEMONS_NEEDED: usize = 3;
const POLL: Duration = Duration::from_millis(20);

/// Returns once a new daemon serves with `args`, whose spelled form is `argv`, and prints the changes. After an error the old options hold.
pub(super) fn run(args: &MountArgs, argv: &[OsString], tenants: Option<&TenantsFile>) -> Result<()> {
    let at = args.mountpoint.display();
    let changes = reload(args, argv, tenants).map_err(|e| e.context(format!("cannot reload {at}")))?;
    let summary = if changes.is_empty() { " with the same settings" } else { ":" };
    let lines: String =
        changes.iter().map(|change| format!("  {}\n", crate::printable::line(change))).collect();
    print(format!("reloaded {}{summary}\n{lines}", crate::printable::line(&at.to_string())))
}

fn reload(args: &MountArgs, argv: &[OsString], tenants: Option<&TenantsFile>) -> Result<Vec<String>> {
    let found = orphan::find(args)?.and_then(|daemon| Some((daemon.supervisor?, daemon)));
    let found = found.and_then(|(pid, daemon)| Some((pid, orphan::open_process(pid)?, daemon)));
    let Some((pid, supervisor, daemon)) = found else {
        let store = args.store.display();
        let why = format!(
            "no supervised daemon serves {store} there (a mount without --supervise, or another STORE or MOUNTPOINT, needs a restart)"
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
    if daemon.successors_left() < DAEMONS_NEEDED {
        let why = "a mount can have 128 daemons, and a further reload could replace the mount under its users (restart the \
                   service, or unmount and mount again)";
        return Err(Error::new(Kind::Unsupported, why));
    }
    let status = control_client::read(&daemon.place.mountpoint, Task::Status).unwrap_or_default();
    let status: Value = serde_json::from_str(&status).unwrap_or_default();
    let mut options = [running_options(&daemon, &running_argv, &status), spelled::in_force(argv, true)];
    let was_sealed = running.seal_mountpoint || options[0].iter().any(|option| option == "--seal-mountpoint");
    let (mut argv, mut underlay) = (argv.to_vec(), Underlay::default());
    if was_sealed {
        // No reload takes a seal away.
        argv.push(spelled::SEALED.into());
        options.iter_mut().for_each(|options| options.retain(|option| option != "--seal-mountpoint"));
    }
    let tenant_changes =
        || tenants.map(|file| changes::of_tenants(file, &daemon.place.store)).unwrap_or_default();
    let changes = [changes::of_options(&options[0], &options[1]), tenant_changes()].concat();
    // With the same `--size`, a quota that was set at run time stays.
    let [old_size, new_size] = options.each_ref().map(|all| all.iter().find(|o| o.starts_with("--size=")));
    if old_size != new_size {
        shrink_warning::warn(status["used_bytes"].as_u64().unwrap_or(0), args.quota_bytes()?);
    }
    tenants.into_iter().for_each(|file| warn_of_evictions(file, &status));
    // After the warnings, which invite a Ctrl-C.
    if args.seal_mountpoint && !was_sealed {
        underlay.prepare(&daemon.place, true);
    }
    match orphan::memory_of(pid, &mailbox::name(pid)) {
        Some(file) => request(file, &argv, &supervisor, &daemon)?,
        None if options_of(&running_argv) == options_of(&argv) => {
            upgrade_only(args, &argv, &supervisor, &daemon)?
        }
        None => {
            let why = "its supervisor is older than version 0.3 and keeps its options (restart the service to change them, or use --take-over outside systemd)";
            return Err(Error::new(Kind::Unsupported, why));
        }
    }
    underlay.commit();
    // Under a supervisor of version 0.3, the daemon starts even if the store refuses the file.
    if !tenant_changes().is_empty() {
        let why = "the new options are in force, but the tenants differ from their file (see `last error` in fencefs status)";
        return Err(Error::new(Kind::Invalid, why));
    }
    Ok(changes)
}

/// The options in force, from the daemon's command line, since a view's status omits some. `first_argv` has those of the
/// supervisor's start, and stands in if the daemon is too new to be understood.
fn running_options(daemon: &Orphan, first_argv: &[OsString], status: &Value) -> Vec<String> {
    let first = spelled::in_force(first_argv, true);
    let Ok((args, argv)) = crate::cli::parse_mount(orphan::command_line(daemon.pid)) else { return first };
    let mut options = spelled::in_force(&argv, true);
    // A daemon of version 0.3 is not told of the watchdog.
    if status["options"].is_null() && args.watchdog().is_none() {
        options.extend(first.into_iter().filter(|option| option.starts_with("--watchdog=")));
    }
    options
}

/// Warns, as `fencefs quota` does, if the declared quotas would evict most of what their tenants hold.
fn warn_of_evictions(file: &TenantsFile, status: &Value) {
    let tenants = status["tenants"].as_array().into_iter().flatten();
    let used: HashMap<_, _> =
        tenants.map(|tenant| (tenant["name"].as_str(), tenant["bytes"].as_u64())).collect();
    for declared in &file.tenants {
        if let (Some(Some(used)), Some(Some(quota))) =
            (used.get(&Some(declared.tenant.as_str())), declared.settings.quota_bytes)
        {
            shrink_warning::warn(*used, quota);
        }
    }
}

/// Leaves `argv` in the supervisor's mailbox `file`, and waits for the answer.
fn request(file: File, argv: &[OsString], supervisor: &OwnedFd, daemon: &Orphan) -> Result<()> {
    let mailbox = Mailbox::request(file, argv)?;
    signal(supervisor)?;
    let (mut limit, mut shown) = (StallLimit::new(&daemon.place.store, RELEASE_WAIT), Progress::new());
    loop {
        if let Some(outcome) = mailbox.outcome()? {
            return outcome;
        }
        require_alive(supervisor)?;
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
        (wanted.no_supervise, "--supervise"),
        (old.allow_other != new.allow_other, "--allow-other"),
        (running.allow_idmap != wanted.allow_idmap, "--allow-idmap"),
        ((old.passthrough == Passthrough::Off) != (new.passthrough == Passthrough::Off), "--passthrough off"),
    ];
    changes.into_iter().find_map(|(is_changed, option)| is_changed.then_some(option))
}

/// The options that affect a running mount. The watchdog that the unit always passes must not prevent an upgrade.
fn options_of(argv: &[OsString]) -> Vec<&OsString> {
    const OF_THE_START: [&str; 6] = [
        "--supervise",
        "--take-over",
        "--make-mountpoint",
        "--seal-mountpoint",
        "--require-drive",
        spelled::SEALED,
    ];
    let is_of_start =
        |word: &OsString| OF_THE_START.iter().any(|o| word.as_encoded_bytes().starts_with(o.as_bytes()));
    let is_units = |word: &OsString| word == "--watchdog=20s" || word == "--options=watchdog=20s";
    argv.iter().skip(3).filter(|word| !is_of_start(word) && !is_units(word)).collect()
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
