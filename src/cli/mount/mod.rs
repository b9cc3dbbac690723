//! `fencefs mount`: checks what it can, and then becomes a daemon or a supervisor, or starts one in the background.

pub(super) mod args;
mod background;
mod changes;
mod counts_file;
mod daemon;
mod dead_mounts;
mod drive;
pub(super) mod drive_check;
mod drive_watch;
mod first_steps;
mod in_force;
pub(super) mod logging;
pub(super) mod merged;
mod on_signal;
pub(super) mod options;
mod outline_file;
mod reload;
mod remount;
mod reporter;
mod second_mount;
mod shared_disk;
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
use super::{EarlyExit, os_error_mapper, print_to_stderr};
use crate::channels::pipe::ParentPipe;
use crate::channels::protocol;
use crate::config::{Coordinator, TenantsFile};
use crate::control::metrics_server::Listener;
use crate::error::{Error, Kind, Result};
use crate::ledger::EtcdLedger;
use crate::os::device::{DEVICE, Inherited};
use crate::os::privileges::{self, DOCKER_RUN_MOUNT_OPTIONS, is_root};
use crate::os::{fusermount, inheritance, kernel, memory, other_process};
use crate::store::StoreRoot;
use crate::supervision::place::MountPaths;
use crate::supervision::running_daemon::RunningDaemon;
use crate::supervision::serving::{
    DaemonStartReason, StandInConditions, StoreOrStandIn, StoreUnavailableCause, choose_store_or_stand_in,
};
use crate::supervision::setup::SupervisorSetup;
use crate::supervision::supervisor;
use args::MountArgs;
use in_force::AppliedConfigFileContents;
use options::spelled;
use outline_file::OutlineFile;
use reporter::LifecycleReporter;
use underlay::UndoableMountpointChanges;

/// Runs `fencefs mount`. The daemon or supervisor runs in this process, or in a child that is started in the background.
pub(super) fn run(args: &MountArgs, daemon_argv: &[OsString]) -> Result<(), EarlyExit> {
    let inherited = Inherited::note();
    kernel::require_openat2()?;
    memory::tune_allocator();
    args.namespace.as_deref().map_or(Ok(()), enter_mount_namespace)?;
    if let Some(typed) = &args.remount {
        return remount::run(args, typed, check_and_reload);
    }
    if args.reload {
        return check_and_reload(args, daemon_argv);
    }
    require_drive(args)?;
    let mut underlay = UndoableMountpointChanges::default();
    let run_here = |reporter: Arc<LifecycleReporter>| {
        inheritance::lift_limits();
        match args.supervise && args.connection_from_supervisor().is_none() {
            true => supervise(args, daemon_argv, &reporter, inherited),
            false => daemon::serve(args, daemon_argv, &reporter, inherited),
        }
    };
    if args.ready_pipe {
        let ready = Arc::new(ParentPipe::take_from_stdout()?);
        let served = check_parent_if_supervised(args).and_then(|()| match args.trial {
            true => check_daemon_would_start(args).and_then(|()| ready.report_live_without_detaching()),
            false => LifecycleReporter::new(args, Some(Arc::clone(&ready)), underlay).and_then(run_here),
        });
        return match served {
            Ok(()) => Ok(()),
            Err(e) if ready.is_parent_awaiting_mount() => {
                ready.report_failure(&e);
                Err(EarlyExit::Status(1))
            }
            Err(e) => {
                logging::to_syslog(log::Level::Error, &format!("the daemon ends with an error: {e}"));
                Err(e.into())
            }
        };
    }
    check_for_command(args)?;
    if args.preset.is_some() && !is_root() && !args.no_supervise {
        print_to_stderr(
            "warning: without root, the preset has no supervisor, watchdog or seal, so the mount ends if its daemon dies \
             (run as root, or add --no-supervise)",
        );
    }
    if args.serve_without_drive && args.required_drive().is_none() {
        print_to_stderr(
            "warning: --serve-without-drive has no effect unless --require-drive, or DRIVE for the unit, names the drive",
        );
    }
    if let Some(tenant) = args.tenant.as_ref().filter(|tenant| tenant.as_str().ends_with(".toml")) {
        print_to_stderr(&format!(
            "warning: this mounts one tenant named {tenant}; to read that file, give --tenants"
        ));
    }
    if args.make_mountpoint {
        underlay.create_missing_dirs(&args.mountpoint)?;
    }
    let (place, running) = resolve_paths_and_find_daemon(args)?;
    if running.is_none() && args.supervise && args.drive_fault().is_none() {
        second_mount::refuse_if_store_mounted_elsewhere(&place)?;
    }
    check_can_mount_fuse(args)?;
    // With `--max-wait`, the daemon would find the port taken only after it has opened the store.
    if let Some(address) = args.metrics_listen.filter(|_| running.is_none() && args.max_wait.is_some()) {
        Listener::bind(address)?;
    }
    if args.drive_fault().is_none() {
        underlay::warn_of_missing_parents(&place.store);
    }
    underlay.inspect_covered_directory(&place, args.seal_mountpoint);
    if let Some(quota_bytes) = args.store_settings()?.quota.size_bytes
        && args.drive_fault().is_none()
    {
        shrink_warning::warn_before_mount(&place.store, quota_bytes);
    }
    if args.foreground {
        run_here(LifecycleReporter::new(args, None, underlay)?)?;
    } else {
        background::start(&place, daemon_argv)?;
        underlay.commit();
        logging::warn_if_no_log_destination(args);
        first_steps::print_on_terminal(args);
        warn_if_stand_in_store_serves(args);
    }
    Ok(())
}

