//! The file `checkpoint`: the index as of a clean stop, so that the next start need not scan the records.
//!
//! Numbers are little-endian. The head has the magic, the store's ID, the XXH3-64 of the format file and of the applied
//! removals' generations, a random mark of the stop, the data directory's file handle, and the numbers of tenants (u32) and
//! of entries (u64). The tenants follow, then the entries (parents first, values coldest first), and last the XXH3-64 of
//! all preceding bytes.
//!
//! [`Reader`] accepts what the daemon writes and nothing else. The daemon writes and reads the
//! file in pieces, since a large store's whole checkpoint would add half to its memory.

use std::io::Read;
use std::ops::Range;

use uuid::Uuid;
use xxhash_rust::xxh3::Xxh3;

use super::cursor::Cursor;
use crate::error::{Error, Kind, Result};
use crate::key::{Epoch, RecordKind, Tenant};

const MAGIC: &[u8; 16] = b"FENCEFS-CHECK-4\n";
/// The magic of the previous version, which has no file handles.
const MAGIC_WITHOUT_FILE_HANDLES: &[u8; 16] = b"FENCEFS-CHECK-3\n";
const PINNED: u8 = 1;
const DIRECTORY_HAS_RECORD_FLAG: u8 = 2;
/// The value's checksum has not been verified since a crash. Releases up to 0.5.0 refuse this flag, and scan the records.
const CHECKSUM_UNVERIFIED_FLAG: u8 = 4;
/// The offset of the flags within an entry.
const ENTRY_FLAGS_OFFSET: usize = 5;
const CHECKSUM_BYTES: usize = 8;
/// An upper bound on the encoded size of an entry, of a tenant, and of the head.
const MAX_ENCODED_ITEM_BYTES: usize = 66 << 10;
const READ_CHUNK_BYTES: u64 = 256 << 10;

/// A special value of [`TenantPart::shards`], which means that a removal has hidden the tenant's keys. Such a tenant has no
/// entries in the checkpoint, and its counts of keys and bytes say how much the removal has yet to delete.
pub(crate) const SHARD_COUNT_MEANING_REMOVED: u32 = u32::MAX;

/// Identifies the store, and the state of that store, that a checkpoint belongs to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Head {
    /// The store's ID.
    pub storage_id: Uuid,
    /// XXH3-64 of the format file.
    pub superblock: u64,
    /// XXH3-64 of the store's removal markers, which are the generations of the removals that it had applied.
    pub applied: u64,
    /// A random number that the clean stop also wrote on the data directory. The checkpoint is valid only if the two agree.
    pub stop: u128,
}

/// A tenant's part of a checkpoint: its epoch and its totals.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TenantPart {
    /// The tenant's name.
    pub tenant: Tenant,
    /// The tenant's epoch.
    pub epoch: Epoch,
    /// The number of entries in the tenant's epoch directory, which are its upper shard directories.
    pub shards: u32,
    /// The number of the tenant's values and symlinks.
    pub keys: u64,
    /// The tenant's allocated bytes.
    pub bytes: u64,
}

/// Seconds since 1970 and nanoseconds.
pub type Moment = (i64, u32);

/// The fields that only a directory's entry has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DirectoryPart {
    /// Whether the directory has a record in the store. Otherwise it is only implied by the keys below it.
    pub recorded: bool,
    /// Permission bits.
    pub mode: u32,
    /// The owner's user ID.
    pub uid: u32,
    /// The group ID.
    pub gid: u32,
    /// The atime, the mtime and the ctime.
    pub times: [Moment; 3],
}

/// A directory, value or symlink.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CheckpointEntry<'a> {
    /// The number of the parent directory. Directories are numbered from 0: first each tenant's root, then each tenant's
    /// hidden directory for the keys that are no valid paths, and then the directories among the entries, in their order.
    pub parent: u32,
    /// The entry's name in its parent directory.
    pub name: &'a [u8],
    /// Whether the entry is a value, a symlink or a directory.
    pub kind: RecordKind,
    /// Whether the entry is protected from eviction.
    pub pinned: bool,
    /// Allocated blocks of 512 bytes.
    pub blocks: u64,
    /// The entry's offset in a readdir of its parent directory.
    pub cookie: u64,
    /// The eviction policy's summary of how a value was used. It is 0 for a directory.
    pub heat: u8,
    /// The file handle of a value's record, from name_to_handle_at(2). It is empty for a directory, and if it is unknown.
    pub handle: &'a [u8],
    /// A directory's mode, owner and times. It is `None` for a value or a symlink.
    pub directory: Option<DirectoryPart>,
}

