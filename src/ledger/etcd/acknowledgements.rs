//! Reads a store's pending removals from etcd, records its acknowledgements, and records which requests are complete.
//!
//! - A daemon's poll of etcd first checks whether anything has changed. Every tenant that has been cleared has rows in
//!   etcd, so reading them all each time would be costly. etcd returns the rows only if they have changed. The poll
//!   compares values as well as revisions, because an etcd that was restored from a backup reuses revisions.
//! - Whether a request is complete is derived from the acknowledgements, and then recorded. After a host has acknowledged a
//!   request, it searches for a missing acknowledgement, in batches of growing size. If two hosts acknowledge at the same
//!   time, the later one sees both acknowledgements. If a crash prevents a host from recording the completion, the
//!   completion can still be derived later.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use uuid::Uuid;

use super::EtcdLedger;
use super::failure::corrupt;
use super::keys::{self, encode_generation};
use super::members::require_token;
use super::rows::{self, DoneRow, FailedRemovalAttemptsRow, RequestRow, SessionRow, StorageRow};
use super::watermarks::not_a_member_error;
use super::wire::{Compare, EtcdTransactionOp, Int, KeyValue, Range, RangeResponse};
use crate::config::limits;
use crate::error::{Error, Result};
use crate::ledger::fleet::StorageProgress;
use crate::ledger::local::now_ms;
use crate::ledger::markers::Applied;
use crate::ledger::row;
use crate::ledger::rules::{self, Member, no_such_generation};
use crate::scope::{Generation, Scope};

impl EtcdLedger {
    /// Polls a store's progress, and renews its session if that is due. Every tenant that was ever cleared has two keys,
    /// for its last request and its acknowledgement. They are read only if one may have changed, or else the cache answers.
    pub(super) fn poll_storage_progress(&self, storage: Uuid) -> Result<StorageProgress> {
        let (same, known) = self.standings.lock().get(&storage).cloned().unzip();
        let standing =
            match self.read_unless_unchanged(same.unwrap_or_default(), self.progress_key_ranges(storage))? {
                Some(found) => self.check_and_cache_progress(storage, &found)?,
                None => known
                    .ok_or_else(|| corrupt("etcd reported a failed comparison that was not requested"))?,
            };
        // Make these two calls after the read, so that an unreachable etcd fails the poll after one timeout, not several.
        self.keep_session_alive(storage);
        self.record_missed_completions();
        Ok(standing)
    }

    /// Reads the progress of a store identity, without checking which daemon has that identity now.
    pub(super) fn read_storage_progress(&self, storage: Uuid) -> Result<StorageProgress> {
        self.parse_storage_progress(storage, &self.read(self.progress_key_ranges(storage))?)
    }

    fn progress_key_ranges(&self, storage: Uuid) -> [Range; 7] {
        [
            Range::one(&self.keys.store_registration_key(storage)),
            Range::one(&self.keys.retired_storage_key(storage)),
            Range::one(&self.keys.highest_generation_key()),
            Range::one(&self.keys.last_seen_key(storage)),
            self.keys.range_of_kind("floor"),
            self.keys.acks_of(storage),
            Range::one(&self.keys.lowest_epoch_key(&Scope::Global)),
        ]
    }

    fn parse_storage_progress(&self, storage: Uuid, found: &[RangeResponse; 7]) -> Result<StorageProgress> {
        let [row, _, seq, _, floors, acked, baseline] = found;
        let mut requested = Vec::new();
        let mut marks = BTreeMap::new();
        for entry in &floors.kvs {
            let Some(scope) = self.parse_key("floor", entry, keys::parse_removal_scope) else { continue };
            let (floor, mark) = rows::parse_highest_requested(entry)?;
            requested.push((scope, floor));
            marks.insert(floor.highest(), mark);
        }
        let acked = self.parse_acknowledged_generations(acked)?.remove(&storage).unwrap_or_default();
        let pending = rules::pending_removals(&requested, &acked);
        let row = row.first_entry().map(rows::parse_row::<StorageRow>).transpose()?;
        let baseline = rows::parse_epoch_baseline_row(baseline)?;
        Ok(StorageProgress {
            highest: rows::parse_generation_or_zero(seq)?,
            acked,
            pending,
            marks,
            joined_after: row.map(|row| row.first).unwrap_or_default(),
            baseline: baseline.map(|row| row.generation).unwrap_or_default(),
            baseline_mark: baseline.map(|row| row.mark),
        })
    }

