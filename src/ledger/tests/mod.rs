//! Ledger tests: a ledger file in a temporary directory.

use std::fs::{File, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use tempfile::TempDir;
use uuid::Uuid;

use super::local::HistoryLimits;
use super::*;
use crate::error::{Error, Kind};
use crate::key::Tenant;

mod binding;
pub(super) mod conformance;
mod damage;
pub(crate) mod etcd_server;
mod faults;
pub(crate) mod gateway;
pub(super) mod model;
mod protocol;
mod room;
mod storage;

/// The errors to inject into the next calls that change a ledger's file.
#[derive(Debug, Default)]
pub(super) struct Faults(Mutex<Plan>);

#[derive(Debug, Default)]
struct Plan {
    /// Calls that succeed before the first that fails.
    calls: usize,
    failures: usize,
    errno: i32,
    met: bool,
}

impl Faults {
    pub(super) fn check(&self) -> io::Result<()> {
        let mut plan = self.0.lock();
        if plan.failures == 0 {
            return Ok(());
        }
        if plan.calls > 0 {
            plan.calls -= 1;
            return Ok(());
        }
        plan.failures -= 1;
        plan.met = true;
        Err(io::Error::from_raw_os_error(plan.errno))
    }

    fn plan(&self, calls: usize, failures: usize, errno: i32) {
        *self.0.lock() = Plan { calls, failures, errno, met: false };
    }

    /// Stops injecting errors, and returns whether any was injected.
    fn end(&self) -> bool {
        std::mem::take(&mut *self.0.lock()).met
    }
}

/// A ledger in a directory of its own.
struct Bench {
    dir: TempDir,
    storage: Uuid,
    database: Option<Arc<Database>>,
    kept: HistoryLimits,
}

impl Bench {
    fn new() -> Bench {
        Bench::with_history_limits(HistoryLimits { requests: 1000, ids: 1000 })
    }

    fn with_history_limits(kept: HistoryLimits) -> Bench {
        let mut bench =
            Bench { dir: tempfile::tempdir().unwrap(), storage: Uuid::new_v4(), database: None, kept };
        found(&bench.path(), bench.storage);
        bench.reopen();
        bench
    }

    fn path(&self) -> PathBuf {
        self.dir.path().join("ledger.redb")
    }

    fn reopen(&mut self) {
        self.database = None;
        self.database = Some(open(&self.path(), self.storage).unwrap());
    }

    fn database(&self) -> Arc<Database> {
        self.database.clone().unwrap()
    }

    fn ledger(&self) -> LocalLedger {
        LocalLedger::with_history_limits(self.database(), self.kept)
    }

    /// Registers a new store, and returns its identity.
    fn member(&self) -> Uuid {
        let storage = Uuid::new_v4();
        self.ledger().register(storage, &[], Uuid::new_v4()).unwrap();
        storage
    }
}

/// The number of rows in every table that a store's file has, and in the store's memory.
pub(crate) fn rows_by_table(storage: &StorageFile) -> BTreeMap<String, usize> {
    use redb::{ReadableTableMetadata, TableHandle};
    let in_file = storage.database().read(|tx| {
        let mut rows = BTreeMap::new();
        for table in tx.list_tables()? {
            rows.insert(table.name().to_owned(), tx.open_untyped_table(table)?.len()? as usize);
        }
        Ok(rows)
    });
    let mut rows = in_file.unwrap();
    let asked = storage.last_requests().len();
    let tenants = storage.applied().tenants.len() + storage.removals_before_joining().tenants.len();
    rows.insert("(memory)".to_owned(), asked + tenants + storage.epoch_baseline().named.len());
    rows
}

fn found(path: &Path, storage: Uuid) {
    let file = OpenOptions::new().read(true).write(true).create_new(true).open(path).unwrap();
    Database::initialise(file, storage).unwrap();
}

fn open(path: &Path, storage: Uuid) -> Result<Arc<Database>> {
    let at = path.to_owned();
    Database::open(path, storage, move || -> Result<File> {
        OpenOptions::new()
            .read(true)
            .write(true)
            .open(&at)
            .map_err(|e| Error::os("cannot open the ledger", e))
    })
}

fn tenant(name: &str) -> Scope {
    Scope::Tenant(Tenant::new(name.as_bytes()).unwrap())
}

fn generation_of(submitted: Result<Submitted>) -> Generation {
    submitted.unwrap().request.generation
}

fn kind<T: Debug>(result: Result<T>) -> Kind {
    result.unwrap_err().kind()
}

fn entry(scope: &Scope, generation: u64, mode: Mode) -> Pending {
    Pending { scope: scope.clone(), generation: Generation(generation), mode }
}
