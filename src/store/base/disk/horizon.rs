//! The sync horizon: the time before which all published values are known to be on the disk.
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
//!
//! A sync never moves the horizon back. If the clock was set back, the horizon is ahead of the clock, and so every put is
//! synced individually. That ends once `disk_check/clock_step.rs` has flagged as synced the values created "in the future".
//!
//! A writeback error can damage the same values as a power loss, and also those edited since the horizon. So after such an
//! error the horizon stays where it is until those values are deleted. The horizon's attribute tells the next start to
//! delete them, in case this daemon ends first.

use std::collections::HashSet;
use std::fs::File;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::Disk;
use super::ended::EndedRecords;
use super::health::{DiskErrorSequenceNumber, ValueId};
use crate::at_once::require_blocking_allowed;
use crate::config::limits;
use crate::error::{Error, Result};
use crate::format::record::Record;
use crate::key::Digest;
use crate::os::{self, Attr, Dir, Timespec, XattrMode};
use crate::store::base::disk::record_attribute::read_record_attribute;
use crate::sync::Mutex;

/// The data directory's attribute that holds the time of the last sync (seconds and nanoseconds), followed by an id that
/// changes when the page cache is lost: at a reboot, or when the disk is detached or its filesystem unmounted.
const LAST_SYNC_TIME_XATTR: &str = "user.fencefs.horizon";
/// The data directory's attribute that holds the time of the last sync that a program has asked for, in the same form.
const ASKED_SYNC_TIME_XATTR: &str = "user.fencefs.synced";
/// The page cache ID put in [`LAST_SYNC_TIME_XATTR`] after a writeback error. Older versions then assume a power loss.
const WRITEBACK_ERROR_CACHE_ID: &str = "write-error";
/// A time of the last sync that lies in the infinite future, so that all values count as durable. It is stored by a daemon
/// that syncs every value before publishing it.
const ALWAYS_SYNCED_TIME: Timespec = Timespec { sec: i64::MAX, nsec: 0 };

#[derive(Debug, Clone, Copy)]
struct LastAndNextSyncTimes {
    /// The time of the last sync, as stored on the disk. `None` in a new store, or if an old version stored none.
    noted: Option<Timespec>,
    /// While a sync is running, the time that will be stored when it finishes. At other times, equal to `noted`.
    next: Timespec,
}

/// The time up to which published values are on the disk, and the state of the syncs that advance it.
pub(crate) struct Horizon {
    times: Mutex<LastAndNextSyncTimes>,
    /// The latest creation time of a value that was published. A sync covers it even if the clock is now earlier.
    newest: Mutex<Timespec>,
    /// Set only if this start follows a power loss: the time of the last sync before it. Files created since that time may
    /// be torn (only partly on the disk).
    torn_from: Option<Timespec>,
    /// The store was copied from elsewhere. The birth times of its files only tell when they were copied, so their
    /// modification times are compared with the last sync's time instead.
    is_copy: bool,
    /// The last daemon met a writeback error, and ended before it had deleted the values that may be damaged.
    follows_write_error: bool,
    /// Values were published since the last sync.
    behind: AtomicBool,
    /// The sequence number of the last sync that succeeded.
    last_success: Mutex<u64>,
    /// The number of syncs that have begun.
    begun: AtomicU64,
    /// The data directory, opened for these syncs alone. The kernel reports a writeback error once to each open file, so
    /// with a descriptor of its own, no other sync of the filesystem can consume the error first.
    synced_dir: Dir,
    /// A program has synced the values that were created before this time.
    asked: Mutex<Timespec>,
    /// Set if the mount can outlive a failure of its drive.
    ended: Option<Arc<EndedRecords>>,
    disk: Arc<Disk>,
}

/// The id that changes when the page cache of the data directory's filesystem is lost.
fn page_cache_lifetime_id(data: &Dir) -> Result<String> {
    let dev = os::stat(data)?.dev;
    let instance = os::superblock_instance_id(dev).map_or(String::new(), |number| format!(" {number}"));
    Ok(os::process::life_of_cache(dev) + &instance)
}

