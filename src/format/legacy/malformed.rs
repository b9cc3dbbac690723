//! The ways in which a file of Mooncake can be malformed.

use std::fmt;

use super::storage_key::MAX_STORAGE_KEY_BYTES;

/// The most fields that a record may have; Mooncake writes two. Without a limit, a file of tiny fields would stall a scan.
pub(super) const MAX_FIELDS: usize = 1024;

/// Why a record or an index is invalid. An offset is the position in the file at which the faulty field begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Malformed {
    /// The file has no bytes.
    Empty,
    /// The record has no key field, or its last key field is empty. So its tenant and key are unknown.
    NoKey,
    /// The key is longer than [`MAX_STORAGE_KEY_BYTES`].
    KeyTooLong {
        /// The key's length.
        bytes: u64,
    },
    /// The file ends inside a field.
    Cut {
        /// The field's offset, or the offset of its content if the file shrank while it was read.
        at: u64,
    },
    /// A varint has more than ten bytes, or does not fit in 64 bits.
    Varint {
        /// The field's offset.
        at: u64,
    },
    /// A field number is invalid in protobuf: 0 (as when zeros follow the record), or above 2^29 - 1.
    FieldNumber {
        /// The field's offset.
        at: u64,
    },
    /// A field has an unexpected wire type (key and value must be bytes), or a bucket's index has an unknown field.
    WireType {
        /// The field's offset.
        at: u64,
        /// The field's number.
        field: u32,
        /// The field's wire type.
        wire_type: u8,
    },
    /// More than `MAX_FIELDS` fields.
    TooManyFields,
    /// A bucket's index lists different numbers of keys and of value positions.
    Uneven {
        /// The number of keys.
        keys: usize,
        /// The number of value positions.
        places: usize,
    },
    /// An index places a value beyond the end of the file, or inside another value.
    Misplaced {
        /// The offset that the index gives.
        at: u64,
    },
    /// The file has a different key at the place that the index gives for a value.
    OtherKey,
    /// The value does not match its checksum.
    Checksum,
    /// The index has a version that fencefs does not support.
    Version {
        /// The index's version.
        found: u64,
    },
}

impl fmt::Display for Malformed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Malformed::Empty => f.write_str("the file is empty"),
            Malformed::NoKey => f.write_str("it holds no key"),
            Malformed::KeyTooLong { bytes } => {
                write!(f, "its key of {bytes} bytes is longer than {MAX_STORAGE_KEY_BYTES}")
            }
            Malformed::Cut { at } => write!(f, "it ends inside the field at byte {at}"),
            Malformed::Varint { at } => write!(f, "the field at byte {at} has a number that is too long"),
            Malformed::FieldNumber { at } => write!(f, "the field number at byte {at} is invalid"),
            Malformed::WireType { at, field, wire_type } => {
                write!(f, "field {field} at byte {at} has the unexpected wire type {wire_type}")
            }
            Malformed::TooManyFields => write!(f, "it has more than {MAX_FIELDS} fields"),
            Malformed::Uneven { keys, places } => {
                write!(f, "it lists {keys} keys but {places} locations")
            }
            Malformed::Misplaced { at } => {
                write!(f, "it places a value at byte {at}, past the end of the file or inside another value")
            }
            Malformed::OtherKey => f.write_str("another key is stored at its location"),
            Malformed::Checksum => f.write_str("its content does not match its checksum"),
            Malformed::Version { found } => write!(f, "it is of version {found}"),
        }
    }
}
