//! `fencefs mount`: the daemon's whole life in the foreground; the background is [`background`]'s.

pub(super) mod args;
mod background;
mod blocked;
mod changes;
mod drive;
pub(super) mod guard;
mod log_limit;
mod logging;
mod mailbox;
pub(super) mod options;
pub(super) mod orphan;
pub(super) mod preset;
mod privileges;
mod reload;
mod remount;
mod reporter;
mod sd_notify;
pub(super) mod spelled;
mod succession;
mod supervise;
mod syslog;
mod tenants;
mod trial;
mod watchdog;

use std::ffi::OsString;
use std::fs::{File, OpenOptions};
use std::os::fd::AsFd;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;

use rustix::process::{Resource, Rlimit};
use rustix::thread::LinkNameSpaceType;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM, SIGUSR1};
use signal_hook::iterator::Signals;

use super::mountinfo::{self, MountEntry};
use super::mountpoint::{self, MountPaths};
use super::underlay::Underlay;
use super::{closing, complain, shrink_warning};
use crate::config::{Coordinator, StoreSettings};
use crate::control::metrics_server::Listener;
use crate::control::removals::Removals;
use crate::control::report;
use crate::error::{Error, Kind, Result};
use crate::fuse::{ConnectionInfo, Mount, Stopper, Takeover};
use crate::os::device::Inherited;
use crate::os::fusermount;
use crate::os::{kernel, memory, namespace};
use crate::store::{MountSizes, Store};
use args::MountArgs;
use background::Ready;
use reporter::Reporter;
use sd_notify::Service;
use tenants::PendingTenants;

/// Mounts, in this process or in a daemon of its own.
pub(super) fn run(args: &MountArgs, daemon_argv: &[OsString]) -> Result<ExitCode> {
    let inherited = Inherited::note();
    kernel::require_supported()?;
    memory::disable_fastbins();
    args.namespace.as_deref().map_or(Ok(()), enter_mount_namespace)?;
    if args.remount {
        return remount::run(&args.mountpoint, &args.kernel_options);
    }
    args.drive().map_or(Ok(()), |drive| drive::require(drive, &args.store))?;
    let mut underlay = Underlay::default();
    if args.ready_pipe {
        let mut ready = Ready::take()?;
        let served = if args.trial {
            trial::run(args).and_then(|()| ready.live_here())
        } else if args.supervise && args.handed.is_none() {
            supervise::run(args, daemon_argv, Some(&mut ready), inherited, underlay)
        } else {
            serve(args, daemon_argv, Some(&mut ready), inherited, underlay)
        };
        return match served {
            Ok(()) => Ok(ExitCode::SUCCESS),
            Err(e) if ready.is_waiting() => {
                ready.failed(&e);
                Ok(ExitCode::FAILURE)
            }
            Err(e) => {
                logging::to_syslog(log::Level::Error, &format!("the daemon ends with an error: {e}"));
                Err(e)
            }
        };
    }
    // Only the command refuses these: a daemon that restarts must keep its mount.
    args.drive().map_or(Ok(()), |drive| drive::refuse_bind_mount(drive, &args.store))?;
    let Ok(tenants) = tenants::read_for_command(args).inspect_err(|e| complain(&e.to_string())) else {
        return Ok(ExitCode::from(2));
    };
    if args.reload {
        return reload::run(args, daemon_argv, tenants.as_ref()).map(|()| ExitCode::SUCCESS);
    }
    if args.preset.is_some() && !is_root() && !args.no_supervise {
        complain(
            "warning: without root, the preset has no supervisor, watchdog or seal, so the mount ends if its daemon dies \
             (run as root, or add --no-supervise)",
        );
    }
    if args.make_mountpoint {
        underlay.make(&args.mountpoint)?;
    }
    let orphan = if args.supervise { orphan::find(args)? } else { None };
    let place = match orphan {
        Some(orphan) => orphan.place,
        None => mountpoint::prepare(&args.store, &args.mountpoint)?,
    };
    check_fuse(args)?;
    underlay.prepare(&place, args.seal_mountpoint);
    if let Some(quota_bytes) = args.store_settings()?.quota.size_bytes {
        shrink_warning::warn_before_mount(&place.store, quota_bytes);
    }
    if args.foreground && args.supervise {
        supervise::run(args, daemon_argv, None, inherited, underlay)?;
    } else if args.foreground {
        serve(args, daemon_argv, None, inherited, underlay)?;
    } else {
        background::start(&place, daemon_argv)?;
        underlay.commit();
        logging::warn_if_nowhere(args);
    }
    Ok(ExitCode::SUCCESS)
}

