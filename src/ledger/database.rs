//! The file `ledger.redb`. A store opens it once, both for its local ledger and for its own record of applied removals.

use std::fmt;
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use parking_lot::{MappedRwLockReadGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};
use redb::{Builder, Durability, ReadTransaction, ReadableDatabase, WriteTransaction};
use uuid::Uuid;

use super::backend::PreallocatingRedbFile;
use super::failure::{catching_redb_panic, corrupt_ledger_error, is_caused_by_earlier_error};
use super::tables;
use crate::config::limits;
use crate::error::{Error, Kind, Result};

/// Checks the tables of a store's ledger.
type TableCheck = fn(&ReadTransaction, Uuid) -> Result<()>;

/// An open ledger file.
///
/// INVARIANT: the process uses the same inode for as long as it lives. A write to a file that has lost its name is lost at
/// the next start, and another file of that name may be an older copy. So a write is reported as successful only if the
/// path still leads to the file that was opened first.
///
/// After a disk error redb refuses everything until the file is reopened. The next use reopens it automatically, so a full
/// disk or a transient error needs no restart.
pub struct Database {
    path: PathBuf,
    storage: Uuid,
    source: Box<dyn Fn() -> Result<File> + Send + Sync>,
    /// How the tables are checked when the file is first opened. After an error of the disk, all tables are checked.
    first_check: TableCheck,
    /// Device and inode of the file that was opened first.
    file: OnceLock<(u64, u64)>,
    /// The redb handle. It is `None` from an error until the next use reopens the file.
    open: RwLock<Option<redb::Database>>,
    #[cfg(test)]
    pub(super) faults: Arc<super::tests::Faults>,
}

impl fmt::Debug for Database {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Database")
            .field("path", &self.path)
            .field("storage", &self.storage)
            .finish_non_exhaustive()
    }
}

/// The result of the work in a write transaction, which decides whether the transaction is committed.
pub(super) enum WriteOutcome<T> {
    /// The work has changed something, so the transaction is committed.
    Changed(T),
    /// The work has changed nothing, so the transaction is aborted.
    Unchanged(T),
}

impl Database {
    /// Writes a new ledger, without requests, into an empty file, durably.
    ///
    /// # Errors
    /// [`Kind::Exists`] where the file is not empty; the disk's errors.
    pub fn initialise(file: File, storage: Uuid) -> Result<()> {
        let length = file.metadata().map_err(|e| Error::os("cannot stat the new ledger", e))?.len();
        if length > 0 {
            return Err(Error::new(Kind::Exists, "a new ledger needs an empty file"));
        }
        let database = redb_builder().create_with_backend(PreallocatingRedbFile::new(file))?;
        let tx = begin_durable_write(&database)?;
        tables::create_tables(&tx, storage)?;
        tx.commit()?;
        Ok(database.close()?)
    }

    /// Opens the ledger of `storage`. `source` opens the existing file for reading and writing, now and after every disk
    /// error. `path` is only for messages.
    ///
    /// # Errors
    /// [`Kind::Corrupt`] if the file is damaged or is not this store's ledger; [`Kind::Locked`] if it is open already;
    /// the errors of `source` and of the disk.
    pub fn open(
        path: &Path,
        storage: Uuid,
        source: impl Fn() -> Result<File> + Send + Sync + 'static,
    ) -> Result<Arc<Database>> {
        Database::open_with(path, storage, source, tables::check_tables_decode)
    }

    /// Like [`Database::open`], for a ledger that is new, or that [`super::look`] has just checked under the store's lock.
    /// It does not decode the kept requests again, since clients wait for a start.
    pub(crate) fn open_already_checked(
        path: &Path,
        storage: Uuid,
        source: impl Fn() -> Result<File> + Send + Sync + 'static,
    ) -> Result<Arc<Database>> {
        Database::open_with(path, storage, source, tables::check_identity)
    }

