//! The argument of the ioctl that finds a batch of keys without counting hits or misses.

use rustix::ioctl::{Opcode, opcode};
use zerocopy::{FromBytes, Immutable, IntoBytes};

use super::ioctl_argument::{Header, parse_names, read_argument};
use crate::error::{Result, invalid};

const FLAG_COUNT_AS_USE: u32 = 1;
const MAX_KEYS: usize = 64;

/// `struct fencefs_find`.
#[derive(FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub(super) struct FindArgument {
    header: Header,
    pub(super) has_ttl: u64,
    errors: [i32; MAX_KEYS],
    /// The keys follow each other, each ended by a NUL.
    keys: [u8; 7168],
}

pub(crate) const FIND_KEYS_IOCTL: Opcode =
    opcode::read_write::<FindArgument>(super::ioctl::IOCTL_TYPE_BYTE, 4);

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct FindBatch {
    /// Whether each key that is found counts as used in the eviction order.
    pub(crate) is_use: bool,
    pub(crate) keys: Vec<Box<[u8]>>,
}

impl FindBatch {
    pub(crate) fn parse(bytes: &[u8]) -> Result<FindBatch> {
        FindBatch::of(&read_argument(bytes)?)
    }

    pub(super) fn of(argument: &FindArgument) -> Result<FindBatch> {
        let why = "the ioctl's argument must be of version 1, with at most 64 keys, `flags` 0 or 1, and `reserved` zero";
        let flags = argument.header.parameter;
        let count = argument.header.count(MAX_KEYS).filter(|_| flags & !FLAG_COUNT_AS_USE == 0);
        let keys = parse_names(&argument.keys, count.ok_or_else(|| invalid(why))?)?;
        Ok(FindBatch { is_use: flags == FLAG_COUNT_AS_USE, keys })
    }

    /// Encodes the start of the ioctl's argument as the program gets it back. The kernel leaves the rest as it is.
    /// `results` has, for each key, an errno or whether the key has a time to live.
    pub(crate) fn encode_reply(&self, results: &[std::result::Result<bool, i32>]) -> Vec<u8> {
        let head = Header::new(self.keys.len(), if self.is_use { FLAG_COUNT_AS_USE } else { 0 });
        let has_ttl: u64 = results.iter().rfold(0, |bits, result| bits << 1 | u64::from(*result == Ok(true)));
        let errors: Vec<i32> = results.iter().map(|result| result.err().unwrap_or(0)).collect();
        [head.as_bytes(), has_ttl.as_bytes(), errors.as_bytes()].concat()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Kind;

    const KEYS_OFFSET: usize = 280;
    const ARGUMENT_BYTES: usize = 7448;

    fn argument(head: [u32; 4], keys: &[u8]) -> Vec<u8> {
        let mut bytes: Vec<_> = head.into_iter().flat_map(u32::to_ne_bytes).collect();
        bytes.resize(KEYS_OFFSET, 0);
        bytes.extend_from_slice(keys);
        bytes.resize(ARGUMENT_BYTES, 0);
        bytes
    }

    #[test]
    fn an_answer_changes_only_the_results() {
        let bytes = argument([1, 2, 1, 0], b"a\0b/c\0d\0");
        let batch = FindBatch::parse(&bytes).unwrap();
        assert_eq!(batch, FindBatch { is_use: true, keys: vec![(*b"a").into(), (*b"b/c").into()] });
        let expected = [&bytes[..16], &2u64.to_ne_bytes(), &5i32.to_ne_bytes(), &[0; 4]].concat();
        assert_eq!(batch.encode_reply(&[Err(5), Ok(true)]), expected);
    }

    #[test]
    fn a_malformed_argument_is_refused() {
        for (why, bytes) in [
            ("version", argument([2, 1, 0, 0], b"a")),
            ("count", argument([1, 65, 0, 0], b"a")),
            ("flags", argument([1, 1, 2, 0], b"a")),
            ("reserved", argument([1, 1, 0, 1], b"a")),
            ("no end", argument([1, 1, 0, 0], &[b'a'; ARGUMENT_BYTES])),
            ("short", argument([1, 1, 0, 0], b"a")[1..].to_vec()),
        ] {
            assert_eq!(FindBatch::parse(&bytes).unwrap_err().kind(), Kind::Invalid, "{why}");
        }
    }
}
