//! Detects a store that was copied without extended attributes, and so has its values but not their keys.
//!
//! Every daemon leaves extended attributes on the data directory. If neither the data directory nor any record has one,
//! the store is such a copy. The store is then refused before anything is changed, because a start would treat all its
//! records as damaged.
//!
//! # Handling a store's files (docs/reference/operations.md)
//!
//! - Outside a fleet, a copy and its original are independent stores with the same ID.
//! - If you delete or damage a value's file by hand, reads of that value miss.
//! - If you add values' files to a stopped store, delete `STORE/checkpoint`, so that the next start finds them.

use std::path::Path;

use crate::error::{Error, Kind, Result};
use crate::format::{layout, record};
use crate::key::Digest;
use crate::os::{self, Dir, EntryType};
use crate::store::base::disk::record_attribute::read_record_attribute;

/// The prefix of all extended attributes of a store.
const STORE_XATTR_PREFIX: &str = "user.fencefs";
/// How many records to sample. If this many lack their extended attribute and none has it, all records are assumed to
/// lack it.
const MOST_SAMPLED_RECORDS: usize = 1000;

/// Fails if the store was copied without its extended attributes.
pub(super) fn refuse_store_copied_without_xattrs(store: &Dir, path: &Path) -> Result<()> {
    let Some(data) = store.read_dir(layout::DATA)? else { return Ok(()) };
    match os::xattr_list(&data) {
        Ok(names) if names.iter().any(|name| name.starts_with(STORE_XATTR_PREFIX)) => return Ok(()),
        // The filesystem has no extended attributes at all. A later check reports that with a more fitting error.
        Err(e) if e.kind() == Kind::Unsupported => return Ok(()),
        names => names?,
    };
    let mut bare = 0;
    if has_any_record_with_xattr(&data, &mut bare)? || bare == 0 {
        return Ok(());
    }
    Err(Error::new(
        Kind::Corrupt,
        format!(
            "{} was copied without extended attributes: its records lack {}, which holds their keys. \
             Nothing was changed; copy the store again with {COPY_WITH_XATTRS_ADVICE}",
            path.display(),
            record::XATTR
        ),
    ))
}

/// Commands that copy a store with its attributes, for error messages.
pub(in crate::store) const COPY_WITH_XATTRS_ADVICE: &str =
    "cp -a, rsync -aX, or tar --xattrs --xattrs-include='user.*' (to pack and to unpack)";

/// Searches the store for a record that has its extended attribute, and returns whether it found one. Counts the
/// records without the attribute in `bare`, and gives up when that count reaches [`MOST_SAMPLED_RECORDS`].
fn has_any_record_with_xattr(data: &Dir, bare: &mut usize) -> Result<bool> {
    let Some(tenants) = data.read_dir(layout::TENANTS)? else { return Ok(false) };
    // Walk the tree depth first. Records are four directories down: tenant, epoch, and two levels of shards.
    let mut todo = vec![(tenants, 0)];
    while let Some((dir, depth)) = todo.pop() {
        for entry in dir.entries()? {
            if depth == 4 {
                if entry.kind != EntryType::File || Digest::parse(&entry.name).is_none() {
                    continue;
                }
                let Some(file) = dir.read_file(&entry.name)? else { continue };
                if !lacks_record_xattr(&file)? {
                    return Ok(true);
                }
                *bare += 1;
                if *bare >= MOST_SAMPLED_RECORDS {
                    return Ok(false);
                }
            } else if entry.kind == EntryType::Dir
                && let Some(below) = dir.read_dir(&entry.name)?
            {
                todo.push((below, depth + 1));
            }
        }
    }
    Ok(false)
}

/// Returns whether `file` lacks the record attribute.
pub(in crate::store) fn lacks_record_xattr(file: &std::fs::File) -> Result<bool> {
    match read_record_attribute(file) {
        Err(e) if e.kind() == Kind::Range => Ok(false),
        found => Ok(found?.is_none()),
    }
}
