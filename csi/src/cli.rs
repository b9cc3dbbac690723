//! The command line, and the process from start to SIGTERM.

use std::future::poll_fn;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use std::{fs, io, thread};

use clap::{Args, Parser, Subcommand};
use rustix::fs::Mode;
use tokio::runtime::Runtime;
use tokio::signal::unix::{SignalKind, signal};

use crate::api::Kubernetes;
use crate::binder::SharedClaimBinder;
use crate::driver::{Driver, VolumeLocks, WakeSignal};
use crate::error::{FailureLogDeduplicator, Result, missing_field_error, os_error};
use crate::leftovers::{self, HelmChartDrive};
use crate::shared::SharedClaimReconciler;
use crate::{adapters, cpu_weight, drive, mount_table, parameters, repair, server};

/// Serve the tenants of a fencefs mount as Kubernetes volumes
#[derive(Parser)]
#[command(
    name = "fencefs-csi",
    version,
    args_conflicts_with_subcommands = true,
    arg_required_else_help = true
)]
#[command(after_help = "Example:\n  fencefs-csi --endpoint unix:///csi/csi.sock --mount /mnt/cache")]
struct CommandLine {
    #[command(flatten)]
    serve: Option<ServeCsiArgs>,
    #[command(subcommand)]
    command: Option<Command>,
    /// How much to log: error, warn, info or debug. The log goes to stderr
    #[arg(long, value_name = "LEVEL", default_value = "info", global = true)]
    log_level: log::LevelFilter,
}

#[derive(Subcommand)]
enum Command {
    /// Check that a drive is mounted at the node's DIRECTORY, or format blank devices and mount them there
    PrepareNode {
        #[command(flatten)]
        drive: PrepareNodeArgs,
        /// If the drive cannot be prepared, report that but exit with 0, so that the pod starts without the
        /// drive
        #[arg(long)]
        may_fail: bool,
    },
    /// Delete the store in the node's DIRECTORY once its daemon has exited, and make the devices blank again
    EraseNode(PrepareNodeArgs),
    /// Wait until the node has no store on the given drives, nor on any that its driver has noted
    AwaitErased {
        /// The directory that kubelet uses on the node
        #[arg(value_parser = parse_absolute)]
        kubelet_directory: PathBuf,
        /// The chart's drive.type and drive.path
        #[arg(value_name = "TYPE:PATH")]
        drives: Vec<HelmChartDrive>,
    },
    /// Create, enlarge and delete the PersistentVolumes of shared claims. This needs no mount, so it can run on
    /// any node
    BindClaims {
        /// The driver's name, as in the StorageClass objects
        #[arg(long, value_name = "NAME", default_value = "csi.fencefs", value_parser = parse_name)]
        driver_name: String,
        /// A kubeconfig file for the cluster [default: use the pod's service account]
        #[arg(long, value_name = "FILE")]
        kubeconfig: Option<PathBuf>,
    },
    /// Do nothing until SIGTERM. The chart runs this in the pod that reserves the daemon's memory
    Idle,
    /// Copy the Python package with the engines' adapters into DIRECTORY
    CopyAdapters {
        /// Where to copy the package: a volume that the engine has in its PYTHONPATH
        directory: PathBuf,
        /// The directory to copy from, which holds the unpacked wheel of the package
        #[arg(long, value_name = "DIRECTORY", default_value = "/usr/share/fencefs/adapters")]
        from: PathBuf,
    },
}

#[derive(Args)]
struct PrepareNodeArgs {
    /// The node's directory that contains the store. Give the path as the node's process 1 sees it, not as
    /// the container does
    #[arg(value_parser = parse_absolute)]
    directory: PathBuf,
    /// A block device for the store. It must be blank, or formatted by an earlier prepare-node. Several
    /// devices are joined as RAID 0
    #[arg(long = "device", value_name = "DEVICE", value_parser = parse_absolute)]
    devices: Vec<PathBuf>,
    /// The directory that contains the store's mountpoint, if that is not DIRECTORY. The drive is then also
    /// mounted at PARENT/drive
    #[arg(long, value_name = "PARENT", value_parser = parse_absolute)]
    mount_parent: Option<PathBuf>,
    /// Keep running instead of exiting, as a DaemonSet's container must. With this option, prepare-node
    /// repeats its work every ten seconds, even after a failure
    #[arg(long)]
    stay: bool,
}

/// How often `prepare-node --stay` repeats its work.
const PREPARE_REPEAT_INTERVAL: Duration = Duration::from_secs(10);

impl PrepareNodeArgs {
    /// Prepares the drive. `may_fail` or `--stay` only logs a failure: an exit makes the pod unready and stops a rollout.
    fn check_or_format_and_mount(&self, may_fail: bool) -> Result<()> {
        let mut failures = FailureLogDeduplicator::default();
        loop {
            match drive::ensure_drive_mounted_and_bound(
                &self.directory,
                &self.devices,
                self.mount_parent.as_deref(),
            ) {
                done if may_fail || self.stay => failures.log("the node has no drive", [done]),
                done => return done,
            }
            if !self.stay {
                return Ok(());
            }
            thread::sleep(PREPARE_REPEAT_INTERVAL);
        }
    }

