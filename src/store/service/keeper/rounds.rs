//! The keeper: the background thread for eviction, expiry and the store's other periodic work.
//!
//! Each chore that uses the disk gets a short time slice (a `Turn`) and continues in the next round, so none starves.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::Keeper;
use super::memory_watch::MemoryWatch;
use crate::config::limits;
use crate::error::Result;
use crate::os;
use crate::scope::Scope;
use crate::store::base::threads::turn::Turn;
use crate::store::base::threads::worker::start_thread;

impl Keeper {
    /// Starts the background thread for eviction, expiry and other periodic work. It ends when the store is closed.
    pub(crate) fn start_keeper(self: &Arc<Self>) -> Result<()> {
        self.quotas.warn_of_small_disk();
        self.quotas.warn_of_small_quota();
        let keeper = Arc::downgrade(self);
        let signal = Arc::clone(self.quotas.background_eviction_signal());
        let run = move || {
            let mut pause = Duration::ZERO;
            let mut directories_due = Instant::now();
            let mut memory = MemoryWatch::default();
            while signal.wait(pause) {
                let Some(keeper) = keeper.upgrade() else { return };
                #[cfg(test)]
                let _round = {
                    let mut rounds = keeper.keeper_rounds.lock();
                    *rounds += 1;
                    rounds
                };
                stall!("keeper.round");
                if keeper.base.disk.health().is_failed() {
                    pause = limits::IDLE_POLL;
                    continue;
                }
                let mut next_round = keeper.lifetimes.end_due_retentions(Turn::begin());
                next_round = next_round.min(keeper.evictor.scan_deadlines_and_delete_expired(Turn::begin()));
                next_round = next_round.min(keeper.meter.remeasure_due_values(Turn::begin()));
                let mut is_work_left = false;
                if Instant::now() >= directories_due {
                    keeper.quotas.update_limits_for_disk_size();
                    keeper.tenants.retry_unapplied_limits();
                    memory.measure_and_warn_if_due(&keeper);
                    is_work_left = keeper.evictor.reclaim_excess_empty_directories(Turn::begin());
                    if !is_work_left {
                        directories_due = Instant::now() + limits::DIRECTORY_RECLAIM_INTERVAL;
                    }
                }
                is_work_left |= keeper.records.account_open_deleted_records_in_slice(Turn::begin());
                is_work_left |= keeper.evictor.run_background_eviction_round(Turn::begin());
                keeper.mover.advance_all_directory_renames(limits::FOLLOWERS_AT_ONCE, Turn::begin());
                keeper.base.disk.open_shard_dir_cache().close_all_if_expired(Instant::now());
                keeper.base.disk.delete_idle_precreated_files();
                keeper.recovery.save_eviction_order_if_due();
                keeper.survivors.poll_open_files_when_due();
                keeper.survivors.save_puts_when_due();
                keeper.verify_idle_tenants_when_due();
                let poll = if keeper.base.writes.has_recent_writes() {
                    limits::STAGED_POLL
                } else {
                    limits::IDLE_POLL
                };
                pause = if is_work_left { Duration::ZERO } else { next_round.min(poll) };
            }
        };
        start_thread("fencefs-keeper", run)
    }

    /// Deletes the files created in advance and wakes the background thread, for a test that waits until the mount is idle.
    #[cfg(feature = "failpoints")]
    pub(crate) fn drop_precreated_files_and_wake(&self) {
        self.base.disk.delete_all_precreated_files();
        self.quotas.wake_background_eviction();
    }

    /// Periodically starts a thread that verifies that idle tenants' records are their own, so their next removal is quick.
    pub(in crate::store) fn verify_idle_tenants_when_due(self: &Arc<Self>) {
        self.remover.ownership_proof_task().start_if_due(limits::LOOK_THROUGH_INTERVAL, || {
            let mut due = self.base.tenant_epochs_in(&Scope::Global);
            due.retain(|tenant_epoch| tenant_epoch.known.take_verification_due());
            let keeper = (!due.is_empty()).then(|| Arc::clone(self))?;
            Some(move || {
                os::process::stand_back(limits::LOOK_NICE);
                due.iter().for_each(|tenant_epoch| keeper.remover.refresh_ownership_checksums(tenant_epoch));
            })
        });
    }
}
