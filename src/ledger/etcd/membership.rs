//! Keeps a daemon's store a member of its fleet, under an identity that no other running daemon has.
//!
//! A copy of a store has the identity and the token of its original. Three rules keep removals true, and
//! `control/model/copies.rs` checks them:
//!
//! 1. A store that starts while another daemon runs under its identity takes a new identity.
//! 2. A running daemon that finds its identity taken, as after a partition, takes a new identity too.
//! 3. Under any identity, a store has acknowledged no more than its own disk has applied.
//!
//! To learn whether its original runs, a store that starts waits until that renews its lease in etcd, or until the renewal
//! is overdue. A restart of etcd begins that wait anew.
//!
//! # The stores of a fleet (docs/reference/removals.md)
//!
//! - A [copy of a store](../removals.md#copies-and-moved-drives) keeps its values, but never serves those that were
//!   removed since it was made.
//! - When you [retire a store](../removals.md#retiring-a-host), a crashed daemon still counts as running for about 20
//!   seconds, or longer with thousands of hosts.
//!   A retired store stays refused even when the fleet no longer lists it.
//! - A host appears under its host name, or under `FENCEFS_NODE_NAME` from the daemon's environment.

use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Instant;

use parking_lot::RwLock;
use uuid::Uuid;

use super::EtcdLedger;
use super::liveness::Liveness;
use super::members::IdentityClaimMode;
use super::watermarks::not_a_member_error;
use super::wire::Int;
use crate::config::EtcdSettings;
use crate::error::{Kind, Result};
use crate::ledger::Token;
use crate::ledger::fleet::StorageProgress;
use crate::ledger::storage::StorageFile;
use crate::scope::Generation;
use crate::sync::spawn;

/// A store's membership in its fleet: the store's own ledger file, and the fleet's ledger in etcd.
#[derive(Debug)]
pub(crate) struct Membership {
    ledger: Arc<EtcdLedger>,
    storage: Arc<StorageFile>,
    /// A change of identity that has failed halfway. Its next attempt must not register a further member.
    /// The lock is held for writing while the identity changes.
    unfinished: RwLock<Option<NewIdentity>>,
}

#[derive(Debug, Clone, Copy)]
struct NewIdentity {
    storage: Uuid,
    token: Token,
    /// The ledger's generation when the original of this copied store joined. The copy must apply every later removal.
    first: Generation,
}

impl Membership {
    /// Does not contact etcd yet. `path` is the store's directory, and `boot_id` is empty if it is unknown.
    pub(crate) fn new(
        settings: &EtcdSettings,
        storage: Arc<StorageFile>,
        path: &Path,
        boot_id: &str,
    ) -> Result<Membership> {
        let mut ledger = EtcdLedger::new(settings)?;
        ledger.store_path = Some(path.to_string_lossy().into_owned());
        ledger.lock = Some(match storage.database().device_and_inode() {
            Some((device, inode)) if !boot_id.is_empty() => format!("{boot_id} {device} {inode}"),
            _ => Uuid::new_v4().to_string(),
        });
        let ledger = Arc::new(ledger);
        let weak = Arc::downgrade(&ledger);
        spawn("fencefs-lease", move || keep_renewing_session(&weak))?;
        Ok(Membership { ledger, storage, unfinished: RwLock::new(None) })
    }

    pub(crate) fn ledger(&self) -> &Arc<EtcdLedger> {
        &self.ledger
    }

    /// Joins the fleet at a start. `progress` is called with a phase and a count while the start waits.
    pub(crate) fn join_fleet_at_start(&self, progress: &mut dyn FnMut(&str, u64)) -> Result<()> {
        self.storage.join_fleet_with(&*self.ledger, || self.register(progress))
    }

