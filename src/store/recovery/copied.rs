//! A store that was copied without extended attributes: every value is there, and nothing says whose it is.
//!
//! Each daemon leaves attributes on the data directory, so a store whose directory has none is looked at more closely: if
//! none of its records has its own either, it is such a copy. It is refused before anything there is touched, since a
//! start would take its records for damaged ones.

use std::path::Path;

use crate::error::{Error, Kind, Result};
use crate::format::{layout, record};
use crate::key::Digest;
use crate::os::{self, Dir, EntryType};
use crate::store::disk::record_attribute::read_record_attribute;

/// What all of the store's attributes begin with.
const PREFIX: &str = "user.fencefs";
/// So many records without an attribute, and none with one, are no accident.
const ENOUGH: usize = 1000;

/// Refuses a store that lost its attributes on the way here.
pub(super) fn refuse_without_attributes(store: &Dir, path: &Path) -> Result<()> {
    let Some(data) = store.read_dir(layout::DATA)? else { return Ok(()) };
    match os::xattr_list(&data) {
        Ok(names) if names.iter().any(|name| name.starts_with(PREFIX)) => return Ok(()),
        // Where the filesystem has none at all, that is said of it later.
        Err(e) if e.kind() == Kind::Unsupported => return Ok(()),
        names => names?,
    };
    let mut bare = 0;
    if has_a_record(&data, &mut bare)? || bare == 0 {
        return Ok(());
    }
    Err(Error::new(
        Kind::Corrupt,
        format!(
            "{} was copied without extended attributes: its records lack {}, which holds their keys. \
             Nothing was changed; copy the store again with {HOW}",
            path.display(),
            record::XATTR
        ),
    ))
}

/// What copies a store whole.
pub(super) const HOW: &str =
    "cp -a, rsync -aX, or tar --xattrs --xattrs-include='user.*' (to pack and to unpack)";

/// Whether any record has its attribute; those without are counted, up to [`ENOUGH`].
fn has_a_record(data: &Dir, bare: &mut usize) -> Result<bool> {
    let Some(tenants) = data.read_dir(layout::TENANTS)? else { return Ok(false) };
    // Tenant, epoch, and both levels of a shard.
    let mut todo = vec![(tenants, 0)];
    while let Some((dir, depth)) = todo.pop() {
        for entry in dir.entries()? {
            if depth == 4 {
                if entry.kind != EntryType::File || Digest::parse(&entry.name).is_none() {
                    continue;
                }
                let Some(file) = dir.read_file(&entry.name)? else { continue };
                if !is_bare(&file)? {
                    return Ok(true);
                }
                *bare += 1;
                if *bare >= ENOUGH {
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

/// Whether a file has nothing that could make it a record.
pub(super) fn is_bare(file: &std::fs::File) -> Result<bool> {
    match read_record_attribute(file) {
        Err(e) if e.kind() == Kind::Range => Ok(false),
        found => Ok(found?.is_none()),
    }
}