/// Gives the running mount these options in place of its present ones.
pub(super) fn check_and_reload(args: &MountArgs, daemon_argv: &[OsString]) -> Result<(), EarlyExit> {
    require_drive(args)?;
    let tenants = check_for_command(args)?;
    reload::run(args, daemon_argv, tenants.as_ref())?;
    warn_if_stand_in_store_serves(args);
    Ok(())
}

/// Fails if too old a supervisor has started this daemon or trial. That supervisor then goes on with its own program.
fn check_parent_if_supervised(args: &MountArgs) -> Result<()> {
    if args.trial || args.connection_from_supervisor().is_some() {
        protocol::check_supervisor(std::os::unix::process::parent_id())?;
    }
    Ok(())
}

fn require_drive(args: &MountArgs) -> Result<()> {
    let require = if args.serve_without_drive {
        drive::require_store_below_drive
    } else {
        drive::require_store_on_mounted_drive
    };
    args.required_drive().map_or(Ok(()), |drive| require(drive, &args.store)).map_err(cannot_mount(args))
}

/// The checks that only a command makes, since a daemon that restarts must not lose its mount over them.
fn check_for_command(args: &MountArgs) -> Result<Option<TenantsFile>, EarlyExit> {
    let required = args.required_drive().filter(|_| !args.serve_without_drive);
    required.map_or(Ok(()), drive::refuse_bind_mount).map_err(cannot_mount(args))?;
    let Ok(tenants) = tenants::read_for_command(args).inspect_err(|e| print_to_stderr(&e.to_string())) else {
        return Err(EarlyExit::Status(2));
    };
    args.overridden_attach_warnings().for_each(|warning| print_to_stderr(&warning));
    Ok(tenants)
}

fn cannot_mount(args: &MountArgs) -> impl Fn(Error) -> Error {
    |e| e.context(format!("cannot mount {}", args.store.display()))
}

/// Warns if the mount that has just started serves a stand-in store instead of the real one.
fn warn_if_stand_in_store_serves(args: &MountArgs) {
    if args.stand_in_store_conditions(DaemonStartReason::NewMount).allows_stand_in() {
        control_client::query_and_warn_if_stand_in_store(&args.mountpoint);
    }
}

/// Moves this process, which has no other thread yet, into the mount namespace that `file` stands for.
fn enter_mount_namespace(file: &Path) -> Result<()> {
    let entered = File::open(file).and_then(|namespace| {
        Ok(rustix::thread::move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Mount))?)
    });
    entered.map_err(os_error_mapper("enter the mount namespace", file))
}

/// Fails if a daemon with these arguments would not start. The store is in use, so only its format is read and its disk probed.
fn check_daemon_would_start(args: &MountArgs) -> Result<()> {
    let look = || StoreRoot::probe_disk(&args.store).and_then(|()| StoreRoot::look(&args.store));
    let storage = (!may_use_stand_in_store(args)?).then(look).transpose()?;
    if !in_force::is_restart_without_reload() {
        tenants::read(args)?;
    }
    args.attach_legacy_settings(&args.mountpoint)?;
    logging::open_file(args)?;
    match (args.coordinator(&mut AppliedConfigFileContents::inherited_if_restart().coordinator)?, storage) {
        (Coordinator::Etcd(settings), Some(storage)) => EtcdLedger::new(&settings)?.try_out(storage),
        _ => Ok(()),
    }
}

