//! The ledger's file, as a start finds it or makes it.
//!
//! A removal is what people ask for when the disk is full, and the ledger records it. So its file is one that is written in place,
//! also on a filesystem that gives every change new blocks (btrfs).

use std::fs::File;
use std::io::{Read, Write};
use std::path::Path;
use std::sync::Arc;

use uuid::Uuid;

use crate::error::{Error, Kind, Result};
use crate::format::layout;
use crate::ledger::Database;
use crate::os::{self, Dir, RenameHow};

pub(super) fn without_ledger(path: &Path) -> Error {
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

/// Opens the ledger of a store; a new store gets one.
pub(super) fn open_ledger(root: &Dir, path: &Path, storage_id: Uuid) -> Result<Arc<Database>> {
    match root.open_file(layout::LEDGER, false)? {
        Some(found) => settle(root, &found),
        None if root.stat(layout::DATA)?.is_some() => return Err(without_ledger(path)),
        None => {
            make(root, |file| Database::initialise(file, storage_id))?;
            root.ensure_dir(layout::DATA, 0o700)?;
            root.sync()?;
        }
    }
    let (beside, shown) = (Dir::open_root(path)?, path.join(layout::LEDGER));
    let opened = Database::open(&path.join(layout::LEDGER), storage_id, move || {
        let gone = || Error::new(Kind::Corrupt, format!("{} is gone", shown.display()));
        beside.open_file(layout::LEDGER, true)?.ok_or_else(gone)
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

/// Exchanges a file that its filesystem would move with each change for one that stays: an earlier version's, or a copy. Where
/// there is no room for that, the file serves as it is.
fn settle(root: &Dir, found: &File) {
    let settled = os::is_moved_by_changes(found).and_then(|is_moved| {
        if !is_moved {
            return Ok(());
        }
        make(root, |mut file| {
            let mut bytes = Vec::new();
            let mut found = found;
            let copied = found.read_to_end(&mut bytes).and_then(|_| file.write_all(&bytes));
            copied.map_err(|e| Error::os("cannot copy the ledger", e))?;
            os::sync_file(&file)
        })?;
        root.sync()
    });
    if let Err(e) = settled {
        log::info!(
            "cannot turn off copy-on-write for the ledger's file, so each change to it needs free space: \
             {e}"
        );
    }
}

/// Puts a whole ledger in its place, or nothing.
fn make(root: &Dir, write: impl FnOnce(File) -> Result<()>) -> Result<()> {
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
