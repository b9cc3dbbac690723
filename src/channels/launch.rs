//! What a daemon's command line and environment say beyond its options. Other processes read the command line from /proc.

use crate::os::other_process::command_line;

/// Describes the FUSE connection that the daemon gets on stdin.
pub(crate) const HANDED: &str = "--handed=";
/// Asks the program only to say whether it could serve.
pub(crate) const TRIAL: &str = "--trial";
/// Tells a daemon that its supervisor runs in the foreground, so that both log to stderr.
pub(crate) const KEEP_STDERR: &str = "--keep-stderr";
/// The variable in which a supervisor tells its daemon whether to apply the tenants file: `true` or `false`.
pub(crate) const APPLIES_TENANTS: &str = "FENCEFS_APPLY_TENANTS";

/// The value of an option on a daemon's command line, where each is one word.
pub(crate) fn option_of(pid: u32, prefix: &str) -> Option<String> {
    command_line(pid).iter().find_map(|word| word.to_str()?.strip_prefix(prefix).map(str::to_owned))
}
