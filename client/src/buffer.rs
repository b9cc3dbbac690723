//! The memory of a value, and moving it to and from a file.

use std::fs::File;
use std::io::{Error, ErrorKind, IoSlice, IoSliceMut, Read, Result, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;

use rustix::fs::{MemfdFlags, Mode, OFlags, memfd_create};
use rustix::io::Errno;

/// Addresses and lengths that are multiples of this suit O_DIRECT on disks with sectors of up to 4 KiB.
pub(crate) const DIRECT_ALIGNMENT: usize = 4096;
/// The size of the intermediate buffer through which a value is copied if the kernel cannot pin the caller's memory.
const BOUNCE_BUFFER_BYTES: usize = 1 << 20;

/// The memory of one value, in one or more pieces. A job owns it until its [`Completion`](crate::Completion) returns it.
pub trait Buffer: Send + 'static {
    /// The pieces that a put writes, in order.
    fn pieces(&self) -> Vec<IoSlice<'_>>;
    /// The same pieces as in `pieces`, for a get to fill.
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

/// A buffer's length, and whether it suits O_DIRECT. Both must be known before its file is opened.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct BufferLayout {
    pub(crate) length: usize,
    pub(crate) is_aligned: bool,
}

impl BufferLayout {
    pub(crate) fn of(buffer: &impl Buffer) -> BufferLayout {
        let pieces = buffer.pieces();
        let is_aligned =
            |piece: &IoSlice| (piece.as_ptr().addr() | piece.len()).is_multiple_of(DIRECT_ALIGNMENT);
        BufferLayout {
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

pub(crate) fn read_into(buffer: &mut impl Buffer, mut file: &File, is_direct: bool) -> Result<()> {
    let mut pieces = buffer.pieces_mut();
    pieces.retain(|piece| !piece.is_empty());
    let mut rest = &mut pieces[..];
    while !rest.is_empty() {
        let count = match file.read_vectored(rest) {
            Err(e) if needs_bounce_buffer(&e, is_direct) => read_via_bounce_buffer(&mut rest[0], file),
            count => count,
        };
        match count {
            Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
            Ok(count) => IoSliceMut::advance_slices(&mut rest, count),
            Err(e) if e.kind() == ErrorKind::Interrupted => {}
            Err(e) => return Err(e),
        }
    }
    Ok(())
}

pub(crate) fn write_from(buffer: &impl Buffer, mut file: &File, is_direct: bool) -> Result<()> {
    let mut pieces = buffer.pieces();
    pieces.retain(|piece| !piece.is_empty());
    let mut rest = &mut pieces[..];
    while !rest.is_empty() {
        let count = match file.write_vectored(rest) {
            Err(e) if needs_bounce_buffer(&e, is_direct) => write_via_bounce_buffer(&rest[0], file),
            count => count,
        };
        match count {
            Ok(0) => return Err(ErrorKind::WriteZero.into()),
            Ok(count) => IoSlice::advance_slices(&mut rest, count),
            Err(e) if e.kind() == ErrorKind::Interrupted => {}
            Err(e) => return Err(e),
        }
    }
    Ok(())
}

/// Whether the kernel could not pin the buffer. FUSE pins it even without O_DIRECT, if the daemon serves it uncached.
fn needs_bounce_buffer(error: &Error, is_direct: bool) -> bool {
    !is_direct && Errno::from_io_error(error) == Some(Errno::FAULT)
}

fn read_via_bounce_buffer(piece: &mut [u8], mut file: &File) -> Result<usize> {
    let mut chunk = vec![0; piece.len().min(BOUNCE_BUFFER_BYTES)];
    let count = file.read(&mut chunk)?;
    copy_through_memfd(&chunk[..count], &mut piece[..count]).map(|()| count)
}

fn write_via_bounce_buffer(piece: &[u8], mut file: &File) -> Result<usize> {
    let mut chunk = vec![0; piece.len().min(BOUNCE_BUFFER_BYTES)];
    copy_through_memfd(&piece[..chunk.len()], &mut chunk)?;
    file.write(&chunk)
}

/// Copies through a memfd, so that an invalid address gives an error and not a crash.
fn copy_through_memfd(source: &[u8], target: &mut [u8]) -> Result<()> {
    let scratch = File::from(memfd_create("fencefs-copy", MemfdFlags::CLOEXEC)?);
    scratch.write_all_at(source, 0)?;
    scratch.read_exact_at(target, 0)
}
