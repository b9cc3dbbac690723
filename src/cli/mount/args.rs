//! The arguments of `fencefs mount`, and the settings that they make.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use clap::{Arg, Args};
use log::LevelFilter;

use super::drive;
use super::drive_check::{self, Drive, DriveFault};
use super::options::preset::{self, Preset};
use crate::channels::launch::DriveOutage;
use crate::cli::os_error_mapper;
use crate::cli::shared::coordinator::CoordinatorParser;
use crate::cli::shared::progress::Progress;
use crate::cli::shared::values::{NamedChoiceParser, parse_tenant};
use crate::cli::shared::{control_client, coordinator, mountpoint};
use crate::config::{
    self, AttachLegacy, BytesOrDiskPercent, Checksum, Coordinator, CoordinatorWords, DirectIo, Durability,
    EvictOptions, MountSettings, Passthrough, PolicyName, Quota, StoreSettings,
};
use crate::error::{Error, Kind, Result};
use crate::format::legacy;
use crate::fuse::ConnectionInfo;
use crate::key::Tenant;
use crate::store::mooncake::tenant_map::{TenantMap, TenantRule};
use crate::store::{MountSizeSettings, Outline};
use crate::supervision::running_daemon::{self, RunningDaemon, WantedDaemon};
use crate::supervision::serving::{DaemonStartReason, StandInConditions};

/// The `--size` that the default quota of a shared filesystem overrides. No real one is 0, so any `--size` ends that quota.
pub(super) const NO_SIZE: BytesOrDiskPercent = BytesOrDiskPercent::Bytes(0);

/// How long processes other than the daemon wait for a check of the drive. Only the daemon's own check is decisive.
const SHORT_DRIVE_CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// Mount a store, creating it if needed, and return once the mount is ready
#[derive(Debug, Args)]
#[command(args_override_self = true, mut_args = shorten_help, after_help = AFTER_SHORT_HELP, after_long_help = AFTER_HELP)]
pub(in crate::cli) struct MountArgs {
    /// Directory in which fencefs keeps the cached data, on a single local filesystem. It is created if it is
    /// missing
    pub(super) store: PathBuf,
    /// Directory where the filesystem appears. It must exist, unless you give --make-mountpoint or --preset
    /// engines
    pub(super) mountpoint: PathBuf,

