//! Packs: Mooncake's files that hold many values. These are buckets, and the pool of the offset allocator.
//!
//! A key may occur several times. Its current value is the one in the latest bucket or, in the pool, the one with the
//! highest sequence number, so all indexes must be read before any look-up. Only a digest and a position are kept in
//! memory for each key. Before a value is served, the key stored just ahead of it in the file is compared with the
//! requested key, so an outdated position finds nothing rather than a wrong value.

use std::collections::BTreeMap;
use std::fs::{File, TryLockError};
use std::io;
use std::sync::OnceLock;

use xxhash_rust::xxh3::xxh3_128;

use super::entry::{Rejected, Why};
use crate::error::{Error, Kind, Result};
use crate::format::legacy::{Malformed, Pack, Packed, Part, Place, StorageKey, bucket, pool};
use crate::os::{self, Attr, Dir, DirEntry, EntryType};
use crate::store::base::disk::spare::SpareDiskBlocks;
use crate::store::base::threads::walkers::{ParallelWalkSettings, WalkThread};
use crate::sync::Mutex;

/// The lock file beside the buckets. A running Mooncake (0.3.14 or later) holds an exclusive flock on it.
pub(super) const LOCK_FILE: &str = ".mooncake_local_disk.lock";

/// A value in the index of a Mooncake file with many values. The fields are in sort order: by key, then oldest first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct PackedValueLocation {
    /// The hash of the storage key.
    digest: u128,
    pack: Pack,
    sequence: u64,
    place: Place,
}

/// One entry read from a Mooncake file that holds many values.
pub(super) enum PackEntry {
    /// A value and its sequence number, which is 0 in a bucket.
    Value(u64, Packed),
    /// The offset of an entry that does not parse, and the reason.
    Malformed(u64, Malformed),
}

/// Where an entry lies: in Mooncake's directory of per-key files (the fsdir), or in the storage directory above that.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RecordsDirOrParent {
    Fsdir,
    /// Mooncake's storage directory, if the per-key files are in a subdirectory of it.
    Parent,
}

const PARENT_PREFIX: &[u8] = b"../";

impl RecordsDirOrParent {
    /// Returns the path of this directory's entry `name`, relative to Mooncake's directory of per-key files (the fsdir).
    pub(super) fn path_of(self, name: &[u8]) -> Vec<u8> {
        match self {
            RecordsDirOrParent::Fsdir => name.to_vec(),
            RecordsDirOrParent::Parent => [PARENT_PREFIX, name].concat(),
        }
    }

    /// Splits a path relative to the directory of per-key files into the directory that it starts in, and the rest.
    pub(super) fn split(path: &[u8]) -> (RecordsDirOrParent, &[u8]) {
        match path.strip_prefix(PARENT_PREFIX) {
            Some(rest) => (RecordsDirOrParent::Parent, rest),
            None => (RecordsDirOrParent::Fsdir, path),
        }
    }
}

/// What a Mooncake directory is opened for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// Its files are only read, as by an import.
    Read,
    /// A mount serves it in place, and may change its files.
    Serve,
}

/// The files with many values each (packs) in one of Mooncake's storage directories.
#[derive(Debug)]
pub(in crate::store) struct MooncakePackFiles {
    pub(super) dir: Dir,
    location: RecordsDirOrParent,
    purpose: Purpose,
    /// Disk blocks that the store keeps allocated for emergencies. They are freed if a full disk prevents a change to a
    /// bucket. Set when the directory is attached.
    pub(super) spare: SpareDiskBlocks,
    known: OnceLock<Box<[PackedValueLocation]>>,
    /// Deleted values whose bytes are still in their bucket, because they are open or freeing them failed.
    pub(super) unfreed: Mutex<BTreeMap<Pack, Vec<Packed>>>,
}

tables!(MooncakePackFiles { unfreed });

/// Lists a directory without updating its access time.
pub(super) fn entries_of(dir: &Dir) -> Result<Vec<DirEntry>> {
    dir.read_dir(".")?.map_or(Ok(Vec::new()), |dir| dir.entries_once())
}

pub(super) fn read_error(e: io::Error) -> Error {
    Error::os("cannot read", e)
}

