//! Validated settings, the text forms of their values, and the limits of everything.
//!
//! Every value that a person types (sizes, percentages, durations, modes, names of choices) is parsed here. An invalid
//! value gives a [`crate::error::Kind::Invalid`] error, whose message quotes the text and says what is expected.

use std::ffi::OsString;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use crate::error::{Error, Result, invalid};

mod coordinator;
mod evict;
mod tenants;
mod text;

pub use coordinator::{Again, Coordinator, CoordinatorWords, EtcdSettings, EtcdTls, EtcdUser};
pub use evict::{
    DEFAULT_ORDER_INTERVAL, EvictOptions, MAX_QUEUES, PolicyName, TenantEviction, Writes,
    parse_order_interval,
};
pub(crate) use tenants::{DeclaredSettings, TenantDeclaration, TenantsFile};
pub(crate) use text::{BytesOrDiskPercent, describe_non_ascii_space, parse_disk_amount, parse_uid_or_gid};
pub use text::{
    format_size, named, parse_address, parse_duration, parse_fence_wait, parse_mode, parse_percent,
    parse_size, parse_ttl, parse_whole, saved_text, typed,
};

/// The default percentage of the quota above which background eviction starts.
pub const DEFAULT_HIGH_PERCENT: u8 = 97;
/// The default percentage of the quota at which background eviction stops.
pub const DEFAULT_LOW_PERCENT: u8 = 95;
/// The upper limit of [`MountSettings::fence_wait`].
pub const MAX_FENCE_WAIT: Duration = Duration::from_secs(24 * 3600);

/// Whole-store quota and where background eviction starts and stops.
#[derive(Debug, Clone)]
pub struct Quota {
    /// The most bytes that the store may allocate on the disk; `None` is 90 % of the backing filesystem.
    pub size_bytes: Option<u64>,
    /// Most keys (files and symlinks); `None` is no limit.
    pub max_keys: Option<u64>,
    /// Percent of the quota above which background eviction starts.
    pub high_percent: u8,
    /// Percent of the quota at which background eviction stops.
    pub low_percent: u8,
}

impl Quota {
    /// Validates a quota. A limit of 0, or a high watermark below the low one, is [`crate::error::Kind::Invalid`]. A watermark
    /// that is `None` gets its default, adjusted so that it does not cross the other watermark.
    pub fn new(
        size_bytes: Option<u64>,
        max_keys: Option<u64>,
        high_percent: Option<u8>,
        low_percent: Option<u8>,
    ) -> Result<Self> {
        if size_bytes == Some(0) {
            return Err(invalid("size 0 leaves no room for any value"));
        }
        if max_keys == Some(0) {
            return Err(invalid("max-keys 0 leaves no room for any key"));
        }
        let high = high_percent.unwrap_or(DEFAULT_HIGH_PERCENT.max(low_percent.unwrap_or(0)));
        let low = low_percent.unwrap_or(DEFAULT_LOW_PERCENT.min(high));
        if !(1..=100).contains(&low) || !(1..=100).contains(&high) {
            return Err(invalid(format!("both watermarks must be 1 to 100 percent, not {high} and {low}")));
        }
        if high < low {
            return Err(invalid(format!(
                "high watermark {high} is below low watermark {low}: eviction would stop before it starts"
            )));
        }
        Ok(Quota { size_bytes, max_keys, high_percent: high, low_percent: low })
    }
}

/// What a value survives once its close(2) has returned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// A reader sees the whole old value or the whole new one, even after the daemon has crashed.
    Rename,
    /// The value is synced to the disk, so it also survives a power loss.
    Fsync,
}

impl Durability {
    /// Every choice, by the name that a person types.
    pub const NAMES: [(&'static str, Self); 2] = [("rename", Self::Rename), ("fsync", Self::Fsync)];
}

impl FromStr for Durability {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        parse_named_choice("durability", text, &Self::NAMES)
    }
}

/// Whether records get a checksum of their content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Checksum {
    /// No checksums, so values can be written with passthrough.
    Off,
    /// The daemon computes checksums, so all writes go through it.
    On,
}