    fn open_with(
        path: &Path,
        storage: Uuid,
        source: impl Fn() -> Result<File> + Send + Sync + 'static,
        first_check: TableCheck,
    ) -> Result<Arc<Database>> {
        let database = Database {
            path: path.to_owned(),
            storage,
            source: Box::new(source),
            first_check,
            file: OnceLock::new(),
            open: RwLock::new(None),
            #[cfg(test)]
            faults: Arc::default(),
        };
        database.transact_reopening_on_error(|_| Ok(()), Ok)?;
        Ok(Arc::new(database))
    }

    /// The identity of the store whose ledger this is.
    pub fn storage(&self) -> Uuid {
        self.storage
    }

    pub(super) fn device_and_inode(&self) -> Option<(u64, u64)> {
        self.file.get().copied()
    }

    /// Runs `work` in a read transaction. If another transaction's I/O error makes it fail, it runs once more, so that the
    /// caller gets either a result or an error of its own.
    pub(super) fn read<T>(&self, work: impl Fn(&ReadTransaction) -> Result<T>) -> Result<T> {
        let run = || {
            self.transact_reopening_on_error(
                |database| database.begin_read().map_err(Into::into),
                |tx| work(&tx),
            )
        };
        match run() {
            Err(e) if is_caused_by_earlier_error(&e) => run(),
            done => done,
        }
    }

    /// Runs `work` in a write transaction, and commits its changes durably, in two phases. If `work` fails, nothing is
    /// committed. If the commit itself fails, the changes may or may not be on the disk.
    pub(super) fn write<T>(
        &self,
        work: impl FnOnce(&WriteTransaction) -> Result<WriteOutcome<T>>,
    ) -> Result<T> {
        self.require_file_not_replaced()?;
        let value = self.transact_reopening_on_error(begin_durable_write, |tx| match work(&tx)? {
            WriteOutcome::Changed(value) => {
                tx.commit()?;
                Ok(value)
            }
            WriteOutcome::Unchanged(value) => {
                tx.abort()?;
                Ok(value)
            }
        })?;
        // Check again: the file may have been unlinked meanwhile, and success promises that the next start sees the change.
        self.require_file_not_replaced()?;
        Ok(value)
    }

    /// Fails unless the path still leads to the file that was opened first. That file stays open even then, because it may
    /// be the only copy of the recorded requests.
    fn require_file_not_replaced(&self) -> Result<()> {
        let opened = self.file.get().copied();
        match (self.source)().and_then(|file| device_and_inode_of(&file)) {
            Ok(named) if opened.is_none_or(|opened| opened == named) => Ok(()),
            Ok(_) => Err(self.replaced_error("another file has replaced it")),
            Err(e) if matches!(e.kind(), Kind::NotFound | Kind::Corrupt) => {
                Err(self.replaced_error("it is gone"))
            }
            Err(e) => Err(e),
        }
    }

    fn replaced_error(&self, what: &str) -> Error {
        corrupt_ledger_error(format!(
            "the ledger {} was taken away while the daemon was running ({what}), so removals cannot be \
             recorded or acknowledged; move the same file back, or unmount, restore its newest copy and \
             mount again",
            self.path.display()
        ))
    }

    /// Begins a transaction and runs `work` in it. If the transaction cannot begin because of an earlier I/O error, the
    /// file is reopened and the transaction is begun once more.
    fn transact_reopening_on_error<X, T>(
        &self,
        begin: impl Fn(&redb::Database) -> Result<X>,
        work: impl FnOnce(X) -> Result<T>,
    ) -> Result<T> {
        let mut work = Some(work);
        let mut done = self.try_transaction(&begin, &mut work);
        if work.is_some() && done.as_ref().is_err_and(|e| matches!(e.kind(), Kind::Io(_))) {
            done = self.try_transaction(&begin, &mut work);
        }
        done
    }

