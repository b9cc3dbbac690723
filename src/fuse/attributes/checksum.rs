//! The attribute `user.fencefs.checksum`, in which a writer states its value's checksum and a reader finds it.

use super::AttributeEditor;
use crate::error::{Error, Kind, Result, invalid};
use crate::fuse::caller::Caller;
use crate::fuse::node_view::subject::RequestTargetFile;
use crate::store::NodeId;
use crate::store::base::disk::checksum::checksum_of_record;

pub(super) const CHECKSUM_XATTR: &str = "user.fencefs.checksum";
const CHECKSUM_DIGITS: usize = 16;

fn parse_checksum(value: &[u8]) -> Option<u64> {
    let is_well_formed = value.len() == CHECKSUM_DIGITS && value.iter().all(u8::is_ascii_hexdigit);
    let digits = std::str::from_utf8(value).ok().filter(|_| is_well_formed)?;
    u64::from_str_radix(digits, 16).ok()
}

impl AttributeEditor {
    /// The checksum of the bytes that the inode's descriptors read, even if the key has another value by now.
    pub(super) fn checksum_text(&self, who: Caller, id: NodeId) -> Result<Option<String>> {
        let file = match self.shared.opens.open_inode_of(id) {
            _ if self.store.node(id).is_unpublished => None,
            Some(open) => open.span.is_none().then(|| open.file.file_without_waiting().clone()),
            None => self.view.file_with_xattrs(who, id)?,
        };
        let checksum = file.map_or(Ok(None), |file| checksum_of_record(&file))?;
        Ok(checksum.map(|checksum| format!("{checksum:0CHECKSUM_DIGITS$x}")))
    }

    /// Notes the checksum that a writer states for the file that it has open.
    pub(super) fn state_checksum(&self, id: NodeId, subject: RequestTargetFile, value: &[u8]) -> Result<()> {
        let checksum = parse_checksum(value)
            .ok_or_else(|| invalid("user.fencefs.checksum must be 16 hexadecimal digits"))?;
        if self.store.reader.keeps_checksums() {
            return Ok(());
        }
        if let RequestTargetFile::Staged(writing) = subject {
            // The statement includes the length, so a write that was answered early must be in the file.
            writing.file.file_after_write_if_may_block()?;
            let stated = writing.change_unless_published(|staged| staged.state_checksum(checksum));
            return stated.unwrap_or_else(|| Err(Error::retryable_after_lost_race()));
        }
        let not_written = || Error::new(Kind::NotPermitted, "only a writer can set user.fencefs.checksum");
        let open =
            self.shared.opens.open_inode_of(id).filter(|open| open.has_writers()).ok_or_else(not_written)?;
        self.store.editor.state_checksum(id, open.file.file_after_write_if_may_block()?, checksum)
    }
}
