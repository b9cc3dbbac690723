//! The internal options and environment variables that a supervisor gives a daemon. Others read the options in /proc.

use std::time::Duration;

use crate::os::other_process::command_line;

/// The option that describes the FUSE connection which the daemon gets on stdin.
pub(crate) const INHERITED_CONNECTION_OPTION: &str = "--handed=";
/// The option that passes the FUSE connection to a stand-in store's daemon, and tells that daemon from the real store's.
pub(crate) const TEMPORARY_DAEMON_OPTION: &str = "--interim=";
/// The option that makes the program only check whether it could serve the mount, and then exit.
pub(crate) const TRIAL_RUN_OPTION: &str = "--trial";
/// Tells a daemon that its supervisor runs in the foreground, so that both log to stderr.
pub(crate) const KEEP_STDERR_OPTION: &str = "--keep-stderr";
/// The variable in which a supervisor tells its daemon whether to apply the tenants file: `true` or `false`.
pub(crate) const APPLIES_TENANTS_VARIABLE: &str = "FENCEFS_APPLY_TENANTS";
/// The variable that tells a daemon to open its store first, and only then to ask the supervisor for the FUSE connection.
/// It is `true` if the daemon continues a mount of that store, and else `false`.
pub(crate) const OPEN_BEFORE_CONNECTION_VARIABLE: &str = "FENCEFS_WAIT_FOR_TURN";
/// Tells a daemon to serve a stand-in store. The value is the seconds until the drive is retried, a space and the cause.
pub(crate) const DRIVE_OUTAGE_VARIABLE: &str = "FENCEFS_OUTAGE";
/// The directory of the mount command, from which a daemon resolves relative paths in the settings for etcd.
pub(crate) const START_DIRECTORY_VARIABLE: &str = "FENCEFS_STARTED_IN";

/// The start of an outage's error text if the drive works, but every daemon for the store fails to start.
pub(crate) const START_FAILURE_CAUSE_PREFIX: &str = "the daemon does not start: ";
/// The start of an outage's error text if the drive works, but some of the store's files are gone.
pub(crate) const DAMAGED_STORE_CAUSE_PREFIX: &str = "the store is damaged: ";

/// Why the store's drive cannot be used, so that the mount must serve an in-memory stand-in store.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct DriveOutage {
    pub(crate) cause: String,
    /// How long the drive stays unused, even if it passes its checks.
    pub(crate) pause: Duration,
}

impl DriveOutage {
    /// Encodes the outage as the value of the environment variable [`DRIVE_OUTAGE_VARIABLE`].
    pub(crate) fn to_environment_value(&self) -> String {
        format!("{} {}", self.pause.as_secs(), self.cause)
    }

    /// The outage that the supervisor has passed to this process in [`DRIVE_OUTAGE_VARIABLE`], if any.
    pub(crate) fn of_environment() -> Option<DriveOutage> {
        let text = std::env::var(DRIVE_OUTAGE_VARIABLE).ok()?;
        let (seconds, cause) = text.split_once(' ')?;
        Some(DriveOutage {
            cause: cause.to_owned(),
            pause: Duration::from_secs(seconds.parse::<u32>().ok()?.into()),
        })
    }
}

/// Reads an environment variable that is `true` or `false`. Returns `None` if it is unset or has another value.
pub(crate) fn read_bool_variable(variable: &str) -> Option<bool> {
    std::env::var(variable).ok()?.parse().ok()
}

/// Finds the word that begins with `prefix`, such as `--tenant=`, on a daemon's command line, and returns the rest of it.
pub(crate) fn command_line_option_of(pid: u32, prefix: &str) -> Option<String> {
    command_line(pid).iter().find_map(|word| word.to_str()?.strip_prefix(prefix).map(str::to_owned))
}
