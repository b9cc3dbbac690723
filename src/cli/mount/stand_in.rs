//! Opens the stand-in, a small store in memory that serves while the real one cannot.

use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::drive::MISSING_DRIVE_NOMINAL_BYTES;
use crate::channels::lock_file;
use crate::channels::stand_in::StandInDir;
use crate::config::{BytesOrDiskPercent, Coordinator, Durability, EtcdSettings, Quota, StoreSettings};
use crate::control::removals::Removals;
use crate::error::Result;
use crate::ledger::{EtcdLedger, Ledger};
use crate::store::service::stand_in::absent::AbsentNames;
use crate::store::{MissingDrive, MountSizeSettings, Outline, StandInCause, Store, StoreRoot};
use crate::sync::spawn;

/// The nominal quota of the in-memory stand-in store, which is never reached. Its tmpfs is the real limit.
pub(super) const STAND_IN_STORE_SIZE_SETTINGS: MountSizeSettings = MountSizeSettings {
    size: BytesOrDiskPercent::Bytes(MISSING_DRIVE_NOMINAL_BYTES),
    kept_quota: None,
    min_free: BytesOrDiskPercent::Bytes(0),
    min_free_inodes_percent: 0,
};

const CONTENTS_LOST_MESSAGE: &str = "the directories and files that were made in the stand-in are lost";
/// How long to wait for the previous daemon to close and unlock the stand-in store.
const PREVIOUS_DAEMON_CLOSE_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) struct StandIn {
    pub(super) removals: Arc<Removals>,
    /// The stand-in store, until closed. The mutex is held during a fleet's removal, which no other daemon could finish.
    open_store: Arc<Mutex<Weak<Store>>>,
    /// Kept open, since the supervisor looks for this descriptor, and the store's path leads through it.
    _dir: StandInDir,
}

/// The stand-in store's directory that this process's supervisor keeps, if one has served since the real store last did.
pub(super) fn stand_in_dir_of_supervisor() -> Option<StandInDir> {
    StandInDir::of_process(std::os::unix::process::parent_id())
}

impl StandIn {
    /// Opens the stand-in store for a drive that cannot serve. A new one gets the tenants and directories of `outline`.
    pub(super) fn open_for_drive_outage(
        drive: &Path,
        cause: StandInCause,
        why: &str,
        outline: &Arc<Outline>,
        keep_awake: bool,
    ) -> Result<StandIn> {
        log::error!(
            "the mount serves {}, so it stores no values and refuses removals: {why}",
            cause.message_phrase()
        );
        let (stand_in, is_new) = StandIn::open_earlier_or_new(keep_awake)?;
        let store = stand_in.removals.store();
        store.disk.mark_as_stand_in_for_drive(MissingDrive::new(
            drive.display().to_string(),
            cause,
            why.to_owned(),
            !outline.is_empty(),
        ));
        store.stand_in.learn_pins(outline);
        if let Err(e) = store.stand_in.create_dirs_from_outline_once(outline, is_new) {
            log::error!("the stand-in lacks some of the store's tenants or directories: {e}");
        }
        Ok(stand_in)
    }

    /// Opens a stand-in store while the store at `path` is being opened. Also returns `known` with the tenants now on disk.
    pub(super) fn open_while_store_opens(
        path: &Path,
        known: &Outline,
        has_attached: bool,
        is_in_fleet: bool,
        keep_awake: bool,
    ) -> Result<(StandIn, Outline)> {
        let (stand_in, is_new) = StandIn::open_earlier_or_new(keep_awake)?;
        let store = stand_in.removals.store();
        let ledger = StoreRoot::read_applied_and_accepted_removals(path)?;
        let updated = known.updated_from_tenants_on_disk(path)?;
        // A fleet's host learns only from its coordinator which values were removed while it was away.
        // A drive that returns to an earlier stand-in may have forgotten its last deletions.
        let has_current_values = updated.is_some() && !is_in_fleet && is_new;
        store.stand_in.become_stand_in_for_opening_store(path, &ledger, has_attached, has_current_values)?;
        let outline = match updated {
            // Create only the tenants. The stand-in store reads each directory from the real store at its first use.
            Some(mut outline) => {
                outline.note_removals(ledger.removed.generations_by_scope());
                outline.merge_minimum_epochs(&ledger.baseline);
                outline.track_removals_since(known);
                store.stand_in.create_tenants_from_outline(&outline, is_new)?;
                outline
            }
            None => {
                store.stand_in.create_dirs_from_outline_once(known, is_new)?;
                known.clone()
            }
        };
        log::warn!(
            "the store {} is still being opened, so gets miss and puts fail until then",
            path.display()
        );
        Ok((stand_in, outline))
    }

