//! Whether this program could serve a mount that another daemon serves: asked before that one lets go of it. The store is
//! in use, so of it only what nobody changes is looked at; the coordinator is asked for what a start needs of it.

use super::args::MountArgs;
use super::logging;
use crate::config::Coordinator;
use crate::error::Result;
use crate::ledger::EtcdLedger;
use crate::store::StoreRoot;

/// An error where a daemon of these arguments would not start.
pub(super) fn run(args: &MountArgs) -> Result<()> {
    let storage = StoreRoot::look(&args.store)?;
    args.attach(&args.mountpoint)?;
    logging::open_file(args)?;
    match args.coordinator()? {
        Coordinator::Local => Ok(()),
        Coordinator::Etcd(settings) => EtcdLedger::new(&settings)?.try_out(storage),
    }
}
