//! Opens and validates the record of a key. If the record is missing or invalid, the key is removed from the index.

use std::fs::File;

use super::Records;
use super::lookup::LockedKey;
use crate::error::Result;
use crate::format::legacy::Span;
use crate::os::Attr;
use crate::os::OpenFor;
use crate::store::base::disk::record_file::{RecordLookup, RecordPath, is_obstructed_path_error, judge};
use crate::store::base::epoch::tenant_epoch::TenantEpoch;

/// A value that was opened to be read.
#[derive(Debug)]
pub struct OpenValue {
    /// The file that holds the value.
    pub file: File,
    /// The file's attributes, with the value's length as the size.
    pub attr: Attr,
    /// The value's byte range in the file; `None` if the value is the whole file.
    pub span: Option<Span>,
}

impl OpenValue {
    /// Whether the value has a record of its own, rather than a place in another program's file.
    pub(in crate::store) fn is_record(&self) -> bool {
        self.span.is_none()
    }
}

impl From<(File, Attr)> for OpenValue {
    fn from((file, attr): (File, Attr)) -> OpenValue {
        OpenValue { file, attr, span: None }
    }
}

impl Records {
    /// Opens the value of a locked key, from its record or from the attached legacy directory. `None` if it is gone.
    pub(in crate::store) fn open_value_of_locked_key(
        &self,
        locked: &LockedKey<'_>,
    ) -> Result<Option<OpenValue>> {
        if self.is_attached(locked.id) {
            return self.open_legacy_value(locked);
        }
        Ok(self.open_record_or_drop_key(locked)?.map(OpenValue::from))
    }

    /// Opens the record of a locked key. If the record is gone or invalid, removes the key from the index and
    /// returns `None`.
    pub(in crate::store) fn open_record_or_drop_key(
        &self,
        locked: &LockedKey<'_>,
    ) -> Result<Option<(File, Attr)>> {
        let &LockedKey { id, ref tenant_epoch, ref place, .. } = locked;
        if let Some(found) = self.open_by_cached_path_or_handle(locked)? {
            return Ok(Some(found));
        }
        match self.open_record(tenant_epoch, place, OpenFor::Read)? {
            RecordLookup::Record(file, attr, _) => {
                self.save_file_handle_in_node(id, &file);
                self.note_record_validated(id, &attr);
                return Ok(Some((file, attr)));
            }
            RecordLookup::Invalid(why) => self.quarantine_key(tenant_epoch, place, why)?,
            RecordLookup::Absent => {
                log::warn!("the record of {} vanished from the store; it is a miss now", place.key)
            }
            RecordLookup::OtherKey => {}
        }
        self.unlink_node_of_missing_record(id);
        Ok(None)
    }

    /// Opens and validates the record of a key, at its old path if a pending directory rename has not moved
    /// it yet.
    pub(in crate::store) fn open_record(
        &self,
        tenant_epoch: &TenantEpoch,
        place: &RecordPath,
        access: OpenFor,
    ) -> Result<RecordLookup> {
        if access == OpenFor::ReadWrite && !place.is_resolved {
            self.delete_rename_leftover_record(tenant_epoch, place)?;
        }
        let on_disk = place.current_location_during_rename(tenant_epoch);
        match self.open_record_at(tenant_epoch, &on_disk, access)? {
            RecordLookup::Absent if on_disk.digest != place.digest => {
                tenant_epoch.relocation.mark_record_moved(place.digest);
                self.open_record_at(tenant_epoch, &place.current_location_during_rename(tenant_epoch), access)
            }
            found => Ok(found),
        }
    }

    /// Opens and validates the file at exactly this path, ignoring any pending directory rename.
    pub(super) fn open_record_at(
        &self,
        tenant_epoch: &TenantEpoch,
        place: &RecordPath,
        access: OpenFor,
    ) -> Result<RecordLookup> {
        let file = match tenant_epoch.dir.open_file(place.path(), access) {
            Ok(Some(file)) => file,
            Ok(None) => return Ok(RecordLookup::Absent),
            Err(e) if is_obstructed_path_error(&e) => {
                return Ok(RecordLookup::Invalid("it is not a regular file"));
            }
            Err(e) => return Err(e),
        };
        let (found, key) = judge(file, tenant_epoch, place.digest)?;
        match (&found, key) {
            (RecordLookup::Record(_, _, rec), Some(key)) if key != place.key || rec.kind != place.kind => {
                Ok(RecordLookup::OtherKey)
            }
            _ => Ok(found),
        }
    }
}
