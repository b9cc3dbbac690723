//! When a new value overwrites a record, it inherits that record's owner, mode and extended attributes. These are
//! merged into the new value once, at its publication, under the key's lock.
//!
//! If the writer of the new value was the last to change one of these, the writer's setting stays.

use std::fs::File;

use crate::error::Result;
use crate::format::record;
use crate::os::{self, Attr, Timespec, XattrMode};
use crate::store::base::disk::user_attributes::attributes_of;
use crate::store::base::open_writes::StagedState;

/// Whether a staged value inherits the extended attributes and the pin of the value that it replaces.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AttributeInheritance {
    Never,
    Always,
    /// The value has copied the attributes of the record with this inode number and change time.
    Copied {
        ino: u64,
        ctime: Timespec,
    },
}

impl AttributeInheritance {
    /// Returns whether the publication must still merge in the attributes of `old`, the record being replaced. That is
    /// so if the staged value inherits attributes, and has not copied them from `old` since `old` last changed.
    pub(super) fn must_merge_attributes_of(self, old: &Attr) -> bool {
        self != AttributeInheritance::Never
            && self != AttributeInheritance::Copied { ino: old.ino, ctime: old.ctime }
    }
}

/// Gives `file` the extended attributes of `old`, except those that the writer of `file` has changed.
pub(super) fn merge_xattrs_from_old(old: &File, file: &File, state: &StagedState) -> Result<()> {
    let inherited = |file| -> Result<Vec<_>> {
        let mut attributes = attributes_of(file)?;
        attributes.retain(|(name, _)| name != record::XATTR && !state.is_xattr_changed_by_writer(name));
        Ok(attributes)
    };
    let wanted = inherited(old)?;
    let present = inherited(file)?;
    // Remove outdated attributes first to make room for the new ones, since all attributes of a file share one
    // block.
    for (name, _) in present.iter().filter(|attribute| !wanted.contains(attribute)) {
        os::xattr_remove(file, name)?;
    }
    let mut missing = wanted.iter().filter(|attribute| !present.contains(attribute));
    missing.try_for_each(|(name, value)| os::xattr_set(file, name, value, XattrMode::Set))
}

/// Gives `file` the owner and the mode of `old`, less the set-id bits that writing has cleared.
pub(super) fn copy_owner_and_mode(file: &File, old: &Attr, lost_bits: u32) -> Result<()> {
    let attr = os::stat(file)?;
    let mode = old.mode & 0o7777 & !lost_bits;
    let is_another = (attr.uid, attr.gid) != (old.uid, old.gid);
    if is_another {
        os::chown(file, Some(old.uid), Some(old.gid))?;
    }
    if is_another || attr.mode & 0o7777 != mode { os::chmod(file, mode) } else { Ok(()) }
}
