//! The memory of a value, and moving it to and from a file.

use std::fs::File;
use std::io::{ErrorKind, IoSlice, IoSliceMut, Read, Result, Write};
use std::path::Path;

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

/// Addresses and lengths that are multiples of this suit O_DIRECT on disks with sectors of up to 4 KiB.
const DIRECT_ALIGNMENT: usize = 4096;

/// The memory of one value, in one or more pieces. A job owns it until its [`Completion`](crate::Completion) returns it.
pub trait Buffer: Send + 'static {
    /// The pieces that a put writes, in order.
    fn pieces(&self) -> Vec<IoSlice<'_>>;
    /// The same pieces, for a get to fill.
    fn pieces_mut(&mut self) -> Vec<IoSliceMut<'_>>;
}

impl Buffer for Vec<u8> {
    fn pieces(&self) -> Vec<IoSlice<'_>> {
        vec![IoSlice::new(self)]
    }

    fn pieces_mut(&mut self) -> Vec<IoSliceMut<'_>> {
        vec![IoSliceMut::new(self)]
    }
}

/// What must be known of a buffer before its file is opened.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Shape {
    pub(crate) length: usize,
    pub(crate) is_aligned: bool,
}

impl Shape {
    pub(crate) fn of(buffer: &impl Buffer) -> Shape {
        let pieces = buffer.pieces();
        let is_aligned =
            |piece: &IoSlice| (piece.as_ptr().addr() | piece.len()).is_multiple_of(DIRECT_ALIGNMENT);
        Shape {
            length: pieces.iter().map(|piece| piece.len()).sum(),
            is_aligned: pieces.iter().filter(|piece| !piece.is_empty()).all(is_aligned),
        }
    }
}

/// Opens a file, and tells whether it has O_DIRECT.
pub(crate) fn open(path: &Path, flags: OFlags, wants_direct: bool) -> Result<(File, bool)> {
    let open = |flags| rustix::fs::open(path, flags | OFlags::CLOEXEC, Mode::from_raw_mode(0o666));
    Ok(match wants_direct.then(|| open(flags | OFlags::DIRECT)) {
        None => (open(flags)?.into(), false),
        // A filesystem without O_DIRECT refuses it only after it has created the file.
        Some(Err(Errno::INVAL)) => (open(flags - OFlags::EXCL)?.into(), false),
        Some(opened) => (opened?.into(), true),
    })
}

pub(crate) fn read_into(buffer: &mut impl Buffer, mut file: &File) -> Result<()> {
    let mut pieces = buffer.pieces_mut();
    pieces.retain(|piece| !piece.is_empty());
    let mut rest = &mut pieces[..];
    while !rest.is_empty() {
        match file.read_vectored(rest) {
            Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
            Ok(count) => IoSliceMut::advance_slices(&mut rest, count),
            Err(e) if e.kind() == ErrorKind::Interrupted => {}
            Err(e) => return Err(e),
        }
    }
    Ok(())
}

pub(crate) fn write_from(buffer: &impl Buffer, mut file: &File) -> Result<()> {
    let mut pieces = buffer.pieces();
    pieces.retain(|piece| !piece.is_empty());
    let mut rest = &mut pieces[..];
    while !rest.is_empty() {
        match file.write_vectored(rest) {
            Ok(0) => return Err(ErrorKind::WriteZero.into()),
            Ok(count) => IoSlice::advance_slices(&mut rest, count),
            Err(e) if e.kind() == ErrorKind::Interrupted => {}
            Err(e) => return Err(e),
        }
    }
    Ok(())
}
