//! The write watch: a thread that samples the values being written. With passthrough, nothing else can stop a
//! writer before its close.
//!
//! The watch counts all the space of a staged value. Of a value that is edited in place it counts only the growth
//! that is not in usage yet, or all the space once the key is gone. It discards any value that is too large ever
//! to fit. While room is short, it also discards values of the tenants that `meter/holdings.rs` blames. It starts with
//! the most recent growth, and the largest among equals, so earlier data stays and later data is refused.
//!
//! A discarded value is truncated, after its eviction if it is published. But a later write would leave zeros where
//! its data was. So a value that a descriptor can read keeps its content until the room is needed, and is truncated
//! only once the mount has cut that descriptor off.
//!
//! Data being written is thus bounded also if a writer continues on a discarded value. Near a limit the watch samples
//! more often. It does not wait for its truncations.
//!
//! It samples every 2 to 20 ms. A discarded file's room is needed when all open files exceed the store's quota by 128 MiB,
//! or when the disk is short of space and discarded files take 16 MiB of it. To cut a descriptor off, the daemon must be
//! able to reach its own mountpoint. If it cannot, it logs that, and the file keeps its data.
//!
//! # Discarded values (docs/reference/capacity.md)
//!
//! Without passthrough, writes and reads of a value that was
//! [discarded for lack of room](../capacity.md#writes-in-progress) fail.
//! With passthrough, they depend on the descriptor:
//!
//! - Writes to a write-only descriptor succeed, but their data is dropped.
//! - Writes to a descriptor that can also read fail with ENOSPC or EDQUOT, and reads return what was written.
//!   Once the file's space is needed, both fail with EIO, and a memory map gets SIGBUS.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Instant;

use super::WriteWatch;
use crate::config::limits;
use crate::error::{Result, Shortage};
use crate::os;
use crate::store::base::index::open_nodes::BytesByTenant;
use crate::store::base::open_writes::{DescriptorDisablingMethod, DisableDescriptorsCallback};
use crate::store::base::threads::worker::start_thread;
use crate::store::space::meter::holdings::{OpenFileSpaceShortage, OpenFileSpaceSnapshot};
use crate::store::space::meter::samples::{FileGrowthFacts, WrittenFileSizeSample, sum_bytes_by_tenant};
use crate::store::space::meter::verdict::{
    FileGrowthVerdict, GrowthCheckOccasion, GrowthRefusalCause, UnseenWriteFailureRisk,
    decide_whether_file_may_grow,
};

impl WriteWatch {
    /// Starts the thread that samples the sizes of written files, until the store is closed. It is not the thread of
    /// background eviction, because a round of evictions can take long and writers could fill the disk meanwhile.
    pub(in crate::store) fn start_sampling_thread(self: &Arc<Self>) -> Result<()> {
        let watch = Arc::downgrade(self);
        let writes = Arc::clone(&self.base.writes);
        let run = move || {
            os::process::stand_back(limits::WATCH_NICE);
            writes.run_sampling_loop(|| watch.upgrade().inspect(WriteWatch::sample_writes).is_some());
        };
        start_thread("fencefs-watch", run)
    }

    /// Registers `cut_off`, which disables the mount's open descriptors of a discarded value. It is called at every sample.
    pub(crate) fn set_disable_descriptors_callback(&self, cut_off: DisableDescriptorsCallback) {
        self.base.writes.set_disable_descriptors_callback(cut_off);
    }

