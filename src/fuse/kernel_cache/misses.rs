//! Bounds the missing names that the kernel remembers.
//!
//! The kernel keeps an entry for each name that a program has missed or deleted, however briefly the answer was valid.
//! Invalidating one takes its directory's lock, and falls behind programs that only look names up. So the daemon counts the
//! entries, and has the kernel drop all unused ones at once, which takes no such lock.
//!
//! The name of a failed put counts too, and so does each name that was used in `by-key`. These take about 1,300 bytes. After
//! a drop, the next use of each name costs a request, and without passthrough the cached values are read again.
//!
//! # Cached misses (docs/reference/capacity.md)
//!
//! The kernel remembers each name that a program has missed or deleted, in about 400 bytes of that program's cgroup.
//! The daemon bounds their number by that of the store's keys, or by about 8,000 if that is more.
//! For that it must run as root and see the mount at its own mountpoint.
//! Otherwise only a shortage of memory frees the names.

use std::hash::{BuildHasher, Hash};
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use fuser::INodeNo;
use hashbrown::DefaultHashBuilder;
use parking_lot::Mutex;

use super::KernelCache;
use super::unused::drop_unused_entries;
use crate::store::NodeId;
use crate::sync::spawn;
use crate::tables::SplitMap;

/// One name in this many is noted, and the total is estimated from that sample.
const MISSING_NAMES_PER_SAMPLE: u64 = 16;
/// This many missing names are allowed however small the store is. The kernel frees them within 10 ms.
const MIN_NEGATIVE_ENTRY_LIMIT: u64 = 8192;
/// After this time the kernel may be asked again to drop its unused entries, even if it has not finished the last time.
const ENTRY_DROP_TIMEOUT: Duration = Duration::from_secs(600);
/// The least time between two drops of the kernel's unused dentries, which cost every tenant its cached names. In a longer
/// pause, failed lookups could leave more negative dentries than the kernel frees within 20 ms.
const PAUSE_BETWEEN_ENTRY_DROPS: Duration = Duration::from_millis(250);

/// Estimates, from a sample, how many negative entries the kernel has cached.
#[derive(Default)]
pub(super) struct NegativeEntryTracker {
    hasher: DefaultHashBuilder,
    /// The hashes of the sampled missing names, since the kernel last dropped its unused entries.
    sample: Arc<Mutex<SplitMap<u64, ()>>>,
    /// The mountpoint, and the number of its FUSE connection (the mount's minor device number).
    mount: OnceLock<(PathBuf, u32)>,
    is_dropping: Arc<AtomicBool>,
    /// When the kernel last finished dropping its unused entries.
    dropped_at: Arc<Mutex<Option<Instant>>>,
}

tables!(NegativeEntryTracker { sample });

impl NegativeEntryTracker {
    fn hash_if_in_sample(&self, dir: impl Hash, name: &[u8]) -> Option<u64> {
        Some(self.hasher.hash_one((dir, name))).filter(|hash| hash % MISSING_NAMES_PER_SAMPLE == 0)
    }
}

impl KernelCache {
    /// Sets the mountpoint and the connection's number, which are needed to drop the mount's unused entries.
    pub(in crate::fuse) fn set_mount(&self, mountpoint: PathBuf, connection: u32) {
        self.misses.mount.get_or_init(|| (mountpoint, connection));
    }

    pub(super) fn connection_number(&self) -> Option<u32> {
        self.misses.mount.get().map(|(_, connection)| *connection)
    }

    /// Counts a missing name that the kernel is about to cache.
    pub(in crate::fuse) fn count_negative_entry(&self, dir: NodeId, name: &[u8]) {
        self.count_name_toward_negative_limit(dir, name);
    }

    /// Counts a name in `by-key` that the kernel is about to cache. Nothing invalidates that name when its key is deleted.
    pub(in crate::fuse) fn count_cached_by_key_name(&self, by_key: INodeNo, name: &[u8]) {
        self.count_name_toward_negative_limit(by_key.0, name);
    }

    fn count_name_toward_negative_limit(&self, dir: impl Hash, name: &[u8]) {
        let Some(hash) = self.misses.hash_if_in_sample(dir, name) else { return };
        let mut sample = self.misses.sample.lock();
        sample.insert(hash, ());
        let names = sample.len() as u64 * MISSING_NAMES_PER_SAMPLE;
        drop(sample);
        if names > MIN_NEGATIVE_ENTRY_LIMIT
            && names > self.store.tree.key_count()
            && !self.misses.is_dropping.swap(true, Ordering::SeqCst)
        {
            self.start_dropping_negative_entries();
        }
    }

    /// Stops counting a missing name, because a request has created it.
    pub(in crate::fuse) fn uncount_negative_entry(&self, dir: NodeId, name: &[u8]) {
        if let Some(hash) = self.misses.hash_if_in_sample(dir, name) {
            self.misses.sample.lock().remove(&hash);
        }
    }

    fn start_dropping_negative_entries(&self) {
        let sample = Arc::clone(&self.misses.sample);
        let dropped_at = Arc::clone(&self.misses.dropped_at);
        let target = self.device().zip(self.misses.mount.get().cloned());
        let is_dropping = Arc::clone(&self.misses.is_dropping);
        let started = spawn("fencefs-misses", move || {
            let paused = dropped_at.lock().map_or(PAUSE_BETWEEN_ENTRY_DROPS, |at| at.elapsed());
            std::thread::sleep(PAUSE_BETWEEN_ENTRY_DROPS.saturating_sub(paused));
            let dropped = std::mem::take(&mut *sample.lock());
            drop(dropped);
            if let Some((device, (mountpoint, connection))) = target
                && let Err(e) =
                    drop_unused_entries(device.as_fd(), &mountpoint, connection, ENTRY_DROP_TIMEOUT)
            {
                log::debug!("{e}");
            }
            *dropped_at.lock() = Some(Instant::now());
            is_dropping.store(false, Ordering::SeqCst);
        });
        if let Err(e) = started {
            log::debug!("{e}");
            self.misses.is_dropping.store(false, Ordering::SeqCst);
        }
    }
}
