//! Time to live (TTL): an expired key is a miss from its deadline on, and the background keeper thread deletes it soon.
//!
//! The TTL counts from the last change of content, but never from before the record was made. A tenant's TTL is an extended attribute of its directory, and a key's
//! own TTL is an extended attribute of its record. Records are checked for that attribute only if a mark on the data
//! directory says that some record may have it. Values in an attached legacy directory never expire, since they are
//! another program's files.
//!
//! Opening a record, or reading its attributes, enters its deadline in the index. That thread finds the other deadlines by
//! scanning the index in batches, after a start and after a tenant's TTL has changed.
//!
//! # Time to live (docs/reference/capacity.md)
//!
//! - A tenant's new [time to live](../capacity.md#time-to-live) also applies to the keys that it already has.
//!   Those that are open or in the kernel's cache may stay visible until a background scan reaches them.
//! - Until it is deleted, an expired key counts as used space and may appear in listings.
//! - A key that is being edited in place, or is empty and open, expires only after its close.
//! - Directories never expire.

use std::fs::File;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::KeyLifetimes;
use crate::config::limits;
use crate::error::Result;
use crate::key::RecordKind;
use crate::key::TenantNumber;
use crate::os::OpenFor;
use crate::os::{self, Attr, Dir, Timespec, XattrMode};
use crate::store::Event;
use crate::store::base::index::NodeId;
use crate::store::base::index::expiry::{KeyExpiryData, time_between};
use crate::store::base::index::listing::ListedEntry;
use crate::store::base::policy::Slot;
use crate::store::base::threads::turn::Turn;
use crate::store::records::lookup::LockedKey;
use crate::sync::Mutex;

/// The attribute of a record that holds the key's own TTL, in decimal seconds.
const PER_KEY_TTL_XATTR: &str = "user.fencefs.ttl";
/// The attribute of the data directory that says that some record may have its own TTL.
const STORE_HAS_PER_KEY_TTLS_XATTR: &str = "user.fencefs.ttls";

/// The state of expiry that is not in the index.
pub(in crate::store) struct TtlTrackingState {
    /// Some record may have its own TTL.
    own: AtomicBool,
    /// Whether any key or tenant has had a TTL. While it is false, all checks for expiry are skipped.
    used: AtomicBool,
    round: Mutex<DeadlineScanProgress>,
    /// The keys whose timed pin has ended, and whose TTL deadline the background thread has yet to read from their records.
    unread: Mutex<Vec<NodeId>>,
}

tables!(TtlTrackingState { unread });

/// The progress of the background scan that reads the keys' expiry deadlines into the index.
#[derive(Clone, Copy, PartialEq, Eq)]
struct DeadlineScanProgress {
    number: u64,
    /// The next slot of the index to scan; `Slot::MAX` once the scan is complete.
    at: Slot,
}

impl TtlTrackingState {
    pub(in crate::store) fn load_from_data_dir_xattr(data: &Dir) -> Result<TtlTrackingState> {
        let own = os::xattr_get(data, STORE_HAS_PER_KEY_TTLS_XATTR, 8)?.is_some();
        // No scan for deadlines is under way yet. The first one is started after recovery.
        let round = Mutex::new(DeadlineScanProgress { number: 0, at: Slot::MAX });
        Ok(TtlTrackingState {
            own: AtomicBool::new(own),
            used: AtomicBool::new(own),
            round,
            unread: Mutex::default(),
        })
    }

    pub(in crate::store) fn is_any_ttl_in_use(&self) -> bool {
        self.used.load(Ordering::Relaxed)
    }

    /// Notes that a tenant has a TTL.
    pub(in crate::store) fn note_tenant_has_ttl(&self) {
        self.used.store(true, Ordering::Relaxed);
    }

    /// Makes the background thread scan all keys again for their expiry deadlines.
    pub(in crate::store) fn restart_deadline_scan(&self) {
        let mut round = self.round.lock();
        *round = DeadlineScanProgress { number: round.number + 1, at: 0 };
    }

    pub(super) fn queue_keys_for_deadline_read(&self, ids: &[NodeId]) {
        if self.is_any_ttl_in_use() {
            self.unread.lock().extend(ids);
        }
    }

    /// Returns whether the background thread has yet to read some keys' expiry deadlines into the index.
    pub(in crate::store) fn has_unread_deadlines(&self) -> bool {
        if !self.is_any_ttl_in_use() {
            return false;
        }
        let is_scanning = self.round.lock().at != Slot::MAX;
        is_scanning || !self.unread.lock().is_empty()
    }
}

/// Reads a record's own time to live, in seconds.
pub fn own_ttl(file: &File) -> Result<Option<u64>> {
    let Some(text) = os::xattr_get(file, PER_KEY_TTL_XATTR, 64)? else { return Ok(None) };
    let seconds = parse_own(&text);
    if seconds.is_none() {
        log::warn!("the time to live of a key cannot be read and is ignored; set it again");
    }
    Ok(seconds)
}

