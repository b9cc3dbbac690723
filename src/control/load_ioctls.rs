//! The arguments of the ioctls with which a client looks up many keys of a directory, and gets their records' descriptors.
//!
//! `LOOK_UP` and `BORROW_DESCRIPTORS` take a `struct fencefs_find`. `BORROW_DESCRIPTORS` reuses its member
//! `has_ttl` for the number of the socket that passes the descriptors, as returned by `CONNECT_FD_CHANNEL`.

use rustix::ioctl::{Opcode, opcode};

use super::find_ioctl::{FindArgument, FindBatch};
use super::ioctl::IOCTL_TYPE_BYTE;
use super::ioctl_argument::read_argument;
use crate::error::{Result, invalid};

pub(crate) const LOOK_UP: Opcode = opcode::read_write::<FindArgument>(IOCTL_TYPE_BYTE, 5);
pub(crate) const CONNECT_FD_CHANNEL: Opcode = opcode::read::<u64>(IOCTL_TYPE_BYTE, 6);
pub(crate) const BORROW_DESCRIPTORS: Opcode = opcode::read_write::<FindArgument>(IOCTL_TYPE_BYTE, 7);

/// The argument of `BORROW_DESCRIPTORS`.
pub(crate) struct BorrowBatch {
    pub(crate) batch: FindBatch,
    /// The number of the client's channel.
    pub(crate) channel: u64,
    /// The flag `FENCEFS_BORROW_UNVERIFIED`: the client compares what it reads with the record's checksum.
    pub(crate) client_verifies: bool,
}

pub(crate) fn parse_borrow(bytes: &[u8]) -> Result<BorrowBatch> {
    let argument: FindArgument = read_argument(bytes)?;
    let batch = FindBatch::of(&argument)?;
    if batch.keys.iter().any(|name| name.is_empty() || name.contains(&b'/')) {
        return Err(invalid("the ioctl takes only names in its directory"));
    }
    // Each of the two ioctls has one flag, in the same bit.
    Ok(BorrowBatch { channel: argument.has_ttl, client_verifies: batch.is_use, batch })
}

pub(crate) fn parse_look_up(bytes: &[u8]) -> Result<FindBatch> {
    let BorrowBatch { batch, client_verifies: has_flag, .. } = parse_borrow(bytes)?;
    if has_flag { Err(invalid("the ioctl takes no flags")) } else { Ok(batch) }
}

/// (fuzzing) Pads `bytes` to an argument. If that parses, the answer must fit into it and keep its header.
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) fn fuzz_parse(bytes: &[u8]) {
    let mut padded = bytes.to_vec();
    padded.resize(size_of::<FindArgument>().max(bytes.len()), 0);
    let Ok(BorrowBatch { batch, .. }) = parse_borrow(&padded) else { return };
    let answer = batch.encode_reply(&vec![Err(libc::ENOENT); batch.keys.len()]);
    assert!(answer.len() <= size_of::<FindArgument>() && answer[..16] == padded[..16]);
    assert!(batch.keys.iter().all(|name| !name.is_empty() && !name.contains(&0) && !name.contains(&b'/')));
}