    fn check_and_cache_progress(&self, storage: Uuid, found: &[RangeResponse; 7]) -> Result<StorageProgress> {
        let [row, retired, seq, seen, floors, _, baseline] = found;
        let member = Member::require_active(self.parse_registration(storage, row, retired)?, storage)?;
        if let Some(own) = self.own_registration_token(storage) {
            require_token(storage, member.token, own)?;
            self.note_removals_before_joining(row, floors)?;
        }
        let standing = self.parse_storage_progress(storage, found)?;
        // These keys show every change: a submission writes `seq` and a `floor` key, and an acknowledgement writes `seen`.
        let mut same = Compare::unchanged_since_read(&self.keys.store_registration_key(storage), row);
        same.extend(Compare::unchanged_since_read(&self.keys.highest_generation_key(), seq));
        same.extend(Compare::unchanged_since_read(&self.keys.last_seen_key(storage), seen));
        same.extend(Compare::unchanged_since_read(&self.keys.lowest_epoch_key(&Scope::Global), baseline));
        if let Some(last) = floors.kvs.iter().max_by_key(|entry| entry.mod_revision) {
            same.extend(Compare::same_revision_and_value(last));
        }
        if self.own_registration_token(storage).is_some() {
            self.standings.lock().insert(storage, (same, standing.clone()));
        }
        Ok(standing)
    }

    fn note_removals_before_joining(&self, row: &RangeResponse, floors: &RangeResponse) -> Result<()> {
        let Some(row) = row.first_entry().filter(|_| self.before_joining.get().is_none()) else {
            return Ok(());
        };
        let first = rows::parse_row::<StorageRow>(row)?.first;
        let mut before = Applied::default();
        for (scope, latest) in self.latest_removals(floors)?.generations_by_scope() {
            // Cap at `first`, when this store joined. A later removal may mask one from before the store joined.
            before.advance(&scope, latest.min(first));
        }
        self.before_joining.get_or_init(|| before.into());
        Ok(())
    }

    /// Each scope's latest requested removal, parsed from the ledger's `floor` keys.
    pub(super) fn latest_removals(&self, floors: &RangeResponse) -> Result<Applied> {
        let mut removed = Applied::default();
        for entry in &floors.kvs {
            if let Some(scope) = self.parse_key("floor", entry, keys::parse_removal_scope) {
                removed.advance(&scope, rows::parse_highest_requested(entry)?.0.highest());
            }
        }
        Ok(removed)
    }

    /// The latest removals that the fleet had when the daemon's store joined it. Only the first call gets them.
    pub(crate) fn take_removals_before_joining(&self) -> Applied {
        self.before_joining.get().map(|before| std::mem::take(&mut *before.lock())).unwrap_or_default()
    }

    /// Records completions that a crashed daemon left out. In each poll interval, about one random daemon does so.
    fn record_missed_completions(&self) {
        let size = self.fleet_size.load(Ordering::Relaxed).max(1);
        let is_turn = Uuid::new_v4().as_u128().is_multiple_of(size as u128);
        if self.has_unrecorded_completions.swap(false, Ordering::Relaxed) | is_turn {
            self.mark_completed_removals_or_warn(&Scope::Global, Generation(u64::MAX), None);
        }
    }

    pub(super) fn request_has_nonce(&self, generation: Generation, mark: Uuid) -> Result<bool> {
        let [found] = self.read_keys([&self.keys.generation_key("req", generation)])?;
        let row = found.first_entry().map(rows::parse_row::<RequestRow>).transpose()?;
        Ok(row.is_some_and(|row| row.nonce == mark))
    }

