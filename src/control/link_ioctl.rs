//! The argument of the ioctl that links a batch of files from O_TMPFILE.

use rustix::ioctl::{Opcode, opcode};
use zerocopy::{FromBytes, Immutable, IntoBytes};

use super::ioctl_argument::{VERSION, parse_names, read_argument};
use crate::error::{Result, invalid};
use crate::key::Epoch;

const MAX_LINKS: usize = 64;

#[derive(FromBytes, IntoBytes, Immutable)]
#[repr(C)]
struct LinkHeader {
    version: u32,
    count: u32,
    epoch: u64,
    reserved: u64,
}

/// `struct fencefs_link`. It has room for the longest name, and stays below 8 KiB, the limit of some architectures.
#[derive(FromBytes, IntoBytes, Immutable)]
#[repr(C)]
struct LinkArgument {
    header: LinkHeader,
    errors: [i32; MAX_LINKS],
    inodes: [u64; MAX_LINKS],
    /// The names follow each other, each ended by a NUL.
    names: [u8; 7168],
}

pub(crate) const LINK: Opcode = opcode::read_write::<LinkArgument>(super::ioctl::IOCTL_TYPE_BYTE, 3);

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
        let LinkArgument { header, inodes, names, .. } = &read_argument(bytes)?;
        let count = header.count as usize;
        if header.version != VERSION || header.reserved != 0 || count > MAX_LINKS {
            return Err(invalid(
                "the ioctl's argument must be of version 1, with at most 64 files and `reserved` zero",
            ));
        }
        let names = parse_names(names, count)?;
        let links = names.into_iter().zip(inodes).map(|(name, &inode)| TmpfileLink { inode, name }).collect();
        Ok(LinkBatch { epoch: Epoch(header.epoch), links })
    }

    /// The start of the argument as the program gets it back, with an errno or 0 for each file. The rest stays as it is.
    pub(crate) fn encode_reply(&self, errors: &[i32]) -> Vec<u8> {
        let header =
            LinkHeader { version: VERSION, count: self.links.len() as u32, epoch: self.epoch.0, reserved: 0 };
        [header.as_bytes(), errors.as_bytes()].concat()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Kind;

    const ERRORS_OFFSET: usize = 24;
    const INODES_OFFSET: usize = 280;
    const NAMES_OFFSET: usize = 792;
    const ARGUMENT_BYTES: usize = 7960;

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
