//! The ledger: the durable record of removal requests, and of the stores (*storages* in exported names) that have applied
//! them. A single store keeps it in its own file ([`LocalLedger`]), and a fleet shares one in etcd ([`EtcdLedger`]).
//!
//! A *request* has a fixed *scope* (one tenant, or all) and a *generation*, the next number of one sequence. Its *targets*
//! are the stores that are registered when it is made. It is *complete* once each has acknowledged it or was retired. The
//! ledger keeps each scope's *floor* (the highest generation requested), and each store's *watermark* for the scope (the
//! highest acknowledged). A floor above both that watermark and the store's global one is *pending*. So a poll changes
//! nothing, and dropping old requests loses no removal. A deleted tenant's numbers give way to the [`Baseline`].
//!
//! A removal takes these steps. The daemon's *agent* (`control/agent.rs`) drives steps 2 to 6 on each target.
//!
//! 1. [`Ledger::submit`] records the request durably, before the caller gets an answer.
//! 2. The store closes the scope's *fences*, which hide its keys, cancel its unfinished writes and make new writers wait.
//! 3. The store deletes the old values (a logical removal only moves them to the trash), and syncs its disk.
//! 4. [`StorageFile::mark`] writes the *marker*, a durable note in the store's own file that it has applied the request.
//! 5. [`Ledger::ack`] raises the store's watermark. This also acknowledges the earlier requests within the scope.
//! 6. The store opens the fences. The tenants are empty, and their new *epoch* is the request's generation.
//!
//! After a crash, a start closes the fences of all pending removals before it mounts. If there is no marker yet, step 3 is
//! repeated, which is safe because the scope has taken no new value. After a crash between the marker and the
//! acknowledgement, the request is still pending, but the marker covers it: the agent deletes nothing, and does only steps
//! 5 and 6. After the acknowledgement nothing is pending, so the scope starts open. A failed step is retried with the
//! fences closed. `last_requests.rs` detects a ledger restored from a backup, and a [`Token`] detects a copied store.

mod backend;
mod baseline;
mod binding;
mod commit_slot;
mod database;
mod deleted;
mod deleted_tenants;
mod etcd;
mod failure;
mod fleet;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
mod last_requests;
mod local;
mod markers;
mod overlay;
mod request;
mod row;
mod rules;
mod storage;
mod summary;
mod tables;
#[cfg(test)]
pub(crate) mod tests;
mod trouble;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::time::Duration;

use uuid::Uuid;

pub use baseline::Baseline;
pub use database::Database;
pub use etcd::EtcdLedger;
pub(crate) use etcd::holdings::TenantListStage;
pub(crate) use etcd::membership::Membership;
pub use fleet::{Census, StorageProgress, StorageStatus};
pub(crate) use fleet::{FleetMemberStatus, UndeletedStoreFiles};
pub use local::LocalLedger;
pub use markers::Applied;
pub use request::{Pending, Request, RequestName, RequestState, Submitted};
pub use storage::StorageFile;
pub(crate) use summary::summarise_without_copy;
pub use summary::{LedgerSummary, look};
pub use trouble::{Lasting, Trouble};

use crate::error::Result;
use crate::scope::{Generation, Mode, Scope};

/// A random value that changes at each registration. It proves that a store is not a copy or an older state of itself.
pub type Token = Uuid;

/// The transactions of the removal protocol. Each is atomic, and durable once it returns `Ok`. After an error it may still
/// have taken effect, since a reply can be lost, so each may be repeated.
pub trait Ledger: Send + Sync + Debug {
    /// The ledger's name in the status and in messages: `local`, or the URL of etcd.
    fn coordinator(&self) -> String;

    /// The UUID of a fleet's ledger, or `None` for a local ledger.
    fn identity(&self) -> Result<Option<Uuid>> {
        Ok(None)
    }

    /// The generation that `fencefs bump` last moved the ledger to, after a restore from a backup. 0 if it never did.
    fn bumped(&self) -> Result<Generation> {
        Ok(Generation(0))
    }

    /// Makes all future generations exceed `least`. A joining store calls it, so that no new request looks applied to it.
    fn raise(&self, least: Generation) -> Result<()>;

    /// Registers a store, which must then apply all later requests, and stores `next` as its proof of identity. A store
    /// that has registered before must present its last such token among `known`, which has several if replies were lost.
    ///
    /// # Errors
    /// [`crate::error::Kind::Stale`] if the store is retired, or lacks the token because it is a copy or an older state.
    fn register(&self, storage: Uuid, known: &[Token], next: Token) -> Result<()>;