    pub(super) fn acknowledge(&self, storage: Uuid, scope: &Scope, generation: Generation) -> Result<()> {
        let mine = self.keys.store_registration_key(storage);
        let mark = self.keys.acknowledgement_key(storage, scope);
        let session_key = self.keys.session(storage);
        let mut has_tried = false;
        self.retry_until_committed(|| {
            let [found, retired, seq, request, global, own, session, floor] = self.read_keys([
                &mine,
                &self.keys.retired_storage_key(storage),
                &self.keys.highest_generation_key(),
                &self.keys.generation_key("req", generation),
                &self.keys.acknowledgement_key(storage, &Scope::Global),
                &mark,
                &session_key,
                &self.keys.key_of_highest_removal_generation(scope),
            ])?;
            Member::require_active(self.parse_registration(storage, &found, &retired)?, storage)?;
            let mut compare = vec![
                Compare::has_mod_revision(&mine, found.first_mod_revision()),
                Compare::has_mod_revision(&mark, own.first_mod_revision()),
            ];
            let own_token = self.own_registration_token(storage);
            if let (Some(token), Some(entry)) = (own_token, found.first_entry()) {
                require_token(storage, rows::parse_row::<StorageRow>(entry)?.token, token)?;
                let Some(session) = session.first_entry() else {
                    self.begin_session(storage)?;
                    return Ok(None);
                };
                require_token(storage, rows::parse_row::<SessionRow>(session)?.token, token)?;
                compare.push(Compare::has_mod_revision(&session_key, session.mod_revision));
            }
            let kept = request.first_entry().map(rows::parse_row::<RequestRow>).transpose()?;
            let kept = kept.map(|row| row.request(generation)).transpose()?;
            let mut marks = Applied::default();
            marks.advance(&Scope::Global, rows::parse_generation_or_zero(&global)?);
            marks.advance(scope, rows::parse_generation_or_zero(&own)?);
            // A copy of a store may still have to apply a request that etcd has dropped. The `floor` key proves its scope.
            let floor = floor.first_entry().map(rows::parse_highest_requested).transpose()?;
            let is_floor = floor.is_some_and(|(floor, _)| floor.highest() == generation);
            let is_owed = is_floor && !marks.covers(scope, generation);
            if !is_owed
                && !rules::check_ack_is_new(
                    scope,
                    generation,
                    rows::parse_generation_or_zero(&seq)?,
                    kept.as_ref(),
                    &marks,
                )?
            {
                return Ok(Some(()));
            }
            // A daemon may have changed its identity since the caller has read it.
            if self.lock.is_some() && own_token.is_none() {
                return Err(not_a_member_error(storage));
            }
            step!("ledger.ack");
            has_tried = true;
            let change = vec![
                EtcdTransactionOp::put(&mark, encode_generation(generation)),
                self.heartbeat_put_op(storage),
            ];
            Ok(self.commit_if_unchanged(compare, change)?.then_some(()))
        })?;
        // Record completions after any attempt to commit, since a commit may have succeeded although its reply was lost.
        if has_tried {
            self.mark_completed_removals_or_warn(scope, generation, Some(storage));
        }
        step!("ledger.acked");
        Ok(())
    }

