//! Opens or creates the ledger's file at a start.
//!
//! Removals must work on a full disk, and each removal writes to the ledger. So the ledger's file is overwritten in
//! place, which needs no free space, even on a copy-on-write filesystem (btrfs).

use std::fs::File;
use std::io::{Read, Write};
use std::path::Path;
use std::sync::Arc;

use uuid::Uuid;

use crate::error::{Error, Kind, Result};
use crate::format::layout;
use crate::ledger::Database;
use crate::os::OpenFor;
use crate::os::{self, Dir, RenameHow};

pub(super) fn missing_ledger_error(path: &Path) -> Error {
    Error::new(
        Kind::Corrupt,
        format!(
            "{} has data but no {}, so its removals are unknown; restore that file from a backup of this \
             store, or start a new store",
            path.display(),
            layout::LEDGER
        ),
    )
}

/// Opens a store's ledger, or creates one for a new store. An existing file must have passed `summarise_without_copy`.
pub(super) fn open_ledger(root: &Dir, path: &Path, storage_id: Uuid) -> Result<Arc<Database>> {
    match root.open_file(layout::LEDGER, OpenFor::Read)? {
        Some(found) => disable_copy_on_write(root, &found),
        None if root.stat(layout::DATA)?.is_some() => return Err(missing_ledger_error(path)),
        None => {
            write_ledger_file(root, |file| Database::initialise(file, storage_id))?;
            root.ensure_dir(layout::DATA, 0o700)?;
            root.sync()?;
        }
    }
    let beside = Dir::open_root(path)?;
    let shown = path.join(layout::LEDGER);
    let opened = Database::open_already_checked(&path.join(layout::LEDGER), storage_id, move || {
        let gone = || Error::new(Kind::Corrupt, format!("{} is gone", shown.display()));
        beside.open_file(layout::LEDGER, OpenFor::ReadWrite)?.ok_or_else(gone)
    });
    opened.map_err(|e| {
        if !e.is_full_disk() {
            return e;
        }
        e.context(format!(
            "the disk of the store {} is full, and opening the ledger needs free space: delete files that \
             are not part of the store, and mount again",
            path.display()
        ))
    })
}

/// If the ledger file is copy-on-write, replaces it with a file that is overwritten in place. An earlier fencefs
/// version, or copying the store, may have left such a file. If the replacement fails, the old file stays in use.
fn disable_copy_on_write(root: &Dir, found: &File) {
    let replaced = os::is_moved_by_changes(found).and_then(|is_moved| {
        if !is_moved {
            return Ok(());
        }
        write_ledger_file(root, |mut file| {
            let mut bytes = Vec::new();
            let mut found = found;
            let copied = found.read_to_end(&mut bytes).and_then(|_| file.write_all(&bytes));
            copied.map_err(|e| Error::os("cannot copy the ledger", e))?;
            os::sync_file(&file)
        })?;
        root.sync()
    });
    if let Err(e) = replaced {
        log::info!(
            "cannot turn off copy-on-write for the ledger's file, so each change to it needs free space: \
             {e}"
        );
    }
}

/// Creates or replaces the ledger file atomically, with the content that `write` gives it.
fn write_ledger_file(root: &Dir, write: impl FnOnce(File) -> Result<()>) -> Result<()> {
    let temporary = format!("{}.new", layout::LEDGER);
    root.unlink(&temporary)?;
    let file = root.create_file(&temporary, 0o600)?;
    let made = os::keep_in_place(&file)
        .and_then(|()| write(file))
        .and_then(|()| root.rename(&temporary, root, layout::LEDGER, RenameHow::Replace));
    if made.is_err() {
        root.unlink(&temporary)?;
    }
    made
}
