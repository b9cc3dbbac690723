//! The daemon's life: it opens the store, mounts it, serves until the mount is gone, and closes the store.

use std::ffi::OsString;
use std::sync::Arc;

use rustix::process::{Resource, Rlimit, Signal};

use super::args::MountArgs;
use super::options::spelled;
use super::options::table::{self, Shown};
use super::reporter::Reporter;
use super::tenants::PendingTenants;
use super::tenants::in_place::InPlace;
use super::{dead_mounts, logging, stand_in};
use crate::channels::mailbox::Mailbox;
use crate::channels::{memory, signals};
use crate::cli::shared::{closing, mountpoint};
use crate::config::StoreSettings;
use crate::control::metrics_server::Listener;
use crate::control::removals::Removals;
use crate::control::report;
use crate::error::{Error, Kind, Result};
use crate::fuse::{Mount, Stopper, Takeover};
use crate::os::device::Inherited;
use crate::os::lending::Users;
use crate::os::mountinfo::{self, MountEntry};
use crate::os::namespace;
use crate::os::privileges::{self, is_root};
use crate::store::StoreRoot;
use crate::supervision::place::MountPaths;
use crate::supervision::supervisor::Audience;
use crate::supervision::{guard, supervised};

/// Runs the daemon in this process.
pub(super) fn serve(
    args: &MountArgs,
    argv: &[OsString],
    reporter: &Arc<Reporter>,
    inherited: Inherited,
) -> Result<()> {
    logging::abort_on_panic();
    let take = |handed| reporter.during(|| supervised::take_connection(handed, &args.mountpoint));
    let takeover = args.handed.clone().map(take).transpose()?;
    // A supervisor has checked the place, and its mount answers nothing yet.
    let given = MountPaths { store: args.store.clone(), mountpoint: args.mountpoint.clone(), replaced: None };
    let place = if takeover.is_some() { given } else { mountpoint::prepare(&args.store, &args.mountpoint)? };
    // For the store on a drive that has come back, this is a new mount.
    let earlier = takeover.as_ref().and_then(|_| stand_in::of_supervisor());
    let continues_mount = takeover.as_ref().is_some_and(Takeover::continues_mount) && earlier.is_none();
    // By a path from here, before the daemon goes elsewhere.
    let drive = args.optional_drive().map(mountpoint::resolve_new).transpose()?;
    args.drive_fault();
    let (settings, sizes) = args.daemon_settings(continues_mount)?;
    let settings = StoreSettings { attach: args.attach(&place.mountpoint)?, ..settings };
    let (coordinator, tenants) = (args.coordinator()?, PendingTenants::of_daemon(args, continues_mount));
    // Before the store is touched: a port that is taken is found out at once.
    let metrics = args.metrics_listen.map(Listener::bind).transpose()?;
    raise_file_limit();
    let is_off = || Error::new(Kind::Unsupported, "the mount has --no-lending");
    let users = if args.no_lending { Err(is_off()) } else { Users::new() };
    privileges::keep_what_a_daemon_uses(args.handed.is_some());
    // Modes are the callers' own: the kernel hands their umask along.
    rustix::process::umask(rustix::fs::Mode::empty());
    std::env::set_current_dir("/").map_err(|e| Error::os("cannot change to the root directory", e))?;

    // A store that is locked, yet mounted nowhere, is being closed by its last daemon.
    let is_in_the_way = |m: &MountEntry| args.handed.is_none() && !place.is_replaced(m);
    let tell = |phase: &str, count| reporter.progress(phase, count);
    let open = || {
        Removals::open_without_keeper(StoreRoot::lock(&place.store)?, &settings, &coordinator, &mut { tell })
    };
    let open = || closing::wait_telling(&place.store, is_in_the_way, tell, open);
    let (removals, stand_in) = reporter.during(|| stand_in::open_store(args, drive, earlier, open))?;
    removals.report_replaced_stores(&place.mountpoint);
    removals.dead_mounts.get_or_init(|| Box::new(dead_mounts::Counter::new(place.clone())));
    let options = spelled::in_force(argv, args.handed.is_some()).into_iter();
    *removals.options.lock() =
        options.map(|word| (table::of_word(&word).shown == Shown::Everybody, word)).collect();
    if !namespace::numbers_every_process() {
        log::warn!(
            "the daemon runs in a PID namespace and cannot identify programs outside it. If one of them is killed while writing, its \
             partial value is published. Set hostPID: true or --pid=host. If that is set and the node is itself a container, as in \
             kind, ignore this warning"
        );
    }
    // Not before: a file that was to be read may be one of them.
    inherited.close();
    // The mount must find the tenants that containers have as volumes, and a new stand-in has none yet.
    let (text, mut tenants) = (tenants.text(), Some(tenants));
    tenants.take_if(|_| stand_in.is_some()).map_or(Ok(()), |tenants| tenants.apply(removals.store()))?;
    // The new limits are applied last, so that a start that fails has evicted and forgotten nothing.
    let apply_limits = |mount: &Mount| {
        let has_no_drive = || Err(Error::new(Kind::Unsupported, "the drive is missing"));
        mount.set_lending(if stand_in.is_some() { has_no_drive() } else { users });
        let store = Arc::clone(removals.store());
        let (mailbox, declarer) = (Mailbox::new()?, mount.tenant_declarer());
        let in_place = InPlace { mailbox, store, declarer, coordinator, text };
        tenants.map_or(Ok(()), |tenants| tenants.apply(removals.store()))?;
        removals.store().set_mount_sizes(stand_in.as_ref().map_or(sizes, |_| stand_in::SIZES));
        stand_in.iter().try_for_each(|stand_in| stand_in.await_drive(&place.store, removals.store()))?;
        removals.store().start_keeper().map(|()| in_place)
    };
    let takeover = takeover.map(|takeover| match stand_in {
        Some(_) => takeover.keeping_missing(crate::fuse::MakeDirectory(Box::new(|_, _, _| {}))),
        None => takeover,
    });
    let served = mount_and_run(&place, args, &removals, metrics, apply_limits, reporter, takeover);
    let closed = reporter.during(|| removals.close());
    let closed = closed.inspect(|()| log::info!("the store {} is closed", place.store.display()));
    served.and(closed)
}