impl MooncakePackFiles {
    pub(super) fn new(dir: Dir, location: RecordsDirOrParent, purpose: Purpose) -> MooncakePackFiles {
        MooncakePackFiles {
            dir,
            location,
            purpose,
            spare: SpareDiskBlocks::default(),
            known: OnceLock::new(),
            unfreed: Mutex::default(),
        }
    }

    /// Takes Mooncake's lock file, which keeps Mooncake from starting on the directory while the returned file is open.
    /// Returns `None` if there is no lock file. The lock is shared, so that several imports can run at once.
    pub(super) fn lock_out_mooncake(&self) -> Result<Option<File>> {
        let Some(file) = self.dir.read_file(LOCK_FILE)? else { return Ok(None) };
        match file.try_lock_shared() {
            Ok(()) => Ok(Some(file)),
            Err(TryLockError::WouldBlock) => {
                Err(Error::new(Kind::Locked, format!("a running Mooncake holds {LOCK_FILE} (stop it first)")))
            }
            Err(TryLockError::Error(e)) => Err(Error::os(format!("cannot lock {LOCK_FILE}"), e)),
        }
    }

    /// Returns whether these files are in Mooncake's directory of per-key files (the fsdir) itself, not in its parent.
    pub(super) fn are_in_records_dir(&self) -> bool {
        self.location == RecordsDirOrParent::Fsdir
    }

    /// The path of a file of many values, or of its index, relative to Mooncake's directory of per-key files.
    pub(super) fn path(&self, pack: Pack, part: Part) -> Vec<u8> {
        self.location.path_of(pack.name(part).as_bytes())
    }

    /// Returns the usable packs (a file of many values, plus its index) in order, and why each other is rejected.
    pub(super) fn list_usable_and_rejected_packs(&self) -> Result<(Vec<Pack>, Vec<Rejected>)> {
        let mut parts = BTreeMap::<Pack, (bool, bool)>::new();
        for entry in entries_of(&self.dir)?.into_iter().filter(|entry| entry.kind == EntryType::File) {
            match Pack::of(&entry.name) {
                Some((pack, Part::Values)) => parts.entry(pack).or_default().0 = true,
                Some((pack, Part::Index)) => parts.entry(pack).or_default().1 = true,
                None => {}
            }
        }
        let mut packs = Vec::new();
        let mut rejected = Vec::new();
        for (pack, has) in parts {
            match has {
                // The offset allocator's pool cannot be served in place: single values cannot be deleted from it.
                (values, index) if self.purpose == Purpose::Serve && pack == Pack::Pool => {
                    let parts = [(values, Part::Values), (index, Part::Index)]
                        .into_iter()
                        .filter(|(is_there, _)| *is_there);
                    rejected.extend(
                        parts.map(|(_, part)| self.build_rejected_entry(pack, part, Why::Unread(pack, part))),
                    );
                }
                (true, true) => packs.push(pack),
                (true, false) => {
                    rejected.push(self.build_rejected_entry(pack, Part::Values, Why::NoIndex(pack)))
                }
                _ => rejected.push(self.build_rejected_entry(pack, Part::Index, Why::NoValues(pack))),
            }
        }
        Ok((packs, rejected))
    }

    fn build_rejected_entry(&self, pack: Pack, part: Part, why: Why) -> Rejected {
        Rejected { path: self.path(pack, part).into(), at: None, why }
    }

    /// Lists each of Mooncake's multi-value files, and each of their indexes, as rejected with `Why::Unread`.
    pub(super) fn list_all_as_rejected(&self) -> Result<Vec<Rejected>> {
        let files = entries_of(&self.dir)?.into_iter().filter(|entry| entry.kind == EntryType::File);
        let packs = files.filter_map(|entry| Pack::of(&entry.name));
        Ok(packs.map(|(pack, part)| self.build_rejected_entry(pack, part, Why::Unread(pack, part))).collect())
    }

    /// Returns whether the directory has none of Mooncake's multi-value files, and none of their index files.
    pub(super) fn is_empty(&self) -> Result<bool> {
        Ok(self.list_all_as_rejected()?.is_empty())
    }

