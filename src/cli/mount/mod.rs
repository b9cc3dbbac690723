//! `fencefs mount`: checks what it can, and then becomes a daemon or a supervisor, or starts one in the background.

pub(super) mod args;
mod background;
mod changes;
mod daemon;
mod dead_mounts;
mod drive;
pub(super) mod drive_check;
mod drive_watch;
mod in_force;
pub(super) mod logging;
mod on_signal;
pub(super) mod options;
mod outline_file;
mod reload;
mod remount;
mod reporter;
mod second_mount;
mod stand_in;
mod start;
mod tenants;
mod underlay;

use std::ffi::OsString;
use std::fs::File;
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::Arc;

use rustix::fs::Access;
use rustix::io::Errno;
use rustix::thread::LinkNameSpaceType;

use super::shared::{control_client, mountpoint, shrink_warning};
use super::{Stop, cannot, complain};
use crate::channels::pipe::ParentPipe;
use crate::config::Coordinator;
use crate::error::{Error, Kind, Result};
use crate::ledger::EtcdLedger;
use crate::os::device::{DEVICE, Inherited};
use crate::os::privileges::{self, CONTAINER_OPTIONS, is_root};
use crate::os::{fusermount, kernel, memory, other_process};
use crate::store::StoreRoot;
use crate::supervision::place::MountPaths;
use crate::supervision::running_daemon::RunningDaemon;
use crate::supervision::serving::{Obstacle, Occasion, Server, Situation, choose};
use crate::supervision::setup::Setup;
use crate::supervision::supervisor;
use args::MountArgs;
use in_force::FilesInForce;
use options::spelled;
use outline_file::OutlineFile;
use reporter::Reporter;
use underlay::Underlay;

/// Runs `fencefs mount`. The daemon or supervisor runs in this process, or in a child that is started in the background.
pub(super) fn run(args: &MountArgs, daemon_argv: &[OsString]) -> Result<(), Stop> {
    let inherited = Inherited::note();
    kernel::require_supported()?;
    memory::tune_allocator();
    args.namespace.as_deref().map_or(Ok(()), enter_mount_namespace)?;
    if args.remount {
        return Ok(remount::run(&args.mountpoint, &args.kernel_options)?);
    }
    let cannot_mount = |e: Error| e.context(format!("cannot mount {}", args.store.display()));
    let require = if args.serve_without_drive { drive::require_below } else { drive::require };
    args.drive().map_or(Ok(()), |drive| require(drive, &args.store)).map_err(cannot_mount)?;
    let mut underlay = Underlay::default();
    let run_here = |reporter: Arc<Reporter>| match args.supervise && args.connection().is_none() {
        true => supervise(args, daemon_argv, &reporter, inherited),
        false => daemon::serve(args, daemon_argv, &reporter, inherited),
    };
    if args.ready_pipe {
        let ready = Arc::new(ParentPipe::take()?);
        let served = match args.trial {
            true => try_out(args).and_then(|()| ready.live_here()),
            false => Reporter::new(args, Some(Arc::clone(&ready)), underlay).and_then(run_here),
        };
        return match served {
            Ok(()) => Ok(()),
            Err(e) if ready.is_waiting() => {
                ready.failed(&e);
                Err(Stop::Status(1))
            }
            Err(e) => {
                logging::to_syslog(log::Level::Error, &format!("the daemon ends with an error: {e}"));
                Err(e.into())
            }
        };
    }
    // Only the mount command makes the checks below, since a daemon that restarts must not lose its mount over them.
    let required = args.drive().filter(|_| !args.serve_without_drive);
    required.map_or(Ok(()), drive::refuse_bind_mount).map_err(cannot_mount)?;
    let Ok(tenants) = tenants::read_for_command(args).inspect_err(|e| complain(&e.to_string())) else {
        return Err(Stop::Status(2));
    };
    args.unattached_warnings().for_each(|warning| complain(&warning));
    if args.reload {
        reload::run(args, daemon_argv, tenants.as_ref())?;
        tell_of_stand_in(args);
        return Ok(());
    }
    if args.preset.is_some() && !is_root() && !args.no_supervise {
        complain(
            "warning: without root, the preset has no supervisor, watchdog or seal, so the mount ends if its daemon dies \
             (run as root, or add --no-supervise)",
        );
    }
    if args.serve_without_drive && args.drive().is_none() {
        complain(
            "warning: --serve-without-drive has no effect unless --require-drive, or DRIVE for the unit, names the drive",
        );
    }
    if let Some(tenant) = args.tenant.as_ref().filter(|tenant| tenant.as_str().ends_with(".toml")) {
        complain(&format!(
            "warning: this mounts one tenant named {tenant}; to read that file, give --tenants"
        ));
    }
    if args.make_mountpoint {
        underlay.make(&args.mountpoint)?;
    }
    let (place, running) = find_place(args)?;
    if running.is_none() && args.supervise && args.drive_fault().is_none() {
        second_mount::refuse(&place)?;
    }
    check_fuse(args)?;
    if args.drive_fault().is_none() {
        underlay::warn_of_missing_parents(&place.store);
    }
    underlay.prepare(&place, args.seal_mountpoint);
    if let Some(quota_bytes) = args.store_settings()?.quota.size_bytes
        && args.drive_fault().is_none()
    {
        shrink_warning::warn_before_mount(&place.store, quota_bytes);
    }
    if args.foreground {
        run_here(Reporter::new(args, None, underlay)?)?;
    } else {
        background::start(&place, daemon_argv)?;
        underlay.commit();
        logging::warn_if_nowhere(args);
        tell_of_stand_in(args);
    }
    Ok(())
}

