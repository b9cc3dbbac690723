//! The fencefs mounts of other mount namespaces, and which of them outlive an unmount here. Only /proc is read.

use std::collections::HashSet;
use std::fs::File;
use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};

use super::holders::{self, read_proc_file};
use crate::os::mountinfo::{self, MountEntry};
use crate::os::other_process;

/// How a mount in another mount namespace relates to ours, which decides whether our unmount removes it too.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::cli) enum MountRelation {
    /// The kernel unmounts this mount along with ours, as in a service with `PrivateTmp=`.
    Propagated,
    /// The mount is part of a private copy of the whole mount tree, such as `unshare --mount` makes.
    Inherited,
    /// A bind mount or a container's volume.
    Volume,
}

/// A fencefs mount in another namespace.
#[derive(Debug)]
pub(in crate::cli) struct OtherNamespaceMount {
    /// The lowest pid in that namespace.
    pub(in crate::cli) pid: u32,
    pub(in crate::cli) mount: MountEntry,
    pub(in crate::cli) relation: MountRelation,
}

/// The fencefs mounts that are not among `own`, each with its relation to the mountpoint `place`.
pub(in crate::cli) fn mounts_in_other_namespaces(
    own: &[MountEntry],
    place: &Path,
) -> Vec<OtherNamespaceMount> {
    let mut seen: HashSet<u64> = own.iter().map(|mount| mount.id).collect();
    let mut first_lines = HashSet::new();
    let mut found = Vec::new();
    for pid in other_process::pids() {
        let Some(table) = read_mount_table_if_unseen(pid, &mut first_lines) else { continue };
        for mount in table.iter().filter(|mount| mount.is_fencefs() && seen.insert(mount.id)) {
            let relation = relation_to_own_mount(own, place, &table, mount);
            found.push(OtherNamespaceMount { pid, mount: mount.clone(), relation });
        }
    }
    found
}

/// The volumes in other namespaces that show the store of `mount`, by the same connection or an earlier one.
pub(in crate::cli) fn container_volumes_of_store(
    own: &[MountEntry],
    mount: &MountEntry,
) -> Vec<OtherNamespaceMount> {
    let mut found = mounts_in_other_namespaces(own, &mount.mountpoint);
    found.retain(|f| f.mount.source == mount.source && f.relation == MountRelation::Volume);
    without_covered_mounts(found)
}

/// Leaves out the mounts that others cover. The Kubernetes driver repairs a dead volume by mounting the live one on top of it.
pub(in crate::cli) fn without_covered_mounts(
    mut mounts: Vec<OtherNamespaceMount>,
) -> Vec<OtherNamespaceMount> {
    let on_top: HashSet<_> = mounts.iter().map(|f| (f.mount.parent, f.mount.mountpoint.clone())).collect();
    mounts.retain(|f| !on_top.contains(&(f.mount.id, f.mount.mountpoint.clone())));
    mounts
}

/// Reads a process's mount table unless its first line, which identifies the namespace without privilege, was seen before.
fn read_mount_table_if_unseen(pid: u32, first_lines: &mut HashSet<Vec<u8>>) -> Option<Vec<MountEntry>> {
    let mut file = BufReader::with_capacity(256, File::open(format!("/proc/{pid}/mountinfo")).ok()?);
    let mut text = Vec::new();
    file.read_until(b'\n', &mut text).ok()?;
    (first_lines.insert(text.clone()) && file.read_to_end(&mut text).is_ok()).then(|| mountinfo::parse(&text))
}

