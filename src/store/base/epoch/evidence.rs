//! Checksums over the records known to belong to a tenant, so that a proof of ownership need not read every record.
//!
//! Records whose digests share their first 16 bits form a *group*, which lies in one shard. Each group has a
//! sum over the names and inodes of the records that this daemon has written or validated. If a listing gives
//! the same sum, the group holds exactly those records. Otherwise its files are read one by one, so a wrong
//! sum only costs time.
//!
//! Each shard directory's ctime at its last listing is kept too. While it is unchanged, the shard need not be
//! listed again. So proving an idle tenant costs one `stat` per shard, however many keys it has.

use hashbrown::HashMap;

use crate::config::limits;
use crate::format::layout::Shards;
use crate::key::Digest;
use crate::os::{DirEntry, EntryType, Timespec};
use crate::sync::Mutex;

/// A summary of the records in one epoch directory that are proven to belong to its tenant.
#[derive(Debug)]
pub struct OwnershipChecksums {
    shards: Shards,
    known: Mutex<ProvenRecordHashSums>,
}

#[derive(Debug, Default)]
struct ProvenRecordHashSums {
    /// For each group of records (same first 16 bits of the digest), the sum of the hashes of their names and inodes.
    sums: HashMap<u16, u64>,
    /// For each shard, its directory's ctime (in nanoseconds) as of the last listing that found only proven records.
    /// While the ctime stays the same, the shard need not be listed again.
    unchanged_since: HashMap<u16, i64>,
    /// The number of changes since the shards were last verified, or `usize::MAX` if they never were.
    changes: usize,
    /// Records have changed since the last call of `take_verification_due`.
    in_use: bool,
}

impl ProvenRecordHashSums {
    fn hash_sum_of_digest_prefix(&self, group: u16) -> u64 {
        self.sums.get(&group).copied().unwrap_or(0)
    }

    fn set(&mut self, group: u16, sum: u64) {
        if sum == 0 {
            self.sums.remove(&group);
        } else {
            self.sums.insert(group, sum);
        }
    }
}

/// The result of comparing a shard's listing with the checksums over the records known to be the tenant's.
#[derive(Debug)]
pub(in crate::store) struct ShardListingComparison {
    shards: Shards,
    number: u16,
    /// The checksum of each group of records (same digest prefix) in the shard, computed from the listing.
    sums: Vec<u64>,
    /// For each group of records, whether the listing's checksum equals that of the records known to be the tenant's.
    are_known: Vec<bool>,
    /// The shard has an entry that cannot be a record, judging by its name or type.
    has_others: bool,
}

impl ShardListingComparison {
    /// Returns the index within the shard of an entry's group of records (same digest prefix), and the entry's digest.
    /// `None` if the entry cannot be a record of this shard.
    fn group_of(&self, entry: &DirEntry) -> Option<(usize, Digest)> {
        let digest = Digest::parse(&entry.name).filter(|_| entry.kind == EntryType::File)?;
        let is_here = self.shards.of(digest) == self.number;
        is_here.then(|| (usize::from(digest_prefix_of(digest)) % self.sums.len(), digest))
    }

    /// Returns whether the shard holds exactly the records that are already proven to be the tenant's.
    pub(in crate::store) fn matches_all_ownership_checksums(&self) -> bool {
        !self.has_others && self.are_known.iter().all(|known| *known)
    }

    /// Returns whether the checksums prove that `entry` is the tenant's record, so that it need not be read.
    pub(in crate::store) fn is_entry_known_to_be_tenants(&self, entry: &DirEntry) -> bool {
        self.group_of(entry).is_some_and(|(group, _)| self.are_known[group])
    }
}

/// When a shard directory last changed, and when it was listed. Filesystem clocks are coarse, so if the two times are
/// too close together, a change after the listing might leave the directory's ctime the same and go unnoticed.
#[derive(Debug, Clone, Copy)]
pub(in crate::store) struct ShardChangeAndListingTimes {
    /// The directory's ctime before it was listed.
    pub(in crate::store) changed: Timespec,
    /// When the listing began.
    pub(in crate::store) listed: Timespec,
}

fn nanoseconds(time: Timespec) -> i64 {
    time.sec.saturating_mul(1_000_000_000).saturating_add(i64::from(time.nsec))
}

fn digest_prefix_of(digest: Digest) -> u16 {
    (digest.to_u128() >> 112) as u16
}

/// Hashes a record's name and inode. The sum of these hashes is the checksum of a group of records.
fn hash_digest_and_inode(digest: Digest, inode: u64) -> u64 {
    let mixed = |n: u64| (n ^ (n >> 32)).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    mixed(mixed(mixed(digest.low()) ^ digest.high()) ^ inode)
}

impl OwnershipChecksums {
    /// Creates empty ownership checksums, which prove no record to be the tenant's yet.
    pub(in crate::store) fn new(shards: Shards) -> OwnershipChecksums {
        OwnershipChecksums { shards, known: Mutex::default() }
    }

