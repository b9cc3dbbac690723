//! Copies a value's extended attributes when its record is replaced by another file.

use std::fs::File;

use crate::error::Result;
use crate::format::record;
use crate::os;

/// The extended attribute by which clients pin a value. The pin itself is stored in the record's metadata.
pub(crate) const CLIENT_PIN_XATTR: &str = "user.fencefs.pin";

/// The `user.` attributes of a record, including its ACLs. Empty if the only one is the record metadata attribute.
pub(in crate::store) fn attributes_of(file: &File) -> Result<Vec<(String, Vec<u8>)>> {
    let mut names = os::xattr_list(file)?;
    names.retain(|name| name.starts_with("user.") && name != STAGED_OPEN_FOR_READING_XATTR);
    let mut attributes = Vec::new();
    if names.iter().any(|name| name != record::XATTR) {
        for name in names {
            attributes.extend(os::xattr_get(file, &name, 64 * 1024)?.map(|value| (name, value)));
        }
    }
    Ok(attributes)
}

/// Copies a record's extended attributes to the file that will replace it, and repeats if they changed during the
/// copy. The order is kept and the record metadata attribute is included, so that the attributes fit into the new
/// file as they did in the old one.
pub fn copy_attributes(from: &File, to: &File) -> Result<()> {
    let mut copied = Vec::new();
    loop {
        let attributes = attributes_of(from)?;
        if attributes == copied {
            return Ok(());
        }
        attributes.iter().try_for_each(|(name, value)| os::xattr_set(to, name, value, os::XattrMode::Set))?;
        copied = attributes;
    }
}

/// Marks a staged file that a client has open for reading, so that the next daemon does not truncate it. Holds a
/// `ReadableStagedFileXattr`.
pub(in crate::store) const STAGED_OPEN_FOR_READING_XATTR: &str = "user.fencefs.readable";
