//! A store's own durable state: its identity, registration tokens, applied removals and tenants' lowest epochs.

use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard, RwLock};
use redb::{ReadableTable, WriteTransaction};
use uuid::Uuid;

use super::baseline::Baseline;
use super::database::{Database, WriteOutcome};
use super::markers::Applied;
use super::tables::{self, LastRequests};
use super::{Ledger, Token};
use crate::config::limits;
use crate::error::Result;
use crate::key::{Epoch, Tenant};
use crate::scope::{Generation, Scope};

/// The store's own part of `ledger.redb`.
#[derive(Debug)]
pub struct StorageFile {
    database: Arc<Database>,
    identity: RwLock<Uuid>,
    /// The markers, which say which removals the store has applied. This copy changes only after the change is durable.
    applied: RwLock<Arc<Applied>>,
    /// The removals that the fleet had before this store joined. They delete nothing here, but count for the epochs.
    before_joining: RwLock<Applied>,
    baseline: RwLock<Arc<Baseline>>,
    /// The random ID of the fleet's baseline (lowest epochs) that this process adopted last. Locked while it adopts one.
    pub(super) followed_baseline: Mutex<Option<Uuid>>,
    tokens: Mutex<RegistrationTokens>,
    /// The last request of the fleet for each scope: a copy of the table `LAST_REQUEST_BY_SCOPE`.
    last_requests: Mutex<LastRequests>,
}

/// Each proof of identity that the ledger may have for this store, oldest first. There are several if replies were lost.
#[derive(Debug)]
struct RegistrationTokens {
    known: Vec<Token>,
    /// Whether this process made the last token in `known`, and may therefore offer it to the ledger again.
    last_is_own: bool,
}

impl StorageFile {
    /// Loads the store's identity, registration tokens, applied removals and lowest epochs from its file.
    pub fn open(database: Arc<Database>) -> Result<StorageFile> {
        let (applied, known, asked) = database.read(|tx| {
            let mut known = Vec::new();
            for entry in tx.open_table(tables::REGISTRATION_TOKENS)?.iter()? {
                known.push(Uuid::from_u128(entry?.1.value()));
            }
            Ok((
                tables::read_applied_markers(&tx.open_table(tables::HIGHEST_APPLIED)?)?,
                known,
                tables::last_requests(tx)?,
            ))
        })?;
        let tokens = Mutex::new(RegistrationTokens { known, last_is_own: false });
        let identity = database.read(tables::read_reassigned_store_uuid)?.unwrap_or(database.storage());
        Ok(StorageFile {
            identity: RwLock::new(identity),
            baseline: RwLock::new(Arc::new(database.read(tables::read_epoch_baseline)?)),
            followed_baseline: Mutex::default(),
            database,
            applied: RwLock::new(Arc::new(applied)),
            before_joining: RwLock::default(),
            tokens,
            last_requests: Mutex::new(asked),
        })
    }

    /// The store's identity. It changes only if a copy of the store runs in the same fleet.
    pub fn identity(&self) -> Uuid {
        *self.identity.read()
    }

    /// Switches the store to a new `identity`, which the ledger has registered with `token`. The old identity's tokens are
    /// dropped, so that no version of fencefs can register this store under the old identity again.
    pub(super) fn change_identity(&self, identity: Uuid, token: Token) -> Result<()> {
        let mut tokens = self.tokens.lock();
        self.database.write(|tx| {
            tx.open_table(tables::IDENTITY)?
                .insert(tables::REPLACEMENT_UUID_KEY, identity.to_string().as_str())?;
            replace_registration_tokens(tx, &[token])?;
            Ok(WriteOutcome::Changed(()))
        })?;
        *tokens = RegistrationTokens { known: vec![token], last_is_own: false };
        *self.identity.write() = identity;
        Ok(())
    }

    pub(super) fn database(&self) -> &Arc<Database> {
        &self.database
    }

