//! Opens a value in the attached legacy directory. A legacy file embeds its key, which is checked here, and the
//! value is only a byte range of the file.

use std::fs::File;

use super::Records;
use super::lookup::LockedKey;
use super::open::OpenValue;
use crate::error::Result;
use crate::format::legacy::Span;
use crate::os::{self, Attr, RangeLock};
use crate::store::mooncake::entry::{Layout, LegacyFile};

/// For a value that is packed into one file with others, takes a shared lock on its byte range, so that the range
/// is not reused while `file` is open. Returns whether the value is safe to read, which is always so for a value
/// with a file of its own.
fn lock_value_range_in_shared_file(file: &File, found: &LegacyFile) -> bool {
    let Layout::Packed(_, place) = found.layout else { return true };
    let Span { offset, bytes } = found.value;
    os::lock_range(file, RangeLock::Shared, offset, bytes).is_ok_and(|is_free| is_free)
        && place.is_of(found.storage_key.as_bytes(), file).is_ok_and(|is_there| is_there)
}

impl Records {
    /// Opens the value of a locked key in the attached legacy directory. If the file is gone or
    /// invalid, removes the key from the index and returns `None`.
    pub(super) fn open_legacy_value(&self, locked: &LockedKey<'_>) -> Result<Option<OpenValue>> {
        let &LockedKey { id, ref tenant_epoch, ref place, .. } = locked;
        let Some(attached) = self.attached_legacy_dir() else { return Ok(None) };
        let found = attached.tree.find(&tenant_epoch.tenant, &place.key)?;
        if let Some((file, found)) =
            found.filter(|(file, found)| lock_value_range_in_shared_file(file, found))
        {
            let attr = Attr { size_bytes: found.value.bytes, ..found.attr };
            return Ok(Some(OpenValue { file, attr, span: Some(found.value) }));
        }
        log::warn!(
            "the legacy record of {} of tenant {} vanished; it is a miss now",
            place.key,
            tenant_epoch.tenant
        );
        self.unlink_node_of_missing_record(id);
        Ok(None)
    }
}