    pub(super) fn record_failure(&self, generation: Generation, error: &str) -> Result<()> {
        let open = self.keys.generation_key("open", generation);
        let fail = self.keys.generation_key("fail", generation);
        self.retry_until_committed(|| {
            let [waits, before, seq] = self.read_keys([&open, &fail, &self.keys.highest_generation_key()])?;
            if generation == Generation(0) || generation > rows::parse_generation_or_zero(&seq)? {
                return Err(no_such_generation(generation));
            }
            if waits.first_entry().is_none() {
                return Ok(Some(()));
            }
            let attempts = before
                .first_entry()
                .map(rows::parse_row::<FailedRemovalAttemptsRow>)
                .transpose()?
                .map_or(0, |f| f.attempts);
            let row = FailedRemovalAttemptsRow {
                attempts: attempts + 1,
                host: self.host.clone(),
                storage: self.sole_storage_with_session(),
                failed_ms: Some(now_ms()),
                error: error.to_owned(),
            };
            let compare = vec![
                Compare::has_mod_revision(&open, waits.first_mod_revision()),
                Compare::has_mod_revision(&fail, before.first_mod_revision()),
            ];
            step!("ledger.note");
            Ok(self
                .commit_if_unchanged(compare, vec![EtcdTransactionOp::put(&fail, row::to_text(&row))])?
                .then_some(()))
        })
    }

    /// Like [`Self::record_completions`], but only logs an error, because a later poll can still record the completions.
    pub(super) fn mark_completed_removals_or_warn(&self, scope: &Scope, last: Generation, by: Option<Uuid>) {
        if let Err(e) = self.record_completions(scope, last, by) {
            log::warn!("cannot record which requests are complete: {e}");
            self.has_unrecorded_completions.store(true, Ordering::Relaxed);
        }
    }

    /// Records the completion of each open request in `scope`, up to `last`, that all its targets have acknowledged. Of two
    /// stores that acknowledge at the same time, each calls this afterwards, so one sees both acknowledgements.
    fn record_completions(&self, scope: &Scope, last: Generation, by: Option<Uuid>) -> Result<()> {
        // Go through the members as a ring, starting after `by`. The first batch is small, because a store that
        // acknowledges early soon finds a member that has not, and can stop there.
        let start = by.unwrap_or(Uuid::nil());
        let start_key = self.keys.store_registration_key(start).into_bytes();
        let mut after = start_key.clone();
        let mut at_once = limits::ETCD_FIRST_MARKS;
        let mut is_round = false;
        let [open, mut page] = self
            .read([self.keys.range_of_kind("open"), self.keys.storages_after(&after).with_limit(at_once)])?;
        let mut settled = Vec::new();
        for entry in open.kvs {
            let Some((generation, of)) = self.parse_incomplete_request(&entry)? else { continue };
            if generation <= last && scope.includes(&of) {
                settled.push((generation, of, entry.mod_revision));
            }
        }
        while !settled.is_empty() {
            let mut some = Vec::new();
            for entry in &page.kvs {
                let Some(id) = self.storage_in_key("storage", entry) else { continue };
                some.push((id, rows::parse_row::<StorageRow>(entry)?.first));
            }
            let is_last = page.kvs.len() < at_once;
            // Continue after the page's last key, even if that is a foreign key and names no store.
            after = page.kvs.last().map_or(after, |entry| entry.key.0.clone());
            some.retain(|(id, _)| !is_round || *id <= start);
            let scopes = settled.iter().map(|(_, of, _)| of.clone()).collect();
            let marks = self.read_acknowledged_generations(some.iter().map(|(id, _)| *id), &scopes)?;
            for (id, first) in &some {
                let has_done = |of: &Scope, g| marks.get(id).is_some_and(|marks| marks.covers(of, g));
                settled.retain(|(generation, of, _)| generation <= first || has_done(of, *generation));
            }
            if (is_round || start.is_nil()) && (is_last || (is_round && after >= start_key)) {
                break;
            }
            if is_last {
                (after, is_round) = (self.keys.store_registration_key(Uuid::nil()).into_bytes(), true);
            }
            if !settled.is_empty() {
                at_once = (4 * at_once).min(limits::ETCD_MARKS_AT_ONCE);
                [page] = self.read([self.keys.storages_after(&after).with_limit(at_once)])?;
            }
        }
        for (generation, _, revision) in settled {
            self.mark_request_complete(generation, revision)?;
        }
        Ok(())
    }

    pub(super) fn incomplete_requests(&self) -> Result<BTreeMap<Generation, Scope>> {
        let [open] = self.read([self.keys.range_of_kind("open")])?;
        open.kvs.iter().filter_map(|entry| self.parse_incomplete_request(entry).transpose()).collect()
    }