    /// Opens the values file or the index file of a pack. Returns `None` if the file is gone.
    pub(super) fn open(&self, pack: Pack, part: Part) -> Result<Option<(File, Attr)>> {
        let Some(file) = self.dir.read_file(pack.name(part))? else { return Ok(None) };
        let attr = os::stat_unsettled(&file)?;
        Ok(Some((file, attr)))
    }

    /// Calls `show` for each entry of a file of many values, and verifies the checksums of the values that `is_summed`
    /// selects. Returns a rejection if the file's index is unusable.
    pub(super) fn for_each_entry(
        &self,
        pack: Pack,
        is_summed: &dyn Fn(&Packed) -> bool,
        show: &mut dyn FnMut(PackEntry) -> Result<()>,
    ) -> Result<Option<Rejected>> {
        let (Some((index, _)), Some((values, attr))) =
            (self.open(pack, Part::Index)?, self.open(pack, Part::Values)?)
        else {
            return Ok(None);
        };
        let bad = |why| Some(self.build_rejected_entry(pack, Part::Values, Why::BadIndex(pack, why)));
        if pack != Pack::Pool {
            return match bucket::read_index(&index, attr.size_bytes).map_err(read_error)? {
                Ok(found) => {
                    found.into_iter().try_for_each(|value| show(PackEntry::Value(0, value)))?;
                    Ok(None)
                }
                Err(why) => Ok(bad(why)),
            };
        }
        let known = match pool::read_index(&index, attr.size_bytes).map_err(read_error)? {
            Ok(known) => known,
            Err(why) => return Ok(bad(why)),
        };
        for extents in known.extents(&index) {
            for extent in extents.map_err(read_error)? {
                match known.read_value(&values, extent, is_summed).map_err(read_error)? {
                    Ok(Some((sequence, value))) => show(PackEntry::Value(sequence, value))?,
                    Ok(None) => {}
                    Err(why) => show(PackEntry::Malformed(extent.at(), why))?,
                }
            }
        }
        Ok(None)
    }

    /// Reads the indexes of `packs` to find each key's current value. Only the first call does anything.
    pub(super) fn load_indexes(&self, walkers: &ParallelWalkSettings<'_>, packs: &[Pack]) -> Result<()> {
        if self.known.get().is_some() {
            return Ok(());
        }
        let read = |pack: &Pack, walker: &WalkThread<'_>| {
            let mut found = Vec::new();
            let mut show = |value| {
                if let PackEntry::Value(sequence, Packed { key, place }) = value {
                    found.push(PackedValueLocation { digest: xxh3_128(&key), pack: *pack, sequence, place });
                }
                Ok(())
            };
            if !walker.should_stop() {
                self.for_each_entry(*pack, &|_| true, &mut show)?;
            }
            Ok(found)
        };
        let mut known = walkers.map(packs, read, &mut |_| {})?.concat();
        known.sort_unstable_by(|a, b| b.cmp(a));
        known.dedup_by_key(|value| value.digest);
        // Ignore a failure to set `known`: it means that another thread has loaded the indexes first.
        drop(self.known.set(known.into()));
        Ok(())
    }

    /// Returns the file that holds a storage key's current value, and the value's position in it.
    pub(super) fn find(&self, storage_key: &[u8]) -> Option<(Pack, Place)> {
        let known = self.known.get()?;
        let digest = xxh3_128(storage_key);
        let at = known.binary_search_by(|value| digest.cmp(&value.digest)).ok()?;
        let PackedValueLocation { pack, place, .. } = known[at];
        Some((pack, place))
    }

    /// Opens the file of many values that holds a value. Returns `None` if `key` is no longer at `place`.
    pub(super) fn open_value(
        &self,
        pack: Pack,
        place: Place,
        key: &StorageKey,
    ) -> Result<Option<(File, Attr)>> {
        let Some((file, attr)) = self.open(pack, Part::Values)? else { return Ok(None) };
        let is_there = place.is_of(key.as_bytes(), &file).map_err(read_error)?;
        Ok(is_there.then(|| (file, attr_of_packed_value(attr, place))))
    }
}

/// Returns the attributes of the value at `place`: those of the `file` that it shares with other values, except that
/// `blocks` counts only this value and its key.
pub(super) fn attr_of_packed_value(file: Attr, place: Place) -> Attr {
    Attr { blocks: (place.value.end() - place.key_at).div_ceil(512), ..file }
}
