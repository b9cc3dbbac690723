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

use crate::config::limits;
use crate::error::{Kind, Result};
use crate::format::record::{self, Record};
use crate::key::RecordKind;
use crate::os::{self, Dir, Timespec, XattrMode};
use crate::store::threads::worker::{WakeSignal, start_thread};
use crate::store::{NodeId, Store};
use crate::sync::Mutex;

/// The horizon on the data directory: seconds, nanoseconds, and which life of the disk's cache it was noted in.
const XATTR: &str = "user.fencefs.horizon";
/// Every value is synced before it gets its name.
const ALL: Timespec = Timespec { sec: i64::MAX, nsec: 0 };

#[derive(Debug, Clone, Copy)]
struct Moments {
    /// What the disk has been told; none by a version that knew of none, and in a new store.
    noted: Option<Timespec>,
    /// The same, or where it is moving to.
    next: Timespec,
}

/// The horizon, and what moves it.
pub(in crate::store) struct Horizon {
    moments: Mutex<Moments>,
    /// Where the last start found the disk cut off: what was made from then on may be torn.
    torn_from: Option<Timespec>,
    /// The store was copied since: its files are as old as the copy, and only their times of change tell of the values.
    is_copy: bool,
    /// Values that were, and are deleted.
    pub(super) lost: AtomicU64,
    /// Values were published that nobody has synced.
    behind: AtomicBool,
    /// The number of the last move that succeeded.
    pub(in crate::store) moved: Mutex<u64>,
    /// How many were begun.
    pub(in crate::store) begun: AtomicU64,
    bell: WakeSignal,
}

fn parse(text: &[u8]) -> Option<(Timespec, &str)> {
    let (time, life) = std::str::from_utf8(text).ok()?.split_once(' ')?;
    let (sec, nsec) = time.split_once('.')?;
    Some((Timespec { sec: sec.parse().ok()?, nsec: nsec.parse().ok()? }, life))
}

impl Horizon {
    /// What the last daemon noted, and whether the disk was cut off from it: `unclean` where it had no clean stop.
    pub(in crate::store) fn of(data: &Dir, unclean: bool) -> Result<Horizon> {
        let text = os::xattr_get(data, XATTR, 256)?;
        let noted = text.as_deref().and_then(parse);
        // Nothing is noted on a directory before it is made.
        let is_copy = match noted {
            Some((at, _)) => at != ALL && os::born(data)? > at,
            None => false,
        };
        let is_cut_off = match noted {
            Some((at, life)) => {
                let now = os::process::life_of_cache(os::stat(data)?.dev);
                // Who copied it read what the cache had, so another disk is no loss; another start of the machine may be one.
                let machine = |life: &str| life.split(' ').next().map(str::to_owned);
                let is_same = if is_copy { machine(life) == machine(&now) } else { life == now };
                unclean && at != ALL && !is_same
            }
            None => false,
        };
        let noted = noted.map(|(at, _)| at);
        Ok(Horizon {
            moments: Mutex::new(Moments { noted, next: noted.unwrap_or_default() }),
            torn_from: noted.filter(|_| is_cut_off),
            is_copy,
            lost: AtomicU64::new(0),
            behind: AtomicBool::new(unclean),
            moved: Mutex::new(0),
            begun: AtomicU64::new(0),
            bell: WakeSignal::default(),
        })
    }

    pub(in crate::store) fn stop(&self) {
        self.bell.stop();
    }

    /// Whether a file may be torn by the loss of power that this start follows.
    pub(super) fn may_be_torn(&self, file: &File) -> Result<bool> {
        let Some(from) = self.torn_from else { return Ok(false) };
        let made = if self.is_copy { os::stat(file)?.mtime } else { os::born(file)? };
        Ok(made >= from && !says_synced(file)?)
    }
}

/// Whether a file's record says that it was synced.
fn says_synced(file: &File) -> Result<bool> {
    let packed = os::xattr_get(file, record::XATTR, record::MAX_XATTR_BYTES + 64)?;
    Ok(packed.is_some_and(|packed| Record::decode(&packed).is_ok_and(|record| record.synced)))
}

/// Whether a sound record says enough of its content: a directory has none, and a checksum tells.
pub(super) fn is_told(record: &Record) -> bool {
    record.kind == RecordKind::Directory || record.checksum.is_some()
}

impl Store {
    /// Whether a value, all of which is written, is to be synced before it gets its name.
    pub fn syncs(&self, file: &File) -> Result<bool> {
        if self.durable() {
            return Ok(true);
        }
        let (next, born) = (self.recovery.horizon.moments.lock().next, os::born(file)?);
        // Where the clock went back the horizon follows it, or everything would be synced until it is there again.
        if born >= next || next > Timespec::now() {
            self.recovery.horizon.behind.store(true, Ordering::Relaxed);
        }
        Ok(born < next)
    }

    /// A forecast of [`Store::syncs`] that needs no system call, for a file created at about this time.
    pub fn is_behind_horizon(&self, created: Timespec) -> bool {
        created < self.recovery.horizon.moments.lock().next
    }

