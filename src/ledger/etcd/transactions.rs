//! Linearizable reads of etcd, and commits that succeed only if what was read is unchanged.

use std::time::{Duration, Instant};

use uuid::Uuid;

use super::EtcdLedger;
use super::failure::corrupt;
use super::wire::{Compare, EtcdTransactionOp, Range, RangeResponse, Txn, TxnAnswer};
use crate::config::limits;
use crate::error::{Error, Kind, Result};

const TXN_URL_PATH: &str = "/v3/kv/txn";

impl EtcdLedger {
    /// Reads these ranges in one linearizable transaction, so that a stale etcd member cannot answer.
    pub(super) fn read<const N: usize>(&self, ranges: [Range; N]) -> Result<[RangeResponse; N]> {
        let found = self.read_all(ranges.into())?;
        found.try_into().map_err(|_| corrupt("etcd returned the wrong number of results"))
    }

    /// Like [`Self::read`], for single keys.
    pub(super) fn read_keys<const N: usize>(&self, keys: [&str; N]) -> Result<[RangeResponse; N]> {
        self.read(keys.map(Range::one))
    }

    /// Like [`Self::read`], for a list of at most [`limits::ETCD_QUESTIONS`] ranges.
    pub(super) fn read_all(&self, ranges: Vec<Range>) -> Result<Vec<RangeResponse>> {
        let found = self.read_transaction(Vec::new(), ranges)?;
        found.ok_or_else(|| corrupt("etcd reported a failed comparison that was not requested"))
    }

    /// Like [`Self::read`], but returns `None` if `same` is not empty and all its comparisons succeed.
    pub(super) fn read_unless_unchanged<const N: usize>(
        &self,
        same: Vec<Compare>,
        ranges: [Range; N],
    ) -> Result<Option<[RangeResponse; N]>> {
        let found = self.read_transaction(same, ranges.into())?;
        let found = found
            .map(|found| found.try_into().map_err(|_| corrupt("etcd returned the wrong number of results")));
        found.transpose()
    }

    fn read_transaction(&self, same: Vec<Compare>, ranges: Vec<Range>) -> Result<Option<Vec<RangeResponse>>> {
        let asked = ranges.len();
        let compares = !same.is_empty();
        let which = EtcdTransactionOp::Range(Range::one(&self.keys.ledger_id()));
        let ranges = ranges.into_iter().map(EtcdTransactionOp::Range).chain([which.clone()]).collect();
        let txn = match compares {
            true => Txn { compare: same, success: vec![which], failure: ranges },
            false => Txn { success: ranges, ..Txn::default() },
        };
        let knew = self.ledger_id.get().copied();
        let answer: TxnAnswer = self.client.call(TXN_URL_PATH, &txn)?;
        let is_same = compares && answer.succeeded;
        let expected = if is_same { 1 } else { asked + 1 };
        let found: Option<Vec<RangeResponse>> =
            answer.responses.into_iter().map(|r| r.response_range).collect();
        let mut found = found
            .filter(|found| answer.succeeded != (compares && !is_same) && found.len() == expected)
            .ok_or_else(|| corrupt("etcd's response does not match the request"))?;
        let id = found.pop().unwrap_or_default();
        self.require_same_ledger(knew, &id)?;
        Ok((!is_same).then_some(found))
    }

    /// Reads every key of these kinds in pages, since a large fleet's keys do not fit in one timely response. The result is
    /// not a snapshot. But acknowledged generations only rise, and a member vanishes only by retirement. So if the result
    /// shows a request that was read earlier as complete, that request is complete.
    pub(super) fn read_paged<const N: usize>(&self, kinds: [&str; N]) -> Result<[RangeResponse; N]> {
        let part = |kind: &str| self.keys.range_of_kind(kind).with_limit(limits::ETCD_PART);
        let mut whole: [RangeResponse; N] = std::array::from_fn(|_| RangeResponse::default());
        let mut rest: Vec<(usize, Range)> =
            kinds.iter().enumerate().map(|(n, kind)| (n, part(kind))).collect();
        while !rest.is_empty() {
            let found = self.read_all(rest.iter().map(|(_, range)| range.clone()).collect())?;
            let mut next = Vec::new();
            for ((n, _), found) in rest.into_iter().zip(found) {
                if let Some(last) = found.kvs.get(limits::ETCD_PART - 1) {
                    let behind = [&last.key.0[..], &[0]].concat();
                    next.push((n, part(kinds[n]).starting_at(behind)));
                }
                whole[n].kvs.extend(found.kvs);
            }
            rest = next;
        }
        Ok(whole)
    }

    /// Commits `success` if all of `compare` succeeds and the ledger's ID is unchanged. Returns whether it committed.
    pub(super) fn commit_if_unchanged(
        &self,
        mut compare: Vec<Compare>,
        success: Vec<EtcdTransactionOp>,
    ) -> Result<bool> {
        let id = self.known_ledger_id()?;
        compare.push(Compare::has_value(&self.keys.ledger_id(), &id.to_string()));
        let asked = self.client.call(TXN_URL_PATH, &Txn { compare, success, ..Txn::default() });
        let answer: Result<TxnAnswer> = asked.map_err(Error::from);
        // Do not count a failed comparison as a write result, nor an unreachable etcd, which the polls already report.
        let says = match &answer {
            Ok(answer) => answer.succeeded,
            Err(e) => e.kind() != Kind::Unreachable,
        };
        if says {
            self.write_trouble.note("cannot write to the coordinator", &answer);
        }
        Ok(answer?.succeeded)
    }

