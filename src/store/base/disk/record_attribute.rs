//! Reads and writes the extended attribute that holds a record's metadata.

use std::fs::File;

use super::Disk;
use crate::error::{Error, Kind, Result};
use crate::format::record::{self, Record};
use crate::os::{self, XattrMode};

impl Disk {
    pub(in crate::store) fn write_record_xattr(&self, file: &File, rec: &Record) -> Result<()> {
        self.write_attribute(file, record::XATTR, &rec.encode()?, XattrMode::Set)
    }

    /// Rewrites the flags or the length in a record's metadata. The change needs no more space and should succeed on a full
    /// disk, so it may release the disk blocks that the store keeps spare.
    pub(in crate::store) fn update_record_xattr(&self, file: &File, rec: &Record) -> Result<()> {
        self.spare.release_and_retry_if_disk_full(|| self.write_record_xattr(file, rec))
    }

    /// Writes the metadata of a complete value. Omits the checksum if the file's other attributes leave no
    /// room for it.
    pub(in crate::store) fn write_complete_value_xattr(&self, file: &File, rec: &Record) -> Result<()> {
        match self.write_record_xattr(file, rec) {
            Err(e) if e.kind() == Kind::AttributesFull && rec.checksum.is_some() => {
                self.write_record_xattr(file, &Record { checksum: None, ..rec.clone() })
            }
            written => written,
        }
    }

    /// Writes an extended attribute without adding its space to usage. Fails with [`Kind::AttributesFull`] if the
    /// file has no room for the attribute although the disk is not full.
    pub(in crate::store) fn write_attribute(
        &self,
        file: &File,
        name: &str,
        value: &[u8],
        mode: XattrMode,
    ) -> Result<()> {
        let written = os::xattr_set(file, name, value, mode);
        if !written.as_ref().is_err_and(|e| e.kind() == Kind::NoSpace) || self.is_nearly_out_of_space() {
            return written;
        }
        Err(Error::new(
            Kind::AttributesFull,
            "the key's extended attributes do not fit: the store's filesystem gives them one block",
        ))
    }

    /// Removes the old key (`origin`) from the metadata of a renamed record, and returns the file's block count
    /// afterwards. On failure returns `None`, and the record stays valid.
    pub(in crate::store) fn remove_old_key_from_record(&self, file: &File, record: &Record) -> Option<u64> {
        let written = self.write_record_xattr(file, &Record { origin: None, ..record.clone() });
        let attr = written.and_then(|()| os::stat(file));
        attr.inspect_err(|e| {
            log::info!("cannot drop the old key from the record of {}, which stays valid: {e}", record.key)
        })
        .ok()
        .map(|attr| attr.blocks)
    }
}

/// The metadata of an open record, if it can be read.
pub(in crate::store) fn record_of(file: &File) -> Option<Record> {
    let packed = read_record_attribute(file);
    packed.ok().flatten().and_then(|packed| Record::decode(&packed).ok())
}

/// Reads a record's encoded metadata. `None` if the file has none; [`Kind::Range`] if it is far too long.
pub(in crate::store) fn read_record_attribute(file: &File) -> Result<Option<Vec<u8>>> {
    os::xattr_get(file, record::XATTR, record::MAX_XATTR_BYTES + 64)
}