fn parse_last_sync_xattr(text: &[u8]) -> Option<(Timespec, &str)> {
    let (time, cache_id) = std::str::from_utf8(text).ok()?.split_once(' ')?;
    Some((parse_time(time)?, cache_id))
}

fn parse_time(text: &str) -> Option<Timespec> {
    let (sec, nsec) = text.split_once('.')?;
    Some(Timespec { sec: sec.parse().ok()?, nsec: nsec.parse().ok()? })
}

/// Whether no power loss or write error can have torn a record of a store that another process is still recovering.
pub(in crate::store) fn is_whole_before_recovery(data: &Dir, file: &File) -> Result<bool> {
    let text = os::xattr_get(data, LAST_SYNC_TIME_XATTR, 256)?;
    let Some((synced, cache_id)) = text.as_deref().and_then(parse_last_sync_xattr) else { return Ok(false) };
    // The recovery deletes torn records before it renews the attribute, so ask for the record's name only now.
    let attr = os::stat(file)?;
    let is_on_disk = os::born(file)?.max(attr.mtime) < synced || is_marked_synced(file)?;
    let is_in_cache = cache_id == page_cache_lifetime_id(data)?;
    Ok(attr.named && (is_on_disk || is_in_cache) && os::take_write_error(file).is_none())
}

impl Horizon {
    /// Reads the stored time of the last sync, and detects whether the page cache was lost since. `unclean` means that the
    /// last daemon did not stop cleanly.
    pub(in crate::store) fn load_from_disk(
        disk: &Arc<Disk>,
        unclean: bool,
        ended: Option<Arc<EndedRecords>>,
    ) -> Result<Horizon> {
        let data: &Dir = disk.data_dir();
        let text = os::xattr_get(data, LAST_SYNC_TIME_XATTR, 256)?;
        let noted = text.as_deref().and_then(parse_last_sync_xattr);
        let mut is_copy = false;
        let mut is_cut_off = false;
        if let Some((at, then)) = noted {
            // If the data directory was created after the sync time that is stored on it, the store must have been copied.
            // A time in the future says only that the clock was set back.
            let born = os::born(data)?;
            is_copy = at != ALWAYS_SYNCED_TIME && born > at && born <= Timespec::now();
            let now = page_cache_lifetime_id(data)?;
            // A copy of the store may be on another device, but that does not mean that data was lost: the copying
            // read through the page cache, so it got the unsynced data too. For a copy, only a reboot counts as a
            // loss of the cache.
            // Older versions stored fewer words, so only the words that both ids have are compared.
            let mut words = then.split(' ').zip(now.split(' ')).take(if is_copy { 1 } else { usize::MAX });
            let is_same = words.all(|(then, now)| then == now);
            is_cut_off = unclean && at != ALWAYS_SYNCED_TIME && !is_same;
        }
        let follows_write_error = is_cut_off && noted.is_some_and(|(_, id)| id == WRITEBACK_ERROR_CACHE_ID);
        let synced_dir = data.open_dir(".")?;
        // A new descriptor reports a writeback error that nobody has seen yet. This start deletes the values that the error
        // may have damaged, so consume the error now, before it can be blamed on new values.
        if follows_write_error && let Err(e) = synced_dir.sync_filesystem() {
            log::debug!("a writeback error from before this start: {e}");
        }
        let noted = noted.map(|(at, _)| at);
        let asked = os::xattr_get(data, ASKED_SYNC_TIME_XATTR, 256)?.unwrap_or_default();
        Ok(Horizon {
            disk: Arc::clone(disk),
            times: Mutex::new(LastAndNextSyncTimes { noted, next: noted.unwrap_or_default() }),
            newest: Mutex::default(),
            torn_from: noted.filter(|_| is_cut_off),
            is_copy,
            follows_write_error,
            behind: AtomicBool::new(unclean),
            last_success: Mutex::new(0),
            begun: AtomicU64::new(0),
            synced_dir,
            asked: Mutex::new(parse_time(&String::from_utf8_lossy(&asked)).unwrap_or_default()),
            ended: ended.filter(|_| !disk.syncs_every_change()),
        })
    }

