//! The members of a fleet: registers stores, keeps their sessions alive under etcd leases, and counts them.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use serde_json::json;
use uuid::Uuid;

use super::EtcdLedger;
use super::rows::{self, Members, Registration, SessionRow, StorageRow};
use super::wire::{Compare, EtcdTransactionOp, Int, LeaseGranted, LeaseRenewed, RangeResponse};
use crate::error::{Error, Kind, Result};
use crate::ledger::Token;
use crate::ledger::fleet::Census;
use crate::ledger::local::now_ms;
use crate::ledger::row;
use crate::ledger::rules::Member;
use crate::scope::{Generation, Scope};

/// A running daemon's session, a key under an etcd lease. It shows presence only: a store stays a member without it.
#[derive(Debug, Clone, Copy)]
pub(super) struct DaemonSession {
    pub(super) token: Token,
    lease: Int,
    lease_length: Duration,
    renewed: Instant,
    /// When the daemon last wrote its heartbeat to the etcd key `seen`. That key stays after the daemon's lease expires.
    last_heartbeat: Instant,
    /// The revision of the registration before this daemon's, or 0 if there was none.
    previous_revision: Int,
}

impl DaemonSession {
    /// Whether this daemon's store is new to the fleet, so that no earlier daemon has registered it.
    pub(super) fn is_storages_first_join(&self) -> bool {
        self.previous_revision == Int(0)
    }
}

/// What is checked when a daemon registers its store's ID in etcd, given that another daemon may use the same ID.
#[derive(Debug, Clone, Copy)]
pub(super) enum IdentityClaimMode {
    /// Only the store's registration token is checked, even if another daemon has a session under this identity.
    ByToken,
    /// No other daemon may have an etcd session, except that of revision `silent_session`, which has stopped renewing.
    IfVacant { silent_session: Int },
    /// The store is a copy that takes a new identity. It is not empty, so it must apply all removals after `first`.
    AsCopy { first: Generation },
}

impl EtcdLedger {
    /// Registers a store. Returns `false`, and changes nothing, if the claim is `IfVacant` and another daemon may run.
    pub(super) fn join(
        &self,
        storage: Uuid,
        known: &[Token],
        next: Token,
        claim: IdentityClaimMode,
    ) -> Result<bool> {
        self.get_or_create_id()?;
        self.check_for_overlapping_ledgers()?;
        self.count()?;
        let mut session = self.grant_session(next)?;
        let session_key = self.keys.session(storage);
        let mine = self.keys.store_registration_key(storage);
        let gone = self.keys.retired_storage_key(storage);
        let seq = self.keys.highest_generation_key();
        let mut has_tried = false;
        let has_joined = self.retry_until_committed(|| {
            let [found, retired, highest, bump, earlier] =
                self.read_keys([&mine, &gone, &seq, &self.keys.last_generation_bump_key(), &session_key])?;
            let bumped = rows::parse_bump_generation(&bump)?;
            let before = self.parse_registration(storage, &found, &retired)?;
            if has_tried && before.as_ref().is_some_and(|m| m.token == next && !m.retired) {
                return Ok(Some(true));
            }
            let is_new = before.is_none();
            let row = found.first_entry().map(rows::parse_row::<StorageRow>).transpose()?;
            // A ledger restored from backup may hold an outdated registration token. Accept it once after `fencefs bump`.
            let excused = row.as_ref().filter(|row| row.bumped < bumped).map(|row| row.token);
            let known: Vec<Token> = known.iter().copied().chain(excused).collect();
            Member::after_registration(before, &known, next)?;
            let mut compare = vec![
                Compare::has_mod_revision(&mine, found.first_mod_revision()),
                Compare::has_mod_revision(&gone, retired.first_mod_revision()),
            ];
            if let IdentityClaimMode::IfVacant { silent_session } = claim {
                if self.may_another_daemon_be_running(&earlier, silent_session)? {
                    return Ok(Some(false));
                }
                compare.push(Compare::has_mod_revision(&session_key, earlier.first_mod_revision()));
            }
            session.previous_revision = found.first_mod_revision();
            // Read before `heartbeat_put_op` reads the clock, so that the last contact does not predate the registration.
            let host = self.host.clone();
            let registered_ms = now_ms();
            let mut change = vec![self.session_put_op(storage, &session), self.heartbeat_put_op(storage)];
            let first = match (row, claim) {
                (Some(row), _) => row.first,
                (None, IdentityClaimMode::AsCopy { first }) => first,
                (None, _) => rows::parse_generation_or_zero(&highest)?,
            };
            let row = StorageRow {
                token: next,
                first,
                host,
                registered_ms,
                bumped,
                path: self.store_path.clone(),
                follows_baseline: true,
            };
            change.push(EtcdTransactionOp::put(&mine, row::to_text(&row)));
            if is_new {
                // Acknowledge all removals up to the generation `first`, since a new store has no value that they cover.
                compare.push(Compare::has_mod_revision(&seq, highest.first_mod_revision()));
                change.push(EtcdTransactionOp::put(
                    &self.keys.acknowledgement_key(storage, &Scope::Global),
                    super::keys::encode_generation(first),
                ));
                change.push(EtcdTransactionOp::put(&self.keys.members_version_key(), storage.to_string()));
            }
            step!("ledger.register");
            has_tried = true;
            Ok(self.commit_if_unchanged(compare, change)?.then_some(true))
        })?;
        if !has_joined {
            return Ok(false);
        }
        self.sessions.lock().insert(storage, session);
        self.mark_completed_removals_or_warn(&Scope::Global, Generation(u64::MAX), None);
        // Count again, now that this store is a member.
        self.count()?;
        Ok(true)
    }

