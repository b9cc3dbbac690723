//! Records new requests in etcd, and drops the oldest complete ones.
//!
//! Each submission of a request carries a random nonce, the request's *mark*. If etcd's reply is lost, the submitter can
//! find its request by that nonce, even if the user gave no `--id`.

use uuid::Uuid;

use super::EtcdLedger;
use super::keys::{encode_generation, scope_name};
use super::rows::{self, AcceptedLedgerRollbackRow, DoneRow, RequestRow};
use super::wire::{Compare, EtcdTransactionOp, KeyValue, Range, RangeResponse};
use crate::config::limits;
use crate::error::{Error, Kind, Result};
use crate::ledger::local::now_ms;
use crate::ledger::request::{Request, Submitted};
use crate::ledger::row;
use crate::ledger::rules;
use crate::scope::{Generation, Mode, Scope};

impl EtcdLedger {
    /// Submits a request in one compare-and-swap. It compares `seq`, so that each generation is assigned once; `mver`, so
    /// that the targets are exactly the registered stores; and the id's key, so that an id names one request.
    pub(super) fn submit_request(&self, scope: &Scope, mode: Mode, id: Option<&str>) -> Result<Submitted> {
        rules::check_id(id)?;
        self.get_or_create_id()?;
        let nonce = Uuid::new_v4();
        let mut tried: Option<Generation> = None;
        let submitted = self.retry_until_committed(|| {
            // The last commit may have succeeded although it seemed to fail, if the client sent it twice.
            if let Some(generation) = tried
                && self.request_has_nonce(generation, nonce)?
            {
                return Ok(Some(Submitted { request: self.request_by_generation(generation)?, fresh: true }));
            }
            let rid = self.keys.request_id_key(id.unwrap_or_default());
            let [seq, mver, used, floor] = self.read_keys([
                &self.keys.highest_generation_key(),
                &self.keys.members_version_key(),
                &rid,
                &self.keys.key_of_highest_removal_generation(scope),
            ])?;
            if let Some(id) = id
                && used.first_entry().is_some()
            {
                return rules::answer_repeated_submission(self.request_by_id(id)?, scope, mode).map(Some);
            }
            let generation = Generation(rows::parse_generation_or_zero(&seq)?.0 + 1);
            let members = self.fleet_members_cached_by_revision(mver.first_mod_revision())?;
            let now_ms = now_ms();
            let row = RequestRow::new(scope, mode, id, nonce, now_ms);
            let targets = members.stores_that_must_apply_removal(generation);
            let request = Request::new(generation, scope.clone(), mode, row.id.clone(), targets, now_ms);

            let mut compare = vec![
                Compare::has_mod_revision(&self.keys.highest_generation_key(), seq.first_mod_revision()),
                Compare::has_mod_revision(&self.keys.members_version_key(), mver.first_mod_revision()),
                // A scope's `floor` key changes only together with `seq`. This comparison guards against edits by hand.
                Compare::has_mod_revision(
                    &self.keys.key_of_highest_removal_generation(scope),
                    floor.first_mod_revision(),
                ),
            ];
            let (mut raised, _) =
                floor.first_entry().map(rows::parse_highest_requested).transpose()?.unwrap_or_default();
            raised.raise(mode, generation);
            let mut change = vec![
                EtcdTransactionOp::put(&self.keys.highest_generation_key(), encode_generation(generation)),
                EtcdTransactionOp::put(&self.keys.generation_key("req", generation), row::to_text(&row)),
                EtcdTransactionOp::put(
                    &self.keys.key_of_highest_removal_generation(scope),
                    rows::encode_highest_requested(raised, nonce),
                ),
            ];
            if id.is_some() {
                compare.push(Compare::has_mod_revision(&rid, used.first_mod_revision()));
                change.push(EtcdTransactionOp::put(&rid, encode_generation(generation)));
            }
            change.push(match request.completed_ms {
                Some(completed_ms) => EtcdTransactionOp::put(
                    &self.keys.generation_key("done", generation),
                    row::to_text(&DoneRow { completed_ms }),
                ),
                None => {
                    EtcdTransactionOp::put(&self.keys.generation_key("open", generation), scope_name(scope))
                }
            });
            step!("ledger.submit");
            tried = Some(generation);
            Ok(self.commit_if_unchanged(compare, change)?.then_some(Submitted { request, fresh: true }))
        })?;
        if submitted.fresh
            && let Err(e) = self.drop_oldest_complete_requests()
        {
            log::warn!("cannot drop old requests of the ledger: {e}");
        }
        step!("ledger.submitted");
        Ok(submitted)
    }

