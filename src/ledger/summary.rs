//! Reads a summary of a ledger's file without changing the file. redb writes to a file when it opens it for writing, and a
//! start that is refused must leave the store untouched.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use redb::backends::InMemoryBackend;
use redb::{ReadableDatabase, ReadableTableMetadata, StorageBackend};
use uuid::Uuid;

use super::backend::read_ahead;
use super::baseline::Baseline;
use super::commit_slot::{HEADER_BYTES, make_redb_pick_newest_commit};
use super::database::{damaged_error, redb_builder};
use super::failure::{catching_redb_panic, corrupt_ledger_error};
use super::markers::Applied;
use super::overlay::CopyOnWriteFileView;
use super::tables;
use crate::error::{Error, Kind, Result};

/// The file is copied in pieces, because a second buffer of its size would double the page faults.
const COPY_CHUNK_BYTES: usize = 64 << 10;

/// The removals that a ledger's file records, and whether its store has ever been in use.
#[derive(Debug, Default)]
pub struct LedgerSummary {
    /// The highest generation that was applied or requested for each scope.
    pub removed: Applied,
    /// The lowest epoch of each tenant name, which replaces the rows of deleted tenants.
    pub baseline: Baseline,
    /// Whether the store has ever registered. If so, the store's data must exist.
    pub registered: bool,
}

/// Checks and summarises the ledger of `storage`, through a copy of the file in memory. `path` is only for messages.
///
/// # Errors
/// [`Kind::Corrupt`] if the file is damaged or is not this store's ledger.
pub fn look(path: &Path, storage: Uuid, file: &File) -> Result<LedgerSummary> {
    summarise(path, storage, || copy_of(file))
}

/// Like [`look`], without the cost of a copy. The caller must hold the store's lock, so that nobody writes the file.
pub(crate) fn summarise_without_copy(path: &Path, storage: Uuid, file: File) -> Result<LedgerSummary> {
    summarise(path, storage, || overlay_of(file))
}

fn summarise<B: StorageBackend>(
    path: &Path,
    storage: Uuid,
    view: impl FnOnce() -> Result<B>,
) -> Result<LedgerSummary> {
    let seen = catching_redb_panic(|| {
        let database = redb_builder().create_with_backend(view()?)?;
        read_summary(&database, storage)
    });
    seen.map_err(|e| if e.kind() == Kind::Corrupt { damaged_error(path, &e) } else { e })
}

fn length_of(file: &File) -> Result<u64> {
    let length = file.metadata().map_err(|e| Error::os("cannot stat the ledger", e))?.len();
    if length < HEADER_BYTES as u64 {
        return Err(corrupt_ledger_error("it is empty"));
    }
    Ok(length)
}

fn overlay_of(file: File) -> Result<CopyOnWriteFileView> {
    let length = length_of(&file)?;
    read_ahead(&file);
    let overlay = CopyOnWriteFileView::new(file, length);
    let unreadable = |e| Error::os("cannot read the ledger", e);
    let mut header = [0; HEADER_BYTES];
    overlay.read(0, &mut header).map_err(unreadable)?;
    make_redb_pick_newest_commit(&mut header);
    overlay.write(0, &header).map_err(unreadable)?;
    Ok(overlay)
}

fn copy_of(file: &File) -> Result<InMemoryBackend> {
    let length = length_of(file)?;
    let not_copied = |e| corrupt_ledger_error(format!("it cannot be copied: {e}"));
    let copy = InMemoryBackend::new();
    copy.set_len(length).map_err(not_copied)?;
    let mut buffer = vec![0; COPY_CHUNK_BYTES];
    for offset in (0..length).step_by(COPY_CHUNK_BYTES) {
        let piece = &mut buffer[..COPY_CHUNK_BYTES.min((length - offset) as usize)];
        file.read_exact_at(piece, offset).map_err(|e| Error::os("cannot read the ledger", e))?;
        if offset == 0 {
            make_redb_pick_newest_commit(piece);
        }
        copy.write(offset, piece).map_err(not_copied)?;
    }
    Ok(copy)
}

fn read_summary(database: &redb::Database, storage: Uuid) -> Result<LedgerSummary> {
    let tx = database.begin_read()?;
    tables::check_tables_decode(&tx, storage)?;
    let removed = tables::latest_removals(&tx)?;
    let baseline = tables::read_epoch_baseline(&tx)?;
    Ok(LedgerSummary { removed, baseline, registered: !tx.open_table(tables::STORAGES)?.is_empty()? })
}
