//! The status object, which the daemon writes and the commands read. The comments of its members
//! are also the text of docs/reference/status.md.
//!
//! A command may be older or newer than the daemon. So it ignores a member that it does not know, and a member that the daemon
//! does not send gets its default. A member is an `Option` if it can be null, or if a command leaves out what is missing.
//!
//! # Notes (docs/reference/status.md)
//!
//! The counts of traffic and evictions cover the time from `counts_since_ms` on. They survive a reload, and start at 0 with
//! a new mount or supervisor, and after a crash. The counts of errors and `refused_loans` start at 0 with each daemon.
//! Sizes are the bytes that are allocated on disk. A member whose name ends in `_ms` is a time in
//! milliseconds since 1970.
//!
//! In a tenant's own status file, the member `state`, the sizes and the counts describe only that tenant. At the
//! mount's root, a user who is no administrator gets the sums of the tenants that this user may enter. In both
//! cases `generation` is the highest epoch of the tenants shown. `last_error` also shows errors of the whole store, unless they
//! may name a key.
//!
//! The members of a tenant count the same traffic whether or not FUSE passthrough is in use.
//!
//! Clearing a tenant with `remove-all` does not reset its traffic.
//!
//! `evictions` has these reasons:
//!
//! - `quota`: the store was at its quota.
//! - `tenant_quota`: the key's tenant was at its own quota.
//! - `free_space`: the disk was short of free space.
//! - `command`: somebody ran the command `evict`.
//! - `expired`: the key's time to live had passed.
//! - `overgrown`: the value was edited in place and grew beyond a quota.
//!
//! `misses` leaves out these lookups:
//!
//! - the lookup that the kernel makes before a create, mkdir or rename;
//! - a lookup that the kernel answers from its own cache;
//! - a query through the ioctl that finds keys.
//!
//! When the client library asks for a batch of keys, a missing name counts as a miss only the first time. It
//! can count again after that key has been written, or after 65,536 other names have been missed.
//!
//! In `served`, `puts` is the number of values that became visible or were refused for lack of room. `ratio` is
//! hits / (hits + puts), and is null if there has been neither a hit nor a put.
//! `served.tenants` maps each tenant's name to that tenant's `ratio`, `hits` and `puts`.
//!
//! In `sizing`, each entry of `estimates` gives the hit ratio that the store would have if its quota were
//! multiplied by `factor`. `filled` is false if a store of that size would not have evicted anything yet, so
//! that its hit ratio may still rise. If there has been too little traffic for an estimate, `hit_ratio` is
//! null and `estimates` is empty. `sizing.tenants` maps the name of each tenant that has enough traffic to
//! that tenant's `quota_bytes`, `hit_ratio` and `estimates`.
//!
//! `coordinator_state` names these faults:
//!
//! - `"unreachable"`: etcd does not answer.
//! - `"full"`: etcd's database is full.
//! - `"refused"`: etcd rejects the user, the password or the role.
//! - `"stale"`: etcd was restored from an old backup, or this store was retired.
//! - `"failed"`: any other error.
//!
//! In a fleet, `fencefs status --json` adds the member `fleet`, which lists the stores as `.fencefs/fleet`
//! does. If the coordinator did not list them, `fleet_error` says why instead.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::removals::MountServingStatus;
use crate::os::kernel::FuseKernelFeature;
use crate::store::StandInCause;
use crate::store::refused_loans::FdPassingRefusalCounts;
use crate::store::served::HitRatioReport;
use crate::store::sizing::HitRatioByQuotaReport;
use crate::store::traffic::AgeSummary;

/// Maps the name of each long step that is making progress to its count of work done.
pub(crate) type ProgressByStep = BTreeMap<String, Option<u64>>;

