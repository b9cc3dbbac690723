//! An open directory, and the operations on the names below it.

use std::ffi::OsStr;
use std::fs::File;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rustix::fs::{AtFlags, FileType, Mode, OFlags, RawDir, RenameFlags, ResolveFlags};
use rustix::io::Errno;

use super::failed::{error_with_path, path_of};
use super::file::{Attr, FsSpace};
use super::owner::{retry_with_widened_mode, run_excluding_temporary_chmods};
use super::reopen::reopen;
use crate::error::{Error, Result};

/// What a file is opened for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpenFor {
    Read,
    ReadWrite,
}

/// An open directory. All access to the store goes through one of these.
#[derive(Debug)]
pub struct Dir(OwnedFd);

/// The type of a directory entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EntryType {
    /// A regular file.
    File,
    /// A directory.
    Dir,
    /// A symbolic link, device, socket or FIFO.
    Other,
}

/// A name in a directory.
#[derive(Debug)]
pub struct DirEntry {
    /// The bytes of the name.
    pub name: Vec<u8>,
    /// The entry's type.
    pub kind: EntryType,
    /// Number of its inode.
    pub inode: u64,
}

/// What a rename does if the new name exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RenameHow {
    /// Replaces the existing entry atomically.
    Replace,
    /// The rename fails with EEXIST if the new name exists.
    NoReplace,
    /// Exchanges the two entries.
    Exchange,
}

const BENEATH: ResolveFlags = ResolveFlags::BENEATH
    .union(ResolveFlags::NO_SYMLINKS)
    .union(ResolveFlags::NO_MAGICLINKS)
    .union(ResolveFlags::NO_XDEV);
const DIRECTORY_OPEN_FLAGS: OFlags = OFlags::DIRECTORY.union(OFlags::CLOEXEC);
/// How a file is opened, read-only unless an access mode is added. The open never blocks on a FIFO that somebody put there.
const FILE_OPEN_FLAGS: OFlags = OFlags::NONBLOCK.union(OFlags::NOCTTY).union(OFlags::CLOEXEC);

impl AsFd for Dir {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// Calls `open` with O_NOATIME, or without it if that is refused: only the file's owner and root may use the flag.
fn with_noatime<T>(flags: OFlags, open: impl Fn(OFlags) -> rustix::io::Result<T>) -> rustix::io::Result<T> {
    match open(flags | OFlags::NOATIME) {
        Err(Errno::PERM) => open(flags),
        done => done,
    }
}

impl Dir {
    fn path_of(&self, name: &[u8]) -> String {
        format!("{}/{}", path_of(self), name.escape_ascii())
    }

    fn error_for_name(&self, what: &str, name: &[u8], e: Errno) -> Error {
        Error::os(format!("{what} {}", self.path_of(name)), e)
    }

    /// The result of a call on a name in this directory, which is `None` if the name does not exist.
    fn none_if_missing<T>(&self, what: &str, name: &[u8], done: rustix::io::Result<T>) -> Result<Option<T>> {
        match done {
            Err(Errno::NOENT) => Ok(None),
            done => done.map(Some).map_err(|e| self.error_for_name(what, name, e)),
        }
    }

    /// Opens a name without following a link, and without leaving this directory or its filesystem.
    fn open_beneath(&self, name: &[u8], flags: OFlags, how: ResolveFlags) -> rustix::io::Result<OwnedFd> {
        rustix::fs::openat2(&self.0, OsStr::from_bytes(name), flags | OFlags::NOFOLLOW, Mode::empty(), how)
    }

    /// Reopens a file for reading with O_NOATIME, where that is allowed, so that reads leave its access time unchanged.
    pub fn reopen_unmarked(file: &File) -> Result<File> {
        with_noatime(OFlags::RDONLY, |flags| reopen(file, flags))
            .map_err(|e| Error::os("cannot reopen a value", e))
    }

    /// Opens the root of a store by its path. That path may contain symbolic links, but no link below it is followed.
    pub fn open_root(path: &Path) -> Result<Dir> {
        call!("open");
        rustix::fs::open(path, DIRECTORY_OPEN_FLAGS, Mode::empty())
            .map(Dir)
            .map_err(|e| Error::os(format!("cannot open directory {}", path.display()), e))
    }

    /// Opens a directory below this one.
    pub fn open_dir(&self, name: impl AsRef<[u8]>) -> Result<Dir> {
        self.open_dir_if_any(name.as_ref())?
            .ok_or_else(|| self.error_for_name("cannot open directory", name.as_ref(), Errno::NOENT))
    }

