//! The parts that the arguments of the ioctls have in common. Numbers are in the byte order of the machine.

use zerocopy::{FromBytes, Immutable, IntoBytes};

use crate::error::{Result, invalid};

/// The version of the ioctls' layout, which is the first `u32` of every argument.
pub(super) const VERSION: u32 = 1;

pub(super) fn read_argument<T: FromBytes>(bytes: &[u8]) -> Result<T> {
    let wrong_size = |_| invalid(format!("the ioctl's argument must be {} bytes long", size_of::<T>()));
    T::read_from_bytes(bytes).map_err(wrong_size)
}

/// The first `count` of the names in `bytes`, each of which is ended by a NUL.
pub(super) fn parse_names(bytes: &[u8], count: usize) -> Result<Vec<Box<[u8]>>> {
    let mut names = bytes.split_inclusive(|byte| *byte == 0);
    let next = |_| {
        let name = names.next().and_then(|name| name.strip_suffix(&[0]));
        name.map(Box::from).ok_or_else(|| invalid("a name has no terminating NUL"))
    };
    (0..count).map(next).collect()
}

/// The start of a batch of keys.
#[derive(FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub(super) struct Header {
    version: u32,
    count: u32,
    pub(super) parameter: u32,
    reserved: u32,
}

impl Header {
    pub(super) fn new(count: usize, parameter: u32) -> Header {
        Header { version: VERSION, count: count as u32, parameter, reserved: 0 }
    }

    /// The number of keys. `None` if the header is invalid.
    pub(super) fn count(&self, max_keys: usize) -> Option<usize> {
        let count = self.count as usize;
        (self.version == VERSION && count <= max_keys && self.reserved == 0).then_some(count)
    }
}