/// Moves this process, which has no other thread yet, into the mount namespace that `file` stands for.
fn enter_mount_namespace(file: &Path) -> Result<()> {
    let entered = File::open(file).and_then(|namespace| {
        Ok(rustix::thread::move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Mount))?)
    });
    entered.map_err(|e| Error::os(format!("cannot enter the mount namespace {}", file.display()), e))
}

/// Opens the store, mounts it, serves until the mount is gone, closes the store.
fn serve(
    args: &MountArgs,
    argv: &[OsString],
    ready: Option<&mut Ready>,
    inherited: Inherited,
    underlay: Underlay,
) -> Result<()> {
    let log_file = logging::start(args)?;
    logging::abort_on_panic();
    // The notification socket of a service manager is its main process's.
    let service = Arc::new(Service::take());
    let reporter = Reporter::new(&args.store, ready.as_deref().map(Ready::pipe).transpose()?, &service);
    let take = |handed| reporter.during(|| take_connection(handed, &args.mountpoint));
    let takeover = args.handed.clone().map(take).transpose()?;
    let place = match &takeover {
        // Its own mount is there already, or about to be, and answers nothing yet.
        Some(_) => MountPaths::given(&args.store, &args.mountpoint),
        None => mountpoint::prepare(&args.store, &args.mountpoint)?,
    };
    // By a path from here, before the daemon goes elsewhere.
    let (settings, sizes) = args.daemon_settings(takeover.as_ref().is_some_and(Takeover::continues_mount))?;
    let settings = StoreSettings { attach: args.attach(&place.mountpoint)?, ..settings };
    let coordinator = args.coordinator()?;
    let limits = NewLimits { sizes, tenants: PendingTenants::of_daemon(args) };
    // Before the store is touched: a port that is taken is found out at once.
    let metrics = args.metrics_listen.map(Listener::bind).transpose()?;
    raise_file_limit();
    privileges::keep_what_a_daemon_uses(args.handed.is_some());
    // Modes are the callers' own: the kernel hands their umask along.
    rustix::process::umask(rustix::fs::Mode::empty());
    std::env::set_current_dir("/").map_err(|e| Error::os("cannot change to the root directory", e))?;

    let removals = reporter.during(|| open(&place, args, (&settings, &coordinator), &reporter))?;
    *removals.options.lock() = spelled::in_force(argv, args.handed.is_some());
    if !namespace::numbers_every_process() {
        log::warn!(
            "the daemon runs in a PID namespace and cannot identify programs outside it. If one of them is killed while writing, its \
             partial value is published. Set hostPID: true or --pid=host. If that is set and the node is itself a container, as in \
             kind, ignore this warning"
        );
    }
    // Not before: a file that was to be read may be one of them.
    inherited.close();
    let live = Live { ready, service, reporter: reporter.clone(), log_file, underlay };
    let served = mount_and_run(&place, args, &removals, metrics, limits, live, takeover);
    let closed = reporter.during(|| removals.close());
    let closed = closed.inspect(|()| log::info!("the store {} is closed", place.store.display()));
    served.and(closed)
}

/// The settings that change the store. They are applied last, so that a start that fails has evicted and forgotten nothing.
struct NewLimits {
    sizes: MountSizes,
    tenants: PendingTenants,
}

impl NewLimits {
    fn apply(self, store: &Arc<Store>) -> Result<()> {
        self.tenants.apply(store)?;
        store.set_mount_sizes(self.sizes);
        store.start_keeper()
    }
}

