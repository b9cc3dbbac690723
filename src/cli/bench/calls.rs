//! The system calls of one operation on one key, as an engine makes them. A call that succeeds allocates nothing.

use std::ffi::{CStr, OsStr};
use std::fs;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{IntoRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use clap::{Args, ValueEnum};
use rustix::fs::{Access, AtFlags, CWD, Mode, OFlags, RawDir, Stat};
use rustix::io::Errno;

use crate::cli::os_error_mapper;
use crate::error::{Error, Kind, Result};

/// The alignment that O_DIRECT needs, and the size of a small read.
pub(super) const PAGE_BYTES: usize = 4096;
/// The size of the buffer that glibc's readdir(3) uses.
const READDIR_BUFFER_BYTES: usize = 32 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Operation {
    /// Look up a new key, write a temporary file and rename it
    Put,
    /// A put without the look-up
    Overwrite,
    /// Read a value in one call
    Get,
    /// Read a value page by page
    Pread,
    /// Read a value through a map
    Mmap,
    Stat,
    LookupMissing,
    Readdir,
    Unlink,
    /// Create an empty file and delete it
    CreateUnlink,
}

/// Options that make the benchmark's system calls imitate those of different inference engines.
#[derive(Debug, Clone, Copy, Default, Args)]
pub(super) struct EngineSyscallOptions {
    /// Open values with O_DIRECT
    #[arg(long)]
    pub(super) direct: bool,
    /// Make a key's directories before each put
    #[arg(long)]
    pub(super) makedirs: bool,
    /// Check a value's length before reading it
    #[arg(long)]
    pub(super) fstat: bool,
    /// Sync each value before closing it
    #[arg(long)]
    pub(super) fsync: bool,
    /// The number of names that each listing must have
    #[arg(long, default_value_t = 0)]
    pub(super) names: usize,
}

/// Runs one benchmark thread's operations, and owns the buffers for them.
pub(super) struct BenchWorker<'a> {
    style: EngineSyscallOptions,
    /// The content of every value. It is not empty.
    content: &'a [u8],
    buffer: &'a mut [u8],
    temporary: Vec<u8>,
}

impl<'a> BenchWorker<'a> {
    /// Places an aligned copy of `content` in `memory`.
    pub(super) fn new(style: EngineSyscallOptions, content: &'a [u8], memory: &'a mut Vec<u8>) -> Self {
        *memory = vec![0; content.len() + PAGE_BYTES];
        let start = memory.as_ptr().addr().wrapping_neg() % PAGE_BYTES;
        let buffer = &mut memory[start..start + content.len()];
        buffer.copy_from_slice(content);
        BenchWorker { style, content, buffer, temporary: Vec::with_capacity(PAGE_BYTES) }
    }

    pub(super) fn run_operation(&mut self, operation: Operation, key: &CStr) -> Result<()> {
        let path = path_of(key);
        match operation {
            Operation::Put => look_up_expecting_enoent(key).and_then(|()| self.write(path)),
            Operation::Overwrite => self.write(path),
            Operation::Get => self.read(key, |fd, buffer| Ok(rustix::io::read(fd, buffer)?)),
            Operation::Pread => self.read(key, read_pages),
            Operation::Mmap => self.read(key, read_mapped),
            Operation::Stat => self.check_length(stat(key), path),
            Operation::LookupMissing => look_up_expecting_enoent(key),
            Operation::Readdir => {
                let names = count_names(path).map_err(os_error_mapper("list", path))?;
                corrupt_error_unless(names == self.style.names, path, "has the wrong number of names")
            }
            Operation::Unlink => unlink(path),
            Operation::CreateUnlink => {
                close(create(path, OFlags::empty())?, path).and_then(|()| unlink(path))
            }
        }
    }

    /// Whether the whole of the last value that was read is right. A timed read compares only the last byte.
    pub(super) fn is_last_read_value_intact(&self) -> bool {
        self.buffer == self.content
    }

    fn direct_io_flag(&self) -> OFlags {
        if self.style.direct { OFlags::DIRECT } else { OFlags::empty() }
    }

    fn write(&mut self, path: &Path) -> Result<()> {
        if self.style.makedirs {
            path.parent().map_or(Ok(()), make_directories)?;
        }
        self.temporary.clear();
        self.temporary.extend_from_slice(path.as_os_str().as_bytes());
        self.temporary.extend_from_slice(b".tmp");
        let temporary = Path::new(OsStr::from_bytes(&self.temporary));
        let fd = create(temporary, self.direct_io_flag())?;
        let written = rustix::io::write(&fd, self.buffer).map_err(os_error_mapper("write", temporary))?;
        corrupt_error_unless(written == self.buffer.len(), temporary, "was written only in part")?;
        if self.style.fsync {
            rustix::fs::fsync(&fd).map_err(os_error_mapper("sync", temporary))?;
        }
        close(fd, temporary)?;
        fs::rename(temporary, path).map_err(os_error_mapper("rename", temporary))
    }