/// Encodes the checkpoint's head and its tenants, which precede the entries. `data` is the data directory's file handle.
pub(crate) fn encode_head(head: &Head, data: &[u8], tenants: &[TenantPart], entries: u64) -> Vec<u8> {
    let mut bytes = MAGIC.to_vec();
    bytes.extend_from_slice(head.storage_id.as_bytes());
    bytes.extend_from_slice(&head.superblock.to_le_bytes());
    bytes.extend_from_slice(&head.applied.to_le_bytes());
    bytes.extend_from_slice(&head.stop.to_le_bytes());
    encode_file_handle(&mut bytes, data);
    bytes.extend_from_slice(&(tenants.len() as u32).to_le_bytes());
    bytes.extend_from_slice(&entries.to_le_bytes());
    for t in tenants {
        bytes.push(t.tenant.as_str().len() as u8);
        bytes.extend_from_slice(t.tenant.as_str().as_bytes());
        bytes.extend_from_slice(&t.epoch.0.to_le_bytes());
        bytes.extend_from_slice(&t.shards.to_le_bytes());
        bytes.extend_from_slice(&t.keys.to_le_bytes());
        bytes.extend_from_slice(&t.bytes.to_le_bytes());
    }
    bytes
}

pub(crate) fn encode_entry(out: &mut Vec<u8>, entry: &CheckpointEntry<'_>) {
    encode_entry_with_flags(out, entry, 0);
}

/// Encodes the entry of a value whose checksum has yet to be verified.
pub(crate) fn encode_unverified_entry(out: &mut Vec<u8>, entry: &CheckpointEntry<'_>) {
    encode_entry_with_flags(out, entry, CHECKSUM_UNVERIFIED_FLAG);
}

fn encode_entry_with_flags(out: &mut Vec<u8>, entry: &CheckpointEntry<'_>, flags: u8) {
    let recorded = entry.directory.is_some_and(|d| d.recorded);
    out.extend_from_slice(&entry.parent.to_le_bytes());
    out.push(entry.kind as u8);
    out.push((u8::from(entry.pinned) * PINNED) | (u8::from(recorded) * DIRECTORY_HAS_RECORD_FLAG) | flags);
    out.extend_from_slice(&(entry.name.len() as u16).to_le_bytes());
    out.extend_from_slice(&entry.blocks.to_le_bytes());
    out.extend_from_slice(&entry.cookie.to_le_bytes());
    if entry.directory.is_none() {
        out.push(entry.heat);
        encode_file_handle(out, entry.handle);
    }
    if let Some(d) = &entry.directory {
        for n in [d.mode, d.uid, d.gid] {
            out.extend_from_slice(&n.to_le_bytes());
        }
        for (sec, nsec) in d.times {
            out.extend_from_slice(&sec.to_le_bytes());
            out.extend_from_slice(&nsec.to_le_bytes());
        }
    }
    out.extend_from_slice(entry.name);
}

/// The checksum of a file that is written or read in pieces.
#[derive(Default)]
pub(crate) struct RunningChecksum(Xxh3);

impl RunningChecksum {
    /// Adds the next piece, and returns it.
    pub(crate) fn update_and_pass_through<'a>(&mut self, bytes: &'a [u8]) -> &'a [u8] {
        self.0.update(bytes);
        bytes
    }

    /// The checksum of all pieces so far, as the file's last bytes hold it.
    pub(crate) fn digest_bytes(&self) -> [u8; CHECKSUM_BYTES] {
        self.0.digest().to_le_bytes()
    }
}

fn encode_file_handle(out: &mut Vec<u8>, handle: &[u8]) {
    // A handle whose length does not fit in one byte is stored as unknown.
    let handle = if handle.len() > u8::MAX.into() { &[] } else { handle };
    out.push(handle.len() as u8);
    out.extend_from_slice(handle);
}