    /// The only preset is `engines`. It is short for the options that suit inference engines:
    /// --make-mountpoint --seal-mountpoint --supervise --max-wait 1s --direct-io native --defer-temp-files.
    /// An option that you give yourself overrides the preset. For users other than root, the preset leaves
    /// out --seal-mountpoint, --supervise and --max-wait
    #[arg(long, value_name = "NAME", value_parser = NamedChoiceParser(&preset::PRESETS_BY_NAME), hide_possible_values = true)]
    pub(super) preset: Option<Preset>,
    /// Create and set up the tenants (top-level directories) that FILE declares, at each mount and reload.
    /// FILE is TOML, with a table for each tenant and any of these settings: owner = "1000:1000", mode =
    /// "0700", quota = "2TiB", reserve = "100GiB", ttl = "24h", evict = "never", writes = "plain",
    /// keep_directories = true. The
    /// value "none" removes a limit. A new tenant without a mode gets 0700. Tenants and settings that FILE
    /// does not mention stay as they are
    #[arg(long, value_name = "FILE")]
    pub(super) tenants: Option<PathBuf>,
    /// Create MOUNTPOINT if it is missing
    #[arg(long)]
    pub(super) make_mountpoint: bool,
    /// Make the directory that the mount covers immutable, so that programs cannot write there while nothing
    /// is mounted. This needs root. To undo it, unmount and run `chattr -i` on the directory
    #[arg(long)]
    pub(super) seal_mountpoint: bool,
    /// Stay in the foreground until the filesystem is unmounted
    #[arg(short, long)]
    pub(in crate::cli) foreground: bool,
    /// Give options in the form that fstab uses. The list takes any long option of this command without its
    /// leading dashes, and general mount options such as ro, noexec and noatime. An option that is written as
    /// x-fencefs.NAME is ignored by any version that lacks it
    #[arg(short = 'o', long = "options", value_name = "OPT,OPT...")]
    options: Vec<String>,
    /// Run a supervisor process that restarts the daemon if it dies, without unmounting. Programs that use
    /// the mount wait until the new daemon is ready. This needs root. It is root's default, except in a
    /// container that lacks the rights for a reload
    #[arg(long)]
    pub(super) supervise: bool,
    /// If another supervisor already has STORE mounted at MOUNTPOINT, take that mount over without unmounting
    /// it. This needs --supervise
    #[arg(long)]
    pub(super) take_over: bool,
    /// Give the mount back to the supervisor from which it was taken over, if the new daemon dies within this
    /// time, such as 15s. Until a daemon has served for so long, /metrics?after-probation answers with 503.
    /// This needs --supervise [default: none]
    #[arg(long, value_name = "TIME", value_parser = config::parse_fence_wait)]
    pub(super) probation: Option<Duration>,
    /// Replace all options of a running mount that has a supervisor, instead of mounting. An earlier option
    /// that you do not repeat goes back to its default, whereas `fencefs reload` keeps it. The command waits
    /// for the new daemon and prints what changed. If only the file of --tenants has changed, the running
    /// daemon applies that file and is not replaced
    #[arg(long, conflicts_with = "ready_pipe")]
    pub(super) reload: bool,
    /// Refuse to start unless a separate filesystem is mounted at DIR and STORE is below DIR. This keeps the
    /// store off the root disk when its drive is missing. If DIR is the empty string, nothing is checked
    #[arg(long, value_name = "DIR")]
    require_drive: Option<OsString>,
    /// Keep serving while the drive of --require-drive is missing, dead or hung, or its store is damaged.
    /// Meanwhile cache lookups miss and remove-all fails. The mount uses the drive again by itself, also if it
    /// is a new one. This needs --supervise
    #[arg(long)]
    pub(super) serve_without_drive: bool,
    /// How long calls wait while the store is being opened, such as 1s. After that the mount is ready, lookups
    /// miss and puts of more than 16 KiB fail, until the store is open. Removals, unlinks, listings and tenants
    /// that never evict still wait. This needs --supervise [default: 1m]
    #[arg(long, value_name = "TIME", value_parser = config::parse_fence_wait)]
    pub(super) max_wait: Option<Duration>,
    /// Kill and restart the daemon if it has neither answered nor made progress for this long, or `never`.
    /// This needs --supervise [default: 20s]
    #[arg(long, value_name = "TIME", value_parser = parse_watchdog_limit)]
    watchdog: Option<WatchdogLimit>,
    /// Mount in this mount namespace, as mount(8) asks with -N
    #[arg(short = 'N', hide = true)]
    pub(super) namespace: Option<PathBuf>,
    /// Report on stdout, a pipe to the parent process, when the mount is live
    #[arg(long, hide = true)]
    pub(in crate::cli) ready_pipe: bool,
    /// Serve the FUSE connection that the supervisor has passed on stdin
    #[arg(long, hide = true)]
    pub(super) handed: Option<ConnectionInfo>,
    /// Serve a stand-in store on the FUSE connection on stdin, while another daemon opens the real store
    #[arg(long, hide = true)]
    pub(super) interim: Option<ConnectionInfo>,
    /// Only check whether this program could serve a mount that another daemon serves now, and exit
    #[arg(long, hide = true)]
    pub(super) trial: bool,
    /// Go on logging to stderr once the mount is live
    #[arg(long, hide = true)]
    pub(super) keep_stderr: bool,

    #[command(flatten)]
    quota: QuotaArgs,
    /// Free space to leave for other programs on the store's filesystem, such as 20% or 50G. The daemon
    /// evicts keys to keep this space free, and refuses writes that would use it [default: 0, but without
    /// --size on a filesystem that has other files, 10% of the space that they leave]
    #[arg(long, value_name = "SIZE|PERCENT", value_parser = config::parse_disk_amount, help_heading = QUOTA_HEADING)]
    pub(super) min_free: Option<BytesOrDiskPercent>,
    /// The share of the filesystem's inodes to leave for other programs, such as 10%. The daemon evicts keys
    /// to keep these inodes free, and refuses new files that would use them [default: none]
    #[arg(long, value_name = "PERCENT", value_parser = config::parse_percent, help_heading = QUOTA_HEADING)]
    min_free_inodes: Option<u8>,
    /// The policy that chooses which keys to evict. The policies that end in -chain evict the later blocks of
    /// a prompt before its earlier blocks
    #[arg(long, value_name = "POLICY", value_parser = NamedChoiceParser(&PolicyName::NAMES), default_value = "mq-chain", help_heading = QUOTA_HEADING)]
    evict: PolicyName,
    /// Number of queues for the policies mq and mq-chain. A key moves up one queue each time its use count
    /// doubles, and the lowest queue is evicted first [default: 4]
    #[arg(long, value_name = "N", value_parser = config::parse_whole::<u8>, help_heading = QUOTA_HEADING)]
    evict_queues: Option<u8>,
    /// How long a key may go unused before the policies mq and mq-chain move it down one queue. The time is
    /// counted in accesses to the store, as a percentage of the number of keys: with 1,000 keys, 50 means 500
    /// accesses. A hit counts as 2.75 accesses, and a new key as 1/16 of an access [default: 50]
    #[arg(long, value_name = "PERCENT", value_parser = config::parse_whole::<u32>, help_heading = QUOTA_HEADING)]
    evict_lifetime: Option<u32>,
    /// How many evicted keys the policies mq and mq-chain remember, as a percentage of the stored keys: 200
    /// means twice as many as are stored. A remembered key gets its use count back if it is written again
    /// [default: 200]
    #[arg(long, value_name = "PERCENT", value_parser = config::parse_whole::<u32>, help_heading = QUOTA_HEADING)]
    evict_ghosts: Option<u32>,
    /// How often to save the order in which keys will be evicted. A crash loses the changes to that order
    /// since the last save, but no keys [default: 5m]
    #[arg(long, value_name = "TIME", value_parser = config::parse_order_interval, help_heading = QUOTA_HEADING)]
    order_interval: Option<Duration>,

