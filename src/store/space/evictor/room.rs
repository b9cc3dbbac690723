//! Evicts for every limit, on behalf of the background keeper thread, a command or a writer that lacks room.
//! `victims.rs` chooses each key, and `victim.rs` deletes it.
//!
//! The room that a close has freed stays its own, and all other free room goes to the close that has waited longest. A later
//! close evicts for itself, and waits for an earlier one only if both values cannot fit at once. Only a tenant that never
//! evicts, and a close within a reserve that finds nothing to evict, may take the room of an earlier close. A close that
//! would otherwise fail lets a later overwrite go first, since that keeps its old value from eviction.
//!
//! A waiting close fails after two seconds in which neither it nor an earlier close has come closer to its room. While the
//! disk is deleting an evicted key, or an earlier close still waits, that time is 30 seconds. A key whose file cannot be
//! deleted still counts as used, and is tried again later. A close fails after it has met 64 such keys.
//!
//! # Eviction (docs/reference/capacity.md)
//!
//! - A close that lacks room can wait for other closes, and fails after 2 to 30 seconds without progress.
//! - stat(2) can find an evicted key for a moment, although it can no longer be opened.
//! - The command `evict` frees no more than the store had above its target when the command began.
//!
//! # Reserves (docs/reference/capacity.md)
//!
//! - A write within a [reserve](../capacity.md#reserves) can take the store above its quota if nothing can be evicted.
//! - If the disk has less room than `--size`, a tenant without a quota can fill it with open files.
//!   A write within another tenant's reserve then evicts keys of that reserve.
//! - A reserve does not protect empty keys beyond the tenant's [share of the keys](#shares-of-the-keys).
//! - Keep a reserve below its tenant's quota, or each write of the full tenant waits for its own eviction.

use super::Evictor;
use super::admission::EvictionOutcome;
use super::relief::DiskEvictionPurpose;
use super::victim::AwaitedBy;
use super::victims::{EvictionRequester, VictimChooser};
use crate::at_once::assert_off_event_loop;
use crate::config::limits;
use crate::store::base::index::NodeId;
use crate::store::base::index::waiting::PutQueuePosition;
use crate::store::base::threads::turn::Turn;
use crate::store::counters::Reason;
use crate::store::space::quotas::limit::{CapacityLimit, EvictionGoal, percent};

/// The result of [`Evictor::evict_to_goal`].
pub(in crate::store) struct EvictionResult {
    pub(in crate::store) keys: u64,
    pub(in crate::store) end: EvictionOutcome,
    /// The part of the eviction's budget (`VictimChooser::most`) that was not used.
    pub(super) most_left: u64,
}

impl Evictor {
    /// Evicts until `percent` of the quota is used. Returns the number of keys evicted.
    pub(crate) fn evict_to_percent(&self, to_percent: u8) -> u64 {
        self.evict_down_to(percent(self.quotas.quota_bytes(), to_percent))
    }

    /// Evicts until at most `bytes` are used. Returns the number of keys evicted.
    pub(in crate::store) fn evict_down_to(&self, bytes: u64) -> u64 {
        let level =
            EvictionGoal { limit: CapacityLimit::Quota, size: self.quotas.quota_bytes(), target: bytes };
        self.evict_to_goal(level, EvictionRequester::Command).keys
    }

    /// Evicts up to `count` keys, choosing only keys whose deletion frees an inode on the store's disk. Returns the number
    /// of keys freed, including those that concurrent evictors have deleted towards the same target.
    pub(in crate::store) fn evict_keys_to_free_inodes(&self, count: usize, by: EvictionRequester) -> u64 {
        let index = self.base.index.lock();
        let used = CapacityLimit::Inodes.used(&index);
        let target = used.saturating_sub(count as u64);
        let level = EvictionGoal { target, ..self.quotas.eviction_goal_of(&index, CapacityLimit::Inodes) };
        drop(index);
        let level = self.cap_goal_to_useful_eviction(level, DiskEvictionPurpose::Writing);
        let evicted = self.evict_to_goal(level, by);
        if evicted.end == EvictionOutcome::Enough { used.saturating_sub(level.target) } else { evicted.keys }
    }

    /// Evicts until the limit's use is down to `level.target`, or nothing more can be evicted.
    pub(in crate::store) fn evict_to_goal(
        &self,
        level: EvictionGoal,
        by: EvictionRequester,
    ) -> EvictionResult {
        self.evict_to_goal_in_turn(level, by, Turn::endless())
    }

    /// Like [`Evictor::evict_to_goal`], but stops when the time slice `turn` is over.
    pub(super) fn evict_to_goal_in_turn(
        &self,
        level: EvictionGoal,
        by: EvictionRequester,
        turn: Turn,
    ) -> EvictionResult {
        assert_off_event_loop("eviction");
        let reason =
            if by == EvictionRequester::Command { Reason::Command } else { level.limit.eviction_reason() };
        let awaited_by = if by.tenant().is_some() { AwaitedBy::Client } else { AwaitedBy::Nobody };
        let _batch = self.records.batch_deletions();
        let mut victims = VictimChooser::new(self, level, by);
        let mut keys = 0;
        let end = loop {
            match victims.claim_next(turn) {
                Ok(victim) => match self.evict_and_update_counters(victim.id, reason, awaited_by) {
                    Ok(true) => {
                        keys += 1;
                        victims.note_evicted(&victim);
                    }
                    Ok(false) => {}
                    Err(_) => victims.stuck.push(victim.id),
                },
                Err(end @ (EvictionOutcome::Enough | EvictionOutcome::MayPass)) => break end,
                Err(end) if by.tenant().is_none() => break end,
                Err(_) if self.reclaim_directories_for_space(level.limit) => {}
                Err(end) => {
                    let index = self.base.index.lock();
                    let lacking = by.amount_still_to_free(&index, level);
                    if lacking == 0 {
                        // Enough space has just been freed. The put must recheck the limit, as another put may take it.
                        break EvictionOutcome::Enough;
                    }
                    let may_pass = level.is_blocked_only_by_retentions(&index, lacking, by.usage_to_add());
                    break if may_pass { EvictionOutcome::MayPass } else { end };
                }
            }
            if victims.stuck.len() >= limits::STUCK_VICTIMS {
                break EvictionOutcome::Lacking;
            }
            if turn.is_over() {
                // If every deletion failed, report no work left, or a broken disk would keep the thread spinning.
                break if keys == 0 && !victims.stuck.is_empty() {
                    EvictionOutcome::Lacking
                } else {
                    EvictionOutcome::TurnOver
                };
            }
        };
        EvictionResult { keys, end, most_left: victims.most }
    }

    /// Evicts, for a waiting put, the chosen `keys` that lie beyond their tenants' reserves (guaranteed shares).
    pub(in crate::store) fn evict_chosen_keys_above_reserves(
        &self,
        keys: Vec<NodeId>,
        place: PutQueuePosition,
    ) {
        let _batch = self.records.batch_deletions();
        for victim in keys.into_iter().filter_map(|id| self.claim_victim_above_reserve(id, place)) {
            // The error is ignored, because the ordinary eviction that follows skips a key that cannot be deleted.
            drop(self.evict_and_update_counters(victim.id, Reason::Quota, AwaitedBy::Client));
        }
    }
}