    /// Repeats `attempt` while it returns `None`, which means that its commit lost a race, up to a time limit.
    pub(super) fn retry_until_committed<T>(
        &self,
        mut attempt: impl FnMut() -> Result<Option<T>>,
    ) -> Result<T> {
        let began = Instant::now();
        let mut pause = Duration::from_millis(1);
        loop {
            if let Some(done) = attempt()? {
                return Ok(done);
            }
            if began.elapsed() >= limits::ETCD_CONTENTION_WAIT {
                return Err(Error::new(
                    Kind::Busy,
                    format!("{}: too many concurrent changes to the ledger; try again", self.name),
                ));
            }
            // The pause is random, so that the same writers do not collide again.
            std::thread::sleep(pause.mul_f64(f64::from(Uuid::new_v4().as_bytes()[0]) / 256.0));
            pause = (2 * pause).min(limits::ETCD_FIRST_PAUSE * 4);
        }
    }

    /// Returns the ledger's ID, and first creates the ledger if the prefix has none.
    pub(super) fn get_or_create_id(&self) -> Result<Uuid> {
        self.retry_until_committed(|| {
            let [] = self.read([])?;
            if let Some(id) = self.ledger_id.get() {
                return Ok(Some(*id));
            }
            self.refuse_nested_prefix()?;
            let key = self.keys.ledger_id();
            let txn = Txn {
                compare: vec![Compare::has_mod_revision(&key, super::Int(0))],
                success: vec![EtcdTransactionOp::put(&key, Uuid::new_v4().to_string())],
                ..Txn::default()
            };
            let _: TxnAnswer = self.client.call(TXN_URL_PATH, &txn)?;
            Ok(None)
        })
    }

    fn known_ledger_id(&self) -> Result<Uuid> {
        self.ledger_id.get().copied().map_or_else(|| self.get_or_create_id(), Ok)
    }

    /// Fails if the ledger ID in a response differs from `knew`, the ID that was known before the call. The current ID
    /// cannot serve for this, because another thread may have created the ledger after etcd answered.
    fn require_same_ledger(&self, knew: Option<Uuid>, found: &RangeResponse) -> Result<()> {
        let id = found.first_entry().map(|entry| {
            let text = std::str::from_utf8(&entry.value.0).ok();
            text.and_then(|text| Uuid::parse_str(text).ok())
                .ok_or_else(|| corrupt(format!("{} does not hold a valid ledger ID", self.keys.ledger_id())))
        });
        match (knew, id.transpose()?) {
            (None, None) => Ok(()),
            (None, Some(id)) if *self.ledger_id.get_or_init(|| id) == id => Ok(()),
            (Some(knew), Some(id)) if knew == id => Ok(()),
            _ => Err(Error::new(
                Kind::Stale,
                format!(
                    "the ledger at {} is gone, or is not the one that this daemon knew: it was emptied or \
                     restored. Nothing is recorded there until the daemon is restarted",
                    self.name
                ),
            )),
        }
    }
}

#[cfg(test)]
use crate::scope::{Generation, Scope};

#[cfg(test)]
impl EtcdLedger {
    /// Deletes every key below the prefix, as an operator might.
    pub(in super::super) fn empty_for_a_test(&self) {
        let txn = Txn {
            success: vec![EtcdTransactionOp::DeleteRange(self.keys.whole_prefix_range())],
            ..Txn::default()
        };
        self.client.call::<TxnAnswer>(TXN_URL_PATH, &txn).unwrap();
    }

    /// Writes an acknowledgement without recording any completion, like a daemon that dies between the two.
    pub(super) fn write_bare_ack_for_a_test(&self, storage: Uuid, scope: &Scope, generation: Generation) {
        let put = EtcdTransactionOp::put(
            &self.keys.acknowledgement_key(storage, scope),
            super::keys::encode_generation(generation),
        );
        assert!(self.commit_if_unchanged(Vec::new(), vec![put]).unwrap());
    }

    /// Returns every key and value below the prefix, as a backup.
    pub(crate) fn dump_for_a_test(&self) -> Vec<(String, String)> {
        let [found] = self.read([self.keys.whole_prefix_range()]).unwrap();
        let text = |bytes: &super::wire::Bytes| String::from_utf8(bytes.0.clone()).unwrap();
        found.kvs.iter().map(|entry| (text(&entry.key), text(&entry.value))).collect()
    }

    /// The number of keys of each kind, by the first part of their names.
    pub(crate) fn count_keys_by_kind(&self) -> std::collections::BTreeMap<String, usize> {
        let mut kinds =
            std::collections::BTreeMap::from(super::keys::KEY_KINDS.map(|kind| (kind.to_owned(), 0)));
        for (key, _) in self.dump_for_a_test() {
            let kind =
                self.keys.after_prefix(key.as_bytes()).and_then(|name| name.split('/').next()).unwrap();
            *kinds.entry(kind.to_owned()).or_default() += 1;
        }
        kinds
    }

    /// Replaces all keys below the prefix with a backup from [`Self::dump_for_a_test`].
    pub(crate) fn restore_for_a_test(&self, backup: &[(String, String)]) {
        self.empty_for_a_test();
        let success = backup.iter().map(|(key, value)| EtcdTransactionOp::put(key, value.as_str())).collect();
        self.client.call::<TxnAnswer>(TXN_URL_PATH, &Txn { success, ..Txn::default() }).unwrap();
    }
}