    pub(super) fn last_requests(&self) -> MutexGuard<'_, LastRequests> {
        self.last_requests.lock()
    }

    /// The last removal of each scope that the store has applied. All of them are durable.
    pub fn applied(&self) -> Arc<Applied> {
        self.applied.read().clone()
    }

    /// The tenant's epoch on this disk: the generation of the last applied removal that covers the tenant.
    pub fn epoch_of(&self, tenant: &Tenant) -> Epoch {
        self.applied.read().epoch_of(tenant)
    }

    pub(crate) fn note_removals_before_joining(&self, removals: Applied) {
        *self.before_joining.write() = removals;
    }

    pub(crate) fn removals_before_joining(&self) -> Applied {
        self.before_joining.read().clone()
    }

    /// The epoch that programs see for a tenant whose epoch on this disk is `stored`. It is the same on all hosts.
    pub(crate) fn epoch_shown_to_programs(&self, tenant: &Tenant, stored: Epoch) -> Epoch {
        // Read the baseline (the lowest epoch) last, because it is raised before the removals that it replaces are dropped.
        let removed = self.before_joining.read().epoch_of(tenant).max(stored);
        removed.max(self.baseline.read().lowest_epoch_of(tenant).into())
    }

    pub(crate) fn epoch_baseline(&self) -> Arc<Baseline> {
        self.baseline.read().clone()
    }

    /// Raises each name's lowest epoch to that in `other`, on disk and then in memory. Only one thread at a time may do so.
    pub(crate) fn raise_epoch_baseline(&self, other: &Baseline) -> Result<()> {
        let before = self.epoch_baseline();
        let raised = before.merged(other);
        if raised == *before {
            return Ok(());
        }
        self.database.write(|tx| {
            tables::replace_epoch_baseline(tx, &raised)?;
            step!("ledger.baseline");
            Ok(WriteOutcome::Changed(()))
        })?;
        *self.baseline.write() = Arc::new(raised);
        let baseline = self.epoch_baseline();
        self.before_joining
            .write()
            .tenants
            .retain(|tenant, removed| *removed > baseline.lowest_epoch_of(tenant));
        Ok(())
    }

    /// Forgets in memory which removals of these tenants were applied, after that was deleted from the file.
    pub(super) fn forget_applied_removals(&self, tenants: &[&Tenant]) {
        let mut applied = self.applied.write();
        for tenant in tenants {
            Arc::make_mut(&mut *applied).tenants.remove(*tenant);
        }
    }

    /// Whether a request has been applied, even if its tenant was since deleted and the record of the removal dropped.
    pub(crate) fn has_finished_removal(&self, scope: &Scope, generation: Generation) -> bool {
        let is_dropped = |tenant| {
            generation <= self.epoch_baseline().lowest_epoch_of(tenant)
                && !self.last_requests().contains_key(scope)
        };
        self.covers(scope, generation) || scope.tenant().is_some_and(is_dropped)
    }

    /// Whether the store has recorded this removal as applied, or a later one that includes it.
    pub fn covers(&self, scope: &Scope, generation: Generation) -> bool {
        self.applied.read().covers(scope, generation)
    }

    /// Records a removal as applied, on the disk first and then in memory. `deleted` counts the records that it deleted.
    pub fn mark(&self, scope: &Scope, generation: Generation, deleted: u64) -> Result<()> {
        self.database.write(|tx| {
            let mut applied = tx.open_table(tables::HIGHEST_APPLIED)?;
            let key = tables::scope_key(scope);
            let before = applied.get(key)?.map_or(0, |entry| entry.value());
            if before >= generation.0 {
                return Ok(WriteOutcome::Unchanged(()));
            }
            applied.insert(key, generation.0)?;
            tables::record_deleted_count(tx, scope, generation, deleted)?;
            step!("ledger.marker");
            Ok(WriteOutcome::Changed(()))
        })?;
        step!("ledger.marked");
        Arc::make_mut(&mut *self.applied.write()).advance(scope, generation);
        Ok(())
    }

    /// Records several removals as applied, in one transaction. The store must hold no value that they would remove.
    pub(crate) fn write_applied_markers(&self, removed: &Applied) -> Result<()> {
        let mut newer = removed.generations_by_scope();
        newer.retain(|(scope, generation)| !self.covers(scope, *generation));
        if newer.is_empty() {
            return Ok(());
        }
        self.database.write(|tx| {
            let mut applied = tx.open_table(tables::HIGHEST_APPLIED)?;
            for (scope, generation) in &newer {
                applied.insert(tables::scope_key(scope), generation.0)?;
            }
            Ok(WriteOutcome::Changed(()))
        })?;
        let mut applied = self.applied.write();
        for (scope, generation) in &newer {
            Arc::make_mut(&mut *applied).advance(scope, *generation);
        }
        Ok(())
    }

    /// Registers this store with a ledger, under a new random token that will prove its identity at the next start.
    ///
    /// # Errors
    /// The errors of [`Ledger::register`] and of the disk.
    pub fn register_with(&self, ledger: &dyn Ledger) -> Result<()> {
        let next = self.prepare()?;
        let known = self.known_tokens();
        ledger.register(self.identity(), &known, next)?;
        self.registered(next)
    }

    /// The identity tokens that this store has offered at registrations. A ledger that knows the store has one of them.
    pub fn known_tokens(&self) -> Vec<Token> {
        self.tokens.lock().known.clone()
    }

    /// Returns the token for the next registration. It is written to the disk before the ledger gets it, so the store can
    /// prove its identity even if the reply is lost. The next start then keeps that token, which the ledger may have, but
    /// offers a new one. If it offered the same token, a copy of the disk from that time would pass as the original.
    pub fn prepare(&self) -> Result<Token> {
        let mut tokens = self.tokens.lock();
        let full = tokens.known.len() >= limits::OPEN_TOKENS;
        if let Some(last) = tokens.known.last()
            && (tokens.last_is_own || full)
        {
            return Ok(*last);
        }
        let next = Uuid::new_v4();
        let known: Vec<Token> = tokens.known.iter().copied().chain([next]).collect();
        self.write_registration_tokens(&known)?;
        *tokens = RegistrationTokens { known, last_is_own: true };
        Ok(next)
    }

    /// Records that the ledger has accepted `token` as this store's proof of identity, and drops all earlier tokens.
    pub fn registered(&self, token: Token) -> Result<()> {
        let mut tokens = self.tokens.lock();
        self.write_registration_tokens(&[token])?;
        // The next registration must offer a new token, so that a disk copy which still has this token is detected.
        *tokens = RegistrationTokens { known: vec![token], last_is_own: false };
        Ok(())
    }

    fn write_registration_tokens(&self, known: &[Token]) -> Result<()> {
        self.database.write(|tx| {
            replace_registration_tokens(tx, known)?;
            Ok(WriteOutcome::Changed(()))
        })
    }
}

fn replace_registration_tokens(tx: &WriteTransaction, known: &[Token]) -> Result<()> {
    let mut tokens = tx.open_table(tables::REGISTRATION_TOKENS)?;
    tokens.retain(|_, _| false)?;
    for (n, token) in known.iter().enumerate() {
        tokens.insert(n as u64, token.as_u128())?;
    }
    Ok(())
}
