//! A daemon's start: it opens the store or a stand-in store, and gets the FUSE connection from its supervisor.

use std::sync::Arc;
use std::time::Duration;

use crate::channels::launch::{self, DriveOutage};
use crate::channels::lock_file::ProgressXattrWriter;
use crate::channels::memory::ENDED_RECORDS_MEMFD;
use crate::cli::mount::args::MountArgs;
use crate::cli::mount::drive_check::Drive;
use crate::cli::mount::drive_watch::{self, WatchedStore};
use crate::cli::mount::outline_file::OutlineFile;
use crate::cli::mount::reporter::LifecycleReporter;
use crate::cli::mount::second_mount;
use crate::cli::mount::stand_in::{self, StandIn};
use crate::cli::shared::{closing, mountpoint};
use crate::config::{Coordinator, StoreSettings};
use crate::control::removals::Removals;
use crate::error::{Error, Kind, Result};
use crate::fuse::{MissingDirectoryCreator, Takeover};
use crate::os::mountinfo::MountEntry;
use crate::store::base::disk::ended::EndedRecords;
use crate::store::service::stand_in::StandInTransfer;
use crate::store::{NodeId, Outline, ROOT, StandInCause, Store, StoreRoot};
use crate::supervision::place::MountPaths;
use crate::supervision::serving::{
    DRIVE_RETRY_PAUSE, DaemonStartReason, StandInConditions, StoreOrStandIn, StoreUnavailableCause,
    choose_store_or_stand_in,
};
use crate::supervision::setup::MountProgressListener;
use crate::supervision::supervised;

/// The state of a daemon's start, from resolving its paths until it has opened the store or a stand-in store.
pub(super) struct DaemonStartup<'a> {
    args: &'a MountArgs,
    reporter: &'a Arc<LifecycleReporter>,
    pub(super) place: MountPaths,
    /// The FUSE connection from the supervisor. It is `None` while a daemon opens its store before asking for it.
    pub(super) takeover: Option<Takeover>,
    pub(super) awaits_connection: bool,
    /// Whether the store has served this mount before. False after a drive outage, which counts as a new mount.
    pub(super) continues_mount: bool,
    situation: StandInConditions,
    drive: Option<Drive>,
    /// The supervisor's outline of tenants and directories, if the mount may use a stand-in store.
    pub(super) outline: Option<Arc<OutlineFile>>,
    watched: Option<WatchedStore>,
}

/// The store that a daemon serves: the real one, or an in-memory stand-in store.
pub(super) enum ServedStore {
    Store(Arc<Removals>),
    /// A stand-in store that serves only while another daemon opens the real one.
    Interim(StandIn),
    /// The stand-in store for a drive that cannot serve, that drive, and the least time until it is tried again.
    WithoutDrive(StandIn, Drive, Duration),
}

impl ServedStore {
    pub(super) fn removals(&self) -> &Arc<Removals> {
        match self {
            ServedStore::Store(removals) => removals,
            ServedStore::Interim(stand_in) | ServedStore::WithoutDrive(stand_in, ..) => &stand_in.removals,
        }
    }

    pub(super) fn close(&self) -> Result<()> {
        match self {
            ServedStore::Store(removals) => removals.close(),
            ServedStore::Interim(stand_in) | ServedStore::WithoutDrive(stand_in, ..) => stand_in.close(),
        }
    }

    pub(super) fn is_stand_in(&self) -> bool {
        !matches!(self, ServedStore::Store(_))
    }
}

