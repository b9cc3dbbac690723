//! Computes a value's checksum, and verifies it before the value is served.

use std::fs::File;
use std::sync::Arc;

use super::ValueReader;
use crate::config::Checksum;
use crate::error::Result;
use crate::os::OpenFor;
use crate::store::base::disk::checksum::{
    ChecksumComputedWithoutLock, StreamingChecksum, read_sum, read_sum_from_disk,
};
use crate::store::base::index::NodeId;
use crate::store::record_file::RecordLookup;

impl ValueReader {
    /// Returns whether records get a checksum.
    pub(crate) fn keeps_checksums(&self) -> bool {
        self.base.settings.checksum == Checksum::On
    }

    /// Notes that a value may change without the daemon's knowledge, as through a writable mapping. Its
    /// record never gets a checksum.
    pub(crate) fn disable_checksum_for_value(&self, id: NodeId) {
        if let Ok(node) = self.base.index.lock().get_mut(id) {
            node.content.unseen = true;
        }
    }

    /// Returns whether the next use of a value must first verify its checksum, which reads all of it and may take long.
    pub(crate) fn needs_verification_before_use(&self, id: NodeId) -> bool {
        self.base.run_state.was_last_stop_unclean()
            && self.base.index.lock().get(id).is_ok_and(|n| n.content.unverified)
    }

    /// Returns whether an open must verify the value. Without `--checksum on`, only the first open after a crash does.
    pub(super) fn verifies_at_open(&self, id: NodeId) -> bool {
        self.keeps_checksums() || self.needs_verification_before_use(id)
    }

    /// Computes a value's checksum without the key's lock. `None` if the value gets no checksum or cannot be read.
    pub(in crate::store) fn checksum_without_key_lock(
        &self,
        id: NodeId,
        file: &File,
    ) -> Option<ChecksumComputedWithoutLock> {
        if !self.keeps_checksums() || self.base.index.lock().get(id).map_or(true, |n| n.content.unseen) {
            return None;
        }
        let edits = self.base.writes.edit_count_of(id);
        match read_sum(file) {
            Ok((value, size_bytes)) => Some(ChecksumComputedWithoutLock { value, size_bytes, edits }),
            Err(e) => {
                log::warn!("cannot compute a value's checksum, so it has none: {e}");
                None
            }
        }
    }

    /// Returns whether a checksum that was computed without the key's lock is still current. Call it under the lock.
    pub(in crate::store) fn is_checksum_current(
        &self,
        id: NodeId,
        sum: ChecksumComputedWithoutLock,
        size_bytes: u64,
    ) -> bool {
        sum.edits == self.base.writes.edit_count_of(id) && sum.size_bytes == size_bytes
    }

    /// Verifies a record's checksum before an open, if [`Self::verifies_at_open`] says so. A record that fails is
    /// quarantined, and reading its key is then a miss.
    pub(in crate::store) fn verify_checksum_before_use(&self, id: NodeId) -> Result<()> {
        self.verify_checksum_with(id, |file| Ok(read_sum(file)?.0))
    }

    /// The same for a reader with O_DIRECT, whom a sound copy in the page cache does not help.
    pub(super) fn verify_checksum_on_disk(&self, id: NodeId) -> Result<()> {
        self.verify_checksum_with(id, read_sum_from_disk)
    }

    fn verify_checksum_with(&self, id: NodeId, sum_of: fn(&File) -> Result<u64>) -> Result<()> {
        for attempt in 0..=MAX_UNLOCKED_VERIFY_ATTEMPTS {
            if !self.verifies_at_open(id) {
                return Ok(());
            }
            let edits = self.base.writes.edit_count_of(id);
            let Some(lock) = self.records.lock_key(id)? else { return Ok(()) };
            let tenant_epoch = Arc::clone(&lock.tenant_epoch);
            let place = lock.place.clone();
            let RecordLookup::Record(file, _, record) =
                self.records.open_record(&tenant_epoch, &place, OpenFor::Read)?
            else {
                return Ok(());
            };
            let before_edit = self.base.writes.checksum_before_edit(id);
            let expected = || record.checksum.or_else(|| Some(before_edit.as_ref()?.if_current()?.value));
            // Release the key's lock during the read. The last attempt keeps it, so that no edit can disturb the read.
            let lock = (attempt == MAX_UNLOCKED_VERIFY_ATTEMPTS).then_some(lock);
            let is_sound = match expected() {
                // An editor may make its first change during the read.
                Some(sum) => sum_of(&file)? == sum || expected().is_none(),
                None => true,
            };
            if is_sound {
                drop(lock);
                if let Ok(node) = self.base.index.lock().get_mut(id) {
                    node.content.unverified = false;
                }
                return Ok(());
            }
            let _lock = match lock {
                Some(lock) => lock,
                None => {
                    let Some(lock) = self.records.lock_key(id)? else { return Ok(()) };
                    if lock.place.digest != place.digest || self.base.writes.edit_count_of(id) != edits {
                        continue;
                    }
                    lock
                }
            };
            let digest = place.current_location_during_rename(&tenant_epoch).digest;
            self.records.quarantine(&tenant_epoch, digest, "its content does not match its checksum")?;
            self.records.unlink_node_of_missing_record(id);
            return Ok(());
        }
        Ok(())
    }

    /// Creates the running checksum for a new value, if the store keeps checksums.
    pub(in crate::store) fn new_checksum(&self) -> Option<Arc<StreamingChecksum>> {
        self.keeps_checksums().then(Arc::default)
    }
}

/// How many times verification tries to read a value without the key's lock. If an edit disturbs every try, it
/// reads once more while holding the lock.
pub(super) const MAX_UNLOCKED_VERIFY_ATTEMPTS: u32 = 3;
