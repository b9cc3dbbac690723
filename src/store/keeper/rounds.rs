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
use crate::store::threads::turn::Turn;
use crate::store::threads::worker::start_thread;

impl Keeper {
    /// Starts the keeper's thread, which ends when the store is closed.
    pub(crate) fn start_keeper(self: &Arc<Self>) -> Result<()> {
        self.quotas.warn_of_small_disk();
        self.quotas.warn_of_small_quota();
        let keeper = Arc::downgrade(self);
        let signal = Arc::clone(self.quotas.keeper_signal());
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
                if keeper.disk.health().is_failed() {
                    pause = limits::IDLE_POLL;
                    continue;
                }
                let mut next_round = keeper.lifetimes.end_due_retentions(Turn::begin());
                next_round = next_round.min(keeper.evicting.expire_due(Turn::begin()));
                next_round = next_round.min(keeper.meter.recount_due(Turn::begin()));
                let mut is_work_left = false;
                if Instant::now() >= directories_due {
                    keeper.quotas.follow_disk_size();
                    keeper.tenants.retry_misfits();
                    memory.check(&keeper);
                    is_work_left = keeper.evicting.reclaim_directories(Turn::begin());
                    if !is_work_left {
                        directories_due = Instant::now() + limits::DIRECTORY_POLL;
                    }
                }
                is_work_left |= keeper.records.probe_deleted_in_turn(Turn::begin());
                is_work_left |= keeper.evicting.evict_in_background(Turn::begin());
                keeper.mover.advance_relocations(limits::FOLLOWERS_AT_ONCE, Turn::begin());
                keeper.disk.shards().close_when_due(Instant::now());
                keeper.disk.drop_ready_files(false);
                keeper.recovery.save_order_when_due();
                keeper.survivors.poll_open_files_when_due();
                keeper.verify_idle_tenants_when_due();
                let poll = if keeper.writes.are_active() { limits::STAGED_POLL } else { limits::IDLE_POLL };
                pause = if is_work_left { Duration::ZERO } else { next_round.min(poll) };
            }
        };
        start_thread("fencefs-keeper", run)
    }

    /// Deletes the files created in advance and wakes the keeper, for a test that waits until the mount is idle.
    #[cfg(feature = "failpoints")]
    pub(crate) fn hasten_keeper(&self) {
        self.disk.drop_ready_files(true);
        self.quotas.wake_keeper();
    }

    /// Periodically starts a thread that proves the ownership of idle tenants' records, so that their next removal is quick.
    pub(in crate::store) fn verify_idle_tenants_when_due(self: &Arc<Self>) {
        self.removing.verifier().start_if_due(limits::LOOK_THROUGH_INTERVAL, || {
            let mut due = self.records.tenant_epochs_in(&Scope::Global);
            due.retain(|tenant_epoch| tenant_epoch.known.take_verification_due());
            let keeper = (!due.is_empty()).then(|| Arc::clone(self))?;
            Some(move || {
                os::process::stand_back(limits::LOOK_NICE);
                due.iter().for_each(|tenant_epoch| keeper.removing.verify_ahead(tenant_epoch));
            })
        });
    }
}
