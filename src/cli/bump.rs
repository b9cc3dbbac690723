//! `fencefs bump`: makes a fleet accept its ledger again, although a restore of etcd has set it back.
//!
//! It advances the generations far enough that no new request reuses the number of a lost one, and lets each store
//! register with etcd once more.
//!
//! # A restored ledger (docs/reference/removals.md)
//!
//! After a [restore of etcd](../removals.md#after-a-restore-of-etcd), `fencefs bump` advances the
//! generations by 1,000,000,000.
//! It does no harm if no request was lost, and fails if etcd has no ledger at the given address.
//!
//! # bump (docs/reference/formats.md)
//!
//! `--json` prints the members `from` and `to`. `from` is the highest generation that the ledger had so far.
//! All new requests get generations above `to`.

use std::path::PathBuf;

use clap::Args;
use serde_json::json;

use super::print;
use super::shared::coordinator::{self, CoordinatorParser};
use crate::config::{Coordinator, CoordinatorWords};
use crate::control::removals::bump_at;
use crate::error::{Error, Kind, Result};

/// Let the hosts of a fleet use their etcd again after it was restored from a backup
#[derive(Debug, Args)]
pub(super) struct BumpLedgerGenerationArgs {
    /// The fleet's etcd address: etcd://HOST:PORT[,HOST:PORT...]/PREFIX
    #[arg(long, value_parser = CoordinatorParser, value_name = "LEDGER", required_unless_present = "coordinator_file")]
    coordinator: Option<CoordinatorWords>,
    /// Read the etcd address and credentials from this file, which has the format that
    /// `fencefs mount --coordinator-file` takes
    #[arg(long, value_name = "FILE")]
    coordinator_file: Option<PathBuf>,
    /// Print the result as one JSON object
    #[arg(long)]
    json: bool,
}

pub(super) fn run(args: &BumpLedgerGenerationArgs) -> Result<()> {
    let words = args.coordinator.clone().unwrap_or_default();
    let Coordinator::Etcd(settings) = coordinator::load_coordinator(words, args.coordinator_file.as_deref())?
    else {
        let sentence = "bump applies only to a fleet's ledger: give an etcd:// coordinator";
        return Err(Error::new(Kind::Invalid, sentence));
    };
    let (from, to) = bump_at(&settings)?;
    if args.json {
        return print(format!("{}\n", json!({ "from": from, "to": to })));
    }
    print(format!(
        "the ledger is accepted up to generation {from}; new requests are numbered above {to}\nrestart the daemons that \
         refused it, and repeat the removals that were made after the backup\n"
    ))
}