/// Says if the mount that has just started is served by a stand-in.
fn tell_of_stand_in(args: &MountArgs) {
    if args.situation(Occasion::NewMount).allows_stand_in() {
        control_client::ask_for_stand_in(&args.mountpoint);
    }
}

/// Moves this process, which has no other thread yet, into the mount namespace that `file` stands for.
fn enter_mount_namespace(file: &Path) -> Result<()> {
    let entered = File::open(file).and_then(|namespace| {
        Ok(rustix::thread::move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Mount))?)
    });
    entered.map_err(cannot("enter the mount namespace", file))
}

/// Fails if a daemon with these arguments would not start. The store is in use, so only its format is read and its disk probed.
fn try_out(args: &MountArgs) -> Result<()> {
    let look = || StoreRoot::probe_disk(&args.store).and_then(|()| StoreRoot::look(&args.store));
    let storage = (!needs_no_store(args)?).then(look).transpose()?;
    if !in_force::is_recovery() {
        tenants::read(args)?;
    }
    args.attach(&args.mountpoint)?;
    logging::open_file(args)?;
    match (args.coordinator(&mut FilesInForce::for_start().coordinator)?, storage) {
        (Coordinator::Etcd(settings), Some(storage)) => EtcdLedger::new(&settings)?.try_out(storage),
        _ => Ok(()),
    }
}

/// Whether the next daemon may serve a stand-in if the store does not open. Fails if the drive is faulty and it may not.
fn needs_no_store(args: &MountArgs) -> Result<bool> {
    let occasion = Occasion::of_reload(stand_in::of_supervisor().is_some());
    let has_outline = || OutlineFile::of_supervisor().is_some_and(|file| !file.read().is_empty());
    let fault = args.drive_fault();
    let lacks_tenants = fault.is_some() && args.tenants.is_none() && !has_outline();
    let obstacle = match fault {
        Some(fault) if fault.may_hang || StoreRoot::probe_disk(&args.store).is_err() => Obstacle::Drive,
        // No store is there, perhaps because the drive is a new one.
        None if !mountpoint::is_store(&args.store) => Obstacle::Drive,
        // The store's disk works, so whatever keeps the next daemon from it lies in the options.
        _ => Obstacle::Refused,
    };
    match (choose(Situation { lacks_tenants, ..args.situation(occasion) }, obstacle), fault) {
        (Server::Store, Some(fault)) => Err(Error::new(Kind::Invalid, fault.cause.clone())),
        (server, _) => Ok(server == Server::StandIn),
    }
}

fn supervise(args: &MountArgs, argv: &[OsString], reporter: &Reporter, inherited: Inherited) -> Result<()> {
    let (place, running) = find_place(args)?;
    let setup = Setup {
        audience: reporter,
        service: Arc::clone(&reporter.service),
        place,
        settings: args.mount_settings(is_root()),
        program: other_process::installed_program()?,
        options_of: spelled::supervised,
        in_background: args.ready_pipe,
        lingers: args.take_over && !args.ready_pipe,
        inherited: Some(inherited),
    };
    supervisor::run(setup, argv, running)
}

/// Checks the store's path and the mountpoint. With `--supervise`, also finds a daemon whose mount must be taken over.
fn find_place(args: &MountArgs) -> Result<(MountPaths, Option<RunningDaemon>)> {
    match args.supervise.then(|| args.running_daemon()).transpose()?.flatten() {
        Some(running) => Ok((running.place.clone(), Some(running))),
        None => Ok((mountpoint::prepare(&args.store, &args.mountpoint)?, None)),
    }
}

/// Checks that this process can make a FUSE mount, so that it fails early and with advice.
fn check_fuse(args: &MountArgs) -> Result<()> {
    if !Path::new(DEVICE).exists() {
        let cure = format!("load the module: modprobe fuse; for a container: {CONTAINER_OPTIONS}");
        return Err(Error::new(Kind::Unsupported, format!("cannot mount: {DEVICE} does not exist ({cure})")));
    }
    if !privileges::can_mount() {
        fusermount::find().map_err(|e| e.context("cannot mount"))?;
    }
    if args.mount_settings(is_root()).allow_other && !is_root() && !user_allow_other() {
        let why = "cannot mount with --allow-other: root has not allowed it (add user_allow_other to /etc/fuse.conf)";
        return Err(Error::new(Kind::NotPermitted, why));
    }
    check_device_opens()?;
    // This is only a warning, since a replacement for fusermount3 may have another process make the mount.
    if !args.supervise && !privileges::can_mount() && !privileges::helper_can_mount() {
        complain(&format!(
            "warning: mounting needs CAP_SYS_ADMIN, which neither this process nor fusermount3 can get \
             (for a container: {CONTAINER_OPTIONS})"
        ));
    }
    Ok(())
}

/// Fails if opening the FUSE device is forbidden, and says whether its mode is the cause.
fn check_device_opens() -> Result<()> {
    let opened = File::options().read(true).write(true).open(DEVICE);
    if !opened.is_err_and(|e| e.kind() == std::io::ErrorKind::PermissionDenied) {
        return Ok(());
    }
    // A container's device filter gives EPERM, and access(2) ignores the mount option nodev.
    let why = match rustix::fs::access(DEVICE, Access::READ_OK | Access::WRITE_OK) {
        Err(Errno::ACCESS) => {
            format!("this user may not open {DEVICE} (as root: chmod 666 {DEVICE}, which is its usual mode)")
        }
        _ => {
            format!("a container or sandbox forbids opening {DEVICE} (for a container: {CONTAINER_OPTIONS})")
        }
    };
    Err(Error::new(Kind::NotPermitted, format!("cannot mount: {why}")))
}

fn user_allow_other() -> bool {
    let conf = std::fs::read_to_string("/etc/fuse.conf").unwrap_or_default();
    conf.lines().any(|line| line.trim() == "user_allow_other")
}
