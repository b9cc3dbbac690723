//! Fuzz targets for the store's hint files. Built for tests and with the feature `fuzzing`.

use super::order_file::{NO_SAVED_EVICTION_RANK, SavedEvictionOrder};
use crate::key::Digest;

/// Parses `bytes` as the file `order`, and checks the ranks that look-ups in it return.
pub fn order(bytes: &[u8]) {
    let Some(saved_order) = SavedEvictionOrder::read(bytes) else { return };
    let asked = bytes.last_chunk().map_or(0, |last| u128::from_le_bytes(*last));
    for digest in [0, asked, u128::MAX] {
        let rank = saved_order.rank_of(Digest::from_u128(digest)).rank;
        assert!(rank == NO_SAVED_EVICTION_RANK || (rank as usize) < bytes.len() / 16, "rank {rank}");
    }
}