    /// All members, cached by the member list's revision `mver`. To detect a change, the caller's commit must check `mver`.
    pub(super) fn fleet_members_cached_by_revision(&self, mver: Int) -> Result<Arc<Members>> {
        if let Some((of, members)) = &*self.members.lock()
            && *of == mver
        {
            return Ok(Arc::clone(members));
        }
        let [storages, retired] = self.read_paged(["storage", "retired"])?;
        let members = Arc::new(self.to_members(&storages, &retired)?);
        // The read takes several calls, so cache the list only if no member came or went meanwhile.
        let [now] = self.read_keys([&self.keys.members_version_key()])?;
        if now.first_mod_revision() == mver {
            *self.members.lock() = Some((mver, Arc::clone(&members)));
        }
        Ok(members)
    }

    pub(super) fn to_members(&self, storages: &RangeResponse, retired: &RangeResponse) -> Result<Members> {
        Members::from_rows(storages, retired, |kind, entry| self.storage_in_key(kind, entry))
    }

    /// Whether an etcd session may be another running daemon's. Not so if it names the ledger file that this daemon locked.
    fn may_another_daemon_be_running(&self, session: &RangeResponse, silent_session: Int) -> Result<bool> {
        let Some(entry) = session.first_entry() else { return Ok(false) };
        Ok(entry.mod_revision != silent_session && rows::parse_row::<SessionRow>(entry)?.lock != self.lock)
    }

    /// The registration of another daemon that has taken this store's identity since this daemon registered. A restored
    /// ledger also has a different token, but in an older revision, and does not count.
    pub(super) fn registration_by_other_daemon(&self, storage: Uuid) -> Result<Option<Registration>> {
        let Some(session) = self.sessions.lock().get(&storage).copied() else { return Ok(None) };
        let last = self.last_registration(storage)?;
        Ok(last.filter(|last| last.token != session.token && last.revision > session.previous_revision))
    }

    /// Reads a store ID's last registration, even if the ID is retired, since retiring a store does not retire its copies.
    pub(super) fn last_registration(&self, storage: Uuid) -> Result<Option<Registration>> {
        let [found, retired] = self.read_keys([
            &self.keys.store_registration_key(storage),
            &self.keys.retired_storage_key(storage),
        ])?;
        let Some(entry) = found.first_entry().or(retired.first_entry()) else { return Ok(None) };
        Ok(Some(Registration { revision: entry.mod_revision, ..rows::parse_row(entry)? }))
    }

