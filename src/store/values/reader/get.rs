//! A get: from a node of the index to its open, validated record.
//!
//! [`ValueReader::open_value`] has the steps: refuse a key that a removal or a failed disk hides, verify the
//! checksum, lock the key, open the record, check it for a write error and for its time to live, and count the
//! use. A record that is missing or invalid is a miss, and leaves the index.

use super::ValueReader;
use crate::at_once::{require_blocking_allowed, run_without_blocking};
use crate::error::{Error, Kind, Result};
use crate::os;
use crate::store::base::disk::checksum::checksum_of_record;
use crate::store::base::index::NodeId;
use crate::store::base::policy::Opener;
use crate::store::records::lookup::LockedKey;
use crate::store::records::open::OpenValue;

/// How a reader will get a value's bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadFrom {
    PageCache,
    /// With O_DIRECT.
    Disk,
    /// Perhaps with O_DIRECT, but the reader compares the bytes with the value's checksum if there is one.
    DiskAndVerifies,
}

impl ValueReader {
    /// Opens a value for a get, and counts a hit. `None` is a miss.
    pub(crate) fn open_value(
        &self,
        id: NodeId,
        opener: Option<Opener>,
        from: ReadFrom,
    ) -> Result<Option<OpenValue>> {
        let Some((locked, value)) = self.open_verified_and_locked(id, from)? else { return Ok(None) };
        self.count_use_and_hit(&locked, &value, opener);
        Ok(Some(value))
    }

    /// Checks a value that is open already for one more reader, and drops its key if it is damaged.
    pub(crate) fn check_for_further_reader(&self, id: NodeId, from: ReadFrom) -> Result<()> {
        if from == ReadFrom::Disk || self.verifies_at_open(id) {
            self.open_verified_and_locked(id, from)?;
        }
        Ok(())
    }

    /// Opens a value for a purpose other than a get, such as an overwrite. The open counts as a use in the eviction
    /// order, but not as a hit.
    pub(crate) fn open_without_hit(&self, id: NodeId, opener: Option<Opener>) -> Result<Option<OpenValue>> {
        let Some((locked, value)) = self.open_verified_and_locked(id, ReadFrom::PageCache)? else {
            return Ok(None);
        };
        self.base.index.lock().opened(locked.id, opener);
        Ok(Some(value))
    }

    /// Runs all steps of a get except counting the use. Returns the value with its key still locked.
    fn open_verified_and_locked(
        &self,
        id: NodeId,
        from: ReadFrom,
    ) -> Result<Option<(LockedKey<'_>, OpenValue)>> {
        if self.verifies_at_open(id) && !self.tree.is_hidden_by_removal(id) {
            self.base.disk.health().require_working()?;
            if from == ReadFrom::PageCache {
                self.verify_checksum_before_use(id)?;
            } else {
                // This open writes the value back first, so that a failed writeback is a miss and not an error of the read.
                let Some(opened) = self.open_unverified_and_locked(id, from)? else { return Ok(None) };
                drop(opened);
                self.verify_checksum_on_disk(id)?;
            }
        }
        self.open_unverified_and_locked(id, from)
    }

    /// Like [`Self::open_verified_and_locked`], but leaves the checksum to the reader.
    pub(super) fn open_unverified_and_locked(
        &self,
        id: NodeId,
        from: ReadFrom,
    ) -> Result<Option<(LockedKey<'_>, OpenValue)>> {
        if self.tree.is_hidden_by_removal(id) {
            return Ok(None);
        }
        self.base.disk.health().require_working()?;
        let Some(locked) = self.records.lock_key(id)? else { return Ok(None) };
        let Some(value) = self.records.open_value_of_locked_key(&locked)? else { return Ok(None) };
        if value.is_record() && self.is_damaged_by_writeback(id, &value, from)? {
            drop(locked);
            return self.records.drop_if_damaged_by_write_error(id).map(|()| None);
        }
        Ok((!self.is_value_expired(id, &value)?).then_some((locked, value)))
    }

    /// Returns whether the disk has failed to write a value. A read with O_DIRECT would first write the value back, and if
    /// that failed, the next read would get zeros. So the writeback is done here, where its failure is still a miss.
    fn is_damaged_by_writeback(&self, id: NodeId, value: &OpenValue, from: ReadFrom) -> Result<bool> {
        if from != ReadFrom::PageCache
            && !self.base.horizon.is_before_last_sync(value.attr.ctime)
            && (from == ReadFrom::Disk || checksum_of_record(&value.file)?.is_none())
            && os::may_have_unwritten_pages(&value.file)
        {
            require_blocking_allowed("writing a value back")?;
            match self
                .base
                .horizon
                .sync_record_or_mark_damaged(id.0, &value.file, |file| os::write_back(file))
            {
                Err(e) if e.is_of_disk() => return Ok(true),
                written => written?,
            }
        }
        self.base.horizon.check_for_writeback_damage(id.0, &value.file, &value.attr)
    }

    /// Returns whether an open value's time to live has passed. A value without a record is not checked.
    fn is_value_expired(&self, id: NodeId, value: &OpenValue) -> Result<bool> {
        Ok(value.is_record()
            && self.lifetimes.refresh_deadline_and_check_expired(id, &value.file, &value.attr)?)
    }

    /// Counts an open as a use in the eviction order, and as a hit.
    pub(super) fn count_use_and_hit(
        &self,
        locked: &LockedKey<'_>,
        value: &OpenValue,
        opener: Option<Opener>,
    ) {
        let mut index = self.base.index.lock();
        index.opened(locked.id, opener);
        self.hits.count_hit_locked(index, locked.id, locked.place.name, value.attr.size_bytes);
    }

    /// Returns whether changing this node is likely to block, because its record is not in the kernel's cache or
    /// another thread holds its key's lock.
    pub(crate) fn is_change_likely_to_block(&self, id: NodeId) -> bool {
        {
            let index = self.base.index.lock();
            let is_value = index.linked(id).is_ok_and(|node| node.dir.is_none());
            // A value that is in use or was just written is cached. Skip the probe for it, so that puts stay cheap.
            if !is_value || index.is_written_or_protected(id) || index.order.is_fresh(id.slot()) {
                return false;
            }
        }
        let probe = || match self.records.lock_key(id)? {
            Some(locked) => Ok(locked.tenant_epoch.dir.open_known(locked.place.path())?.is_none()),
            None => Ok(false),
        };
        run_without_blocking(probe).unwrap_or(true)
    }

    /// Returns whether the next open of a value must first read all of it: to verify its checksum or, for a writer, to give
    /// it a record of its own.
    pub(crate) fn must_read_whole_value_before_open(&self, id: NodeId, writes: bool) -> bool {
        self.verifies_at_open(id) || (writes && !self.records.has_record_in_store(Some(id)))
    }

    /// The target of a symbolic link.
    pub(crate) fn read_link(&self, id: NodeId) -> Result<Vec<u8>> {
        let link = self
            .open_without_hit(id, None)?
            .ok_or_else(|| Error::new(Kind::NotFound, "no such symbolic link any more"))?;
        let mut target = Vec::with_capacity(link.attr.size_bytes as usize);
        std::io::Read::read_to_end(&mut &link.file, &mut target)
            .map_err(|e| Error::os("cannot read a symbolic link", e))?;
        Ok(target)
    }
}
