//! Guards the one bit of a redb file that has no checksum: the flag that says which of its two commit slots is current.
//!
//! After a two-phase commit redb trusts this bit alone. One flipped bit would silently bring back the commit before the
//! last, and lose a request that was reported as recorded. So if both slots are valid and the other one is newer, we hide
//! the two-phase flag from redb, which then takes the newest commit whose checksums are right. After a crash between the
//! two phases that is the commit which was in progress. Its caller got no answer, so either outcome is correct.

use xxhash_rust::xxh3::xxh3_128_with_seed;

/// The length of redb's header, at the start of the file.
pub(super) const HEADER_BYTES: usize = 320;

const FLAGS_OFFSET: usize = 9;
const SECOND_SLOT_IS_PRIMARY_FLAG: u8 = 1;
const TWO_PHASE_COMMIT: u8 = 4;
const SLOT_OFFSETS: [usize; 2] = [64, 192];
/// The positions of the transaction ID and of the checksum within one of redb's commit slots.
const TRANSACTION_ID_RANGE: std::ops::Range<usize> = 104..112;
const CHECKSUM_RANGE: std::ops::Range<usize> = 112..128;

/// Edits a copy of the header so that redb chooses the newest commit, if the flags point to an older one.
pub(super) fn make_redb_pick_newest_commit(header: &mut [u8]) {
    let primary = usize::from(header[FLAGS_OFFSET] & SECOND_SLOT_IS_PRIMARY_FLAG);
    let named = commit_slot_bytes(header, primary);
    let other = commit_slot_bytes(header, primary ^ 1);
    if has_valid_checksum(named) && has_valid_checksum(other) && transaction_id(other) > transaction_id(named)
    {
        header[FLAGS_OFFSET] &= !TWO_PHASE_COMMIT;
    }
}

fn commit_slot_bytes(header: &[u8], n: usize) -> &[u8] {
    &header[SLOT_OFFSETS[n]..SLOT_OFFSETS[n] + CHECKSUM_RANGE.end]
}

fn has_valid_checksum(slot: &[u8]) -> bool {
    xxh3_128_with_seed(&slot[..CHECKSUM_RANGE.start], 0).to_le_bytes() == slot[CHECKSUM_RANGE]
}

fn transaction_id(slot: &[u8]) -> u64 {
    u64::from_le_bytes(slot[TRANSACTION_ID_RANGE].try_into().expect("eight bytes"))
}