    pub(super) fn parse_incomplete_request(&self, entry: &KeyValue) -> Result<Option<(Generation, Scope)>> {
        let Some(generation) = self.generation_in_key("open", entry) else { return Ok(None) };
        let scope = std::str::from_utf8(&entry.value.0).ok().and_then(keys::parse_removal_scope);
        Ok(Some((generation, scope.ok_or_else(|| invalid_value_error(entry))?)))
    }

    fn mark_request_complete(&self, generation: Generation, revision: Int) -> Result<()> {
        let open = self.keys.generation_key("open", generation);
        let row = DoneRow { completed_ms: now_ms() };
        let change = vec![
            EtcdTransactionOp::delete(&open),
            EtcdTransactionOp::put(&self.keys.generation_key("done", generation), row::to_text(&row)),
        ];
        // If the comparison fails, another daemon has recorded the completion.
        self.commit_if_unchanged(vec![Compare::has_mod_revision(&open, revision)], change).map(drop)
    }

    /// Reads the stores' acknowledgements only globally and for `scopes`, since etcd has a key per store and tenant.
    pub(super) fn read_acknowledged_generations(
        &self,
        storages: impl Iterator<Item = Uuid>,
        scopes: &BTreeSet<Scope>,
    ) -> Result<BTreeMap<Uuid, Applied>> {
        let with_global = || scopes.iter().filter(|scope| **scope != Scope::Global).chain([&Scope::Global]);
        let keys: Vec<Range> = storages
            .flat_map(|id| {
                with_global().map(move |scope| Range::one(&self.keys.acknowledgement_key(id, scope)))
            })
            .collect();
        let mut all = RangeResponse::default();
        for some in keys.chunks(limits::ETCD_QUESTIONS) {
            let found = self.read_all(some.to_vec())?;
            all.kvs.extend(found.into_iter().flat_map(|found| found.kvs));
        }
        self.parse_acknowledged_generations(&all)
    }

    /// Parses `ack` keys into the highest generation that each store has acknowledged for each scope.
    pub(super) fn parse_acknowledged_generations(
        &self,
        found: &RangeResponse,
    ) -> Result<BTreeMap<Uuid, Applied>> {
        let mut marks = BTreeMap::<Uuid, Applied>::new();
        for entry in &found.kvs {
            let named = self.parse_key("ack", entry, |name| {
                let (id, scope) = name.split_once('/')?;
                Uuid::parse_str(id).ok().zip(keys::parse_removal_scope(scope))
            });
            let Some((id, scope)) = named else { continue };
            let generation =
                keys::decode_generation(&entry.value.0).ok_or_else(|| invalid_value_error(entry))?;
            marks.entry(id).or_default().advance(&scope, generation);
        }
        Ok(marks)
    }

    pub(super) fn generation_in_key(&self, kind: &str, entry: &KeyValue) -> Option<Generation> {
        self.parse_key(kind, entry, |name| keys::decode_generation(name.as_bytes()))
    }

    /// Parses the store's identity from a key of the form `{kind}/{id}`.
    pub(super) fn storage_in_key(&self, kind: &str, entry: &KeyValue) -> Option<Uuid> {
        self.parse_key(kind, entry, |name| Uuid::parse_str(name).ok())
    }

    /// Parses the part of a key after `{kind}/`. If that fails, the key is reported as foreign, and the result is `None`.
    pub(super) fn parse_key<T>(
        &self,
        kind: &str,
        entry: &KeyValue,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Option<T> {
        let named = self.keys.strip_prefix_and_kind(kind, &entry.key.0).and_then(parse);
        if named.is_none() {
            self.note_foreign_key(entry);
        }
        named
    }
}

fn invalid_value_error(entry: &KeyValue) -> Error {
    corrupt(format!("{} has an invalid format", String::from_utf8_lossy(&entry.key.0)))
}
