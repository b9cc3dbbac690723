//! A value in a file that holds many values. The value's key precedes it in that file.

use std::fs::File;
use std::io;

use super::fields::{Span, fill_buffer_from_file};

/// The position of a value and of its key in their file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Place {
    /// The offset of the key.
    pub key_at: u64,
    /// The range of the value's bytes.
    pub value: Span,
}

impl Place {
    /// Whether the file really has `storage_key` at this place. If not, the bytes here are not that key's value.
    pub fn is_of(self, storage_key: &[u8], file: &File) -> io::Result<bool> {
        let mut found = vec![0; storage_key.len()];
        Ok(fill_buffer_from_file(file, &mut found, self.key_at)? && found == storage_key)
    }
}

/// An entry in the index of a Mooncake file with many values: a key, and the position of its value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Packed {
    /// The storage key: any bytes, of any length.
    pub key: Box<[u8]>,
    /// Where the key and the value are in the file of values.
    pub place: Place,
}
