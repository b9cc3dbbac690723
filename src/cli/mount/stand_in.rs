//! Opens the stand-in, a small store in memory that serves while the real one cannot.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::drive::MISSING_BYTES;
use crate::channels::lock_file;
use crate::channels::stand_in::StandInDir;
use crate::config::{Coordinator, DiskAmount, Durability, Quota, StoreSettings};
use crate::control::removals::Removals;
use crate::error::Result;
use crate::store::{MissingDrive, MountSizes, Outline, Store, StoreRoot};

/// The sizes of a stand-in. Its tmpfs is what limits it.
pub(super) const SIZES: MountSizes = MountSizes {
    size: DiskAmount::Bytes(MISSING_BYTES),
    kept_quota: None,
    min_free: DiskAmount::Bytes(0),
    min_free_inodes_percent: 0,
};

const LOST: &str = "the directories and files that were made in the stand-in are lost";
/// How long the last daemon may take to close the stand-in.
const CLOSING_WAIT: Duration = Duration::from_secs(3);

/// An open stand-in.
pub(super) struct StandIn {
    pub(super) removals: Arc<Removals>,
    /// The supervisor looks for this descriptor, and the store's path leads through it.
    _dir: StandInDir,
}

/// The stand-in that the supervisor of this process keeps, if one has served since the store last did.
pub(super) fn of_supervisor() -> Option<StandInDir> {
    StandInDir::of(std::os::unix::process::parent_id())
}

impl StandIn {
    /// Opens the stand-in for a drive that cannot serve. A new one gets the `outline`.
    pub(super) fn for_drive(
        drive: &Path,
        cause: &str,
        outline: &Outline,
        keep_awake: bool,
    ) -> Result<StandIn> {
        log::error!(
            "the mount serves without its drive, so it stores no values and refuses removals: {cause}"
        );
        let (stand_in, is_new) = StandIn::open_earlier_or_new(keep_awake)?;
        let store = stand_in.removals.store();
        store.stand_in_for(MissingDrive::new(drive.display().to_string(), cause.to_owned()));
        if is_new && let Err(e) = store.copy_outline(outline) {
            log::error!("the stand-in lacks some of the store's tenants or directories: {e}");
        }
        Ok(stand_in)
    }

    /// Opens the stand-in for the store at `path`, which is being opened and has this `outline`.
    pub(super) fn while_opening(path: &Path, outline: &Outline, keep_awake: bool) -> Result<StandIn> {
        let (stand_in, _) = StandIn::open_earlier_or_new(keep_awake)?;
        let store = stand_in.removals.store();
        store.copy_outline(outline)?;
        store.stand_in_while_opening(path);
        log::warn!(
            "the store {} is still being opened, so gets miss and puts fail until then",
            path.display()
        );
        Ok(stand_in)
    }

    /// Also returns whether the stand-in is new. A daemon that is stuck on a drive keeps the earlier one locked.
    fn open_earlier_or_new(keep_awake: bool) -> Result<(StandIn, bool)> {
        match of_supervisor().map(|dir| StandIn::open(dir, keep_awake)) {
            Some(Ok(earlier)) => return Ok((earlier, false)),
            Some(Err(e)) => log::warn!("{LOST}: {e}"),
            None => {}
        }
        Ok((StandIn::open(StandInDir::new()?, keep_awake)?, true))
    }

    fn open(dir: StandInDir, keep_awake: bool) -> Result<StandIn> {
        let quota = Quota::new(Some(MISSING_BYTES), None, None, None)?;
        // This durability keeps changes off the event loops, since they may sync the list of superseded keys.
        let settings =
            StoreSettings { quota, keep_awake, durability: Durability::Fsync, ..StoreSettings::default() };
        let began = Instant::now();
        while lock_file::is_free(&dir.path())? == Some(false) && began.elapsed() < CLOSING_WAIT {
            std::thread::sleep(Duration::from_millis(10));
        }
        let root = StoreRoot::lock_unmounted(dir.path())?;
        let removals =
            Removals::open_without_keeper(root, &settings, &Coordinator::Local, &mut |_, _| {}, |_| Ok(()))?;
        Ok(StandIn { removals, _dir: dir })
    }
}

/// Gives the real store what programs have made in the stand-in `dir`, which began with `outline`.
pub(super) fn take_over(store: &Arc<Store>, dir: StandInDir, outline: &Outline) -> Result<()> {
    log::warn!("the store {} serves again in place of the stand-in", store.path().display());
    // Its files are outdated once the store serves, so it must never serve again.
    dir.retire()?;
    let stand_in = match StandIn::open(dir, false) {
        Ok(stand_in) => stand_in,
        Err(e) => {
            log::warn!("{LOST}: {e}");
            return store.replace_superseded(None);
        }
    };
    store.take_over_directories(stand_in.removals.store(), outline);
    let replaced = store.replace_superseded(Some(stand_in.removals.store()));
    if let Err(e) = stand_in.removals.close() {
        log::debug!("cannot close the stand-in: {e}");
    }
    replaced
}
