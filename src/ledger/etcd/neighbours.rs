//! Detects other fleets whose prefix overlaps this ledger's, and foreign keys below the prefix.
//!
//! If one ledger's prefix lies within another's, their keys are mixed. So such a ledger is never created. If an older
//! version has created one, each ledger ignores the keys that are not its own, and advises the operator to move one fleet.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use uuid::Uuid;

use super::EtcdLedger;
use super::keys::{EtcdKeyNames, KEY_KINDS};
use super::wire::{KeyValue, Range};
use crate::config::limits;
use crate::error::{Kind, Result, invalid};

impl EtcdLedger {
    /// Refuses to create a ledger whose prefix would lie within another ledger's prefix, or contain it.
    pub(super) fn refuse_nested_prefix(&self) -> Result<()> {
        let other = match self.enclosing_fleet_prefix()? {
            Some(around) => Some(around),
            None => {
                let [found] = self.read([self.keys.whole_prefix_range().with_limit(limits::ETCD_PART)])?;
                let keys = found.kvs.iter().filter_map(|entry| self.keys.after_prefix(&entry.key.0));
                self.nested_fleet_prefix(keys.flat_map(ancestor_prefixes).collect())?
            }
        };
        let Some(other) = other else { return Ok(()) };
        Err(invalid(format!(
            "cannot create a fleet at {}: the fleet {} is there, and nested prefixes would mix their \
             keys (use a separate prefix, such as {}-2)",
            self.name,
            self.fleet_url_for_prefix(&other),
            self.fleet_url_for_prefix(other.split('/').next().unwrap_or(&other))
        )))
    }

    /// Checks whether an older version has created a ledger with an overlapping prefix, and updates the advice.
    pub(super) fn check_for_overlapping_ledgers(&self) -> Result<()> {
        let within = KEY_KINDS.iter().map(|kind| (*kind).to_owned()).collect();
        let other = match self.nested_fleet_prefix(within)? {
            Some(within) => Some(within),
            None => self.enclosing_fleet_prefix()?,
        };
        let advice = other.map(|other| {
            let one = self.fleet_url_for_prefix(&other);
            let two = &self.name;
            format!(
                "the prefixes of the fleets {one} and {two} overlap, so their keys are mixed: move one of \
                 them (docs/removals.md says how)"
            )
        });
        let mut known = self.advice.lock();
        if let Some(advice) = advice.as_ref().filter(|_| known.is_none()) {
            log::warn!("{advice}");
        }
        *known = advice;
        Ok(())
    }

    /// Notes that a foreign key was found below the prefix and is ignored. Only the first such key is logged.
    pub(super) fn note_foreign_key(&self, entry: &KeyValue) {
        self.saw_foreign_key.store(true, Ordering::Relaxed);
        if !self.has_logged_foreign_key.swap(true, Ordering::Relaxed) {
            let key = String::from_utf8_lossy(&entry.key.0);
            log::warn!(
                "ignoring the etcd key {key} and others like it: they do not belong to the fleet {}",
                self.name
            );
        }
    }

    /// The prefix of a fleet that contains this ledger's prefix. Prefixes that the etcd user may not read are skipped.
    fn enclosing_fleet_prefix(&self) -> Result<Option<String>> {
        let prefix = self.keys.prefix();
        for (end, _) in prefix.match_indices('/') {
            match self.read_keys([&EtcdKeyNames::for_prefix(&prefix[..end]).ledger_id()]) {
                Err(e) if e.kind() == Kind::AccessDenied => {}
                Err(e) => return Err(e),
                Ok([found]) if found.first_entry().is_some_and(is_ledger_id) => {
                    return Ok(Some(prefix[..end].to_owned()));
                }
                Ok(_) => {}
            }
        }
        Ok(None)
    }

    /// The prefix of a fleet that lies at one of `places`, which are paths below this ledger's prefix.
    fn nested_fleet_prefix(&self, places: BTreeSet<String>) -> Result<Option<String>> {
        let places: Vec<String> =
            places.into_iter().map(|place| format!("{}/{place}", self.keys.prefix())).collect();
        for some in places.chunks(limits::ETCD_QUESTIONS) {
            let asked = some.iter().map(|place| Range::one(&EtcdKeyNames::for_prefix(place).ledger_id()));
            let found = self.read_all(asked.collect())?;
            let mut there =
                some.iter().zip(&found).filter(|(_, found)| found.first_entry().is_some_and(is_ledger_id));
            if let Some((place, _)) = there.next() {
                return Ok(Some(place.clone()));
            }
        }
        Ok(None)
    }

    /// The URL of the fleet at another prefix of the same etcd, for messages.
    fn fleet_url_for_prefix(&self, prefix: &str) -> String {
        let endpoints = self.name.strip_suffix(self.keys.prefix()).unwrap_or_default();
        format!("{endpoints}{prefix}")
    }
}

fn is_ledger_id(entry: &KeyValue) -> bool {
    std::str::from_utf8(&entry.value.0).is_ok_and(|text| Uuid::parse_str(text).is_ok())
}

/// The ancestors of a key: for `a/b/c` these are `a` and `a/b`.
fn ancestor_prefixes(key: &str) -> impl Iterator<Item = String> + '_ {
    key.match_indices('/').map(|(end, _)| key[..end].to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_in_every_directory_above_it() {
        assert_eq!(ancestor_prefixes("a/b/c").collect::<Vec<_>>(), ["a", "a/b"]);
        assert_eq!(ancestor_prefixes("a").count(), 0);
    }
}
