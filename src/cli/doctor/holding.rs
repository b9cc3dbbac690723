//! Checks which processes and containers keep a live or dead mount open.

use std::collections::HashMap;
use std::path::Path;
use std::time::Duration;

use super::report::{Finding, ok, problem_finding, warning};
use crate::cli::shared::containers::{self, OtherNamespaceMount};
use crate::cli::shared::patience::HelperProcessTask;
use crate::cli::shared::{holders, patience};
use crate::os::mountinfo::MountEntry;

/// How long to wait when probing whether a mount is dead. The kernel answers for a dead mount at once.
const DEAD_MOUNT_PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Reports who uses `mount`. If it is `None`, reports every fencefs mount that only containers still have.
pub(super) fn check_mount_holders(
    mounts: &[MountEntry],
    place: &Path,
    mount: Option<&MountEntry>,
) -> Vec<Finding> {
    let foreign = mount.map_or_else(
        || mounts_only_in_containers(mounts, place),
        |it| containers::container_volumes_of_store(mounts, it),
    );
    // Check this namespace's bind mounts too, since they can be left dead just as a container's volume can.
    let is_other = |m: &&MountEntry| mount.is_some_and(|it| m.is_mount_of_store(&it.source) && m.id != it.id);
    let here: Vec<&MountEntry> = mounts.iter().filter(is_other).collect();
    let mut known = HashMap::new();
    let mut is_dead =
        |pid, mount: &MountEntry| *known.entry(mount.device).or_insert_with(|| is_mount_dead(pid, mount));
    let (dead_here, live_here): (Vec<_>, Vec<_>) =
        here.into_iter().partition(|mount| is_dead(std::process::id(), mount));
    let (dead, live): (Vec<OtherNamespaceMount>, Vec<_>) =
        foreign.into_iter().partition(|f| is_dead(f.pid, &f.mount));
    let mut found = Vec::new();
    if !dead.is_empty() {
        found.push(problem_finding(
            format!("a dead mount is held by {}", containers::describe(&dead)),
            "restart that container once the mount answers",
        ));
    }
    let places = |of: &[&MountEntry]| {
        holders::join_first_names_and_count_rest(of.iter().map(|m| m.mountpoint.display().to_string()))
    };
    if !dead_here.is_empty() {
        found.push(problem_finding(
            format!("a dead mount of this store is at {}", places(&dead_here)),
            "unmount it, and bind it again",
        ));
    }
    if !live_here.is_empty() {
        found.push(ok(format!("also mounted at {}", places(&live_here))));
    }
    if !live.is_empty() {
        let by = containers::describe(&live);
        found.push(match mount {
            Some(_) => ok(format!("also mounted for {by}")),
            None => warning(
                format!("a store that is not mounted here is kept open by {by}"),
                "if it is this mount's store, stop that container first",
            ),
        });
    }
    let mut users = mount.map_or_else(Vec::new, |mount| holders::processes_using_device(mount.device));
    users.retain(|holder| holder.pid != std::process::id() && !holder.is_abandoned_relay);
    if !users.is_empty() {
        found.push(ok(format!("in use by {}", holders::describe(&users))));
    }
    if !rustix::process::geteuid().is_root() {
        found.push(warning("other users' processes and containers were not checked", "run this as root"));
    } else if found.is_empty() {
        found.push(ok("no process or container holds it"));
    }
    found
}

fn mounts_only_in_containers(mounts: &[MountEntry], place: &Path) -> Vec<OtherNamespaceMount> {
    let mut foreign = containers::mounts_in_other_namespaces(mounts, place);
    foreign.retain(|f| mounts.iter().all(|own| own.device != f.mount.device));
    containers::without_covered_mounts(foreign)
}

fn is_mount_dead(pid: u32, mount: &MountEntry) -> bool {
    let mut path = std::ffi::OsString::from(format!("/proc/{pid}/root"));
    path.push(&mount.mountpoint);
    let answer = patience::run_task_in_helper_process::<()>(
        HelperProcessTask::Look,
        Path::new(&path),
        DEAD_MOUNT_PROBE_TIMEOUT,
    );
    matches!(answer, Ok(Err(e)) if e.raw_os_error() == Some(libc::ENOTCONN))
}