/// Who is told that the mount is live.
struct Live<'a> {
    ready: Option<&'a mut Ready>,
    service: Arc<Service>,
    reporter: Reporter,
    log_file: Option<File>,
    underlay: Underlay,
}

impl Live<'_> {
    fn tell(self, place: &MountPaths, args: &MountArgs, mount_answer: Option<&[u8]>) -> Result<()> {
        let Live { ready, service, log_file, mut underlay, .. } = self;
        underlay.commit();
        let Some(ready) = ready else {
            service.ready(&place.mountpoint);
            return Ok(());
        };
        ready.answered(mount_answer);
        if args.keep_stderr { ready.live_here() } else { ready.live(log_file) }
    }
}

/// The connection on stdin, which is nothing's any more then.
fn take_connection(handed: ConnectionInfo, mountpoint: &Path) -> Result<Takeover> {
    let failed = |e: rustix::io::Errno| Error::os("cannot receive the FUSE connection on stdin", e);
    let kept = rustix::io::fcntl_dupfd_cloexec(std::io::stdin(), 3).map_err(failed)?;
    rustix::stdio::dup2_stdin(background::dev_null()?).map_err(failed)?;
    // A supervisor's first daemon starts before its mount appears. A later one finds the live mount, or the dead one that it replaces.
    let is_mounted = mountinfo::topmost(&mountinfo::read()?, mountpoint).is_some_and(MountEntry::is_fencefs);
    Ok(handed.take_at(kept, Some(mountpoint))?.continuing(is_mounted))
}

fn mount_and_run(
    place: &MountPaths,
    args: &MountArgs,
    removals: &Arc<Removals>,
    metrics: Option<Listener>,
    limits: NewLimits,
    live: Live<'_>,
    takeover: Option<Takeover>,
) -> Result<()> {
    let in_background = live.ready.is_some();
    let (service, reporter) = (Arc::clone(&live.service), live.reporter.clone());
    let connection = takeover.as_ref().map(Takeover::connection);
    let store = Arc::clone(removals.store());
    // Before the mount: a signal that comes in between must find the handler, or the mount outlives the daemon.
    let hands_on = connection.map(|_| SIGUSR1);
    let signals = Signals::new([SIGTERM, SIGINT, SIGHUP].into_iter().chain(hands_on))
        .map_err(|e| Error::os("cannot install signal handlers", e))?;
    let handle = signals.handle();
    let settings = args.mount_settings(is_root());
    let replaced = replaced(place)?;
    let mount = Mount::with_idmap(
        Arc::clone(removals),
        (&place.mountpoint, replaced),
        &settings,
        takeover,
        args.allow_idmap,
        args.event_loops.map(usize::from),
    )?;
    mount.set_direct_io(args.direct_io);
    mount.set_defers_temp_files(args.defer_temp_files);
    // Held until the mount is over.
    let _answer = orphan::keep(mount.answer())?;
    let _running = match connection {
        Some(connection) => {
            guard::start_patient(&place.mountpoint, connection);
            orphan::watch_supervisor(removals.store(), &place.mountpoint)?;
            None
        }
        None => guard::start(&place.mountpoint, live.log_file.as_ref()),
    };
    let (removals, facts) = (Arc::clone(removals), mount.facts());
    let scrapes = metrics.map(|m| m.serve(move || report::metrics(&removals, facts(), None))).transpose();
    let end = mount.stopper()?;
    let ending = end.clone();
    let running = scrapes.and_then(|scrapes| {
        reporter.during(|| limits.apply(&store))?;
        let stopper = std::thread::Builder::new()
            .name("signals".into())
            .spawn(move || stop_on_signal(signals, &ending, &service, &reporter, in_background))
            .map_err(|e| Error::os("cannot start the signal thread", e))?;
        live.tell(place, args, mount.answer())?;
        Ok((stopper, scrapes))
    });
    let (stopper, scrapes) = match running {
        Ok(running) => running,
        // The supervisor keeps the mount for the next daemon.
        Err(e) if connection.is_some() => return Err(e),
        Err(e) => {
            end.stop();
            mount.run()?;
            return Err(e);
        }
    };
    log::info!("serving {} at {}", place.store.display(), place.mountpoint.display());
    let served = mount.run();
    drop(scrapes);
    handle.close();
    if stopper.join().is_err() {
        log::error!("the signal thread panicked");
    }
    served
}

