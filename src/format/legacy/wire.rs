//! The protobuf wire format, as much of it as a record needs: varints, tags, wire types.

pub(super) const MAX_VARINT_BYTES: usize = 10;
/// Wire type: a varint.
pub(super) const VARINT: u8 = 0;
/// The protobuf wire type of a field with a fixed size of eight bytes.
pub(super) const FIXED64: u8 = 1;
/// Wire type: a length, then as many bytes.
pub(super) const LENGTH_DELIMITED: u8 = 2;
/// Wire type: four bytes.
pub(super) const FIXED32: u8 = 5;

/// Appends the tag of a field whose number is below 16, and the varint that follows it: its value, or its length.
pub(super) fn put_tag_and_varint(out: &mut Vec<u8>, field: u32, wire_type: u8, varint: u64) {
    out.push(((field << 3) as u8) | wire_type);
    put_varint(out, varint);
}

pub(super) fn put_bytes(out: &mut Vec<u8>, field: u32, bytes: &[u8]) {
    put_tag_and_varint(out, field, LENGTH_DELIMITED, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// Appends the shortest varint of `value`.
pub(super) fn put_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push((value & 0x7f) as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}
