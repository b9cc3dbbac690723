//! Runs a test of the protocol against both the local ledger and the ledger in etcd.

use std::sync::Arc;

use super::etcd_server::EtcdServer;
use super::*;
use crate::config::EtcdSettings;

/// A test fixture for one kind of ledger.
pub(in crate::ledger) trait Conforming {
    fn ledger(&self) -> Arc<dyn Ledger>;

    /// Closes the ledger and opens it again, as at a restart of the daemon.
    fn reopen(&mut self);

    /// Registers a new store, and returns its identity.
    fn member(&self) -> Uuid {
        let storage = Uuid::new_v4();
        self.ledger().register(storage, &[], Uuid::new_v4()).unwrap();
        storage
    }
}

impl Conforming for Bench {
    fn ledger(&self) -> Arc<dyn Ledger> {
        Arc::new(Bench::ledger(self))
    }

    fn reopen(&mut self) {
        Bench::reopen(self);
    }
}

/// A ledger with a prefix of its own, in an etcd that other tests share.
pub(in crate::ledger) struct EtcdBench {
    settings: EtcdSettings,
    kept: HistoryLimits,
    ledger: Arc<EtcdLedger>,
}

impl EtcdBench {
    pub(in crate::ledger) fn at(settings: EtcdSettings, kept: HistoryLimits) -> EtcdBench {
        let ledger = Arc::new(EtcdLedger::with_history_limits(&settings, kept).unwrap());
        EtcdBench { settings, kept, ledger }
    }
}

impl Conforming for EtcdBench {
    fn ledger(&self) -> Arc<dyn Ledger> {
        Arc::clone(&self.ledger) as Arc<dyn Ledger>
    }

    fn reopen(&mut self) {
        self.ledger = Arc::new(EtcdLedger::with_history_limits(&self.settings, self.kept).unwrap());
    }
}

/// Runs a test against the local ledger, and then against the ledger in etcd.
pub(super) fn each(test: impl Fn(&mut dyn Conforming)) {
    each_keeping(HistoryLimits { requests: 1000, ids: 1000 }, test);
}

pub(super) fn each_keeping(kept: HistoryLimits, test: impl Fn(&mut dyn Conforming)) {
    println!("of the store's own ledger:");
    test(&mut Bench::with_history_limits(kept));
    if let Some(server) = EtcdServer::shared() {
        println!("of the ledger in etcd:");
        test(&mut EtcdBench::at(server.settings(), kept));
    }
}
