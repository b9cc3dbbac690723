//! Chooses a key's drive by weighted rendezvous hashing (Schindelhauer and Schomaker, SPAA '05).
//!
//! The choice depends on the drives' identities and sizes, not on their order. A new drive takes keys from the others in
//! proportion to its size, and no key moves between the others.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};

use twox_hash::XxHash3_64;

use crate::plan::DriveAnswer;

const HINT_TABLE_ENTRIES: usize = 1 << 18;

/// What is needed to know about a drive in order to choose the drive for a key.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct DrivePlacementInfo {
    pub(crate) identity: u64,
    /// The quota in bytes, or 0 until the drive has answered.
    pub(crate) weight: u64,
    pub(crate) is_ready: bool,
}

impl DrivePlacementInfo {
    fn rendezvous_score(&self, name: &str) -> f64 {
        let bits = XxHash3_64::oneshot_with_seed(self.identity, name.as_bytes()) >> 12;
        let uniform = (bits as f64 + 0.5) / (1u64 << 52) as f64;
        self.weight as f64 / -uniform.ln()
    }
}

/// Gives drives that are copies of one store distinct identities, by hashing their paths in. With equal identities, one of
/// these drives would get all their keys.
pub(crate) fn make_drive_identities_distinct<'a>(
    sites: &mut [DrivePlacementInfo],
    path_of: impl Fn(usize) -> &'a Path,
) {
    let is_shared = |identity| sites.iter().filter(|site| site.identity == identity).count() > 1;
    let copies: Vec<usize> = (0..sites.len()).filter(|&index| is_shared(sites[index].identity)).collect();
    for index in copies {
        sites[index].identity =
            XxHash3_64::oneshot_with_seed(sites[index].identity, path_of(index).as_os_str().as_bytes());
    }
}

/// The drives on which keys were last found, so that a get after a lookup goes straight to a key that is not on its
/// preferred drive. An entry has 16 bits of the name's hash and the drive's index. A wrong hint costs one more round.
pub(crate) struct KeyDriveHints(Vec<AtomicU32>);

impl KeyDriveHints {
    pub(crate) fn new(drives: usize) -> KeyDriveHints {
        KeyDriveHints(
            (0..if drives > 1 { HINT_TABLE_ENTRIES } else { 0 }).map(|_| AtomicU32::new(0)).collect(),
        )
    }

    /// The table's entry for a name, and the tag that marks the entry as this name's. A tag is never 0.
    fn entry(&self, name: &str) -> Option<(&AtomicU32, u32)> {
        let hash = XxHash3_64::oneshot(name.as_bytes());
        Some((self.0.get(hash as usize % HINT_TABLE_ENTRIES)?, (hash >> 48) as u32 | 1))
    }

    pub(crate) fn set(&self, name: &str, drive: usize) {
        if let Some(((entry, tag), drive)) = self.entry(name).zip(u16::try_from(drive).ok()) {
            entry.store(tag << 16 | u32::from(drive), Ordering::Relaxed);
        }
    }

    pub(crate) fn get(&self, name: &str) -> Option<usize> {
        let (entry, tag) = self.entry(name)?;
        let value = entry.load(Ordering::Relaxed);
        (value >> 16 == tag).then_some(usize::from(value as u16))
    }
}

/// The best of the `candidates`. The criteria are, in this order: the drive is ready, has the key's value, has a damaged
/// file for it, is the `hint`, and has the highest rendezvous score.
pub(crate) fn choose_drive(
    name: &str,
    sites: &[DrivePlacementInfo],
    answers: &[DriveAnswer],
    hint: Option<usize>,
    candidates: impl Iterator<Item = usize>,
) -> Option<usize> {
    let rank = |drive: usize| {
        let site = &sites[drive];
        let answer = answers[drive];
        let has_key = (answer == DriveAnswer::Present, answer == DriveAnswer::Damaged, hint == Some(drive));
        // The bits of non-negative floats have the order of their values.
        (site.is_ready, has_key, site.rendezvous_score(name).to_bits())
    };
    candidates.max_by_key(|&drive| rank(drive))
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEYS: usize = 10_000;

    /// The identity of each key's drive.
    fn place(drives: &[(u64, u64)]) -> Vec<u64> {
        let sites: Vec<_> = drives
            .iter()
            .map(|&(identity, weight)| DrivePlacementInfo { identity, weight, is_ready: true })
            .collect();
        let answers = vec![DriveAnswer::Unasked; sites.len()];
        let drive =
            |key: usize| choose_drive(&key.to_string(), &sites, &answers, None, 0..sites.len()).unwrap();
        (0..KEYS).map(|key| sites[drive(key)].identity).collect()
    }

    #[test]
    fn shares_follow_the_weights_and_not_the_order() {
        let placed = place(&[(1, 100), (2, 300), (3, 600)]);
        assert_eq!(placed, place(&[(3, 600), (1, 100), (2, 300)]));
        for (identity, expected) in [(1, 1000), (2, 3000), (3, 6000)] {
            assert!(placed.iter().filter(|&&drive| drive == identity).count().abs_diff(expected) < 200);
        }
    }

    #[test]
    fn a_fifth_drive_takes_a_fifth_and_nothing_else_moves() {
        let drives = [1, 2, 3, 4, 5].map(|identity| (identity, 1 << 40));
        let moved: Vec<_> =
            place(&drives[..4]).into_iter().zip(place(&drives)).filter(|(old, new)| old != new).collect();
        assert!(moved.len().abs_diff(KEYS / 5) < 200 && moved.iter().all(|&(_, new)| new == 5));
    }
}