    /// What a closed file survives. With `rename`, it survives a crash of the daemon. With `fsync`, it also
    /// survives a power loss, but closing a file is slower
    #[arg(long, value_name = "HOW", value_parser = NamedChoiceParser(&Durability::NAMES), default_value = "rename", help_heading = BEHAVIOUR_HEADING)]
    durability: Durability,
    /// Store a checksum with each value. Writes must then go through the daemon, which is slower
    #[arg(long, value_name = "MODE", value_parser = NamedChoiceParser(&Checksum::NAMES), default_value = "off", help_heading = BEHAVIOUR_HEADING)]
    checksum: Checksum,
    /// Let the kernel read and write values directly, without the daemon (FUSE passthrough). With `on`, the
    /// mount fails if the kernel cannot do that
    #[arg(long, value_name = "WHEN", value_parser = NamedChoiceParser(&Passthrough::NAMES), default_value = "auto", help_heading = BEHAVIOUR_HEADING)]
    pub(super) passthrough: Passthrough,
    /// How to treat writes with O_DIRECT. `lenient` accepts any length and alignment. `native` is faster, but
    /// an unaligned write can fail with EINVAL
    #[arg(long, value_name = "RULES", value_parser = NamedChoiceParser(&DirectIo::NAMES), default_value = "lenient", help_heading = BEHAVIOUR_HEADING)]
    pub(super) direct_io: DirectIo,
    /// Without passthrough, speed up writes that lack O_DIRECT by keeping them out of the mount's page cache.
    /// This needs Linux 6.6. A write from memory that cannot be pinned, such as the host memory of some
    /// accelerators, then fails with EFAULT
    #[arg(long, help_heading = BEHAVIOUR_HEADING)]
    pub(super) uncached_writes: bool,
    /// Speed up programs that write a temporary file and then rename it. When a new file with `.tmp` in its
    /// name is closed, the daemon waits up to 0.1 s for the rename before it publishes the file. A crash of
    /// the daemon during that wait can lose the file. Other processes can also stat such a file while it is
    /// being written
    #[arg(long, help_heading = BEHAVIOUR_HEADING)]
    pub(super) defer_temp_files: bool,
    /// How many threads take requests from the kernel under heavy load, from 1 to 64 [default: one for every
    /// 4 processors that the daemon may use, but at least 2 and at most 16]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=64), help_heading = BEHAVIOUR_HEADING)]
    pub(super) event_loops: Option<u8>,
    /// Do not pass read-only descriptors of stored values to the client library. The library must then open
    /// each key itself, so its reads are slower
    #[arg(long, help_heading = BEHAVIOUR_HEADING)]
    pub(super) no_lending: bool,
    /// Let processors sleep between requests. This saves power, but requests take longer
    #[arg(long, help_heading = BEHAVIOUR_HEADING)]
    no_keep_awake: bool,
    /// Where to keep the requests of remove-all. `local` keeps them in the store. With
    /// etcd://HOST:PORT[,HOST:PORT...]/PREFIX they are kept in etcd, and every host that uses this address
    /// carries them out. For TLS, append ?ca=FILE&cert=FILE&key=FILE [default: local]
    #[arg(long, value_parser = CoordinatorParser, value_name = "LEDGER", help_heading = FLEET_HEADING)]
    coordinator: Option<CoordinatorWords>,
    /// Read the etcd address and credentials from this file. It has one setting on each line: coordinator=,
    /// ca=, cert=, key=, user= or password=
    #[arg(long, value_name = "FILE", help_heading = FLEET_HEADING)]
    coordinator_file: Option<PathBuf>,
    /// Serve the values in this Mooncake storage directory without copying them first. They may be single
    /// files or buckets. A key moves into the store when it is rewritten
    #[arg(long, value_name = "DIR", help_heading = LEGACY_HEADING)]
    pub(super) attach_legacy: Vec<PathBuf>,
    /// Name of Mooncake's data directory inside the directory of --attach-legacy [default: file_per_key_dir]
    #[arg(long, value_name = "NAME", help_heading = LEGACY_HEADING)]
    legacy_fsdir: Option<PathBuf>,
    /// Show the keys of Mooncake's tenant OLD under the tenant NEW. You may give this option more than once
    #[arg(long, value_name = "OLD=NEW", help_heading = LEGACY_HEADING)]
    map_tenant: Vec<OsString>,

