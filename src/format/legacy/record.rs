//! Finding the key and the value in a record's file.
//!
//! A record is a protobuf message: field 1 the storage key, field 2 the value, both bytes. The value is found, never
//! read: it is served where it stands. A file may claim anything: no claim is believed beyond the file's end, nothing
//! is allocated for one, and the number of fields looked at is bounded.

use std::fs;
use std::io;
use std::os::unix::fs::FileExt;

use super::fields::{FieldReader, ReadAt, Span, Stop, read_memory, settle};
use super::malformed::{MAX_FIELDS, Malformed};
use super::storage_key::{MAX_STORAGE_KEY_BYTES, StorageKey};

/// Number of the field that holds the storage key.
pub(super) const KEY_FIELD: u32 = 1;
/// Number of the field that holds the value.
pub(super) const VALUE_FIELD: u32 = 2;
/// Bytes read at once: the key and the value's head of all but unusual records.
const WINDOW_BYTES: usize = 512;

/// What a record's file holds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    /// The key inside: the one word on whose record this is.
    pub storage_key: StorageKey,
    /// Where the value is; 0 bytes at the end of the file when it is empty and has no field.
    pub value: Span,
}

/// Finds key and value in a file, with reads at positions: the file's own offset stays. One read for what Mooncake
/// writes, unless the key is long. The outer error is a failing read, which says nothing of the record.
pub fn locate(file: &fs::File) -> io::Result<Result<Record, Malformed>> {
    let file_bytes = file.metadata()?.len();
    settle(read_record(&|buf, at| file.read_at(buf, at), file_bytes))
}

/// The same of bytes in memory.
pub fn locate_bytes(bytes: &[u8]) -> Result<Record, Malformed> {
    let found = read_record(&|buf, at| Ok(read_memory(bytes, buf, at)), bytes.len() as u64);
    settle(found).expect("memory does not fail")
}

fn read_record(read: ReadAt<'_>, file_bytes: u64) -> Result<Record, Stop> {
    if file_bytes == 0 {
        return Err(Malformed::Empty.into());
    }
    let mut reader = FieldReader::<WINDOW_BYTES>::new(read, Span { offset: 0, bytes: file_bytes });
    let mut key = None;
    let mut value = Span { offset: file_bytes, bytes: 0 };
    let mut fields = 0;
    while let Some(field) = reader.next()? {
        fields += 1;
        if fields > MAX_FIELDS {
            return Err(Malformed::TooManyFields.into());
        }
        match field.number {
            KEY_FIELD => key = Some(field.bytes()?),
            VALUE_FIELD => value = field.bytes()?,
            _ => {}
        }
    }
    let key = key.filter(|key| key.bytes > 0).ok_or(Malformed::NoKey)?;
    let too_long = Malformed::KeyTooLong { bytes: key.bytes };
    if key.bytes > MAX_STORAGE_KEY_BYTES as u64 {
        return Err(too_long.into());
    }
    Ok(Record { storage_key: StorageKey::new(reader.read(key)?).ok_or(too_long)?, value })
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// Walks a file that says it has `file_bytes` and holds `bytes`; also how often it was read.
    fn walk(bytes: &[u8], file_bytes: u64) -> (Result<Record, Malformed>, u32) {
        let reads = Cell::new(0);
        let read = |buf: &mut [u8], at: u64| {
            reads.set(reads.get() + 1);
            let rest = bytes.get(at as usize..).unwrap_or(&[]);
            let n = rest.len().min(buf.len());
            buf[..n].copy_from_slice(&rest[..n]);
            Ok(n)
        };
        let found = settle(read_record(&read, file_bytes)).unwrap();
        (found, reads.get())
    }

    #[test]
    fn what_mooncake_writes_costs_one_read_whatever_the_value() {
        for value_bytes in [0_u64, 1, 4096, 1 << 40] {
            let key = StorageKey::new(vec![b'k'; 255]).unwrap();
            let head = crate::format::legacy::head(&key, value_bytes);
            let file_bytes = head.len() as u64 + value_bytes;
            let value = Span { offset: head.len() as u64, bytes: value_bytes };
            assert_eq!(walk(&head, file_bytes), (Ok(Record { storage_key: key, value }), 1));
        }
    }

    #[test]
    fn a_file_that_shrinks_meanwhile_is_cut() {
        assert_eq!(walk(b"", 20), (Err(Malformed::Cut { at: 0 }), 1));
        assert_eq!(walk(b"\x0a\x01k", 20).0, Err(Malformed::Cut { at: 3 }));
        assert_eq!(walk(b"\x0a\xbc\x05k", 703).0, Err(Malformed::Cut { at: 3 }));
    }

    #[test]
    fn a_failing_read_is_no_verdict_and_an_interrupted_one_is_tried_again() {
        let calls = Cell::new(0);
        let read = |buf: &mut [u8], _| {
            calls.set(calls.get() + 1);
            if calls.get() == 1 {
                return Err(io::ErrorKind::Interrupted.into());
            }
            buf[..3].copy_from_slice(b"\x0a\x01k");
            Ok(3)
        };
        assert!(read_record(&read, 3).is_ok());
        let read = |_: &mut [u8], _| Err(io::Error::from_raw_os_error(libc::EIO));
        let error = settle(read_record(&read, 3)).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::EIO));
    }
}
