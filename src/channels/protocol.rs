//! Refuses the processes of a mount that do not speak protocol 1, which is that of release 0.8.0.
//!
//! That release does not state its number. Its supervisor is the first that keeps [`memory::CONFIG_FILES_MEMFD`], and its
//! daemon is known by the version in its status.

use super::memory;
use crate::error::{Error, Kind, Result};

/// The major and the minor version of the first release that speaks the protocol.
const FIRST_RELEASE: (u32, u32) = (0, 8);

/// Fails if the supervisor with this pid has an older protocol.
pub(crate) fn check_supervisor(pid: u32) -> Result<()> {
    match memory::open_memfd_of_process(pid, memory::CONFIG_FILES_MEMFD) {
        Some(_) => Ok(()),
        None => Err(too_old("supervisor")),
    }
}

/// Fails if a daemon whose status has this `version` has an older protocol.
pub(crate) fn check_daemon(version: &str) -> Result<()> {
    let mut numbers = version.split('.').map(str::parse::<u32>);
    match (numbers.next(), numbers.next()) {
        (Some(Ok(major)), Some(Ok(minor))) if (major, minor) < FIRST_RELEASE => Err(too_old("daemon")),
        _ => Ok(()),
    }
}

fn too_old(process: &str) -> Error {
    let sentence = format!(
        "the mount's {process} is older than 0.8.0, and this version cannot work with it (restart the service, or unmount \
         and mount again; to keep the mount, first take it over with 0.8.0)"
    );
    Error::new(Kind::Unsupported, sentence)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::assert_refused;

    #[test]
    fn only_a_daemon_before_0_8_is_refused() {
        for older in ["0.1.0", "0.7.0", "0.7.12"] {
            assert_refused(check_daemon(older), "daemon is older than 0.8.0");
        }
        for other in ["0.8.0", "0.10.0", "1.0.0", "", "0.x", env!("CARGO_PKG_VERSION")] {
            assert!(check_daemon(other).is_ok(), "{other}");
        }
    }
}
