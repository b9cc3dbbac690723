//! Deletes some values from a bucket, which is a Mooncake file of many values with an index, and keeps the others.
//!
//! | step | what | when it fails, or the process dies |
//! |---|---|---|
//! | `bucket.index` | write the index without the deleted values, beside the old one | no value is deleted |
//! | `bucket.rename` | rename the new index over the old one | no value is deleted |
//! | `bucket.erase` | on a full disk, instead of the two steps above: zero the deleted keys in the old index | each value is either intact or deleted |
//! | `bucket.punch` | sync, then punch out the keys and values that the index does not list | the values are deleted; the bucket's next change, or the next start, frees their space |
//!
//! After every step, the index file and the values file still form a bucket that Mooncake can read. A bucket with no
//! values left is unlinked. A reader holds a range lock on the value that it has open, so that value's bytes are not
//! freed until a later change of its bucket, or the next start.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::FileExt;

use super::packs::{MooncakePackFiles, read_error};
use crate::error::{Error, Kind, Result};
use crate::format::legacy::{Pack, Packed, Part, Span, bucket};
use crate::os::OpenFor;
use crate::os::{self, Attr, RangeLock, RenameHow, SetTime};
use crate::store::base::disk::AppliedDiskChange;

/// The suffix of a bucket's new index while it is being written.
const UNFINISHED_INDEX_SUFFIX: &str = ".new";
const PUNCH_HOLE_FLAGS: i32 = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;

/// The bytes of a bucket that a deletion frees.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Punch {
    /// Those of the values that this daemon has deleted.
    DeletedValues,
    /// Also those of the values that earlier daemons deleted from the index but did not punch out.
    AllUnused,
}

/// The result of deleting values from a bucket.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::store) struct BucketDeletionOutcome {
    /// The number of values deleted.
    pub(in crate::store) values: u64,
    /// Whether a selected value, deleted now or earlier, is still open and so still takes disk space.
    pub(in crate::store) is_open: bool,
}

impl MooncakePackFiles {
    /// Deletes the values that `is_selected` selects from a bucket.
    pub(super) fn delete_selected_values(
        &self,
        pack: Pack,
        punch: Punch,
        is_selected: &dyn Fn(&Packed) -> bool,
    ) -> Result<BucketDeletionOutcome> {
        self.delete_values_with_partial_outcome(pack, punch, is_selected)?.outcome
    }

