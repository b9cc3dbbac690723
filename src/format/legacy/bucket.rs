//! Mooncake's buckets. `ID.bucket` has each value's storage key followed by its bytes, and the index `ID.meta` says where.
//!
//! The index is a protobuf message. Field 1 is the total length of keys and values, field 2 repeats for each storage key,
//! and field 3 for each key's place (1 the key's offset, 2 its length, 3 the value's length). Values lie in the order of
//! the index, with gaps where values were deleted. An index with any other field is refused.
//!
//! An entry whose key is all zeros is *erased*, and is no value. Mooncake writes no such key; fencefs does, in place, when the
//! disk has no room for a new index.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use super::fields::{FieldReader, ParseFailure, Span, pread_from_slice, split_io_error_from_malformed};
use super::malformed::Malformed;
use super::packed::{Packed, Place};
use super::wire;

const DATA_BYTES_FIELD: u32 = 1;
const KEY_PROTOBUF_FIELD_NUMBER: u32 = 2;
const VALUE_LOCATION_FIELD: u32 = 3;
const LOCATION_OFFSET_FIELD: u32 = 1;
const LOCATION_KEY_BYTES_FIELD: u32 = 2;
const LOCATION_VALUE_BYTES_FIELD: u32 = 3;
const READ_BUFFER_BYTES: usize = 8192;

#[derive(Debug, Default)]
pub(crate) struct ParsedBucketIndex {
    /// Each value, with the position of its key in the index file.
    pub(crate) entries: Vec<(Packed, Span)>,
    /// Whether the index also has entries whose keys fencefs has overwritten with zeros, to delete them on a full disk.
    pub(crate) has_erased: bool,
}

impl ParsedBucketIndex {
    fn into_values(self) -> Vec<Packed> {
        self.entries.into_iter().map(|(value, _)| value).collect()
    }
}

/// Reads the index of a bucket file of `bucket_bytes` bytes, and returns its values. It checks that each value lies within
/// the bucket and overlaps no other. It does not read the bucket to check that the keys are there.
pub fn read_index(index: &File, bucket_bytes: u64) -> io::Result<Result<Vec<Packed>, Malformed>> {
    Ok(read_index_with_key_positions(index, bucket_bytes)?.map(ParsedBucketIndex::into_values))
}

/// Like [`read_index`], but also returns the keys' positions in the index file, which erasing an entry needs.
pub(crate) fn read_index_with_key_positions(
    index: &File,
    bucket_bytes: u64,
) -> io::Result<Result<ParsedBucketIndex, Malformed>> {
    let index_bytes = index.metadata()?.len();
    split_io_error_from_malformed(parse_bucket_index(
        &|buf, at| index.read_at(buf, at),
        index_bytes,
        bucket_bytes,
    ))
}

/// Like [`read_index`], for an index that is in memory.
#[cfg(any(test, feature = "fuzzing"))]
pub fn read_index_bytes(index: &[u8], bucket_bytes: u64) -> Result<Vec<Packed>, Malformed> {
    let found =
        parse_bucket_index(&|buf, at| Ok(pread_from_slice(index, buf, at)), index.len() as u64, bucket_bytes);
    split_io_error_from_malformed(found).expect("memory does not fail").map(ParsedBucketIndex::into_values)
}

