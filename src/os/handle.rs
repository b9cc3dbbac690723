//! File handles (name_to_handle_at(2)), which identify a file whatever its name, and open it without a path lookup.
//!
//! INVARIANT: the kernel reads and writes a handle only inside a `RawHandle`, which has at least `length` bytes.

use std::fs::File;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};

use super::dir::Dir;
use super::file::{Attr, stat};
use crate::error::{Error, Result};

/// Enough for ext4, XFS, tmpfs, and btrfs without its subvolume. A longer handle is treated as unknown.
const MAX_COMPACT_HANDLE_BYTES: usize = 12;
/// The most that any filesystem needs: `MAX_HANDLE_SZ`.
const MAX_KERNEL_HANDLE_BYTES: usize = 128;
/// `FILEID_BTRFS_WITHOUT_PARENT`. Such a handle has the inode's number, the subvolume's, and the generation.
const BTRFS_HANDLE_TYPE: u8 = 0x4d;
const BTRFS_SUBVOLUME_ID_RANGE: std::ops::Range<usize> = 8..16;
const READ_OPEN_FLAGS: i32 = libc::O_RDONLY | libc::O_NONBLOCK | libc::O_NOCTTY | libc::O_CLOEXEC;

/// `struct file_handle`.
#[repr(C)]
struct RawHandle {
    length: u32,
    kind: i32,
    bytes: [u8; MAX_KERNEL_HANDLE_BYTES],
}

/// A filesystem's permanent identifier of a file. No other file ever gets the same handle.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct FileHandle {
    /// 0 if the handle is unknown.
    length: u8,
    kind: u8,
    bytes: [u8; MAX_COMPACT_HANDLE_BYTES],
}

impl FileHandle {
    /// Whether this is a real handle, rather than the default that stands for an unknown one.
    pub fn is_known(self) -> bool {
        self.length > 0
    }

    /// Encodes the handle for storage, as its type and its bytes. An unknown handle has no bytes.
    pub fn to_bytes(self) -> Vec<u8> {
        self.encode(&mut [0; _]).to_vec()
    }

    /// Like [`FileHandle::to_bytes`], in `buffer`.
    pub(crate) fn encode(self, buffer: &mut [u8; MAX_COMPACT_HANDLE_BYTES + 1]) -> &[u8] {
        buffer[0] = self.kind;
        buffer[1..].copy_from_slice(&self.bytes);
        &buffer[..usize::from(self.length) + usize::from(self.is_known())]
    }

    /// The inverse of [`FileHandle::to_bytes`]. Bytes that cannot be a handle give the unknown handle.
    pub fn from_bytes(kept: &[u8]) -> FileHandle {
        let Some((kind, kept)) =
            kept.split_first().filter(|(_, kept)| kept.len() <= MAX_COMPACT_HANDLE_BYTES)
        else {
            return FileHandle::default();
        };
        let mut bytes = [0; MAX_COMPACT_HANDLE_BYTES];
        bytes[..kept.len()].copy_from_slice(kept);
        FileHandle { length: kept.len() as u8, kind: *kind, bytes }
    }
}

/// Opens the files of one filesystem by their handles, if it has handles and this process may use them.
#[derive(Debug)]
pub struct Handles {
    on: Option<OwnedFd>,
    /// On btrfs, the subvolume's number. It is left out of a [`FileHandle`].
    subvolume: Vec<u8>,
}

impl Handles {
    /// Prepares to open files on the filesystem of `dir`, and tests whether that works.
    pub fn on(dir: &Dir) -> Handles {
        let all = Handles { on: dir.as_fd().try_clone_to_owned().ok(), subvolume: Vec::new() };
        match all
            .full_handle_of(dir)
            .filter(|handle| matches!(all.open_full_handle(handle), Ok(Some(_))))
            .as_deref()
        {
            Some([BTRFS_HANDLE_TYPE, bytes @ ..]) => {
                Handles { subvolume: bytes.get(BTRFS_SUBVOLUME_ID_RANGE).unwrap_or_default().to_vec(), ..all }
            }
            Some(_) => all,
            None => Handles { on: None, ..all },
        }
    }

    /// The same handles, opened through the mount of the descriptor `on`. `None` if this process cannot open by handle.
    pub(crate) fn with_mount_fd(&self, on: OwnedFd) -> Option<Handles> {
        self.on.as_ref().map(|_| Handles { on: Some(on), subvolume: self.subvolume.clone() })
    }

    /// The handle of an open file.
    pub fn of(&self, file: impl AsFd) -> FileHandle {
        let mut handle = self.full_handle_of(file).unwrap_or_default();
        if let [BTRFS_HANDLE_TYPE, bytes @ ..] = &handle[..]
            && bytes.get(BTRFS_SUBVOLUME_ID_RANGE) == Some(&self.subvolume)
        {
            handle.drain(1 + BTRFS_SUBVOLUME_ID_RANGE.start..1 + BTRFS_SUBVOLUME_ID_RANGE.end);
        }
        FileHandle::from_bytes(&handle)
    }

    /// Opens a file for reading, even if it has been unlinked. `None` if it is gone, or the handle is unknown.
    pub fn open(&self, handle: FileHandle) -> Result<Option<File>> {
        self.open_compact_handle(handle, READ_OPEN_FLAGS)
    }

    /// The attributes of a file, even an unlinked one; `None` once it is freed. A file lease does not block this call.
    pub(crate) fn stat(&self, handle: FileHandle) -> Result<Option<Attr>> {
        self.open_compact_handle(handle, libc::O_PATH | libc::O_CLOEXEC)?.map(|file| stat(&file)).transpose()
    }