    fn try_transaction<X, T>(
        &self,
        begin: impl Fn(&redb::Database) -> Result<X>,
        work: &mut Option<impl FnOnce(X) -> Result<T>>,
    ) -> Result<T> {
        let done = {
            let database = self.open_handle()?;
            catching_redb_panic(|| {
                let tx = begin(&database)?;
                let work = work.take().expect("is taken by the one attempt that gets here");
                work(tx)
            })
        };
        done.map_err(|e| {
            if matches!(e.kind(), Kind::Io(_) | Kind::NoSpace | Kind::Corrupt) {
                self.close_after_error();
            }
            match e.kind() {
                Kind::Corrupt => damaged_error(&self.path, &e),
                _ if e.is_full_disk() => self.explain_full_disk(e),
                _ => e,
            }
        })
    }

    fn open_handle(&self) -> Result<MappedRwLockReadGuard<'_, redb::Database>> {
        let mut guard = self.open.read();
        if guard.is_none() {
            drop(guard);
            let mut slot = self.open.write();
            if slot.is_none() {
                if self.file.get().is_some() {
                    self.require_file_not_replaced()?;
                }
                let explained =
                    |e: Error| if e.kind() == Kind::Corrupt { damaged_error(&self.path, &e) } else { e };
                *slot = Some(catching_redb_panic(|| self.open_file()).map_err(explained)?);
            }
            guard = RwLockWriteGuard::downgrade(slot);
        }
        Ok(RwLockReadGuard::map(guard, |slot| slot.as_ref().expect("opened above")))
    }

    fn open_file(&self) -> Result<redb::Database> {
        let file = (self.source)()?;
        let identity = device_and_inode_of(&file)?;
        // redb would begin a new ledger in an empty file, and forget every removal.
        if file.metadata().map_err(|e| Error::os("cannot stat the ledger", e))?.len() == 0 {
            return Err(corrupt_ledger_error("it is empty"));
        }
        #[allow(unused_mut)]
        let mut backend = PreallocatingRedbFile::new(file);
        #[cfg(test)]
        {
            backend.faults = self.faults.clone();
        }
        let database = redb_builder().create_with_backend(backend)?;
        let check = if self.file.get().is_none() { self.first_check } else { tables::check_tables_decode };
        check(&database.begin_read()?, self.storage)?;
        self.file.get_or_init(|| identity);
        Ok(database)
    }

    fn close_after_error(&self) {
        // Close the file under the lock. Otherwise a thread that reopens it could find it still locked.
        let mut slot = self.open.write();
        let closed = catching_redb_panic(|| {
            drop(slot.take());
            Ok(())
        });
        drop(slot);
        if let Err(e) = closed {
            log::warn!("closing the ledger {} after an error: {e}", self.path.display());
        }
    }

    fn explain_full_disk(&self, e: Error) -> Error {
        e.context(format!(
            "the disk of the ledger {} is full (delete files that are not part of the store, or run \
             fencefs evict, and try again)",
            self.path.display()
        ))
    }
}

pub(super) fn damaged_error(path: &Path, what: &Error) -> Error {
    corrupt_ledger_error(format!(
        "the ledger {} is damaged or not this store's: {what}; restore the file from a backup of this same \
         store, and do not delete it: it records which removals were requested and applied",
        path.display()
    ))
}

fn device_and_inode_of(file: &File) -> Result<(u64, u64)> {
    let found = file.metadata().map_err(|e| Error::os("cannot stat the ledger", e))?;
    Ok((found.dev(), found.ino()))
}

pub(super) fn redb_builder() -> Builder {
    let mut builder = Builder::new();
    builder.set_cache_size(limits::LEDGER_CACHE_BYTES).set_check_integrity_on_open(true);
    builder
}

fn begin_durable_write(database: &redb::Database) -> Result<WriteTransaction> {
    let mut tx = database.begin_write()?;
    tx.set_two_phase_commit(true);
    tx.set_durability(Durability::Immediate)?;
    Ok(tx)
}