fn parse_bucket_index(
    read: super::fields::ReadAt<'_>,
    index_bytes: u64,
    bucket_bytes: u64,
) -> Result<ParsedBucketIndex, ParseFailure> {
    if index_bytes == 0 {
        return Err(Malformed::Empty.into());
    }
    let mut reader = FieldReader::<READ_BUFFER_BYTES>::new(read, Span { offset: 0, bytes: index_bytes });
    let mut keys = Vec::new();
    let mut places = Vec::new();
    while let Some(field) = reader.next()? {
        match field.number {
            KEY_PROTOBUF_FIELD_NUMBER => keys.push((
                reader.read(field.require_byte_span()?)?.into_boxed_slice(),
                field.require_byte_span()?,
            )),
            VALUE_LOCATION_FIELD => {
                places.push(parse_offset_and_lengths(&reader.read(field.require_byte_span()?)?)?)
            }
            DATA_BYTES_FIELD => {}
            _ => return Err(field.wire_type_error()),
        }
    }
    if keys.len() != places.len() {
        return Err(Malformed::Uneven { keys: keys.len(), places: places.len() }.into());
    }
    let mut index = ParsedBucketIndex::default();
    let mut free = 0;
    for ((key, key_span), [key_at, key_bytes, value_bytes]) in keys.into_iter().zip(places) {
        let offset =
            key_at.checked_add(key_bytes).filter(|_| key_at >= free && key_bytes == key.len() as u64);
        let end = offset.and_then(|at| at.checked_add(value_bytes)).filter(|end| *end <= bucket_bytes);
        let (Some(offset), Some(end)) = (offset, end) else {
            return Err(Malformed::Misplaced { at: key_at }.into());
        };
        free = end;
        if !key.is_empty() && key.iter().all(|byte| *byte == 0) {
            index.has_erased = true;
        } else {
            let place = Place { key_at, value: Span { offset, bytes: value_bytes } };
            index.entries.push((Packed { key, place }, key_span));
        }
    }
    Ok(index)
}

/// The number of the unknown protobuf field for which a bucket's index was refused, if that was the reason. Such a field
/// may change what the others mean, or mark a value as deleted.
pub(crate) fn unknown_protobuf_field_number(why: Malformed) -> Option<u32> {
    match why {
        // Only protobuf's valid wire types count. Any other type means damage, not a new field.
        Malformed::WireType { field, wire_type: 0 | 1 | 2 | 5, .. }
            if field > VALUE_LOCATION_FIELD.max(LOCATION_VALUE_BYTES_FIELD) =>
        {
            Some(field)
        }
        _ => None,
    }
}

/// Parses the place of one value into the key's offset, the key's length and the value's length.
fn parse_offset_and_lengths(message: &[u8]) -> Result<[u64; 3], ParseFailure> {
    let read = |buf: &mut [u8], at| Ok(pread_from_slice(message, buf, at));
    let mut reader = FieldReader::<32>::new(&read, Span { offset: 0, bytes: message.len() as u64 });
    let mut place = [0; 3];
    while let Some(field) = reader.next()? {
        match field.number {
            LOCATION_OFFSET_FIELD..=LOCATION_VALUE_BYTES_FIELD => {
                place[field.number as usize - 1] = field.require_varint()?
            }
            _ => return Err(field.wire_type_error()),
        }
    }
    Ok(place)
}

/// Encodes an index of these values, as Mooncake writes it.
pub fn write_index(values: &[Packed]) -> Vec<u8> {
    let mut out = Vec::new();
    let data_bytes = values.iter().map(|v| v.place.value.end() - v.place.key_at).sum();
    put_varint_field_unless_zero(&mut out, DATA_BYTES_FIELD, data_bytes);
    for value in values {
        wire::put_bytes(&mut out, KEY_PROTOBUF_FIELD_NUMBER, &value.key);
    }
    for Packed { key, place } in values {
        let mut message = Vec::new();
        put_varint_field_unless_zero(&mut message, LOCATION_OFFSET_FIELD, place.key_at);
        put_varint_field_unless_zero(&mut message, LOCATION_KEY_BYTES_FIELD, key.len() as u64);
        put_varint_field_unless_zero(&mut message, LOCATION_VALUE_BYTES_FIELD, place.value.bytes);
        wire::put_bytes(&mut out, VALUE_LOCATION_FIELD, &message);
    }
    out
}

/// Appends a varint field, unless its value is 0, which protobuf leaves out.
fn put_varint_field_unless_zero(out: &mut Vec<u8>, field: u32, value: u64) {
    if value > 0 {
        wire::put_tag_and_varint(out, field, wire::VARINT, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_that_claims_gigabytes_is_refused_unread() {
        let head = b"\x12\x80\x80\x80\x80\x10";
        let found = parse_bucket_index(
            &|buf, at| {
                buf.fill(0);
                pread_from_slice(head, buf, at);
                Ok(buf.len())
            },
            6 + (4 << 30),
            100,
        );
        let found = split_io_error_from_malformed(found).unwrap();
        assert_eq!(found.err(), Some(Malformed::KeyTooLong { bytes: 4 << 30 }));
    }
}