fn decode_file_handle<'a>(rest: &mut &'a [u8]) -> Result<&'a [u8]> {
    let [length] = take_array(rest)?;
    take(rest, length.into())
}

fn corrupt_error(what: &'static str) -> Error {
    Error::new(Kind::Corrupt, what)
}

fn take<'a>(rest: &mut &'a [u8], n: usize) -> Result<&'a [u8]> {
    rest.take_bytes(n).ok_or_else(|| corrupt_error("it is truncated"))
}

fn take_array<const N: usize>(rest: &mut &[u8]) -> Result<[u8; N]> {
    rest.take_array().ok_or_else(|| corrupt_error("it is truncated"))
}

fn decode_u32(rest: &mut &[u8]) -> Result<u32> {
    take_array(rest).map(u32::from_le_bytes)
}

fn decode_u64(rest: &mut &[u8]) -> Result<u64> {
    take_array(rest).map(u64::from_le_bytes)
}

fn decode_tenant(rest: &mut &[u8]) -> Result<TenantPart> {
    let [length] = take_array(rest)?;
    let tenant =
        Tenant::new(take(rest, length.into())?).map_err(|_| corrupt_error("it names no valid tenant"))?;
    let epoch = Epoch(decode_u64(rest)?);
    let shards = decode_u32(rest)?;
    Ok(TenantPart { tenant, epoch, shards, keys: decode_u64(rest)?, bytes: decode_u64(rest)? })
}

fn decode_directory(rest: &mut &[u8], recorded: bool) -> Result<DirectoryPart> {
    let [mode, uid, gid] = [decode_u32(rest)?, decode_u32(rest)?, decode_u32(rest)?];
    let mut times = [(0, 0); 3];
    for time in &mut times {
        *time = (take_array(rest).map(i64::from_le_bytes)?, decode_u32(rest)?);
        if time.1 >= 1_000_000_000 {
            return Err(corrupt_error("it has an invalid timestamp"));
        }
    }
    if mode & !0o7777 != 0 {
        return Err(corrupt_error("it has an invalid mode"));
    }
    Ok(DirectoryPart { recorded, mode, uid, gid, times })
}

/// The state for decoding entries: the numbers of the directories so far, against which each parent is checked.
#[derive(Debug, Clone)]
struct EntryDecoderState {
    /// Whether this version of the format has a file handle for each value.
    handles: bool,
    /// The numbers of each tenant's hidden directory for keys that are no valid paths. Names there are whole keys.
    pathless_dirs: Range<u32>,
    count: u32,
}

impl EntryDecoderState {
    fn new(tenants: &[TenantPart], handles: bool) -> EntryDecoderState {
        let n = tenants.len() as u32;
        EntryDecoderState { handles, pathless_dirs: n..n.saturating_mul(2), count: n.saturating_mul(2) }
    }
}

fn decode_entry<'a>(rest: &mut &'a [u8], directories: &mut EntryDecoderState) -> Result<CheckpointEntry<'a>> {
    let entry @ CheckpointEntry { parent, name, .. } = decode_entry_without_name_check(rest, directories)?;
    let is_whole_key = directories.pathless_dirs.contains(&parent) && entry.directory.is_none();
    // A search that does not stop early compiles to vector instructions.
    let has_separator = name.iter().fold(false, |found, byte| found | matches!(byte, 0 | b'/'));
    if (has_separator || matches!(name, b"" | b"." | b"..")) && !is_whole_key {
        return Err(corrupt_error("one of its entries has an invalid name"));
    }
    Ok(entry)
}

