//! Raises the CPU weight of the daemon's pod to match the CPU request that a separate pod, the *reservation*, makes for it.
//!
//! Only the pod's own cgroup changes. The weight of its parent, the cgroup of all Burstable pods, already counts
//! the reservation's request. The driver does this work, because a second container could make the daemon's pod
//! unready, and a rollout deletes an unready pod together with its mount.

use std::collections::{BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, thread};

use tonic::Status;

use crate::error::{FailureLogDeduplicator, Result, os_error};

/// How often the pod's CPU weight is checked. kubelet sets it once, but `systemctl daemon-reload` can reset it.
const WEIGHT_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How many directory levels are searched for a pod's cgroup, which is three levels below kubelet's cgroupRoot.
const MAX_CGROUP_SEARCH_DEPTH: usize = 6;
const CGROUP_ROOT_DIR: &str = "sys/fs/cgroup";
/// kubelet links each container's log, NAMESPACE_POD_UID/CONTAINER/N.log, here. The logs themselves are not mounted.
const CONTAINER_LOG_LINKS_DIR: &str = "var/log/containers";
const DAEMON_CONTAINER: &str = "fencefs";

/// Keeps raising the CPU weight of the daemon's pods, of which a rollout runs two. `node` is the path of the node's root.
pub(crate) fn maintain_daemon_pod_weights(node: &Path, namespace: &str, millicores: u64) -> ! {
    let mut known = HashMap::new();
    let mut failures = FailureLogDeduplicator::default();
    loop {
        let results = match find_daemon_pod_cgroups(node, namespace, &mut known) {
            Ok(pods) => pods.iter().map(|pod| raise_weight(pod, millicores)).collect(),
            Err(e) => vec![Err(e)],
        };
        failures.log("calls can be slow on a busy node unless you set daemon.ownRequests.cpu", results);
        thread::sleep(WEIGHT_CHECK_INTERVAL);
    }
}

/// Returns the cgroups of the daemon's pods. `known` caches the cgroup of each pod in the namespace, by its log directory.
fn find_daemon_pod_cgroups(
    node: &Path,
    namespace: &str,
    known: &mut HashMap<PathBuf, PathBuf>,
) -> Result<Vec<PathBuf>> {
    known.retain(|_, cgroup| cgroup.exists());
    let containers = container_log_directories(node);
    for logs in containers.iter().filter_map(|container| container.parent()) {
        // A pod's logs outlast its cgroup.
        if !known.contains_key(logs)
            && let Some(uid) = pod_uid_if_in_namespace(namespace, logs)
            && let Some(cgroup) = find_pod_cgroup(&node.join(CGROUP_ROOT_DIR), uid)
        {
            known.insert(logs.to_owned(), cgroup);
        }
    }
    // The daemon may start later, but the driver's own pod must be there.
    if known.is_empty() {
        return Err(Status::not_found(format!(
            "found no pod of the namespace {namespace} in both /{CONTAINER_LOG_LINKS_DIR} and /{CGROUP_ROOT_DIR}"
        )));
    }
    let daemons = known.iter().filter(|(logs, _)| containers.contains(&logs.join(DAEMON_CONTAINER)));
    Ok(daemons.map(|(_, cgroup)| cgroup.clone()).collect())
}

/// The log directories of the node's containers, which need not exist here.
fn container_log_directories(node: &Path) -> BTreeSet<PathBuf> {
    let links = fs::read_dir(node.join(CONTAINER_LOG_LINKS_DIR)).into_iter().flatten().flatten();
    links.filter_map(|link| Some(fs::read_link(link.path()).ok()?.parent()?.to_owned())).collect()
}

/// The UID of the pod with these logs, if it is in the namespace.
fn pod_uid_if_in_namespace<'a>(namespace: &str, logs: &'a Path) -> Option<&'a str> {
    let name_and_uid = logs.file_name()?.to_str()?.strip_prefix(namespace)?.strip_prefix('_')?;
    name_and_uid.rsplit('_').next()
}

/// Finds a pod's cgroup by name, because /proc/self/cgroup lacks the path if the container has a cgroup namespace.
fn find_pod_cgroup(cgroups: &Path, uid: &str) -> Option<PathBuf> {
    let cgroupfs_name = format!("pod{uid}");
    let systemd_suffix = format!("-pod{}.slice", uid.replace('-', "_"));
    let is_v2 = cgroups.join("cgroup.controllers").exists();
    let mut level = vec![if is_v2 { cgroups.to_owned() } else { cgroups.join("cpu") }];
    for _ in 0..MAX_CGROUP_SEARCH_DEPTH {
        level = level.iter().flat_map(|parent| subdirectories(parent)).collect();
        for cgroup in &level {
            if cgroup.ends_with(&cgroupfs_name) || cgroup.to_string_lossy().ends_with(&systemd_suffix) {
                return Some(cgroup.clone());
            }
        }
    }
    None
}

/// The subdirectories of a directory. Errors are ignored, since directories may vanish during the search.
fn subdirectories(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())).map(|entry| entry.path())
}

/// Raises a pod's cgroup to the CPU weight that kubelet would compute for a request of `millicores`.
fn raise_weight(pod: &Path, millicores: u64) -> Result<()> {
    let shares = (millicores.saturating_mul(1024) / 1000).clamp(2, 262_144);
    let v1_file = pod.join("cpu.shares");
    if v1_file.exists() {
        raise_number_in_file(&v1_file, shares)
    } else {
        raise_number_in_file(&pod.join("cpu.weight"), 1 + (shares - 2) * 9999 / 262_142)
    }
}

fn raise_number_in_file(file: &Path, wanted: u64) -> Result<()> {
    let name = file.display();
    let text = fs::read_to_string(file).map_err(|e| os_error(format!("cannot read {name}"), e))?;
    let current: u64 =
        text.trim().parse().map_err(|_| Status::internal(format!("{name} holds no number")))?;
    if current < wanted {
        fs::write(file, wanted.to_string()).map_err(|e| os_error(format!("cannot write {name}"), e))?;
        log::info!("raised {name} from {current} to {wanted}");
    } else {
        log::debug!("left {name} at {current}");
    }
    Ok(())
}
