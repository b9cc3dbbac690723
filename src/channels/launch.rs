//! What a daemon's command line and environment say beyond its options. Other processes read the command line from /proc.

use std::time::Duration;

use crate::os::other_process::command_line;

/// Describes the FUSE connection that the daemon gets on stdin.
pub(crate) const HANDED: &str = "--handed=";
/// The same for an interim daemon. Other processes look for [`HANDED`], and so never take it for the store's daemon.
pub(crate) const INTERIM: &str = "--interim=";
/// Asks the program only to say whether it could serve.
pub(crate) const TRIAL: &str = "--trial";
/// Tells a daemon that its supervisor runs in the foreground, so that both log to stderr.
pub(crate) const KEEP_STDERR: &str = "--keep-stderr";
/// The variable in which a supervisor tells its daemon whether to apply the tenants file: `true` or `false`.
pub(crate) const APPLIES_TENANTS: &str = "FENCEFS_APPLY_TENANTS";
/// The variable that tells a daemon to open its store first, and then to ask for the connection. It is `true` if the daemon
/// continues a mount of that store, and else `false`.
pub(crate) const WAITS_FOR_TURN: &str = "FENCEFS_WAIT_FOR_TURN";
/// The variable that tells a daemon to serve a stand-in. It has the seconds until the drive is tried again, a space and the cause.
pub(crate) const OUTAGE: &str = "FENCEFS_OUTAGE";

/// How the cause of an outage begins if no daemon of the store starts.
pub(crate) const NO_DAEMON: &str = "the daemon does not start: ";
/// How it begins if the drive works, but a part of the store is gone. Every other cause lies in the drive.
pub(crate) const DAMAGED_STORE: &str = "the store is damaged: ";

/// Why a drive cannot serve.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Outage {
    pub(crate) cause: String,
    /// How long the drive stays unused, even if it passes its checks.
    pub(crate) pause: Duration,
}

impl Outage {
    /// The value of [`OUTAGE`].
    pub(crate) fn to_variable(&self) -> String {
        format!("{} {}", self.pause.as_secs(), self.cause)
    }

    /// What the supervisor has told this process.
    pub(crate) fn of_environment() -> Option<Outage> {
        let text = std::env::var(OUTAGE).ok()?;
        let (seconds, cause) = text.split_once(' ')?;
        Some(Outage {
            cause: cause.to_owned(),
            pause: Duration::from_secs(seconds.parse::<u32>().ok()?.into()),
        })
    }
}

/// The value of a variable that is `true` or `false`.
pub(crate) fn flag(variable: &str) -> Option<bool> {
    std::env::var(variable).ok()?.parse().ok()
}

/// The value of an option on a daemon's command line, where each is one word.
pub(crate) fn option_of(pid: u32, prefix: &str) -> Option<String> {
    command_line(pid).iter().find_map(|word| word.to_str()?.strip_prefix(prefix).map(str::to_owned))
}