    /// Mount read-only. The daemon still evicts keys to stay within the quota
    #[arg(long, help_heading = BEHAVIOUR_HEADING)]
    read_only: bool,
    /// How long a write waits while remove-all is clearing its tenant. If the removal takes longer, the write
    /// fails with EBUSY
    #[arg(long, value_name = "TIME", value_parser = config::parse_fence_wait, default_value = "1s", help_heading = BEHAVIOUR_HEADING)]
    fence_wait: Duration,

    /// Mount only this tenant, with its keys at the top of the mount
    #[arg(long, value_name = "NAME", value_parser = parse_tenant, help_heading = ACCESS_HEADING)]
    pub(super) tenant: Option<Tenant>,
    /// Let other users access the mount, subject to file permissions [default: on when root mounts]
    #[arg(long, overrides_with = "no_allow_other", help_heading = ACCESS_HEADING)]
    allow_other: bool,
    /// Let only the mounting user access the mount
    #[arg(long, help_heading = ACCESS_HEADING)]
    pub(super) no_allow_other: bool,
    /// Allow idmapped mounts of this filesystem. Kubernetes pods with hostUsers: false need them. The daemon
    /// must be able to see the process IDs of the programs that use the mount
    #[arg(long, help_heading = ACCESS_HEADING)]
    pub(super) allow_idmap: bool,
    /// Show this user ID as the owner of every file and directory
    #[arg(long, value_name = "N", value_parser = config::parse_uid_or_gid, help_heading = ACCESS_HEADING)]
    uid: Option<u32>,
    /// Show this group ID as the group of every file and directory
    #[arg(long, value_name = "N", value_parser = config::parse_uid_or_gid, help_heading = ACCESS_HEADING)]
    gid: Option<u32>,
    /// Show these permission bits on every file, such as 0640
    #[arg(long, value_name = "MODE", value_parser = config::parse_mode, help_heading = ACCESS_HEADING)]
    file_mode: Option<u32>,
    /// Show these permission bits on every directory, such as 0750
    #[arg(long, value_name = "MODE", value_parser = config::parse_mode, help_heading = ACCESS_HEADING)]
    dir_mode: Option<u32>,

    /// Log the messages of this level and of all more severe levels
    #[arg(long, value_name = "LEVEL", value_parser = NamedChoiceParser(&LOG_LEVELS), default_value = "warn", help_heading = LOGGING_HEADING)]
    pub(super) log_level: LevelFilter,
    /// Append the log to this file [default: stderr in the foreground, else syslog or the journal]
    #[arg(long, value_name = "FILE", help_heading = LOGGING_HEADING)]
    pub(super) log_file: Option<PathBuf>,

    /// Serve Prometheus metrics at http://ADDRESS:PORT/metrics
    #[arg(long, value_name = "ADDRESS:PORT", value_parser = config::parse_address, help_heading = LOGGING_HEADING)]
    pub(super) metrics_listen: Option<SocketAddr>,

    /// Serve the tenants' metrics only to a client whose bearer token is the text of FILE, which is read at
    /// each request. Other clients get the store's totals [default: every client gets all metrics]
    #[arg(long, value_name = "FILE", value_parser = |file: &str| std::path::absolute(file), help_heading = LOGGING_HEADING)]
    pub(super) metrics_token_file: Option<PathBuf>,

    /// Fail if MOUNTPOINT is missing, instead of creating it
    #[arg(long, overrides_with = "make_mountpoint", help_heading = PRESET_HEADING)]
    no_make_mountpoint: bool,
    /// Do not make the directory that the mount covers immutable. If an earlier mount has made it immutable,
    /// it stays so
    #[arg(long, overrides_with = "seal_mountpoint", help_heading = PRESET_HEADING)]
    no_seal_mountpoint: bool,
    /// Run the daemon without a supervisor or watchdog
    #[arg(long, overrides_with = "supervise", help_heading = PRESET_HEADING)]
    pub(super) no_supervise: bool,
    /// Let calls wait until the store is open, however long that takes. The kernel reports a close(2) that
    /// waits for two minutes as a hung task
    #[arg(long, overrides_with = "max_wait", help_heading = PRESET_HEADING)]
    no_max_wait: bool,
    /// Publish a file with `.tmp` in its name as soon as it is closed, like any other file
    #[arg(long, overrides_with = "defer_temp_files", help_heading = PRESET_HEADING)]
    no_defer_temp_files: bool,