    fn update_group_sum(&self, digest: Digest, to: impl FnOnce(u64) -> u64) {
        let mut known = self.known.lock();
        let sum = to(known.hash_sum_of_digest_prefix(digest_prefix_of(digest)));
        known.set(digest_prefix_of(digest), sum);
        known.unchanged_since.remove(&self.shards.of(digest));
        known.changes = known.changes.saturating_add(1);
        known.in_use = true;
    }

    /// Adds a record that this daemon has written or validated to the checksums of the tenant's own records.
    pub(in crate::store) fn add_record(&self, digest: Digest, inode: u64) {
        self.update_group_sum(digest, |sum| sum.wrapping_add(hash_digest_and_inode(digest, inode)));
    }

    /// Takes a record that was unlinked or moved away out of the checksums of the tenant's own records.
    pub(in crate::store) fn subtract_record(&self, digest: Digest, inode: u64) {
        self.update_group_sum(digest, |sum| sum.wrapping_sub(hash_digest_and_inode(digest, inode)));
    }

    /// The numbers of the groups in `shard`. A group is the records whose digests share their first 16 bits, and has one
    /// checksum.
    fn digest_prefixes_in_shard(&self, shard: u16) -> impl Iterator<Item = u16> + use<> {
        let count = 1 << 16 >> self.shards.bits();
        (0..count).map(move |n| (u32::from(shard) * count + n) as u16)
    }

    /// Returns the checksum over all records of a shard that are proven to be the tenant's.
    pub(in crate::store) fn checksum_of_shard(&self, shard: u16) -> u64 {
        let known = self.known.lock();
        self.digest_prefixes_in_shard(shard)
            .fold(0, |sum, group| sum.wrapping_add(known.hash_sum_of_digest_prefix(group)))
    }

    /// Returns whether a shard still has the ctime that it had when a listing found only proven records.
    pub(in crate::store) fn is_shard_unchanged_since_proof(&self, shard: u16, changed: Timespec) -> bool {
        self.known.lock().unchanged_since.get(&shard) == Some(&nanoseconds(changed))
    }

    /// Compares a shard's listing with the checksums of the tenant's known records, for each group of records.
    pub(in crate::store) fn compare_with_listing(
        &self,
        shard: u16,
        entries: &[DirEntry],
    ) -> ShardListingComparison {
        let sums = vec![0_u64; self.digest_prefixes_in_shard(shard).count()];
        let mut listed = ShardListingComparison {
            shards: self.shards,
            number: shard,
            sums,
            are_known: Vec::new(),
            has_others: false,
        };
        for entry in entries {
            match listed.group_of(entry) {
                Some((group, digest)) => {
                    listed.sums[group] =
                        listed.sums[group].wrapping_add(hash_digest_and_inode(digest, entry.inode));
                }
                None => listed.has_others = true,
            }
        }
        let known = self.known.lock();
        let same = |(group, sum): (u16, &u64)| known.hash_sum_of_digest_prefix(group) == *sum;
        listed.are_known = self.digest_prefixes_in_shard(shard).zip(&listed.sums).map(same).collect();
        listed
    }

    /// Stores the sums of a listing whose records are all proven, and the shard's ctime. `before` is the shard's
    /// sum from before the listing; if the sum has changed since, the listing is outdated and nothing is stored.
    ///
    /// A very recent ctime is not stored: filesystem clocks are coarse, so a further change in the same tick
    /// would go unnoticed.
    pub(in crate::store) fn save_checksums_of_verified_shard(
        &self,
        listed: &ShardListingComparison,
        before: u64,
        times: ShardChangeAndListingTimes,
    ) {
        let shard = listed.number;
        if listed.has_others || self.checksum_of_shard(shard) != before {
            return;
        }
        let changed = nanoseconds(times.changed);
        let at = nanoseconds(times.listed);
        let mut known = self.known.lock();
        self.digest_prefixes_in_shard(shard)
            .zip(&listed.sums)
            .for_each(|(group, sum)| known.set(group, *sum));
        if at.saturating_sub(changed) > limits::CLOCK_STEP.as_nanos() as i64 {
            known.unchanged_since.insert(shard, changed);
        }
    }

    /// Stores the ctime of a shard that the recovery scan has read, if it holds only proven records.
    pub(in crate::store) fn save_shard_ctime_if_ownership_verified(
        &self,
        shard: u16,
        times: ShardChangeAndListingTimes,
        entries: &[DirEntry],
    ) {
        let listed = self.compare_with_listing(shard, entries);
        if listed.matches_all_ownership_checksums() {
            self.save_checksums_of_verified_shard(&listed, self.checksum_of_shard(shard), times);
        }
    }

    /// Returns whether now is a good time to list the shards and update the ownership checksums: many records have changed
    /// since the last such verification, but none since the previous call, so the tenant seems idle. Returning `true`
    /// resets the change count, so the caller must then verify the shards.
    pub(in crate::store) fn take_verification_due(&self) -> bool {
        let mut known = self.known.lock();
        let is_at_rest = !std::mem::replace(&mut known.in_use, false);
        let is_due = is_at_rest && known.changes > known.sums.len() / limits::LISTED_BY_A_REMOVAL;
        if is_due {
            known.changes = 0;
        }
        is_due
    }