    /// Records a new request durably, or returns the one that was submitted with the same `id`.
    ///
    /// # Errors
    /// [`crate::error::Kind::Invalid`] if `id` was used for another scope or mode.
    fn submit(&self, scope: &Scope, mode: Mode, id: Option<&str>) -> Result<Submitted>;

    /// Reads a consistent snapshot of the removals that a store has acknowledged and has yet to apply. Changes nothing.
    ///
    /// # Errors
    /// [`crate::error::Kind::NotFound`] for an identity that never registered, [`crate::error::Kind::Stale`] for a retired one.
    fn standing(&self, storage: Uuid) -> Result<StorageProgress>;

    /// The removals that a store has not acknowledged yet, one per scope, in order of generation.
    ///
    /// # Errors
    /// As [`Ledger::standing`].
    fn poll(&self, storage: Uuid) -> Result<Vec<Pending>> {
        Ok(self.standing(storage)?.pending)
    }

    /// A fleet's lowest epoch for each tenant name. It is empty in a local ledger, whose store keeps these itself.
    fn baseline(&self) -> Result<Baseline> {
        Ok(Baseline::default())
    }

    /// Whether the request of this generation has the random ID `mark`, and so is not another one made after a restore.
    fn is_request(&self, _generation: Generation, _mark: Uuid) -> Result<bool> {
        Ok(true)
    }

    /// Records that a store has applied a request, and with it every earlier request within its scope. The store's
    /// watermark only rises, so repeating an acknowledgement changes nothing.
    ///
    /// # Errors
    /// [`crate::error::Kind::NotFound`] for an identity that never registered or a generation that was never assigned;
    /// [`crate::error::Kind::Stale`] for a retired identity; [`crate::error::Kind::Invalid`] if the generation is of another scope;
    /// [`crate::error::Kind::StaleGeneration`] if the store has already acknowledged a higher generation of that scope.
    fn ack(&self, storage: Uuid, scope: &Scope, generation: Generation) -> Result<()>;

    /// Records the error of a failed attempt at a request, for people to see. The request stays pending.
    fn note_failure(&self, generation: Generation, error: &str) -> Result<()>;

    /// Looks a request up by its generation or its id.
    ///
    /// # Errors
    /// [`crate::error::Kind::NotFound`] if there is no such request, or it is no longer kept.
    fn request(&self, name: &RequestName) -> Result<Request>;

    /// Every request that is kept, oldest first.
    fn requests(&self) -> Result<Vec<Request>>;

    /// The generation and scope of each incomplete request. The cost does not grow with the ledger's history.
    fn unfinished(&self) -> Result<BTreeMap<Generation, Scope>>;

    /// How often to poll for other hosts' changes. `None` if no other host can change this ledger.
    fn poll_every(&self) -> Option<Duration> {
        None
    }

    /// Blocks for a while, and calls `heard` when the requests may have changed. It is only a hint: polls are still needed.
    fn watch(&self, _heard: &dyn Fn()) -> Result<()> {
        Ok(())
    }

    /// Every current or retired store of the fleet. Empty for a local ledger.
    fn storages(&self) -> Result<Vec<StorageStatus>> {
        Ok(Vec::new())
    }

    /// The numbers of present and absent stores, as last counted. `None` for a local ledger.
    fn census(&self) -> Option<Census> {
        None
    }

    /// The ongoing failure to write to etcd, if any. It is answered from memory.
    fn unrecorded(&self) -> Option<Trouble> {
        None
    }

    /// A warning for the operator about a problem that does not stop the ledger, such as overlapping prefixes in etcd.
    fn advice(&self) -> Option<String> {
        None
    }

    /// Tells the fleet that a store's daemon is stopping cleanly. Skipped if the coordinator is known to be unreachable.
    fn leave(&self, _storage: Uuid) {}

    /// The highest generation that the ledger has assigned.
    fn highest(&self) -> Result<Generation>;

    /// Retires a store identity for good: no request waits for it, and its acknowledgements are refused.
    ///
    /// # Errors
    /// [`crate::error::Kind::NotFound`] for an identity that never registered.
    fn forget(&self, storage: Uuid) -> Result<()>;

    /// Like [`Ledger::forget`], but only if the store's daemon is not running.
    ///
    /// # Errors
    /// [`crate::error::Kind::Busy`] if the daemon runs, since it would keep serving values that later removals report as removed.
    fn forget_absent(&self, storage: Uuid) -> Result<()> {
        self.forget(storage)
    }
}