    #[arg(skip)]
    pub(super) kernel_options: Vec<String>,
    /// The command line, if it has `-o remount`, so that the options are for an existing mount.
    #[arg(skip)]
    pub(super) remount: Option<Vec<OsString>>,
    /// The pid of the daemon whose options this reload keeps, if it keeps any.
    #[arg(skip)]
    pub(in crate::cli) keeps_options_of: Option<u32>,
    /// The cached result of [`MountArgs::drive_fault`], so that all steps of a start rely on the same check.
    #[arg(skip)]
    drive_fault: OnceLock<Option<DriveFault>>,
}

/// How much a store may hold.
#[derive(Debug, Args)]
pub(in crate::cli) struct QuotaArgs {
    /// Quota of the whole store: a size such as 100G, or a share of the store's filesystem such as 80%
    /// [default: 90%, but a mount on a filesystem that has other files takes 80% of the space that they leave]
    #[arg(long, value_name = "SIZE|PERCENT", value_parser = config::parse_disk_amount, help_heading = QUOTA_HEADING)]
    size: Option<BytesOrDiskPercent>,
    /// Maximum number of keys [default: no limit]
    #[arg(long, value_name = "N", value_parser = config::parse_whole::<u64>, help_heading = QUOTA_HEADING)]
    max_keys: Option<u64>,
    /// Background eviction starts at this percentage of the quota [default: 97, or --low-watermark if that is higher]
    #[arg(long, value_name = "PERCENT", value_parser = config::parse_percent, help_heading = QUOTA_HEADING)]
    high_watermark: Option<u8>,
    /// Background eviction stops at this percentage of the quota [default: 95, or --high-watermark if that is lower]
    #[arg(long, value_name = "PERCENT", value_parser = config::parse_percent, help_heading = QUOTA_HEADING)]
    low_watermark: Option<u8>,
}

impl QuotaArgs {
    /// The quota for the store at `store`. Fails if the options conflict, such as a low watermark above the high one.
    pub(in crate::cli) fn quota(&self, store: &Path) -> Result<Quota> {
        self.quota_for_disk_size(|| store_filesystem_bytes(store))
    }

    fn quota_for_disk_size(&self, disk_bytes: impl Fn() -> Result<u64>) -> Result<Quota> {
        let size = self.size.map(|size| amount_in_bytes(size, disk_bytes)).transpose()?;
        Quota::new(size, self.max_keys, self.high_watermark, self.low_watermark)
    }
}

fn amount_in_bytes(amount: BytesOrDiskPercent, disk_bytes: impl Fn() -> Result<u64>) -> Result<u64> {
    match amount {
        BytesOrDiskPercent::Bytes(bytes) => Ok(bytes),
        BytesOrDiskPercent::Percent(_) => Ok(amount.bytes_of(disk_bytes()?)),
    }
}

/// The size of the filesystem that holds the store, or will hold it.
fn store_filesystem_bytes(store: &Path) -> Result<u64> {
    let store = mountpoint::resolve_possibly_missing(store)?;
    let existing = store.ancestors().find(|dir| dir.exists()).unwrap_or(&store);
    drive_check::size_of_filesystem(existing)
}

/// The value of `--watchdog`; `None` is `never`.
#[derive(Debug, Clone, Copy)]
pub(super) struct WatchdogLimit(pub(super) Option<Duration>);

pub(super) fn parse_watchdog_limit(text: &str) -> Result<WatchdogLimit> {
    if ["never", "none", "off"].iter().any(|word| config::typed(text).eq_ignore_ascii_case(word)) {
        return Ok(WatchdogLimit(None));
    }
    match config::parse_duration(text)? {
        time if time < Duration::from_secs(1) => {
            Err(Error::new(Kind::Invalid, "it must be at least 1s, or `never`"))
        }
        time => Ok(WatchdogLimit(Some(time))),
    }
}

/// The arguments that `-h` lists, each with a summary that fits 80 columns.
const SHORT_HELP: [(&str, &str); 7] = [
    ("store", "Directory that holds the cached data; created if missing"),
    ("mountpoint", "Directory where the filesystem appears"),
    ("preset", "`engines`: faster puts, and no long waits"),
    ("tenants", "Set up the tenants that this TOML file declares"),
    ("size", "Quota, such as 100G [default: most free space]"),
    ("require_drive", "Refuse to start unless a drive is mounted at DIR"),
    ("foreground", "Stay in the foreground until unmounted"),
];

/// Gives an argument its summary from [`SHORT_HELP`] for `-h`, or hides it there. `--help` keeps the full text.
fn shorten_help(arg: Arg) -> Arg {
    match (SHORT_HELP.iter().find(|(id, _)| arg.get_id() == id), arg.get_help().cloned()) {
        (Some((_, summary)), Some(full)) => arg.help(summary).long_help(full),
        _ => arg.hide_short_help(true),
    }
}

const QUOTA_HEADING: &str = "Quota and eviction";
const BEHAVIOUR_HEADING: &str = "Behaviour";
const PRESET_HEADING: &str = "Turning off defaults and parts of a preset";
const FLEET_HEADING: &str = "Fleet";
const ACCESS_HEADING: &str = "Access";
const LEGACY_HEADING: &str = "Legacy directory";
const LOGGING_HEADING: &str = "Logging and metrics";

