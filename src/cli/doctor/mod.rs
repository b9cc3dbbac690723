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
use super::shared::patience::{HelperProcessTask, run_task_in_helper_process};
use super::{EarlyExit, os_error_mapper, print};
use crate::channels::protocol;
use crate::control::status::Status;
use crate::error::Result;
use crate::os::kernel;
use crate::os::mountinfo::{self, MountEntry};
use crate::printable::shell_word;
use live::{ANSWER_TIMEOUT, LiveMount};
use probe::{Disk, User};
use report::{Finding, Report, ok, problem_finding, warning};

/// How long symbolic links may take to resolve, before the path counts as it is written.
const SYMLINK_RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);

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
pub(super) fn run(args: &DoctorArgs) -> Result<(), EarlyExit> {
    let place = resolve(&args.mountpoint)?;
    let mounts = mountinfo::read()?;
    let mount = mountinfo::containing(&mounts, &place).filter(|mount| mount.is_fencefs());
    let mut report = Report::default();
    report.add("version", [version_finding()]);
    let status = match mount {
        Some(mount) => check_existing_mount(&mut report, &mounts, mount, &place, args.user.as_ref()),
        None => {
            report.add("build", check_debug_build(None));
            report.add("mount", [not_mounted_finding(&mounts, &place)]);
            report.add("kernel", [check_kernel_can_mount()]);
            None
        }
    };
    report.add("holders", holding::check_mount_holders(&mounts, &place, mount));
    if node::runs_in_daemon_set_pod(&mounts) {
        report.switch_to_advice_for_pod();
    }
    print(if args.json { report.json(status.as_ref()) } else { report.text() })?;
    if report.is_ok() { Ok(()) } else { Err(EarlyExit::Status(1)) }
}

/// Adds the checks of a mount that exists. Returns its status, if the daemon answers.
fn check_existing_mount(
    report: &mut Report,
    mounts: &[MountEntry],
    mount: &MountEntry,
    place: &Path,
    user: Option<&User>,
) -> Option<Value> {
    let (status, object) = read_status(mount).map_err(|finding| report.add("mount", [finding])).ok().unzip();
    report.add("build", check_debug_build(status.as_ref()));
    let live = status.as_ref().map(|status| LiveMount { mount, place, status });
    if let Some(live) = &live {
        let at = mount.mountpoint.display();
        let store = mount.source.display();
        report.add("mount", [ok(format!("{at} answers, with the store {store}"))]);
        report.add("kernel", [daemon::check_kernel_features(live)]);
        report.add("lending", daemon::check_descriptor_passing(live));
        report.add("state", daemon::check_daemon_state(live));
        // Stop here while a stand-in store serves. The other checks would judge that, or wait for the real store.
        if live.status.state.as_deref() == Some(crate::store::status::STATE_OPENING) {
            return object;
        }
        if live.status.stand_in_outage_cause().is_some() {
            report.add("options", daemon::check_mount_options(live));
            return object;
        }
        report.add("fleet", fleet::check_absent_stores(live));
        report.add("options", daemon::check_mount_options(live));
    }
    let disk = measure_store_disk(&mount.source).map_err(|finding| report.add("drive", [finding])).ok();
    if let Some(disk) = &disk {
        report.add("drive", capacity::check_store_drive(mounts, &mount.source, disk, live.as_ref()));
    }
    let live = live?;
    if let Some(disk) = &disk {
        // The pid of a daemon in another PID namespace means nothing here.
        let daemon = disk.daemon.filter(|pid| crate::os::process::was_given(*pid, b"mount"));
        report.add("space", capacity::check_quota_fits_drive(&live, disk));
        report.add("memory", [capacity::check_memory_for_full_store(&live, daemon)]);
        report.add("unit", daemon.into_iter().flat_map(|pid| daemon::check_unit_config_file(&live, pid)));
        report.add("unit", daemon.into_iter().flat_map(boot::check_start_order));
        report.add("tenants", daemon.into_iter().flat_map(|pid| tenants::check_tenants_file(&live, pid)));
    }
    report.add("tenants", tenants::check_unapplied_limits(&live));
    report.add("access", access::check_user_access(&live, user));
    report.add("traffic", daemon::check_tenant_traffic(&live));
    object
}