/// The dead mount that is exchanged for the new one. Only root can do that: for others it goes just before.
fn replaced(place: &MountPaths) -> Result<Option<u32>> {
    if place.replaced.is_some() && !is_root() {
        let mounts = mountinfo::read()?;
        let dead = mountinfo::topmost(&mounts, &place.mountpoint);
        dead.filter(|m| place.replaced == Some(m.device.1)).map_or(Ok(()), mountpoint::detach)?;
        return Ok(None);
    }
    Ok(place.replaced)
}

/// Detaches the mount at each request to stop. A hangup stops only what a terminal holds.
fn stop_on_signal(
    mut signals: Signals,
    mount: &Stopper,
    service: &Service,
    reporter: &Reporter,
    in_background: bool,
) {
    for signal in signals.forever() {
        if signal == SIGHUP && in_background {
            continue;
        }
        if signal == SIGUSR1 {
            reporter.during(|| mount.leave());
            continue;
        }
        log::info!("signal {signal}: unmounting");
        service.stopping();
        mount.stop();
    }
}

/// Opens the store. One that is locked, yet mounted nowhere, is being closed by its last daemon: wait for that.
fn open(
    place: &MountPaths,
    args: &MountArgs,
    (settings, coordinator): (&StoreSettings, &Coordinator),
    reporter: &Reporter,
) -> Result<Arc<Removals>> {
    let is_in_the_way = |m: &MountEntry| args.handed.is_none() && place.replaced != Some(m.device.1);
    let mut tell = |phase: &str, count| reporter.tell(phase, count);
    closing::wait_telling(&place.store, is_in_the_way, &mut { tell }, || {
        Removals::open_without_keeper(&place.store, settings, coordinator, &mut tell)
    })
}

/// Refuses early what would fail late, with what to do about it.
fn check_fuse(args: &MountArgs) -> Result<()> {
    if !Path::new("/dev/fuse").exists() {
        return Err(Error::new(
            Kind::Unsupported,
            "cannot mount: /dev/fuse does not exist (load the module: modprobe fuse; for a container: \
             --device /dev/fuse)",
        ));
    }
    if !privileges::can_mount() {
        fusermount::find().map_err(|e| e.context("cannot mount"))?;
    }
    let asked = args.mount_settings(is_root()).allow_other;
    if asked && !is_root() && !user_allow_other() {
        return Err(Error::new(
            Kind::NotPermitted,
            "cannot mount with --allow-other: root has not allowed it (add user_allow_other to /etc/fuse.conf)",
        ));
    }
    if let Err(e) = OpenOptions::new().read(true).write(true).open("/dev/fuse")
        && e.kind() == std::io::ErrorKind::PermissionDenied
    {
        return Err(Error::new(
            Kind::NotPermitted,
            "cannot mount: this user may not open /dev/fuse (as root: chmod 666 /dev/fuse, which is its usual mode)",
        ));
    }
    Ok(())
}

fn user_allow_other() -> bool {
    let conf = std::fs::read_to_string("/etc/fuse.conf").unwrap_or_default();
    conf.lines().any(|line| line.trim() == "user_allow_other")
}

pub(super) fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

/// Every open key costs a descriptor: take all that the hard limit allows.
fn raise_file_limit() {
    let limit = rustix::process::getrlimit(Resource::Nofile);
    let raised = Rlimit { current: limit.maximum, maximum: limit.maximum };
    if let Err(e) = rustix::process::setrlimit(Resource::Nofile, raised) {
        log::warn!("cannot raise the limit of open files from {:?}: {e}", limit.current);
    }
}