const AFTER_SHORT_HELP: &str = "\
In production: fencefs mount /srv/kv/store /mnt/cache --preset engines \\
  --require-drive /srv/kv --serve-without-drive \\
  --tenants /etc/fencefs/tenants.toml
`fencefs reload` changes a running mount.
`fencefs mount --help` lists all options.";

const AFTER_HELP: &str = "\
Sizes need a unit: 100G and 100GiB use powers of 1024, and 100GB uses powers of 1000.
In fstab, the type is fuse.fencefs, and the options for production are
preset=engines,require_drive=/srv/kv,serve_without_drive,tenants=/etc/fencefs/tenants.toml,nofail";

const LOG_LEVELS: [(&str, LevelFilter); 4] = [
    ("error", LevelFilter::Error),
    ("warn", LevelFilter::Warn),
    ("info", LevelFilter::Info),
    ("debug", LevelFilter::Debug),
];

impl MountArgs {
    /// Stores the options of `-o` that the kernel interprets. `--read-only` adds `ro` to them.
    pub(in crate::cli) fn set_kernel_options(
        &mut self,
        kernel_options: Vec<String>,
        remount: Option<Vec<OsString>>,
    ) {
        (self.kernel_options, self.remount) = (kernel_options, remount);
        if self.read_only && !self.kernel_options.iter().any(|option| option == "ro") {
            self.kernel_options.push("ro".into());
        }
    }

    /// Refuses combinations of options that are each valid alone, such as `--take-over` without `--supervise`.
    pub(in crate::cli) fn refuse_conflicting_options(&self) -> Result<()> {
        if self.store.as_os_str().as_encoded_bytes().starts_with("\u{feff}".as_bytes()) {
            let sentence = "the store's path begins with a byte-order mark; save fstab, or the script, as UTF-8 without one";
            return Err(Error::new(Kind::Invalid, sentence));
        }
        // clap cannot check this dependency, since one of the options may be given in `-o` and the other outside it.
        if self.attach_legacy.is_empty() && (self.legacy_fsdir.is_some() || !self.map_tenant.is_empty()) {
            return Err(Error::new(Kind::Invalid, "--legacy-fsdir and --map-tenant need --attach-legacy"));
        }
        // A daemon's arguments lack --supervise, yet may have --take-over or --watchdog in `-o`.
        let is_unsupervised = !self.supervise && !self.ready_pipe && !self.reload && self.remount.is_none();
        if is_unsupervised && (self.take_over || self.watchdog_timeout().is_some()) {
            return Err(Error::new(Kind::Invalid, "--take-over and --watchdog need --supervise"));
        }
        if is_unsupervised && self.serve_without_drive {
            return Err(Error::new(Kind::Invalid, "--serve-without-drive needs --supervise"));
        }
        if is_unsupervised && self.probation.is_some() {
            return Err(Error::new(Kind::Invalid, "--probation needs --supervise"));
        }
        if is_unsupervised && self.max_wait.is_some() {
            return Err(Error::new(Kind::Invalid, "--max-wait needs --supervise"));
        }
        if let (Some(words), None) = (&self.coordinator, &self.coordinator_file)
            && words.file().is_none()
        {
            words.coordinator()?;
        }
        TenantMap::new(self.map_tenant.iter().map(|w| TenantRule::parse(w)).collect::<Result<Vec<_>>>()?)?;
        self.evict_options()?;
        self.min_free_bytes()?;
        if self.min_free_inodes == Some(100) {
            return Err(Error::new(Kind::Invalid, "--min-free-inodes of 100% leaves the store no inode"));
        }
        self.quota.quota_for_disk_size(|| self.disk_size_or_nominal()).map(drop)
    }

    /// How long the daemon may be silent before its supervisor replaces it.
    pub(super) fn watchdog_timeout(&self) -> Option<Duration> {
        self.watchdog?.0
    }

    /// The daemon that serves this store here, if its supervisor is gone or `--take-over` or `--reload` is given.
    pub(super) fn running_daemon(&self) -> Result<Option<RunningDaemon>> {
        let store = mountpoint::resolve_possibly_missing(&self.store)?;
        let at = mountpoint::resolve(&self.mountpoint)?;
        let mut shown = Progress::new();
        let tell = &mut |phase: &str, count| shown.update(phase, count);
        let found = running_daemon::find_supervised_daemon(
            store,
            at,
            &|shown| shown == self.tenant.as_ref(),
            if self.take_over || self.reload { WantedDaemon::Any } else { WantedDaemon::Orphan },
            tell,
        )?;
        if let Some(orphan) = found.as_ref().filter(|daemon| daemon.supervisor.is_none()) {
            control_client::refuse_older_daemon(&orphan.place.mountpoint)?;
        }
        Ok(found)
    }

