//! `fencefs guard`: the process that `mount` starts beside a daemon, to abort the FUSE connection if the daemon dies.

use clap::Args;

use super::mount::logging;
use super::shared::outlet;
use crate::error::Result;

/// Abort a mount when its daemon dies (started by `mount`)
#[derive(Debug, Args)]
pub(super) struct AbortOnDaemonDeathArgs {
    /// The process ID of the daemon to watch
    #[arg(long)]
    daemon: u32,
    /// The supervisor, which can start another daemon for the mount. The connection is aborted only if neither can serve
    #[arg(long, value_name = "PID")]
    supervisor: Option<u32>,
    /// Keep the connection even if the dead daemon is stuck on its drive, since the supervisor does not wait for it
    #[arg(long)]
    may_stay: bool,
    /// Log to syslog
    #[arg(long)]
    syslog: bool,
    /// The mountpoint that the daemon serves
    mountpoint: std::path::PathBuf,
}

pub(super) fn run(args: &AbortOnDaemonDeathArgs) -> Result<()> {
    if crate::supervision::guard::abort_connection_on_daemon_death(
        args.daemon,
        args.supervisor,
        args.may_stay,
    )? {
        if args.syslog {
            logging::also_log_to_syslog(&args.mountpoint)?;
        }
        logging::install(log::LevelFilter::Error, None)?;
        log::error!(
            "the daemon (process {}) was killed or has crashed, and the mount no longer answers; mount it again (--supervise does that by itself)",
            args.daemon
        );
        outlet::flush_before_exit(outlet::FAILURE_EXIT_FLUSH_TIMEOUT);
    }
    Ok(())
}
