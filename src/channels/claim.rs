//! A supervisor's claim, which shows others that its store is in use even between two daemons, when the lock is free.
//!
//! The claim is a memfd with the mount's FUSE connection number, and the store's path in a second line. The number alone is
//! not enough, since another mount can get it while the supervisor still closes its store. The claim ends with its
//! supervisor, and keeps no drive busy.

use std::fs::File;
use std::path::Path;

use super::memory;
use crate::error::Result;
use crate::os::mountinfo::{self, MountEntry};
use crate::os::other_process::{self, is_same_file};

const CLAIM_MEMFD_NAME: &str = "fencefs-claim";

/// Shows other processes that the store of this FUSE connection is in use, for as long as the returned file stays open.
pub(crate) fn advertise_store_in_use(connection: u32, store: &Path) -> Result<File> {
    memory::create_memfd(CLAIM_MEMFD_NAME, claim_text(connection, store).as_bytes())
}

/// The pid and the mount of each supervisor that claims `store`. They may be in other mount namespaces.
pub(crate) fn claiming_supervisors(store: &Path) -> impl Iterator<Item = (u32, MountEntry)> {
    let claims = other_process::pids().filter_map(|pid| Some((pid, mount_of_claiming_supervisor(pid)?)));
    claims.filter(move |(pid, mount)| {
        let claimed = Path::new(&format!("/proc/{pid}/root"))
            .join(mount.source.strip_prefix("/").unwrap_or(&mount.source));
        store.exists() && is_same_file(claimed, store)
    })
}

fn mount_of_claiming_supervisor(pid: u32) -> Option<MountEntry> {
    // Recognize a supervisor: it runs as root, and its program name or first argument contains `mount`.
    let is_roots = rustix::fs::stat(format!("/proc/{pid}")).is_ok_and(|it| it.st_uid == 0);
    let is_mount =
        || other_process::command_line(pid).iter().take(2).any(|it| it.to_string_lossy().contains("mount"));
    if !is_roots || !is_mount() {
        return None;
    }
    let claim = std::io::read_to_string(memory::open_memfd_of_process(pid, CLAIM_MEMFD_NAME)?).ok()?;
    let mounts = mountinfo::parse(&std::fs::read(format!("/proc/{pid}/mountinfo")).ok()?);
    mounts.into_iter().find(|mount| mount.is_fencefs() && is_claimed(&claim, mount.device.1, &mount.source))
}

/// Whether a claim is for this mount. That of 0.8.0 has no path.
fn is_claimed(claim: &str, connection: u32, store: &Path) -> bool {
    claim == connection.to_string() || claim == claim_text(connection, store)
}

fn claim_text(connection: u32, store: &Path) -> String {
    format!("{connection}\n{}", store.display())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_claim_is_not_for_another_store_that_has_got_its_connection_number() {
        let claim = claim_text(52, Path::new("/a"));
        assert!(is_claimed(&claim, 52, Path::new("/a")));
        assert!(!is_claimed(&claim, 52, Path::new("/b")));
        assert!(is_claimed("52", 52, Path::new("/b")));
    }
}