/// Classifies `mount`. An unmount propagates to mounts on the same directory whose parent is a peer or slave of ours.
pub(in crate::cli) fn relation_to_own_mount(
    own: &[MountEntry],
    place: &Path,
    table: &[MountEntry],
    mount: &MountEntry,
) -> MountRelation {
    let our_parent = match mountinfo::topmost(own, place) {
        Some(ours) => own.iter().find(|parent| parent.id == ours.parent),
        None => mountinfo::containing(own, place),
    };
    let their_parent = table.iter().find(|parent| parent.id == mount.parent);
    let Some((ours, theirs)) = our_parent.zip(their_parent) else {
        // A parent mount is not listed, as in a chroot, so only the paths can be compared.
        let is_at_same_path = mount.mountpoint.ends_with(place.strip_prefix("/").unwrap_or(place));
        return if is_at_same_path { MountRelation::Inherited } else { MountRelation::Volume };
    };
    let root_of = |table| mountinfo::topmost(table, Path::new("/")).map(|root| (root.device, &root.root));
    if device_and_path_in_filesystem(ours, place) != device_and_path_in_filesystem(theirs, &mount.mountpoint)
    {
        MountRelation::Volume
    } else if ours.peer_group.is_some() && (theirs.is_slave || theirs.peer_group == ours.peer_group) {
        MountRelation::Propagated
    } else if mount.mountpoint == place && root_of(own) == root_of(table) {
        MountRelation::Inherited
    } else {
        MountRelation::Volume
    }
}

/// The device and the path within its filesystem of the directory `path`, which lies in the mount `parent`.
fn device_and_path_in_filesystem(parent: &MountEntry, path: &Path) -> ((u32, u32), PathBuf) {
    (parent.device, parent.root.join(path.strip_prefix(&parent.mountpoint).unwrap_or(path)))
}

/// Lists mounts for a message, as in `pid 812 (vllm) in container 3f2a9c1b7d4e at /cache, ...`.
pub(in crate::cli) fn describe(mounts: &[OtherNamespaceMount]) -> String {
    holders::join_first_names_and_count_rest(mounts.iter().map(
        |OtherNamespaceMount { pid, mount, .. }| {
            let within = container_or_service_name(&read_proc_file(*pid, "cgroup"))
                .unwrap_or_else(|| "another mount namespace".into());
            format!(
                "pid {pid} ({}) in {within} at {}",
                holders::process_name(*pid),
                mount.mountpoint.display()
            )
        },
    ))
}

/// The container or service that a cgroup is named after. Runtimes use an ID of 64 digits, and show its first 12.
fn container_or_service_name(cgroups: &str) -> Option<String> {
    let id = cgroups.rsplit(|c: char| !c.is_ascii_hexdigit()).find(|word| word.len() == 64);
    let service =
        cgroups.lines().filter_map(|line| line.rsplit('/').next()).find(|n| n.ends_with(".service"));
    id.map(|id| format!("container {}", &id[..12])).or(service.map(str::to_owned))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_copy_below_a_peer_or_slave_goes_with_an_unmount() {
        let table = |parents: &str, at: &str| {
            let lines = parents.split(';').map(|line| format!("{line} - ext4 disk rw\n")).collect::<String>();
            mountinfo::parse(format!("{lines}9 2 0:64 / {at} rw - fuse.fencefs /s rw").as_bytes())
        };
        let own = table("2 1 8:1 / / rw shared:1", "/mnt/c");
        for (parents, at, expected) in [
            ("2 1 8:1 / / rw shared:7 master:1", "/mnt/c", MountRelation::Propagated),
            ("1 0 0:9 / / rw;2 1 8:1 /mnt /host rw shared:1", "/host/c", MountRelation::Propagated),
            ("2 1 8:1 / / rw", "/mnt/c", MountRelation::Inherited),
            ("2 1 8:1 / / rw master:1", "/cache", MountRelation::Volume),
            ("2 1 0:9 / / rw master:5", "/mnt/c", MountRelation::Volume),
            ("1 0 0:9 / / rw;2 1 8:1 /mnt /mnt rw", "/mnt/c", MountRelation::Volume),
        ] {
            let theirs = table(parents, at);
            assert_eq!(
                relation_to_own_mount(&own, Path::new("/mnt/c"), &theirs, theirs.last().unwrap()),
                expected,
                "{parents}"
            );
        }
    }

    #[test]
    fn a_cgroup_names_its_container_or_service() {
        let docker = format!("0::/system.slice/docker-{}.scope\n", "0123abcd".repeat(8));
        assert_eq!(container_or_service_name(&docker).unwrap(), "container 0123abcd0123");
        assert_eq!(container_or_service_name("0::/system.slice/vllm.service\n").unwrap(), "vllm.service");
        assert_eq!(container_or_service_name("0::/user.slice/user@0.service/app.scope\n"), None);
    }
}