impl Checksum {
    /// Every choice, by the name that a person types.
    pub const NAMES: [(&'static str, Self); 2] = [("off", Self::Off), ("on", Self::On)];
}

/// Whether to use FUSE passthrough, with which the kernel reads and writes the store's files directly.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Passthrough {
    /// Use passthrough if the kernel and the daemon's privileges allow it.
    Auto,
    /// Require passthrough, and fail the mount if it is not available.
    On,
    /// Never use passthrough. The daemon copies all data.
    Off,
}

impl Passthrough {
    /// Every choice, by the name that a person types.
    pub const NAMES: [(&'static str, Self); 3] = [("auto", Self::Auto), ("on", Self::On), ("off", Self::Off)];
}

impl FromStr for Passthrough {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        parse_named_choice("passthrough", text, &Self::NAMES)
    }
}

/// The rules for writers with O_DIRECT.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DirectIo {
    /// Any length and alignment is accepted, because the daemon does the writing.
    Lenient,
    /// Writes must be aligned as the store's filesystem requires, because the kernel passes them through.
    Native,
}

impl DirectIo {
    /// Every choice, by the name that a person types.
    pub(crate) const NAMES: [(&'static str, Self); 2] =
        [("lenient", Self::Lenient), ("native", Self::Native)];
}

/// A Mooncake directory that is served in place.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AttachLegacy {
    /// Mooncake's storage directory.
    pub dir: PathBuf,
    /// The subdirectory of `dir` that holds Mooncake's records.
    pub fsdir: PathBuf,
    /// Mappings of the form `OLD=NEW`, from a tenant's name in Mooncake to its name in this store.
    pub tenants: Vec<OsString>,
}

/// Settings of a store, shared by every way of opening it.
#[derive(Debug, Clone)]
pub struct StoreSettings {
    /// Quota and watermarks.
    pub quota: Quota,
    /// Eviction policy.
    pub policy: PolicyName,
    /// The eviction policy's parameters.
    pub evict: EvictOptions,
    /// How often the eviction order is saved to the disk while keys are being used.
    pub order_interval: Duration,
    /// Whether a published value survives a power loss.
    pub durability: Durability,
    /// Whether records get a checksum of their content.
    pub checksum: Checksum,
    /// Whether to keep the processors out of sleep states while requests arrive or a long walk over the store runs.
    pub keep_awake: bool,
    /// A Mooncake directory to serve beside the store's own records.
    pub attach: Option<AttachLegacy>,
    /// Whether keys are evicted to make room. If not, a value that does not fit is refused.
    pub evicts: bool,
}

impl Default for StoreSettings {
    fn default() -> Self {
        StoreSettings {
            quota: Quota {
                size_bytes: None,
                max_keys: None,
                high_percent: DEFAULT_HIGH_PERCENT,
                low_percent: DEFAULT_LOW_PERCENT,
            },
            policy: PolicyName::MqChain,
            evict: EvictOptions::default(),
            order_interval: DEFAULT_ORDER_INTERVAL,
            durability: Durability::Rename,
            checksum: Checksum::Off,
            keep_awake: true,
            attach: None,
            evicts: true,
        }
    }
}

/// Settings of a mount.
#[derive(Debug, Clone)]
pub struct MountSettings {
    /// If set, the mount shows only this tenant, whose directory is its root.
    pub tenant: Option<crate::key::Tenant>,
    /// Whether users other than the mounting one may access the mount. Permissions are enforced either way.
    pub allow_other: bool,
    /// Whether to use FUSE passthrough.
    pub passthrough: Passthrough,
    /// How long a change to a tenant waits for that tenant's removal to end, before it fails.
    pub fence_wait: Duration,
    /// Overrides every file's owner.
    pub uid: Option<u32>,
    /// Overrides every file's group.
    pub gid: Option<u32>,
    /// Overrides every file's permission bits.
    pub file_mode: Option<u32>,
    /// Overrides every directory's permission bits.
    pub dir_mode: Option<u32>,
    /// Mount options such as `ro` and `noexec`, which are passed to the kernel unchanged.
    pub kernel_options: Vec<String>,
}

impl MountSettings {
    /// Whether only root can access the mount. The kernel then need not check permissions, which saves three requests to
    /// the daemon for each put.
    pub fn only_root_sees_it(&self) -> bool {
        !self.allow_other && rustix::process::geteuid().is_root()
    }
}

impl Default for MountSettings {
    fn default() -> Self {
        MountSettings {
            tenant: None,
            allow_other: false,
            passthrough: Passthrough::Auto,
            fence_wait: Duration::from_secs(1),
            uid: None,
            gid: None,
            file_mode: None,
            dir_mode: None,
            kernel_options: Vec::new(),
        }
    }
}

/// The limits, batch sizes, intervals and timeouts of the daemon.
pub mod limits {
    use std::time::Duration;

