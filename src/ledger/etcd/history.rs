//! Looks requests up in etcd, and derives their current state.

use std::collections::{BTreeMap, BTreeSet};

use uuid::Uuid;

use super::EtcdLedger;
use super::failure::corrupt;
use super::rows::{self, RequestRow, StoredRequest};
use super::wire::{KeyValue, RangeResponse};
use crate::error::{Error, Kind, Result};
use crate::ledger::request::Request;
use crate::ledger::rules::{no_such_generation, unknown_request_id_error};
use crate::scope::{Generation, Scope};

/// The stores and the scopes whose acknowledgements must be read from etcd.
#[derive(Default)]
struct AcknowledgementsToRead {
    storages: BTreeSet<Uuid>,
    scopes: BTreeSet<Scope>,
}

impl AcknowledgementsToRead {
    fn add(&mut self, scope: &Scope, storages: Vec<Uuid>) {
        if !storages.is_empty() {
            self.scopes.insert(scope.clone());
            self.storages.extend(storages);
        }
    }
}

impl EtcdLedger {
    pub(super) fn request_by_id(&self, id: &str) -> Result<Request> {
        let rid = self.keys.request_id_key(id);
        self.retry_until_committed(|| {
            let [found] = self.read_keys([&rid])?;
            if found.first_entry().is_none() {
                return Err(unknown_request_id_error(id));
            }
            let generation = rows::parse_generation_or_zero(&found)?;
            // An old request moves from the key `req` to `past`, and is then dropped. It may move between these reads.
            let [past, again] = self.read_keys([&self.keys.generation_key("past", generation), &rid])?;
            if let Some(entry) = past.first_entry() {
                return rows::parse_row::<RequestRow>(entry)?.request(generation).map(Some);
            }
            match self.request_by_generation(generation) {
                Err(e)
                    if e.kind() == Kind::NotFound
                        && again.first_mod_revision() == found.first_mod_revision() =>
                {
                    let [past, again] =
                        self.read_keys([&self.keys.generation_key("past", generation), &rid])?;
                    if past.first_entry().is_none() && again.first_entry().is_some() {
                        return Err(corrupt(format!(
                            "the id {id:?} refers to request {generation}, which is missing"
                        )));
                    }
                    Ok(None)
                }
                other => other.map(Some),
            }
        })
    }

    pub(super) fn request_by_generation(&self, generation: Generation) -> Result<Request> {
        let key = |kind: &str| self.keys.generation_key(kind, generation);
        let [request, done, failed, seq] =
            self.read_keys([&key("req"), &key("done"), &key("fail"), &self.keys.highest_generation_key()])?;
        let Some(entry) = request.first_entry() else {
            return Err(
                if generation == Generation(0) || generation > rows::parse_generation_or_zero(&seq)? {
                    no_such_generation(generation)
                } else {
                    let sentence = format!("request {generation} was complete and is no longer kept");
                    Error::new(Kind::NotFound, sentence)
                },
            );
        };
        let made = StoredRequest {
            generation,
            row: rows::parse_row(entry)?,
            done: done.first_entry().map(rows::parse_row).transpose()?,
            failed: failed.first_entry().map(rows::parse_row).transpose()?,
        };
        Ok(self.add_targets_and_state(vec![made])?.remove(0))
    }

    pub(super) fn every_request(&self) -> Result<Vec<Request>> {
        let [requests, done, failed] = self.read_paged(["req", "done", "fail"])?;
        let mut done = self.entries_by_generation("done", &done);
        let mut failed = self.entries_by_generation("fail", &failed);
        let made = self.entries_by_generation("req", &requests).into_iter().map(|(generation, entry)| {
            Ok(StoredRequest {
                generation,
                row: rows::parse_row(entry)?,
                done: done.remove(&generation).map(rows::parse_row).transpose()?,
                failed: failed.remove(&generation).map(rows::parse_row).transpose()?,
            })
        });
        self.add_targets_and_state(made.collect::<Result<_>>()?)
    }

    /// Adds the targets and the state to stored requests. A store that joined after they were read is not their target.
    fn add_targets_and_state(&self, made: Vec<StoredRequest>) -> Result<Vec<Request>> {
        let [storages, retired] = self.read_paged(["storage", "retired"])?;
        let members = self.to_members(&storages, &retired)?;
        // For a complete removal, read only the retired stores' acknowledgements: all other stores have acknowledged it.
        let mut here = AcknowledgementsToRead::default();
        let mut gone = AcknowledgementsToRead::default();
        for made in &made {
            let scope = made.row.removal_scope()?;
            let targets = members.stores_that_must_apply_removal(made.generation);
            let (retired, there): (Vec<Uuid>, Vec<Uuid>) =
                targets.into_iter().partition(|id| members.is_retired(*id));
            gone.add(&scope, retired);
            if made.done.is_none() {
                here.add(&scope, there);
            }
        }
        let mut marks = self.read_acknowledged_generations(here.storages.into_iter(), &here.scopes)?;
        marks.extend(self.read_acknowledged_generations(gone.storages.into_iter(), &gone.scopes)?);
        made.into_iter().map(|made| rows::derive_request_state(made, &members, &marks)).collect()
    }

    fn entries_by_generation<'f>(
        &self,
        kind: &str,
        found: &'f RangeResponse,
    ) -> BTreeMap<Generation, &'f KeyValue> {
        found.kvs.iter().filter_map(|entry| Some((self.generation_in_key(kind, entry)?, entry))).collect()
    }
}
