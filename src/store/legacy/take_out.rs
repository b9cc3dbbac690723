//! Deletes some values from a bucket and keeps the others.
//!
//! | step | what | when it fails, or the process dies |
//! |---|---|---|
//! | `bucket.index` | write the index without the deleted values, beside the old one | no value is deleted |
//! | `bucket.rename` | rename it onto the old one | no value is deleted |
//! | `bucket.erase` | instead of both, on a full disk: overwrite their keys in the index with zeros | each value is either intact or deleted |
//! | `bucket.punch` | sync, then punch out the keys and values that the index does not list | the values are deleted; the bucket's next change, or the next start, frees their space |
//!
//! At each moment the two files are a bucket that Mooncake reads. A bucket without values is unlinked. A value that is open
//! is locked, and keeps its bytes until a later change of its bucket, or the next start.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::FileExt;

use super::packs::{Packs, reading};
use crate::error::{Error, Kind, Result};
use crate::format::legacy::{Pack, Packed, Part, Span, bucket};
use crate::os::{self, Attr, RangeLock, RenameHow, SetTime};
use crate::store::disk::Applied;

/// The suffix of a bucket's new index while it is being written.
const UNFINISHED: &str = ".new";
const PUNCH: i32 = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;

/// The result of deleting values from a bucket.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::store) struct Taken {
    /// The number of values deleted.
    pub(in crate::store) values: u64,
    /// Whether a selected value, deleted now or earlier, is still open and so still takes disk space.
    pub(in crate::store) is_open: bool,
}

impl Packs {
    /// Deletes the values that `is_selected` selects from a bucket. With `tidy`, also frees the gaps that earlier
    /// daemons left.
    pub(in crate::store) fn take_out(
        &self,
        pack: Pack,
        tidy: bool,
        is_selected: &dyn Fn(&Packed) -> bool,
    ) -> Result<Taken> {
        self.take_out_in_steps(pack, tidy, is_selected)?.outcome
    }

    /// Like [`Packs::take_out`], but an error in the outcome means that the values are deleted, and only the
    /// sync or the freeing of their space failed.
    pub(in crate::store) fn take_out_in_steps(
        &self,
        pack: Pack,
        tidy: bool,
        is_selected: &dyn Fn(&Packed) -> bool,
    ) -> Result<Applied<Taken>> {
        // One bucket changes at a time.
        let mut unfreed = self.unfreed.lock();
        let (Some((index, of_index)), Some((_, attr))) =
            (self.open(pack, Part::Index)?, self.open(pack, Part::Values)?)
        else {
            return Ok(Applied { outcome: Ok(Taken::default()) });
        };
        // Leave a bucket with a damaged index unchanged.
        let Ok(parsed) = bucket::read_entries(&index, attr.size_bytes).map_err(reading)? else {
            return Ok(Applied { outcome: Ok(Taken::default()) });
        };
        let (gone, kept): (Vec<_>, Vec<_>) =
            parsed.entries.into_iter().partition(|(value, _)| is_selected(value));
        let (gone, gone_keys): (Vec<Packed>, Vec<Span>) = gone.into_iter().unzip();
        let kept: Vec<Packed> = kept.into_iter().map(|(value, _)| value).collect();
        let values = gone.len() as u64;
        if kept.is_empty() {
            let finished = self.unlink_files(pack)?;
            unfreed.remove(&pack);
            return Ok(Applied { outcome: finished.outcome.map(|()| Taken { values, is_open: false }) });
        }
        if !tidy && gone.is_empty() && !unfreed.get(&pack).is_some_and(|left| left.iter().any(is_selected)) {
            return Ok(Applied { outcome: Ok(Taken::default()) });
        }
        // From here on, an error may leave the values out of the index but their bytes in the bucket.
        let left = unfreed.entry(pack).or_default();
        left.extend(gone);
        left.sort_unstable_by_key(|value| value.place);
        left.dedup();
        // An earlier attempt may have failed before it changed the index.
        left.retain(|value| kept.binary_search_by_key(&value.place, |kept| kept.place).is_err());
        let unfinished = pack.name(Part::Index) + UNFINISHED;
        self.dir.unlink(&unfinished)?;
        if values > 0 || parsed.has_erased {
            match self.replace_index(pack, &of_index, &kept) {
                Err(e) if e.is_full_disk() => {
                    self.dir.unlink(&unfinished)?;
                    self.spare.retry(|| self.erase_keys(pack, &gone_keys))?;
                }
                done => done?,
            }
        }
        if !left.is_empty() || !gaps(&kept, &[], attr.size_bytes).is_empty() {
            // Bytes that are freed before the index is durable would be served as zeros after a loss of power.
            let synced = os::sync_data(&index).and_then(|()| self.dir.sync());
            if let Err(e) = synced.and_then(|()| self.free(pack, &attr, tidy, &kept, left)) {
                return Ok(Applied { outcome: Err(e) });
            }
        }
        let is_open = left.iter().any(is_selected);
        if left.is_empty() {
            unfreed.remove(&pack);
        }
        Ok(Applied { outcome: Ok(Taken { values, is_open }) })
    }

