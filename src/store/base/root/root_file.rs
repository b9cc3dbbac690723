//! Reads and replaces the files at the root of the store. A large one is written piece by piece, so it need not fit in memory.

use std::fs::File;
use std::io::{Read, Write};

use crate::config::Durability;
use crate::error::{Error, Result};
use crate::os::OpenFor;
use crate::os::{self, Dir, RenameHow};

/// Writes to the file are buffered up to this size.
const BUFFER_BYTES: usize = 64 << 10;
/// A durable file is synced each time it has grown by this much, so that no one sync takes long.
const BYTES_BETWEEN_SYNCS: usize = 256 << 20;

/// Reads a small file; `None` if it is missing. `shown` is the file's name in the message of a read error.
pub(in crate::store) fn read_root_file(root: &Dir, name: &str, shown: &str) -> Result<Option<Vec<u8>>> {
    let Some(mut file) = root.open_file(name, OpenFor::Read)? else { return Ok(None) };
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes).map_err(|e| Error::os(format!("cannot read {shown}"), e))?;
    Ok(Some(bytes))
}

/// Replaces a small file. With [`Durability::Fsync`], its content and its name survive a power loss.
pub(in crate::store) fn write_root_file(
    root: &Dir,
    name: &str,
    bytes: &[u8],
    durability: Durability,
) -> Result<()> {
    let mut file = RootFileReplacement::create(root, name, durability)?;
    file.write(bytes)?;
    file.commit_by_rename()
}

/// The temporary name under which the new content of the file `name` is written.
pub(in crate::store) fn temporary_name_of(name: &str) -> String {
    format!("{name}.new")
}

/// The next content of a file at the store's root, under a temporary name. Dropping it deletes it, so that no partial
/// file stays on a full disk.
pub(in crate::store) struct RootFileReplacement<'a> {
    root: &'a Dir,
    name: &'a str,
    /// The file's temporary name. `None` once the file has been renamed to `name`.
    temporary: Option<String>,
    file: File,
    buffer: Vec<u8>,
    is_durable: bool,
    unsynced_bytes: usize,
}

impl<'a> RootFileReplacement<'a> {
    /// Starts a new version of the file `name`. With [`Durability::Fsync`], its content and its name will survive a power loss.
    pub(in crate::store) fn create(root: &'a Dir, name: &'a str, durability: Durability) -> Result<Self> {
        let temporary = temporary_name_of(name);
        root.unlink(&temporary)?;
        let file = root.create_file(&temporary, 0o600)?;
        Ok(RootFileReplacement {
            root,
            name,
            temporary: Some(temporary),
            file,
            buffer: Vec::new(),
            is_durable: durability == Durability::Fsync,
            unsynced_bytes: 0,
        })
    }

    pub(in crate::store) fn file(&self) -> &File {
        &self.file
    }

    pub(in crate::store) fn write(&mut self, bytes: &[u8]) -> Result<()> {
        if self.buffer.len() + bytes.len() < BUFFER_BYTES {
            self.buffer.extend_from_slice(bytes);
            return Ok(());
        }
        self.flush_buffer_then_write(bytes)
    }

    fn flush_buffer_then_write(&mut self, bytes: &[u8]) -> Result<()> {
        let written = self.file.write_all(&self.buffer).and_then(|()| self.file.write_all(bytes));
        self.unsynced_bytes += self.buffer.len() + bytes.len();
        self.buffer.clear();
        written.map_err(|e| Error::os(format!("cannot write {}", self.name), e))?;
        if self.is_durable && self.unsynced_bytes >= BYTES_BETWEEN_SYNCS {
            self.unsynced_bytes = 0;
            os::sync_data(&self.file)?;
        }
        Ok(())
    }

    /// Writes the buffered bytes, and renames the temporary file over the old file.
    pub(in crate::store) fn commit_by_rename(mut self) -> Result<()> {
        self.flush_buffer_then_write(&[])?;
        if self.is_durable {
            os::sync_file(&self.file)?;
        }
        if let Some(temporary) = &self.temporary {
            self.root.rename(temporary, self.root, self.name, RenameHow::Replace)?;
        }
        self.temporary = None;
        if self.is_durable { self.root.sync() } else { Ok(()) }
    }
}

impl Drop for RootFileReplacement<'_> {
    fn drop(&mut self) {
        if let Some(Err(e)) = self.temporary.take().map(|temporary| self.root.unlink(temporary)) {
            log::warn!("cannot delete the unfinished file {}.new: {e}", self.name);
        }
    }
}