    /// Opens a directory below this one; `None` when there is none.
    pub fn open_dir_if_any(&self, name: impl AsRef<[u8]>) -> Result<Option<Dir>> {
        call!("open");
        let name = name.as_ref();
        Ok(self
            .none_if_missing(
                "cannot open directory",
                name,
                self.open_beneath(name, DIRECTORY_OPEN_FLAGS, BENEATH),
            )?
            .map(Dir))
    }

    /// Opens a directory below this one, making it when it is missing.
    pub fn ensure_dir(&self, name: impl AsRef<[u8]>, mode: u32) -> Result<Dir> {
        let name = name.as_ref();
        if let Some(dir) = self.open_dir_if_any(name)? {
            return Ok(dir);
        }
        call!("mkdir");
        match rustix::fs::mkdirat(&self.0, OsStr::from_bytes(name), Mode::from_raw_mode(mode)) {
            Ok(()) | Err(Errno::EXIST) => self.open_dir(name),
            Err(e) => Err(self.error_for_name("cannot make directory", name, e)),
        }
    }

    /// Opens a regular file below this directory; `None` when there is none.
    /// Never blocks on a FIFO that somebody put there.
    pub fn open_file(&self, name: impl AsRef<[u8]>, access: OpenFor) -> Result<Option<File>> {
        call!("open");
        let name = name.as_ref();
        let flags =
            FILE_OPEN_FLAGS | if access == OpenFor::ReadWrite { OFlags::RDWR } else { OFlags::RDONLY };
        let open = |flags| self.open_beneath(name, flags, BENEATH);
        let opened = match open(flags) {
            Err(Errno::ACCESS) => open(OFlags::PATH | OFlags::CLOEXEC)
                .and_then(|denied| retry_with_widened_mode(denied, || open(flags))),
            opened => opened,
        };
        Ok(self.none_if_missing("cannot open", name, opened)?.map(File::from))
    }

    /// Opens a regular file for reading, like [`Dir::open_file`], but only from the kernel's cache of names
    /// (RESOLVE_CACHED). Returns `None` if the file does not exist, or if finding it would need the disk.
    pub fn open_known(&self, name: impl AsRef<[u8]>) -> Result<Option<File>> {
        Ok(self.open_if_dentry_cached(name.as_ref(), FILE_OPEN_FLAGS)?.map(File::from))
    }

    /// Opens a directory below this one only if the kernel has its path cached, like [`Dir::open_known`].
    pub fn open_known_dir(&self, name: impl AsRef<[u8]>) -> Result<Option<Dir>> {
        Ok(self.open_if_dentry_cached(name.as_ref(), DIRECTORY_OPEN_FLAGS)?.map(Dir))
    }

    fn open_if_dentry_cached(&self, name: &[u8], flags: OFlags) -> Result<Option<OwnedFd>> {
        call!("open");
        match self.open_beneath(name, flags, BENEATH | ResolveFlags::CACHED) {
            // A kernel before 5.12 does not know RESOLVE_CACHED, and answers EINVAL.
            Err(Errno::AGAIN | Errno::INVAL) => Ok(None),
            opened => self.none_if_missing("cannot open", name, opened),
        }
    }

    /// Opens a directory by its path with O_NOATIME, where that is allowed, so that reading it changes no access time.
    /// [`Dir::read_dir`] and [`Dir::read_file`] open the names below it in the same way.
    pub fn open_unmarked(path: &Path) -> Result<Dir> {
        call!("open");
        with_noatime(DIRECTORY_OPEN_FLAGS, |flags| rustix::fs::open(path, flags, Mode::empty()))
            .map(Dir)
            .map_err(|e| Error::os(format!("cannot open directory {}", path.display()), e))
    }

    /// Like [`Dir::open_dir_if_any`], with O_NOATIME where that is allowed.
    pub fn read_dir(&self, name: impl AsRef<[u8]>) -> Result<Option<Dir>> {
        Ok(self.open_beneath_noatime(name.as_ref(), DIRECTORY_OPEN_FLAGS)?.map(Dir))
    }

    /// Like [`Dir::open_file`] for reading, with O_NOATIME where that is allowed.
    pub fn read_file(&self, name: impl AsRef<[u8]>) -> Result<Option<File>> {
        Ok(self.open_beneath_noatime(name.as_ref(), FILE_OPEN_FLAGS)?.map(File::from))
    }

