//! Checks that the drive and the daemon's memory can hold a full store.

use std::path::Path;

use super::live::LiveMount;
use super::node::HostMachine;
use super::probe::Disk;
use super::report::{Finding, ok, problem_finding, warning};
use crate::config::{TenantEviction, format_size};
use crate::os::memory;
use crate::os::mountinfo::{self, MountEntry};
use crate::printable::shell_word;

/// The daemon's memory in bytes for a key of 64 digits, including the eviction policy's history of evicted keys.
const MEMORY_BYTES_PER_KEY: u64 = 300;
/// The assumed size of a value, until the store has [`MIN_KEYS_FOR_MEAN_SIZE`] keys from which to take the mean.
const USUAL_VALUE_BYTES: u64 = 2 << 20;
const MIN_KEYS_FOR_MEAN_SIZE: u64 = 100;

pub(super) fn check_store_drive(
    mounts: &[MountEntry],
    store: &Path,
    disk: &Disk,
    live: Option<&LiveMount>,
) -> Option<Finding> {
    let drive = mountinfo::containing(mounts, store)?;
    let at = drive.mountpoint.display();
    let size = format_size(disk.bytes);
    let free = format_size(disk.free_bytes);
    let facts = format!("{} on {} at {at}, {free} of {size} free", drive.fstype, drive.source.display());
    let node = HostMachine::detect(mounts);
    let is_root_disk = node.root_device == Some(drive.device);
    let is_unguarded = |live: &LiveMount| {
        live.status.options.is_some() && !live.shows_single_tenant() && !live.requires_drive()
    };
    let own_drive = "put the store on a drive of its own, with ext4 or XFS";
    Some(if drive.is_read_only {
        problem_finding(
            format!("{facts}: it is read-only"),
            "see the kernel's log; repair it, and mount it again",
        )
    } else if drive.fstype == "tmpfs" {
        warning(format!("{facts}: the values take memory, and are lost at a reboot"), own_drive)
    } else if !["ext4", "xfs", "btrfs"].contains(&drive.fstype.as_str()) {
        problem_finding(format!("{facts}: this filesystem is not supported"), own_drive)
    } else if is_root_disk && live.is_some_and(|live| live.status.quota_bytes > disk.bytes / 100 * 85) {
        problem_finding(
            format!("{facts}: the cache may fill the root disk"),
            format!("{own_drive}, or limit it with --size"),
        )
    } else if is_root_disk {
        warning(format!("{facts}: this is the root disk"), own_drive)
    } else if !node.has_own_root && live.is_some_and(is_unguarded) {
        warning(
            format!("{facts}: without this drive, a start would use the disk below it"),
            format!("add --require-drive {0}, or DRIVE={0} for the unit", shell_word(&drive.mountpoint)),
        )
    } else {
        ok(facts)
    })
}

pub(super) fn check_quota_fits_drive(live: &LiveMount, disk: &Disk) -> Vec<Finding> {
    let quota = live.status.quota_bytes;
    let used = live.status.used_bytes.unwrap_or(0);
    let occupied = [used, live.status.staged_bytes.unwrap_or(0), live.status.unlinked_bytes];
    let room = occupied.into_iter().fold(disk.free_bytes, u64::saturating_add);
    let short =
        format!("the quota is {}, but the drive has room for {}", format_size(quota), format_size(room));
    let cure = "delete other files on the drive, or lower --size";
    let mut found = vec![if live.shows_single_tenant() || room >= quota / 10 * 9 {
        ok(format!("{} of the quota of {} in use", format_size(used), format_size(quota)))
    } else if quota > disk.bytes || room < quota / 2 {
        problem_finding(short, cure)
    } else {
        warning(short, cure)
    }];
    let keys = estimate_key_count_when_full(live);
    let stored = live.status.keys.unwrap_or(0);
    if let Some(inodes) = disk.free_inodes.map(|free| free.saturating_add(stored)).filter(|n| *n < keys) {
        let message = format!("the drive has inodes for {inodes} keys, and the quota holds about {keys}");
        found.push(warning(message, "use XFS, or make the ext4 with more inodes (mkfs.ext4 -i)"));
    }
    if live.status.pinned_bytes > quota / 10 * 9 {
        let cure =
            format!("unpin some: fencefs pin --list {} finds them", shell_word(&live.mount.mountpoint));
        found.push(problem_finding("pinned values fill the quota", cure));
    }
    for (dir, tenant) in live.tenants() {
        let is_full = tenant.bytes > tenant.quota_bytes.unwrap_or(quota) / 100 * 95;
        if is_full && tenant.evict == TenantEviction::Never.as_str() {
            let message = format!("{} is full, and never evicts", dir.display());
            found.push(problem_finding(message, "raise its quota, or set --evict auto, with fencefs quota"));
        }
    }
    found
}

pub(super) fn check_memory_for_full_store(live: &LiveMount, daemon: Option<u32>) -> Finding {
    let Some(limit) = daemon.and_then(memory::limit_of) else {
        return warning(
            "not checked: the daemon's process cannot be seen",
            "run this as root, where the daemon runs",
        );
    };
    // The keys may take three quarters of the memory limit, since a daemon's start needs the rest.
    let keys = estimate_key_count_when_full(live);
    let keys_that_fit = limit.bytes / 4 * 3 / MEMORY_BYTES_PER_KEY;
    let message = format!(
        "a full store has about {keys} keys (now {}), which need {} of the {} in {}",
        live.status.keys.unwrap_or(0),
        format_size(keys.saturating_mul(MEMORY_BYTES_PER_KEY)),
        format_size(limit.bytes),
        limit.source.display()
    );
    if keys > keys_that_fit {
        return problem_finding(message, format!("give the daemon more memory, or add --max-keys {keys_that_fit}"))
            .with_advice_for_pod(
                "raise the chart's daemon.resources.limits.memory, which replaces a LimitRange's default, or lower drive.size",
            );
    }
    ok(message)
}

fn estimate_key_count_when_full(live: &LiveMount) -> u64 {
    let keys = live.status.keys.unwrap_or(0);
    let used = live.status.used_bytes.unwrap_or(0);
    let value_bytes = if keys < MIN_KEYS_FOR_MEAN_SIZE { USUAL_VALUE_BYTES } else { (used / keys).max(4096) };
    let max_keys = live.mount_option("--max-keys").and_then(|n| crate::config::parse_whole(n).ok());
    (live.status.quota_bytes / value_bytes).min(max_keys.unwrap_or(u64::MAX)).max(keys)
}