    /// Runs one round of sampling: measures the values being written, and discards those that cannot be kept.
    pub(crate) fn sample_writes(self: &Arc<Self>) {
        let round = self.base.writes.round.lock();
        let quota = self.quotas.quota_bytes();
        let mut samples = self.meter.sample_all_written_files();
        // Measure the disk after listing the values, so that no value is discarded for a shortage from before its creation.
        let space = self.base.disk.measure_space_without_blocking();
        let is_full = space.is_some_and(|space| space.available_bytes < limits::FULL_DISK_BYTES);
        let watched = samples.len();
        let now = Instant::now();
        samples.iter().for_each(|sample| sample.add_to_history(now));
        self.update_open_written_bytes(sum_bytes_by_tenant(&samples));
        let mut lost: Vec<_> = samples.extract_if(.., |s| self.must_discard(s, is_full)).collect();
        self.count_usage_of_idle_edits(&samples);
        let granted: u64 =
            samples.extract_if(.., |sample| sample.growth.is_granted).map(|sample| sample.bytes).sum();
        let mut holdings =
            self.meter.snapshot_open_file_space(&sum_bytes_by_tenant(samples.iter().chain(&lost)), space);
        let is_disk_short = holdings.is_disk_short();
        let open_bytes = holdings.total_bytes_of_open_files();
        lost.iter().for_each(|sample| holdings.subtract_discarded_file(sample.growth.tenant, sample.bytes));
        let written = holdings.written_bytes();
        let near = written > 0 && written.saturating_add(limits::STAGED_RUSH_BYTES) > quota;
        lost.extend(self.extract_and_fail_refused_writes(&mut samples, &mut holdings));

        let lost_bytes: u64 = lost.iter().map(|sample| sample.bytes).sum();
        let is_room_needed = open_bytes > quota.saturating_add(limits::STAGED_RUSH_BYTES)
            || is_disk_short && lost_bytes > limits::EDIT_ON_FULL_DISK_BYTES;
        let lost_grew = lost.iter().any(|sample| sample.grew_in_round(now));
        let is_disk_near = self.base.disk.free_space_samples().token_if_space_is_ample().is_none()
            && samples.iter().any(|l| l.state.allows_passthrough());
        let near = (near || is_disk_near || lost_grew) && watched <= limits::WATCHED_CLOSELY;
        self.base.writes.store_sampled_bytes(holdings.written_bytes() + granted, near);
        drop(round);
        for (n, sample) in lost.iter().enumerate() {
            self.discard_sampled_value(sample, is_room_needed, n < limits::EMPTIED_AT_ONCE);
        }
        self.sync_if_shortage_may_be_hidden(&samples, holdings, now);
    }

    /// btrfs shows written bytes as free until it has synced, so a growing file could fill the disk unnoticed. If those
    /// bytes may hide a shortage that would stop a file that has just grown, this syncs, and the next round sees it.
    fn sync_if_shortage_may_be_hidden(
        &self,
        kept: &[WrittenFileSizeSample],
        holdings: OpenFileSpaceSnapshot,
        sampled_at: Instant,
    ) {
        if !self.base.disk.shows_writes_late() {
            return;
        }
        let worst = holdings.with_written_bytes_taken_from_free_space();
        let mut grown = kept.iter().filter(|sample| sample.grew_in_round(sampled_at));
        if grown.any(|sample| worst.first_shortage_refusing_tenant(sample.growth.tenant).is_some())
            && let Err(e) = self.base.disk.measure_space_syncing_if_low(u64::MAX)
        {
            log::debug!("cannot sync the store to measure the space of open files: {e}");
        }
    }

    fn update_open_written_bytes(&self, written: BytesByTenant) {
        let mut index = self.base.index.lock();
        if index.open_bytes.written != written {
            index.open_bytes.written = written;
        }
    }

    /// Removes from `samples` the files being written that must be discarded to free space, and marks them as failed.
    fn extract_and_fail_refused_writes(
        &self,
        samples: &mut Vec<WrittenFileSizeSample>,
        holdings: &mut OpenFileSpaceSnapshot,
    ) -> Vec<WrittenFileSizeSample> {
        // Values that have already failed give up their room first, before any healthy value is discarded.
        let is_crowded = holdings.total_bytes_of_open_files() > self.quotas.quota_bytes() / 2
            || holdings.is_any_tenant_refused();
        let mut refused: Vec<_> = samples.extract_if(.., |s| is_crowded && s.state.has_failed()).collect();
        refused
            .iter()
            .for_each(|sample| holdings.subtract_discarded_file(sample.growth.tenant, sample.bytes));
        samples.sort_by_cached_key(|s| Reverse((s.state.last_growth(), s.bytes)));
        for shortage in OpenFileSpaceShortage::ALL {
            refused.extend(samples.extract_if(.., |sample| {
                let moment =
                    GrowthCheckOccasion::Shortage { holdings, shortage, uncounted_bytes: sample.bytes };
                let FileGrowthVerdict::Discard(cause) = decide_whether_file_may_grow(&sample.growth, moment)
                else {
                    return false;
                };
                sample.state.fail_for_no_space_unless_claimed(&self.allocator.growth_refusal_error(
                    cause,
                    &sample.growth,
                    moment,
                ));
                holdings.subtract_discarded_file(sample.growth.tenant, sample.bytes);
                true
            }));
        }
        refused
    }

