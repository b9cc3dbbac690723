//! Values that were unlinked or evicted while open. Programs that have them open continue to use them, as
//! with any file. The exported methods call such a value *nameless*.

use std::fs::File;
use std::sync::Arc;

use super::ValueEditor;
use crate::error::Result;
use crate::format::record::Record;
use crate::os;
use crate::store::NodeId;
use crate::store::base::disk::record_attribute::record_of;

/// Returns whether an open file has valid record metadata and, unless it is being edited, still has the length that
/// the metadata states. A file that fails this check must not be served.
pub fn is_sound(file: &File) -> bool {
    record_of(file).is_some_and(|record| {
        record.editing || os::stat(file).is_ok_and(|attr| attr.size_bytes == record.payload_bytes)
    })
}

impl ValueEditor {
    /// Flags an unlinked value as being edited before its length changes, so that [`is_sound`] does not take
    /// the change for damage.
    pub(crate) fn flag_unlinked_value_as_edited(&self, file: &File) -> Result<()> {
        match record_of(file).filter(|record| !record.editing) {
            Some(record) => {
                self.base.disk.update_record_xattr(file, &Record { editing: true, checksum: None, ..record })
            }
            None => Ok(()),
        }
    }

    /// Begins an edit of an unlinked value, whose growth is then sampled like that of any other edited value. End it with
    /// [`ValueEditor::end_edit`].
    pub(crate) fn begin_edit_of_unlinked_value(&self, id: NodeId, file: &Arc<File>) -> Result<()> {
        // Lock the key, because the value may not really be unlinked: an expired value is hidden but still linked.
        // Without the lock, another editor's close of such a value could clear the editing flag that is set here.
        let _key = self.records.lock_key(id)?;
        self.flag_unlinked_value_as_edited(file)?;
        self.base.index.lock().add_writers(id, 1)?;
        self.meter.start_sampling_edited_value(id, file);
        Ok(())
    }
}