    /// Makes a verification due, because this daemon has not yet compared the shards with the ownership checksums.
    pub(in crate::store) fn mark_unverified(&self) {
        self.known.lock().changes = usize::MAX;
    }

    /// The checksum of each group of records, to be saved at a clean stop.
    pub(in crate::store) fn group_sums(&self) -> HashMap<u16, u64> {
        self.known.lock().sums.clone()
    }

    /// Replaces the checksum of each group of records by the one that the last clean stop saved.
    pub(in crate::store) fn replace_group_sums(&self, sums: HashMap<u16, u64>) {
        self.known.lock().sums = sums;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(digest: u128, inode: u64) -> DirEntry {
        DirEntry { name: Digest::from_u128(digest).to_string().into(), kind: EntryType::File, inode }
    }

    const BOTH: [Shards; 2] = [Shards::MANY, Shards::FEW];

    #[test]
    fn a_sum_covers_the_records_that_are_known_and_no_others() {
        for evidence in BOTH.map(OwnershipChecksums::new) {
            let a = entry(1, 10);
            let b = entry(2, 11);
            for (digest, inode) in [(1, 10), (2, 11), (3, 12)] {
                evidence.add_record(Digest::from_u128(digest), inode);
            }
            evidence.subtract_record(Digest::from_u128(3), 12);
            let covers = |shard, entries: &[DirEntry]| {
                evidence.compare_with_listing(shard, entries).matches_all_ownership_checksums()
            };
            assert!(covers(0, &[entry(2, 11), entry(1, 10)]));
            assert!(!covers(0, std::slice::from_ref(&a)), "one is gone");
            assert!(!covers(0, &[a, entry(2, 12)]), "another file has its name");
            let notes = DirEntry { name: b"notes".to_vec(), kind: EntryType::File, inode: 1 };
            assert!(!covers(0, &[entry(1, 10), b, notes]));
            assert!(!covers(0, &[entry(1, 10), entry(2, 11), entry(u128::MAX, 13)]), "it belongs elsewhere");
            assert!(covers(1, &[]), "an empty shard holds nothing unknown");
        }
    }

    /// A change by another program invalidates the checksum of one group only, however many records the shard has.
    #[test]
    fn what_others_have_changed_has_no_more_than_its_own_group_looked_into() {
        let evidence = OwnershipChecksums::new(Shards::FEW);
        let mut entries: Vec<_> = (0..256_u128).map(|n| entry(n << 112, n as u64)).collect();
        (0..256_u128).for_each(|n| evidence.add_record(Digest::from_u128(n << 112), n as u64));
        entries[7].inode += 1;
        entries.push(entry(9 << 112 | 1, 1));
        let listed = evidence.compare_with_listing(0, &entries);
        let unknown: Vec<usize> =
            (0..entries.len()).filter(|n| !listed.is_entry_known_to_be_tenants(&entries[*n])).collect();
        assert_eq!((unknown, listed.matches_all_ownership_checksums()), (vec![7, 9, 256], false));
    }

    #[test]
    fn a_shard_is_listed_again_once_anybody_has_changed_it() {
        for evidence in BOTH.map(OwnershipChecksums::new) {
            let digest = Digest::from_u128(1);
            let at = |sec| Timespec { sec, nsec: 7 };
            evidence.add_record(digest, 10);
            let learn = |changed, listed| {
                evidence.save_checksums_of_verified_shard(
                    &evidence.compare_with_listing(0, &[entry(1, 10)]),
                    evidence.checksum_of_shard(0),
                    ShardChangeAndListingTimes { changed, listed },
                );
            };
            assert!(!evidence.is_shard_unchanged_since_proof(0, at(5)), "it was never listed");
            learn(at(5), Timespec { sec: 5, nsec: 8 });
            assert!(
                !evidence.is_shard_unchanged_since_proof(0, at(5)),
                "more may come in the same step of the clock"
            );
            learn(at(5), at(6));
            assert!(
                evidence.is_shard_unchanged_since_proof(0, at(5))
                    && !evidence.is_shard_unchanged_since_proof(0, at(6))
            );
            evidence.add_record(Digest::from_u128(2), 11);
            evidence.subtract_record(Digest::from_u128(2), 11);
            assert!(!evidence.is_shard_unchanged_since_proof(0, at(5)), "this daemon has changed it");
        }
    }

    #[test]
    fn shards_are_looked_through_once_much_has_changed_and_nothing_changes_any_more() {
        let evidence = OwnershipChecksums::new(Shards::FEW);
        assert!(!evidence.take_verification_due());
        let add = |n: u128| evidence.add_record(Digest::from_u128(n << 112), 1);
        (0..200).for_each(add);
        assert_eq!([(); 3].map(|()| evidence.take_verification_due()), [false, true, false]);
        add(0);
        assert_eq!([(); 2].map(|()| evidence.take_verification_due()), [false; 2], "one costs nothing");
        evidence.mark_unverified();
        assert!(evidence.take_verification_due());
    }
}