    /// Returns whether a sampled file must be truncated: if it may not go on growing, if it has failed earlier, or if it
    /// was opened under an earlier daemon and no descriptor can read it.
    fn must_discard(&self, sample: &WrittenFileSizeSample, is_disk_full: bool) -> bool {
        let WrittenFileSizeSample { state, size_bytes, growth, .. } = sample;
        let risk = UnseenWriteFailureRisk {
            is_full: is_disk_full,
            was_short: state
                .may_have_lost_write_to_full_disk(*size_bytes, self.base.disk.free_space_samples()),
            is_preallocated: state.is_preallocated(*size_bytes),
            is_readable: state.is_readable(),
            uncounted_bytes: sample.bytes,
        };
        let verdict = decide_whether_file_may_grow(growth, GrowthCheckOccasion::Sample(risk));
        let had_failed = state.has_failed();
        if matches!(
            verdict,
            FileGrowthVerdict::Withhold(GrowthRefusalCause::FullDisk)
                | FileGrowthVerdict::Discard(GrowthRefusalCause::FullDisk)
        ) && !had_failed
        {
            self.allocator.report_min_free_refusal();
            if risk.was_short && state.mark_failed_unless_claimed() {
                state.count_refusal(Shortage::Disk);
                log::warn!(
                    "a value will not be published: the disk was nearly full while the kernel wrote it"
                );
            }
        }
        let is_useless = growth.is_edited && *size_bytes > 0 && self.survivors.is_unreadable(sample.node);
        matches!(verdict, FileGrowthVerdict::Discard(_))
            || sample.has_key && had_failed
            || is_useless
            || state.is_being_truncated()
    }

    /// Adds the growth of values that are edited in place to usage once they stop growing, even if they stay open
    /// for days, as a database does. A value that is still growing is not added: a writer that never stops would
    /// otherwise cause every other key to be evicted. Nor are the values of a tenant whose edits exceed its quota, since
    /// eviction cannot take them: their growth keeps counting as open files. A value that has shrunk is always recounted.
    fn count_usage_of_idle_edits(&self, samples: &[WrittenFileSizeSample]) {
        let now = Instant::now();
        let edits = samples.iter().filter(|sample| sample.growth.is_edited);
        let mut edited = BytesByTenant::new();
        edits
            .clone()
            .for_each(|sample| *edited.entry(sample.growth.tenant).or_default() += sample.growth.bytes);
        for sample in edits {
            let id = sample.node;
            if !self.base.writes.has_stopped_growing(id, sample.growth.bytes, now) {
                continue;
            }
            if sample.bytes == 0 {
                self.meter.count_shrinkage(sample);
                continue;
            }
            let quota = self.base.index.lock().try_tenant(sample.growth.tenant).and_then(|t| t.quota_bytes);
            if !sample.growth.is_granted && quota.is_some_and(|quota| edited[&sample.growth.tenant] > quota) {
                continue;
            }
            let growth = FileGrowthFacts {
                most_bytes: self.allocator.max_bytes_for_in_place_edit(id),
                ..sample.growth
            };
            if let FileGrowthVerdict::Discard(_) =
                decide_whether_file_may_grow(&growth, GrowthCheckOccasion::Write)
            {
                // The value no longer fits, because this loop has just added another value's growth to usage.
                self.base.writes.fail_edit(id);
                continue;
            }
            // If this unpins the value, the writer gets the error when it closes the file.
            let pinned = self.attributes.unpin_and_fail_if_over_pin_limit(id, &sample.file);
            if let Err(e) = self.meter.recount(id, &sample.file) {
                log::debug!("a value that is edited in place is counted at its close: {e} ({pinned:?})");
            }
        }
    }

    /// Fails a value, evicts it if it is published, and truncates it if no reader can then see zeros.
    fn discard_sampled_value(
        self: &Arc<Self>,
        sample: &WrittenFileSizeSample,
        is_room_needed: bool,
        in_background: bool,
    ) {
        let WrittenFileSizeSample {
            node,
            growth: FileGrowthFacts { is_edited, .. },
            ref state,
            ref file,
            ..
        } = *sample;
        let watch = Arc::downgrade(self);
        let lost = Arc::clone(state);
        let means = if is_room_needed {
            DescriptorDisablingMethod::Revoke
        } else {
            DescriptorDisablingMethod::RefuseWrites
        };
        let may_truncate = move || {
            watch.upgrade().is_some_and(|watch| {
                (!is_edited || watch.allocator.evict_overgrown_open_value(node))
                    // `&` does not short-circuit: each call begins to stop its own descriptors, so both must run.
                    && watch.survivors.disable_descriptors_of_discarded(node, is_room_needed)
                        & watch.base.writes.disable_descriptors(node, &lost, means)
            })
        };
        // If the last attempt skipped the truncation, start a background thread only if the space is needed now.
        state.fail_and_truncate_unless_claimed(
            file,
            in_background && (is_room_needed || !state.was_truncation_skipped()),
            may_truncate,
        );
    }
}
