//! The horizon: the time up to which all published values are known to be on the disk.
//!
//! With `--durability rename`, closing a file does not wait for the disk. After a power loss a recent value may
//! therefore be partial or stale, although its file has the right length and looks intact. So while values are
//! being published, a thread syncs the filesystem periodically and records the time of the sync: the horizon. A
//! start after a power loss trusts a value whose file was created before the horizon, or that has a checksum to
//! verify. It deletes all other values.
//!
//! A value that was synced individually has a flag in its record, and is trusted no matter when it was created.
//! Records of format 1 have no such flag, so in that format syncing a value advances the horizon instead.
//!
//! INVARIANT: a value whose file was created before the horizon is completely on the disk before it is published.
//! So if the horizon advances past the creation time of a file that is still being written, that file is synced
//! when it is published.

use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::Disk;
use crate::error::Result;
use crate::format::record::Record;
use crate::os::{self, Dir, Timespec, XattrMode};
use crate::store::disk::record_attribute::read_record_attribute;
use crate::store::threads::worker::WakeSignal;
use crate::sync::Mutex;

/// The attribute of the data directory that holds the horizon (seconds and nanoseconds), followed by an id that
/// changes when the page cache is lost: at a reboot, or when the disk is detached.
const XATTR: &str = "user.fencefs.horizon";
/// A horizon in the infinite future, which covers all values. Used by a store that syncs every value before
/// publishing it.
const ALL: Timespec = Timespec { sec: i64::MAX, nsec: 0 };

#[derive(Debug, Clone, Copy)]
struct HorizonTimes {
    /// The horizon that is stored on the disk. `None` in a new store, and in one written by a version without
    /// a horizon.
    noted: Option<Timespec>,
    /// While a sync is running, the horizon that will be stored when it finishes. At other times, equal to `noted`.
    next: Timespec,
}

/// The time up to which published values are on the disk, and the state of the syncs that advance it.
pub(in crate::store) struct Horizon {
    times: Mutex<HorizonTimes>,
    /// Set only if this start follows a power loss: the horizon that was stored at the time. Files created since
    /// that horizon may be torn (only partly on the disk).
    torn_from: Option<Timespec>,
    /// The store was copied from elsewhere. The birth times of its files only tell when they were copied, so their
    /// modification times are compared with the horizon instead.
    is_copy: bool,
    /// The number of values that the start deleted because they may be torn.
    lost: AtomicU64,
    /// Values were published since the last sync.
    behind: AtomicBool,
    /// The sequence number of the last sync that succeeded.
    moved: Mutex<u64>,
    /// The number of syncs that have begun.
    begun: AtomicU64,
    signal: Arc<WakeSignal>,
    disk: Arc<Disk>,
}

fn parse(text: &[u8]) -> Option<(Timespec, &str)> {
    let (time, cache_id) = std::str::from_utf8(text).ok()?.split_once(' ')?;
    let (sec, nsec) = time.split_once('.')?;
    Some((Timespec { sec: sec.parse().ok()?, nsec: nsec.parse().ok()? }, cache_id))
}

impl Horizon {
    /// Reads the stored horizon and detects whether the page cache was lost since. `unclean` means that the
    /// last daemon did not stop cleanly.
    pub(in crate::store) fn of(disk: &Arc<Disk>, unclean: bool) -> Result<Horizon> {
        let data: &Dir = disk.data();
        let text = os::xattr_get(data, XATTR, 256)?;
        let noted = text.as_deref().and_then(parse);
        // If the data directory was created later than the horizon stored on it, the store must have been copied.
        let is_copy = match noted {
            Some((at, _)) => at != ALL && os::born(data)? > at,
            None => false,
        };
        let is_cut_off = match noted {
            Some((at, cache_id)) => {
                let now = os::process::life_of_cache(os::stat(data)?.dev);
                // A copy of the store may be on another device, but that does not mean that data was lost: the copying
                // read through the page cache, so it got the unsynced data too. For a copy, only a reboot counts as a
                // loss of the cache.
                let machine = |cache_id: &str| cache_id.split(' ').next().map(str::to_owned);
                let is_same = if is_copy { machine(cache_id) == machine(&now) } else { cache_id == now };
                unclean && at != ALL && !is_same
            }
            None => false,
        };
        let noted = noted.map(|(at, _)| at);
        Ok(Horizon {
            disk: Arc::clone(disk),
            times: Mutex::new(HorizonTimes { noted, next: noted.unwrap_or_default() }),
            torn_from: noted.filter(|_| is_cut_off),
            is_copy,
            lost: AtomicU64::new(0),
            behind: AtomicBool::new(unclean),
            moved: Mutex::new(0),
            begun: AtomicU64::new(0),
            signal: Arc::default(),
        })
    }

    pub(in crate::store) fn stop(&self) {
        self.signal.stop();
    }

    /// The signal that the horizon's thread waits on between syncs.
    pub(in crate::store) fn signal(&self) -> &Arc<WakeSignal> {
        &self.signal
    }

    /// Returns whether values were published since the last sync.
    pub(in crate::store) fn is_behind(&self) -> bool {
        self.behind.load(Ordering::Relaxed)
    }

