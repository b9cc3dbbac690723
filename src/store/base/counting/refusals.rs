//! Counts the puts that found no room, by cause.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::error::Shortage;
use crate::os::Timespec;

/// The refused puts of the store or of one tenant.
#[derive(Debug, Default)]
pub(crate) struct Refusals {
    by_cause: [AtomicU64; Shortage::WORDS.len()],
    /// Those that are no publications too. A plain tenant publishes a file before its first write.
    pub(super) unpublished: AtomicU64,
    /// The time of the latest refusal in milliseconds since 1970, or 0.
    last_ms: AtomicU64,
    last_cause: AtomicU64,
}

/// A tenant's refused puts at one moment.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct RefusalCounts {
    by_cause: [u64; Shortage::WORDS.len()],
    /// The time and the cause of the latest refusal.
    pub(crate) last: Option<(u64, &'static str)>,
}

impl Refusals {
    pub(super) fn count(&self, cause: Shortage, is_published: bool) {
        self.by_cause[cause as usize].fetch_add(1, Ordering::Relaxed);
        self.unpublished.fetch_add(u64::from(!is_published), Ordering::Relaxed);
        self.last_cause.store(cause as u64, Ordering::Relaxed);
        self.last_ms.store(Timespec::now().millis(), Ordering::Relaxed);
    }

    /// The part of [`super::counters::Counters::carried`] that is kept here.
    pub(super) fn carried(&self) -> impl Iterator<Item = (String, &AtomicU64)> {
        let others = [
            ("unpublished", &self.unpublished),
            ("last_ms", &self.last_ms),
            ("last_cause", &self.last_cause),
        ];
        let all = Shortage::WORDS.into_iter().zip(&self.by_cause).chain(others);
        all.map(|(word, n)| (format!("refused.{word}"), n))
    }

    pub(in crate::store) fn read(&self) -> RefusalCounts {
        let load = |n: &AtomicU64| n.load(Ordering::Relaxed);
        let last_ms = Some(load(&self.last_ms)).filter(|ms| *ms > 0);
        RefusalCounts {
            by_cause: self.by_cause.each_ref().map(load),
            last: last_ms.zip(Shortage::WORDS.get(load(&self.last_cause) as usize).copied()),
        }
    }
}

impl RefusalCounts {
    pub(crate) fn by_cause(&self) -> BTreeMap<&'static str, u64> {
        Shortage::WORDS.into_iter().zip(self.by_cause).collect()
    }
}