    /// Makes everything durable that was done until now, and moves the horizon here: fsync of a directory. Those who come while that is
    /// under way share the next.
    pub fn sync_names(&self) -> Result<()> {
        let before = self.recovery.horizon.begun.load(Ordering::SeqCst);
        let mut moved = self.recovery.horizon.moved.lock();
        if *moved > before {
            return Ok(());
        }
        let number = self.recovery.horizon.begun.fetch_add(1, Ordering::SeqCst) + 1;
        let next = if self.durable() { ALL } else { Timespec::now() };
        self.recovery.horizon.behind.store(false, Ordering::Relaxed);
        // First: what was begun before and is published from now on is synced by itself.
        self.recovery.horizon.moments.lock().next = next;
        let done = self.disk.data().sync_filesystem().and_then(|()| self.note_horizon(next));
        match done {
            Ok(()) => *moved = number,
            Err(_) => self.recovery.horizon.behind.store(true, Ordering::Relaxed),
        }
        done
    }

    /// fsync of a published value, or fdatasync: it outlasts a loss of power, and is believed in.
    pub fn sync_value(&self, id: NodeId, file: &File, data_only: bool) -> Result<()> {
        let noted = self.recovery.horizon.moments.lock().noted;
        if self.durable() || noted.is_some_and(|at| os::born(file).is_ok_and(|born| born < at)) {
            return if data_only { os::sync_data(file) } else { os::sync_file(file) };
        }
        if !self.root.notes_syncs || self.is_attached(id) {
            return os::sync_file(file).and_then(|()| self.sync_names());
        }
        if !says_synced(file)? {
            os::write_out(file)?;
            let note = |file: &File, record| self.update_record(file, &Record { synced: true, ..record });
            match self.change_value(id, "a directory has no value", note) {
                // Without a name nothing outlasts anything.
                Err(e) if e.kind() == Kind::NotFound => {}
                noted => noted?,
            }
        }
        // With the note, and the name that it may have been given just now.
        os::sync_file(file)
    }

    fn note_horizon(&self, at: Timespec) -> Result<()> {
        if self.recovery.horizon.moments.lock().noted != Some(ALL) || at != ALL {
            self.write_horizon(at)?;
            self.disk.data().sync()?;
        }
        *self.recovery.horizon.moments.lock() = Moments { noted: Some(at), next: at };
        Ok(())
    }

    fn write_horizon(&self, at: Timespec) -> Result<()> {
        let life = os::process::life_of_cache(os::stat(self.disk.data())?.dev);
        let text = format!("{}.{} {life}", at.sec, at.nsec);
        self.root.spare.retry(|| os::xattr_set(self.disk.data(), XATTR, text.as_bytes(), XattrMode::Set))
    }

    /// The store is recovered: from now on what is in the disk's cache is this daemon's to lose.
    pub(in crate::store) fn take_up_horizon(self: &Arc<Self>) -> Result<()> {
        let noted = self.recovery.horizon.moments.lock().noted;
        match noted {
            // Durable at once where it says less than before: nothing that follows is synced by itself.
            None | Some(ALL) if !self.durable() => self.note_horizon(Timespec::now())?,
            Some(at) if !self.durable() => self.write_horizon(at)?,
            // What another daemon left in the cache is not synced yet.
            _ if self.recovery.was_unclean() && noted != Some(ALL) => self.sync_names()?,
            _ => self.note_horizon(ALL)?,
        }
        let lost = self.recovery.horizon.lost.load(Ordering::Relaxed);
        if lost > 0 {
            let told = format!(
                "the disk went offline uncleanly, perhaps in a power loss: {lost} recently written values \
                 may have been incomplete and were deleted"
            );
            log::warn!("{told}");
            self.note_error(told);
        }
        let (store, shared) = (Arc::downgrade(self), Arc::clone(&self.recovery.horizon));
        let run = move || {
            while shared.bell.wait(limits::SYNC_INTERVAL) {
                let Some(store) = store.upgrade() else { return };
                if shared.behind.load(Ordering::Relaxed) {
                    store.note_work(
                        "cannot sync the store, so recent writes may not be on the disk",
                        &store.sync_names(),
                    );
                }
            }
        };
        start_thread("fencefs-horizon", run)
    }

    /// After a loss of power the length of a value that was edited in place is what the file says: the record's own word
    /// of it may have reached the disk without the edit, or the other way round.
    pub(super) fn forgive_length(&self, file: &File) -> Result<()> {
        if self.recovery.horizon.torn_from.is_none() {
            return Ok(());
        }
        let packed = os::xattr_get(file, record::XATTR, record::MAX_XATTR_BYTES + 64)?;
        let Some(Ok(mut record)) = packed.as_deref().map(Record::decode) else { return Ok(()) };
        if record.payload_bytes == os::stat(file)?.size_bytes || record.checksum.is_some() || record.editing {
            return Ok(());
        }
        // The walk settles it, as after any edit that was cut off.
        record.editing = true;
        self.update_record(file, &record)
    }
}
