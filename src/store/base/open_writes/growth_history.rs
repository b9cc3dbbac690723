//! Remembers when a value's writer last added data. When room runs out, the values that grew last are discarded first.
//!
//! The allocated blocks alone do not show growth: at writeback, ext4 briefly reports too few, and may add one for extents.

use std::time::Instant;

/// When a sample last found that a value had grown, and by how much. Ordered by that time, and then by the amount.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::store) struct LastGrowth {
    pub(in crate::store) at: Option<Instant>,
    bytes: u64,
}

/// What one sample has measured of a value's file.
#[derive(Debug, Clone, Copy)]
pub(in crate::store) struct FileSizeSample {
    pub(in crate::store) at: Instant,
    pub(in crate::store) size_bytes: u64,
    pub(in crate::store) allocated_bytes: u64,
    /// The allocated bytes that usage does not count yet. Only these bytes can be new data.
    pub(in crate::store) uncounted_bytes: u64,
}

#[derive(Debug, Default)]
pub(super) struct GrowthHistory {
    /// The most data that a sample has found within the value's present length.
    data_bytes: u64,
    pub(super) last: LastGrowth,
}

impl GrowthHistory {
    /// Adds a sample. A failed value's earlier size is forgotten, since its writer may refill it after each truncation.
    pub(super) fn add_sample(&mut self, found: FileSizeSample, has_failed: bool) {
        let data_bytes = found.allocated_bytes.min(found.size_bytes);
        let added_bytes = data_bytes.saturating_sub(self.data_bytes).min(found.uncounted_bytes);
        if added_bytes > 0 {
            self.last = LastGrowth { at: Some(found.at), bytes: added_bytes };
        }
        let kept_bytes = if has_failed { 0 } else { self.data_bytes.min(found.size_bytes) };
        self.data_bytes = data_bytes.max(kept_bytes);
    }
}