/// Parses a time to live in decimal seconds.
pub fn parse_own(text: &[u8]) -> Option<u64> {
    let digits = !text.is_empty() && text.iter().all(u8::is_ascii_digit);
    std::str::from_utf8(text).ok().filter(|_| digits)?.parse().ok()
}

pub(in crate::store) fn write_per_key_ttl(file: &File, seconds: Option<u64>) -> Result<()> {
    match seconds {
        Some(n) => os::xattr_set(file, PER_KEY_TTL_XATTR, n.to_string().as_bytes(), XattrMode::Set),
        None => os::xattr_remove(file, PER_KEY_TTL_XATTR).map(drop),
    }
}

impl KeyLifetimes {
    /// Reads from a key's record what determines its deadline: its last change and its own TTL. `None` if the store uses
    /// no TTL.
    pub(in crate::store) fn read_expiry_data(
        &self,
        file: &File,
        attr: &Attr,
    ) -> Result<Option<KeyExpiryData>> {
        if !self.ttls.is_any_ttl_in_use() {
            return Ok(None);
        }
        let own_seconds = if self.ttls.own.load(Ordering::Relaxed) { own_ttl(file)? } else { None };
        // The store's own tests age a value by its mtime alone, since no program can set a birth time.
        let born = if cfg!(test) { attr.mtime } else { os::born(file)? };
        Ok(Some(KeyExpiryData { changed: attr.mtime.max(born), own_seconds }))
    }

    /// Like [`Self::read_expiry_data`] for a value that is about to be published. If it has a time to live and its writer has
    /// paused, it gets a new mtime, also in `attr`. An mtime that the writer has set back stays.
    pub(in crate::store) fn begin_life(
        &self,
        tenant: TenantNumber,
        file: &File,
        attr: &mut Attr,
    ) -> Result<Option<KeyExpiryData>> {
        const LONGEST_IGNORED_PAUSE: Duration = Duration::from_millis(200);
        let Some(life) = self.read_expiry_data(file, attr)? else { return Ok(None) };
        let has_paused =
            life.changed == attr.mtime && time_between(attr.mtime, Timespec::now()) > LONGEST_IGNORED_PAUSE;
        let tenant_has_ttl =
            || self.base.index.lock().try_tenant(tenant).is_some_and(|it| it.ttl_seconds.is_some());
        if !has_paused || life.own_seconds.is_none() && !tenant_has_ttl() {
            return Ok(Some(life));
        }
        os::set_times(file, os::SetTime::Keep, os::SetTime::Now)?;
        *attr = os::stat(file)?;
        Ok(Some(KeyExpiryData { changed: attr.mtime, ..life }))
    }

    /// Reads a value's deadline from its record and stores it in the index. Returns whether the value has expired.
    pub(in crate::store) fn refresh_deadline_and_check_expired(
        &self,
        id: NodeId,
        file: &File,
        attr: &Attr,
    ) -> Result<bool> {
        let Some(life) = self.read_expiry_data(file, attr)? else { return Ok(false) };
        let mut index = self.base.index.lock();
        let is_next = index.note_life(id, life);
        let expired = index.has_expired(id, Timespec::now());
        drop(index);
        if is_next {
            self.quotas.wake_background_eviction();
        }
        Ok(expired)
    }

    /// Updates a value's deadline after a change. If the deadline moved earlier, invalidates the kernel's cached entry,
    /// which could otherwise outlive the value.
    pub(in crate::store) fn update_deadline_after_change(&self, id: NodeId, file: &File) -> Result<()> {
        if !self.ttls.is_any_ttl_in_use() {
            return Ok(());
        }
        let before = self.expiry_deadline(id);
        self.refresh_deadline_and_check_expired(id, file, &os::stat(file)?)?;
        let index = self.base.index.lock();
        let nearer = index.deadline(id).is_some_and(|now| before.is_none_or(|before| now < before));
        let known = index.linked(id).ok().filter(|node| nearer && node.is_referred_to());
        let place = known.map(|node| (index.parent_of(node), node.name.clone()));
        drop(index);
        if let Some((parent, name)) = place {
            self.base.events.send(Event::Ages { parent, name, node: id });
        }
        Ok(())
    }

    /// When a value expires; `None` if it never does.
    pub(in crate::store) fn expiry_deadline(&self, id: NodeId) -> Option<Timespec> {
        if !self.ttls.is_any_ttl_in_use() {
            return None;
        }
        self.base.index.lock().deadline(id)
    }

    /// The time until a value expires; `None` if it never does.
    pub(crate) fn time_until_expiry(&self, id: NodeId) -> Option<Duration> {
        self.expiry_deadline(id).map(|deadline| time_between(Timespec::now(), deadline))
    }