/// The status of a mount, or of one tenant.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Status {
    /// It is always `"fencefs"`.
    pub(crate) name: String,
    /// The daemon's version.
    pub(crate) version: Option<String>,
    /// Whether the daemon is a debug build, which is too slow for measurements.
    pub(crate) debug_build: bool,
    /// The UUID that identifies the store. It changes if the store takes a new ID.
    pub(crate) storage_id: Option<String>,
    /// It is normally `"ready"`. It is `"removing"` while a removal blocks writes, `"failed"` if the last
    /// attempt at a removal failed, and `"disk_failed"` while the disk has failed. With `--max-wait`, it is
    /// `"opening"` while the store is being opened.
    pub(crate) state: Option<String>,
    /// The latest error of the disk or of background work, or null. If the daemon retries the failed work,
    /// the error stays until the work succeeds.
    pub(crate) last_error: Option<String>,
    /// The time of `last_error`, or null.
    pub(crate) last_error_ms: Option<u64>,

    /// The store's quota.
    pub(crate) quota_bytes: u64,
    /// The space that stays free on the drive for other programs: `--min-free`, or what a mount without `--size` chose.
    pub(crate) min_free_bytes: u64,
    /// The space that is in use.
    pub(crate) used_bytes: Option<u64>,
    /// The size of the values that are still being written. An existing value that is edited in place counts
    /// here only with the amount by which it has grown. If its key was deleted meanwhile, it counts with its
    /// whole size.
    pub(crate) staged_bytes: Option<u64>,
    /// The size of the values that are pinned against eviction. This includes retained values, whose pins
    /// have a deadline.
    pub(crate) pinned_bytes: u64,
    /// The size of the files that were evicted, unlinked or replaced but that a program still has open. These
    /// bytes are not part of `used_bytes`.
    pub(crate) unlinked_bytes: u64,
    /// The number of keys.
    pub(crate) keys: Option<u64>,
    /// The length of the longest key that the tenant `default` can store. On some filesystems the store
    /// allows only shorter keys than usual.
    pub(crate) longest_key_bytes: usize,
    /// The number of directories inside the tenants.
    pub(crate) directories: u64,
    /// The part of `used_bytes` that directories take.
    pub(crate) directory_bytes: u64,
    /// The directory of `--attach-legacy`. Other mounts, and a tenant's own status, lack this member.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) attached: Option<AttachedEntry>,
    /// One object for each tenant, sorted by name.
    pub(crate) tenants: Vec<TenantEntry>,

    /// The time from which the hits, puts, misses and evictions are counted.
    pub(crate) counts_since_ms: Option<u64>,
    /// How many times a value was opened for reading. An open with O_RDWR counts only if the value is
    /// unchanged when it is closed.
    pub(crate) hits: Option<u64>,
    /// How many times a program looked up a name that does not exist. The notes list the exceptions.
    pub(crate) misses: u64,
    /// The hit ratio, as `{ratio, hits, puts, tenants}`.
    pub(crate) served: Option<HitRatioReport>,
    /// Estimates of the hit ratio at other quotas, as
    /// `{quota_bytes, hit_ratio, estimates: [{factor, hit_ratio, filled}], tenants}`.
    pub(crate) sizing: Option<HitRatioByQuotaReport>,
    /// The name of the eviction policy.
    pub(crate) evict: Option<String>,
    /// How many keys were evicted.
    pub(crate) evicted_keys: Option<u64>,
    /// The number of evicted keys for each reason.
    pub(crate) evictions: BTreeMap<String, u64>,
    /// How many evictions a program's call had to wait for. It stays 0 as long as background eviction frees
    /// space fast enough.
    pub(crate) evictions_inline: u64,
    /// How many evictions failed.
    pub(crate) eviction_errors: u64,

    /// Why the disk has failed, or null while it works.
    pub(crate) disk_error: Option<String>,
    /// Since when the disk has failed, or null.
    pub(crate) disk_error_ms: Option<u64>,
    /// How many times the disk has gone from working to failed.
    pub(crate) disk_failures: u64,
    /// The path of the drive while the mount serves without that drive, and otherwise null. `disk_error` then
    /// says why the drive cannot be used, and `stand_in_cause` whether the drive itself is at fault.
    pub(crate) missing_drive: Option<String>,
    /// Why a stand-in serves in place of the store, or null. While the store is being opened, it has the
    /// progress.
    pub(crate) stand_in: Option<String>,
    /// The [cause](../operators.md#serving-without-the-drive) of the stand-in, or null: `opening`, `drive`, `store`,
    /// `coordinator` or `daemon`.
    pub(crate) stand_in_cause: Option<String>,
    /// How many values were deleted because a write error or a power loss may have damaged them.
    pub(crate) lost_values: u64,
    /// How many stored files failed validation, and were set aside instead of being served.
    pub(crate) quarantined: Option<u64>,

    /// The mount options that are in force, such as `["--supervise", "--size=80%"]`. `--preset` and `-o` are
    /// expanded into long options, and defaults are left out. A tenant's status omits the options that
    /// contain paths, addresses or other tenants' names.
    pub(crate) options: Option<Vec<String>>,
    /// The kernel's release.
    pub(crate) kernel: String,
    /// The features that fencefs could use but this kernel lacks.
    pub(crate) kernel_lacks: Vec<String>,
    /// Whether the kernel never caches the ACL of a mount's root. Each path through that directory then
    /// costs a request, unless its user owns the directory or its mode has no group bits, as by default.
    pub(crate) kernel_asks_for_root_acl: bool,
    /// Whether the kernel reads and writes file data directly in the store, without the daemon (FUSE
    /// passthrough).
    pub(crate) passthrough: Option<bool>,
    /// Whether the daemon can tell which process makes a request. It cannot if it runs outside the host's PID
    /// namespace.
    pub(crate) tells_clients_apart: Option<bool>,
    #[serde(flatten)]
    pub(crate) serving: Option<MountServingStatus>,
    /// The long steps, such as deleting a tenant's files, that made progress in the last 3 s. It maps each
    /// step's name to a count of the work done. In a tenant's own status, the counts are null.
    pub(crate) steps: ProgressByStep,
    /// It maps a tenant's name to those entries of `steps` that belong to the removal of that tenant. A
    /// tenant that has no such step is left out.
    pub(crate) tenant_steps: Option<BTreeMap<String, ProgressByStep>>,

    /// Where the removal requests are kept: `"local"` for the store itself, or
    /// `"etcd://HOST:PORT,.../PREFIX"` for a fleet of hosts that share them.
    pub(crate) coordinator: Option<String>,
    /// The sequence number of the latest removal request. In a fleet, it is the latest number that this
    /// daemon has learnt from etcd. While etcd does not answer, it is the number of the latest removal that
    /// was applied to a tenant on this host.
    pub(crate) generation: Option<u64>,
    /// The number of removal requests that are not complete.
    pub(crate) pending_requests: Option<u64>,
    #[serde(flatten)]
    pub(crate) fleet_health: Option<FleetHealth>,
}

