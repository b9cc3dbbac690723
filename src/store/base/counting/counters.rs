//! Counters of operations and evictions since the store was opened.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::refusals::Refusals;
use crate::error::Shortage;
use crate::os::Timespec;

/// Why a key was evicted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reason {
    /// Over the store's quota.
    Quota,
    /// Over the tenant's quota.
    TenantQuota,
    /// The backing filesystem runs out of space.
    FreeSpace,
    /// An administrator ran the `evict` command.
    Command,
    /// The key's time to live has passed.
    Expired,
    /// The value was edited in place until no quota could hold it.
    Overgrown,
}

impl Reason {
    /// The name of each reason in the status and the metrics, in the order of the variants.
    pub const WORDS: [&'static str; 6] =
        ["quota", "tenant_quota", "free_space", "command", "expired", "overgrown"];
}

/// Counters since the store was opened: of the whole store, or of one tenant's keys.
#[derive(Debug, Default)]
pub struct Counters {
    /// Values opened for reading.
    pub hits: AtomicU64,
    /// Look-ups of keys that do not exist.
    pub misses: AtomicU64,
    /// Values published.
    pub publications: AtomicU64,
    /// Staged values that were discarded: their close failed, or their writer was killed.
    pub abandoned: AtomicU64,
    /// Allocated bytes of published values, as of their publication.
    pub published_bytes: AtomicU64,
    /// Bytes that the daemon read for programs; the kernel's own reads are not seen.
    pub read_bytes: AtomicU64,
    /// Bytes that programs wrote through the daemon; the kernel's own writes are not seen.
    pub written_bytes: AtomicU64,
    /// Keys and directories renamed.
    pub renames: AtomicU64,
    /// Evictions by [`Reason`].
    pub evictions: [AtomicU64; Reason::WORDS.len()],
    /// Evictions that a client's operation waited for.
    pub evictions_inline: AtomicU64,
    /// Allocated bytes of evicted values.
    pub evicted_bytes: AtomicU64,
    /// Keys chosen for eviction that could not be deleted.
    pub eviction_errors: AtomicU64,
    /// Records that failed validation.
    pub quarantined: AtomicU64,
    /// Records scanned when the store was opened; 0 if it was loaded from a checkpoint.
    pub scanned: AtomicU64,
    /// Records deleted by removals, including those deleted later from the trash.
    pub removed_records: AtomicU64,
    /// Attempts at removals that failed.
    pub removal_failures: AtomicU64,
    pub(crate) refusals: Refusals,
    /// When the store's counts began, in milliseconds since 1970. A tenant's counters leave it at 0.
    pub(crate) since_ms: AtomicU64,
}

impl Counters {
    pub(in crate::store) fn starting_now() -> Counters {
        Counters { since_ms: Timespec::now().millis().into(), ..Counters::default() }
    }

    /// The counts that pass to the next daemon, each with the name under which daemons of all releases exchange it.
    pub(in crate::store) fn carried(&self) -> impl Iterator<Item = (String, &AtomicU64)> {
        let single = [
            ("hits", &self.hits),
            ("misses", &self.misses),
            ("publications", &self.publications),
            ("abandoned", &self.abandoned),
            ("published_bytes", &self.published_bytes),
            ("read_bytes", &self.read_bytes),
            ("written_bytes", &self.written_bytes),
            ("renames", &self.renames),
            ("evictions_inline", &self.evictions_inline),
            ("evicted_bytes", &self.evicted_bytes),
        ];
        let evictions = Reason::WORDS.map(|word| format!("evicted.{word}")).into_iter().zip(&self.evictions);
        single
            .map(|(name, n)| (name.to_owned(), n))
            .into_iter()
            .chain(evictions)
            .chain(self.refusals.carried())
    }

    /// The values that programs have tried to store, whether they were published or refused.
    pub(crate) fn puts(&self) -> u64 {
        self.publications.load(Ordering::Relaxed) + self.refusals.unpublished.load(Ordering::Relaxed)
    }

    /// The sum of hits, misses, publications and renames: it grows while clients use the store.
    pub fn uses(&self) -> u64 {
        let of = |n: &AtomicU64| n.load(Ordering::Relaxed);
        of(&self.hits) + of(&self.misses) + of(&self.publications) + of(&self.renames)
    }

    /// Counts an evicted key. `waited` is set if a client's operation waited for the eviction.
    pub(in crate::store) fn count_evicted(&self, reason: Reason, bytes: u64, waited: bool) {
        self.evictions[reason as usize].fetch_add(1, Ordering::Relaxed);
        self.evicted_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.evictions_inline.fetch_add(u64::from(waited), Ordering::Relaxed);
    }

    /// The number of evictions, for all reasons together.
    pub fn evicted_keys(&self) -> u64 {
        self.evictions.iter().map(|n| n.load(Ordering::Relaxed)).sum()
    }
}

/// Counts refused puts for a tenant and for its store.
#[derive(Debug)]
pub(in crate::store) struct RefusalCounter {
    pub(in crate::store) store: Arc<Counters>,
    pub(in crate::store) tenant: Arc<Counters>,
}

impl RefusalCounter {
    pub(in crate::store) fn count(&self, cause: Shortage, is_published: bool) {
        self.store.refusals.count(cause, is_published);
        self.tenant.refusals.count(cause, is_published);
    }
}