    pub(super) fn raise_highest_generation_to(&self, least: Generation) -> Result<()> {
        let key = self.keys.highest_generation_key();
        self.retry_until_committed(|| {
            let [seq] = self.read_keys([&key])?;
            if rows::parse_generation_or_zero(&seq)? >= least {
                return Ok(Some(()));
            }
            let unchanged = vec![Compare::has_mod_revision(&key, seq.first_mod_revision())];
            Ok(self
                .commit_if_unchanged(unchanged, vec![EtcdTransactionOp::put(&key, encode_generation(least))])?
                .then_some(()))
        })
    }

    /// Accepts a ledger that went backwards (`fencefs bump`), by moving its sequence above every generation that it can
    /// have lost. Returns the highest generation before and after.
    ///
    /// # Errors
    /// [`Kind::NotFound`] if there is no ledger at the prefix.
    pub fn bump(&self) -> Result<(Generation, Generation)> {
        let seq_key = self.keys.highest_generation_key();
        let bump_key = self.keys.last_generation_bump_key();
        self.retry_until_committed(|| {
            let [seq, bump] = self.read_keys([&seq_key, &bump_key])?;
            if self.ledger_id.get().is_none() {
                return Err(Error::new(Kind::NotFound, format!("there is no ledger at {}", self.name)));
            }
            let from = rows::parse_generation_or_zero(&seq)?;
            let to = Generation(from.0.saturating_add(limits::BUMP_GENERATIONS));
            let row = AcceptedLedgerRollbackRow { from, to, host: self.host.clone(), bumped_ms: now_ms() };
            let compare = vec![
                Compare::has_mod_revision(&seq_key, seq.first_mod_revision()),
                Compare::has_mod_revision(&bump_key, bump.first_mod_revision()),
            ];
            let change = vec![
                EtcdTransactionOp::put(&seq_key, encode_generation(to)),
                EtcdTransactionOp::put(&bump_key, row::to_text(&row)),
            ];
            Ok(self.commit_if_unchanged(compare, change)?.then_some((from, to)))
        })
    }

    /// Drops the oldest complete requests, then the oldest ids: a few of each, so that no submission pays for all. If two
    /// hosts try this at the same time, only one commits.
    fn drop_oldest_complete_requests(&self) -> Result<()> {
        let oldest = self.oldest_entries_over_limit("done", self.kept.requests)?;
        if !oldest.is_empty() {
            let requests = oldest.iter().map(|(generation, _)| self.keys.generation_key("req", *generation));
            let requests = self.read_all(requests.map(|key| Range::one(&key)).collect())?;
            self.delete_oldest_removal_requests(&oldest, &requests)?;
        }
        let oldest = self.oldest_entries_over_limit("past", self.kept.ids)?;
        if oldest.is_empty() {
            return Ok(());
        }
        let mut compare = Vec::new();
        let mut change = Vec::new();
        for (generation, entry) in &oldest {
            let key = self.keys.generation_key("past", *generation);
            compare.push(Compare::has_mod_revision(&key, entry.mod_revision));
            change.push(EtcdTransactionOp::delete(&key));
            if let Some(id) = rows::parse_row::<RequestRow>(entry)?.id {
                change.push(EtcdTransactionOp::delete(&self.keys.request_id_key(&id)));
            }
        }
        self.commit_if_unchanged(compare, change).map(drop)
    }

    fn delete_oldest_removal_requests(
        &self,
        oldest: &[(Generation, KeyValue)],
        requests: &[RangeResponse],
    ) -> Result<()> {
        let mut compare = Vec::new();
        let mut change = Vec::new();
        for ((generation, done), request) in oldest.iter().zip(requests) {
            let key = |kind: &str| self.keys.generation_key(kind, *generation);
            compare.push(Compare::has_mod_revision(&key("done"), done.mod_revision));
            change.extend(["done", "req", "fail"].map(|kind| EtcdTransactionOp::delete(&key(kind))));
            if let Some(request) = request.first_entry() {
                let DoneRow { completed_ms } = rows::parse_row(done)?;
                let row: RequestRow = rows::parse_row(request)?;
                if row.id.is_some() {
                    let past = RequestRow { completed_ms: Some(completed_ms), ..row };
                    change.push(EtcdTransactionOp::put(&key("past"), row::to_text(&past)));
                }
            }
        }
        self.commit_if_unchanged(compare, change).map(drop)
    }

    /// The oldest keys of a kind that exceed the limit `most`, but no more than [`limits::DROPPED_AT_ONCE`].
    fn oldest_entries_over_limit(&self, kind: &str, most: u64) -> Result<Vec<(Generation, KeyValue)>> {
        let [found] = self.read([self.keys.range_of_kind(kind).with_limit(limits::DROPPED_AT_ONCE)])?;
        let all = u64::try_from(found.count.0).unwrap_or(0);
        let excess = usize::try_from(all.saturating_sub(most)).unwrap_or(usize::MAX);
        let named =
            found.kvs.into_iter().filter_map(|entry| Some((self.generation_in_key(kind, &entry)?, entry)));
        Ok(named.take(excess).collect())
    }
}
