//! Reads the unfinished directory rename in an epoch directory's attribute, and decides whether it belongs to that epoch.
//!
//! On a full disk a removal reuses the emptied epoch directory for the next epoch. Older releases left the rename
//! attribute on the reused directory, and did not store the epoch in the attribute. So an attribute without an
//! epoch is applied only if the directory shows signs that the rename was made in the current epoch.

use std::fs::File;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::error::{Error, Result};
use crate::format::renamed_directory::{DirectoryRename, MAX_BYTES, XATTR};
use crate::key::{Digest, Epoch, Key, RecordKind};
use crate::os::{self, Dir, DirEntry};
use crate::store::base::disk::record_attribute::record_of;
use crate::store::base::threads::walkers::ParallelWalkSettings;
use crate::store::removal::ownership::{EpochDir, Visitor};

/// The directory rename that an epoch directory's attribute records.
pub(in crate::store) enum StoredDirectoryRename {
    /// An unfinished rename, whose records have yet to be moved.
    Pending(DirectoryRename),
    /// A rename from an earlier epoch, whose keys a removal has deleted. It must not be applied.
    Leftover,
    Unreadable(Error),
}

impl StoredDirectoryRename {
    /// Reads the attribute in which the directory of `epoch` records an unfinished directory rename. `at.dir` must be
    /// freshly opened, because it may be listed here.
    pub(in crate::store) fn read(
        at: &EpochDir<'_>,
        epoch: Epoch,
        walkers: &ParallelWalkSettings<'_>,
    ) -> Result<Option<Self>> {
        let Some(bytes) = os::xattr_get(at.dir, XATTR, MAX_BYTES)? else { return Ok(None) };
        let (rename, noted_in) = match DirectoryRename::decode_with_epoch(&bytes) {
            Ok(decoded) => decoded,
            Err(e) => return Ok(Some(StoredDirectoryRename::Unreadable(e))),
        };
        let is_pending = match noted_in {
            Some(noted_in) => noted_in == epoch,
            // The attribute does not say which epoch it belongs to. In epoch 0 it cannot be left from an earlier epoch,
            // since there has been no removal yet. In a later epoch, look for signs that the rename was made in this
            // one.
            None => {
                epoch == Epoch(0)
                    || is_rename_xattr_newer_than_shards(at.dir)?
                    || has_rename_moved_any_record(at, &rename, walkers)?
            }
        };
        Ok(Some(if is_pending {
            StoredDirectoryRename::Pending(rename)
        } else {
            StoredDirectoryRename::Leftover
        }))
    }
}

/// Returns whether an epoch directory's rename attribute was set after its last shard was created, which shows that
/// the rename belongs to this epoch. An attribute left from an earlier epoch is older than every shard, since the
/// removal deleted all shards. Returns false for a copied directory, whose times prove nothing.
fn is_rename_xattr_newer_than_shards(dir: &Dir) -> Result<bool> {
    let attr = dir.attr()?;
    Ok(attr.ctime > attr.mtime && os::born(dir)? <= attr.mtime && !dir.entries()?.is_empty())
}

/// Returns whether the rename has already moved a record of this epoch.
fn has_rename_moved_any_record(
    at: &EpochDir<'_>,
    rename: &DirectoryRename,
    walkers: &ParallelWalkSettings<'_>,
) -> Result<bool> {
    let Some(current) = rename.moves()?.into_iter().next() else { return Ok(false) };
    let digest = Digest::of(at.tenant, current.to.as_bytes(), RecordKind::Directory);
    let has_target = at.dir.stat(format!("{}/{digest}", at.shards.path(digest)))?.is_some();
    let search = MovedRecordFinder {
        unmade_target: (!has_target).then_some(current.to),
        found: AtomicBool::new(false),
    };
    at.walk(walkers, &search)?;
    Ok(search.found.into_inner())
}

/// Finds out whether a directory rename has already moved any record. Either of these proves it: a directory's record
/// that still stores its key from before the rename (`origin`), or a record below a target directory that has no record
/// of its own.
struct MovedRecordFinder {
    unmade_target: Option<Key>,
    found: AtomicBool,
}

impl Visitor for MovedRecordFinder {
    fn record(&self, _: &Dir, _: &DirEntry, file: &File, kind: RecordKind) -> Result<()> {
        let Some(record) = record_of(file) else { return Ok(()) };
        let is_below = |target| record.key.behind(target).is_some_and(|rest| !rest.is_empty());
        if kind == RecordKind::Directory && record.origin.is_some()
            || self.unmade_target.as_ref().is_some_and(is_below)
        {
            self.found.store(true, Ordering::Relaxed);
        }
        Ok(())
    }
}
