//! `fencefs forget`: retires a store that will never come back, so that removals stop waiting for it.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use serde::de::IgnoredAny;
use uuid::Uuid;

use super::print;
use super::shared::control_client::ControlClient;
use super::shared::patience::{DAEMON_ANSWER_TIMEOUT, HelperProcessTask, run_task_while_store_progresses};
use super::shared::{closing, mountpoint};
use crate::control::removals::forget_at;
use crate::error::Result;

/// How long our daemon may take to find out whether the daemon of the store to be retired still runs.
const PEER_LIVENESS_CHECK_TIMEOUT: Duration = Duration::from_secs(40);

/// Permanently drop a lost host's store from the fleet, so that removals stop waiting for it
#[derive(Debug, Args)]
pub(super) struct ForgetArgs {
    /// Where to make the change. In a fleet, give a mountpoint on any other host. Outside a fleet, you can
    /// give the directory of an unmounted store, to drop the ID from that store's own records
    #[arg(value_name = "STORE-OR-MOUNTPOINT")]
    place: PathBuf,
    /// The ID of the store to drop, as `fencefs requests` shows it
    #[arg(long, value_name = "ID")]
    storage: Uuid,
    /// Drop the store even if its daemon is still running. That daemon will miss later removals, so it keeps
    /// serving keys that are reported as removed
    #[arg(long)]
    force: bool,
}

/// Retires the store, directly in the ledger if the path is a store's directory, and otherwise through the mount's daemon.
pub(super) fn run(args: &ForgetArgs) -> Result<()> {
    if run_task_while_store_progresses(HelperProcessTask::Store, &args.place, DAEMON_ANSWER_TIMEOUT)?
        .unwrap_or(false)
    {
        let store = mountpoint::resolve_possibly_missing(&args.place)?;
        closing::retry_while_store_closes(&store, || forget_at(&args.place, args.storage))?;
    } else {
        let force = if args.force { " force=yes" } else { "" };
        let line = format!("forget storage={}{force}", args.storage);
        let mut control = ControlClient::open(&args.place, DAEMON_ANSWER_TIMEOUT)?;
        control
            .ask_while_progressing::<IgnoredAny>(&line, PEER_LIVENESS_CHECK_TIMEOUT, &mut || false)?
            .require_not_refused("cannot forget")?;
    }
    print(format!("storage {} is forgotten\n", args.storage))
}