    /// Returns whether a value has expired. It stays in the index, as a miss, until the background thread deletes it.
    pub(crate) fn has_expired(&self, id: NodeId) -> bool {
        self.ttls.is_any_ttl_in_use() && self.base.index.lock().has_expired(id, Timespec::now())
    }

    /// Marks the expired entries of a listing.
    pub(in crate::store) fn mark_expired(&self, entries: &mut [ListedEntry]) {
        if !self.ttls.is_any_ttl_in_use() {
            return;
        }
        if self.ttls.has_unread_deadlines() {
            // The background scan may not have read these keys' deadlines yet, so read them now. A key whose record cannot
            // be read stays in the listing.
            for entry in entries.iter().filter(|e| e.kind != RecordKind::Directory) {
                self.read_deadline(entry.node);
            }
        }
        let index = self.base.index.lock();
        let now = Timespec::now();
        for entry in entries {
            entry.expired = index.has_expired(entry.node, now);
        }
    }

    /// Sets the TTL of a staged or unlinked file. Returns whether it had one.
    pub(crate) fn set_ttl_of_staged_or_unlinked(&self, file: &File, seconds: Option<u64>) -> Result<bool> {
        if seconds.is_some() {
            // Mark the data directory first. Without that mark, the next start would ignore the keys' own TTLs.
            self.set_data_dir_flag_once(STORE_HAS_PER_KEY_TTLS_XATTR, &self.ttls.own)?;
            self.ttls.used.store(true, Ordering::Relaxed);
        }
        let had = own_ttl(file)?.is_some();
        write_per_key_ttl(file, seconds)?;
        Ok(had)
    }

    /// Returns whether a locked key has expired according to its record. If the record is missing, drops the key from the
    /// index.
    pub(in crate::store) fn is_expired_on_disk(&self, locked: &LockedKey<'_>) -> Result<bool> {
        let id = locked.id;
        if self.records.is_attached(id) {
            return Ok(false);
        }
        match self.records.open_record_or_drop_key(locked)? {
            Some((file, attr)) => self.refresh_deadline_and_check_expired(id, &file, &attr),
            None => Ok(false),
        }
    }

    /// Reads a key's deadline from its record into the index. After a failure, the key's next use reads it.
    fn read_deadline(&self, id: NodeId) {
        if let Err(e) = self.try_read_deadline(id) {
            log::debug!("cannot tell the age of a key: {e}");
        }
    }

    /// Reads the TTL deadlines of keys whose timed pin has ended, for one time slice. Returns whether some may be left.
    pub(super) fn read_queued_expiry_deadlines(&self, turn: Turn) -> bool {
        loop {
            let Some(id) = self.ttls.unread.lock().pop() else { return false };
            self.read_deadline(id);
            if turn.is_over() {
                return true;
            }
        }
    }

    fn try_read_deadline(&self, id: NodeId) -> Result<()> {
        let Some(locked) = self.records.lock_key(id)? else { return Ok(()) };
        let LockedKey { tenant_epoch, place, .. } = &locked;
        match tenant_epoch
            .dir
            .open_file(place.current_location_during_rename(tenant_epoch).path(), OpenFor::Read)?
        {
            Some(file) if !self.records.is_attached(id) => self.update_deadline_after_change(id, &file),
            _ => Ok(()),
        }
    }

    /// Reads the expiry deadlines of the next batch of keys in the background scan. Returns whether batches remain.
    pub(in crate::store) fn scan_for_deadlines(&self, turn: Turn) -> bool {
        let round = *self.ttls.round.lock();
        if round.at == Slot::MAX {
            return false;
        }
        let all = self.ttls.own.load(Ordering::Relaxed);
        let (ids, mut next) = self.base.index.lock().scan_batch_for_values_with_ttl(
            round.at,
            all,
            limits::AGED_SLOTS_AT_ONCE,
            limits::AGED_AT_ONCE,
        );
        for id in ids {
            // Yield between keys, so that this background scan does not delay clients.
            std::thread::yield_now();
            self.read_deadline(id);
            if turn.is_over() {
                next = id.slot() + 1;
                break;
            }
        }
        let mut now = self.ttls.round.lock();
        // If the scan was restarted during this batch, do not overwrite its new position.
        if *now == round {
            now.at = next;
        }
        now.at != Slot::MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_decimal_seconds_are_a_time_to_live() {
        assert_eq!(parse_own(b"0"), Some(0));
        assert_eq!(parse_own(b"86400"), Some(86400));
        for bad in [&b""[..], b"+1", b"-1", b"1s", b"1.5", b" 1", b"99999999999999999999", b"\xff"] {
            assert_eq!(parse_own(bad), None, "{bad:?}");
        }
    }
}