    /// Starts a thread that applies the fleet's removals to the stand-in store. No removal waits for that store.
    pub(super) fn spawn_fleet_removal_follower(&self, settings: &EtcdSettings) -> Result<()> {
        let ledger = EtcdLedger::new(settings)?;
        let open_store = Arc::clone(&self.open_store);
        spawn("fencefs-observe", move || {
            let mut known = None;
            loop {
                let news = ledger.read_removals_if_changed(known.as_ref());
                let heard = known.as_ref().map(|known| known.highest_generation()).unwrap_or_default();
                let open = open_store.lock();
                let Some(stand_in) = open.upgrade() else { return };
                match news {
                    Ok(Some(fleet)) => {
                        match stand_in.stand_in.apply_unseen_removals(&fleet.removed, &fleet.baseline, heard)
                        {
                            Ok(()) => known = Some(fleet),
                            Err(e) => log::error!("cannot carry out a removal in the stand-in: {e}"),
                        }
                    }
                    Ok(None) => {}
                    Err(e) => log::debug!("the stand-in cannot ask for its fleet's removals: {e}"),
                }
                drop((stand_in, open));
                std::thread::sleep(ledger.poll_every().unwrap_or_default());
            }
        })
    }

    /// Closes the stand-in store, once a removal that is under way in it has ended.
    pub(super) fn close(&self) -> Result<()> {
        *self.open_store.lock() = Weak::new();
        self.removals.close()
    }

    /// Opens the earlier stand-in store, or a new one if there is none or it fails to open. The flag is true for a new one.
    fn open_earlier_or_new(keep_awake: bool) -> Result<(StandIn, bool)> {
        match stand_in_dir_of_supervisor().map(|dir| StandIn::open(dir, keep_awake)) {
            Some(Ok(earlier)) => return Ok((earlier, false)),
            Some(Err(e)) => log::warn!("{CONTENTS_LOST_MESSAGE}: {e}"),
            None => {}
        }
        Ok((StandIn::open(StandInDir::new()?, keep_awake)?, true))
    }

    fn open(dir: StandInDir, keep_awake: bool) -> Result<StandIn> {
        let quota = Quota::new(Some(MISSING_DRIVE_NOMINAL_BYTES), None, None, None)?;
        // `Fsync` moves changes off the event loops. They may block while syncing the real store's list of replaced keys.
        let settings =
            StoreSettings { quota, keep_awake, durability: Durability::Fsync, ..StoreSettings::default() };
        let began = Instant::now();
        while lock_file::is_store_unlocked(&dir.path())? == Some(false)
            && began.elapsed() < PREVIOUS_DAEMON_CLOSE_TIMEOUT
        {
            std::thread::sleep(Duration::from_millis(10));
        }
        let root = StoreRoot::lock_stand_in_store(dir.path())?;
        let absent = AbsentNames::read(dir.absent_names_path())?;
        let removals = Removals::open_without_store_background_thread(
            root,
            &settings,
            &Coordinator::Local,
            &mut |_, _| {},
            |_, _| Ok(()),
        )?;
        removals.store().stand_in.continue_absent_names(absent);
        let open_store = Arc::new(Mutex::new(Arc::downgrade(removals.store())));
        Ok(StandIn { removals, open_store, _dir: dir })
    }
}

/// Evicts from the store what programs were told is absent while it did not serve. `last` is the last store's outline.
pub(super) fn drop_absent_values(store: &Store, last: &Outline) -> Result<()> {
    let names = match stand_in_dir_of_supervisor() {
        Some(dir) => AbsentNames::read(dir.absent_names_path())?,
        None => AbsentNames::default(),
    };
    store.stand_in.drop_absent_values(&names, last)
}

/// Copies to the real store what programs have made in the stand-in store `dir` since that was built from `outline`.
pub(super) fn carry_contents_over_to_store(
    store: &Arc<Store>,
    dir: StandInDir,
    outline: &Outline,
) -> Result<()> {
    log::warn!("the store {} serves again in place of the stand-in", store.path().display());
    // The stand-in store's files are outdated once the real store serves, so it must never serve again.
    dir.rename_as_retired()?;
    let keep_awake = false;
    let stand_in = match StandIn::open(dir, keep_awake) {
        Ok(stand_in) => stand_in,
        Err(e) => {
            log::warn!("{CONTENTS_LOST_MESSAGE}: {e}");
            return store.stand_in.take_over_from_stand_in_store(None, outline);
        }
    };
    let carried =
        store.stand_in.take_over_from_stand_in_store(Some(&stand_in.removals.store().stand_in), outline);
    if let Err(e) = stand_in.close() {
        log::debug!("cannot close the stand-in: {e}");
    }
    carried
}