    fn open_beneath_noatime(&self, name: &[u8], flags: OFlags) -> Result<Option<OwnedFd>> {
        call!("open");
        self.none_if_missing(
            "cannot open",
            name,
            with_noatime(flags, |flags| self.open_beneath(name, flags, BENEATH)),
        )
    }

    /// Makes a new file, open for reading and writing; a name that is taken is [`crate::error::Kind::Exists`].
    pub fn create_file(&self, name: impl AsRef<[u8]>, mode: u32) -> Result<File> {
        call!("create");
        let name = name.as_ref();
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let mode = Mode::from_raw_mode(mode & 0o7777);
        rustix::fs::openat2(&self.0, OsStr::from_bytes(name), flags, mode, BENEATH)
            .map(File::from)
            .map_err(|e| self.error_for_name("cannot create", name, e))
    }

    /// Creates a file without a name (O_TMPFILE), which is deleted when it is closed.
    pub(crate) fn create_unnamed_file(&self) -> Result<File> {
        call!("create");
        let flags = OFlags::RDWR | OFlags::TMPFILE | OFlags::CLOEXEC;
        let made = rustix::fs::openat(&self.0, c".", flags, Mode::from_raw_mode(0o600));
        made.map(File::from).map_err(|e| error_with_path("cannot create a file in", self, e))
    }

    /// Opens a name with O_PATH, if it can. The kernel drops the dentry of a name that is deleted while it is open.
    /// Otherwise it would keep a negative dentry, until memory runs short or this directory is deleted (`d_delete`).
    pub(crate) fn open_o_path(&self, name: impl AsRef<[u8]>) -> Option<OwnedFd> {
        self.open_beneath(name.as_ref(), OFlags::PATH | OFlags::CLOEXEC, BENEATH).ok()
    }

    /// [`Dir::stat`] and [`Dir::open_o_path`] with one lookup of the name.
    pub(crate) fn stat_and_open_o_path(
        &self,
        name: impl AsRef<[u8]>,
    ) -> Result<Option<(Attr, Option<OwnedFd>)>> {
        let Some(kept_open) = self.open_o_path(&name) else {
            return Ok(self.stat(name)?.map(|attr| (attr, None)));
        };
        call!("stat");
        Ok(Some((super::file::fstat(&kept_open)?, Some(kept_open))))
    }

    /// Removes a file, and returns whether it existed.
    pub fn unlink(&self, name: impl AsRef<[u8]>) -> Result<bool> {
        self.remove(name.as_ref(), AtFlags::empty())
    }

    /// Removes an empty directory, and returns whether it existed.
    pub fn rmdir(&self, name: impl AsRef<[u8]>) -> Result<bool> {
        let _kept_open = self.open_o_path(&name);
        self.remove(name.as_ref(), AtFlags::REMOVEDIR)
    }

    fn remove(&self, name: &[u8], flags: AtFlags) -> Result<bool> {
        call!("unlink");
        let removed = rustix::fs::unlinkat(&self.0, OsStr::from_bytes(name), flags);
        Ok(self.none_if_missing("cannot remove", name, removed)?.is_some())
    }

    /// Renames `name` of this directory to `to_name` of `to`.
    pub fn rename(
        &self,
        name: impl AsRef<[u8]>,
        to: &Dir,
        to_name: impl AsRef<[u8]>,
        how: RenameHow,
    ) -> Result<()> {
        call!("rename");
        let flags = match how {
            RenameHow::Replace => RenameFlags::empty(),
            RenameHow::NoReplace => RenameFlags::NOREPLACE,
            RenameHow::Exchange => RenameFlags::EXCHANGE,
        };
        let name = name.as_ref();
        let to_name = to_name.as_ref();
        let [old, new] = [name, to_name].map(OsStr::from_bytes);
        rustix::fs::renameat_with(&self.0, old, &to.0, new, flags).map_err(|e| {
            Error::os(format!("cannot rename {} to {}", self.path_of(name), to.path_of(to_name)), e)
        })
    }

    /// The attributes of a name, without following a link; `None` when there is none.
    pub fn stat(&self, name: impl AsRef<[u8]>) -> Result<Option<Attr>> {
        call!("stat");
        let name = name.as_ref();
        let stat = || rustix::fs::statat(&self.0, OsStr::from_bytes(name), AtFlags::SYMLINK_NOFOLLOW);
        Ok(self.none_if_missing("cannot stat", name, run_excluding_temporary_chmods(stat))?.map(Attr::from))
    }

