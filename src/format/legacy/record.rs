//! Finds the key and the value in the file of a Mooncake record.
//!
//! A record is a protobuf message: field 1 is the storage key, and field 2 the value, both as bytes. The value is only
//! located, because it is served in place. The file is untrusted: a length beyond its end is refused, memory is allocated
//! only for a key of bounded length, and the number of fields is bounded too.

use std::fs;
use std::io;
use std::os::unix::fs::FileExt;

use super::fields::{FieldReader, ParseFailure, ReadAt, Span, split_io_error_from_malformed};
use super::malformed::{MAX_FIELDS, Malformed};
use super::storage_key::{MAX_STORAGE_KEY_BYTES, StorageKey};

/// Number of the field that holds the storage key.
pub(super) const KEY_FIELD: u32 = 1;
/// Number of the field that holds the value.
pub(super) const VALUE_FIELD: u32 = 2;
/// How many bytes are read at once. That covers the key and the value's tag and length in all but unusual records.
const READ_BUFFER_BYTES: usize = 512;

/// The key of a record, and the position of its value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    /// The key inside the file. It alone, and not the file's path, says whose record this is.
    pub storage_key: StorageKey,
    /// The value's byte range in the file. If the protobuf value field is absent, an empty range at the file's end.
    pub value: Span,
}

/// Finds the key and the value in a file, without moving the file's offset. Mooncake's records need one read, unless the
/// key is long. The outer error is a failed read, which does not mean that the record is invalid.
pub fn locate(file: &fs::File) -> io::Result<Result<Record, Malformed>> {
    let file_bytes = file.metadata()?.len();
    split_io_error_from_malformed(read_record(&|buf, at| file.read_at(buf, at), file_bytes))
}

/// Like [`locate`], for a record that is in memory.
#[cfg(any(test, feature = "fuzzing"))]
pub fn locate_bytes(bytes: &[u8]) -> Result<Record, Malformed> {
    let found =
        read_record(&|buf, at| Ok(super::fields::pread_from_slice(bytes, buf, at)), bytes.len() as u64);
    split_io_error_from_malformed(found).expect("memory does not fail")
}

fn read_record(read: ReadAt<'_>, file_bytes: u64) -> Result<Record, ParseFailure> {
    if file_bytes == 0 {
        return Err(Malformed::Empty.into());
    }
    let mut reader = FieldReader::<READ_BUFFER_BYTES>::new(read, Span { offset: 0, bytes: file_bytes });
    let mut key = None;
    let mut value = Span { offset: file_bytes, bytes: 0 };
    let mut fields = 0;
    while let Some(field) = reader.next()? {
        fields += 1;
        if fields > MAX_FIELDS {
            return Err(Malformed::TooManyFields.into());
        }
        match field.number {
            KEY_FIELD => key = Some(field.require_byte_span()?),
            VALUE_FIELD => value = field.require_byte_span()?,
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

    /// Parses a file that contains `bytes` but claims the length `file_bytes`. Also returns the number of reads.
    fn walk(bytes: &[u8], file_bytes: u64) -> (Result<Record, Malformed>, u32) {
        let reads = Cell::new(0);
        let read = |buf: &mut [u8], at: u64| {
            reads.set(reads.get() + 1);
            let rest = bytes.get(at as usize..).unwrap_or(&[]);
            let n = rest.len().min(buf.len());
            buf[..n].copy_from_slice(&rest[..n]);
            Ok(n)
        };
        let found = split_io_error_from_malformed(read_record(&read, file_bytes)).unwrap();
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
        let error = split_io_error_from_malformed(read_record(&read, 3)).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::EIO));
    }
}
