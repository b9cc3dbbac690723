//! `--serve-without-drive`: a daemon whose drive is missing or dead serves a stand-in store in memory.
//!
//! That daemon checks the drive, and asks its supervisor for a hand-over once it works. The next daemon opens the real store, and
//! makes the stand-in's directories there, so that bind mounts and working directories go on.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use super::args::MountArgs;
use super::drive::{self, MISSING_BYTES};
use crate::channels::signals;
use crate::channels::stand_in::StandInDir;
use crate::cli::shared::mountpoint;
use crate::config::{Coordinator, DiskAmount, Quota, StoreSettings};
use crate::control::removals::Removals;
use crate::error::{Error, Kind, Result};
use crate::store::{MissingDrive, MountSizes, Store, StoreRoot};
use crate::supervision::supervised;
use crate::sync::spawn;

/// The sizes of a stand-in. Its tmpfs is what limits it.
pub(super) const SIZES: MountSizes = MountSizes {
    size: DiskAmount::Bytes(MISSING_BYTES),
    kept_quota: None,
    min_free: DiskAmount::Bytes(0),
    min_free_inodes_percent: 0,
};

/// The time between two checks of a missing drive.
const CHECK_PAUSE: Duration = Duration::from_secs(2);
/// The time between two attempts to use a drive that passes the check, if its store does not open.
const RETRY_PAUSE: Duration = Duration::from_secs(60);

/// The stand-in that this daemon serves.
pub(super) struct StandIn {
    /// The supervisor looks for this descriptor, and the store's path leads through it.
    _dir: StandInDir,
    drive: PathBuf,
    first_pause: Duration,
}

/// Opens the store of a daemon with `open_real`, or else a stand-in for the optional `drive`. `earlier` is the stand-in of the daemon before.
pub(super) fn open_store(
    args: &MountArgs,
    drive: Option<PathBuf>,
    earlier: Option<StandInDir>,
    open_real: impl FnOnce() -> Result<Arc<Removals>>,
) -> Result<(Arc<Removals>, Option<StandIn>)> {
    let (drive, cause, first_pause) = match (drive, args.drive_fault()) {
        (Some(drive), Some(fault)) => (drive, fault.to_owned(), CHECK_PAUSE),
        (drive, _) => match (open_real(), drive) {
            (Ok(removals), _) => {
                if let Some(Err(e)) = earlier.map(|dir| take_over(removals.store(), &dir)) {
                    log::warn!("the directories that were made while the drive was missing are lost: {e}");
                }
                return Ok((removals, None));
            }
            // Whatever is wrong with a drive that has come back, the mount must not end for it.
            (Err(e), Some(drive)) if earlier.is_some() || is_dead(&e) => (drive, e.to_string(), RETRY_PAUSE),
            (Err(e), _) => return Err(e),
        },
    };
    log::error!("the mount serves without its drive, so it stores no values and refuses removals: {cause}");
    let dir = earlier.map_or_else(StandInDir::new, Ok)?;
    let removals = open(&dir, args.store_settings()?.keep_awake)?;
    removals.store().stand_in_for(MissingDrive::new(drive.display().to_string(), cause));
    Ok((removals, Some(StandIn { _dir: dir, drive, first_pause })))
}

/// The stand-in that the supervisor of this process keeps, if its last daemon had no drive.
pub(super) fn of_supervisor() -> Option<StandInDir> {
    StandInDir::of(std::os::unix::process::parent_id())
}

/// For a trial: whether the next daemon needs no store that works. Refuses to put a stand-in in the place of a store that works.
pub(super) fn needs_no_store(args: &MountArgs) -> Result<bool> {
    let Some(fault) = args.drive_fault() else {
        // A drive that has come back may be a new one.
        return Ok(args.optional_drive().is_some() && !mountpoint::is_store(&args.store));
    };
    if of_supervisor().is_some() {
        return Ok(true);
    }
    if StoreRoot::probe_disk(&args.store).is_ok() {
        return Err(Error::new(Kind::Invalid, fault.to_owned()));
    }
    // A new stand-in has only the declared tenants, and any other tenant's volumes would be lost.
    Ok(args.tenants.is_some())
}

/// Whether a store has failed to open because of its disk, and not for a mistake that the operator must hear of at once.
fn is_dead(e: &Error) -> bool {
    e.is_of_disk() && !e.is_full_disk() && e.kind() != Kind::Corrupt
}

fn open(dir: &StandInDir, keep_awake: bool) -> Result<Arc<Removals>> {
    let quota = Quota::new(Some(MISSING_BYTES), None, None, None)?;
    let settings = StoreSettings { quota, keep_awake, ..StoreSettings::default() };
    let root = StoreRoot::lock_unmounted(dir.path())?;
    Removals::open_without_keeper(root, &settings, &Coordinator::Local, &mut |_, _| {})
}

fn take_over(store: &Arc<Store>, dir: &StandInDir) -> Result<()> {
    log::warn!("the drive is back, and the mount uses the store {}", store.path().display());
    let stand_in = open(dir, false)?;
    store.take_over_directories(stand_in.store()).and(stand_in.close())
}

impl StandIn {
    /// Starts the thread that asks the supervisor for a new daemon once the drive of `store` works. Until then it tells `stand_in` why not.
    pub(super) fn await_drive(&self, store: &Path, stand_in: &Arc<Store>) -> Result<()> {
        let (supervisor, drive, store) = (supervised::supervisor()?, self.drive.clone(), store.to_owned());
        let (mut pause, stand_in) = (self.first_pause, Arc::downgrade(stand_in));
        spawn("fencefs-drive", move || {
            while !supervisor.has_ended(pause) {
                pause = CHECK_PAUSE;
                let Some(cause) = drive::fault(&drive, &store).map(|e| e.to_string()) else {
                    pause = RETRY_PAUSE;
                    let asked = supervisor.signal(signals::HAND_OVER);
                    asked.unwrap_or_else(|e| log::error!("cannot ask for a daemon that uses the drive: {e}"));
                    continue;
                };
                if stand_in
                    .upgrade()
                    .is_some_and(|it| it.missing_drive().is_some_and(|it| it.note_cause(&cause)))
                {
                    log::error!("the mount still serves without its drive: {cause}");
                }
            }
        })
    }
}
