//! The daemon's life: it opens the store, mounts it, serves until the mount is gone, and closes the store.

use std::ffi::OsString;
use std::sync::Arc;
use std::thread::JoinHandle;

use signal_hook::iterator::Signals;

use super::args::MountArgs;
use super::counts_file::CountsFile;
use super::in_force::AppliedConfigFileContents;
use super::on_signal::SignalHandler;
use super::options::spelled;
use super::options::table::{self, OptionVisibility};
use super::outline_file::OutlineFile;
use super::reporter::LifecycleReporter;
use super::start::{DaemonStartup, ServedStore};
use super::tenants::PendingTenantsFile;
use super::tenants::in_place::InPlaceReloader;
use super::{dead_mounts, drive_watch, logging, shared_disk, stand_in};
use crate::channels::mailbox::ReloadMailbox;
use crate::channels::{memory, signals};
use crate::config::{Coordinator, StoreSettings};
use crate::control::metrics_server::{Listener, MetricsRequest};
use crate::control::report;
use crate::error::{Error, Kind, Result};
use crate::fuse::{Mount, Stopper, Takeover};
use crate::os::device::Inherited;
use crate::os::lending::IdmapUserNamespace;
use crate::os::mountinfo;
use crate::os::namespace;
use crate::os::privileges::{self, is_root};
use crate::scope::Audience;
use crate::store::{MountSizeSettings, Store};
use crate::supervision::place::MountPaths;
use crate::supervision::probation::Probation;
use crate::supervision::setup::MountProgressListener;
use crate::supervision::{guard, supervised};

/// A daemon that has opened its store or a stand-in store, and is ready to mount it.
struct Daemon<'a> {
    args: &'a MountArgs,
    reporter: &'a Arc<LifecycleReporter>,
    place: &'a MountPaths,
    served: &'a ServedStore,
    outline: Option<Arc<OutlineFile>>,
    probation: Probation,
}

/// The settings that a daemon applies only once it has mounted, so that a failed start has evicted or changed nothing.
struct PostMountSettings {
    sizes: MountSizeSettings,
    tenants: PendingTenantsFile,
    users: Result<IdmapUserNamespace>,
    coordinator: Coordinator,
    files: AppliedConfigFileContents,
}

/// Runs the daemon in this process.
pub(super) fn serve(
    args: &MountArgs,
    argv: &[OsString],
    reporter: &Arc<LifecycleReporter>,
    inherited: Inherited,
) -> Result<()> {
    logging::abort_on_panic();
    let mut start = DaemonStartup::new(args, reporter)?;
    let (settings, sizes) = args.daemon_settings(start.continues_mount, &start.previous_store_outline())?;
    let settings =
        StoreSettings { attach: args.attach_legacy_settings(&start.place.mountpoint)?, ..settings };
    let mut files = AppliedConfigFileContents::inherited_if_restart();
    let coordinator = args.coordinator(&mut files.coordinator)?;
    let tenants =
        PendingTenantsFile::read_for_starting_daemon(args, start.continues_mount, &mut files.tenants);
    // Bind the metrics port now, to fail early, unless a stand-in store's daemon may serve first and need the port.
    let metrics = if start.awaits_connection { None } else { bind_metrics_listener(args)? };
    let is_off = || Error::new(Kind::Unsupported, "the mount has --no-lending");
    let users = if args.no_lending { Err(is_off()) } else { IdmapUserNamespace::new() };
    privileges::drop_unneeded_privileges(args.connection_from_supervisor().is_some());
    // Clear our umask, so that only the callers' umask, which the kernel passes along, affects the modes of new files.
    rustix::process::umask(rustix::fs::Mode::empty());
    std::env::set_current_dir("/").map_err(|e| Error::os("cannot change to the root directory", e))?;

    let served = start.open_real_or_stand_in_store(&settings, &coordinator)?;
    // Close the inherited descriptors only now, since an option may have named one of them as a file to read.
    inherited.close();
    let mut limits = PostMountSettings { sizes, tenants, users, coordinator, files };
    if served.is_stand_in() {
        // Apply the tenants file to the stand-in store before mounting, since containers have those tenants as volumes.
        limits.tenants.apply_to_stand_in(served.removals().store(), &start.previous_store_outline())?;
        limits.sizes = stand_in::STAND_IN_STORE_SIZE_SETTINGS;
        limits.users = Err(Error::new(Kind::Unsupported, "a stand-in serves in place of the store"));
    } else if start.previous_store_outline().is_of_another_store(&served.removals().store().root) {
        limits.tenants.mark_store_as_replaced();
    }
    let daemon = Daemon {
        args,
        reporter,
        place: &start.place,
        served: &served,
        outline: start.outline.clone(),
        probation: Probation::new(args.probation),
    };
    daemon.add_options_to_status(argv);
    let ran = daemon.mount_and_run(start.takeover.take(), metrics, limits);
    let closed = reporter.with_progress(|| served.close());
    if closed.is_ok() && !served.is_stand_in() {
        log::info!("the store {} is closed", start.place.store.display());
    }
    ran.and(closed)
}

