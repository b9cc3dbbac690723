//! How many values the benchmark may hold at once without causing an eviction.
//!
//! A store evicts above the high watermark of any limit (`store/space/quotas/limit.rs`), so the benchmark stays well below all of them.

use super::target::MeasuredMount;
use crate::config::{self, Quota};
use crate::error::Result;
use crate::os::FsSpace;
use crate::store::{free_bytes_kept_by_eviction, free_inodes_kept_by_eviction};

/// The most inodes that one value needs: its record, three directories of its key, and two shard directories.
const MAX_INODES_PER_VALUE: u64 = 6;
/// The most disk space that a value's inodes and directories take in addition to its own bytes.
const OVERHEAD_BYTES_PER_VALUE: u64 = MAX_INODES_PER_VALUE * 4096;
/// The benchmark uses a quota's free room divided by this. The rest is for other writers and XFS's preallocated blocks.
const FREE_QUOTA_TO_BENCH_SIZE_RATIO: u64 = 2;
/// The benchmark fills at most the disk's free space divided by this, as blocks are freed late and open files may double.
const FREE_DISK_DIVISOR: u64 = 4;

/// How many values fit under the tightest limit, and the name of that limit.
pub(super) struct ValueCountUnderTightestLimit {
    pub(super) values: usize,
    pub(super) limit: &'static str,
}

/// Computes how many values of this size can be written to the mount without causing an eviction.
pub(super) fn count_values_that_fit(
    target: &MeasuredMount,
    value_bytes: usize,
) -> Result<ValueCountUnderTightestLimit> {
    let status = target.status()?;
    let watermark = |name| status.mount_option_value(name).map(config::parse_percent).transpose();
    let max_keys = status.mount_option_value("--max-keys").map(config::parse_whole).transpose()?;
    let high =
        Quota::new(None, None, watermark("--high-watermark")?, watermark("--low-watermark")?)?.high_percent;
    let below_high =
        |size: u64, used: u64| ((u128::from(size) * u128::from(high) / 100) as u64).saturating_sub(used);

    let [quota, used, staged, granted, keys, directories] = target.metrics([
        "quota_bytes",
        "used_bytes",
        "staged_bytes",
        "granted_bytes",
        "keys",
        "directories",
    ])?;
    // Add the space reserved for open, presized files of tenants that never evict.
    let staged = staged + granted;
    let own_quota = status.quota_bytes;
    let own_used = status.used_bytes.unwrap_or(0);
    let files = keys + directories;

    let space = target.disk.space()?;
    let min_free = status.mount_option_value("--min-free").map(config::parse_disk_amount).transpose()?;
    let min_free = min_free.map_or(0, |amount| amount.bytes_of(space.total_bytes));
    let floor = free_bytes_kept_by_eviction(&FsSpace {
        total_bytes: space.total_bytes.saturating_sub(min_free),
        ..space
    });
    let disk_bytes = (used + space.available_bytes).saturating_sub(min_free).saturating_sub(floor);
    let min_free_inodes =
        status.mount_option_value("--min-free-inodes").map(config::parse_percent).transpose()?;
    let min_free_inodes = space.total_inodes / 100 * u64::from(min_free_inodes.unwrap_or(0));
    let kept_inodes = free_inodes_kept_by_eviction(&space).saturating_add(min_free_inodes);
    let inodes = match space.total_inodes {
        // btrfs has no fixed number of inodes.
        0 => u64::MAX,
        _ => files.saturating_add(space.available_inodes).saturating_sub(kept_inodes),
    };

    let bytes = value_bytes as u64 + OVERHEAD_BYTES_PER_VALUE;
    let limits = [
        ("the store's quota", below_high(quota, used + staged) / FREE_QUOTA_TO_BENCH_SIZE_RATIO / bytes),
        (
            "the tenant's quota",
            below_high(own_quota, own_used + staged) / FREE_QUOTA_TO_BENCH_SIZE_RATIO / bytes,
        ),
        (
            "--max-keys",
            below_high(max_keys.unwrap_or(u64::MAX), files)
                / FREE_QUOTA_TO_BENCH_SIZE_RATIO
                / MAX_INODES_PER_VALUE,
        ),
        (
            if min_free > 0 { "the disk's space above --min-free" } else { "the disk's free space" },
            below_high(disk_bytes, used + staged) / FREE_DISK_DIVISOR / bytes,
        ),
        ("the disk's number of inodes", below_high(inodes, files) / FREE_DISK_DIVISOR / MAX_INODES_PER_VALUE),
    ];
    let (limit, values) = limits.into_iter().min_by_key(|&(_, values)| values).unwrap_or_default();
    Ok(ValueCountUnderTightestLimit { values: usize::try_from(values).unwrap_or(usize::MAX), limit })
}
