//! What `bench` and `doctor` say of a debug build, such as the one that `scripts/quickstart` makes.

use crate::control::status::Status;

pub(in crate::cli) const DEBUG_BUILD_ADVICE: &str =
    "run cargo build --release --locked, and use target/release/fencefs";

/// A warning if the daemon or this command is a debug build. They can be different programs.
pub(in crate::cli) fn warning(daemon: Option<&Status>) -> Option<String> {
    let is_daemon = daemon.is_some_and(|status| status.debug_build);
    describe_debug_builds(is_daemon, cfg!(debug_assertions))
}

fn describe_debug_builds(is_daemon: bool, is_command: bool) -> Option<String> {
    let subject = match (is_daemon, is_command) {
        (true, _) => "the daemon",
        (false, true) => "this command",
        (false, false) => return None,
    };
    Some(format!("{subject} is a debug build, which is too slow for measurements and for production"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_two_release_builds_get_no_warning() {
        assert_eq!(describe_debug_builds(false, false), None);
        assert!(describe_debug_builds(true, false).unwrap().starts_with("the daemon is"));
        assert!(describe_debug_builds(false, true).unwrap().starts_with("this command is"));
    }
}
