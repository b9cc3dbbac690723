//! Starts and closes a store.

use super::Lifecycle;
use crate::error::Result;
use crate::os::memory;
use crate::store::recovery::checkpoint::{CleanStopMark, take_clean_stop_mark};
use crate::store::root::store_root::NO_ROOM_TO_START_MESSAGE;
use crate::store::threads::turn::TimeSlice;

impl Lifecycle {
    /// Recovers the store whose parts were just built, and starts its threads, except the one for eviction and expiry.
    pub(in crate::store) fn start(
        &self,
        stop: Option<CleanStopMark>,
        has_room: bool,
        progress: &mut dyn FnMut(&str, u64),
    ) -> Result<()> {
        self.records.load_descriptors_passed_flag()?;
        self.tenants.load_tenants()?;
        self.quotas.update_limits_for_disk_size();
        let (undeleted, open) = self.recovery.recover(stop, progress)?;
        self.survivors.adopt_open_files_and_finish_edits(open);
        if !has_room {
            self.evict_until_store_can_be_marked_open()?;
        }
        if let Err(e) = self.records.note_bits_denied_by_loaded_directories() {
            log::warn!("cannot note the modes of the directories: {e}");
        }
        memory::release_free_pages();
        self.recovery.save_sync_time_and_report_losses()?;
        self.lifetimes.ttl_tracking_state().restart_deadline_scan();
        // If this fails, only the usage count is wrong, so note the error and let the start continue.
        if let Err(e) = self.removing.count_usage_of_undeleted_records(undeleted) {
            self.errors
                .note_private_error(format!("cannot count the bytes that removals have yet to delete: {e}"));
        }
        self.run_state.note_ready();
        self.disk_check.start_disk_check()?;
        self.watch.start_sampling_thread()?;
        self.quotas.wake_background_eviction();
        Ok(())
    }

    /// Evicts keys until the backing filesystem's quota lets the start write the mark that says the store is open.
    fn evict_until_store_can_be_marked_open(&self) -> Result<()> {
        log::warn!("the store's filesystem has no room for a start, so keys are evicted first");
        let data = self.disk.data_dir();
        let mark_open = || {
            take_clean_stop_mark(data)?;
            self.run_state.mark_store_open_on_disk(data)?;
            // The rest of the start creates files too.
            data.create_unnamed_file().map(drop)
        };
        self.capacity
            .evict_until_step_succeeds(mark_open)
            .map_err(|e| if e.is_full_disk() { e.context(NO_ROOM_TO_START_MESSAGE) } else { e })?;
        self.root.record_whether_closed_cleanly(false);
        Ok(())
    }

    /// Ends all mutations and writes the state of a clean stop. Called once, after the last mount is gone.
    pub(crate) fn close(&self) -> Result<()> {
        self.stop_periodic_threads();
        self.disk.delete_idle_precreated_files(true);
        self.survivors.stop_polling_open_files();
        self.survivors.save_puts_at_stop();
        self.disk_check.delete_values_with_write_errors()?;
        self.mover
            .advance_all_directory_renames(crate::config::limits::FOLLOWERS_AT_ONCE, TimeSlice::endless());
        if !self.meter.remeasure_all_scheduled_value_sizes() {
            self.run_state.invalidate_checkpoint();
        }
        self.recovery.join_eviction_order_writer();
        self.removing.ownership_proof_task().join();
        self.recovery.save_clean_stop_state()?;
        self.recovery.clear_unclean_stop_mark()?;
        self.root.record_whether_closed_cleanly(true);
        Ok(())
    }

    /// Stops the periodic threads: those that evict and expire keys, watch the size of open files, and check the disk.
    pub(crate) fn stop_periodic_threads(&self) {
        self.quotas.background_eviction_signal().stop();
        self.writes.stop_sampling_loop();
        self.disk.health().checker_wake_signal().stop();
    }
}
