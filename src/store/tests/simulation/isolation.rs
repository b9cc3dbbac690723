//! Checks that tenants are isolated: a tenant within its reserve loses no value and has no put refused, and a put evicts
//! about as much as it needs.

use super::Verdict;
use super::checks::{Outcome, require};
use super::limits::Binding;
use super::model::{Answer, Model};
use super::skips::is_excused;
use super::steps::{Op, Path};
use super::world::World;
use crate::config::TenantEviction;
use crate::store::base::index::grants::GRANT_BLOCK_BYTES;

/// The tenant that stays within its reserved bytes in a run that tests isolation, and so must never lose a value.
pub(super) const GUARDED: &str = "a";
/// The bytes reserved for [`GUARDED`]: room for three short values, one more beside them, and all open writers.
pub(super) const GUARDED_RESERVE_BYTES: u64 = 160 << 10;
/// The space of the longest value that a put writes. An unnamed file that gets a name can be longer.
const LARGEST_PUT_BYTES: u64 = 64 << 10;

impl World<'_> {
    pub(super) fn check_isolation(&self, outcome: &Outcome<'_>, seen: &Model) -> Verdict {
        if self.is_guarded
            && !is_excused(
                "a tenant within its reserve loses nothing",
                &[(outcome.has_disk_failed, "a failed disk")],
            )
        {
            require!(
                outcome.tenant != Some(GUARDED) || outcome.answer != Answer::Done || outcome.result.is_ok(),
                "a tenant within its reserve is refused: {:?}",
                outcome.result
            );
            let is_lost = |path: &&Path| path.tenant == GUARDED && !seen.tree.contains_key(path);
            let lost = outcome.after.tree.keys().find(is_lost);
            require!(lost.is_none(), "a tenant within its reserve loses a value: {lost:?}");
        }
        self.check_refused_put(outcome)?;
        let excuses = [
            (outcome.is_faulted, "a fault"),
            (outcome.was_moving, "a directory rename"),
            (!self.in_buckets_is_empty(), "attached buckets"),
        ];
        match outcome.op {
            Op::Put { path, data, .. } if !is_excused("a put evicts only what it needs", &excuses) => {
                self.check_evicted(outcome, path, data.length as u64)
            }
            _ => Ok(()),
        }
    }

    fn check_refused_put(&self, outcome: &Outcome<'_>) -> Verdict {
        let (Op::Put { .. } | Op::Close { .. } | Op::MakeDir(_) | Op::MakeLink(..), Err(e)) =
            (outcome.op, &outcome.result)
        else {
            return Ok(());
        };
        // A failed put may evict on a full disk or in a tenant that never evicts: room is made before its length is known.
        let never_evicts = |name| self.model.limits_of(name).evict == TenantEviction::Never;
        let has_quota = |name| self.model.limits_of(name).quota_bytes.is_some();
        let is_put = matches!(outcome.op, Op::Put { .. });
        let excuses = [
            (outcome.is_faulted, "a fault"),
            (self.is_full || self.is_squeezed || self.binding == Binding::Inodes, "a full disk"),
            (is_put && outcome.tenant.is_some_and(never_evicts), "a grant"),
            // A new key evicts for its tenant's share of the keys at its creation.
            (
                is_put && self.binding.counts_keys() && outcome.tenant.is_some_and(has_quota),
                "a share of the keys",
            ),
        ];
        require!(
            is_excused("a put that fails evicts nothing", &excuses) || outcome.evictions.for_room == 0,
            "a put evicts and then fails: {e}"
        );
        Ok(())
    }

    fn check_evicted(&self, outcome: &Outcome<'_>, path: &Path, length: u64) -> Verdict {
        if outcome.evictions.for_room == 0 {
            return Ok(());
        }
        let accounts = self.read_accounts();
        let reserve = self.model.limits_of(path.tenant).guaranteed_bytes();
        let [before, now] = [&self.accounts, &accounts].map(|accounts| accounts[path.tenant].bytes);
        let from_reserve = before.min(reserve).saturating_sub(now);
        if let Err(e) = &outcome.result {
            require!(from_reserve == 0, "a put that fails evicts from a reserve: {from_reserve} bytes; {e}");
            return Ok(());
        }
        let replaced = self.model.value(path).map_or(0, |old| old.bytes.len() as u64 + 2 * GRANT_BLOCK_BYTES);
        // Allow for one more value, because eviction takes whole values.
        let values = self.model.tree.keys().filter_map(|path| self.model.value(path));
        let largest_victim = values
            .map(|value| value.bytes.len() as u64 + 2 * GRANT_BLOCK_BYTES)
            .fold(LARGEST_PUT_BYTES, u64::max);
        let most = 2 * (length + 2 * GRANT_BLOCK_BYTES) + replaced + largest_victim;
        require!(from_reserve <= most, "a put empties its reserve: {from_reserve} bytes for {length}");
        // Skip a disk that another program has filled, where a put needs room for its writes too. Allow two more victims,
        // since eviction for each limit may overshoot by part of a value.
        let evicted = outcome.evictions.bytes;
        require!(
            self.is_full || self.is_squeezed || evicted <= most + 2 * largest_victim,
            "a put evicts more than it needs: {evicted} bytes for {length}"
        );
        Ok(())
    }
}
