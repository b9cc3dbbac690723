//! The argument of the ioctl that links a batch of files from O_TMPFILE.
//!
//! `struct fencefs_link` in the byte order of the machine: u32 version, count; u64 epoch, reserved; i32 error[64]; u64 inode[64];
//! char names[7168]. The names follow each other, each ended by a NUL.

use rustix::ioctl::{Opcode, opcode};

use super::ioctl_argument::{VERSION, parse_names, read_u32, read_u64, require_exact_size};
use crate::error::{Result, invalid};
use crate::key::Epoch;

const MAX_LINKS: usize = 64;
const ERRORS_OFFSET: usize = 24;
const INODES_OFFSET: usize = ERRORS_OFFSET + 4 * MAX_LINKS;
const NAMES_OFFSET: usize = INODES_OFFSET + 8 * MAX_LINKS;
/// Room for the longest name, in an argument below 8 KiB, the limit of some architectures.
const ARGUMENT_BYTES: usize = NAMES_OFFSET + 7168;

pub(crate) const LINK: Opcode = opcode::read_write::<[u8; ARGUMENT_BYTES]>(super::ioctl::IOCTL_TYPE_BYTE, 3);

/// One file of a batch, and the name that it is to get.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct TmpfileLink {
    pub(crate) inode: u64,
    pub(crate) name: Box<[u8]>,
}

/// The files to link, and the tenant's epoch that the program expects.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct LinkBatch {
    pub(crate) epoch: Epoch,
    pub(crate) links: Vec<TmpfileLink>,
}

impl LinkBatch {
    pub(crate) fn parse(bytes: &[u8]) -> Result<LinkBatch> {
        let bytes = require_exact_size::<ARGUMENT_BYTES>(bytes)?;
        let count = read_u32(bytes, 4) as usize;
        if read_u32(bytes, 0) != VERSION || read_u64(bytes, 16) != 0 || count > MAX_LINKS {
            return Err(invalid(
                "the ioctl's argument must be of version 1, with at most 64 files and `reserved` zero",
            ));
        }
        let names = parse_names(&bytes[NAMES_OFFSET..], count)?.into_iter().enumerate();
        let links = names
            .map(|(n, name)| TmpfileLink { inode: read_u64(bytes, INODES_OFFSET + 8 * n), name })
            .collect();
        Ok(LinkBatch { epoch: Epoch(read_u64(bytes, 8)), links })
    }

    /// The start of the argument as the program gets it back, with an errno or 0 for each file. The rest stays as it is.
    pub(crate) fn encode_reply(&self, errors: &[i32]) -> Vec<u8> {
        let head = [VERSION, self.links.len() as u32].into_iter().flat_map(u32::to_ne_bytes);
        let head = head.chain([self.epoch.0, 0].into_iter().flat_map(u64::to_ne_bytes));
        head.chain(errors.iter().flat_map(|error| error.to_ne_bytes())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Kind;

    fn argument(version: u32, count: u32, reserved: u64, names: &[u8]) -> Vec<u8> {
        let mut bytes = [version.to_ne_bytes(), count.to_ne_bytes()].concat();
        bytes.extend([7, reserved].into_iter().flat_map(u64::to_ne_bytes));
        bytes.resize(INODES_OFFSET, 0);
        bytes.extend((100..100 + MAX_LINKS as u64).flat_map(u64::to_ne_bytes));
        bytes.extend_from_slice(names);
        bytes.resize(ARGUMENT_BYTES, 0);
        bytes
    }

    #[test]
    #[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
    fn the_command_is_that_of_the_c_macro() {
        assert_eq!(LINK, 0xdf18_fc03);
    }

    #[test]
    fn an_answer_changes_only_the_errors() {
        let bytes = argument(1, 2, 0, b"a\0bc\0d\0");
        let batch = LinkBatch::parse(&bytes).unwrap();
        let links = vec![
            TmpfileLink { inode: 100, name: (*b"a").into() },
            TmpfileLink { inode: 101, name: (*b"bc").into() },
        ];
        assert_eq!(batch, LinkBatch { epoch: Epoch(7), links });
        assert_eq!(
            batch.encode_reply(&[0, 17]),
            [&bytes[..ERRORS_OFFSET], &[0; 4], &17i32.to_ne_bytes()].concat()
        );
    }

    #[test]
    fn a_malformed_argument_is_refused() {
        let last_byte = [&[b'a'; ARGUMENT_BYTES - NAMES_OFFSET - 1][..], &[0]].concat();
        assert!(LinkBatch::parse(&argument(1, 1, 0, &last_byte)).is_ok());
        for (why, bytes) in [
            ("version", argument(2, 1, 0, b"a")),
            ("count", argument(1, 65, 0, b"a")),
            ("reserved", argument(1, 1, 1, b"a")),
            ("no end", argument(1, 1, 0, &[b'a'; ARGUMENT_BYTES])),
            ("too few names", argument(1, 2, 0, &last_byte)),
            ("short", argument(1, 1, 0, b"a")[1..].to_vec()),
        ] {
            assert_eq!(LinkBatch::parse(&bytes).unwrap_err().kind(), Kind::Invalid, "{why}");
        }
    }
}