    /// The token with which this process registered the store, or `None` if it has no session for the store.
    pub(super) fn own_registration_token(&self, storage: Uuid) -> Option<Token> {
        self.sessions.lock().get(&storage).map(|session| session.token)
    }

    /// Renews the lease of a store's session if that is due, or begins a new session. An error is only logged, because
    /// removals do not depend on the session.
    pub(super) fn keep_session_alive(&self, storage: Uuid) {
        let trouble = self.write_trouble.now();
        match self.renew_session_if_due(storage) {
            Err(e) if trouble.is_some_and(|known| known.kind == e.kind()) => {
                log::debug!("cannot renew this daemon's session yet: {e}");
            }
            Err(e) => log::warn!("cannot renew this daemon's session: {e}"),
            Ok(()) => {}
        }
    }

    /// Renews the lease, recounts the fleet and writes the heartbeat, if these are due and no other thread does so.
    pub(super) fn renew_session_if_due(&self, storage: Uuid) -> Result<()> {
        let Some(_renewing) = self.renewing.try_lock() else { return Ok(()) };
        let Some(session) = self.sessions.lock().get(&storage).copied() else { return Ok(()) };
        let pace = self.jittered_intervals();
        if session.renewed.elapsed() < pace.renew.min(session.lease_length / 2) {
            return Ok(());
        }
        // A fleet that has grown renews less often, so the daemon needs a new session with a longer lease.
        match pace.renew > session.lease_length / 2 {
            true => self.begin_session(storage)?,
            false => self.renew(storage, &session)?,
        }
        self.count()?;
        // Writing the heartbeat also tests whether etcd accepts writes again after a failure.
        if session.last_heartbeat.elapsed() >= pace.heartbeat || self.write_trouble.now().is_some() {
            self.write_heartbeat(storage, session.token)?;
        }
        Ok(())
    }

    /// Counts the fleet's members, updates the census, and returns their number, which sets the pace of the polls.
    pub fn count(&self) -> Result<usize> {
        if self.advice.lock().is_some() {
            self.check_for_overlapping_ledgers()?;
        }
        let kinds = ["storage", "session"];
        let counted = self.read(kinds.map(|kind| self.keys.range_of_kind(kind).count_only()))?;
        let [mut size, mut present] = counted.map(|found| usize::try_from(found.count.0).unwrap_or(0));
        // Read all keys, which is costly, only if the counts may include another ledger's keys. A joining host adds both a
        // `storage` and a `session` key, so a new key of only one of these kinds may be foreign.
        let before = self.census.lock().as_ref().map_or((0, 0), |c| (c.present + c.absent, c.absent));
        let is_suspect = present > size || size > before.0 && size - present > before.1;
        if self.saw_foreign_key.swap(false, Ordering::Relaxed) || is_suspect {
            let [storages, sessions] = self.read_paged(kinds)?;
            let count = |kind, found: &RangeResponse| {
                found.kvs.iter().filter(|entry| self.storage_in_key(kind, entry).is_some()).count()
            };
            [size, present] = [count("storage", &storages), count("session", &sessions)];
        }
        self.fleet_size.store(size, Ordering::Relaxed);
        *self.census.lock() = Some(Census { present, absent: size.saturating_sub(present) });
        Ok(size)
    }

    /// The store that has a session in this process, if there is exactly one.
    pub(super) fn sole_storage_with_session(&self) -> Option<Uuid> {
        let sessions = self.sessions.lock();
        sessions.keys().next().copied().filter(|_| sessions.len() == 1)
    }

    fn write_heartbeat(&self, storage: Uuid, token: Token) -> Result<()> {
        self.commit_if_token_matches(storage, token, vec![self.heartbeat_put_op(storage)])?;
        if let Some(session) = self.sessions.lock().get_mut(&storage) {
            session.last_heartbeat = Instant::now();
        }
        Ok(())
    }