/// Decodes an entry, but does not check its name.
#[inline]
fn decode_entry_without_name_check<'a>(
    rest: &mut &'a [u8],
    directories: &mut EntryDecoderState,
) -> Result<CheckpointEntry<'a>> {
    let parent = decode_u32(rest)?;
    if parent >= directories.count {
        return Err(corrupt_error("one of its entries has no parent directory"));
    }
    let [kind, flags] = take_array(rest)?;
    let kind = RecordKind::from_number(kind)
        .ok_or_else(|| corrupt_error("one of its entries is of an unknown kind"))?;
    let is_dir = kind == RecordKind::Directory;
    let known_flags = PINNED | if is_dir { DIRECTORY_HAS_RECORD_FLAG } else { CHECKSUM_UNVERIFIED_FLAG };
    if flags & !known_flags != 0 {
        return Err(corrupt_error("one of its entries has unknown flags"));
    }
    let length = take_array(rest).map(u16::from_le_bytes)?;
    let blocks = decode_u64(rest)?;
    let cookie = decode_u64(rest)?;
    let (directory, heat, handle) = if is_dir {
        (Some(decode_directory(rest, flags & DIRECTORY_HAS_RECORD_FLAG != 0)?), 0, &[][..])
    } else {
        let [heat] = take_array(rest)?;
        (None, heat, if directories.handles { decode_file_handle(rest)? } else { &[] })
    };
    let name = take(rest, length.into())?;
    if blocks > u64::MAX / 512 / (1 << 20) {
        return Err(corrupt_error("one of its entries has an impossible size"));
    }
    if is_dir {
        let count = directories.count.checked_add(1);
        directories.count = count.ok_or_else(|| corrupt_error("it has too many directories"))?;
    }
    let pinned = flags & PINNED != 0;
    Ok(CheckpointEntry { parent, name, kind, pinned, blocks, cookie, heat, handle, directory })
}

/// What precedes a checkpoint's entries.
#[derive(Debug)]
pub(crate) struct CheckpointPreface {
    pub(crate) head: Head,
    /// The handle of the data directory.
    pub(crate) data: Vec<u8>,
    pub(crate) tenants: Vec<TenantPart>,
    pub(crate) entries: u64,
    handles: bool,
}

/// Decodes what precedes the tenants. Also returns the handle of the data directory, and the number of tenants.
fn decode_preface<'a>(rest: &mut &'a [u8]) -> Result<(CheckpointPreface, &'a [u8], u32)> {
    let handles = match take(rest, MAGIC.len())? {
        magic if magic == MAGIC => true,
        magic if magic == MAGIC_WITHOUT_FILE_HANDLES => false,
        _ => return Err(corrupt_error("it is of an unknown version")),
    };
    let head = Head {
        storage_id: Uuid::from_bytes(take_array(rest)?),
        superblock: decode_u64(rest)?,
        applied: decode_u64(rest)?,
        stop: u128::from_le_bytes(take_array(rest)?),
    };
    let data = if handles { decode_file_handle(rest)? } else { &[] };
    let tenants = decode_u32(rest)?;
    let entries = decode_u64(rest)?;
    Ok((
        CheckpointPreface { head, data: data.to_vec(), tenants: Vec::new(), entries, handles },
        data,
        tenants,
    ))
}

/// A sliding window over the file, which holds the part that is being decoded.
struct FileWindow<R> {
    file: R,
    has_ended: bool,
    bytes: Vec<u8>,
    /// How many of `bytes` are decoded.
    at: usize,
    /// The checksum of all that precedes `bytes` in the file.
    sum: RunningChecksum,
}

impl<R: Read> FileWindow<R> {
    /// Decodes the next item. Returns it and its bytes.
    #[inline]
    fn decode_next_item<T>(&mut self, decode: impl FnOnce(&mut &[u8]) -> Result<T>) -> Result<(T, &[u8])> {
        if self.bytes.len() - self.at < MAX_ENCODED_ITEM_BYTES && !self.has_ended {
            self.slide()?;
        }
        let unread = &self.bytes[self.at..];
        let mut rest = unread;
        let item = decode(&mut rest)?;
        let length = unread.len() - rest.len();
        self.at += length;
        Ok((item, &unread[..length]))
    }

    /// Drops the decoded bytes from the window, and reads the next part of the file.
    fn slide(&mut self) -> Result<()> {
        self.sum.update_and_pass_through(&self.bytes[..self.at]);
        self.bytes.drain(..std::mem::take(&mut self.at));
        let read = self.file.by_ref().take(READ_CHUNK_BYTES).read_to_end(&mut self.bytes);
        self.has_ended = (read.map_err(|e| Error::os("cannot read it", e))? as u64) < READ_CHUNK_BYTES;
        Ok(())
    }
}

/// Reads a checkpoint in pieces. Nothing of it may be trusted before [`Reader::verify_trailing_checksum`] has succeeded.
pub(crate) struct Reader<R> {
    pub(crate) preface: CheckpointPreface,
    window: FileWindow<R>,
    directories: EntryDecoderState,
    entries_left: u64,
}