fn bind_metrics_listener(args: &MountArgs) -> Result<Option<Listener>> {
    args.metrics_listen.map(Listener::bind).transpose()
}

/// Whether `token` is the text of the file. A missing or empty file admits nobody.
fn holds_token(file: &std::path::Path, token: Option<&str>) -> bool {
    let Some((token, text)) = token.zip(std::fs::read_to_string(file).ok()) else { return false };
    let secret = text.trim();
    // The time of the comparison must not tell how much of a guess was right.
    let differences = secret.bytes().zip(token.bytes()).fold(0, |all, (a, b)| all | a ^ b);
    !secret.is_empty() && secret.len() == token.len() && differences == 0
}

impl Daemon<'_> {
    fn store(&self) -> &Arc<Store> {
        self.served.removals().store()
    }

    /// Adds to the status what only this layer knows, such as the options in force. Warns if we run in a PID namespace.
    fn add_options_to_status(&self, argv: &[OsString]) {
        let removals = self.served.removals();
        removals.report_replaced_stores(&self.place.mountpoint);
        removals.dead_mounts.get_or_init(|| Box::new(dead_mounts::DeadMountCounter::new(self.place.clone())));
        let options = match self.args.connection_from_supervisor() {
            Some(_) => spelled::supervised_options_for_display(argv),
            None => spelled::effective_options_for_display(argv),
        };
        *removals.options.lock() = options
            .into_iter()
            .map(|word| (table::properties_of_argument(&word).shown == OptionVisibility::Everybody, word))
            .collect();
        if !namespace::numbers_every_process() {
            log::warn!(
                "the daemon runs in a PID namespace and cannot identify programs outside it. If one of them is killed while writing, its \
                 partial value is published. Set hostPID: true or --pid=host. If that is set and the node is itself a container, as in \
                 kind, ignore this warning"
            );
        }
    }

    fn mount_and_run(
        &self,
        takeover: Option<Takeover>,
        metrics: Option<Listener>,
        limits: PostMountSettings,
    ) -> Result<()> {
        let metrics = if metrics.is_none() { bind_metrics_listener(self.args)? } else { metrics };
        let connection = takeover.as_ref().map(Takeover::connection);
        // Catch signals before mounting. Otherwise a signal in between would kill the daemon and leave its mount behind.
        let caught = signals::catch_stop_signals_and(
            connection.map_or(&[], |_| &[signals::HAND_OVER, signals::RELOAD_IN_PLACE]),
        )?;
        let counts =
            connection.and_then(|_| CountsFile::continue_in(self.store(), self.served.is_stand_in()));
        let mount = self.mount(takeover)?;
        // Keep the reply to FUSE_INIT in a memfd until the mount ends, for a supervisor that takes the mount over.
        let _answer = mount
            .answer()
            .map(|answer| memory::create_memfd(memory::INIT_REPLY_MEMFD, answer))
            .transpose()?;
        let log = (self.reporter.log_file.as_ref(), logging::uses_syslog());
        let may_stay = self.outline.is_some()
            && (self.args.drive_if_optional().is_some() || self.args.interim.is_some());
        let _running = guard::start(&self.place.mountpoint, connection, may_stay, log);
        let stopper = mount.stopper()?;
        let signals = caught.handle();
        let removals = Arc::clone(self.served.removals());
        let facts = mount.facts();
        let probation = self.probation.clone();
        let token_file = self.args.metrics_token_file.clone();
        let page = move |asked: &MetricsRequest<'_>| {
            if asked.after_probation && !probation.is_over() {
                return None;
            }
            let is_trusted = token_file.as_deref().is_none_or(|file| holds_token(file, asked.token));
            let audience = if is_trusted { Audience::Store } else { Audience::Tenants(Default::default()) };
            report::metrics(&removals, facts(), &audience, &Audience::Store).ok()
        };
        let scrapes = metrics.map(|listener| listener.serve(page)).transpose();
        let begun = scrapes.and_then(|scrapes| {
            Ok((scrapes, self.start_threads_and_report_live(&mount, &stopper, caught, limits)?))
        });
        let (scrapes, signal_thread) = match begun {
            Ok(begun) => begun,
            // Do not unmount after the failure: the supervisor keeps the mount for the next daemon.
            Err(e) if connection.is_some() => return Err(e),
            Err(e) => {
                stopper.stop();
                return mount.run().and(Err(e));
            }
        };
        log::info!("serving {} at {}", self.place.store.display(), self.place.mountpoint.display());
        counts.iter().for_each(CountsFile::empty);
        let ran = mount.run();
        drop(scrapes);
        if let Some(counts) = counts.filter(|_| stopper.has_handed_over_connection()) {
            counts.save(self.store());
        }
        signals.close();
        if signal_thread.join().is_err() {
            log::error!("the signal thread panicked");
        }
        match (&self.reporter.parent, &self.outline) {
            (Some(supervisor), _) if stopper.has_handed_over_connection() => {
                supervisor.report_connection_released()
            }
            (_, Some(outline)) if !self.served.is_stand_in() => outline.update(self.store()),
            _ => {}
        }
        ran
    }

    fn mount(&self, takeover: Option<Takeover>) -> Result<Mount> {
        let args = self.args;
        let removals = Arc::clone(self.served.removals());
        let at = (&*self.place.mountpoint, dead_mounts_connection_or_detach(self.place)?);
        let settings = args.mount_settings(is_root());
        let loops = args.event_loops.map(usize::from);
        let mount = self
            .reporter
            .with_progress(|| Mount::new(removals, at, &settings, takeover, args.allow_idmap, loops))?;
        mount.set_direct_io(args.direct_io);
        mount.set_uncached_writes(args.uncached_writes);
        mount.set_defers_temp_files(args.defer_temp_files);
        Ok(mount)
    }

    /// Applies the limits, starts the daemon's own threads and reports that the mount is live. Returns the thread for signals.
    fn start_threads_and_report_live(
        &self,
        mount: &Mount,
        stopper: &Stopper,
        mut caught: Signals,
        limits: PostMountSettings,
    ) -> Result<JoinHandle<()>> {
        let in_place = self.reporter.with_progress(|| self.apply_post_mount_settings(mount, limits))?;
        self.start_monitor_threads(stopper)?;
        let mut on_signal = SignalHandler {
            stopper: stopper.clone(),
            in_place,
            reporter: Arc::clone(self.reporter),
            place: self.place.clone(),
            outline: self.outline.clone().filter(|_| !self.served.is_stand_in()),
        };
        let in_background = self.args.ready_pipe;
        let listen = move || {
            signals::iter_caught_signals(&mut caught, in_background)
                .for_each(|signal| on_signal.handle(signal))
        };
        let thread = std::thread::Builder::new().name("signals".into()).spawn(listen);
        let thread = thread.map_err(|e| Error::os("cannot start the signal thread", e))?;
        if let (Some(parent), Some(answer)) = (&self.reporter.parent, mount.answer()) {
            parent.report_init_reply(answer);
        }
        self.reporter.live(&self.place.mountpoint)?;
        self.probation.begin();
        Ok(thread)
    }

    fn apply_post_mount_settings(
        &self,
        mount: &Mount,
        mut limits: PostMountSettings,
    ) -> Result<InPlaceReloader> {
        mount.start_passing_record_fds_to_clients(limits.users);
        if let Coordinator::Etcd(fleet) = &limits.coordinator
            && let ServedStore::Interim(stand_in) | ServedStore::WithoutDrive(stand_in, ..) = self.served
            && let Err(e) = stand_in.spawn_fleet_removal_follower(fleet)
        {
            log::error!("the stand-in does not hear of its fleet's removals: {e}");
        }
        let in_place = InPlaceReloader {
            mailbox: ReloadMailbox::new()?,
            store: Arc::clone(self.store()),
            declarer: mount.tenants_file_applier(),
            coordinator: limits.coordinator,
            files: limits.files,
        };
        limits.tenants.apply(self.store())?;
        match self.served.is_stand_in() {
            true => self.store().quotas.set_mount_sizes(limits.sizes),
            false => shared_disk::set_sizes(self.args, self.place, self.store(), limits.sizes),
        }
        self.store().keeper.start_keeper()?;
        if self.args.handed.is_some() {
            in_place.files.save_to_supervisor_memfd();
        }
        Ok(in_place)
    }

    fn start_monitor_threads(&self, stopper: &Stopper) -> Result<()> {
        if self.args.handed.is_some() {
            supervised::watch_supervisor(self.store(), self.place, self.probation.clone())?;
        }
        match (self.served, self.outline.clone()) {
            (ServedStore::Store(removals), Some(outline)) => {
                let stopper = stopper.clone();
                outline.spawn_updater_thread(removals, move || !stopper.has_handed_over_connection())
            }
            (ServedStore::Store(_), None) => Ok(()),
            (ServedStore::Interim(_), _) => supervised::exit_when_supervisor_dies(),
            (ServedStore::WithoutDrive(_, drive, pause), _) => drive_watch::spawn_drive_recovery_watcher(
                drive.clone(),
                *pause,
                self.store(),
                self.reporter.parent.clone(),
            ),
        }
    }
}

/// The FUSE connection of the dead mount that the new one replaces. Without root, detaches that mount and returns `None`.
fn dead_mounts_connection_or_detach(place: &MountPaths) -> Result<Option<u32>> {
    if place.replaced.is_some() && !is_root() {
        let dead =
            mountinfo::read_topmost_at(&place.mountpoint)?.filter(|m| place.replaced == Some(m.device.1));
        dead.map_or(Ok(()), |mount| mount.detach())?;
        return Ok(None);
    }
    Ok(place.replaced)
}
