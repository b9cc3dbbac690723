//! A store that stands in for one that cannot serve.
//!
//! Engines do not start unless they can make directories and write small files of settings. A stand-in keeps those in
//! memory, and refuses anything as large as a value (`space/verdict.rs`). `control/stand_in.rs` says what else it serves.

pub(in crate::store) mod access;
mod change_back;
mod directories;
mod directory_settings;
mod epochs;
mod files;
mod origin;
pub(super) mod outline;
mod stored;

use std::path::Path;

use crate::error::Result;
use crate::ledger::LedgerSummary;
use crate::scope::Generation;
use crate::store::disk::superseded::OpeningStore;
use crate::store::{Store, StoreRoot};

impl Store {
    /// Makes this store the stand-in for the one at `path`, which another process is opening. That store has
    /// applied or accepted the removals in its `ledger`.
    pub(crate) fn stand_in_while_opening(
        &self,
        path: &Path,
        ledger: &LedgerSummary,
        has_attached: bool,
    ) -> Result<()> {
        let layout = StoreRoot::shards_of(path)?.map(|shards| (shards, ledger.removed.clone()));
        let opening = OpeningStore::new(path, layout, has_attached);
        self.evict_unlisted(&opening)?;
        self.disk.health().opening.get_or_init(|| opening);
        self.raise_epochs(&ledger.removed, &ledger.baseline, Generation(0))
    }
}