    /// The FUSE connection that a supervisor has passed to this process on stdin, if any.
    pub(super) fn connection_from_supervisor(&self) -> Option<&ConnectionInfo> {
        self.handed.as_ref().or(self.interim.as_ref())
    }

    /// The facts from these options that decide whether the real store or an in-memory stand-in store serves.
    pub(super) fn stand_in_store_conditions(&self, occasion: DaemonStartReason) -> StandInConditions {
        StandInConditions {
            may_lack_drive: self.drive_if_optional().is_some(),
            bounds_wait: self.max_wait.is_some(),
            lacks_tenants: false,
            occasion,
        }
    }

    /// The store's quota in bytes, from `--size` or its default.
    pub(super) fn quota_bytes(&self) -> Result<u64> {
        amount_in_bytes(self.quota.size.unwrap_or(BytesOrDiskPercent::DEFAULT_QUOTA), || {
            self.disk_size_or_nominal()
        })
    }

    pub(in crate::cli) fn size(&self) -> Option<BytesOrDiskPercent> {
        self.quota.size
    }

    /// The mountpoint of the drive on which the store must lie (`--require-drive`), if one is named.
    pub(super) fn required_drive(&self) -> Option<&Path> {
        self.require_drive.as_deref().filter(|dir| !dir.is_empty()).map(Path::new)
    }

    /// The path of `--require-drive`, if `--serve-without-drive` lets the mount serve without that drive.
    pub(super) fn drive_if_optional(&self) -> Option<&Path> {
        self.required_drive().filter(|_| self.serve_without_drive)
    }

    /// What the check of the drive needs, with absolute paths. `None` unless the mount may serve without its drive.
    pub(super) fn drive_to_check(&self) -> Option<Drive> {
        let given = self.drive_if_optional()?;
        let path =
            mountpoint::resolve_possibly_missing(given).ok().or_else(|| std::path::absolute(given).ok())?;
        let min_free_bytes =
            if let Some(BytesOrDiskPercent::Bytes(bytes)) = self.min_free { bytes } else { 0 };
        Some(Drive { path, store: std::path::absolute(&self.store).ok()?, min_free_bytes })
    }

    /// Why this process must not use the store's drive, or `None` if it may. The first call checks an optional drive.
    pub(super) fn drive_fault(&self) -> Option<&DriveFault> {
        let unchecked = |cause| Some(DriveFault { cause, may_hang: true });
        let find = || match (&self.handed, DriveOutage::of_environment()) {
            _ if self.interim.is_some() => unchecked("another daemon is opening the store".to_owned()),
            (Some(_), Some(outage)) => unchecked(outage.cause),
            // Only the daemon waits for the drive check without a timeout, not a command that parses its arguments.
            (Some(handed), None) if handed.keeper() == Some(std::os::unix::process::parent_id()) => {
                self.drive_to_check()?.find_fault_within(Duration::MAX)
            }
            _ => self.drive_to_check()?.find_fault_within(SHORT_DRIVE_CHECK_TIMEOUT),
        };
        self.drive_fault.get_or_init(find).as_ref()
    }

    /// The size of the store's filesystem. For a faulty drive it is a nominal size, since the disk below it is irrelevant.
    fn disk_size_or_nominal(&self) -> Result<u64> {
        self.drive_fault()
            .map_or_else(|| store_filesystem_bytes(&self.store), |_| Ok(drive::MISSING_DRIVE_NOMINAL_BYTES))
    }

    /// The store's settings and sizes for a daemon. If it `continues_mount` a mount, a quota that was set at run time stays.
    /// After a drive outage that quota comes from `last`, the supervisor's outline of the store that served last.
    pub(super) fn daemon_settings(
        &self,
        continues_mount: bool,
        last: &Outline,
    ) -> Result<(StoreSettings, MountSizeSettings)> {
        self.min_free_bytes()?;
        let continues_mount = continues_mount && self.drive_fault().is_none();
        let size = self.quota.size.unwrap_or(BytesOrDiskPercent::DEFAULT_QUOTA);
        let sizes = MountSizeSettings {
            size,
            kept_quota: None,
            min_free: self.min_free.unwrap_or(BytesOrDiskPercent::Bytes(0)),
            min_free_inodes_percent: self.min_free_inodes.unwrap_or(0),
        };
        let quota_that_overrides = |size| {
            let sizes = MountSizeSettings { size, ..sizes };
            let sizes = if continues_mount { sizes.with_saved_runtime_quota(&self.store) } else { sizes };
            sizes.or_runtime_quota_from_text(last.runtime_quota_text()).kept_quota
        };
        let chosen = || quota_that_overrides(NO_SIZE).filter(|_| self.size().is_none());
        let sizes = MountSizeSettings { kept_quota: quota_that_overrides(size).or_else(chosen), ..sizes };
        let mut settings = self.store_settings()?;
        // Apply a quota that was set at run time already now, since recovery and the tenants file are checked against it.
        if let Some(quota) = sizes.kept_quota {
            settings.quota.size_bytes = Some(amount_in_bytes(quota, || self.disk_size_or_nominal())?);
        }
        Ok((settings, sizes))
    }

