//! The argument of the ioctl that finds a batch of keys without counting hits or misses.
//!
//! `struct fencefs_find` in the byte order of the machine: u32 version, count, flags, reserved; u64 has_ttl; i32 error[64];
//! char keys[7168]. The keys follow each other, each ended by a NUL.

use rustix::ioctl::{Opcode, opcode};

use super::ioctl_argument::{encode_header, parse_header, parse_names, require_exact_size};
use crate::error::{Result, invalid};

const FLAG_COUNT_AS_USE: u32 = 1;
const MAX_KEYS: usize = 64;
const ERRORS_OFFSET: usize = 24;
const KEYS_OFFSET: usize = ERRORS_OFFSET + 4 * MAX_KEYS;
pub(super) const ARGUMENT_BYTES: usize = KEYS_OFFSET + 7168;

pub(crate) const FIND_KEYS_IOCTL: Opcode =
    opcode::read_write::<[u8; ARGUMENT_BYTES]>(super::ioctl::IOCTL_TYPE_BYTE, 4);

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct FindBatch {
    /// Whether each key that is found counts as used in the eviction order.
    pub(crate) is_use: bool,
    pub(crate) keys: Vec<Box<[u8]>>,
}

impl FindBatch {
    pub(crate) fn parse(bytes: &[u8]) -> Result<FindBatch> {
        let why = "the ioctl's argument must be of version 1, with at most 64 keys, `flags` 0 or 1, and `reserved` zero";
        let parsed = parse_header(require_exact_size::<ARGUMENT_BYTES>(bytes)?, MAX_KEYS);
        let (count, flags) =
            parsed.filter(|(_, flags)| flags & !FLAG_COUNT_AS_USE == 0).ok_or_else(|| invalid(why))?;
        Ok(FindBatch { is_use: flags == FLAG_COUNT_AS_USE, keys: parse_names(&bytes[KEYS_OFFSET..], count)? })
    }

    /// Encodes the start of the ioctl's argument as the program gets it back. The kernel leaves the rest as it is.
    /// `results` has, for each key, an errno or whether the key has a time to live.
    pub(crate) fn encode_reply(&self, results: &[std::result::Result<bool, i32>]) -> Vec<u8> {
        let head = encode_header(self.keys.len(), if self.is_use { FLAG_COUNT_AS_USE } else { 0 });
        let has_ttl = results.iter().rfold(0, |bits, result| bits << 1 | u64::from(*result == Ok(true)));
        let errors = results.iter().flat_map(|result| result.err().unwrap_or(0).to_ne_bytes());
        head.chain(has_ttl.to_ne_bytes()).chain(errors).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Kind;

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