fn mount_and_run(
    place: &MountPaths,
    args: &MountArgs,
    removals: &Arc<Removals>,
    metrics: Option<Listener>,
    apply_limits: impl FnOnce(&Mount) -> Result<InPlace>,
    reporter: &Arc<Reporter>,
    takeover: Option<Takeover>,
) -> Result<()> {
    let connection = takeover.as_ref().map(Takeover::connection);
    // Before the mount: a signal that comes in between must find the handler, or the mount outlives the daemon.
    let mut caught =
        signals::catch(connection.map_or(&[], |_| &[signals::HAND_OVER, signals::RELOAD_IN_PLACE]))?;
    let (at, settings) = ((&*place.mountpoint, replaced(place)?), args.mount_settings(is_root()));
    let loops = args.event_loops.map(usize::from);
    let mount = reporter.during(|| {
        Mount::with_idmap(Arc::clone(removals), at, &settings, takeover, args.allow_idmap, loops)
    })?;
    mount.set_direct_io(args.direct_io);
    mount.set_defers_temp_files(args.defer_temp_files);
    // Held until the mount is over.
    let _answer = mount.answer().map(|answer| memory::keep(memory::ANSWER, answer)).transpose()?;
    let log = (reporter.log_file.as_ref(), logging::uses_syslog());
    let _running = guard::start(&place.mountpoint, connection, log);
    connection.map_or(Ok(()), |_| supervised::watch_supervisor(removals.store(), place))?;
    let (removals, facts) = (Arc::clone(removals), mount.facts());
    let scrapes = metrics.map(|m| m.serve(move || report::metrics(&removals, facts(), None))).transpose();
    let (end, handle) = (mount.stopper()?, caught.handle());
    let (ending, told, in_background) = (end.clone(), Arc::clone(reporter), args.ready_pipe);
    let running = scrapes.and_then(|scrapes| {
        let mut in_place = reporter.during(|| apply_limits(&mount))?;
        let listen = move || {
            signals::received(&mut caught, in_background)
                .for_each(|signal| obey(signal, &ending, &mut in_place, &told));
        };
        let stopper = std::thread::Builder::new().name("signals".into()).spawn(listen);
        let stopper = stopper.map_err(|e| Error::os("cannot start the signal thread", e))?;
        reporter.parent.iter().zip(mount.answer()).for_each(|(parent, answer)| parent.answered(answer));
        reporter.live(&place.mountpoint).map(|()| (stopper, scrapes))
    });
    let (stopper, scrapes) = match running {
        Ok(running) => running,
        // The supervisor keeps the mount for the next daemon.
        Err(e) if connection.is_some() => return Err(e),
        Err(e) => {
            end.stop();
            return mount.run().and(Err(e));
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
        let dead = mountinfo::at(&place.mountpoint)?.filter(|m| place.replaced == Some(m.device.1));
        dead.map_or(Ok(()), |mount| mount.detach())?;
        return Ok(None);
    }
    Ok(place.replaced)
}

/// Applies the tenants file, releases the mount or detaches it, as the signal asks.
fn obey(signal: Signal, mount: &Stopper, in_place: &mut InPlace, reporter: &Arc<Reporter>) {
    if signal == signals::RELOAD_IN_PLACE {
        return in_place.answer(reporter).unwrap_or_else(|e| log::error!("cannot answer a reload: {e}"));
    }
    if signal == signals::HAND_OVER {
        return reporter.during(|| mount.leave());
    }
    log::info!("signal {}: unmounting", signal.as_raw());
    reporter.service.stopping();
    mount.stop();
}

/// Every open key costs a descriptor: take all that the hard limit allows.
fn raise_file_limit() {
    let limit = rustix::process::getrlimit(Resource::Nofile);
    let raised = Rlimit { current: limit.maximum, maximum: limit.maximum };
    if let Err(e) = rustix::process::setrlimit(Resource::Nofile, raised) {
        log::warn!("cannot raise the limit of open files from {:?}: {e}", limit.current);
    }
}