    /// Replaces a bucket's index by one of the values that stay.
    fn replace_index(&self, pack: Pack, old: &Attr, kept: &[Packed]) -> Result<()> {
        let (name, new) = (pack.name(Part::Index), pack.name(Part::Index) + UNFINISHED);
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

    /// Erases entries of an index in place, which needs no free block or inode.
    fn erase_keys(&self, pack: Pack, keys: &[Span]) -> Result<()> {
        let name = pack.name(Part::Index);
        let Some(index) = self.dir.open_file(&name, true)? else { return Ok(()) };
        for key in keys {
            step!("bucket.erase");
            let done = index.write_all_at(&vec![0; key.bytes as usize], key.offset);
            done.map_err(|e| Error::os(format!("cannot write {name}"), e))?;
        }
        Ok(())
    }

    /// Punches out the values in `unfreed` that are not open, and drops them from the list. With `tidy`,
    /// punches out every other gap too.
    fn free(
        &self,
        pack: Pack,
        attr: &Attr,
        tidy: bool,
        kept: &[Packed],
        unfreed: &mut Vec<Packed>,
    ) -> Result<()> {
        let Some(file) = self.dir.open_file(pack.name(Part::Values), true)? else { return Ok(()) };
        let (mut open, mut closed) = (Vec::new(), BTreeMap::new());
        for value in unfreed.iter() {
            if lock(&file, value.place.value)? {
                closed.insert(value.place.key_at, value);
            } else {
                open.push(value.clone());
            }
        }
        for gap in gaps(kept, &open, attr.size_bytes) {
            let mut inside = closed.range(gap.offset..gap.end()).map(|(_, value)| *value).peekable();
            if !tidy && inside.peek().is_none() {
                continue;
            }
            step!("bucket.punch");
            if lock(&file, gap)? {
                self.spare.retry(|| os::fallocate(&file, PUNCH, gap.offset, gap.bytes))?;
            } else {
                open.extend(inside.cloned());
            }
        }
        *unfreed = open;
        // Restore the file's times, which give the age of the remaining values.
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
    fn unlink_files(&self, pack: Pack) -> Result<Applied> {
        self.dir.unlink(pack.name(Part::Values))?;
        let unlinked = self.dir.unlink(pack.name(Part::Index));
        let outcome = unlinked
            .and_then(|_| self.dir.unlink(pack.name(Part::Index) + UNFINISHED))
            .and_then(|_| self.dir.sync());
        Ok(Applied { outcome })
    }

    /// Fails if the filesystem cannot punch holes, which deleting a value from a bucket needs.
    pub(in crate::store) fn refuse_unfreeable(&self) -> Result<()> {
        let (packs, _) = self.list()?;
        let Some(pack) = packs.first() else { return Ok(()) };
        let file = match self.dir.open_file(pack.name(Part::Values), true) {
            Ok(Some(file)) => file,
            // The bucket is not writable. Each deletion will report that itself.
            Err(e) if matches!(e.errno(), libc::EROFS | libc::EACCES) => return Ok(()),
            opened => return opened.map(drop),
        };
        let behind = os::stat_unsettled(&file)?.size_bytes.next_multiple_of(4096);
        match os::fallocate(&file, PUNCH, behind, 4096) {
            Err(e) if e.errno() == libc::EOPNOTSUPP => Err(Error::new(
                Kind::Unsupported,
                "its filesystem cannot punch holes in files, so nothing could be evicted from its buckets \
                 (copy them into a store with fencefs import)",
            )),
            // btrfs can punch holes, but not on a full disk.
            Err(e) if e.is_full_disk() => Ok(()),
            done => done,
        }
    }
}

/// The parts of a bucket that belong to no value that is kept or open.
fn gaps(kept: &[Packed], open: &[Packed], file_bytes: u64) -> Vec<Span> {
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

/// Locks `span` of a bucket against readers. Returns `false` if a reader has it open.
fn lock(file: &File, span: Span) -> Result<bool> {
    os::lock_range(file, RangeLock::Alone, span.offset, span.bytes)
}