    fn read(&mut self, key: &CStr, fill: fn(&OwnedFd, &mut [u8]) -> io::Result<usize>) -> Result<()> {
        let path = path_of(key);
        let fd = rustix::fs::openat(CWD, key, self.direct_io_flag(), Mode::empty())
            .map_err(os_error_mapper("open", path))?;
        if self.style.fstat {
            self.check_length(fstat(&fd), path)?;
        }
        let last = self.content.len() - 1;
        self.buffer[last] = !self.content[last];
        let length = fill(&fd, self.buffer).map_err(os_error_mapper("read", path))?;
        let is_right = length == self.content.len() && self.buffer[last] == self.content[last];
        corrupt_error_unless(is_right, path, "does not hold what was written")?;
        close(fd, path)
    }

    fn check_length(&self, found: Result<Stat, Errno>, path: &Path) -> Result<()> {
        let length = found.map_err(os_error_mapper("stat", path))?.st_size;
        corrupt_error_unless(usize::try_from(length) == Ok(self.content.len()), path, "has the wrong length")
    }
}

fn path_of(key: &CStr) -> &Path {
    Path::new(OsStr::from_bytes(key.to_bytes()))
}

fn corrupt_error_unless(is_so: bool, path: &Path, fault: &str) -> Result<()> {
    if is_so { Ok(()) } else { Err(Error::new(Kind::Corrupt, format!("{} {fault}", path.display()))) }
}

/// stat(2) as glibc calls it. The standard library's statx asks for the birth time too, which can cost a FUSE request.
fn stat(path: impl rustix::path::Arg) -> Result<Stat, Errno> {
    rustix::fs::statat(CWD, path, AtFlags::empty())
}

fn fstat(fd: &OwnedFd) -> Result<Stat, Errno> {
    rustix::fs::statat(fd, c"", AtFlags::EMPTY_PATH)
}

fn look_up_expecting_enoent(key: &CStr) -> Result<()> {
    match rustix::fs::access(key, Access::EXISTS) {
        Err(Errno::NOENT) => Ok(()),
        found => Err(os_error_mapper("use the new key", path_of(key))(found.err().unwrap_or(Errno::EXIST))),
    }
}

/// Makes directories with the same system calls as Python's `os.makedirs(exist_ok=True)`.
fn make_directories(path: &Path) -> Result<()> {
    if let Some(parent) =
        path.parent().filter(|parent| !parent.as_os_str().is_empty() && stat(*parent).is_err())
    {
        make_directories(parent)?;
    }
    match fs::create_dir(path) {
        Err(e) if e.kind() == io::ErrorKind::AlreadyExists && stat(path).is_ok() => Ok(()),
        made => made.map_err(os_error_mapper("create", path)),
    }
}

fn create(path: &Path, flags: OFlags) -> Result<OwnedFd> {
    let flags = flags | OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY;
    rustix::fs::openat(CWD, path, flags, Mode::from(0o644)).map_err(os_error_mapper("create", path))
}

pub(super) fn unlink(path: &Path) -> Result<()> {
    fs::remove_file(path).map_err(os_error_mapper("delete", path))
}

/// Closes the file. Unlike a drop, this returns the error of close(2), which says that the value was not stored.
#[allow(unsafe_code, reason = "no safe call returns the result of close(2)")]
fn close(fd: OwnedFd, path: &Path) -> Result<()> {
    // SAFETY: the descriptor is owned, and is not used again.
    let result = unsafe { libc::close(fd.into_raw_fd()) };
    if result == 0 { Ok(()) } else { Err(os_error_mapper("close", path)(io::Error::last_os_error())) }
}

fn read_pages(fd: &OwnedFd, buffer: &mut [u8]) -> io::Result<usize> {
    buffer.chunks_mut(PAGE_BYTES).try_fold(0, |at, page| Ok(at + rustix::io::pread(fd, page, at as u64)?))
}

#[allow(unsafe_code, reason = "mapping a file has no safe call")]
fn read_mapped(fd: &OwnedFd, buffer: &mut [u8]) -> io::Result<usize> {
    // SAFETY: the file is one of the benchmark's own values, which nothing changes during the copy.
    let map = unsafe { memmap2::MmapOptions::new().len(buffer.len()).map(fd) }?;
    buffer.copy_from_slice(&map);
    Ok(buffer.len())
}

/// Counts a directory's names with the system calls of opendir(3) and readdir(3). Names that begin with a dot do not count.
fn count_names(path: &Path) -> Result<usize, Errno> {
    let fd =
        rustix::fs::openat(CWD, path, OFlags::NONBLOCK | OFlags::CLOEXEC | OFlags::DIRECTORY, Mode::empty())?;
    fstat(&fd)?;
    let mut buffer = [MaybeUninit::uninit(); READDIR_BUFFER_BYTES];
    let mut entries = RawDir::new(&fd, &mut buffer);
    let mut names = 0;
    while let Some(entry) = entries.next() {
        names += usize::from(!entry?.file_name().to_bytes().starts_with(b"."));
    }
    Ok(names)
}
