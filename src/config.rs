//! Validated settings, the text forms of their values, and the limits of everything.
//!
//! Everything that a person types (sizes, percents, durations, modes, names of choices) is parsed here, once; each
//! refusal is a [`crate::Kind::Invalid`] error whose sentence names the text and what it should have been.

use std::ffi::OsString;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use crate::error::{Error, Result, invalid};

mod coordinator;
mod evict;
mod tenants;
mod text;

pub use coordinator::{Again, Coordinator, CoordinatorWords, EtcdSettings, EtcdTls, EtcdUser, Secret};
pub use evict::{
    DEFAULT_ORDER_INTERVAL, EvictOptions, MAX_EVICT_PERCENT, MAX_ORDER_INTERVAL, MAX_QUEUES, PolicyName,
    TenantEviction, parse_order_interval,
};
pub(crate) use tenants::{Declaration, DeclaredSettings, TenantsFile};
pub(crate) use text::{DiskAmount, parse_disk_amount, parse_id, unusual_space};
pub use text::{
    format_size, named, parse_address, parse_duration, parse_fence_wait, parse_mode, parse_percent,
    parse_size, parse_ttl, parse_whole, saved_text, typed,
};

/// Percent of the quota above which background eviction starts, where nobody says otherwise.
pub const DEFAULT_HIGH_PERCENT: u8 = 97;
/// Percent of the quota at which background eviction stops, where nobody says otherwise.
pub const DEFAULT_LOW_PERCENT: u8 = 95;
/// Longest that a mutation may wait for a scope that is being removed.
pub const MAX_FENCE_WAIT: Duration = Duration::from_secs(24 * 3600);

/// Whole-store quota and where background eviction starts and stops.
#[derive(Debug, Clone)]
pub struct Quota {
    /// Allocated bytes; `None` is 90 % of the backing filesystem.
    pub size_bytes: Option<u64>,
    /// Most keys (files and symlinks); `None` is no limit.
    pub max_keys: Option<u64>,
    /// Percent of the quota above which background eviction starts.
    pub high_percent: u8,
    /// Percent of the quota at which background eviction stops.
    pub low_percent: u8,
}

impl Quota {
    /// A quota; an empty one, or a high watermark below the low one, is [`crate::Kind::Invalid`]. A watermark that is not
    /// given is its default, moved where the other one needs it.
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

/// What a close promises.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// Namespace order: a reader sees the old value or the new one, also after the daemon died.
    Rename,
    /// Also after power was lost.
    Fsync,
}

impl Durability {
    /// Every choice, by the name that a person types.
    pub const NAMES: [(&'static str, Self); 2] = [("rename", Self::Rename), ("fsync", Self::Fsync)];
}

impl FromStr for Durability {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        choice("durability", text, &Self::NAMES)
    }
}

/// Whether records get a checksum of their content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Checksum {
    /// Values go the fastest way.
    Off,
    /// Values are written through the daemon.
    On,
}