    pub use super::coordinator::limits::*;

    /// The file descriptors that the daemon keeps free for its own work, and that programs' opens cannot use up.
    pub const SPARE_DESCRIPTORS: u64 = 48;
    /// An open is refused if its process's open files exceed this number times the daemon's free file descriptors.
    pub const OPEN_OF_PROGRAM: u64 = 7;
    /// A user's open is refused once the user's open files exceed this factor times the daemon's free descriptors.
    pub const OPEN_OF_USER: u64 = 15;
    /// The most calling threads for which the daemon caches which process they belong to.
    pub const THREADS_REMEMBERED: usize = 4096;
    /// How long the daemon caches which process a calling thread belongs to.
    pub const THREAD_REMEMBERED: Duration = Duration::from_secs(1);
    /// The most records that the quarantine keeps. Further invalid records are deleted instead.
    pub const QUARANTINED_RECORDS: usize = 1000;
    /// How often the daemon samples the sizes of the files that are open for writing.
    pub const STAGED_POLL: Duration = Duration::from_millis(20);
    /// How often the sizes of files being written are sampled while they are near the quota, or the disk is nearly full.
    pub const STAGED_POLL_NEAR: Duration = Duration::from_millis(2);
    /// The bytes that fast writers can add between two samples of file sizes. Sampling speeds up this close to a quota.
    pub const STAGED_RUSH_BYTES: u64 = 128 << 20;
    /// With more files open for writing than this, their sizes are not sampled at the costly shorter interval.
    pub const WATCHED_CLOSELY: usize = 256;
    /// After sampling the sizes of files being written, the thread sleeps at least this many times as long as that took.
    pub const LOOKS_REST: u32 = 4;
    /// How long a value that is edited in place must stop growing before its growth counts as used space.
    pub const EDIT_RESTS: Duration = Duration::from_secs(1);
    /// A value that is edited in place is not discarded on a full disk unless its uncounted growth reaches this size.
    pub const EDIT_ON_FULL_DISK_BYTES: u64 = 16 << 20;
    /// The most discarded values that are truncated on background threads after one sample of the open files' sizes.
    pub const EMPTIED_AT_ONCE: usize = 16;
    /// After this many samples in a row find no file being written, the sizes of open files are sampled only rarely.
    pub const IDLE_LOOKS: u32 = 50;
    /// The longest pause between two rounds of the store's background work while nothing is being written.
    pub const IDLE_POLL: Duration = Duration::from_secs(1);
    /// The most entries below a directory that can be renamed. The index is locked while they are counted.
    pub const RENAMED_ENTRIES: usize = 1 << 18;
    /// How many records are relocated in one batch after their directory was renamed.
    pub const FOLLOWERS_AT_ONCE: usize = 256;
    /// A tenant's first directories, up to this many, always get a record, however small its quota is.
    pub(crate) const MIN_DIRECTORY_RECORDS_PER_TENANT: u64 = 128;
    /// The empty directories that a tenant keeps even when it is short of room, for programs that expect a fixed set.
    pub(crate) const MIN_EMPTY_DIRECTORIES_KEPT: usize = 1024;
    /// The most directories that a stand-in store makes on demand for a tenant, and that are copied back to the real store.
    pub(crate) const MAX_STAND_IN_DIRECTORIES: u64 = 16_384;
    /// The most empty directories per `DirectoryStorageCost` that a tenant keeps even with free space, to bound memory.
    pub(crate) const MAX_EMPTY_DIRECTORIES_KEPT: usize = 1 << 17;
    /// How many empty directories one round of reclaiming compares, while it has the index locked.
    pub(crate) const DIRECTORY_RECLAIM_SAMPLE_SIZE: usize = 8192;
    /// How often the background keeper thread looks for empty directories to delete.
    pub(crate) const DIRECTORY_RECLAIM_INTERVAL: Duration = Duration::from_millis(250);
    /// How long after its last look-up an empty directory is safe from being reclaimed.
    pub(crate) const EMPTY_DIRECTORY_GRACE_PERIOD: Duration = Duration::from_secs(2);
    /// How long a new directory that has no entry yet is safe from being reclaimed.
    pub(crate) const NEW_DIRECTORY_GRACE_PERIOD: Duration = Duration::from_secs(60);
    /// The `-chain` eviction policies track which keys each process uses in a row. They keep at most this many such lists.
    pub const RUNS: usize = 1024;
    /// A `-chain` policy ends a process's key sequence at this length if a new prompt seems to begin, else at twice this.
    pub const RUN_KEYS: usize = 1024;
    /// A process's sequence of keys may end after (stored keys / this divisor) accesses, and must end after twice as many.
    pub const RUN_SHARE: usize = 16;
    /// A process's run of keys is cut off at an age that grows with the key count. This is that age's minimum, in accesses.
    pub const SHORTEST_RUN_BOUND: usize = 8;
    /// A pause in a process's key accesses that suggests a new prompt. It ends the process's key sequence if that is old.
    pub const RUN_PAUSE: Duration = Duration::from_secs(1);
    /// How often the store's filesystem is synced while values are published without fsync. It equals the default time
    /// after which Linux writes a dirty page back.
    pub const SYNC_INTERVAL: Duration = Duration::from_secs(30);
    /// How often one block is written to find out whether the disk works.
    pub(crate) const DISK_PROBE_INTERVAL: Duration = Duration::from_secs(10);
    /// How often the disk is probed while it counts as failed.
    pub(crate) const FAILED_DISK_PROBE_INTERVAL: Duration = Duration::from_secs(1);
    /// The least pause between two checks of the disk, however many requests fail.
    pub(crate) const MIN_PAUSE_BETWEEN_DISK_CHECKS: Duration = Duration::from_secs(1);
    /// A disk error is logged again only after this long without an error of the same kind.
    pub(crate) const DISK_ERROR_LOG_QUIET_PERIOD: Duration = Duration::from_secs(60);
    /// How many keys' places in the eviction order are read each time the index is locked.
    pub const ORDERED_AT_ONCE: usize = 1024;
    /// How many nodes a walk over the index visits before it releases the lock, unless it has a limit of its own.
    pub(crate) const NODES_VISITED_PER_LOCK: usize = 1024;
    /// Threads that an import copies with, at most.
    pub const IMPORT_THREADS: usize = 8;
    /// How many values an import thread takes in one batch.
    pub const IMPORTED_AT_ONCE: usize = 32;
    /// How much of a record is read at once for its checksum.
    pub const SUM_BUFFER_BYTES: usize = 256 << 10;
    /// A value up to this length is read back for its checksum on the event loop. A longer one moves to a thread pool.
    pub const SUMMED_INLINE_BYTES: u64 = 256 << 10;
    /// The free space that eviction keeps on the backing filesystem, or 5 % of the filesystem if that is less.
    pub const FREE_FLOOR_BYTES: u64 = 1 << 30;
    /// One part in this many of the disk is spared for stored keys. At most that much is also freed for growing values.
    pub const DISK_PART: u64 = 8;
    /// The free inodes that eviction keeps on the backing filesystem, or 2 % of all inodes if that is less.
    pub const FREE_FLOOR_INODES: u64 = 10_000;
    /// Below this much free space the disk counts as full, and a passthrough write may have failed unnoticed.
    pub const FULL_DISK_BYTES: u64 = 256 << 10;
    /// A new value is written with passthrough, which hides write errors from the daemon, only with this much free space.
    pub const AMPLE_DISK_BYTES: u64 = 512 << 20;
    /// A lower bound on the free-space target, used only to detect other programs taking the space that eviction frees.
    pub const RELIEF_LEAST_BYTES: u64 = 8 << 20;
    /// How often btrfs is synced while its disk is short of space, so that it shows the space of deleted files as free.
    pub const LATE_SPACE_PAUSE: Duration = Duration::from_millis(500);
    /// The first pause of eviction after other programs have taken the disk space that it freed.
    pub const RELIEF_PAUSE: Duration = Duration::from_millis(50);
    /// How many times [`RELIEF_PAUSE`] is doubled at most, while other programs keep taking the freed space.
    pub const RELIEF_DOUBLINGS: u32 = 12;
    /// Eviction pauses when other programs' disk use grows by a threshold. Repeats halve that at most this many times.
    pub const RELIEF_HALVINGS: u32 = 5;
    /// After the disk has had enough room for this long, the pauses of eviction start again from [`RELIEF_PAUSE`].
    pub const RELIEF_QUIET: Duration = Duration::from_secs(2);
    /// How many empty directories are deleted in one batch for a write that lacks space.
    pub const EVICTED_FOR_ROOM: usize = 32;
    /// How often one operation evicts and retries when the backing filesystem refuses a file or a directory.
    pub const ROOM_TRIES: usize = 8;
    /// Victims in a row that could not be removed, after which one round of eviction gives up.
    pub const STUCK_VICTIMS: usize = 64;
    /// How long a newly closed value is evicted only if no other key can be, since it may be about to be renamed.
    pub const YOUNG: Duration = Duration::from_secs(2);
    /// Just-closed values are evicted last only in a store of this many keys or more. This many temporary files always are.
    pub const FEWEST_WITH_YOUNG: u64 = 4;
    /// How long a closed temporary file that awaits its rename is evicted only after all other keys.
    pub(crate) const TEMP_FILE_EVICTION_GRACE: Duration = Duration::from_secs(60);
    /// The shortest range of unevictable keys that a victim search remembers, so that the next search can skip it.
    pub const GAP_SLOTS: usize = 16;
    /// The most keys that eviction skips, as protected by their tenant's reserved space, before it releases the index lock.
    pub const SET_ASIDE_AT_ONCE: usize = 1024;
    /// The most keys that a victim search rechecks, among those set aside as protected by their tenant's reserved space.
    pub const ASKED_OF_ASIDE: usize = 64;
    /// How many expired keys the background keeper thread deletes before it turns to other work.
    pub const EXPIRED_AT_ONCE: usize = 256;
    /// The delay before the deletion of an expired key is retried, if it has failed or the key is being written.
    pub const EXPIRE_AGAIN_SECONDS: i64 = 10;
    /// How many keys' deadlines are read in one batch of the background scan for keys with a time to live.
    pub const AGED_AT_ONCE: usize = 256;
    /// How many nodes the background scan for keys with a time to live visits each time it locks the index.
    pub const AGED_SLOTS_AT_ONCE: usize = 16 << 10;
    /// Removals of different tenants that run at once.
    pub const REMOVALS_AT_ONCE: usize = 8;
    /// Pause after the first failed attempt at a removal; each further one doubles it.
    pub const FIRST_RETRY: Duration = Duration::from_millis(100);
    /// Longest pause between attempts at a removal.
    pub const LAST_RETRY: Duration = Duration::from_secs(30);
    /// How long the thread that carries out removals pauses after it has failed to read the ledger.
    pub const LEDGER_RETRY: Duration = Duration::from_secs(1);
    /// How many records the scan at a start reads before it reports its progress and checks whether to stop.
    pub const SCANNED_AT_ONCE: usize = 256;
    /// The most threads that read a tenant's shards ahead. A tenant with more upper-level shards is not read ahead.
    pub const READ_AHEAD_AT_ONCE: usize = 16;
    /// The least time between two read-aheads of shard directories.
    pub const READ_AHEAD_INTERVAL: Duration = Duration::from_millis(100);
    /// Most shard directories that are kept open.
    pub const OPEN_SHARDS: usize = 1024;
    /// A daemon whose limit of open files is below this keeps no shard directories open.
    pub const DESCRIPTORS_FOR_OPEN_SHARDS: u64 = 16 * OPEN_SHARDS as u64;
    /// How long shard directories are kept open.
    pub const SHARDS_STAY_OPEN: Duration = Duration::from_secs(1);
    /// The most threads of a parallel walk over the store whose steps mostly wait for the disk.
    pub(crate) const MAX_DISK_BOUND_WALK_THREADS: usize = 32;
    /// The most threads that scan the store's directories when the daemon starts.
    pub const START_THREADS: usize = 8;
    /// Threads that a removal deletes with, at most.
    pub const REMOVAL_THREADS: usize = 2;
    /// The nice(1) value of the thread that samples the sizes of open files. It raises the priority, if that is permitted.
    pub const WATCH_NICE: i32 = -10;
    /// The nice(1) value of the thread that verifies idle tenants' records, which lowers its priority.
    pub const LOOK_NICE: i32 = 5;
    /// After a yield of the processor, a background thread works for the yield's duration divided by this number.
    pub const OTHERS_TIME: u32 = 3;
    /// How long a background walk's extra threads sleep before they check again whether clients use the store.
    pub const MAKE_WAY: Duration = Duration::from_millis(20);
    /// How long a put waits for room that is about to be freed, if it makes no progress meanwhile.
    pub(crate) const PUT_FREE_SPACE_TIMEOUT: Duration = Duration::from_secs(2);
    /// How long an evictor waits for the deletion of other evictors' victims.
    pub(crate) const VICTIM_DELETION_TIMEOUT: Duration = Duration::from_secs(30);
    /// An upper bound on one tick of the coarse clock that filesystems use for timestamps.
    pub const CLOCK_STEP: Duration = Duration::from_millis(20);
    /// An idle tenant's ownership of records is rechecked once its changes exceed its record groups divided by this.
    pub const LISTED_BY_A_REMOVAL: usize = 16;
    /// How often the daemon looks for idle tenants whose changed records it should verify, to speed up a later removal.
    pub const LOOK_THROUGH_INTERVAL: Duration = Duration::from_secs(1);
    /// The threads that walk a tenant with a full set of upper-level shards. A tenant with fewer gets fewer threads.
    pub const WALKERS_OF_ALL: usize = 16;
    /// Up to this many epoch directories are deleted in turn, each by all threads. With more, each thread takes whole ones.
    pub const DELETED_ONE_BY_ONE: usize = 4;
    /// Up to this many directories are synced one by one. For more, the whole filesystem is synced.
    pub const SYNCED_ONE_BY_ONE: usize = 8;
    /// How many names a removal takes out of the index before it releases the lock.
    pub const HIDDEN_AT_ONCE: usize = 32;
    /// How often a removal logs that it is still waiting for the kernel to drop its cached entries.
    pub const FORGET_WAIT: Duration = Duration::from_secs(5);
    /// The longest id of a removal request, in bytes.
    pub const REQUEST_ID_BYTES: usize = 1024;
    /// Complete removal requests that the ledger keeps.
    pub const KEPT_REQUESTS: u64 = if cfg!(test) { 40 } else { 10_000 };
    /// How many further requests, older than the [`KEPT_REQUESTS`], can still be found by their id.
    pub const KEPT_REQUEST_IDS: u64 = if cfg!(test) { 16 } else { 100_000 };
    /// How many deleted tenants keep their rows in a ledger. Older rows are dropped once per this many removal requests.
    pub const KEPT_DELETED_TENANTS: usize = 32;
    /// How many deleted tenants one transaction drops from a store's ledger. No tenant can be created meanwhile.
    pub const TENANTS_DROPPED_AT_ONCE: usize = 1000;
    /// How many retired stores a fleet's ledger remembers, besides those that its kept requests name.
    pub const KEPT_RETIRED_STORAGES: usize = if cfg!(test) { 12 } else { 1000 };
    /// The most old requests, ids or retired stores that one operation drops from the ledger, which bounds its cost.
    pub const DROPPED_AT_ONCE: usize = 16;
    /// The most random proofs of identity that a store keeps while it does not know which one the ledger has registered.
    pub const OPEN_TOKENS: usize = 64;
    /// The longest HTTP request that the metrics endpoint accepts.
    pub const SCRAPE_BYTES: usize = 8 << 10;
    /// How long a client of the metrics endpoint may take to send its request.
    pub const SCRAPE_WAIT: Duration = Duration::from_secs(2);
    /// The pause after the metrics endpoint has failed to accept a connection.
    pub const SCRAPE_RETRY: Duration = Duration::from_millis(100);
    /// How long a reader of the metrics waits for a query of the ledger, whose disk may be slow.
    pub const QUESTION_WAIT: Duration = Duration::from_secs(1);
    /// The most queries of the ledger that run at once for readers of the metrics or of the virtual files.
    pub const QUESTIONS_AT_ONCE: usize = 4;
    /// The size of redb's cache for the ledger. The kernel caches the file too, so a larger one would only fill up with
    /// old requests, and cost each start more page faults.
    pub const LEDGER_CACHE_BYTES: usize = 512 << 10;
}

fn parse_named_choice<T: Copy>(what: &str, text: &str, names: &[(&'static str, T)]) -> Result<T> {
    named(text, names).map(|(_, value)| value).ok_or_else(|| {
        let known: Vec<&str> = names.iter().map(|(name, _)| *name).collect();
        invalid(format!("{what} {text:?} is not one of {}", known.join(", ")))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Kind;

    pub(super) fn refusal<T: std::fmt::Debug>(r: Result<T>) -> String {
        let e = r.unwrap_err();
        assert_eq!(e.kind(), Kind::Invalid);
        e.to_string()
    }

    #[test]
    fn watermarks() {
        let marks = |high, low| Quota::new(None, None, high, low).map(|q| (q.high_percent, q.low_percent));
        assert_eq!(marks(None, None).unwrap(), (97, 95));
        assert_eq!(marks(Some(80), Some(80)).unwrap(), (80, 80));
        assert_eq!(marks(Some(80), None).unwrap(), (80, 80));
        assert_eq!(marks(None, Some(99)).unwrap(), (99, 99));
        assert!(refusal(marks(Some(80), Some(81))).contains("below low watermark 81"));
        assert!(refusal(marks(Some(101), None)).contains("percent"));
        assert!(refusal(marks(Some(50), Some(0))).contains("percent"));
        assert!(refusal(Quota::new(Some(0), None, None, None)).contains("size 0"));
        assert!(refusal(Quota::new(None, Some(0), None, None)).contains("max-keys 0"));
    }

    #[test]
    fn choices() {
        assert_eq!("lru".parse::<PolicyName>().unwrap(), PolicyName::Lru);
        assert_eq!("fsync".parse::<Durability>().unwrap(), Durability::Fsync);
        assert_eq!("off".parse::<Passthrough>().unwrap(), Passthrough::Off);
        assert!(refusal("mru".parse::<PolicyName>()).contains("fifo, lru"));
        for (name, policy) in PolicyName::NAMES {
            assert_eq!(policy.as_str(), name);
        }
    }
}
