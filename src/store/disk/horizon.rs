//! The horizon: until when the disk is known to have all that was written.
//!
//! With `--durability rename` no close waits for the disk. What a loss of power leaves of the newest values may then be a
//! part, or an older state, in a file of the right length: nothing in it tells. So while values are published a thread has
//! the filesystem write everything out now and then, and notes the moment: the horizon. A start that finds the disk cut
//! off believes a value whose file was made before it, and one that a checksum can tell about; the others are deleted.
//!
//! A value that is synced by itself says so in its record, which is believed whenever it was made. In a store of format 1 no record can, and the
//! horizon moves for it.
//!
//! INVARIANT: a value whose file was made before the horizon is on the disk as a whole before it gets its name. Where
//! somebody wrote for so long that the horizon has moved past the file, its publication is synced.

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

/// The horizon on the data directory: seconds, nanoseconds, and which life of the disk's cache it was noted in.
const XATTR: &str = "user.fencefs.horizon";
/// Every value is synced before it gets its name.
const ALL: Timespec = Timespec { sec: i64::MAX, nsec: 0 };

#[derive(Debug, Clone, Copy)]
struct HorizonTimes {
    /// What the disk has been told; none by a version that knew of none, and in a new store.
    noted: Option<Timespec>,
    /// The same, or where it is moving to.
    next: Timespec,
}

/// The horizon, and what moves it.
pub(in crate::store) struct Horizon {
    times: Mutex<HorizonTimes>,
    /// Where the last start found the disk cut off: what was made from then on may be torn.
    torn_from: Option<Timespec>,
    /// The store was copied since: its files are as old as the copy, and only their times of change tell of the values.
    is_copy: bool,
    /// Values that were, and are deleted.
    lost: AtomicU64,
    /// Values were published that nobody has synced.
    behind: AtomicBool,
    /// The number of the last move that succeeded.
    moved: Mutex<u64>,
    /// How many were begun.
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
    /// What the last daemon noted, and whether the disk was cut off from it: `unclean` where it had no clean stop.
    pub(in crate::store) fn of(disk: &Arc<Disk>, unclean: bool) -> Result<Horizon> {
        let data: &Dir = disk.data();
        let text = os::xattr_get(data, XATTR, 256)?;
        let noted = text.as_deref().and_then(parse);
        // Nothing is noted on a directory before it is made.
        let is_copy = match noted {
            Some((at, _)) => at != ALL && os::born(data)? > at,
            None => false,
        };
        let is_cut_off = match noted {
            Some((at, cache_id)) => {
                let now = os::process::life_of_cache(os::stat(data)?.dev);
                // Who copied it read what the cache had, so another disk is no loss; another start of the machine may be one.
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

    /// Whether values were published since the last sync.
    pub(in crate::store) fn is_behind(&self) -> bool {
        self.behind.load(Ordering::Relaxed)
    }

    /// Whether this start follows a power loss, or another loss of the page cache.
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

    /// Whether a file was created before the horizon that is on the disk, so that a start trusts it.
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

    /// Writes the horizon for this daemon's durability, once the store is recovered.
    pub(in crate::store) fn resume(&self, was_unclean: bool) -> Result<()> {
        let noted = self.times.lock().noted;
        match noted {
            // A horizon that promises less than the old one must be durable before the first unsynced put.
            None | Some(ALL) if !self.disk.is_durable() => self.note_horizon(Timespec::now()),
            Some(at) if !self.disk.is_durable() => self.write_horizon(at),
            // The last daemon may have left unsynced values in the page cache.
            _ if was_unclean && noted != Some(ALL) => self.sync_names(),
            _ => self.note_horizon(ALL),
        }
    }

    /// Whether a file may be torn by the loss of power that this start follows.
    pub(in crate::store) fn may_be_torn(&self, file: &File) -> Result<bool> {
        let Some(from) = self.torn_from else { return Ok(false) };
        let made = if self.is_copy { os::stat(file)?.mtime } else { os::born(file)? };
        Ok(made >= from && !is_marked_synced(file)?)
    }

    /// Whether a value, all of which is written, is to be synced before it gets its name.
    pub(in crate::store) fn syncs(&self, file: &File) -> Result<bool> {
        if self.disk.is_durable() {
            return Ok(true);
        }
        let (next, born) = (self.times.lock().next, os::born(file)?);
        // Where the clock went back the horizon follows it, or everything would be synced until it is there again.
        if born >= next || next > Timespec::now() {
            self.behind.store(true, Ordering::Relaxed);
        }
        Ok(born < next)
    }

    /// A forecast of [`Store::syncs`] that needs no system call, for a file created at about this time.
    pub(in crate::store) fn is_behind_horizon(&self, created: Timespec) -> bool {
        created < self.times.lock().next
    }

    /// Makes everything durable that was done until now, and moves the horizon here: fsync of a directory. Those who come while that is
    /// under way share the next.
    pub(in crate::store) fn sync_names(&self) -> Result<()> {
        let before = self.begun.load(Ordering::SeqCst);
        let mut moved = self.moved.lock();
        if *moved > before {
            return Ok(());
        }
        let number = self.begun.fetch_add(1, Ordering::SeqCst) + 1;
        let next = if self.disk.is_durable() { ALL } else { Timespec::now() };
        self.behind.store(false, Ordering::Relaxed);
        // First: what was begun before and is published from now on is synced by itself.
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

/// Whether a file's record says that it was synced.
pub(in crate::store) fn is_marked_synced(file: &File) -> Result<bool> {
    let packed = read_record_attribute(file)?;
    Ok(packed.is_some_and(|packed| Record::decode(&packed).is_ok_and(|record| record.synced)))
}
