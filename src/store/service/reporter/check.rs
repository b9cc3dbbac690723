//! Compares the index with the disk, for `fencefs status --check`.

use std::collections::BTreeMap;

use super::StatusReporter;
use crate::error::{Kind, Result};
use crate::key::Tenant;
use crate::long_step::{LongStep, LongStepKind};
use crate::store::base::index::NodeState;
use crate::store::space::meter::recount::SizeRecountResult;

/// The mismatches between the index and one tenant's records.
#[derive(Default)]
pub(in crate::store) struct IndexDiskMismatches {
    differing: u64,
    counted_bytes: u64,
    disk_bytes: u64,
    missing: u64,
    unreadable: Option<String>,
}

impl IndexDiskMismatches {
    fn messages(self, tenant: &Tenant) -> Vec<String> {
        let IndexDiskMismatches { differing, counted_bytes, disk_bytes, missing, unreadable } = self;
        let mut found = Vec::new();
        if differing > 0 {
            found.push(format!(
                "{differing} records of tenant {tenant} occupy {disk_bytes} bytes on the disk, and {counted_bytes} were counted; the count is corrected"
            ));
        }
        if missing > 0 {
            found
                .push(format!("{missing} records of tenant {tenant} are counted, and missing from the disk"));
        }
        found.extend(unreadable.map(|why| format!("a record of tenant {tenant} cannot be compared: {why}")));
        found
    }
}

impl StatusReporter {
    /// Compares each record's counted size with its file, corrects it, and returns a message for each kind of mismatch.
    /// Other operations go on meanwhile. Values that are being written, or are in an attached directory, are left out.
    ///
    /// # Errors
    /// If the disk has failed or cannot read a record. That says nothing about the accounting.
    pub(crate) fn check_against_disk(&self) -> Result<Vec<String>> {
        self.base.disk.health().require_working()?;
        let ids = self.base.index.nodes_where(|node| node.state == NodeState::Linked);
        let mut by_tenant: BTreeMap<Tenant, IndexDiskMismatches> = BTreeMap::new();
        let step = LongStep::begin(LongStepKind::Checking);
        for id in ids.take_while(|_| !self.remover.are_long_walks_told_to_stop()) {
            let compared = self.meter.recount_record(id);
            step.advance(1);
            if matches!(compared, Ok(SizeRecountResult::Agrees)) {
                continue;
            }
            let Ok(tenant_epoch) = self.base.tenant_epoch_of(id) else { continue };
            let faults = by_tenant.entry(tenant_epoch.tenant.clone()).or_default();
            match compared {
                Ok(SizeRecountResult::Agrees) => {}
                Ok(SizeRecountResult::Differs { counted_bytes, disk_bytes }) => {
                    faults.differing += 1;
                    faults.counted_bytes += counted_bytes;
                    faults.disk_bytes += disk_bytes;
                }
                Ok(SizeRecountResult::Missing) => faults.missing += 1,
                Err(e) if e.is_of_disk() && e.kind() != Kind::Corrupt => {
                    self.disk_check.note_disk_error(&e);
                    return Err(e.context("the store's disk fails, and the kernel's log says more"));
                }
                Err(e) => faults.unreadable = Some(e.to_string()),
            }
        }
        self.quotas.wake_background_eviction();
        Ok(by_tenant.into_iter().flat_map(|(tenant, faults)| faults.messages(&tenant)).collect())
    }
}