    /// All names but `.` and `..`.
    pub fn entries(&self) -> Result<Vec<DirEntry>> {
        match rustix::fs::openat(&self.0, c".", DIRECTORY_OPEN_FLAGS, Mode::empty()) {
            Ok(fd) => self.list(fd),
            // The directory was removed after it was opened, so it was empty.
            Err(Errno::NOENT) => Ok(Vec::new()),
            Err(e) => Err(error_with_path("cannot list directory", self, e)),
        }
    }

    /// Like [`Dir::entries`], but moves this descriptor's own position, so the directory can be listed only once.
    pub fn entries_once(&self) -> Result<Vec<DirEntry>> {
        self.list(&self.0)
    }

    fn list(&self, fd: impl AsFd) -> Result<Vec<DirEntry>> {
        call!("getdents");
        let mut buf = Vec::with_capacity(32 * 1024);
        let mut iter = RawDir::new(fd, buf.spare_capacity_mut());
        let mut out = Vec::new();
        while let Some(entry) = iter.next() {
            let entry = match entry {
                Err(Errno::NOENT) => break,
                entry => entry.map_err(|e| error_with_path("cannot list directory", self, e))?,
            };
            let name = entry.file_name().to_bytes();
            if name == b"." || name == b".." {
                continue;
            }
            let kind = match entry.file_type() {
                FileType::RegularFile => EntryType::File,
                FileType::Directory => EntryType::Dir,
                FileType::Unknown => self.entry_type(name)?,
                _ => EntryType::Other,
            };
            out.push(DirEntry { name: name.to_vec(), kind, inode: entry.ino() });
        }
        Ok(out)
    }

    fn entry_type(&self, name: &[u8]) -> Result<EntryType> {
        Ok(match self.stat(name)? {
            Some(a) if a.is_file() => EntryType::File,
            Some(a) if a.is_dir() => EntryType::Dir,
            _ => EntryType::Other,
        })
    }

    /// The directory's own attributes.
    pub fn attr(&self) -> Result<Attr> {
        super::stat(self)
    }

    /// Makes the directory's entries durable.
    pub fn sync(&self) -> Result<()> {
        crate::at_once::assert_off_event_loop("fsync");
        call!("fsync");
        rustix::fs::fsync(&self.0).map_err(|e| error_with_path("cannot sync directory", self, e))
    }

    /// Makes everything durable that is on the filesystem of this directory.
    pub fn sync_filesystem(&self) -> Result<()> {
        crate::at_once::assert_off_event_loop("syncfs");
        call!("syncfs");
        rustix::fs::syncfs(&self.0).map_err(|e| error_with_path("cannot sync the filesystem of", self, e))
    }

    /// Space of the filesystem that holds this directory.
    pub fn space(&self) -> Result<FsSpace> {
        call!("statfs");
        let st = rustix::fs::fstatvfs(&self.0)
            .map_err(|e| error_with_path("cannot read the free space of", self, e))?;
        Ok(FsSpace {
            total_bytes: st.f_blocks.saturating_mul(st.f_frsize),
            available_bytes: clamp_wrapped_free_count(st.f_bavail, st.f_blocks).saturating_mul(st.f_frsize),
            total_inodes: st.f_files,
            available_inodes: clamp_wrapped_free_count(st.f_favail, st.f_files),
        })
    }
}

/// The free part of `total`. A full XFS briefly reports a negative number, which wraps to more than the total.
fn clamp_wrapped_free_count(free: u64, total: u64) -> u64 {
    if free > total { 0 } else { free }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_negative_number_of_free_blocks_is_none() {
        assert_eq!(
            [0, 7, 100, (-32_i64) as u64].map(|free| clamp_wrapped_free_count(free, 100)),
            [0, 7, 100, 0]
        );
    }

    #[test]
    fn a_directory_that_was_removed_lists_nothing() {
        let above = tempfile::tempdir().unwrap();
        let root = Dir::open_root(above.path()).unwrap();
        let gone = root.ensure_dir("d", 0o700).unwrap();
        let once = root.open_dir("d").unwrap();
        assert!(root.rmdir("d").unwrap());
        assert!(gone.entries().unwrap().is_empty());
        assert!(once.entries_once().unwrap().is_empty());
    }
}
