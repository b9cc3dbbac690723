//! A file by its handle: what its filesystem calls it, whatever its name is. It is found without the directories that lead to it.
//!
//! INVARIANT: the kernel reads and writes a handle inside of [`Raw`] alone, which has as many bytes as it is told.

use std::fs::File;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};

use super::dir::Dir;
use crate::error::{Error, Result};

/// As many as ext4, XFS and tmpfs need; a longer one is none.
const MOST_BYTES: usize = 12;
/// The most that any filesystem needs: `MAX_HANDLE_SZ`.
const LONG_BYTES: usize = 128;

/// `struct file_handle`.
#[repr(C)]
struct Raw<const BYTES: usize> {
    length: u32,
    kind: i32,
    bytes: [u8; BYTES],
}

/// What a filesystem calls a file, for good: another file never has the same.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct FileHandle {
    /// 0: none.
    length: u8,
    kind: u8,
    bytes: [u8; MOST_BYTES],
}

impl FileHandle {
    /// Whether there is one.
    pub fn is_known(self) -> bool {
        self.length > 0
    }

    /// As it is kept in a file: its kind and its bytes, or nothing.
    pub fn to_bytes(self) -> Vec<u8> {
        self.encode(&mut [0; _]).to_vec()
    }

    /// Like [`FileHandle::to_bytes`], in `buffer`.
    pub(crate) fn encode(self, buffer: &mut [u8; MOST_BYTES + 1]) -> &[u8] {
        buffer[0] = self.kind;
        buffer[1..].copy_from_slice(&self.bytes);
        &buffer[..usize::from(self.length) + usize::from(self.is_known())]
    }

    /// What was kept; none where it cannot be one.
    pub fn from_bytes(kept: &[u8]) -> FileHandle {
        let Some((kind, kept)) = kept.split_first().filter(|(_, kept)| kept.len() <= MOST_BYTES) else {
            return FileHandle::default();
        };
        let mut bytes = [0; MOST_BYTES];
        bytes[..kept.len()].copy_from_slice(kept);
        FileHandle { length: kept.len() as u8, kind: *kind, bytes }
    }
}

/// Opens files of one filesystem by their handles, where that has them and this process may.
#[derive(Debug)]
pub struct Handles {
    on: Option<OwnedFd>,
    /// Whether the filesystem's handles fit a [`FileHandle`]. Those of btrfs do not.
    are_short: bool,
}

impl Handles {
    /// Those of the filesystem of a directory.
    pub fn on(dir: &Dir) -> Handles {
        let all = Handles { on: dir.as_fd().try_clone_to_owned().ok(), are_short: true };
        match all.long_of(dir).map(|handle| all.open_long(&handle)) {
            Some(Ok(Some(_))) => Handles { are_short: all.of(dir).is_known(), ..all },
            _ => Handles { on: None, are_short: false },
        }
    }

    /// The handle of an open file.
    pub fn of(&self, file: impl AsFd) -> FileHandle {
        let handle = |raw: Raw<MOST_BYTES>| {
            Some(FileHandle {
                length: raw.length.try_into().ok()?,
                kind: raw.kind.try_into().ok()?,
                bytes: raw.bytes,
            })
        };
        self.are_short.then(|| Raw::of(file)).flatten().and_then(handle).unwrap_or_default()
    }

    /// Opens a file for reading, with a name or without; `None` where it is gone.
    pub fn open(&self, handle: FileHandle) -> Result<Option<File>> {
        let Some(on) = self.on.as_ref().filter(|_| handle.is_known()) else { return Ok(None) };
        Raw { length: handle.length.into(), kind: handle.kind.into(), bytes: handle.bytes }.open(on)
    }

    /// Like [`Handles::of`], for a handle of any length. Its first byte is its kind.
    pub(crate) fn long_of(&self, file: impl AsFd) -> Option<Vec<u8>> {
        let raw = self.on.as_ref().and_then(|_| Raw::<LONG_BYTES>::of(file))?;
        Some([&[raw.kind.try_into().ok()?], raw.bytes.get(..raw.length as usize)?].concat())
    }

    /// Like [`Handles::open`], for a result of [`Handles::long_of`].
    pub(crate) fn open_long(&self, handle: &[u8]) -> Result<Option<File>> {
        let parts = handle.split_first().filter(|(_, bytes)| bytes.len() <= LONG_BYTES);
        let Some((on, (kind, bytes))) = self.on.as_ref().zip(parts) else { return Ok(None) };
        let mut raw = Raw { length: bytes.len() as u32, kind: (*kind).into(), bytes: [0; LONG_BYTES] };
        raw.bytes[..bytes.len()].copy_from_slice(bytes);
        raw.open(on)
    }
}

impl<const BYTES: usize> Raw<BYTES> {
    #[expect(unsafe_code, reason = "rustix does not have this call")]
    fn of(file: impl AsFd) -> Option<Self> {
        let (mut raw, mut mount) = (Raw { length: BYTES as u32, kind: 0, bytes: [0; BYTES] }, 0);
        let file = file.as_fd().as_raw_fd();
        // SAFETY: the path is a string that ends, the handle has room for `length` bytes, and the mount's number is an integer.
        let done = unsafe {
            let handle = (&raw mut raw).cast();
            libc::name_to_handle_at(file, c"".as_ptr(), handle, &raw mut mount, libc::AT_EMPTY_PATH)
        };
        (done == 0).then_some(raw)
    }

    #[expect(unsafe_code, reason = "rustix does not have this call")]
    fn open(mut self, on: &OwnedFd) -> Result<Option<File>> {
        call!("open");
        let flags = libc::O_RDONLY | libc::O_NONBLOCK | libc::O_NOCTTY | libc::O_CLOEXEC;
        // SAFETY: the handle has `length` bytes; a number that is not negative is a descriptor that nobody else has.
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

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};

    /// Root's alone; elsewhere there are no handles, and nothing is found.
    #[test]
    fn a_file_is_found_by_its_handle_under_any_name_until_it_has_none() {
        let above = tempfile::tempdir().unwrap();
        let dir = Dir::open_root(above.path()).unwrap();
        let handles = Handles::on(&dir);
        let mut file = dir.create_file("a", 0o600).unwrap();
        file.write_all(b"value").unwrap();
        let handle = handles.of(&file);
        if !rustix::process::geteuid().is_root() {
            return assert!(!handle.is_known() && handles.open(handle).unwrap().is_none());
        }
        assert_eq!(FileHandle::from_bytes(&handle.to_bytes()), handle);
        dir.rename("a", &dir, "b", crate::os::RenameHow::Replace).unwrap();
        let mut value = String::new();
        handles.open(handle).unwrap().expect("it was renamed").read_to_string(&mut value).unwrap();
        assert_eq!(value, "value");
        dir.unlink("b").unwrap();
        let nameless = handles.open(handle).unwrap().expect("somebody has it open");
        assert!(!crate::os::stat(&nameless).unwrap().named);
        drop(nameless);
        drop(file);
        assert!(handles.open(handle).unwrap().is_none());
        assert!(handles.open(FileHandle::default()).unwrap().is_none());
    }
}
