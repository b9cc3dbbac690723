//! Checks that a tenant pays for nobody else: one within its reserve loses no value and no put, and a put evicts about
//! what it needs.

use super::Verdict;
use super::checks::{Outcome, require};
use super::model::{Answer, Model};
use super::steps::{Op, Path};
use super::world::World;
use crate::error::Kind;
use crate::store::index::grants::BLOCK_BYTES;
use crate::store::tests::tenant;

/// The tenant that stays within its reserve, in a guarded run.
pub(super) const GUARDED: &str = "a";
/// Room for three short values, one more beside them, and all writers.
pub(super) const GUARDED_RESERVE_BYTES: u64 = 160 << 10;
/// The space of the longest value that a put writes. An unnamed file that gets a name can be longer.
const LARGEST_PUT_BYTES: u64 = 64 << 10;

impl World<'_> {
    pub(super) fn check_isolation(&self, outcome: &Outcome<'_>, seen: &Model) -> Verdict {
        if self.is_guarded && !outcome.has_disk_failed {
            require!(
                outcome.tenant != Some(GUARDED) || outcome.answer != Answer::Done || outcome.result.is_ok(),
                "a tenant within its reserve is refused: {:?}",
                outcome.result
            );
            let is_lost = |path: &&Path| path.tenant == GUARDED && !seen.tree.contains_key(path);
            let lost = outcome.after.tree.keys().find(is_lost);
            require!(lost.is_none(), "a tenant within its reserve loses a value: {lost:?}");
        }
        match outcome.op {
            Op::Put { path, data, .. } if !outcome.is_faulted && !outcome.was_moving => {
                self.check_evicted(outcome, path, data.length as u64)
            }
            _ => Ok(()),
        }
    }

    /// Files keep their grants when their tenant begins to evict. A put meets those in the tenant's quota only after it has evicted.
    fn has_grants(&self, name: &str) -> bool {
        let Ok(home) = self.store().home(&tenant(name)) else { return false };
        self.store().index.lock().grants.values().any(|grant| grant.tenant == home.number)
    }

    fn check_evicted(&self, outcome: &Outcome<'_>, path: &Path, length: u64) -> Verdict {
        if outcome.evictions.for_room == 0 || !self.in_buckets_is_empty() {
            return Ok(());
        }
        let (accounts, reserve) =
            (self.read_accounts(), self.model.limits_of(path.tenant).guaranteed_bytes());
        let [before, now] = [&self.accounts, &accounts].map(|accounts| accounts[path.tenant].bytes);
        let from_reserve = before.min(reserve).saturating_sub(now);
        if let Err(e) = &outcome.result {
            require!(
                from_reserve == 0 || e.kind() == Kind::TenantQuota && self.has_grants(path.tenant),
                "a put that fails evicts from a reserve: {from_reserve} bytes; {e}"
            );
            return Ok(());
        }
        let replaced = self.model.value(path).map_or(0, |old| old.bytes.len() as u64 + 2 * BLOCK_BYTES);
        // Eviction takes whole values.
        let values = self.model.tree.keys().filter_map(|path| self.model.value(path));
        let largest_victim =
            values.map(|value| value.bytes.len() as u64 + 2 * BLOCK_BYTES).fold(LARGEST_PUT_BYTES, u64::max);
        let most = 2 * (length + 2 * BLOCK_BYTES) + replaced + largest_victim;
        require!(from_reserve <= most, "a put empties its reserve: {from_reserve} bytes for {length}");
        // On a disk that another program has filled, a put needs the room for its writes too. Each limit may end
        // within a value.
        let evicted = outcome.evictions.bytes;
        require!(
            self.is_full || self.is_squeezed || evicted <= most + 2 * largest_victim,
            "a put evicts more than it needs: {evicted} bytes for {length}"
        );
        Ok(())
    }
}
