//! Logs a warning if this host's store has replaced one that removals still wait for, as after the drive was erased.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Arc, Weak};

use uuid::Uuid;

use crate::ledger::{EtcdLedger, Ledger, StorageStatus};
use crate::printable::shell_word;
use crate::sync::spawn;

/// Starts a thread that looks for absent stores which this host ran earlier, and logs how to retire them.
pub(super) fn spawn_replaced_store_check(ledger: &Arc<EtcdLedger>, mountpoint: &Path) {
    let ledger = Arc::downgrade(ledger);
    let mountpoint = mountpoint.to_owned();
    if let Err(e) = spawn("fencefs-replaced", move || check_now_and_after_lease_expiry(&ledger, &mountpoint))
    {
        log::warn!("cannot look for earlier stores of this host: {e}");
    }
}

/// Checks twice, because a store whose daemon has just died counts as present until its lease in etcd ends.
fn check_now_and_after_lease_expiry(ledger: &Weak<EtcdLedger>, mountpoint: &Path) {
    let mut reported = BTreeSet::new();
    let Some(first) = ledger.upgrade() else { return };
    log_replaced_stores(&first, mountpoint, &mut reported);
    let pause = first.time_to_count_as_absent();
    drop(first);
    std::thread::sleep(pause);
    if let Some(second) = ledger.upgrade() {
        log_replaced_stores(&second, mountpoint, &mut reported);
    }
}

fn log_replaced_stores(ledger: &EtcdLedger, mountpoint: &Path, reported: &mut BTreeSet<Uuid>) {
    // Listing a large fleet is costly, so skip it unless more stores are absent than have been reported.
    if ledger.census().is_none_or(|census| census.absent <= reported.len()) {
        return;
    }
    let predecessors = match ledger.possibly_replaced_stores() {
        Ok(predecessors) => predecessors,
        Err(e) => return log::warn!("cannot look for earlier stores of this host: {e}"),
    };
    for StorageStatus { storage, host, .. } in predecessors {
        if reported.insert(storage) {
            log::warn!(
                "this host, {host}, earlier ran storage {storage}, which is absent, and every new removal waits \
                 for it. If its drive was erased or is gone for good, run: fencefs forget {} --storage {storage}",
                shell_word(mountpoint)
            );
        }
    }
}