/// Consecutive entries of a checkpoint that are still encoded, so that another thread can decode them.
pub(crate) struct EncodedEntryBatch {
    bytes: Vec<u8>,
    entries: usize,
    directories: EntryDecoderState,
}

impl<R: Read> Reader<R> {
    /// Reads up to the first entry.
    pub(crate) fn new(file: R) -> Result<Reader<R>> {
        let mut window =
            FileWindow { file, has_ended: false, bytes: Vec::new(), at: 0, sum: RunningChecksum::default() };
        let (mut preface, tenants) = window
            .decode_next_item(|rest| decode_preface(rest).map(|(preface, _, tenants)| (preface, tenants)))?
            .0;
        for _ in 0..tenants {
            preface.tenants.push(window.decode_next_item(decode_tenant)?.0);
        }
        let directories = EntryDecoderState::new(&preface.tenants, preface.handles);
        Ok(Reader { entries_left: preface.entries, preface, window, directories })
    }

    /// Reads up to `most` entries, and calls `see` with each one's parent and whether it is a directory. Returns `None` after
    /// the last entry.
    pub(crate) fn read_entry_batch(
        &mut self,
        most: usize,
        mut see: impl FnMut(u32, bool) -> Result<()>,
    ) -> Result<Option<EncodedEntryBatch>> {
        let entries = self.entries_left.min(most as u64) as usize;
        let mut piece =
            EncodedEntryBatch { bytes: Vec::new(), entries, directories: self.directories.clone() };
        for _ in 0..entries {
            let skim = |rest: &mut &[u8]| {
                decode_entry_without_name_check(rest, &mut self.directories)
                    .map(|entry| (entry.parent, entry.directory.is_some()))
            };
            let ((parent, is_dir), bytes) = self.window.decode_next_item(skim)?;
            piece.bytes.extend_from_slice(bytes);
            see(parent, is_dir)?;
        }
        self.entries_left -= entries as u64;
        Ok((entries > 0).then_some(piece))
    }

    /// Checks that the right checksum follows the last entry, and nothing else.
    pub(crate) fn verify_trailing_checksum(mut self) -> Result<()> {
        self.window.slide()?;
        if self.window.bytes == self.window.sum.digest_bytes() {
            Ok(())
        } else {
            Err(corrupt_error("its checksum is wrong"))
        }
    }
}