fn resolve(path: &Path) -> Result<PathBuf> {
    let absolute = std::path::absolute(path).map_err(os_error_mapper("find", path))?;
    let answer = run_task_in_helper_process::<OsString>(
        HelperProcessTask::Resolve,
        &absolute,
        SYMLINK_RESOLVE_TIMEOUT,
    )
    .ok()
    .and_then(|answer| answer.ok());
    Ok(answer.map_or(absolute, PathBuf::from))
}

fn version_finding() -> Finding {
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

fn check_debug_build(daemon: Option<&Status>) -> Option<Finding> {
    debug_build::warning(daemon).map(|message| warning(message, debug_build::DEBUG_BUILD_ADVICE))
}

fn not_mounted_finding(mounts: &[MountEntry], place: &Path) -> Finding {
    let at = place.display();
    match mounts.iter().find(|m| m.is_fencefs() && (m.source == place || m.mountpoint == place)) {
        Some(mount) if mount.source == place => problem_finding(
            format!("{at} is a store"),
            format!("name its mountpoint, {}", mount.mountpoint.display()),
        ),
        Some(_) => problem_finding(
            format!("another filesystem covers the mount at {at}"),
            format!("umount {}", shell_word(place)),
        ),
        None => problem_finding(
            format!("no fencefs is mounted at {at}"),
            "fencefs list shows the mounts, and journalctl -u fencefs@NAME says why a unit did not start",
        )
        .with_advice_for_pod(
            "fencefs list shows the mounts, and kubectl logs says why this pod's daemon did not start",
        ),
    }
}

fn check_kernel_can_mount() -> Finding {
    match kernel::require_openat2() {
        Err(e) => problem_finding(e.to_string(), "use a kernel that offers openat2(2)"),
        Ok(()) if !Path::new("/dev/fuse").exists() => problem_finding(
            "/dev/fuse does not exist",
            "modprobe fuse; for a container, add --device /dev/fuse",
        ),
        Ok(()) => ok("the kernel can mount fencefs"),
    }
}

/// Reads the mount's status, and returns it both parsed and as the JSON that the daemon sent.
fn read_status(mount: &MountEntry) -> Result<(Status, Value), Finding> {
    let at = mount.mountpoint.display();
    let store = mount.source.display();
    let answer = run_task_in_helper_process::<String>(HelperProcessTask::Status, &mount.mountpoint, ANSWER_TIMEOUT).map_err(|e| {
        if super::shared::patience::is_store_open_or_close_timeout(&e) {
            return problem_finding(e.to_string(), "wait; with --max-wait, engines would get misses meanwhile");
        }
        problem_finding(
            format!("the daemon of {at} did not answer within {ANSWER_TIMEOUT:?}"),
            format!("wait if it is starting or its disk hangs (see its log); else kill -9 the pid in {store}/lock, which a supervisor replaces"),
        )
        .with_advice_for_pod("see kubectl logs, and wait if it is starting or its disk hangs; the pod's watchdog replaces a frozen daemon")
    })?;
    let object = answer.and_then(|text| Ok(text.parse::<Value>()?));
    let status = object.and_then(|object| Ok((Status::deserialize(&object)?, object)));
    let (status, object) = status.map_err(|e| match e.raw_os_error() {
        Some(libc::ENOTCONN | libc::ECONNABORTED) => problem_finding(
            format!("the mount at {at} is dead: its daemon is gone"),
            format!("systemctl restart fencefs@NAME, or fencefs mount {} {} with its options; then restart its containers", shell_word(&mount.source), shell_word(&mount.mountpoint)),
        )
        .with_advice_for_pod("see kubectl logs; delete this pod, and then restart the pods that use its volumes"),
        _ => problem_finding(format!("cannot read the status of {at}: {e}"), "run this on the host, as the user who mounted it"),
    })?;
    protocol::check_daemon(status.version.as_deref().unwrap_or_default()).map_err(|e| {
        problem_finding(e.to_string(), "until then, use the commands of the daemon's own version")
    })?;
    Ok((status, object))
}

fn measure_store_disk(store: &Path) -> Result<Disk, Finding> {
    let at = store.display();
    let answer =
        run_task_in_helper_process(HelperProcessTask::Disk, store, ANSWER_TIMEOUT).map_err(|_| {
            problem_finding(
                format!("the drive of {at} did not answer within {ANSWER_TIMEOUT:?}"),
                "see the kernel's log",
            )
        })?;
    answer.map_err(|e| {
        warning(
            format!("drive, space and memory were not checked: {at}: {e}"),
            "run this as root where the daemon runs, and see that the drive is mounted",
        )
    })
}
