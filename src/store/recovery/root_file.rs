//! Replaces a file at the root of the store. Its content is written piece by piece, so it need not fit in memory.

use std::fs::File;
use std::io::Write;

use crate::error::{Error, Result};
use crate::os::{self, Dir, RenameHow};

/// Pieces are collected up to this size before they are written.
const BUFFER_BYTES: usize = 64 << 10;

/// The next content of a file at the store's root, under a temporary name. Dropping it deletes it, so that no partial
/// file stays on a full disk.
pub(super) struct NewRootFile<'a> {
    root: &'a Dir,
    name: &'a str,
    /// `None` once the file has its name.
    temporary: Option<String>,
    file: File,
    buffer: Vec<u8>,
}

impl<'a> NewRootFile<'a> {
    pub(super) fn create(root: &'a Dir, name: &'a str) -> Result<Self> {
        let temporary = format!("{name}.new");
        root.unlink(&temporary)?;
        let file = root.create_file(&temporary, 0o600)?;
        Ok(NewRootFile { root, name, temporary: Some(temporary), file, buffer: Vec::new() })
    }

    /// Appends `bytes`.
    pub(super) fn write(&mut self, bytes: &[u8]) -> Result<()> {
        if self.buffer.len() + bytes.len() < BUFFER_BYTES {
            self.buffer.extend_from_slice(bytes);
            return Ok(());
        }
        self.write_buffer_and(bytes)
    }

    fn write_buffer_and(&mut self, bytes: &[u8]) -> Result<()> {
        let written = self.file.write_all(&self.buffer).and_then(|()| self.file.write_all(bytes));
        self.buffer.clear();
        written.map_err(|e| Error::os(format!("cannot write {}", self.name), e))
    }

    /// Gives the file its name, and makes its content and its name durable.
    pub(super) fn replace_durably(mut self) -> Result<()> {
        self.write_buffer_and(&[])?;
        os::sync_file(&self.file)?;
        if let Some(temporary) = &self.temporary {
            self.root.rename(temporary, self.root, self.name, RenameHow::Replace)?;
        }
        self.temporary = None;
        self.root.sync()
    }
}

impl Drop for NewRootFile<'_> {
    fn drop(&mut self) {
        if let Some(Err(e)) = self.temporary.take().map(|temporary| self.root.unlink(temporary)) {
            log::warn!("cannot delete the unfinished file {}.new: {e}", self.name);
        }
    }
}