    /// Deletes the selected values from a bucket, and tells how far a failed call got. An error inside the returned
    /// `AppliedDiskChange` means that the values are deleted, and only syncing or freeing their space failed. Any earlier
    /// failure is returned as the outer error.
    pub(super) fn delete_values_with_partial_outcome(
        &self,
        pack: Pack,
        punch: Punch,
        is_selected: &dyn Fn(&Packed) -> bool,
    ) -> Result<AppliedDiskChange<BucketDeletionOutcome>> {
        // Holding this lock throughout ensures that only one bucket is changed at a time.
        let mut unfreed = self.unfreed.lock();
        let (Some((index, of_index)), Some((_, attr))) =
            (self.open(pack, Part::Index)?, self.open(pack, Part::Values)?)
        else {
            return Ok(AppliedDiskChange { outcome: Ok(BucketDeletionOutcome::default()) });
        };
        // Leave a bucket with a damaged index unchanged.
        let Ok(parsed) =
            bucket::read_index_with_key_positions(&index, attr.size_bytes).map_err(read_error)?
        else {
            return Ok(AppliedDiskChange { outcome: Ok(BucketDeletionOutcome::default()) });
        };
        let (gone, kept): (Vec<_>, Vec<_>) =
            parsed.entries.into_iter().partition(|(value, _)| is_selected(value));
        let (gone, gone_keys): (Vec<Packed>, Vec<Span>) = gone.into_iter().unzip();
        let kept: Vec<Packed> = kept.into_iter().map(|(value, _)| value).collect();
        let values = gone.len() as u64;
        if kept.is_empty() {
            let finished = self.unlink_files(pack)?;
            unfreed.remove(&pack);
            return Ok(AppliedDiskChange {
                outcome: finished.outcome.map(|()| BucketDeletionOutcome { values, is_open: false }),
            });
        }
        if punch == Punch::DeletedValues
            && gone.is_empty()
            && !unfreed.get(&pack).is_some_and(|left| left.iter().any(is_selected))
        {
            return Ok(AppliedDiskChange { outcome: Ok(BucketDeletionOutcome::default()) });
        }
        // From here on, an error may leave the values deleted from the index with their bytes still in the bucket. List
        // them as unfreed first, so that a later call frees their space.
        let left = unfreed.entry(pack).or_default();
        left.extend(gone);
        left.sort_unstable_by_key(|value| value.place);
        left.dedup();
        // Never free a value that stays in the index. Such a value can be in `unfreed` if an earlier call added it
        // there and then failed to change the index.
        left.retain(|value| kept.binary_search_by_key(&value.place, |kept| kept.place).is_err());
        let unfinished = pack.name(Part::Index) + UNFINISHED_INDEX_SUFFIX;
        self.dir.unlink(&unfinished)?;
        if values > 0 || parsed.has_erased {
            match self.replace_index(pack, &of_index, &kept) {
                Err(e) if e.is_full_disk() => {
                    self.dir.unlink(&unfinished)?;
                    self.spare
                        .release_and_retry_if_disk_full(|| self.zero_out_keys_in_index(pack, &gone_keys))?;
                }
                done => done?,
            }
        }
        if !left.is_empty() || !unused_byte_ranges(&kept, &[], attr.size_bytes).is_empty() {
            // Sync the index before freeing any bytes. Otherwise a power loss could bring back the old index, and the
            // freed values would be served as zeros.
            let synced = os::sync_data(&index).and_then(|()| self.dir.sync());
            if let Err(e) =
                synced.and_then(|()| self.punch_holes_for_deleted_values(pack, &attr, punch, &kept, left))
            {
                return Ok(AppliedDiskChange { outcome: Err(e) });
            }
        }
        let is_open = left.iter().any(is_selected);
        if left.is_empty() {
            unfreed.remove(&pack);
        }
        Ok(AppliedDiskChange { outcome: Ok(BucketDeletionOutcome { values, is_open }) })
    }

    /// Replaces a bucket's index with a new index that lists only the values in `kept`.
    fn replace_index(&self, pack: Pack, old: &Attr, kept: &[Packed]) -> Result<()> {
        let name = pack.name(Part::Index);
        let new = pack.name(Part::Index) + UNFINISHED_INDEX_SUFFIX;
        step!("bucket.index");
        let mut written = self.dir.create_file(&new, old.mode)?;
        let owner = os::stat_unsettled(&written)?;
        if (owner.uid, owner.gid) != (old.uid, old.gid) {
            os::chown(&written, Some(old.uid), Some(old.gid))?;
        }
        let done = written.write_all(&bucket::write_index(kept));
        done.map_err(|e| Error::os(format!("cannot write {new}"), e))?;
        os::sync_data(&written)?;
        step!("bucket.rename");
        self.dir.rename(&new, &self.dir, &name, RenameHow::Replace)
    }

    /// Deletes entries from a bucket's index by overwriting their keys with zeros. Unlike replacing the index, this
    /// needs no free block or inode.
    fn zero_out_keys_in_index(&self, pack: Pack, keys: &[Span]) -> Result<()> {
        let name = pack.name(Part::Index);
        let Some(index) = self.dir.open_file(&name, OpenFor::ReadWrite)? else { return Ok(()) };
        for key in keys {
            step!("bucket.erase");
            let done = index.write_all_at(&vec![0; key.bytes as usize], key.offset);
            done.map_err(|e| Error::os(format!("cannot write {name}"), e))?;
        }
        Ok(())
    }

