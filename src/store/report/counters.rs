//! What happened since the store was opened, counted.

use std::sync::atomic::{AtomicU64, Ordering};

/// Why a key was evicted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reason {
    /// Over the store's quota.
    Quota,
    /// Over the tenant's quota.
    TenantQuota,
    /// The backing filesystem runs out of space.
    FreeSpace,
    /// Somebody asked.
    Command,
    /// Its time to live is over.
    Expired,
    /// It was edited in place until no quota could hold it.
    Overgrown,
}

impl Reason {
    /// The words for them, in order.
    pub const WORDS: [&'static str; 6] =
        ["quota", "tenant_quota", "free_space", "command", "expired", "overgrown"];
}

/// Counters since the store was opened: of all that it holds, or of one tenant's keys.
#[derive(Debug, Default)]
pub struct Counters {
    /// Values opened.
    pub hits: AtomicU64,
    /// Look-ups of keys that do not exist.
    pub misses: AtomicU64,
    /// Values published.
    pub publications: AtomicU64,
    /// Values being written that were given up: their close failed, or their writer was killed.
    pub abandoned: AtomicU64,
    /// What they occupied when they were published.
    pub published_bytes: AtomicU64,
    /// Bytes that the daemon read for programs; the kernel's own reads are not seen.
    pub read_bytes: AtomicU64,
    /// Bytes that programs wrote through the daemon; the kernel's own writes are not seen.
    pub written_bytes: AtomicU64,
    /// Renames.
    pub renames: AtomicU64,
    /// Evictions by [`Reason`].
    pub evictions: [AtomicU64; Reason::WORDS.len()],
    /// Those of them that somebody's operation waited for.
    pub evictions_inline: AtomicU64,
    /// What evicted values occupied.
    pub evicted_bytes: AtomicU64,
    /// Victims that could not be removed.
    pub eviction_errors: AtomicU64,
    /// Records that failed validation.
    pub quarantined: AtomicU64,
    /// Records that the start walked over; none where the checkpoint told it.
    pub scanned: AtomicU64,
    /// Records that removals deleted, and trash that was emptied after them.
    pub removed_records: AtomicU64,
    /// Attempts at removals that failed.
    pub removal_failures: AtomicU64,
}

impl Counters {
    /// How often somebody has used the store, in whatever way.
    pub fn uses(&self) -> u64 {
        let of = |n: &AtomicU64| n.load(Ordering::Relaxed);
        of(&self.hits) + of(&self.misses) + of(&self.publications) + of(&self.renames)
    }

    /// Counts a key that was evicted; `waited` where somebody's operation waited for the room.
    pub(in crate::store) fn count_evicted(&self, reason: Reason, bytes: u64, waited: bool) {
        self.evictions[reason as usize].fetch_add(1, Ordering::Relaxed);
        self.evicted_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.evictions_inline.fetch_add(u64::from(waited), Ordering::Relaxed);
    }

    /// Evictions, by the word for their reason.
    pub fn evictions_by_reason(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let count = |n: &AtomicU64| n.load(Ordering::Relaxed);
        Reason::WORDS.into_iter().zip(self.evictions.each_ref().map(count))
    }

    /// Evictions for whatever reason.
    pub fn evicted_keys(&self) -> u64 {
        self.evictions.iter().map(|n| n.load(Ordering::Relaxed)).sum()
    }
}