    /// Returns whether this start follows a power loss, or another loss of the page cache.
    pub(in crate::store) fn follows_power_loss(&self) -> bool {
        self.torn_from.is_some()
    }

    /// Counts a value that the start deleted because it may be torn.
    pub(in crate::store) fn count_lost(&self) {
        self.lost.fetch_add(1, Ordering::Relaxed);
    }

    /// The number of values that the start deleted because they may be torn.
    pub(in crate::store) fn lost(&self) -> u64 {
        self.lost.load(Ordering::Relaxed)
    }

    /// Returns whether a file was created before the stored horizon, so that a start after a power loss would trust
    /// it.
    pub(in crate::store) fn covers(&self, file: &File) -> bool {
        let noted = self.times.lock().noted;
        noted.is_some_and(|at| os::born(file).is_ok_and(|born| born < at))
    }

    /// The number of syncs that have begun.
    #[cfg(test)]
    pub(in crate::store) fn syncs_begun(&self) -> u64 {
        self.begun.load(Ordering::SeqCst)
    }

    /// The number of the last sync that succeeded.
    #[cfg(test)]
    pub(in crate::store) fn last_sync(&self) -> u64 {
        *self.moved.lock()
    }

    /// Stores the horizon that fits this daemon's durability mode. Called once the store is recovered.
    pub(in crate::store) fn resume(&self, was_unclean: bool) -> Result<()> {
        let noted = self.times.lock().noted;
        match noted {
            // This daemon does not sync each put, but the stored horizon is missing or says that all values are on the
            // disk. Durably store the present time before the first put, so that the horizon does not cover new files.
            None | Some(ALL) if !self.disk.is_durable() => self.note_horizon(Timespec::now()),
            Some(at) if !self.disk.is_durable() => self.write_horizon(at),
            // This daemon syncs each put, but the last daemon may have left unsynced values in the page cache. Sync
            // those values before storing a horizon that says that all values are on the disk.
            _ if was_unclean && noted != Some(ALL) => self.sync_names(),
            _ => self.note_horizon(ALL),
        }
    }

    /// Returns whether the power loss before this start may have torn a file.
    pub(in crate::store) fn may_be_torn(&self, file: &File) -> Result<bool> {
        let Some(from) = self.torn_from else { return Ok(false) };
        let made = if self.is_copy { os::stat(file)?.mtime } else { os::born(file)? };
        Ok(made >= from && !is_marked_synced(file)?)
    }

    /// Returns whether a completely written value must be synced before it is published.
    pub(in crate::store) fn syncs(&self, file: &File) -> Result<bool> {
        if self.disk.is_durable() {
            return Ok(true);
        }
        let (next, born) = (self.times.lock().next, os::born(file)?);
        // Request a new horizon if the current one does not cover this file, or if it is in the future because the
        // clock was set back. With a horizon in the future, every put would sync until the clock caught up.
        if born >= next || next > Timespec::now() {
            self.behind.store(true, Ordering::Relaxed);
        }
        Ok(born < next)
    }

    /// Predicts whether a file created at about the time `created` must be synced before it is published. Unlike
    /// [`Horizon::syncs`], this needs no system call.
    pub(in crate::store) fn is_behind_horizon(&self, created: Timespec) -> bool {
        created < self.times.lock().next
    }

    /// Syncs the filesystem and advances the horizon to now. Callers that arrive during a sync share the next
    /// one.
    pub(in crate::store) fn sync_names(&self) -> Result<()> {
        let before = self.begun.load(Ordering::SeqCst);
        let mut moved = self.moved.lock();
        if *moved > before {
            return Ok(());
        }
        let number = self.begun.fetch_add(1, Ordering::SeqCst) + 1;
        let next = if self.disk.is_durable() { ALL } else { Timespec::now() };
        self.behind.store(false, Ordering::Relaxed);
        // Set `next`, the coming horizon, before syncing. It will also cover files that are still open and get more data after
        // this sync, so a publication syncs any file created before `next` by itself.
        self.times.lock().next = next;
        let done = self.disk.data().sync_filesystem().and_then(|()| self.note_horizon(next));
        match done {
            Ok(()) => *moved = number,
            Err(_) => self.behind.store(true, Ordering::Relaxed),
        }
        done
    }

    fn note_horizon(&self, at: Timespec) -> Result<()> {
        if self.times.lock().noted != Some(ALL) || at != ALL {
            self.write_horizon(at)?;
            self.disk.data().sync()?;
        }
        *self.times.lock() = HorizonTimes { noted: Some(at), next: at };
        Ok(())
    }

    fn write_horizon(&self, at: Timespec) -> Result<()> {
        let cache_id = os::process::life_of_cache(os::stat(self.disk.data())?.dev);
        let text = format!("{}.{} {cache_id}", at.sec, at.nsec);
        self.disk.spare().retry(|| os::xattr_set(self.disk.data(), XATTR, text.as_bytes(), XattrMode::Set))
    }
}

/// Returns whether a record's metadata has the `synced` flag, which says that the value was synced individually.
pub(in crate::store) fn is_marked_synced(file: &File) -> Result<bool> {
    let packed = read_record_attribute(file)?;
    Ok(packed.is_some_and(|packed| Record::decode(&packed).is_ok_and(|record| record.synced)))
}