    /// Whether a change that is not on the disk yet could be undone while the mount lives.
    pub(crate) fn may_lose_changes_with_drive(&self) -> bool {
        self.ended.is_some()
    }

    /// Whether the caller must sync a change, because a failing drive could undo it and `must_last` says that it may not.
    /// Fails if this thread may not wait for that sync.
    pub(in crate::store) fn plan_sync(&self, must_last: impl FnOnce() -> bool) -> Result<bool> {
        let must_sync = self.may_lose_changes_with_drive() && must_last();
        if must_sync {
            require_blocking_allowed("a sync")?;
        }
        Ok(must_sync)
    }

    /// Makes a change to `file`, and syncs it if a failing drive could undo it while the mount lives.
    pub(in crate::store) fn change_lastingly(
        &self,
        file: impl AsFd,
        change: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        if !self.may_lose_changes_with_drive() {
            return change();
        }
        require_blocking_allowed("a sync")?;
        change()?;
        os::sync_file(file)
    }

    /// Notes that the file `inode` is no longer the record of `digest`.
    pub(in crate::store) fn note_ended_record(&self, digest: Digest, inode: u64) {
        if let Some(ended) = &self.ended {
            ended.note(digest, inode);
            self.behind.store(true, Ordering::Relaxed);
        }
    }

    /// The records that had ended when the drive failed, and that it may have brought back.
    pub(in crate::store) fn records_ended_before_loss(&self) -> Result<HashSet<(Digest, u64)>> {
        let ended = self.ended.as_ref().filter(|_| self.started_after_power_loss());
        ended.map_or_else(|| Ok(HashSet::new()), |ended| ended.read())
    }

    /// Syncs the filesystem for a program, so that all present values count as synced.
    pub(crate) fn sync_for_program(&self) -> Result<()> {
        self.sync_filesystem_and_save_time()?;
        let Some(at) = self.times.lock().noted.filter(|at| *at != ALWAYS_SYNCED_TIME) else { return Ok(()) };
        let mut asked = self.asked.lock();
        *asked = at;
        let text = format!("{}.{}", at.sec, at.nsec);
        // The sync has succeeded, so a full disk must not fail it.
        if let Err(e) =
            os::xattr_set(self.disk.data_dir(), ASKED_SYNC_TIME_XATTR, text.as_bytes(), XattrMode::Set)
        {
            log::info!("the next daemon will not know which values a program has synced: {e}");
        }
        Ok(())
    }

    /// Returns whether a program has synced a record, by itself or with the whole store.
    pub(in crate::store) fn was_synced_by_program(&self, file: &File) -> Result<bool> {
        let asked = *self.asked.lock();
        Ok(is_marked_synced(file)? || asked != Timespec::default() && os::born(file)? < asked)
    }

    /// Notes that a value is edited in place, so that the next periodic sync is not skipped and finds any writeback error.
    pub(in crate::store) fn note_unsynced_edit(&self) {
        self.behind.store(true, Ordering::Relaxed);
    }

    /// Returns whether values were published since the last sync.
    pub(in crate::store) fn has_unsynced_publications(&self) -> bool {
        self.behind.load(Ordering::Relaxed)
    }

    /// Returns whether this start follows a power loss, or another loss of the page cache.
    pub(in crate::store) fn started_after_power_loss(&self) -> bool {
        self.torn_from.is_some()
    }

    /// Returns whether the last daemon left values that a writeback error may have damaged.
    pub(in crate::store) fn started_after_write_error(&self) -> bool {
        self.follows_write_error
    }

    /// Returns whether a file was created before the last sync, so that a start after a power loss would trust it.
    pub(in crate::store) fn was_created_before_last_sync(&self, file: &File) -> bool {
        os::born(file).is_ok_and(|born| self.is_before_last_sync(born))
    }

    /// Returns whether `time` is before the stored time of the last sync.
    pub(in crate::store) fn is_before_last_sync(&self, time: Timespec) -> bool {
        self.times.lock().noted.is_some_and(|at| time < at)
    }

    #[cfg(test)]
    pub(in crate::store) fn syncs_begun(&self) -> u64 {
        self.begun.load(Ordering::SeqCst)
    }