    fn erase(&self) -> Result<()> {
        drive::erase(&self.directory, &self.devices, self.mount_parent.as_deref())?;
        if self.stay {
            loop {
                thread::park();
            }
        }
        Ok(())
    }
}

#[derive(Args)]
struct ServeCsiArgs {
    /// The Unix socket on which to serve the CSI calls. Only the socket's owner can connect to it
    #[arg(long, env = "CSI_ENDPOINT", value_name = "unix:///PATH", value_parser = parse_endpoint)]
    endpoint: PathBuf,
    /// The mountpoint of the node's store. The driver can start before the store is mounted there
    #[arg(long, value_name = "MOUNTPOINT")]
    mount: PathBuf,
    /// The node's name, of at most 63 characters. The driver reports it as the value of the topology key
    /// DRIVER-NAME/node [default: the host name]
    #[arg(long, value_name = "NAME", value_parser = parse_name)]
    node_id: Option<String>,
    /// The driver's name, as in the CSIDriver and StorageClass objects. If a node has several stores, each
    /// needs a driver with a name of its own
    #[arg(long, value_name = "NAME", default_value = "csi.fencefs", value_parser = parse_name)]
    driver_name: String,
    /// The size of an inline volume that gives no size, which is also the largest size that one may ask for.
    /// As in Kubernetes, Gi uses powers of 1024 and G powers of 1000
    #[arg(long, value_name = "SIZE", default_value = "10Gi", value_parser = parameters::parse_size)]
    max_inline_size: u64,
    /// How often to check whether a shared claim that this node has served was enlarged or deleted. The
    /// driver watches the claims, so a check that finds no change sends no request to Kubernetes
    #[arg(long, value_name = "SECONDS", default_value_t = 30, value_parser = clap::value_parser!(u32).range(1..))]
    claim_check_interval: u32,
    /// A kubeconfig file for the cluster that is asked about shared claims [default: use the pod's service
    /// account]
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// The chart's drive.type and drive.path. The driver notes them beside its socket, for await-erased
    #[arg(long, env = "FENCEFS_CSI_DRIVE", value_name = "TYPE:PATH")]
    drive: Option<HelmChartDrive>,
    /// Keep the CPU weight of the daemon's pods at least as high as a request of MILLICORES would make it. A
    /// failure is only logged
    #[arg(long, env = "FENCEFS_CSI_DAEMON_CPU", value_name = "MILLICORES")]
    daemon_cpu: Option<u64>,
    /// The namespace of the daemon's and the driver's pods, for --daemon-cpu
    #[arg(long, env = "FENCEFS_CSI_NAMESPACE", value_name = "NAME", default_value = "fencefs")]
    namespace: String,
    /// The directory below which the node's /sys/fs/cgroup and /var/log/containers are mounted, for --daemon-cpu
    #[arg(long, value_name = "DIRECTORY", default_value = "/node")]
    node_root: PathBuf,
}

/// Parses the arguments, or instead the words of `FENCEFS_CSI_COMMAND` if that is set. The chart of 0.8.0 passes commands
/// this way to an image of another tag. Its arguments then do nothing, and would let the check after `erase` pass.
fn parse_command_line() -> CommandLine {
    match std::env::var("FENCEFS_CSI_COMMAND") {
        Ok(words) => CommandLine::parse_from(["fencefs-csi"].into_iter().chain(words.split_whitespace())),
        Err(_) => CommandLine::parse(),
    }
}

fn parse_absolute(text: &str) -> std::result::Result<PathBuf, &'static str> {
    text.starts_with('/').then(|| text.into()).ok_or("expected an absolute path")
}

fn parse_endpoint(text: &str) -> std::result::Result<PathBuf, &'static str> {
    let path = Path::new(text.strip_prefix("unix://").or(text.strip_prefix("unix:")).unwrap_or(text));
    path.is_absolute().then(|| path.to_owned()).ok_or("expected a Unix socket such as unix:///csi/csi.sock")
}

/// Parses the driver's or the node's name. Both become part of a node label, and so must follow its syntax.
fn parse_name(text: &str) -> std::result::Result<String, &'static str> {
    let alphanumeric = |c: char| c.is_ascii_alphanumeric();
    let is_valid = text.len() <= 63
        && text.starts_with(alphanumeric)
        && text.ends_with(alphanumeric)
        && text.chars().all(|c| alphanumeric(c) || ".-".contains(c));
    is_valid
        .then(|| text.to_owned())
        .ok_or("expected up to 63 letters and digits, with dots or dashes between them")
}