    /// Polls the store's progress. If a copy has taken the store's identity, the store first joins under a new one.
    pub(crate) fn poll_storage_progress(&self) -> Result<StorageProgress> {
        let unchanging = self.unfinished.read();
        let standing = self.ledger.poll_storage_progress(self.storage.identity());
        drop(unchanging);
        if !standing.as_ref().is_err_and(|e| e.kind() == Kind::Stale) {
            return standing;
        }
        let mut unfinished = self.unfinished.write();
        let identity = self.storage.identity();
        if let Some(other) = self.ledger.registration_by_other_daemon(identity)? {
            self.storage.require_ledger_not_rolled_back(
                &*self.ledger,
                &self.ledger.read_storage_progress(identity)?,
            )?;
            self.rejoin_fleet_under_new_uuid(&mut unfinished, &other.host)?;
        }
        self.ledger.poll_storage_progress(self.storage.identity())
    }

    fn register(&self, progress: &mut dyn FnMut(&str, u64)) -> Result<()> {
        let mut unfinished = self.unfinished.write();
        if let Some(new) = *unfinished {
            self.join_as(new)?;
            *unfinished = None;
            return Ok(());
        }
        let identity = self.storage.identity();
        let next = self.storage.prepare()?;
        let known = self.storage.known_tokens();
        let began = Instant::now();
        let mut tell = |host: &str| {
            let phase = format!("seconds of waiting to see whether this store still runs on host {host}");
            progress(&phase, began.elapsed().as_secs());
            Ok(())
        };
        let mut silent_session = Int(0);
        while !self.ledger.join(identity, &known, next, IdentityClaimMode::IfVacant { silent_session })? {
            match self.ledger.watch_session(identity, &mut tell)? {
                Liveness::Silent { session } => silent_session = session,
                Liveness::Running { host } | Liveness::Stopped { host } => {
                    return self.rejoin_fleet_under_new_uuid(&mut unfinished, &host);
                }
            }
        }
        self.storage.registered(next)?;
        let missed = self.ledger.retract_unapplied_acknowledgements(&self.storage)?;
        if missed > 0 {
            log::warn!(
                "this store is an older state of storage {identity}: it lacks {missed} of its removals, and \
                 carries them out now"
            );
        }
        Ok(())
    }

    /// Joins under a new identity, and leaves the old one to the daemon on `other_host`.
    fn rejoin_fleet_under_new_uuid(
        &self,
        unfinished: &mut Option<NewIdentity>,
        other_host: &str,
    ) -> Result<()> {
        let new = match *unfinished {
            Some(new) => new,
            None => *unfinished.insert(self.choose_identity(other_host)?),
        };
        self.join_as(new)?;
        *unfinished = None;
        Ok(())
    }

    fn choose_identity(&self, other_host: &str) -> Result<NewIdentity> {
        let old = self.storage.identity();
        let first = self.ledger.last_registration(old)?.ok_or_else(|| not_a_member_error(old))?.first;
        let storage = Uuid::new_v4();
        log::warn!(
            "another daemon, on host {other_host}, uses the identity {old}, so one of the two stores is a copy. \
             This store becomes storage {storage}, and removals wait for both"
        );
        Ok(NewIdentity { storage, token: Uuid::new_v4(), first })
    }

    /// Registers the new identity in etcd before it goes to the disk, so that removals wait for it even if the disk fails.
    fn join_as(&self, new: NewIdentity) -> Result<()> {
        let old = self.storage.identity();
        self.ledger.join(
            new.storage,
            &[new.token],
            new.token,
            IdentityClaimMode::AsCopy { first: new.first },
        )?;
        self.ledger.acknowledge_under_new_identity(new.storage, &self.storage.applied(), new.first)?;
        self.storage.change_identity(new.storage, new.token)?;
        self.ledger.sessions.lock().remove(&old);
        self.ledger.standings.lock().remove(&old);
        Ok(())
    }
}

/// Renews the etcd lease even while nobody polls, as during a scan. Otherwise a copy of the store would take its identity.
fn keep_renewing_session(ledger: &Weak<EtcdLedger>) {
    while let Some(ledger) = ledger.upgrade() {
        let pace = ledger.intervals_without_jitter();
        let mut pause = pace.poll;
        if let Some(storage) = ledger.sole_storage_with_session()
            && let Err(e) = ledger.renew_session_if_due(storage)
        {
            log::debug!("cannot renew this daemon's session: {e}");
            pause = pace.renew;
        }
        drop(ledger);
        std::thread::sleep(pause);
    }
}
