//! The ledger of a fleet: the transactions of the protocol, in etcd.
//!
//! `client` calls etcd's JSON gateway, and `wire` has the gateway's messages. `keys` lists the ledger's keys, and `rows`
//! their values. Every read is one linearizable transaction. Every write is a transaction that compares the keys that it
//! was derived from, so it either changes the state that it has read or does nothing.

mod acknowledgements;
mod client;
mod deleted_tenants;
mod failure;
mod history;
pub(super) mod holdings;
mod keys;
mod liveness;
mod members;
pub(super) mod membership;
mod neighbours;
mod observer;
mod pace;
mod retirement;
mod roster;
mod rows;
mod submissions;
#[cfg(test)]
mod tests;
mod transactions;
mod trial;
mod watermarks;
mod wire;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use uuid::Uuid;

use self::client::Client;
use self::keys::EtcdKeyNames;
use self::members::{DaemonSession, IdentityClaimMode};
use self::retirement::RetireWhen;
use self::rows::Members;
use self::wire::{Compare, Int};
use super::baseline::Baseline;
use super::fleet::{Census, StorageProgress, StorageStatus};
use super::local::{DEFAULT_HISTORY_LIMITS, HistoryLimits};
use super::markers::Applied;
use super::request::{Request, RequestName, Submitted};
use super::trouble::{Lasting, Trouble};
use super::{Ledger, Token};
use crate::config::EtcdSettings;
use crate::error::Result;
use crate::key::Tenant;
use crate::scope::{Generation, Mode, Scope};

/// The ledger of a fleet, stored under one key prefix in etcd.
#[derive(Debug)]
pub struct EtcdLedger {
    client: Client,
    keys: EtcdKeyNames,
    name: String,
    kept: HistoryLimits,
    /// The ledger's UUID at the first read. If it changes, the prefix was emptied or replaced, and is refused.
    ledger_id: OnceLock<Uuid>,
    /// The sessions of the stores that this process has registered.
    sessions: Mutex<BTreeMap<Uuid, DaemonSession>>,
    /// A cache of the fleet's members, with the revision of the key `mver` (the members' version) at which they were read.
    members: Mutex<Option<(Int, Arc<Members>)>>,
    host: String,
    /// The directory of the daemon's store. This and `lock` are `None` if the ledger is not used by a daemon.
    store_path: Option<String>,
    /// Identifies the ledger file that this daemon has locked, by boot ID, device and inode. No other process can lock it.
    lock: Option<String>,
    /// Locked while a session is renewed.
    renewing: Mutex<()>,
    /// The last polled progress of each store in `sessions`, with comparisons that succeed while it is still current.
    standings: Mutex<BTreeMap<Uuid, (Vec<Compare>, StorageProgress)>>,
    /// Each scope's last removal from before this store joined the fleet. The first poll sets them, and they are read once.
    before_joining: OnceLock<Mutex<Applied>>,
    /// The list of tenants that the daemon last compared with etcd, with the store's identity and the time.
    recorded_tenants: Mutex<Option<(Uuid, BTreeSet<Tenant>, Instant)>>,
    /// The number of members, as last counted.
    fleet_size: AtomicUsize,
    /// Whether recording the complete requests has failed. The next poll then tries again.
    has_unrecorded_completions: AtomicBool,
    /// The numbers of present and absent members, as last counted.
    census: Mutex<Option<Census>>,
    /// The ongoing failure to write to etcd, if any.
    write_trouble: Lasting,
    /// Whether a key that is not this ledger's was seen below its prefix since the members were last counted.
    saw_foreign_key: AtomicBool,
    has_logged_foreign_key: AtomicBool,
    /// A warning for the operator that another fleet's prefix overlaps this one.
    advice: Mutex<Option<String>>,
}

impl EtcdLedger {
    /// Creates a handle on the ledger that these settings name, without contacting etcd.
    ///
    /// # Errors
    /// The errors of reading the certificates.
    pub fn new(settings: &EtcdSettings) -> Result<EtcdLedger> {
        Ok(EtcdLedger {
            client: Client::new(settings)?,
            keys: EtcdKeyNames::for_prefix(&settings.prefix),
            name: format!("etcd://{}/{}", settings.endpoints.join(","), settings.prefix),
            kept: DEFAULT_HISTORY_LIMITS,
            ledger_id: OnceLock::new(),
            sessions: Mutex::default(),
            members: Mutex::default(),
            standings: Mutex::default(),
            before_joining: OnceLock::new(),
            recorded_tenants: Mutex::default(),
            fleet_size: AtomicUsize::new(0),
            has_unrecorded_completions: AtomicBool::new(false),
            census: Mutex::default(),
            write_trouble: Lasting::default(),
            saw_foreign_key: AtomicBool::new(false),
            has_logged_foreign_key: AtomicBool::new(false),
            advice: Mutex::default(),
            host: host_name(),
            store_path: None,
            lock: None,
            renewing: Mutex::default(),
        })
    }

    #[cfg(test)]
    pub(super) fn with_history_limits(settings: &EtcdSettings, kept: HistoryLimits) -> Result<EtcdLedger> {
        Ok(EtcdLedger { kept, ..EtcdLedger::new(settings)? })
    }
}

/// The name of this host in the fleet. A container's own host name is not that of its node.
fn host_name() -> String {
    let given = std::env::var("FENCEFS_NODE_NAME").ok().filter(|name| !name.is_empty());
    given.unwrap_or_else(|| rustix::system::uname().nodename().to_string_lossy().into_owned())
}