/// An element of the member `tenants`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct TenantEntry {
    /// The tenant's name.
    pub(crate) name: String,
    /// The tenant's state, with the words of the store's `state`.
    pub(crate) state: String,
    /// The tenant's epoch, which is the sequence number of the last removal that cleared it, or the number that it began with.
    pub(crate) epoch: u64,
    /// False if the store knows of no removal that has cleared this tenant, whatever its epoch is.
    pub(crate) was_cleared: bool,
    /// The number of the tenant's keys.
    pub(crate) keys: u64,
    /// The space that the tenant uses.
    pub(crate) bytes: u64,
    /// The number of the tenant's directories.
    pub(crate) directories: u64,
    /// The space that those directories take.
    pub(crate) directory_bytes: u64,
    /// The space that the tenant holds in open files: files that are being written, and deleted files that
    /// are still open.
    pub(crate) open_bytes: u64,
    /// The allocated size of the tenant's retained values, which are protected from eviction until a
    /// deadline.
    pub(crate) retained_bytes: u64,

    /// The tenant's quota, or null.
    pub(crate) quota_bytes: Option<u64>,
    /// The tenant's reserve, or null.
    pub(crate) reserve_bytes: Option<u64>,
    /// The tenant's time to live, or null.
    pub(crate) ttl_seconds: Option<u64>,
    /// `auto` for an ordinary tenant, or `never` for a tenant that never evicts.
    pub(crate) evict: String,
    /// `atomic` or `plain`: [how the tenant's files are written](../semantics.md#plain-tenants).
    pub(crate) writes: String,
    /// If the limits that the tenants file declares for this tenant could not be applied, this member says
    /// why. Otherwise it is null.
    pub(crate) misfit: Option<String>,

    /// The tenant's part of the store's `hits`.
    pub(crate) hits: u64,
    /// The tenant's part of the store's `misses`.
    pub(crate) misses: u64,
    /// Each time a value is opened for reading (a *hit*), its whole length is added, however much the program
    /// reads. A `touch` of the file adds nothing.
    pub(crate) read_bytes: Option<u64>,
    /// The total length of the values that were written and became visible, including the holes of sparse
    /// files. A value that is edited in place adds the amount by which it grew. A rename adds nothing.
    pub(crate) written_bytes: u64,
    /// How many keys were evicted for any reason, including expiry.
    pub(crate) evicted_keys: u64,
    /// The tenant's part of the store's `evictions`.
    pub(crate) evictions: BTreeMap<String, u64>,
    /// How many puts were refused for lack of room, for each [cause](../capacity.md#refused-puts).
    pub(crate) refused_puts: BTreeMap<String, u64>,
    /// The cause of the latest refused put, or null.
    pub(crate) last_refusal: Option<String>,
    /// The time of `last_refusal`, or null.
    pub(crate) last_refusal_ms: Option<u64>,
    /// The allocated bytes of the evicted keys.
    pub(crate) evicted_bytes: u64,
    /// The part of `evicted_bytes` that belonged to values that nobody read after they were written. Values
    /// that were written before the daemon started never count here.
    pub(crate) evicted_unread_bytes: u64,
    /// How old values were when they were evicted, measured from their modification time, as
    /// `{count, mean, max}`. It is null until the first eviction. Values in an attached Mooncake directory
    /// are left out.
    pub(crate) eviction_age_seconds: Option<AgeSummary>,
    /// How many requests to retain keys found no room in this tenant. A request to
    /// the daemon counts once, however many keys it names. An adapter makes several requests for one prompt.
    pub(crate) refused_retentions: u64,
    /// How often the daemon has refused to lend to the client library since it started, by reason: `private` for a
    /// value that others may not read, `client` for a program with a dangerous capability or in a PID namespace that
    /// the daemon cannot see, `legacy` for an attached value, and `unverified` for a checksum that an open must verify.
    /// The library makes many gets by path after one refusal.
    pub(crate) refused_loans: FdPassingRefusalCounts,
}