    /// Commits `change` only if the store is still registered with `token`, as another daemon may have its identity now.
    pub(super) fn commit_if_token_matches(
        &self,
        storage: Uuid,
        token: Token,
        change: Vec<EtcdTransactionOp>,
    ) -> Result<bool> {
        let key = self.keys.store_registration_key(storage);
        let [found] = self.read_keys([&key])?;
        let Some(entry) = found.first_entry() else { return Ok(false) };
        require_token(storage, rows::parse_row::<StorageRow>(entry)?.token, token)?;
        self.commit_if_unchanged(vec![Compare::has_mod_revision(&key, found.first_mod_revision())], change)
    }

    pub(super) fn heartbeat_put_op(&self, storage: Uuid) -> EtcdTransactionOp {
        EtcdTransactionOp::put(&self.keys.last_seen_key(storage), now_ms().to_string())
    }

    /// Deletes the session of a daemon that stops, so that other hosts need not wait for its lease to expire. Does nothing
    /// if etcd is known to be unreachable.
    pub(super) fn end_session(&self, storage: Uuid) {
        let session = self.sessions.lock().remove(&storage);
        let Some(session) = session.filter(|_| self.client.fail_if_known_unreachable().is_ok()) else {
            return;
        };
        let change =
            vec![EtcdTransactionOp::delete(&self.keys.session(storage)), self.heartbeat_put_op(storage)];
        if let Err(e) = self.commit_if_token_matches(storage, session.token, change) {
            log::warn!("cannot end this daemon's session: {e}");
        }
    }

    fn renew(&self, storage: Uuid, session: &DaemonSession) -> Result<()> {
        let renewed: LeaseRenewed =
            self.client.call("/v3/lease/keepalive", &json!({ "ID": session.lease }))?;
        if renewed.result.seconds <= Int(0) {
            return self.begin_session(storage);
        }
        if let Some(kept) = self.sessions.lock().get_mut(&storage) {
            kept.renewed = Instant::now();
        }
        Ok(())
    }

    /// Begins a new session for a store whose lease has expired or is too short.
    ///
    /// # Errors
    /// [`Kind::Stale`] if another daemon has registered the store since.
    pub(super) fn begin_session(&self, storage: Uuid) -> Result<()> {
        let Some(token) = self.own_registration_token(storage) else { return Ok(()) };
        let session = self.grant_session(token)?;
        if self.commit_if_token_matches(storage, token, vec![self.session_put_op(storage, &session)])?
            && let Some(kept) = self.sessions.lock().get_mut(&storage)
        {
            *kept = DaemonSession { previous_revision: kept.previous_revision, ..session };
        }
        Ok(())
    }

    fn grant_session(&self, token: Token) -> Result<DaemonSession> {
        let lease_length = Duration::from_secs((3 * self.intervals_without_jitter().renew).as_secs());
        let granted: LeaseGranted =
            self.client.call("/v3/lease/grant", &json!({ "TTL": lease_length.as_secs().to_string() }))?;
        let now = Instant::now();
        Ok(DaemonSession {
            token,
            lease: granted.id,
            lease_length,
            renewed: now,
            last_heartbeat: now,
            previous_revision: Int(0),
        })
    }

    fn session_put_op(&self, storage: Uuid, session: &DaemonSession) -> EtcdTransactionOp {
        let row = SessionRow {
            token: session.token,
            host: self.host.clone(),
            since_ms: now_ms(),
            lock: self.lock.clone(),
        };
        EtcdTransactionOp::put_leased(&self.keys.session(storage), row::to_text(&row), session.lease)
    }
}

/// Fails if the token `found` in etcd is not this daemon's `own`, as after another daemon has registered the store.
pub(super) fn require_token(storage: Uuid, found: Token, own: Token) -> Result<()> {
    if found == own {
        return Ok(());
    }
    Err(Error::new(
        Kind::Stale,
        format!(
            "storage {storage} has been started elsewhere: another daemon uses it, or a copy of it; stop one of them. (Or \
             the ledger was restored from a backup that is older than this daemon: see fencefs bump.)"
        ),
    ))
}