/// Runs the driver until SIGTERM or SIGINT. Published volumes stay mounted.
pub fn run() -> ExitCode {
    let args = parse_command_line();
    env_logger::Builder::new()
        .filter_module(env!("CARGO_CRATE_NAME"), args.log_level)
        .format_target(false)
        .init();
    let done = match args.command {
        Some(Command::PrepareNode { drive, may_fail }) => drive.check_or_format_and_mount(may_fail),
        Some(Command::EraseNode(drive)) => drive.erase(),
        Some(Command::AwaitErased { kubelet_directory, drives }) => {
            leftovers::wait_until_drives_have_no_store(&kubelet_directory, &drives)
        }
        Some(Command::BindClaims { driver_name, kubeconfig }) => {
            bind_claims(driver_name, kubeconfig.as_deref())
        }
        Some(Command::Idle) => new_runtime().and_then(run_until_signal),
        Some(Command::CopyAdapters { directory, from }) => adapters::copy_python_package(&from, &directory),
        None => args.serve.ok_or_else(|| missing_field_error("--endpoint")).and_then(start),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            eprintln!("fencefs-csi: {}", e.message());
            ExitCode::FAILURE
        }
    }
}

fn new_runtime() -> Result<Runtime> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(|e| os_error("cannot start the event loop", e))
}

/// Catches SIGTERM and SIGINT from now on, and returns a future that waits for either. A container's process 1
/// gets only the signals that it catches.
fn stop_signal() -> io::Result<impl Future<Output = ()>> {
    let mut signals = [signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?];
    Ok(poll_fn(move |context| match signals.iter_mut().any(|signal| signal.poll_recv(context).is_ready()) {
        true => Poll::Ready(()),
        false => Poll::Pending,
    }))
}

fn run_until_signal(runtime: Runtime) -> Result<()> {
    let stopped = runtime.block_on(async {
        stop_signal().map_err(|e| os_error("cannot catch signals", e))?.await;
        Ok(())
    });
    leak_runtime(runtime);
    stopped
}

/// Keeps the runtime until the process ends. Other threads wait on its timers, which would panic after a shutdown.
fn leak_runtime(runtime: Runtime) {
    std::mem::forget(runtime);
}

fn bind_claims(driver_name: String, kubeconfig: Option<&Path>) -> Result<()> {
    let runtime = new_runtime()?;
    let api = Kubernetes::connect(kubeconfig, runtime.handle().clone())?;
    let binder = SharedClaimBinder::start(api, driver_name)?;
    thread::Builder::new()
        .name("binder".into())
        .spawn(move || binder.run())
        .map_err(|e| os_error("cannot start a thread", e))?;
    run_until_signal(runtime)
}

fn start(args: ServeCsiArgs) -> Result<()> {
    // Keep the socket private, because access to it is access to every volume.
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
    if let Some(drive) = &args.drive
        && let Err(e) = drive.add_to_drive_list(&args.endpoint)
    {
        log::warn!("erasing with a wrong drive.path would go unnoticed: {}", e.message());
    }
    let mountpoint = std::path::absolute(&args.mount).map_err(|e| os_error("cannot resolve --mount", e))?;
    let driver = Arc::new(Driver {
        name: args.driver_name,
        node_id: args
            .node_id
            .unwrap_or_else(|| rustix::system::uname().nodename().to_string_lossy().into_owned()),
        mountpoint: mount_table::resolve_parent_directory(&mountpoint)?,
        max_inline_bytes: args.max_inline_size,
        locks: VolumeLocks::default(),
        shared_claims_due: WakeSignal::default(),
    });
    let failed = |e| os_error(format!("cannot serve at {}", args.endpoint.display()), e);
    let runtime = new_runtime()?;
    let interval = Duration::from_secs(args.claim_check_interval.into());
    let claims = SharedClaimReconciler::new(args.kubeconfig, runtime.handle().clone(), interval);
    let of_claims = Arc::clone(&driver);
    thread::Builder::new().name("shared".into()).spawn(move || claims.watch(&of_claims)).map_err(failed)?;
    if let Some(millicores) = args.daemon_cpu {
        let keep =
            move || cpu_weight::maintain_daemon_pod_weights(&args.node_root, &args.namespace, millicores);
        thread::Builder::new().name("cpu-weight".into()).spawn(keep).map_err(failed)?;
    }
    let served = runtime.block_on(serve_until_signal(&args.endpoint, driver));
    // A call may be waiting for a hung daemon, so do not wait for it. Its caller repeats it with the next driver.
    leak_runtime(runtime);
    served.map_err(failed)
}

async fn serve_until_signal(socket: &Path, driver: Arc<Driver>) -> io::Result<()> {
    let stopped = stop_signal()?;
    let listener = server::listen(socket).await?;
    log::info!("serving {} at {}", driver.mountpoint.display(), socket.display());
    tokio::spawn(server::serve(listener, Arc::clone(&driver)));
    thread::Builder::new().name("repair".into()).spawn(move || repair::watch_and_rebind_volumes(&driver))?;
    stopped.await;
    fs::remove_file(socket)
}