impl Checksum {
    /// Every choice, by the name that a person types.
    pub const NAMES: [(&'static str, Self); 2] = [("off", Self::Off), ("on", Self::On)];
}

/// Whether the kernel moves the bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Passthrough {
    /// Where the kernel and privileges allow it.
    Auto,
    /// Or fail the mount.
    On,
    /// The daemon copies.
    Off,
}

impl Passthrough {
    /// Every choice, by the name that a person types.
    pub const NAMES: [(&'static str, Self); 3] = [("auto", Self::Auto), ("on", Self::On), ("off", Self::Off)];
}

impl FromStr for Passthrough {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        choice("passthrough", text, &Self::NAMES)
    }
}

/// The rules for writers with O_DIRECT.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DirectIo {
    /// Any length and alignment; the daemon writes.
    Lenient,
    /// The alignment of the store's filesystem; the kernel writes, with passthrough.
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
    /// The directory of records in it.
    pub fsdir: PathBuf,
    /// Words `OLD=NEW`: names of tenants there and here.
    pub tenants: Vec<OsString>,
}

/// Settings of a store, shared by every way of opening it.
#[derive(Debug, Clone)]
pub struct StoreSettings {
    /// Quota and watermarks.
    pub quota: Quota,
    /// Eviction policy.
    pub policy: PolicyName,
    /// Its parameters.
    pub evict: EvictOptions,
    /// How often the eviction order is written while keys are used.
    pub order_interval: Duration,
    /// What a publication promises.
    pub durability: Durability,
    /// Whether records get a checksum of their content.
    pub checksum: Checksum,
    /// Whether the machine's processors are kept from sleeping while requests come, or a long walk goes on.
    pub keep_awake: bool,
    /// A legacy directory to serve beside the store's own records.
    pub attach: Option<AttachLegacy>,
    /// Whether keys go to make room. Where not, what does not fit is refused.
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
    /// A view: this tenant's keys at the root of the mount.
    pub tenant: Option<crate::key::Tenant>,
    /// Whether other users than the mounting one may enter; permissions are enforced either way.
    pub allow_other: bool,
    /// Kernel passthrough.
    pub passthrough: Passthrough,
    /// How long a mutation waits for a scope that is being removed.
    pub fence_wait: Duration,
    /// Overrides every file's owner.
    pub uid: Option<u32>,
    /// Overrides every file's group.
    pub gid: Option<u32>,
    /// Overrides every file's permission bits.
    pub file_mode: Option<u32>,
    /// Overrides every directory's permission bits.
    pub dir_mode: Option<u32>,
    /// Mount read-only, noexec and the like: options handed to the kernel as they are.
    pub kernel_options: Vec<String>,
}

impl MountSettings {
    /// Whether nobody but root enters the mount. No permission stops root, so the kernel need not check any, for which it would
    /// ask the daemon three times a put.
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

/// Bounds of every queue, list and wait.
pub mod limits {
    use std::time::Duration;

    pub use super::coordinator::limits::*;

