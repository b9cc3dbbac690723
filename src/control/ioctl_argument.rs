//! The parts that the arguments of the ioctls have in common. Numbers are in the byte order of the machine.

use crate::error::{Result, invalid};

/// The version of the ioctls' layout, which is the first `u32` of every argument.
pub(super) const VERSION: u32 = 1;

pub(super) fn require_exact_size<const N: usize>(bytes: &[u8]) -> Result<&[u8; N]> {
    bytes.try_into().map_err(|_| invalid("the ioctl's argument has the wrong size"))
}

pub(super) fn read_u32(bytes: &[u8], at: usize) -> u32 {
    u32::from_ne_bytes(std::array::from_fn(|n| bytes[at + n]))
}

pub(super) fn read_u64(bytes: &[u8], at: usize) -> u64 {
    u64::from_ne_bytes(std::array::from_fn(|n| bytes[at + n]))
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

/// Decodes the header of a batch of keys: u32 version, count, parameter, reserved. Returns the count and the parameter, or
/// `None` if the header is invalid.
pub(super) fn parse_header(bytes: &[u8], max_keys: usize) -> Option<(usize, u32)> {
    let [version, count, parameter, reserved] = [0, 4, 8, 12].map(|at| read_u32(bytes, at));
    (version == VERSION && count as usize <= max_keys && reserved == 0).then_some((count as usize, parameter))
}

/// Encodes what [`parse_header`] decodes.
pub(super) fn encode_header(count: usize, parameter: u32) -> impl Iterator<Item = u8> {
    [VERSION, count as u32, parameter, 0].into_iter().flat_map(u32::to_ne_bytes)
}