    #[cfg(test)]
    pub(in crate::store) fn last_sync(&self) -> u64 {
        *self.last_success.lock()
    }

    /// After recovery, stores the time before which values are durable. It is infinite if this daemon syncs each put.
    pub(in crate::store) fn write_initial_sync_time(&self, was_unclean: bool) -> Result<()> {
        let noted = self.times.lock().noted;
        match noted {
            // This daemon does not sync each put, but the stored sync time is missing or says that all values are on the
            // disk. Durably store the present time before the first put, so that new files do not count as durable.
            None | Some(ALWAYS_SYNCED_TIME) if !self.disk.syncs_every_change() => {
                self.save_sync_time_durably(Timespec::now())
            }
            Some(at) if !self.disk.syncs_every_change() => self.write_sync_time(at),
            // This daemon syncs each put, but the last daemon may have left unsynced values in the page cache. Sync those
            // values before storing a sync time that says that all values are on the disk.
            _ if was_unclean && noted != Some(ALWAYS_SYNCED_TIME) => self.sync_filesystem_and_save_time(),
            _ => self.save_sync_time_durably(ALWAYS_SYNCED_TIME),
        }
    }

    /// Returns whether the power loss before this start may have torn a file.
    pub(in crate::store) fn may_be_torn_by_power_loss(&self, file: &File) -> Result<bool> {
        let Some(from) = self.torn_from else { return Ok(false) };
        let made = if self.is_copy { os::stat(file)?.mtime } else { os::born(file)? };
        Ok(made >= from && !is_marked_synced(file)?)
    }

    /// Returns whether a writeback error before this start may have damaged a value. A matching checksum does not prove the
    /// value intact, since the page cache may still hold the bytes that the disk lacks.
    pub(in crate::store) fn may_be_damaged_before_start(&self, file: &File, attr: &Attr) -> Result<bool> {
        let Some(from) = self.times.lock().noted.filter(|from| attr.ctime >= *from) else { return Ok(false) };
        // Ask the kernel for an unreported writeback error, since the last daemon may have died before it saw one.
        if os::take_write_error(file).is_some() {
            return Ok(true);
        }
        let born = || if self.is_copy { Ok(attr.mtime) } else { os::born(file) };
        Ok(self.follows_write_error && born()?.max(attr.mtime) >= from && !is_marked_synced(file)?)
    }

    /// Returns whether a writeback error may have damaged a published value. For a value that has changed since the last
    /// sync this asks the kernel, which may know of an error that no sync has reported yet.
    pub(in crate::store) fn check_for_writeback_damage(
        &self,
        value: ValueId,
        file: &File,
        attr: &Attr,
    ) -> Result<bool> {
        let is_recent = self.times.lock().noted.is_some_and(|from| attr.ctime >= from);
        if is_recent && let Some(error) = os::take_write_error(file) {
            self.disk.health().note_damaged(value, &error);
            return Ok(true);
        }
        self.may_be_damaged_by_known_write_error(value, file, attr)
    }

    /// Like [`Horizon::check_for_writeback_damage`], but considers only the errors reported so far. Makes no system
    /// call on a sound disk.
    pub(in crate::store) fn may_be_damaged_by_known_write_error(
        &self,
        value: ValueId,
        file: &File,
        attr: &Attr,
    ) -> Result<bool> {
        let health = self.disk.health();
        if health.is_damaged(value) {
            return Ok(true);
        }
        if !health.has_unresolved_writeback_loss() {
            return Ok(false);
        }
        let Some(from) = self.times.lock().noted.filter(|from| attr.ctime >= *from) else { return Ok(false) };
        let born = os::born(file)?;
        Ok(born.max(attr.mtime) >= from
            && health.may_have_lost_file_born_at(born)
            && !is_marked_synced(file)?)
    }

