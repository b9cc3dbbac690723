//! Measures the disk space of the values that are being written.

use std::fs::File;
use std::sync::Arc;
use std::time::Instant;

use super::SpaceMeter;
use crate::key::TenantNumber;
use crate::os;
use crate::store::base::index::NodeId;
use crate::store::base::index::open_nodes::BytesByTenant;
use crate::store::base::open_writes::{FileSizeSample, StagedState, ValueBeingWritten};

/// The facts that decide whether a value that is staged or edited in place may grow.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::store) struct FileGrowthFacts {
    pub(in crate::store) tenant: TenantNumber,
    /// The bytes that the value allocates, or would allocate after the call that is being checked.
    pub(in crate::store) bytes: u64,
    /// The largest size of the value that eviction could make room for.
    pub(in crate::store) most_bytes: u64,
    /// The tenant's quota, if the value is published and would be evicted for exceeding that quota.
    pub(in crate::store) tenant_quota_bytes: Option<u64>,
    pub(in crate::store) is_edited: bool,
    /// Space has been promised for the value's whole length: by a tenant that never evicts, or at the value's close.
    pub(in crate::store) is_granted: bool,
    /// The value is pinned, and at this size would exceed its tenant's limit on pins.
    pub(in crate::store) is_above_pin_limit: bool,
    pub(in crate::store) is_in_stand_in: bool,
}

/// A measurement of the disk space of one value that is being written.
pub(in crate::store) struct WrittenFileSizeSample {
    /// The allocated bytes that usage does not count yet.
    pub(in crate::store) bytes: u64,
    pub(in crate::store) size_bytes: u64,
    pub(in crate::store) growth: FileGrowthFacts,
    /// Whether the measured file is a published value that is being edited in place, and still has its key.
    pub(in crate::store) has_key: bool,
    pub(in crate::store) file: Arc<File>,
    pub(in crate::store) state: Arc<StagedState>,
    pub(in crate::store) node: NodeId,
}

impl WrittenFileSizeSample {
    /// Adds this sample to its value's history. All samples of a round have the same time `at`.
    pub(in crate::store) fn add_to_history(&self, at: Instant) {
        self.state.add_size_sample_to_growth_history(FileSizeSample {
            at,
            size_bytes: self.size_bytes,
            allocated_bytes: self.growth.bytes,
            uncounted_bytes: self.bytes,
        });
    }

    /// Whether the round of samples with the time `at` has found that the value grew.
    pub(in crate::store) fn grew_in_round(&self, at: Instant) -> bool {
        self.state.last_growth().at == Some(at)
    }
}

/// Sums the bytes of samples by tenant.
pub(in crate::store) fn sum_bytes_by_tenant<'a>(
    samples: impl IntoIterator<Item = &'a WrittenFileSizeSample>,
) -> BytesByTenant {
    let mut sums = BytesByTenant::new();
    for sample in samples {
        *sums.entry(sample.growth.tenant).or_default() += sample.bytes;
    }
    sums
}

impl SpaceMeter {
    /// Has the size of a published value sampled while it is edited through `file`, until `OpenWriteTable::remove_editor`.
    pub(in crate::store) fn start_sampling_edited_value(&self, id: NodeId, file: &Arc<File>) {
        self.base.writes.add_editor(id, file);
        self.wake_file_size_sampler();
    }

    /// Wakes the thread that samples the sizes of written files. If it was idle, also wakes the background eviction thread,
    /// which polls more often while values are being written.
    pub(in crate::store) fn wake_file_size_sampler(&self) {
        if self.base.writes.wake_file_size_sampler() {
            self.quotas.wake_background_eviction();
        }
    }

    /// The default inputs for deciding whether a file of `bytes` may go on growing, given a limit of `most_bytes`.
    pub(in crate::store) fn default_growth_check_inputs(
        &self,
        bytes: u64,
        most_bytes: u64,
    ) -> FileGrowthFacts {
        let is_in_stand_in = self.base.disk.health().is_stand_in_store();
        FileGrowthFacts { bytes, most_bytes, is_in_stand_in, ..FileGrowthFacts::default() }
    }

    /// Samples every value that is staged or edited in place.
    pub(in crate::store) fn sample_all_written_files(&self) -> Vec<WrittenFileSizeSample> {
        let largest_bytes = self.max_allowed_value_bytes();
        self.base
            .writes
            .all()
            .into_iter()
            .filter_map(|write| self.measure_size_of_written_file(write, largest_bytes))
            .collect()
    }

    fn measure_size_of_written_file(
        &self,
        ValueBeingWritten { file, state, node, staged_by }: ValueBeingWritten,
        largest_bytes: u64,
    ) -> Option<WrittenFileSizeSample> {
        let attr = os::stat_unsettled(&*file).ok()?;
        let edited = staged_by.is_none().then_some(node);
        let index = self.base.index.lock();
        let counted = |id| index.linked(id).map_or_else(|_| index.unlinked_bytes_of(id), |n| n.bytes());
        let most_in_place =
            edited.and_then(|id| index.max_bytes_for_edit_in_place(id, self.quotas.quota_bytes()));
        let growth = FileGrowthFacts {
            tenant: staged_by.unwrap_or_else(|| index.at(node.slot()).tenant),
            is_edited: edited.is_some(),
            is_granted: index.has_space_grant_of_at_least(node, attr.size_bytes)
                || state.is_accepted(attr.size_bytes),
            ..self.default_growth_check_inputs(attr.allocated_bytes(), most_in_place.unwrap_or(largest_bytes))
        };
        let bytes = attr.allocated_bytes().saturating_sub(edited.map_or(0, counted));
        let size_bytes = attr.size_bytes;
        let has_key = most_in_place.is_some();
        Some(WrittenFileSizeSample { bytes, size_bytes, growth, has_key, file, state, node })
    }

    /// The bytes of all values being written that usage does not count yet.
    pub(in crate::store) fn uncounted_bytes_being_written(&self) -> u64 {
        self.sample_all_written_files().iter().map(|sample| sample.bytes).sum()
    }

    /// The part of [`SpaceMeter::uncounted_bytes_being_written`] that belongs to one tenant.
    pub(in crate::store) fn uncounted_bytes_written_by_tenant(&self, tenant: TenantNumber) -> u64 {
        self.sample_all_written_files()
            .iter()
            .filter(|sample| sample.growth.tenant == tenant)
            .map(|sample| sample.bytes)
            .sum()
    }
}