impl<'a> DaemonStartup<'a> {
    /// Resolves the paths and checks the drive. Call it before the daemon changes its directory.
    pub(super) fn new(
        args: &'a MountArgs,
        reporter: &'a Arc<LifecycleReporter>,
    ) -> Result<DaemonStartup<'a>> {
        if args.drive_fault().is_some() {
            reporter.stop_progress_in_lock_file();
        }
        let turn =
            args.handed.as_ref().and(launch::read_bool_variable(launch::OPEN_BEFORE_CONNECTION_VARIABLE));
        let take = |handed| reporter.with_progress(|| supervised::take_connection(handed, &args.mountpoint));
        let takeover =
            args.connection_from_supervisor().filter(|_| turn.is_none()).cloned().map(take).transpose()?;
        let place = match args.connection_from_supervisor() {
            // The supervisor has already checked and resolved both paths.
            Some(_) => {
                MountPaths { store: args.store.clone(), mountpoint: args.mountpoint.clone(), replaced: None }
            }
            None => mountpoint::prepare(&args.store, &args.mountpoint)?,
        };
        let follows_stand_in =
            args.connection_from_supervisor().is_some() && stand_in::stand_in_dir_of_supervisor().is_some();
        let continues_mount =
            turn.unwrap_or(takeover.as_ref().is_some_and(Takeover::continues_mount) && !follows_stand_in);
        let was_served =
            args.connection_from_supervisor().is_some_and(|connection| connection.had_earlier_daemon());
        let is_requested =
            continues_mount && launch::read_bool_variable(launch::APPLIES_TENANTS_VARIABLE) == Some(true);
        let situation = args.stand_in_store_conditions(DaemonStartReason::from_served_and_requested_flags(
            was_served || follows_stand_in,
            is_requested,
        ));
        let drive = args.drive_to_check();
        let may_have_stand_in = args.connection_from_supervisor().is_some() && situation.allows_stand_in();
        let outline = may_have_stand_in.then(OutlineFile::of_supervisor).flatten();
        let awaits_connection = turn.is_some();
        Ok(DaemonStartup {
            args,
            reporter,
            place,
            takeover,
            awaits_connection,
            continues_mount,
            situation,
            drive,
            outline,
            watched: None,
        })
    }

    /// Opens the store, or a stand-in store if it cannot serve. Afterwards the daemon has the supervisor's FUSE connection.
    pub(super) fn open_real_or_stand_in_store(
        &mut self,
        settings: &StoreSettings,
        coordinator: &Coordinator,
    ) -> Result<ServedStore> {
        if self.args.interim.is_some() {
            let is_in_fleet = matches!(coordinator, Coordinator::Etcd(_));
            return self.open_temporary_stand_in_store(is_in_fleet, settings.keep_awake);
        }
        let (obstacle, cause, error, pause) = match self.args.drive_fault() {
            Some(fault) => {
                let pause = DriveOutage::of_environment().map_or(Duration::ZERO, |outage| outage.pause);
                (
                    StoreUnavailableCause::Drive,
                    cause_of_outage(&fault.cause),
                    Error::new(Kind::Invalid, fault.cause.clone()),
                    pause,
                )
            }
            None => match self.open_store(settings, coordinator) {
                Ok(removals) => return Ok(ServedStore::Store(removals)),
                Err(e) => (classify_open_error(&e), StandInCause::of_error(&e), e, DRIVE_RETRY_PAUSE),
            },
        };
        let (StoreOrStandIn::StandIn, Some(drive)) =
            (choose_store_or_stand_in(self.situation, obstacle), self.drive.clone())
        else {
            return Err(error);
        };
        self.watched = None;
        self.reporter.stop_progress_in_lock_file();
        self.wait_for_fuse_connection()?;
        let stand_in = StandIn::open_for_drive_outage(
            &drive.path,
            cause,
            &error.to_string(),
            &self.previous_store_outline(),
            settings.keep_awake,
        )?;
        self.recreate_missing_dirs_on_use();
        Ok(ServedStore::WithoutDrive(stand_in, drive, pause))
    }

    fn open_temporary_stand_in_store(&mut self, is_in_fleet: bool, keep_awake: bool) -> Result<ServedStore> {
        let known = Some(self.previous_store_outline()).filter(|outline| !outline.is_empty());
        let known = known.unwrap_or_else(|| Arc::new(Outline::read_saved_in_store(&self.place.store)));
        let has_attached = !self.args.attach_legacy.is_empty();
        let (stand_in, outline) = StandIn::open_while_store_opens(
            &self.place.store,
            &known,
            has_attached,
            is_in_fleet,
            keep_awake,
        )?;
        if let Some(file) = &self.outline {
            file.write(outline);
        }
        self.recreate_missing_dirs_on_use();
        Ok(ServedStore::Interim(stand_in))
    }

    fn open_store(&mut self, settings: &StoreSettings, coordinator: &Coordinator) -> Result<Arc<Removals>> {
        let reporter = self.reporter;
        if let (Some(drive), Some(outline), Some(supervisor)) = (&self.drive, &self.outline, &reporter.parent)
        {
            self.watched = Some(drive_watch::watch_for_outage(
                drive.clone(),
                Arc::clone(outline),
                Arc::clone(supervisor),
            )?);
        }
        let tell = |phase: &str, count| reporter.progress(phase, count);
        // Write the progress to the lock file too, for the status of the daemon that serves a stand-in store meanwhile.
        let mut note = self.awaits_connection.then(|| ProgressXattrWriter::new(&self.place.store));
        let mut tell_all = |phase: &str, count| {
            tell(phase, count);
            if let Some(note) = &mut note {
                // Leave out the phase's details in brackets. The log has them.
                note.set(phase.split(" (").next().unwrap_or(phase), count);
            }
        };
        reporter.with_progress(|| {
            // A store that is locked, yet mounted nowhere, is being closed by its last daemon.
            let is_in_the_way =
                |m: &MountEntry| self.args.handed.is_none() && !self.place.is_mount_to_replace(m);
            let store = &self.place.store;
            let mut root = closing::retry_while_closing_with_progress(store, is_in_the_way, tell, || {
                StoreRoot::lock(store)
            })?;
            if !self.continues_mount {
                second_mount::refuse_if_supervisor_claims_store(&self.place)?;
            }
            let ended = self.watched.as_ref().and_then(|_| supervised::supervisor_memfd(ENDED_RECORDS_MEMFD));
            root.ended = ended.map(EndedRecords::new).transpose()?.map(Arc::new);
            root.inherit_epochs_of_replaced_store(&self.previous_store_outline())?;
            Removals::open_without_store_background_thread(
                root,
                settings,
                coordinator,
                &mut tell_all,
                |store, catch_up| {
                    stall!("start.opened");
                    if stand_in::stand_in_dir_of_supervisor().is_some() {
                        catch_up();
                    }
                    self.take_over_from_stand_in_store(store)
                },
            )
            .inspect(|removals| removals.schedule_drop_of_deleted_tenants())
        })
    }

    /// Takes the FUSE connection, and carries over to the store what programs have made or used in a stand-in store.
    fn take_over_from_stand_in_store(&mut self, store: &Arc<Store>) -> Result<()> {
        if self.awaits_connection {
            // The stand-in still serves, so clients later wait only for the names that it adds meanwhile.
            stand_in::drop_absent_values(store, &self.previous_store_outline())?;
        }
        self.wait_for_fuse_connection()?;
        let outline = self.previous_store_outline();
        stand_in::drop_absent_values(store, &outline)?;
        if outline.is_of_another_store(&store.root) {
            self.recreate_missing_dirs_on_use();
        }
        match self.takeover.as_ref().and_then(|_| stand_in::stand_in_dir_of_supervisor()) {
            Some(dir) => stand_in::carry_contents_over_to_store(store, dir, &outline)?,
            None => store.stand_in.take_over_from_stand_in_store(None, &outline)?,
        }
        if self.outline.is_none()
            && let Err(e) = store.stand_in.save_outline(None)
        {
            log::debug!("cannot delete the outline of an earlier mount: {e}");
        }
        if let Some(watched) = &self.watched {
            watched.get_or_init(|| Arc::downgrade(store));
        }
        Ok(())
    }

    fn wait_for_fuse_connection(&mut self) -> Result<()> {
        if let Some(supervisor) = &self.reporter.parent
            && self.awaits_connection
        {
            let handed = supervisor.wait_for_connection()?.parse()?;
            self.takeover = Some(supervised::take_connection(handed, &self.place.mountpoint)?);
            self.awaits_connection = false;
        }
        Ok(())
    }

    /// The outline of the tenants and directories of the store that served last. It is empty if that is not known.
    pub(super) fn previous_store_outline(&self) -> Arc<Outline> {
        self.outline.as_ref().map(|file| file.read()).unwrap_or_default()
    }

    /// Has the mount recreate a missing directory when a program uses the inode that an earlier daemon gave it.
    fn recreate_missing_dirs_on_use(&mut self) {
        let make = |stand_in: &StandInTransfer, parent: NodeId, name: &[u8]| {
            if parent != ROOT
                && let Err(e) = stand_in.recreate_directory_still_in_use(parent, name)
            {
                log::debug!("cannot make a directory that a program is using: {e}");
            }
        };
        self.takeover = self
            .takeover
            .take()
            .map(|it| it.with_missing_directory_creator(MissingDirectoryCreator(Box::new(make))));
    }
}

/// Classifies an outage by its message, which comes from the supervisor or from the check of the drive.
fn cause_of_outage(why: &str) -> StandInCause {
    match why {
        _ if why.starts_with(launch::START_FAILURE_CAUSE_PREFIX) => StandInCause::Daemon,
        _ if why.starts_with(launch::DAMAGED_STORE_CAUSE_PREFIX) => StandInCause::Store,
        _ => StandInCause::Drive,
    }
}

/// Classifies the error with which the store has failed to open.
fn classify_open_error(error: &Error) -> StoreUnavailableCause {
    match error.kind() {
        Kind::Locked => StoreUnavailableCause::Locked,
        _ if error.is_of_disk() => StoreUnavailableCause::Drive,
        _ => StoreUnavailableCause::Refused,
    }
}