    /// Runs `sync` on a published value. If it fails the value is lost, even if a second sync would succeed.
    pub(in crate::store) fn sync_record_or_mark_damaged(
        &self,
        value: ValueId,
        file: &File,
        sync: impl FnOnce(&File) -> Result<()>,
    ) -> Result<()> {
        // A disk that fails the sync may fail a later stat too.
        let attr = os::stat_unsettled(file)?;
        if self.may_be_damaged_by_known_write_error(value, file, &attr)? {
            return Err(lost_writes_error());
        }
        sync(file).inspect_err(|e| {
            if e.is_of_disk() {
                self.disk.health().note_damaged(value, e);
            }
        })
    }

    /// Returns whether a completely written value must be synced before its publication. Fails on a failed disk.
    pub(in crate::store) fn must_sync_before_publishing(&self, file: &File) -> Result<bool> {
        self.must_sync_file_born_at(os::born(file)?)
    }

    /// [`Horizon::must_sync_before_publishing`] for a file that was created at `born`, by its filesystem's clock.
    pub(in crate::store) fn must_sync_file_born_at(&self, born: Timespec) -> Result<bool> {
        self.disk.health().require_working()?;
        if self.disk.syncs_every_change() {
            return Ok(true);
        }
        let mut newest = self.newest.lock();
        *newest = born.max(*newest);
        drop(newest);
        let next = self.times.lock().next;
        if born >= next {
            self.behind.store(true, Ordering::Relaxed);
        }
        Ok(born < next)
    }

    /// Predicts whether a file created at about the time `created` must be synced before it is published. Unlike
    /// [`Horizon::must_sync_before_publishing`], this needs no system call.
    pub(crate) fn predicts_sync_before_publishing(&self, created: Timespec) -> bool {
        created < self.times.lock().next
    }

    /// Syncs the filesystem and stores the time of that sync. Callers that arrive during a sync share the next one. Fails
    /// after a writeback error, until the values that may be damaged are deleted.
    pub(crate) fn sync_filesystem_and_save_time(&self) -> Result<()> {
        let before = self.begun.load(Ordering::SeqCst);
        let mut last_success = self.last_success.lock();
        if *last_success > before {
            return Ok(());
        }
        let last = Some(self.times.lock().next).filter(|last| *last != ALWAYS_SYNCED_TIME);
        self.sync_and_save_given_time(
            &mut last_success,
            last.unwrap_or_default().max(self.timestamp_for_next_sync()),
        )
    }

    /// Returns whether the clock was set back by more than the time between two syncs.
    pub(in crate::store) fn is_last_sync_time_in_future(&self) -> bool {
        let soon = Timespec::now().sec.saturating_add(limits::SYNC_INTERVAL.as_secs().cast_signed());
        self.times.lock().noted.is_some_and(|at| at != ALWAYS_SYNCED_TIME && at.sec > soon)
    }

    /// Replaces a stored sync time that is ahead of the clock by the present. Between two syncs it calls `flag` with the
    /// present time. `flag` must mark as synced the values that were created between that time and the old sync time.
    pub(in crate::store) fn reset_future_sync_time_to_now(
        &self,
        flag: impl FnOnce(Timespec) -> Result<()>,
    ) -> Result<()> {
        self.sync_filesystem_and_save_time()?;
        let covered = self.times.lock().next;
        let mut newest = self.newest.lock();
        if *newest < covered {
            *newest = Timespec::default();
        }
        drop(newest);
        flag(Timespec::now())?;
        self.sync_and_save_given_time(&mut self.last_success.lock(), self.timestamp_for_next_sync())
    }

    /// The time to store for the next sync: now, or later if a published value's creation time is ahead of the clock.
    fn timestamp_for_next_sync(&self) -> Timespec {
        let newest = *self.newest.lock();
        let now = Timespec::now();
        if newest < now { now } else { Timespec { sec: newest.sec.saturating_add(1), nsec: 0 } }
    }