impl EncodedEntryBatch {
    /// Decodes the entries in order. Each comes with whether its value's checksum has yet to be verified after a crash.
    pub(crate) fn entries(&self) -> impl Iterator<Item = Result<(CheckpointEntry<'_>, bool)>> {
        let mut rest = &*self.bytes;
        let mut directories = self.directories.clone();
        (0..self.entries).map(move |_| {
            let is_unverified =
                rest.get(ENTRY_FLAGS_OFFSET).is_some_and(|flags| flags & CHECKSUM_UNVERIFIED_FLAG != 0);
            Ok((decode_entry(&mut rest, &mut directories)?, is_unverified))
        })
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use xxhash_rust::xxh3::xxh3_64;

    use super::*;
    use crate::error::assert_refused;

    const WITH_UNVERIFIED: &[u8] = include_bytes!("../../mount-tests/fixtures/checkpoint-4-unverified");

    fn sample() -> (Head, Vec<TenantPart>, Vec<CheckpointEntry<'static>>) {
        let head = Head { storage_id: Uuid::new_v4(), superblock: 1, applied: 2, stop: 3 };
        let part = |name: &[u8], keys| TenantPart {
            tenant: Tenant::new(name).unwrap(),
            epoch: Epoch(keys),
            shards: 7,
            keys,
            bytes: keys * 512,
        };
        let times = [(-5, 999_999_999), (0, 0), (1 << 40, 1)];
        let dir = DirectoryPart { recorded: true, mode: 0o4755, uid: 1, gid: 2, times };
        let value = CheckpointEntry {
            parent: 2,
            name: b"v\xff",
            kind: RecordKind::File,
            pinned: true,
            blocks: 8,
            cookie: 1 << 33,
            heat: 0x23,
            handle: &[1, 2, 3],
            directory: None,
        };
        let entries = vec![
            CheckpointEntry {
                parent: 1,
                name: b"d",
                kind: RecordKind::Directory,
                heat: 0,
                handle: &[],
                directory: Some(dir),
                ..value
            },
            value,
            CheckpointEntry { parent: 0, name: b"l", kind: RecordKind::Symlink, pinned: false, ..value },
        ];
        (head, vec![part(b"default", 1), part(b"other", 1)], entries)
    }

    fn sealed(head: &Head, tenants: &[TenantPart], entries: &[CheckpointEntry<'_>]) -> Vec<u8> {
        encode_whole(head, &[1, 9], tenants, entries)
    }

    pub(crate) fn encode_whole(
        head: &Head,
        data: &[u8],
        tenants: &[TenantPart],
        entries: &[CheckpointEntry<'_>],
    ) -> Vec<u8> {
        let mut bytes = encode_head(head, data, tenants, entries.len() as u64);
        entries.iter().for_each(|entry| encode_entry(&mut bytes, entry));
        resealed(bytes)
    }

    fn resealed(mut body: Vec<u8>) -> Vec<u8> {
        body.extend(xxh3_64(&body).to_le_bytes());
        body
    }

    pub(crate) struct Whole {
        pub(crate) head: Head,
        pub(crate) data: Vec<u8>,
        pub(crate) tenants: Vec<TenantPart>,
        pieces: Vec<EncodedEntryBatch>,
    }

    impl Whole {
        pub(crate) fn entries(&self) -> Result<Vec<CheckpointEntry<'_>>> {
            self.pieces
                .iter()
                .flat_map(EncodedEntryBatch::entries)
                .map(|it| it.map(|(entry, _)| entry))
                .collect()
        }
    }

    pub(crate) fn read_whole(bytes: &[u8]) -> Result<Whole> {
        let mut reader = Reader::new(bytes)?;
        let CheckpointPreface { head, data, tenants, .. } = &reader.preface;
        let mut whole =
            Whole { head: head.clone(), data: data.clone(), tenants: tenants.clone(), pieces: Vec::new() };
        while let Some(piece) = reader.read_entry_batch(2, |_, _| Ok(()))? {
            whole.pieces.push(piece);
        }
        reader.verify_trailing_checksum()?;
        Ok(whole)
    }

    /// The number of entries, if the file is accepted.
    fn read_in_pieces(bytes: &[u8]) -> Result<usize> {
        Ok(read_whole(bytes)?.entries()?.len())
    }

    #[test]
    fn entries_of_any_length_are_read_across_the_reads_of_the_file() {
        let (head, tenants, entries) = sample();
        let name = [b'n'; u16::MAX as usize];
        let long =
            (1..name.len()).rev().step_by(1999).map(|n| CheckpointEntry { name: &name[..=n], ..entries[1] });
        let bytes = sealed(&head, &tenants, &long.collect::<Vec<_>>());
        assert!(bytes.len() as u64 > 3 * READ_CHUNK_BYTES);
        assert_eq!(read_in_pieces(&bytes).unwrap(), 33);
        assert_refused(read_in_pieces(&[&bytes[..], &[0]].concat()), "checksum is wrong");
    }

    #[test]
    fn round_trip() {
        let (head, tenants, entries) = sample();
        let bytes = sealed(&head, &tenants, &entries);
        let read = read_whole(&bytes).unwrap();
        let found = read.entries().unwrap();
        assert_eq!((&read.head, &*read.data, &read.tenants, found), (&head, &[1, 9][..], &tenants, entries));
    }

    #[test]
    fn what_each_version_has_written_is_read() {
        let written: [(&[u8], bool); 3] = [
            (include_bytes!("../../mount-tests/fixtures/checkpoint-3"), false),
            (include_bytes!("../../mount-tests/fixtures/checkpoint-4"), true),
            // This checkpoint's value was found by a scan, which learns no file handles.
            (WITH_UNVERIFIED, false),
        ];
        for (bytes, has_handles) in written {
            let read = read_whole(bytes).unwrap();
            let found = read.entries().unwrap();
            let mut names: Vec<_> = found.iter().map(|entry| (entry.name, entry.kind)).collect();
            names.sort_unstable_by_key(|(name, _)| *name);
            let made = [
                (&b"d"[..], RecordKind::Directory),
                (&b"key"[..], RecordKind::File),
                (&b"link"[..], RecordKind::Symlink),
            ];
            assert_eq!((names, read_in_pieces(bytes).unwrap()), (made.to_vec(), 3));
            let values = || found.iter().filter(|entry| entry.kind == RecordKind::File);
            assert!(values().all(|entry| entry.handle.is_empty() != has_handles));
        }
    }

    #[test]
    fn an_unverified_value_keeps_its_flag() {
        let piece =
            Reader::new(WITH_UNVERIFIED).unwrap().read_entry_batch(3, |_, _| Ok(())).unwrap().unwrap();
        let unverified = piece.entries().flatten().filter(|(_, is_unverified)| *is_unverified);
        assert!(unverified.map(|(entry, _)| entry.name).eq([b"key"]));
    }

    #[test]
    fn one_without_handles_is_read() {
        let (head, tenants, mut entries) = sample();
        entries.iter_mut().for_each(|entry| entry.handle = &[]);
        let bytes = sealed(&head, &tenants, &entries);
        // Build the old format: cut out the data directory's file handle, and the length byte of each value's handle.
        let mut old =
            [&MAGIC_WITHOUT_FILE_HANDLES[..], &bytes[16..64], &bytes[67..bytes.len() - CHECKSUM_BYTES]]
                .concat();
        for name in [&b"v\xff"[..], b"l"] {
            let at = old.windows(name.len() + 2).rposition(|w| w[0] == 0x23 && &w[2..] == name).unwrap();
            old.remove(at + 1);
        }
        old.extend_from_slice(&xxh3_64(&old).to_le_bytes());
        let read = read_whole(&old).unwrap();
        assert_eq!((&*read.data, read.entries().unwrap()), (&[][..], entries));
    }

    #[test]
    fn every_cut_and_every_flipped_bit_is_refused() {
        let (head, tenants, entries) = sample();
        let bytes = sealed(&head, &tenants, &entries);
        for n in 0..bytes.len() {
            assert_eq!(read_in_pieces(&bytes[..n]).unwrap_err().kind(), Kind::Corrupt, "cut to {n}");
        }
        for bit in 0..bytes.len() * 8 {
            let mut other = bytes.clone();
            other[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(read_in_pieces(&other).unwrap_err().kind(), Kind::Corrupt, "bit {bit}");
        }
    }

    /// A malformed file with a correct checksum must cause no panic, and must be refused unless it is still valid.
    #[test]
    fn what_a_checksum_does_not_tell_is_checked() {
        let (head, tenants, entries) = sample();
        let bytes = sealed(&head, &tenants, &entries);
        let body = &bytes[..bytes.len() - CHECKSUM_BYTES];
        for n in 0..body.len() {
            assert_eq!(
                read_in_pieces(&resealed(body[..n].to_vec())).unwrap_err().kind(),
                Kind::Corrupt,
                "cut to {n}"
            );
        }
        for extra in 1..80 {
            assert_refused(read_in_pieces(&resealed([body, &vec![0; extra]].concat())), "checksum is wrong");
        }
        for at in 0..body.len() {
            for value in [0, 1, 0x2f, 0x7f, 0xff] {
                let mut other = body.to_vec();
                other[at] = value;
                let other = resealed(other);
                assert_eq!(
                    read_in_pieces(&other).map_err(|e| e.kind()).err().unwrap_or(Kind::Corrupt),
                    Kind::Corrupt
                );
            }
        }
        let bad_parent = CheckpointEntry { parent: 2 * tenants.len() as u32, ..entries[0] };
        assert_refused(read_in_pieces(&sealed(&head, &tenants, &[bad_parent])), "no parent directory");
        for name in [&b""[..], b".", b"..", b"a/b", b"a\0"] {
            let misnamed = CheckpointEntry { name, ..entries[2] };
            assert_refused(read_in_pieces(&sealed(&head, &tenants, &[misnamed])), "invalid name");
            let parent = tenants.len() as u32;
            let value =
                CheckpointEntry { name, parent, kind: RecordKind::File, directory: None, ..entries[2] };
            assert!(read_in_pieces(&sealed(&head, &tenants, &[value])).is_ok(), "the whole key {name:?}");
        }
    }
}