    /// Descriptors of the daemon that no open takes.
    pub const SPARE_DESCRIPTORS: u64 = 48;
    /// A program may have so many times as many files open as the daemon can still open.
    pub const OPEN_OF_PROGRAM: u64 = 7;
    /// The same of a user.
    pub const OPEN_OF_USER: u64 = 15;
    /// Threads whose process is remembered.
    pub const THREADS_REMEMBERED: usize = 4096;
    /// For how long.
    pub const THREAD_REMEMBERED: Duration = Duration::from_secs(1);
    /// Records kept in quarantine; the next one is removed instead.
    pub const QUARANTINED_RECORDS: usize = 1000;
    /// How often the bytes of values being written are looked at, while there are any.
    pub const STAGED_POLL: Duration = Duration::from_millis(20);
    /// The same while they have come near the quota, or one has passed it.
    pub const STAGED_POLL_NEAR: Duration = Duration::from_millis(2);
    /// How near that is: what may be written in a look at full speed.
    pub const STAGED_RUSH_BYTES: u64 = 128 << 20;
    /// Values being written that are looked at so often, at most: more would cost the keeper too much.
    pub const WATCHED_CLOSELY: usize = 256;
    /// A look that took long is followed by a pause of so many times that.
    pub const LOOKS_REST: u32 = 4;
    /// For how long a value that is edited in place has not grown when its growth counts as used.
    pub const EDIT_RESTS: Duration = Duration::from_secs(1);
    /// What a value may have grown in place beside what is counted of it when its disk is full.
    pub const EDIT_ON_FULL_DISK_BYTES: u64 = 16 << 20;
    /// Values that threads of their own empty at once.
    pub const EMPTIED_AT_ONCE: usize = 16;
    /// Looks without anything being written, after which the keeper looks only now and then.
    pub const IDLE_LOOKS: u32 = 50;
    /// How often free space is looked at otherwise.
    pub const IDLE_POLL: Duration = Duration::from_secs(1);
    /// Entries that a directory can have below it and still be renamed: all names wait while they are counted.
    pub const RENAMED_ENTRIES: usize = 1 << 18;
    /// Records that follow a renamed directory before the rename is answered, where that is all, or in one round of the keeper.
    pub const FOLLOWERS_AT_ONCE: usize = 256;
    /// Directories of a tenant that always get a record, however small its quota.
    pub(crate) const RECORDED_DIRECTORIES: u64 = 128;
    /// Empty directories that a tenant keeps under pressure: room for the fixed sets of its programs.
    pub(crate) const KEPT_DIRECTORIES: usize = 1024;
    /// With this many directories, a tenant of a stand-in gets no more on demand. The change back looks at no more either.
    pub(crate) const STAND_IN_DIRECTORIES: u64 = 16_384;
    /// Empty directories of one cost that a tenant keeps without pressure. It bounds their memory.
    pub(crate) const EMPTY_DIRECTORIES: usize = 1 << 17;
    /// Empty directories that are compared in one round, with the index locked.
    pub(crate) const DIRECTORY_SAMPLE: usize = 8192;
    /// How often the keeper looks for directories to reclaim.
    pub(crate) const DIRECTORY_POLL: Duration = Duration::from_millis(250);
    /// How long a directory stays after its last look-up.
    pub(crate) const DIRECTORY_IDLE: Duration = Duration::from_secs(2);
    /// How long a new directory waits for its first entry.
    pub(crate) const NEW_DIRECTORY_IDLE: Duration = Duration::from_secs(60);
    /// Runs of clients that are followed at once.
    pub const RUNS: usize = 1024;
    /// Keys from which on a run ends with the current request. At twice as many it ends anywhere.
    pub const RUN_KEYS: usize = 1024;
    /// A run is old once the store has placed its number of keys divided by this. At twice that age it ends anywhere.
    pub const RUN_SHARE: usize = 16;
    /// The age at which a run ends anywhere, in a store of few keys.
    pub const SHORTEST_RUN_BOUND: usize = 8;
    /// A pause that suggests a new request, and so ends an old run.
    pub const RUN_PAUSE: Duration = Duration::from_secs(1);
    /// How often the disk is told to write everything out, while values are published that nobody syncs: as long as Linux
    /// leaves a page unwritten by itself.
    pub const SYNC_INTERVAL: Duration = Duration::from_secs(30);
    /// How often one block is written to find out whether the disk works.
    pub(crate) const DISK_PROBE_INTERVAL: Duration = Duration::from_secs(10);
    /// The same while the disk counts as failed.
    pub(crate) const FAILED_DISK_INTERVAL: Duration = Duration::from_secs(1);
    /// The least pause between two checks of the disk, however many requests fail.
    pub(crate) const DISK_CHECK_REST: Duration = Duration::from_secs(1);
    /// An error of the disk is logged again only after so long without one of its kind.
    pub(crate) const DISK_ERROR_QUIET: Duration = Duration::from_secs(60);
    /// Keys whose place in the eviction order is looked up at once: the index waits that long.
    pub const ORDERED_AT_ONCE: usize = 1024;
    /// Nodes that any other walk over the index visits before it releases the lock.
    pub(crate) const VISITED_AT_ONCE: usize = 1024;
    /// Threads that an import copies with, at most.
    pub const IMPORT_THREADS: usize = 8;
    /// Values that one of them takes on at once.
    pub const IMPORTED_AT_ONCE: usize = 32;
    /// How much of a record is read at once for its checksum.
    pub const SUM_BUFFER_BYTES: usize = 256 << 10;
    /// A value up to this length is read back for its checksum where its close is handled; a longer one beside.
    pub const SUMMED_INLINE_BYTES: u64 = 256 << 10;
    /// Free space of the backing filesystem that eviction defends: this, or 5 % of it where that is less.
    pub const FREE_FLOOR_BYTES: u64 = 1 << 30;
    /// One part of so many of its disk a store keeps for the keys that are there, and frees at most beside the floor for what comes next.
    pub const DISK_PART: u64 = 8;
    /// Free inodes that eviction defends: these, or 2 % of all where that is less.
    pub const FREE_FLOOR_INODES: u64 = 10_000;
    /// Free space below which a value being written may lack what its writer could not write.
    pub const FULL_DISK_BYTES: u64 = 256 << 10;
    /// Free space from which on a new value is written with passthrough, where the daemon sees no error of a write.
    pub const AMPLE_DISK_BYTES: u64 = 512 << 20;
    /// Free space that counts as defended at least, where others take what evictions free.
    pub const RELIEF_LEAST_BYTES: u64 = 8 << 20;
    /// How often btrfs is asked for what others have deleted, while its disk is short.
    pub const LATE_SPACE_PAUSE: Duration = Duration::from_millis(500);
    /// How long these evictions rest at first;
    pub const RELIEF_PAUSE: Duration = Duration::from_millis(50);
    /// how often that time doubles,
    pub const RELIEF_DOUBLINGS: u32 = 12;
    /// and how often what others may take before the next pause is halved.
    pub const RELIEF_HALVINGS: u32 = 5;
    /// For how long the disk has had room when all that is forgotten.
    pub const RELIEF_QUIET: Duration = Duration::from_secs(2);
    /// Empty directories that are reclaimed at once for a write that lacks room.
    pub const EVICTED_FOR_ROOM: usize = 32;
    /// How often one operation evicts and retries when the backing filesystem refuses a file or a directory.
    pub const ROOM_TRIES: usize = 8;
    /// Victims in a row that could not be removed, after which one round of eviction gives up.
    pub const STUCK_VICTIMS: usize = 64;
    /// For how long a finished value may wait for its name and be no victim, while there are others.
    pub const YOUNG: Duration = Duration::from_secs(2);
    /// In a store of fewer keys only temporary files are young. So many of those may be young in any store.
    pub const FEWEST_WITH_YOUNG: u64 = 4;
    /// For how long a closed temporary file is the last victim, if it is not renamed.
    pub(crate) const RENAME_AWAITED: Duration = Duration::from_secs(60);
    /// Keys in a row that a search passes and the next one need not ask about, at least.
    pub const GAP_SLOTS: usize = 16;
    /// Keys that one search for a victim sets aside for a reserve's sake, the index locked.
    pub const SET_ASIDE_AT_ONCE: usize = 1024;
    /// Keys set aside that are asked whether they may go, of each tenant above its reserve.
    pub const ASKED_OF_ASIDE: usize = 64;
    /// Keys whose time is over that the keeper deletes before it looks at anything else.
    pub const EXPIRED_AT_ONCE: usize = 256;
    /// Until one that could not be deleted, or is being written, is tried again.
    pub const EXPIRE_AGAIN_SECONDS: i64 = 10;
    /// Keys that the keeper looks at for their age in one part of a round.
    pub const AGED_AT_ONCE: usize = 256;
    /// Nodes that it searches for them, the index locked.
    pub const AGED_SLOTS_AT_ONCE: usize = 16 << 10;
    /// Removals of different tenants that run at once.
    pub const REMOVALS_AT_ONCE: usize = 8;
    /// Pause after the first failed attempt at a removal; each further one doubles it.
    pub const FIRST_RETRY: Duration = Duration::from_millis(100);
    /// Longest pause between attempts at a removal.
    pub const LAST_RETRY: Duration = Duration::from_secs(30);
    /// Pause after the ledger could not be asked.
    pub const LEDGER_RETRY: Duration = Duration::from_secs(1);
    /// Records that a start looks at before it sees whether it is to end, and tells how far it is.
    pub const SCANNED_AT_ONCE: usize = 256;
    /// Threads that read the shard directories of a tenant where one was not in memory; of more directories of the upper level none is.
    pub const READ_AHEAD_AT_ONCE: usize = 16;
    /// How soon after that it is done again.
    pub const READ_AHEAD_INTERVAL: Duration = Duration::from_millis(100);
    /// Most shard directories that are kept open.
    pub const OPEN_SHARDS: usize = 1024;
    /// A daemon that may open fewer files keeps none.
    pub const DESCRIPTORS_FOR_OPEN_SHARDS: u64 = 16 * OPEN_SHARDS as u64;
    /// How long they are kept.
    pub const SHARDS_STAY_OPEN: Duration = Duration::from_secs(1);
    /// The most threads of a walk whose steps mostly wait for the disk.
    pub(crate) const DISK_WAITS_AT_ONCE: usize = 32;
    /// Threads that a start walks with, at most.
    pub const START_THREADS: usize = 8;
    /// Threads that a removal deletes with, at most.
    pub const REMOVAL_THREADS: usize = 2;
    /// How far the watch over values being written goes before others, as in nice(1), where that is permitted.
    pub const WATCH_NICE: i32 = -10;
    /// How far who looks through tenants stands back for everybody else, as in nice(1).
    pub const LOOK_NICE: i32 = 5;
    /// How many times as long as such a thread others may have a processor that all of them want.
    pub const OTHERS_TIME: u32 = 3;
    /// How long all of them but one wait to see that nobody uses the store.
    pub const MAKE_WAY: Duration = Duration::from_millis(20);
    /// How long a put waits for room that is about to come, while it comes no closer to it.
    pub(crate) const ROOM_WAIT: Duration = Duration::from_secs(2);
    /// How long an evictor waits for the deletion of other evictors' victims.
    pub(crate) const VICTIM_WAIT: Duration = Duration::from_secs(30);
    /// More than a filesystem's clock goes on at once.
    pub const CLOCK_STEP: Duration = Duration::from_millis(20);
    /// Of so many groups of a tenant's records one may have changed since its shards were looked through, for its removal to list.
    pub const LISTED_BY_A_REMOVAL: usize = 16;
    /// How often tenants are looked at that have changed.
    pub const LOOK_THROUGH_INTERVAL: Duration = Duration::from_secs(1);
    /// Threads that a walk takes where all directories of the upper level are there; of fewer it takes as much fewer.
    pub const WALKERS_OF_ALL: usize = 16;
    /// Epoch directories that a removal deletes one after the other, each with all its threads; of more, each thread has its own.
    pub const DELETED_ONE_BY_ONE: usize = 4;
    /// Directories that are made durable one by one; more are with their whole filesystem.
    pub const SYNCED_ONE_BY_ONE: usize = 8;
    /// Names that a removal takes out of the index before others get at it.
    pub const HIDDEN_AT_ONCE: usize = 32;
    /// How often a removal logs that it is still waiting for the kernel to drop its cached entries.
    pub const FORGET_WAIT: Duration = Duration::from_secs(5);
    /// Longest id of a removal request.
    pub const REQUEST_ID_BYTES: usize = 1024;
    /// Complete removal requests that the ledger keeps.
    pub const KEPT_REQUESTS: u64 = if cfg!(test) { 40 } else { 10_000 };
    /// Requests older than those whose id still answers.
    pub const KEPT_REQUEST_IDS: u64 = if cfg!(test) { 16 } else { 100_000 };
    /// Deleted tenants whose last removal a ledger remembers by name. The others are dropped after as many requests.
    pub const KEPT_DELETED_TENANTS: usize = 32;
    /// Deleted tenants that one transaction of a store's ledger drops, while no tenant can be made.
    pub const TENANTS_DROPPED_AT_ONCE: usize = 1000;
    /// Retired storages that a fleet's ledger remembers, besides the targets of kept requests.
    pub const KEPT_RETIRED_STORAGES: usize = if cfg!(test) { 12 } else { 1000 };
    /// Records that one submission drops at most, so that none pays for all.
    pub const DROPPED_AT_ONCE: usize = 16;
    /// Tokens that a storage may have offered without an answer.
    pub const OPEN_TOKENS: usize = 64;
    /// Longest request for metrics.
    pub const SCRAPE_BYTES: usize = 8 << 10;
    /// How long one may take to ask for metrics, and to take the answer.
    pub const SCRAPE_WAIT: Duration = Duration::from_secs(2);
    /// Pause after a connection for metrics could not be accepted.
    pub const SCRAPE_RETRY: Duration = Duration::from_millis(100);
    /// How long whoever reads the metrics waits for the disk of the ledger,
    pub const QUESTION_WAIT: Duration = Duration::from_secs(1);
    /// and how many may wait at once.
    pub const QUESTIONS_AT_ONCE: usize = 4;
    /// The size of redb's cache for the ledger. The kernel caches the file too, so a larger one would only fill up with
    /// old requests, and cost each start more page faults.
    pub const LEDGER_CACHE_BYTES: usize = 512 << 10;
}

fn choice<T: Copy>(what: &str, text: &str, names: &[(&'static str, T)]) -> Result<T> {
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
