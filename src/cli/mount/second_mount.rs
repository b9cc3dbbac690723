//! Refuses a second mount of a store early, since it would otherwise come up with a stand-in store.

use std::time::Duration;

use crate::channels::{claim, lock_file};
use crate::cli::shared::closing;
use crate::cli::shared::patience::{HelperProcessTask, run_task_in_helper_process};
use crate::error::{Error, Kind, Result};
use crate::os::mountinfo::{self, MountEntry};
use crate::supervision::place::MountPaths;

/// How long another mount of the store may take to show that it is alive.
const OTHER_MOUNT_PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Fails if another mount's supervisor uses the store, even while that mount is between two daemons.
pub(super) fn refuse_if_supervisor_claims_store(place: &MountPaths) -> Result<()> {
    // The claims come first, since this mount's own supervisor may attach it meanwhile.
    let claims: Vec<_> = claim::claiming_supervisors(&place.store).collect();
    let own = mountinfo::fencefs_at(&place.mountpoint)?.map(|mount| mount.device);
    match claims.into_iter().find(|(_, mount)| Some(mount.device) != own) {
        Some((supervisor, mount)) => Err(second_mount_error(place, Some(supervisor), &mount)),
        None => Ok(()),
    }
}

/// Fails if the store has another live mount, with or without a supervisor.
pub(super) fn refuse_if_store_mounted_elsewhere(place: &MountPaths) -> Result<()> {
    if lock_file::is_store_unlocked(&place.store)? == Some(false) {
        let answers = |mount: &MountEntry| {
            matches!(
                run_task_in_helper_process::<()>(
                    HelperProcessTask::Look,
                    &mount.mountpoint,
                    OTHER_MOUNT_PROBE_TIMEOUT
                ),
                Ok(Ok(()))
            )
        };
        let mounts = mountinfo::read()?;
        let is_visible = |mount: &MountEntry| mountinfo::topmost(&mounts, &mount.mountpoint) == Some(mount);
        if let Some(mount) =
            mounts.iter().find(|it| it.is_mount_of_store(&place.store) && is_visible(it) && answers(it))
        {
            return Err(second_mount_error(place, lock_file::last_lock_holder_pid(&place.store), mount));
        }
    }
    refuse_if_supervisor_claims_store(place)
}

fn second_mount_error(place: &MountPaths, holder: Option<u32>, mount: &MountEntry) -> Error {
    let holder = holder.map_or("another process".to_owned(), |pid| format!("pid {pid}"));
    let locked = format!("cannot open store {}: held by {holder} (unmount it first)", place.store.display());
    closing::add_mountpoint_to_error(&Error::new(Kind::Locked, locked), mount)
}
