//! A daemon's start: it opens the store or a stand-in, and gets the connection from its supervisor.

use std::sync::Arc;
use std::time::Duration;

use crate::channels::launch::{self, Outage};
use crate::channels::lock_file::ProgressNote;
use crate::cli::mount::args::MountArgs;
use crate::cli::mount::drive_check::Drive;
use crate::cli::mount::drive_watch::{self, WatchedStore};
use crate::cli::mount::outline_file::OutlineFile;
use crate::cli::mount::reporter::Reporter;
use crate::cli::mount::second_mount;
use crate::cli::mount::stand_in::{self, StandIn};
use crate::cli::shared::{closing, mountpoint};
use crate::config::{Coordinator, StoreSettings};
use crate::control::removals::Removals;
use crate::error::{Error, Kind, Result};
use crate::fuse::{MakeDirectory, Takeover};
use crate::os::mountinfo::MountEntry;
use crate::store::stand_in::StandInState;
use crate::store::{NodeId, Outline, ROOT, StandInCause, Store, StoreRoot};
use crate::supervision::place::MountPaths;
use crate::supervision::serving::{Obstacle, Occasion, RETRY_PAUSE, Server, Situation, choose};
use crate::supervision::setup::Audience;
use crate::supervision::supervised;

/// The state of a daemon's start, from resolving its paths until it has opened the store or a stand-in.
pub(super) struct Start<'a> {
    args: &'a MountArgs,
    reporter: &'a Arc<Reporter>,
    pub(super) place: MountPaths,
    /// The supervisor's connection. It is missing for as long as the daemon `waits_for_turn`.
    pub(super) takeover: Option<Takeover>,
    pub(super) waits_for_turn: bool,
    /// The store has served this mount before. It is false after the drive has been away, which counts as a new mount.
    pub(super) continues_mount: bool,
    situation: Situation,
    drive: Option<Drive>,
    /// Set if the mount can have a stand-in, and its supervisor keeps an outline.
    pub(super) outline: Option<Arc<OutlineFile>>,
    watched: Option<WatchedStore>,
}

/// What a daemon serves.
pub(super) enum Served {
    Store(Arc<Removals>),
    /// The stand-in of an interim daemon.
    Interim(StandIn),
    /// The stand-in for a drive that cannot serve, that drive, and the least time until it is tried again.
    WithoutDrive(StandIn, Drive, Duration),
}

impl Served {
    pub(super) fn removals(&self) -> &Arc<Removals> {
        match self {
            Served::Store(removals) => removals,
            Served::Interim(stand_in) | Served::WithoutDrive(stand_in, ..) => &stand_in.removals,
        }
    }

    pub(super) fn close(&self) -> Result<()> {
        match self {
            Served::Store(removals) => removals.close(),
            Served::Interim(stand_in) | Served::WithoutDrive(stand_in, ..) => stand_in.close(),
        }
    }

    pub(super) fn is_stand_in(&self) -> bool {
        !matches!(self, Served::Store(_))
    }
}

