//! Why a file of Mooncake is not what it should be.

use std::fmt;

use super::storage_key::MAX_STORAGE_KEY_BYTES;

/// Most fields of a record; Mooncake writes two. Without an end a large file of tiny fields would stall a scan.
pub(super) const MAX_FIELDS: usize = 1024;

/// Why a file is no record. Offsets are where in the file the field begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Malformed {
    /// The file has no bytes.
    Empty,
    /// No field holds a key, or the last that does is empty: whose it is cannot be told.
    NoKey,
    /// The key is longer than [`MAX_STORAGE_KEY_BYTES`].
    KeyTooLong {
        /// Its length.
        bytes: u64,
    },
    /// The file ends inside a field.
    Cut {
        /// The field's offset; its content's, when the file shrank while it was read.
        at: u64,
    },
    /// A number of more than ten bytes or 64 bits.
    Varint {
        /// The field's offset.
        at: u64,
    },
    /// A field number that protobuf does not have: 0 (as of zeros behind the record), or over 2^29 - 1.
    FieldNumber {
        /// The field's offset.
        at: u64,
    },
    /// Key or value of another type than bytes, or a group or an unknown type in any field. In a bucket's index also an unknown field.
    WireType {
        /// The field's offset.
        at: u64,
        /// Its number.
        field: u32,
        /// The type that it has.
        wire_type: u8,
    },
    /// More than `MAX_FIELDS` fields.
    TooManyFields,
    /// An index that names so many keys, and so many places for them.
    Uneven {
        /// Keys.
        keys: usize,
        /// Places.
        places: usize,
    },
    /// A value that an index places behind the end of the file, or in another one.
    Misplaced {
        /// Where it is said to be.
        at: u64,
    },
    /// Another key stands where a value's own should.
    OtherKey,
    /// The bytes are others than were written: their checksum differs.
    Checksum,
    /// An index of another version than the one that is read.
    Version {
        /// That version.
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