/// Whether the next daemon may serve a stand-in store if the real one fails. Fails if it may not and the drive is faulty.
fn may_use_stand_in_store(args: &MountArgs) -> Result<bool> {
    let occasion = DaemonStartReason::of_reload(stand_in::stand_in_dir_of_supervisor().is_some());
    let has_outline = || OutlineFile::of_supervisor().is_some_and(|file| !file.read().is_empty());
    let fault = args.drive_fault();
    let lacks_tenants = fault.is_some() && args.tenants.is_none() && !has_outline();
    let obstacle = match fault {
        Some(fault) if fault.may_hang || StoreRoot::probe_disk(&args.store).is_err() => {
            StoreUnavailableCause::Drive
        }
        // No store is there, perhaps because the drive is a new one.
        None if !mountpoint::is_store(&args.store) => StoreUnavailableCause::Drive,
        // The store's disk works, so only the mount options can keep the next daemon from opening the store.
        _ => StoreUnavailableCause::Refused,
    };
    match (
        choose_store_or_stand_in(
            StandInConditions { lacks_tenants, ..args.stand_in_store_conditions(occasion) },
            obstacle,
        ),
        fault,
    ) {
        (StoreOrStandIn::Store, Some(fault)) => Err(Error::new(Kind::Invalid, fault.cause.clone())),
        (server, _) => Ok(server == StoreOrStandIn::StandIn),
    }
}

fn supervise(
    args: &MountArgs,
    argv: &[OsString],
    reporter: &LifecycleReporter,
    inherited: Inherited,
) -> Result<()> {
    let (place, running) = resolve_paths_and_find_daemon(args)?;
    let setup = SupervisorSetup {
        audience: reporter,
        service: Arc::clone(&reporter.service),
        place,
        settings: args.mount_settings(is_root()),
        program: other_process::installed_program()?,
        options_of: spelled::split_off_supervisor_options,
        in_background: args.ready_pipe,
        lingers: args.take_over && !args.ready_pipe,
        inherited: Some(inherited),
        started_in: std::env::current_dir().unwrap_or_else(|_| "/".into()),
    };
    std::env::set_current_dir("/").map_err(|e| Error::os("cannot change to the root directory", e))?;
    supervisor::run(setup, argv, running)
}

/// Checks the store's path and the mountpoint. With `--supervise`, also finds a daemon whose mount must be taken over.
fn resolve_paths_and_find_daemon(args: &MountArgs) -> Result<(MountPaths, Option<RunningDaemon>)> {
    match args.supervise.then(|| args.running_daemon()).transpose()?.flatten() {
        Some(running) => Ok((running.place.clone(), Some(running))),
        None => Ok((mountpoint::prepare(&args.store, &args.mountpoint)?, None)),
    }
}

/// Checks that this process can make a FUSE mount, so that it fails early and with advice.
fn check_can_mount_fuse(args: &MountArgs) -> Result<()> {
    if !Path::new(DEVICE).exists() {
        let cure = format!("load the module: modprobe fuse; for a container: {DOCKER_RUN_MOUNT_OPTIONS}");
        return Err(Error::new(Kind::Unsupported, format!("cannot mount: {DEVICE} does not exist ({cure})")));
    }
    if !privileges::can_mount() {
        fusermount::find().map_err(|e| e.context("cannot mount"))?;
    }
    if args.mount_settings(is_root()).allow_other && !is_root() && !fuse_conf_has_user_allow_other() {
        let why = "cannot mount with --allow-other: root has not allowed it (add user_allow_other to /etc/fuse.conf)";
        return Err(Error::new(Kind::NotPermitted, why));
    }
    check_device_opens()?;
    // This is only a warning, since a replacement for fusermount3 may have another process make the mount.
    if !args.supervise && !privileges::can_mount() && !privileges::can_setuid_helper_mount() {
        print_to_stderr(&format!(
            "warning: mounting needs CAP_SYS_ADMIN, which neither this process nor fusermount3 can get \
             (for a container: {DOCKER_RUN_MOUNT_OPTIONS})"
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
            format!(
                "a container or sandbox forbids opening {DEVICE} (for a container: {DOCKER_RUN_MOUNT_OPTIONS})"
            )
        }
    };
    Err(Error::new(Kind::NotPermitted, format!("cannot mount: {why}")))
}

fn fuse_conf_has_user_allow_other() -> bool {
    let conf = std::fs::read_to_string("/etc/fuse.conf").unwrap_or_default();
    conf.lines().any(|line| line.trim() == "user_allow_other")
}