    fn open_compact_handle(&self, handle: FileHandle, flags: i32) -> Result<Option<File>> {
        let Some(on) = self.on.as_ref().filter(|_| handle.is_known()) else { return Ok(None) };
        let (front, back) = handle.bytes.split_at(BTRFS_SUBVOLUME_ID_RANGE.start);
        let length = u32::from(handle.length) + self.subvolume.len() as u32;
        let mut raw = RawHandle { length, kind: handle.kind.into(), bytes: [0; MAX_KERNEL_HANDLE_BYTES] };
        raw.bytes
            .iter_mut()
            .zip(front.iter().chain(&self.subvolume).chain(back))
            .for_each(|(to, from)| *to = *from);
        raw.open(on, flags)
    }

    /// Like [`Handles::of`], for a handle of any length. Its first byte is its kind.
    pub(crate) fn full_handle_of(&self, file: impl AsFd) -> Option<Vec<u8>> {
        let raw = self.on.as_ref().and_then(|_| RawHandle::of(file))?;
        Some([&[raw.kind.try_into().ok()?], raw.bytes.get(..raw.length as usize)?].concat())
    }

    /// Like [`Handles::open`], for a result of [`Handles::full_handle_of`].
    pub(crate) fn open_full_handle(&self, handle: &[u8]) -> Result<Option<File>> {
        let parts = handle.split_first().filter(|(_, bytes)| bytes.len() <= MAX_KERNEL_HANDLE_BYTES);
        let Some((on, (kind, bytes))) = self.on.as_ref().zip(parts) else { return Ok(None) };
        let mut raw = RawHandle {
            length: bytes.len() as u32,
            kind: (*kind).into(),
            bytes: [0; MAX_KERNEL_HANDLE_BYTES],
        };
        raw.bytes[..bytes.len()].copy_from_slice(bytes);
        raw.open(on, READ_OPEN_FLAGS)
    }
}

impl RawHandle {
    #[expect(unsafe_code, reason = "rustix does not have this call")]
    fn of(file: impl AsFd) -> Option<Self> {
        let mut raw = RawHandle {
            length: MAX_KERNEL_HANDLE_BYTES as u32,
            kind: 0,
            bytes: [0; MAX_KERNEL_HANDLE_BYTES],
        };
        let mut mount = 0;
        let file = file.as_fd().as_raw_fd();
        // SAFETY: the path ends in NUL, the handle has room for `length` bytes, and `mount` is a writable integer.
        let done = unsafe {
            let handle = (&raw mut raw).cast();
            libc::name_to_handle_at(file, c"".as_ptr(), handle, &raw mut mount, libc::AT_EMPTY_PATH)
        };
        (done == 0).then_some(raw)
    }

    #[expect(unsafe_code, reason = "rustix does not have this call")]
    fn open(mut self, on: &OwnedFd, flags: i32) -> Result<Option<File>> {
        call!("open");
        // SAFETY: the handle has `length` bytes. A result of 0 or more is a new descriptor that nothing else owns.
        let file = unsafe {
            match libc::open_by_handle_at(on.as_raw_fd(), (&raw mut self).cast(), flags) {
                number @ 0.. => Ok(File::from_raw_fd(number)),
                _ => Err(std::io::Error::last_os_error()),
            }
        };
        match file {
            Ok(file) => Ok(Some(file)),
            Err(e) if e.raw_os_error() == Some(libc::ESTALE) => Ok(None),
            Err(e) => Err(Error::os("cannot open a file by its handle", e)),
        }
    }
}

/// Whether temporary files can be opened by their handles. If not, reports the test as skipped.
#[cfg(test)]
pub(crate) fn can_open_by_handle() -> bool {
    let works = Handles::on(&Dir::open_root(&std::env::temp_dir()).unwrap()).on.is_some();
    if !works && super::privileges::is_root() {
        eprintln!("skipped: needs CAP_DAC_READ_SEARCH and a filesystem with file handles");
    } else if !works {
        eprintln!("skipped: needs root");
    }
    works
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};

    /// Only root can open by handle. For other users the test checks that no handle is known.
    #[test]
    fn a_file_is_found_by_its_handle_under_any_name_until_it_has_none() {
        let above = tempfile::tempdir().unwrap();
        let dir = Dir::open_root(above.path()).unwrap();
        let handles = Handles::on(&dir);
        let mut file = dir.create_file("a", 0o600).unwrap();
        file.write_all(b"value").unwrap();
        let handle = handles.of(&file);
        if !can_open_by_handle() {
            return assert!(!handle.is_known() && handles.open(handle).unwrap().is_none());
        }
        assert_eq!(FileHandle::from_bytes(&handle.to_bytes()), handle);
        dir.rename("a", &dir, "b", crate::os::RenameHow::Replace).unwrap();
        let mut value = String::new();
        handles.open(handle).unwrap().expect("it was renamed").read_to_string(&mut value).unwrap();
        assert_eq!(value, "value");
        dir.unlink("b").unwrap();
        let unlinked = handles.open(handle).unwrap().expect("somebody has it open");
        assert!(!crate::os::stat(&unlinked).unwrap().named);
        drop(unlinked);
        drop(file);
        assert!(handles.open(handle).unwrap().is_none());
        assert!(handles.open(FileHandle::default()).unwrap().is_none());
    }
}
