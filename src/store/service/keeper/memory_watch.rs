//! Warns when the keys are outgrowing the memory that the daemon may use. The index has a node for every key, and no limit
//! of the store counts that memory.
//!
//! The manual's 300 bytes for each key are the measured size, plus a margin for the use counts of evicted keys.
//! The kernel's caches take about 1,400 bytes more for each record on ext4, which it can free.

use super::Keeper;
use crate::os::memory::{self, MemoryLimit};

/// Below this many keys, the index takes less memory than the rest of the daemon, so nothing is measured.
const MIN_KEYS_TO_MEASURE_MEMORY: u64 = 1 << 16;
/// The memory is measured again once the keys have grown by one part in this many.
const REMEASURE_AFTER_ONE_IN_N_NEW_KEYS: u64 = 16;
/// The share of its memory limit that the daemon of a full store should stay below, in percent. The rest is for the
/// eviction policy's history of evicted keys, and for the peak during a start.
const SAFE_MEMORY_USE_PERCENT: u64 = 75;

/// The number of keys at which the daemon's memory is next measured, to warn if the index is outgrowing it.
#[derive(Default)]
pub(super) struct MemoryWatch {
    due_at_keys: u64,
}

impl MemoryWatch {
    /// Measures the daemon's memory and warns if needed. It reads no file unless the number of keys has grown.
    pub(super) fn measure_and_warn_if_due(&mut self, keeper: &Keeper) {
        let usage = keeper.base.index.lock().charged();
        if usage.keys < self.due_at_keys.max(MIN_KEYS_TO_MEASURE_MEMORY) {
            return;
        }
        self.due_at_keys = usage.keys + usage.keys / REMEASURE_AFTER_ONE_IN_N_NEW_KEYS;
        let by_quota = keeper.quotas.quota_bytes() / (usage.bytes / usage.keys).max(1);
        let keys_when_full = by_quota.min(keeper.base.settings.quota.max_keys.unwrap_or(u64::MAX));
        let (Some(used_bytes), Some(limit)) = (memory::anonymous_bytes(), memory::limit()) else { return };
        if let Some(message) = memory_limit_warning(usage.keys, keys_when_full, used_bytes, &limit) {
            log::warn!("{message}");
            keeper.base.errors.note_error(message);
        }
    }
}

/// Returns a warning if the daemon uses half of its memory limit, and a full store would need more than 75 % of it.
fn memory_limit_warning(
    keys: u64,
    keys_when_full: u64,
    used_bytes: u64,
    limit: &MemoryLimit,
) -> Option<String> {
    let keys_that_fit = limit.bytes / 100 * SAFE_MEMORY_USE_PERCENT / used_bytes.div_ceil(keys).max(1);
    (used_bytes >= limit.bytes / 2 && keys_when_full.max(keys) > keys_that_fit).then(|| {
        format!(
            "the store's keys are outgrowing the daemon's memory: {keys} keys take {} MiB of the {} MiB that {} allows. \
             Give the daemon more memory, or mount with --max-keys {keys_that_fit}",
            used_bytes >> 20,
            limit.bytes >> 20,
            limit.source.display()
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_is_warned_of_once_it_uses_half_its_memory_and_would_not_fit_when_full() {
        let limit = MemoryLimit { bytes: 1_000_000_000, source: "/sys/fs/cgroup/memory.max".into() };
        let warns =
            |keys: u64, keys_when_full| memory_limit_warning(keys, keys_when_full, keys * 200, &limit);
        assert_eq!(warns(2_400_000, u64::MAX), None, "it may never fill");
        assert_eq!(warns(3_000_000, 3_700_000), None, "it fits when full");
        assert!(warns(4_000_000, 1).is_some(), "it is too large already");
        assert_eq!(
            warns(2_500_000, 15_000_000).unwrap(),
            "the store's keys are outgrowing the daemon's memory: 2500000 keys take 476 MiB of the 953 MiB that \
             /sys/fs/cgroup/memory.max allows. Give the daemon more memory, or mount with --max-keys 3750000"
        );
    }
}