impl Ledger for EtcdLedger {
    fn coordinator(&self) -> String {
        self.name.clone()
    }

    fn identity(&self) -> Result<Option<Uuid>> {
        self.get_or_create_id().map(Some)
    }

    fn raise(&self, least: Generation) -> Result<()> {
        self.raise_highest_generation_to(least)
    }

    fn register(&self, storage: Uuid, known: &[Token], next: Token) -> Result<()> {
        self.join(storage, known, next, IdentityClaimMode::ByToken).map(drop)
    }

    fn submit(&self, scope: &Scope, mode: Mode, id: Option<&str>) -> Result<Submitted> {
        self.submit_request(scope, mode, id)
    }

    fn bumped(&self) -> Result<Generation> {
        let [bump] = self.read_keys([&self.keys.last_generation_bump_key()])?;
        rows::parse_bump_generation(&bump)
    }

    fn standing(&self, storage: Uuid) -> Result<StorageProgress> {
        self.poll_storage_progress(storage)
    }

    fn baseline(&self) -> Result<Baseline> {
        let [floors, baselines] =
            self.read([self.keys.range_of_kind("floor"), self.keys.range_of_kind("baseline")])?;
        self.parse_epoch_baseline(&floors, &baselines)
    }

    fn is_request(&self, generation: Generation, mark: Uuid) -> Result<bool> {
        self.request_has_nonce(generation, mark)
    }

    fn ack(&self, storage: Uuid, scope: &Scope, generation: Generation) -> Result<()> {
        self.acknowledge(storage, scope, generation)
    }

    fn note_failure(&self, generation: Generation, error: &str) -> Result<()> {
        self.record_failure(generation, error)
    }

    fn request(&self, name: &RequestName) -> Result<Request> {
        match name {
            RequestName::Id(id) => self.request_by_id(id),
            RequestName::Generation(generation) => self.request_by_generation(*generation),
        }
    }

    fn requests(&self) -> Result<Vec<Request>> {
        self.every_request()
    }

    fn unfinished(&self) -> Result<BTreeMap<Generation, Scope>> {
        self.incomplete_requests()
    }

    fn poll_every(&self) -> Option<Duration> {
        Some(self.jittered_intervals().poll)
    }

    fn watch(&self, heard: &dyn Fn()) -> Result<()> {
        self.watch_requests(heard)
    }

    fn storages(&self) -> Result<Vec<StorageStatus>> {
        Ok(self.list_stores_with_acks()?.into_iter().map(|entry| entry.status).collect())
    }

    fn census(&self) -> Option<Census> {
        *self.census.lock()
    }

    fn unrecorded(&self) -> Option<Trouble> {
        self.write_trouble.now()
    }

    fn advice(&self) -> Option<String> {
        self.advice.lock().clone()
    }

    fn leave(&self, storage: Uuid) {
        self.end_session(storage);
    }

    /// Fails at once if etcd is known to be unreachable, because the status calls this and must not wait.
    fn highest(&self) -> Result<Generation> {
        self.client.fail_if_known_unreachable()?;
        let [seq] = self.read_keys([&self.keys.highest_generation_key()])?;
        rows::parse_generation_or_zero(&seq)
    }

    fn forget(&self, storage: Uuid) -> Result<()> {
        self.retire(storage, RetireWhen::Always)
    }

    fn forget_absent(&self, storage: Uuid) -> Result<()> {
        self.retire(storage, RetireWhen::Absent)
    }
}

#[cfg(any(test, feature = "fuzzing"))]
/// A fuzz target: parses `bytes` as each type of response, and its values as each type of row.
pub(super) fn fuzz(bytes: &[u8]) {
    use wire::{
        Authenticated, EtcdErrorResponse, LeaseGranted, LeaseRenewed, RangeResponse, TxnAnswer, Version,
    };
    drop(
        serde_json::from_slice::<serde_json::Value>(bytes)
            .map(|answer| EtcdErrorResponse::in_response(&answer)),
    );
    drop(serde_json::from_slice::<LeaseGranted>(bytes));
    drop(serde_json::from_slice::<LeaseRenewed>(bytes));
    drop(serde_json::from_slice::<Authenticated>(bytes));
    drop(serde_json::from_slice::<Version>(bytes).map(|version| version.is_at_least((3, 4))));
    let transaction = serde_json::from_slice::<TxnAnswer>(bytes).map(|answer| answer.responses);
    let ranges = transaction.unwrap_or_default().into_iter().filter_map(|response| response.response_range);
    for found in ranges.chain(serde_json::from_slice::<RangeResponse>(bytes)) {
        drop(rows::parse_generation_or_zero(&found));
        drop(rows::parse_registration(&found, &RangeResponse::default()));
        drop(rows::parse_registration(&RangeResponse::default(), &found));
        for entry in &found.kvs {
            drop(rows::parse_highest_requested(entry));
            drop(
                rows::parse_row::<rows::RequestRow>(entry)
                    .map(|row| row.request(crate::scope::Generation(1))),
            );
            drop(rows::parse_row::<rows::DoneRow>(entry));
            drop(rows::parse_row::<rows::BaselineRow>(entry));
            drop(rows::parse_row::<rows::FailedRemovalAttemptsRow>(entry));
        }
    }
}
