//! `fencefs doctor`: checks a mount and its host, and names the cure for what is wrong.
//!
//! Helper processes (`fencefs relay`) make every call on the mount or its drive, so that neither can hang the command.

mod access;
mod boot;
mod capacity;
mod daemon;
mod fleet;
mod holding;
mod live;
mod node;
pub(super) mod probe;
mod report;
mod tenants;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use serde::Deserialize;
use serde_json::Value;

use super::shared::debug_build;
use super::shared::patience::{Task, ask};
use super::{Stop, cannot, print};
use crate::control::status::Status;
use crate::error::Result;
use crate::os::kernel;
use crate::os::mountinfo::{self, MountEntry};
use crate::printable::shell_word;
use live::{LiveMount, WAIT};
use probe::{Disk, User};
use report::{Finding, Report, ok, problem, warning};

/// How long symbolic links may take to resolve, before the path counts as it is written.
const RESOLVE_WAIT: Duration = Duration::from_secs(2);

/// Check a mount and its host, and say how to fix each problem; the command changes nothing
#[derive(Debug, Args)]
#[command(
    after_help = "The exit status is 1 if a check finds a problem. Warnings alone give 0. When you report a bug, include this command's output."
)]
pub(super) struct DoctorArgs {
    /// Where the filesystem is mounted, or the directory of a tenant in it
    mountpoint: PathBuf,
    /// Check that this user can write to the cache. Give the engine's user as a name, UID or UID:GID
    /// [default: the user who runs the command]
    #[arg(long, value_name = "USER", value_parser = access::parse_user)]
    user: Option<User>,
    /// Print the result as one JSON object, which includes the mount's status
    #[arg(long)]
    json: bool,
}

/// Runs every check that the mount's condition allows.
pub(super) fn run(args: &DoctorArgs) -> Result<(), Stop> {
    let place = resolve(&args.mountpoint)?;
    let mounts = mountinfo::read()?;
    let mount = mountinfo::containing(&mounts, &place).filter(|mount| mount.is_fencefs());
    let mut report = Report::default();
    report.add("version", [version()]);
    let status = match mount {
        Some(mount) => examine(&mut report, &mounts, mount, &place, args.user.as_ref()),
        None => {
            report.add("build", build(None));
            report.add("mount", [not_mounted(&mounts, &place)]);
            report.add("kernel", [can_mount()]);
            None
        }
    };
    report.add("holders", holding::check(&mounts, &place, mount));
    if node::is_daemon_set(&mounts) {
        report.use_cures_of_pod();
    }
    print(if args.json { report.json(status.as_ref()) } else { report.text() })?;
    if report.is_ok() { Ok(()) } else { Err(Stop::Status(1)) }
}

/// Adds the checks of a mount that exists. Returns its status, if the daemon answers.
fn examine(
    report: &mut Report,
    mounts: &[MountEntry],
    mount: &MountEntry,
    place: &Path,
    user: Option<&User>,
) -> Option<Value> {
    let (status, object) = read_status(mount).map_err(|finding| report.add("mount", [finding])).ok().unzip();
    report.add("build", build(status.as_ref()));
    let live = status.as_ref().map(|status| LiveMount { mount, place, status });
    if let Some(live) = &live {
        let at = mount.mountpoint.display();
        let store = mount.source.display();
        report.add("mount", [ok(format!("{at} answers, with the store {store}"))]);
        report.add("kernel", [daemon::kernel(live)]);
        report.add("lending", daemon::lending(live));
        report.add("state", daemon::state(live));
        // The other checks would judge the stand-in, or wait for the store.
        if live.status.state.as_deref() == Some(crate::store::status::OPENING) {
            return object;
        }
        if live.status.outage().is_some() {
            report.add("options", daemon::options(live));
            return object;
        }
        report.add("fleet", fleet::absent_stores(live));
        report.add("options", daemon::options(live));
    }
    let disk = read_disk(&mount.source).map_err(|finding| report.add("drive", [finding])).ok();
    if let Some(disk) = &disk {
        report.add("drive", capacity::drive(mounts, &mount.source, disk, live.as_ref()));
    }
    let live = live?;
    if let Some(disk) = &disk {
        // The pid of a daemon in another PID namespace means nothing here.
        let daemon = disk.daemon.filter(|pid| crate::os::process::was_given(*pid, b"mount"));
        report.add("space", capacity::space(&live, disk));
        report.add("memory", [capacity::memory(&live, daemon)]);
        report.add("unit", daemon.into_iter().flat_map(|pid| daemon::unit(&live, pid)));
        report.add("unit", daemon.into_iter().flat_map(boot::check_start_order));
        report.add(
            "tenants",
            daemon.into_iter().flat_map(|pid| tenants::file(&live, pid, &access::private_tenants(&live))),
        );
    }
    report.add("tenants", tenants::misfits(&live));
    report.add("access", access::check(&live, user));
    report.add("traffic", daemon::traffic(&live));
    object
}

