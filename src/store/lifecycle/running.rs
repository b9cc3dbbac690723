//! Starts and closes a store.

use super::Lifecycle;
use crate::error::Result;
use crate::os::memory;
use crate::store::recovery::checkpoint::{Mark, take_mark};
use crate::store::root::store_root::ABOVE_QUOTA;
use crate::store::threads::turn::Turn;

impl Lifecycle {
    /// Recovers the store whose parts were just built, and starts its threads, except the keeper.
    pub(in crate::store) fn start(
        &self,
        stop: Option<Mark>,
        has_room: bool,
        progress: &mut dyn FnMut(&str, u64),
    ) -> Result<()> {
        self.records.resume_lending()?;
        self.tenants.load_tenants()?;
        self.quotas.follow_disk_size();
        let (undeleted, open) = self.recovery.recover(stop, progress)?;
        self.survivors.adopt_all(open);
        if !has_room {
            self.evict_to_start()?;
        }
        memory::release_free_pages();
        self.recovery.resume_horizon()?;
        self.lifetimes.ttls().start_round();
        // If this fails, only the usage count is wrong, so note the error and let the start continue.
        if let Err(e) = self.removing.count_removed(undeleted) {
            self.errors.note_error(format!("cannot count the bytes that removals have yet to delete: {e}"));
        }
        self.run_state.note_ready();
        self.disk_check.start_disk_check()?;
        self.watch.start_watch()?;
        self.quotas.wake_keeper();
        Ok(())
    }

    /// Evicts until a store that is above a quota of its filesystem can be marked as open.
    fn evict_to_start(&self) -> Result<()> {
        log::warn!("the store's filesystem has no room for a start, so keys are evicted first");
        let data = self.disk.data();
        let mark_open = || {
            take_mark(data)?;
            self.run_state.mark_open(data)?;
            // The rest of the start creates files too.
            data.create_unnamed_file().map(drop)
        };
        self.capacity
            .evict_until_room_for(mark_open)
            .map_err(|e| if e.is_full_disk() { e.context(ABOVE_QUOTA) } else { e })?;
        self.root.note_closed(false);
        Ok(())
    }

    /// Ends all mutations and writes the state of a clean stop. Called once, after the last mount is gone.
    pub(crate) fn close(&self) -> Result<()> {
        self.stop_keeper();
        self.disk.drop_ready_files(true);
        self.survivors.end_polls();
        self.disk_check.drop_damaged_values()?;
        self.mover.advance_relocations(crate::config::limits::FOLLOWERS_AT_ONCE, Turn::endless());
        if !self.meter.recount_waiting() {
            self.run_state.invalidate_checkpoint();
        }
        self.recovery.join_order_writer();
        self.removing.verifier().join();
        self.recovery.write_stop()?;
        self.recovery.note_clean()?;
        self.root.note_closed(true);
        Ok(())
    }

    /// Stops the periodic threads: the keeper, the write watch and the check of the disk.
    pub(crate) fn stop_keeper(&self) {
        self.quotas.keeper_signal().stop();
        self.writes.stop();
        self.disk.health().signal().stop();
    }
}