impl<'a> Start<'a> {
    /// Resolves the paths and checks the drive. Call it before the daemon changes its directory.
    pub(super) fn new(args: &'a MountArgs, reporter: &'a Arc<Reporter>) -> Result<Start<'a>> {
        if args.drive_fault().is_some() {
            reporter.leave_store_alone();
        }
        let turn = args.handed.as_ref().and(launch::flag(launch::WAITS_FOR_TURN));
        let take = |handed| reporter.with_progress(|| supervised::take_connection(handed, &args.mountpoint));
        let takeover = args.connection().filter(|_| turn.is_none()).cloned().map(take).transpose()?;
        let place = match args.connection() {
            // The supervisor has already checked and resolved both paths.
            Some(_) => {
                MountPaths { store: args.store.clone(), mountpoint: args.mountpoint.clone(), replaced: None }
            }
            None => mountpoint::prepare(&args.store, &args.mountpoint)?,
        };
        let follows_stand_in = args.connection().is_some() && stand_in::of_supervisor().is_some();
        let continues_mount =
            turn.unwrap_or(takeover.as_ref().is_some_and(Takeover::continues_mount) && !follows_stand_in);
        let was_served = args.connection().is_some_and(|connection| connection.was_served());
        let is_requested = continues_mount && launch::flag(launch::APPLIES_TENANTS) == Some(true);
        let situation = args.situation(Occasion::of_daemon(was_served || follows_stand_in, is_requested));
        let drive = args.drive_to_check();
        let may_have_stand_in = args.connection().is_some() && situation.allows_stand_in();
        let outline = may_have_stand_in.then(OutlineFile::of_supervisor).flatten();
        if args.max_wait.is_some() && outline.is_none() {
            log::warn!(
                "--max-wait has no effect until the supervisor of version 0.5 or older is replaced (restart the service, or use --take-over outside systemd)"
            );
        }
        let waits_for_turn = turn.is_some();
        Ok(Start {
            args,
            reporter,
            place,
            takeover,
            waits_for_turn,
            continues_mount,
            situation,
            drive,
            outline,
            watched: None,
        })
    }

    /// Opens the store, or a stand-in if the store cannot serve. Afterwards the daemon has its supervisor's connection.
    pub(super) fn open(&mut self, settings: &StoreSettings, coordinator: &Coordinator) -> Result<Served> {
        if self.args.interim.is_some() {
            return self.open_interim(settings.keep_awake);
        }
        let (obstacle, cause, error, pause) = match self.args.drive_fault() {
            Some(fault) => {
                let pause = Outage::of_environment().map_or(Duration::ZERO, |outage| outage.pause);
                (
                    Obstacle::Drive,
                    cause_of_outage(&fault.cause),
                    Error::new(Kind::Invalid, fault.cause.clone()),
                    pause,
                )
            }
            None => match self.open_store(settings, coordinator) {
                Ok(removals) => return Ok(Served::Store(removals)),
                Err(e) => (obstacle_of(&e), StandInCause::of_error(&e), e, RETRY_PAUSE),
            },
        };
        let (Server::StandIn, Some(drive)) = (choose(self.situation, obstacle), self.drive.clone()) else {
            return Err(error);
        };
        self.watched = None;
        self.reporter.leave_store_alone();
        self.take_turn()?;
        let stand_in = StandIn::for_drive(
            &drive.path,
            cause,
            &error.to_string(),
            &self.last_outline(),
            settings.keep_awake,
        )?;
        self.make_directories_on_use();
        Ok(Served::WithoutDrive(stand_in, drive, pause))
    }

    fn open_interim(&mut self, keep_awake: bool) -> Result<Served> {
        let known = Some(self.last_outline()).filter(|outline| !outline.is_empty());
        let known = known.unwrap_or_else(|| Arc::new(Outline::saved_in(&self.place.store)));
        let has_attached = !self.args.attach_legacy.is_empty();
        let (stand_in, outline) =
            StandIn::while_opening(&self.place.store, &known, has_attached, keep_awake)?;
        if let Some(file) = &self.outline {
            file.write(outline);
        }
        self.make_directories_on_use();
        Ok(Served::Interim(stand_in))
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
        // The interim daemon's status shows this note, which also names a wait for etcd.
        let mut note = self.waits_for_turn.then(|| ProgressNote::new(&self.place.store));
        let mut tell_all = |phase: &str, count| {
            tell(phase, count);
            if let Some(note) = &mut note {
                // Leave out the phase's details in brackets. The log has them.
                note.set(phase.split(" (").next().unwrap_or(phase), count);
            }
        };
        reporter.with_progress(|| {
            // A store that is locked, yet mounted nowhere, is being closed by its last daemon.
            let is_in_the_way = |m: &MountEntry| self.args.handed.is_none() && !self.place.is_replaced(m);
            let store = &self.place.store;
            let root = closing::wait_telling(store, is_in_the_way, tell, || StoreRoot::lock(store))?;
            if !self.continues_mount {
                second_mount::refuse_claimed(&self.place)?;
            }
            let last = self.last_outline();
            root.continue_epochs(&last.epochs(), last.baseline())?;
            Removals::open_without_keeper(root, settings, coordinator, &mut tell_all, |store, catch_up| {
                stall!("start.opened");
                if stand_in::of_supervisor().is_some() {
                    catch_up();
                }
                self.follow_stand_in(store)
            })
            .inspect(|removals| removals.drop_deleted_tenants())
        })
    }

    /// Takes the FUSE connection, and carries over to the store what programs have made or used while a stand-in served.
    fn follow_stand_in(&mut self, store: &Arc<Store>) -> Result<()> {
        self.take_turn()?;
        let outline = self.last_outline();
        if outline.is_of_another(store.root()) {
            self.make_directories_on_use();
        }
        match self.takeover.as_ref().and_then(|_| stand_in::of_supervisor()) {
            Some(dir) => stand_in::take_over(store, dir, &outline)?,
            None => store.stand_in_state().change_back(None, &outline)?,
        }
        if self.outline.is_none()
            && let Err(e) = store.stand_in_state().save_outline(None)
        {
            log::debug!("cannot delete the outline of an earlier mount: {e}");
        }
        if let Some(watched) = &self.watched {
            watched.get_or_init(|| Arc::downgrade(store));
        }
        Ok(())
    }

    fn take_turn(&mut self) -> Result<()> {
        if let Some(supervisor) = &self.reporter.parent
            && self.waits_for_turn
        {
            let handed = supervisor.wait_for_turn()?.parse()?;
            self.takeover = Some(supervised::take_connection(handed, &self.place.mountpoint)?);
            self.waits_for_turn = false;
        }
        Ok(())
    }

    /// The outline of the store that served last. It is empty if that is not known.
    pub(super) fn last_outline(&self) -> Arc<Outline> {
        self.outline.as_ref().map(|file| file.read()).unwrap_or_default()
    }

    /// Has the mount make a directory that the outline lacks, when a program uses its inode from an earlier daemon.
    fn make_directories_on_use(&mut self) {
        let make = |stand_in: &StandInState, parent: NodeId, name: &[u8]| {
            if parent != ROOT
                && let Err(e) = stand_in.recall_directory(parent, name)
            {
                log::debug!("cannot make a directory that a program is using: {e}");
            }
        };
        self.takeover = self.takeover.take().map(|it| it.keeping_missing(MakeDirectory(Box::new(make))));
    }
}

/// Classifies an outage by its message, which comes from the supervisor or from the check of the drive.
fn cause_of_outage(why: &str) -> StandInCause {
    match why {
        _ if why.starts_with(launch::NO_DAEMON) => StandInCause::Daemon,
        _ if why.starts_with(launch::DAMAGED_STORE) => StandInCause::Store,
        _ => StandInCause::Drive,
    }
}

/// Classifies the error with which the store has failed to open.
fn obstacle_of(error: &Error) -> Obstacle {
    match error.kind() {
        Kind::Locked => Obstacle::Locked,
        _ if error.is_of_disk() => Obstacle::Drive,
        _ => Obstacle::Refused,
    }
}