    /// The bytes of `--min-free`. Fails if they leave no room on the disk.
    fn min_free_bytes(&self) -> Result<u64> {
        let Some(amount) = self.min_free else { return Ok(0) };
        let bytes = amount_in_bytes(amount, || self.disk_size_or_nominal())?;
        drive_check::require_min_free_fits_disk(bytes, self.disk_size_or_nominal()?)?;
        Ok(bytes)
    }

    /// The coordinator that keeps the removal requests. This reads the coordinator's file, so call it before the daemon
    /// changes its directory. If `content` is set, it is used in place of that file. Otherwise it receives what was read.
    pub(super) fn coordinator(&self, content: &mut Option<coordinator::FileContent>) -> Result<Coordinator> {
        let words = self.coordinator.clone().unwrap_or_default();
        let file = self.coordinator_file.as_deref();
        // The daemon of a temporary stand-in store must not drain a pipe or fail on a bad file. The real daemon reads it.
        match self.interim {
            Some(_) if !coordinator::is_config_file_rereadable(&words, file) => Ok(Coordinator::Local),
            Some(_) => Ok(coordinator::load_coordinator_caching_file(words, file, content)
                .unwrap_or(Coordinator::Local)),
            None => coordinator::load_coordinator_caching_file(words, file, content),
        }
    }

    fn evict_options(&self) -> Result<EvictOptions> {
        EvictOptions::new(self.evict_queues, self.evict_lifetime, self.evict_ghosts)
    }

    /// A warning for each `--attach-legacy` that a later one overrides.
    pub(in crate::cli) fn overridden_attach_warnings(&self) -> impl Iterator<Item = String> {
        let dropped = self.attach_legacy.iter().filter(|dir| Some(*dir) != self.attach_legacy.last());
        dropped.map(|dir| {
            format!(
                "warning: only the last --attach-legacy counts, so {} is neither served nor cleared by removals \
                 (copy it with fencefs import)",
                dir.display()
            )
        })
    }

    /// The settings for `--attach-legacy`, with the directory's canonical path. Fails if the mountpoint and Mooncake's data
    /// directory lie inside one another.
    pub(in crate::cli) fn attach_legacy_settings(&self, mountpoint: &Path) -> Result<Option<AttachLegacy>> {
        let given = self.attach_legacy.last().filter(|_| self.drive_fault().is_none());
        let Some(given) = given else { return Ok(None) };
        let dir = given.canonicalize().map_err(os_error_mapper("attach", given))?;
        let fsdir = self.legacy_fsdir.clone().unwrap_or_else(|| legacy::FSDIR.into());
        let inside = dir.join(&fsdir);
        let is_itself = dir.ends_with(&fsdir) && !inside.is_dir();
        let records = if is_itself { &dir } else { &inside };
        if records.starts_with(mountpoint) || mountpoint.starts_with(records) {
            let why = "the mountpoint and it are inside one another (use another mountpoint)";
            return Err(Error::new(Kind::Invalid, format!("cannot attach {}: {why}", given.display())));
        }
        // A mapping that is given twice counts once.
        let mut tenants = self.map_tenant.clone();
        tenants.sort_unstable();
        tenants.dedup();
        Ok(Some(AttachLegacy { dir, fsdir, tenants }))
    }

    /// The store's settings. `attach` is left empty, since finding the attached directory needs the mountpoint.
    pub(in crate::cli) fn store_settings(&self) -> Result<StoreSettings> {
        Ok(StoreSettings {
            quota: self.quota.quota_for_disk_size(|| self.disk_size_or_nominal())?,
            policy: self.evict,
            evict: self.evict_options()?,
            order_interval: self.order_interval.unwrap_or(config::DEFAULT_ORDER_INTERVAL),
            durability: self.durability,
            checksum: self.checksum,
            keep_awake: !self.no_keep_awake,
            evicts: true,
            attach: None,
        })
    }

    /// The settings of the mount. If `root` makes the mount, other users may access it by default.
    pub(in crate::cli) fn mount_settings(&self, root: bool) -> MountSettings {
        MountSettings {
            tenant: self.tenant.clone(),
            allow_other: self.allow_other || (root && !self.no_allow_other),
            passthrough: self.passthrough,
            fence_wait: self.fence_wait,
            uid: self.uid,
            gid: self.gid,
            file_mode: self.file_mode,
            dir_mode: self.dir_mode,
            kernel_options: self.kernel_options.clone(),
        }
    }
}
