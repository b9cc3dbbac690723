//! A *stand-in* is a temporary fallback store that serves while the real store is being opened, or its drive is missing.
//!
//! Inference engines do not start unless they can make directories and write small settings files. A stand-in keeps those
//! in memory, and refuses anything as large as a value (`meter/verdict.rs`). See also `control/stand_in.rs`.
//!
//! `StandInTransfer` owns the names that a stand-in has reported as absent. It also reads the other store through that
//! store's `StandInTransfer`.

pub(crate) mod absent;
pub(in crate::store) mod access;
mod change_back;
pub(in crate::store) mod directories;
pub(in crate::store) mod directory_settings;
mod drop_absent;
mod epochs;
mod files;
mod misses;
mod origin;
pub(in crate::store) mod outline;
mod small_files;
mod stored;

use std::path::Path;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use crate::error::Result;
use crate::ledger::LedgerSummary;
use crate::scope::Generation;
use crate::store::StoreRoot;
use crate::store::base::Base;
use crate::store::base::disk::superseded::StoreBeingOpened;
use crate::store::names::namespace::NamespaceEditor;
use crate::store::names::tenants::TenantEditor;
use crate::store::records::Records;
use crate::store::removal::Remover;
use crate::store::service::disk_check::DiskCheck;
use crate::store::space::lifetimes::KeyLifetimes;
use crate::store::space::quotas::Quotas;
use crate::store::values::attributes::AttributeWriter;
use crate::store::values::reader::ValueReader;
use crate::store::values::tree::KeyTree;
use crate::store::values::writer::ValueWriter;

/// Carries directories, files and epochs between the real store and the stand-in store that serves while it cannot.
pub(crate) struct StandInTransfer {
    absent: Mutex<absent::AbsentNames>,
    outline_with_pins: OnceLock<Arc<outline::Outline>>,
    /// Whether this store had neither keys nor tenants of its own, before it dropped any.
    was_unused: OnceLock<bool>,
    disk_check: Arc<DiskCheck>,
    namespace: Arc<NamespaceEditor>,
    tenants: Arc<TenantEditor>,
    writer: Arc<ValueWriter>,
    attributes: Arc<AttributeWriter>,
    reader: Arc<ValueReader>,
    tree: Arc<KeyTree>,
    remover: Arc<Remover>,
    lifetimes: Arc<KeyLifetimes>,
    quotas: Arc<Quotas>,
    records: Arc<Records>,
    base: Arc<Base>,
}

impl StandInTransfer {
    #[expect(clippy::too_many_arguments, reason = "the arguments are the components that this one may call")]
    pub(in crate::store) fn new(
        base: &Arc<Base>,
        records: &Arc<Records>,
        quotas: &Arc<Quotas>,
        lifetimes: &Arc<KeyLifetimes>,
        remover: &Arc<Remover>,
        tree: &Arc<KeyTree>,
        reader: &Arc<ValueReader>,
        attributes: &Arc<AttributeWriter>,
        writer: &Arc<ValueWriter>,
        tenants: &Arc<TenantEditor>,
        namespace: &Arc<NamespaceEditor>,
        disk_check: &Arc<DiskCheck>,
    ) -> Self {
        StandInTransfer {
            absent: Mutex::default(),
            outline_with_pins: OnceLock::new(),
            was_unused: OnceLock::new(),
            disk_check: Arc::clone(disk_check),
            namespace: Arc::clone(namespace),
            tenants: Arc::clone(tenants),
            writer: Arc::clone(writer),
            attributes: Arc::clone(attributes),
            reader: Arc::clone(reader),
            tree: Arc::clone(tree),
            remover: Arc::clone(remover),
            lifetimes: Arc::clone(lifetimes),
            quotas: Arc::clone(quotas),
            records: Arc::clone(records),
            base: Arc::clone(base),
        }
    }

    /// Makes this the stand-in store for the one at `path`, which another process is opening. That store has applied or
    /// accepted the removals in its `ledger`. `has_current_values` says that it will serve the values that it has.
    pub(crate) fn become_stand_in_for_opening_store(
        &self,
        path: &Path,
        ledger: &LedgerSummary,
        has_attached: bool,
        has_current_values: bool,
    ) -> Result<()> {
        let layout = StoreRoot::read_shard_layout(path)?.map(|shards| (shards, ledger.removed.clone()));
        let mut opening = StoreBeingOpened::new(path, layout, has_attached);
        opening.has_current_values = has_current_values;
        self.evict_files_from_drive_outage(&opening)?;
        self.base.disk.health().opening.get_or_init(|| opening);
        self.apply_unseen_removals(&ledger.removed, &ledger.baseline, Generation(0))
    }
}
