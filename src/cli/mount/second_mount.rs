//! Refuses a second mount of a store, before a stand-in could serve it.

use std::time::Duration;

use crate::channels::{claim, lock_file};
use crate::cli::shared::closing;
use crate::cli::shared::patience::{Task, ask};
use crate::error::{Error, Kind, Result};
use crate::os::mountinfo::{self, MountEntry};
use crate::supervision::place::MountPaths;

/// How long another mount of the store may take to show that it is alive.
const LOOK_WAIT: Duration = Duration::from_secs(2);

/// Fails if another mount's supervisor claims the store, even while that mount changes its daemon.
pub(super) fn refuse_claimed(place: &MountPaths) -> Result<()> {
    let own = mountinfo::fencefs_at(&place.mountpoint)?.map(|mount| mount.device);
    match claim::holders(&place.store).find(|(_, mount)| Some(mount.device) != own) {
        Some((supervisor, mount)) => Err(refusal(place, Some(supervisor), &mount)),
        None => Ok(()),
    }
}

/// Like [`refuse_claimed`], but also fails if the store is locked and has a live mount, which may be unsupervised.
pub(super) fn refuse(place: &MountPaths) -> Result<()> {
    if lock_file::is_free(&place.store)? == Some(false) {
        let answers =
            |mount: &MountEntry| matches!(ask::<()>(Task::Look, &mount.mountpoint, LOOK_WAIT), Ok(Ok(())));
        let mounts = mountinfo::read()?;
        let is_visible = |mount: &MountEntry| mountinfo::topmost(&mounts, &mount.mountpoint) == Some(mount);
        if let Some(mount) = mounts.iter().find(|it| it.is_of(&place.store) && is_visible(it) && answers(it))
        {
            return Err(refusal(place, lock_file::last_holder(&place.store), mount));
        }
    }
    refuse_claimed(place)
}

fn refusal(place: &MountPaths, holder: Option<u32>, mount: &MountEntry) -> Error {
    let holder = holder.map_or("another process".to_owned(), |pid| format!("pid {pid}"));
    let locked = format!("cannot open store {}: held by {holder} (unmount it first)", place.store.display());
    closing::mounted_at(&Error::new(Kind::Locked, locked), mount)
}