/// The member `attached`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct AttachedEntry {
    /// The path of the attached directory.
    pub(crate) path: String,
    /// The number of values that are served from the directory.
    pub(crate) records: u64,
    /// The size of those values.
    pub(crate) bytes: u64,
    /// The number of the directory's entries that fencefs does not serve and leaves alone.
    pub(crate) rejected: u64,
    /// The number of keys that still have an outdated file in the directory.
    pub(crate) shadows: u64,
    /// The size of those outdated files.
    pub(crate) shadow_bytes: u64,
    /// How many values have been copied from the directory into the store.
    pub(crate) migrated: u64,
    /// How many times an outdated file in the directory could not be unlinked.
    pub(crate) failed_retirements: u64,
}

/// The members that only a host of a fleet has: the coordinator's state, and how many hosts take part.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct FleetHealth {
    /// `"ready"`, or one of the faults that the notes list.
    pub(crate) coordinator_state: Option<String>,
    /// Why the coordinator is not ready, or null.
    pub(crate) coordinator_error: Option<String>,
    /// Since when the coordinator is not ready, or null.
    pub(crate) coordinator_error_ms: Option<u64>,
    /// A change to the fleet's set-up that is advisable although everything works, or null.
    pub(crate) coordinator_advice: Option<String>,
    /// How many stores of the fleet have a running daemon. It is null before the first count.
    pub(crate) storages_present: Option<usize>,
    /// How many stores of the fleet have no running daemon. It is null before the first count.
    pub(crate) storages_absent: Option<usize>,
}

impl Status {
    /// Why a stand-in store serves after an outage, if one does. A cause that this version lacks counts as the drive.
    pub(crate) fn stand_in_outage_cause(&self) -> Option<StandInCause> {
        let named = self.stand_in_cause.as_deref().and_then(StandInCause::from_name);
        self.missing_drive.as_ref().map(|_| named.unwrap_or(StandInCause::Drive))
    }

    /// The value of a mount option that is in force; empty for a flag.
    pub(crate) fn mount_option_value(&self, name: &str) -> Option<&str> {
        let mut options =
            self.options.iter().flatten().map(|word| word.split_once('=').unwrap_or((word, "")));
        options.rfind(|(found, _)| *found == name).map(|(_, value)| value)
    }

    /// The features that the daemon's kernel lacks, as far as this version knows them.
    pub(crate) fn missing_kernel_features(&self) -> impl Iterator<Item = FuseKernelFeature> {
        FuseKernelFeature::ALL
            .into_iter()
            .filter(|feature| self.kernel_lacks.iter().any(|name| name == feature.name()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_of_another_version_is_read() {
        let read = |text| serde_json::from_str::<Status>(text).unwrap();
        let sparse =
            read(r#"{"event_loops":2,"keeps_awake":"all","options":["--size=1G"],"steps":{"a":null}}"#);
        assert_eq!(sparse.mount_option_value("--size"), Some("1G"));
        assert!(sparse.counts_since_ms.is_none());
        let newer =
            read(r#"{"new":[1],"event_loops":2,"keeps_awake":"new","kernel_lacks":["new","passthrough"]}"#);
        assert_eq!(newer.missing_kernel_features().collect::<Vec<_>>(), [FuseKernelFeature::Passthrough]);
        assert_eq!(newer.serving.unwrap().event_loops, 2);
    }
}
