//! Reading an attached value where it stands: the file is opened below the attached directory, the key inside is
//! compared, and the value is a stretch of it.

use std::fs::File;

use super::Records;
use super::open::OpenValue;
use super::record_file::RecordPath;
use crate::error::Result;
use crate::format::legacy::Span;
use crate::os::{self, Attr, RangeLock};
use crate::store::index::NodeId;
use crate::store::index::home::TenantEpoch;
use crate::store::legacy::entry::{Layout, LegacyFile};

/// Whether a value can be read for as long as its file is open: one that stands with others is locked, so that nothing else
/// takes its place.
fn lock_if_packed(file: &File, found: &LegacyFile) -> bool {
    let Layout::Packed(_, place) = found.layout else { return true };
    let Span { offset, bytes } = found.value;
    os::lock_range(file, RangeLock::Shared, offset, bytes).is_ok_and(|is_free| is_free)
        && place.is_of(found.storage_key.as_bytes(), file).is_ok_and(|is_there| is_there)
}

impl Records<'_> {
    /// Opens an attached value whose name is locked. A key whose file is gone or invalid leaves the index: it is a miss.
    pub(super) fn open_attached(
        &self,
        tenant_epoch: &TenantEpoch,
        place: &RecordPath,
        id: NodeId,
    ) -> Result<Option<OpenValue>> {
        let Some(attached) = self.attached() else { return Ok(None) };
        let found = attached.tree.find(&tenant_epoch.tenant, &place.key)?;
        if let Some((file, found)) = found.filter(|(file, found)| lock_if_packed(file, found)) {
            let attr = Attr { size_bytes: found.value.bytes, ..found.attr };
            return Ok(Some(OpenValue { file, attr, span: Some(found.value) }));
        }
        log::warn!(
            "the legacy record of {} of tenant {} vanished; it is a miss now",
            place.key,
            tenant_epoch.tenant
        );
        self.forget_linked(id);
        Ok(None)
    }
}
