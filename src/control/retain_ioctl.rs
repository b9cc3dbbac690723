//! The argument of the ioctl that protects a batch of keys from eviction until a deadline, or ends that protection.

use rustix::ioctl::{Opcode, opcode};
use zerocopy::{FromBytes, Immutable, IntoBytes};

use super::ioctl_argument::{Header, parse_names, read_argument};
use crate::error::{Result, invalid};

const MAX_KEYS: usize = 128;

/// `struct fencefs_retain`.
#[derive(FromBytes, IntoBytes, Immutable)]
#[repr(C)]
struct RetainArgument {
    header: Header,
    errors: [i32; MAX_KEYS],
    /// The keys follow each other, each ended by a NUL.
    keys: [u8; 15360],
}

pub(crate) const RETAIN_OPCODE: Opcode =
    opcode::read_write::<RetainArgument>(super::ioctl::IOCTL_TYPE_BYTE, 10);

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RetainBatch {
    /// How long the keys are to be protected from eviction. 0 ends their protection.
    pub(crate) seconds: u32,
    pub(crate) keys: Vec<Box<[u8]>>,
}

impl RetainBatch {
    pub(crate) fn parse(bytes: &[u8]) -> Result<RetainBatch> {
        let why = "the ioctl's argument must be of version 1, with at most 128 keys and `reserved` zero";
        let RetainArgument { header, keys, .. } = &read_argument(bytes)?;
        let count = header.count(MAX_KEYS).ok_or_else(|| invalid(why))?;
        Ok(RetainBatch { seconds: header.parameter, keys: parse_names(keys, count)? })
    }

    /// The start of the argument as the program gets it back, with 0 or an errno for each key. The rest stays as it is.
    pub(crate) fn encode_reply(&self, errors: impl Iterator<Item = i32>) -> Vec<u8> {
        let errors: Vec<i32> = errors.collect();
        [Header::new(self.keys.len(), self.seconds).as_bytes(), errors.as_bytes()].concat()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Kind;

    const KEYS_OFFSET: usize = 528;
    const ARGUMENT_BYTES: usize = 15888;

    fn argument(head: [u32; 4], keys: &[u8]) -> Vec<u8> {
        let mut bytes: Vec<_> = head.into_iter().flat_map(u32::to_ne_bytes).collect();
        bytes.resize(KEYS_OFFSET, 0);
        bytes.extend_from_slice(keys);
        bytes.resize(ARGUMENT_BYTES, 0);
        bytes
    }

    #[test]
    fn an_answer_changes_only_the_results() {
        let bytes = argument([1, 2, 60, 0], b"a\0b/c\0d\0");
        let batch = RetainBatch::parse(&bytes).unwrap();
        assert_eq!(batch, RetainBatch { seconds: 60, keys: vec![(*b"a").into(), (*b"b/c").into()] });
        assert_eq!(batch.encode_reply([0, 5].into_iter()), [&bytes[..20], &5i32.to_ne_bytes()].concat());
    }

    #[test]
    fn a_malformed_argument_is_refused() {
        for (why, bytes) in [
            ("version", argument([2, 1, 0, 0], b"a")),
            ("count", argument([1, 129, 0, 0], b"a")),
            ("reserved", argument([1, 1, 0, 1], b"a")),
            ("no end", argument([1, 1, 0, 0], &[b'a'; ARGUMENT_BYTES])),
            ("short", argument([1, 1, 0, 0], b"a")[1..].to_vec()),
        ] {
            assert_eq!(RetainBatch::parse(&bytes).unwrap_err().kind(), Kind::Invalid, "{why}");
        }
    }
}