fn resolve(path: &Path) -> Result<PathBuf> {
    let absolute = std::path::absolute(path).map_err(cannot("find", path))?;
    let answer = ask::<OsString>(Task::Resolve, &absolute, RESOLVE_WAIT).ok().and_then(|answer| answer.ok());
    Ok(answer.map_or(absolute, PathBuf::from))
}

fn version() -> Finding {
    let release = std::fs::read_to_string("/etc/os-release").unwrap_or_default();
    let system = release.lines().find_map(|line| line.strip_prefix("PRETTY_NAME="));
    let system = system.map_or(String::new(), |name| format!(", {}", crate::config::typed(name)));
    ok(format!(
        "fencefs {}, Linux {} on {}{system}",
        env!("CARGO_PKG_VERSION"),
        kernel::release_name(),
        std::env::consts::ARCH
    ))
}

fn build(daemon: Option<&Status>) -> Option<Finding> {
    debug_build::warning(daemon).map(|message| warning(message, debug_build::CURE))
}

fn not_mounted(mounts: &[MountEntry], place: &Path) -> Finding {
    let at = place.display();
    match mounts.iter().find(|m| m.is_fencefs() && (m.source == place || m.mountpoint == place)) {
        Some(mount) if mount.source == place => problem(
            format!("{at} is a store"),
            format!("name its mountpoint, {}", mount.mountpoint.display()),
        ),
        Some(_) => problem(
            format!("another filesystem covers the mount at {at}"),
            format!("umount {}", shell_word(place)),
        ),
        None => problem(
            format!("no fencefs is mounted at {at}"),
            "fencefs list shows the mounts, and journalctl -u fencefs@NAME says why a unit did not start",
        )
        .in_pod("fencefs list shows the mounts, and kubectl logs says why this pod's daemon did not start"),
    }
}

fn can_mount() -> Finding {
    match kernel::require_supported() {
        Err(e) => problem(e.to_string(), "use a kernel that offers openat2(2)"),
        Ok(()) if !Path::new("/dev/fuse").exists() => {
            problem("/dev/fuse does not exist", "modprobe fuse; for a container, add --device /dev/fuse")
        }
        Ok(()) => ok("the kernel can mount fencefs"),
    }
}

/// Reads the mount's status, and returns it both parsed and as the JSON that the daemon sent.
fn read_status(mount: &MountEntry) -> Result<(Status, Value), Finding> {
    let at = mount.mountpoint.display();
    let store = mount.source.display();
    let answer = ask::<String>(Task::Status, &mount.mountpoint, WAIT).map_err(|e| {
        if super::shared::patience::names_long_work(&e) {
            return problem(e.to_string(), "wait; with --max-wait, engines would get misses meanwhile");
        }
        problem(
            format!("the daemon of {at} did not answer within {WAIT:?}"),
            format!("wait if it is starting or its disk hangs (see its log); else kill -9 the pid in {store}/lock, which a supervisor replaces"),
        )
        .in_pod("see kubectl logs, and wait if it is starting or its disk hangs; the pod's watchdog replaces a frozen daemon")
    })?;
    let object = answer.and_then(|text| Ok(text.parse::<Value>()?));
    let status = object.and_then(|object| Ok((Status::deserialize(&object)?, object)));
    status.map_err(|e| match e.raw_os_error() {
        Some(libc::ENOTCONN | libc::ECONNABORTED) => problem(
            format!("the mount at {at} is dead: its daemon is gone"),
            format!("systemctl restart fencefs@NAME, or fencefs mount {} {} with its options; then restart its containers", shell_word(&mount.source), shell_word(&mount.mountpoint)),
        )
        .in_pod("see kubectl logs; delete this pod, and then restart the pods that use its volumes"),
        _ => problem(format!("cannot read the status of {at}: {e}"), "run this on the host, as the user who mounted it"),
    })
}

fn read_disk(store: &Path) -> Result<Disk, Finding> {
    let at = store.display();
    let answer = ask(Task::Disk, store, WAIT).map_err(|_| {
        problem(format!("the drive of {at} did not answer within {WAIT:?}"), "see the kernel's log")
    })?;
    answer.map_err(|e| {
        warning(
            format!("drive, space and memory were not checked: {at}: {e}"),
            "run this as root where the daemon runs, and see that the drive is mounted",
        )
    })
}