    /// Punches holes for the values in `unfreed` that no reader has open, and drops those values from the list. With
    /// [`Punch::AllUnused`], also punches out every other range that belongs to no kept or open value.
    fn punch_holes_for_deleted_values(
        &self,
        pack: Pack,
        attr: &Attr,
        punch: Punch,
        kept: &[Packed],
        unfreed: &mut Vec<Packed>,
    ) -> Result<()> {
        let Some(file) = self.dir.open_file(pack.name(Part::Values), OpenFor::ReadWrite)? else {
            return Ok(());
        };
        let mut open = Vec::new();
        let mut closed = BTreeMap::new();
        for value in unfreed.iter() {
            if lock_against_readers(&file, value.place.value)? {
                closed.insert(value.place.key_at, value);
            } else {
                open.push(value.clone());
            }
        }
        for gap in unused_byte_ranges(kept, &open, attr.size_bytes) {
            let mut inside = closed.range(gap.offset..gap.end()).map(|(_, value)| *value).peekable();
            if punch == Punch::DeletedValues && inside.peek().is_none() {
                continue;
            }
            step!("bucket.punch");
            if lock_against_readers(&file, gap)? {
                self.spare.release_and_retry_if_disk_full(|| {
                    os::fallocate(&file, PUNCH_HOLE_FLAGS, gap.offset, gap.bytes)
                })?;
            } else {
                open.extend(inside.cloned());
            }
        }
        *unfreed = open;
        // Punching holes changed the file's times. Restore them, because they give the age of the remaining values.
        os::set_times(&file, SetTime::At(attr.atime), SetTime::At(attr.mtime))?;
        Ok(())
    }

    /// Unlinks a bucket, whatever is in it.
    pub(in crate::store) fn unlink(&self, pack: Pack) -> Result<()> {
        let mut unfreed = self.unfreed.lock();
        self.unlink_files(pack)?.outcome?;
        unfreed.remove(&pack);
        Ok(())
    }

    /// Unlinks a bucket's files. The values file goes first, so that a crash leaves no values without an
    /// index.
    fn unlink_files(&self, pack: Pack) -> Result<AppliedDiskChange> {
        self.dir.unlink(pack.name(Part::Values))?;
        let unlinked = self.dir.unlink(pack.name(Part::Index));
        let outcome = unlinked
            .and_then(|_| self.dir.unlink(pack.name(Part::Index) + UNFINISHED_INDEX_SUFFIX))
            .and_then(|_| self.dir.sync());
        Ok(AppliedDiskChange { outcome })
    }

    /// Fails if the filesystem cannot punch holes, which deleting a value from a bucket needs.
    pub(in crate::store) fn require_hole_punching_support(&self) -> Result<()> {
        let (packs, _) = self.list_usable_and_rejected_packs()?;
        let Some(pack) = packs.first() else { return Ok(()) };
        let file = match self.dir.open_file(pack.name(Part::Values), OpenFor::ReadWrite) {
            Ok(Some(file)) => file,
            // The bucket is not writable, so the test cannot run. Accept the directory: each deletion will report its
            // own error.
            Err(e) if matches!(e.errno(), libc::EROFS | libc::EACCES) => return Ok(()),
            opened => return opened.map(drop),
        };
        let behind = os::stat_unsettled(&file)?.size_bytes.next_multiple_of(4096);
        match os::fallocate(&file, PUNCH_HOLE_FLAGS, behind, 4096) {
            Err(e) if e.errno() == libc::EOPNOTSUPP => Err(Error::new(
                Kind::Unsupported,
                "its filesystem cannot punch holes in files, so nothing could be evicted from its buckets \
                 (copy them into a store with fencefs import)",
            )),
            // A full disk does not mean that hole punching is unsupported: btrfs needs free space to punch a hole.
            Err(e) if e.is_full_disk() => Ok(()),
            done => done,
        }
    }
}

/// Returns the byte ranges of a bucket's values file that belong to no value in `kept` or `open`.
fn unused_byte_ranges(kept: &[Packed], open: &[Packed], file_bytes: u64) -> Vec<Span> {
    let mut used: Vec<_> = kept.iter().chain(open).map(|v| (v.place.key_at, v.place.value.end())).collect();
    used.sort_unstable();
    let mut free = 0;
    let mut gaps = Vec::new();
    for (begin, end) in used.into_iter().chain([(file_bytes, file_bytes)]) {
        if begin > free {
            gaps.push(Span { offset: free, bytes: begin - free });
        }
        free = end;
    }
    gaps
}

/// Takes an exclusive range lock on `span` of a bucket. Returns `false` if a reader has a value in that range open.
fn lock_against_readers(file: &File, span: Span) -> Result<bool> {
    os::lock_range(file, RangeLock::Alone, span.offset, span.bytes)
}
