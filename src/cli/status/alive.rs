//! `fencefs status --alive`: a liveness probe that tells a daemon that opens a large store from one that is stuck.

use std::path::Path;
use std::time::Duration;

use crate::channels::lock_file::NoProgressTimeout;
use crate::cli::shared::patience::HelperProcessTask;
use crate::cli::shared::{control_client, mountpoint};
use crate::error::{Kind, Result};
use crate::os::mountinfo;

/// Succeeds if the daemon answers, or if its start or stop advances while the answer is awaited.
pub(super) fn probe(place: &Path) -> Result<()> {
    let mounts = mountinfo::read()?;
    let resolved = mountpoint::resolve(place)?;
    let mount =
        mounts.iter().rev().find(|mount| mount.is_fencefs() && resolved.starts_with(&mount.mountpoint));
    let mut limit = mount.map(|mount| NoProgressTimeout::new(&mount.source, Duration::ZERO));
    let mut has_advanced =
        || limit.as_mut().is_some_and(|limit| !limit.has_expired_without_progress(&mut |_, _| {}));
    match control_client::read_virtual_file_fixed_timeout(place, HelperProcessTask::Status) {
        Err(e) if e.kind() == Kind::NoAnswer && has_advanced() => Ok(()),
        answer => answer.map(drop),
    }
}