    /// Syncs the filesystem, then stores that values from before `at` are durable. The caller holds `last_success`.
    fn sync_and_save_given_time(&self, last_success: &mut u64, at: Timespec) -> Result<()> {
        if self.disk.health().has_unresolved_writeback_loss() {
            self.persist_writeback_error();
            return Err(lost_writes_error());
        }
        let number = self.begun.fetch_add(1, Ordering::SeqCst) + 1;
        let next = if self.disk.syncs_every_change() { ALWAYS_SYNCED_TIME } else { at };
        self.behind.store(false, Ordering::Relaxed);
        // Set `next`, the coming sync time, before syncing. It will also cover files that are still open and get more data
        // after this sync, so a publication syncs any file created before `next` by itself. If the sync time is moving
        // back, the old and later time stays in force until the new one is stored.
        let mut times = self.times.lock();
        times.next = times.next.max(next);
        drop(times);
        let done = self.sync_filesystem().and_then(|()| self.save_sync_time_durably(next));
        match done {
            Ok(()) => *last_success = number,
            Err(_) => self.behind.store(true, Ordering::Relaxed),
        }
        done
    }

    /// Syncs the filesystem of a disk that has failed. If that succeeds and there was no error after `known`, the disk
    /// counts as working again. Returns whether that ended a failure.
    pub(in crate::store) fn sync_to_recover_failed_disk(&self, known: DiskErrorSequenceNumber) -> bool {
        let _no_other_sync = self.last_success.lock();
        let now = Timespec::now();
        if self.disk.health().has_unresolved_writeback_loss() {
            self.persist_writeback_error();
            // Files that are still being written may have lost data too. Their own sync at publication reports that.
            let mut times = self.times.lock();
            times.next = times.next.max(now);
        }
        if self.sync_filesystem().is_err() {
            return false;
        }
        // Let the filesystem's coarse clock pass `now`, so that no new file seems to predate the recovery.
        std::thread::sleep(limits::CLOCK_STEP);
        self.disk.health().mark_working_unless_newer_error(known, now)
    }

    /// Syncs the filesystem. If that fails, marks the disk failed and tells the next start. The caller holds `last_success`.
    fn sync_filesystem(&self) -> Result<()> {
        let sync = || {
            self.synced_dir.sync_filesystem().inspect_err(|e| {
                self.disk.health().mark_failed_by_writeback_error(e);
                self.persist_writeback_error();
            })
        };
        self.ended.as_ref().map_or_else(sync, |ended| ended.forget_after(sync))
    }

    /// Tells the next start of a writeback error. The attribute need not reach the disk: if it does not, the page cache
    /// is lost before that start, which then deletes recent values as after a power loss. The caller holds `last_success`.
    fn persist_writeback_error(&self) {
        let Some(at) = self.times.lock().noted.filter(|at| *at != ALWAYS_SYNCED_TIME) else {
            return;
        };
        if let Err(e) = self.write_attribute(at, WRITEBACK_ERROR_CACHE_ID) {
            log::debug!("cannot record the write error in the store: {e}");
        }
    }

    fn save_sync_time_durably(&self, at: Timespec) -> Result<()> {
        if self.times.lock().noted != Some(ALWAYS_SYNCED_TIME) || at != ALWAYS_SYNCED_TIME {
            self.write_sync_time(at)?;
            self.disk.data_dir().sync()?;
        }
        *self.times.lock() = LastAndNextSyncTimes { noted: Some(at), next: at };
        Ok(())
    }

    fn write_sync_time(&self, at: Timespec) -> Result<()> {
        self.write_attribute(at, &page_cache_lifetime_id(self.disk.data_dir())?)
    }

    fn write_attribute(&self, at: Timespec, cache_id: &str) -> Result<()> {
        let text = format!("{}.{} {cache_id}", at.sec, at.nsec);
        self.disk.spare_blocks().release_and_retry_if_disk_full(|| {
            os::xattr_set(self.disk.data_dir(), LAST_SYNC_TIME_XATTR, text.as_bytes(), XattrMode::Set)
        })
    }
}

fn lost_writes_error() -> Error {
    Error::os("recent writes did not reach the disk", std::io::Error::from_raw_os_error(libc::EIO))
}

/// Returns whether a record's metadata has the `synced` flag, which says that the value was synced individually.
pub(in crate::store) fn is_marked_synced(file: &File) -> Result<bool> {
    let packed = read_record_attribute(file)?;
    Ok(packed.is_some_and(|packed| Record::decode(&packed).is_ok_and(|record| record.synced)))
}
