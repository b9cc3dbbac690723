//! Decides the next step of a put that needs room. `allocator/make_room.rs` gathers the facts, and acts.
//!
//! - A put that cannot fit beside the unevictable bytes evicts nothing, and one that can fit waits for room that is
//!   about to come.
//! - Room that a waiting put has freed is set aside for that put. A later put frees its own room, and waits for the
//!   earlier one only if both cannot fit at once.
//! - Evicted bytes that the filesystem has not freed yet count as *coming* (`allocator/disk_room.rs` waits for them).

use std::time::Instant;

use crate::config::limits;
use crate::store::base::index::waiting::{FreeSpaceSplitAmongPuts, PutQueuePosition};
use crate::store::space::meter::tally::{UnevictableBytesTally, UnevictableReason};
use crate::store::space::quotas::limit::{CapacityLimit, EvictionGoal};

/// The state of one limit at the moment when a put checks it.
#[derive(Debug, Clone, Copy)]
pub(in crate::store) struct LimitStateForPut {
    pub(in crate::store) level: EvictionGoal,
    pub(in crate::store) used: u64,
    /// What the put adds, in the limit's unit.
    pub(in crate::store) adds: u64,
    pub(in crate::store) standing: FreeSpaceSplitAmongPuts,
    /// The bytes that the put cannot evict. `None` if the limit is not a quota in bytes, or if nothing is in the put's way.
    pub(in crate::store) tally: Option<UnevictableBytesTally>,
    /// The share of the store that is guaranteed to the writing tenant. A put that fits into it may exceed this limit.
    pub(in crate::store) reserve: Option<WriterReserveState>,
}

/// The bytes that are guaranteed to the writing tenant (its reserve), and the tenant's own bytes that the put cannot evict.
#[derive(Debug, Clone, Copy)]
pub(in crate::store) struct WriterReserveState {
    pub(in crate::store) bytes: u64,
    pub(in crate::store) tally: UnevictableBytesTally,
}

/// What a put does about a limit that has no room for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::store) enum FullLimitRemedy {
    Evict,
    /// The put evicts only if whole keys beyond other tenants' guaranteed space (their reserves) add up to `bytes`.
    TakeSurplus {
        bytes: u64,
    },
    Wait,
    /// The put removes empty directories. If there are none, it fails unless it `may_evict` to empty some.
    ReclaimDirectories {
        may_evict: bool,
    },
    Refuse,
}

/// The outcome of an eviction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::store) enum EvictionOutcome {
    /// Usage is down to the target.
    Enough,
    /// Unevictable keys fill the limit, but the put may exceed it: it is within its tenant's reserve, or the keys are
    /// pinned only until a deadline.
    MayPass,
    /// The space is taken by values that are queued, being published or being released, and will soon be evictable.
    RoomComes,
    Lacking,
    /// The time slice of the background eviction ended before the target was reached.
    TurnOver,
}

/// What a put does after it has tried a remedy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::store) enum PutStepAfterEviction {
    LookAgain,
    /// The put goes ahead although it exceeds this capacity limit, and background eviction frees the excess.
    Pass,
    /// The put sleeps until room may have come, and fails at its [`waiting_put_deadline`].
    Sleep,
    Refuse,
}

/// The state of the disk at the moment when an allocation checks it.
#[derive(Debug, Clone, Copy)]
pub(in crate::store) struct DiskSpaceSnapshot {
    /// The bytes that must be freed before the allocation.
    pub(in crate::store) lacking: u64,
    pub(in crate::store) evictable: u64,
    /// The evicted bytes that the filesystem does not show as free yet.
    pub(in crate::store) coming: u64,
    /// Whether the allocation would leave less free space than eviction tries to keep on the store's disk.
    pub(in crate::store) passes_floor: bool,
}

/// Whether an allocation on a nearly full disk evicts keys, waits for space to be freed, or fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::store) enum DiskAllocationStep {
    Evict,
    /// The allocation evicts nothing, and goes ahead once the filesystem has freed enough of the bytes already evicted.
    Await,
    Refuse,
}

impl DiskSpaceSnapshot {
    /// Decides whether an allocation evicts (only if eviction alone makes room), waits for pending frees, or else fails.
    pub(in crate::store) fn next_step(self) -> DiskAllocationStep {
        if self.lacking > self.evictable.saturating_add(self.coming) {
            DiskAllocationStep::Refuse
        } else if self.lacking <= self.evictable && self.passes_floor {
            DiskAllocationStep::Evict
        } else {
            DiskAllocationStep::Await
        }
    }
}

/// Returns how much a put must still free under a limit whose usage it raises by `adds`. `used` must fall to `target`. The
/// put must also not take the space of other waiting puts, which is ensured once it has freed as much as it adds.
pub(super) fn amount_still_to_free(
    used: u64,
    target: u64,
    adds: u64,
    standing: FreeSpaceSplitAmongPuts,
) -> u64 {
    let beside_others = used.saturating_add(standing.of_others).saturating_sub(target);
    used.saturating_sub(target).max(beside_others.min(adds.saturating_sub(standing.freed)))
}

impl LimitStateForPut {
    pub(in crate::store) fn lacks_space_for_put(&self) -> bool {
        amount_still_to_free(self.used, self.level.target, self.adds, self.standing) > 0
    }

    /// The bytes that a put of `bytes` would lack if only data unevictable for `obstacle` or a stronger reason remained.
    fn missing_bytes(&self, bytes: u64, obstacle: UnevictableReason) -> u64 {
        let Some(tally) = self.tally else { return 0 };
        if self.reserve.is_some_and(|it| it.tally.unevictable(obstacle).saturating_add(bytes) <= it.bytes) {
            return 0;
        }
        // Count the bytes of earlier waiting puts too, or later puts could reserve so much that a large put never fits.
        let ahead = if obstacle == UnevictableReason::Passing && bytes > 0 { self.standing.ahead } else { 0 };
        let unevictable = tally.unevictable(obstacle).saturating_add(ahead);
        let most = self.level.size.saturating_add(tally.retained);
        let missing = unevictable.saturating_add(bytes).saturating_sub(most);
        match obstacle {
            UnevictableReason::Protected => missing,
            // If the quota is far exceeded, a put that could fit in the end need only reach its own eviction target.
            _ => missing.min(unevictable.saturating_sub(self.level.target)),
        }
    }
}

/// The limit that a put of `bytes` must deal with next, and how. `None` admits the put.
pub(in crate::store) fn next_limit_and_remedy(
    states: &[LimitStateForPut],
    bytes: u64,
    has_reserve: bool,
) -> Option<(&LimitStateForPut, FullLimitRemedy)> {
    for obstacle in UnevictableReason::STRONGEST_FIRST {
        let mut blocked = states.iter().filter(|state| state.missing_bytes(bytes, obstacle) > 0);
        let state = match obstacle {
            // If a value is too large for both its tenant's quota and the store's, the error names the store's quota.
            UnevictableReason::Protected => {
                blocked.min_by_key(|state| state.level.limit != CapacityLimit::Quota)
            }
            _ => blocked.next(),
        };
        let Some(state) = state else { continue };
        let remedy = match obstacle {
            UnevictableReason::Protected | UnevictableReason::InUse => FullLimitRemedy::Refuse,
            UnevictableReason::KeptDirectories => FullLimitRemedy::ReclaimDirectories { may_evict: false },
            // A client may use a directory at any moment, so no tenant's reserved space is given up to empty a directory.
            UnevictableReason::Directories => FullLimitRemedy::ReclaimDirectories { may_evict: !has_reserve },
            UnevictableReason::Passing => FullLimitRemedy::Wait,
            UnevictableReason::Surplus => {
                FullLimitRemedy::TakeSurplus { bytes: state.missing_bytes(bytes, obstacle) }
            }
        };
        return Some((state, remedy));
    }
    states.iter().find(|state| state.lacks_space_for_put()).map(|state| (state, FullLimitRemedy::Evict))
}

/// Returns the eviction goal of the first limit in `states` that lacks space, or else that of `state`, which
/// [`next_limit_and_remedy`] chose. Order matters: what a tenant frees for its own quota also counts for the store's.
pub(in crate::store) fn first_eviction_goal(
    states: &[LimitStateForPut],
    state: &LimitStateForPut,
) -> EvictionGoal {
    states.iter().find(|state| state.lacks_space_for_put()).unwrap_or(state).level
}

/// Decides what a put does after an eviction. A put may exceed a disk limit, which is set below the real capacity; the
/// store's quota, within its tenant's reserved space; and any limit if only keys pinned until a deadline are in its way.
pub(in crate::store) fn put_step_after_eviction(
    limit: CapacityLimit,
    end: EvictionOutcome,
) -> PutStepAfterEviction {
    match end {
        _ if limit.limits_disk_blocks_or_inodes() => PutStepAfterEviction::Pass,
        EvictionOutcome::MayPass => PutStepAfterEviction::Pass,
        EvictionOutcome::Enough | EvictionOutcome::TurnOver => PutStepAfterEviction::LookAgain,
        EvictionOutcome::RoomComes => PutStepAfterEviction::Sleep,
        EvictionOutcome::Lacking => PutStepAfterEviction::Refuse,
    }
}

/// Whether a put that sleeps under `limit` waits for a victim's deletion, or for an earlier put that may yet fail and so
/// free its room.
pub(in crate::store) fn waits_for_deletion_or_earlier_put(
    limit: CapacityLimit,
    states: &[LimitStateForPut],
    is_deleting: bool,
) -> bool {
    is_deleting || states.iter().any(|state| state.level.limit == limit && state.standing.ahead > 0)
}

/// Whether a put that is about to be refused goes to the end of the queue instead, once. A later overwrite protects its old
/// value from eviction, so the put may find room after that overwrite has ended.
pub(in crate::store) fn should_requeue_behind_overwrites(
    place: PutQueuePosition,
    mut overwrites: impl Iterator<Item = PutQueuePosition>,
    has_stepped_back: bool,
) -> bool {
    !has_stepped_back && overwrites.any(|other| other > place)
}

/// When a put that sleeps for lack of space fails. The timeout restarts whenever this put or an earlier one gains space,
/// which happens a bounded number of times. It is longer while the put [`waits_for_deletion_or_earlier_put`].
pub(in crate::store) fn waiting_put_deadline(
    first_slept_at: Instant,
    advanced_at: Option<Instant>,
    awaits_another: bool,
) -> Instant {
    let begun = advanced_at.map_or(first_slept_at, |at| at.max(first_slept_at));
    begun + if awaits_another { limits::VICTIM_DELETION_TIMEOUT } else { limits::PUT_FREE_SPACE_TIMEOUT }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key::TenantNumber;
    use crate::store::base::index::tenant_entry::Usage;
    use crate::store::base::index::waiting::{ExactlyCountedLimit, PutQueuePosition, WaitingPutQueue};

    /// The bytes that are unevictable for each reason, the strongest reason first, and then the evictable bytes.
    type Content = [u64; 7];

    /// All mixes of evictable and unevictable bytes in a store, with fewer than `base` bytes in each category.
    fn contents(base: u64) -> impl Iterator<Item = Content> {
        (0..base.pow(7)).map(move |number| std::array::from_fn(|kind| number / base.pow(kind as u32) % base))
    }

    fn tally(content: Content) -> UnevictableBytesTally {
        UnevictableBytesTally::default()
            .with_bytes_per_reason(0, |obstacle| content[..=obstacle as usize].iter().sum())
    }

    fn room(limit: CapacityLimit, size: u64, content: Content, bytes: u64) -> LimitStateForPut {
        let level = EvictionGoal { limit, size, target: size.saturating_sub(bytes) };
        let used = content.iter().sum();
        let standing = FreeSpaceSplitAmongPuts::default();
        LimitStateForPut { level, used, adds: bytes, standing, tally: Some(tally(content)), reserve: None }
    }

    fn remedy(limits: &[LimitStateForPut], bytes: u64) -> Option<FullLimitRemedy> {
        next_limit_and_remedy(limits, bytes, false).map(|(_, remedy)| remedy)
    }

    /// The reference model: frees one kind of bytes after another until the put fits, and returns the last kind's remedy.
    fn by_trying(content: Content, size: u64, bytes: u64, has_reserve: bool) -> Option<FullLimitRemedy> {
        let [_, _, kept_directories, directories, passing, surplus, evictable] = content;
        let mut lacking = (content.iter().sum::<u64>() + bytes).saturating_sub(size);
        for (freed, remedy) in [
            (0, None),
            (evictable, Some(FullLimitRemedy::Evict)),
            (surplus, Some(FullLimitRemedy::TakeSurplus { bytes: lacking.saturating_sub(evictable) })),
            (passing, Some(FullLimitRemedy::Wait)),
            (directories, Some(FullLimitRemedy::ReclaimDirectories { may_evict: !has_reserve })),
            (kept_directories, Some(FullLimitRemedy::ReclaimDirectories { may_evict: false })),
        ] {
            if lacking <= freed {
                return remedy;
            }
            lacking -= freed;
        }
        Some(FullLimitRemedy::Refuse)
    }

    #[test]
    fn a_put_gets_the_mildest_remedy_that_makes_room() {
        for content in contents(3) {
            for (size, bytes) in (0..=16).flat_map(|size| [(size, 1), (size, 3)]) {
                let exact = room(CapacityLimit::Quota, size, content, bytes);
                let sum = |obstacle| tally(content).unevictable(obstacle);
                let bounded = LimitStateForPut {
                    tally: Some(
                        UnevictableBytesTally::default().with_bytes_per_reason(exact.level.target, sum),
                    ),
                    ..exact
                };
                for (room, has_reserve) in [(exact, false), (bounded, true)] {
                    let decided =
                        next_limit_and_remedy(&[room], bytes, has_reserve).map(|(_, remedy)| remedy);
                    assert_eq!(decided, by_trying(content, size, bytes, has_reserve), "{room:?}");
                }
            }
        }
    }

    #[test]
    fn a_put_evicts_for_one_quota_only_if_the_other_can_have_room_too() {
        for (own, all) in contents(2).flat_map(|own| contents(2).map(move |all| (own, all))) {
            let limits = [
                room(CapacityLimit::TenantQuota(TenantNumber(0)), 2, own, 1),
                room(CapacityLimit::Quota, 2, all, 1),
            ];
            let alone = limits.map(|limit| remedy(&[limit], 1));
            let together = remedy(&limits, 1);
            let is_sure =
                |remedy: &Option<FullLimitRemedy>| matches!(remedy, None | Some(FullLimitRemedy::Evict));
            assert!(alone.contains(&together), "{limits:?}");
            assert_eq!(together.is_none(), alone == [None, None], "{limits:?}");
            assert_eq!(is_sure(&together), alone.iter().all(is_sure), "{limits:?}");
            assert_eq!(
                together == Some(FullLimitRemedy::Refuse),
                alone.contains(&Some(FullLimitRemedy::Refuse)),
                "{limits:?}"
            );
        }
    }

    #[test]
    fn a_reserve_a_retention_or_a_lowered_quota_lets_a_put_go_on() {
        for content in contents(2).filter(|content| content.iter().sum::<u64>() > 1) {
            let full = room(CapacityLimit::Quota, 2, content, 1);
            let reserve = Some(WriterReserveState { bytes: 1, tally: UnevictableBytesTally::default() });
            assert_eq!(remedy(&[LimitStateForPut { reserve, ..full }], 1), Some(FullLimitRemedy::Evict));

            let mut retained = UnevictableBytesTally::default();
            retained.retained = content[0];
            let retained = retained.with_bytes_per_reason(0, |obstacle| tally(content).unevictable(obstacle));
            let decided = remedy(&[LimitStateForPut { tally: Some(retained), ..full }], 1);
            assert_eq!(
                decided,
                by_trying(content, 2 + content[0], 1, false).or(Some(FullLimitRemedy::Evict))
            );

            let lowered =
                LimitStateForPut { level: EvictionGoal { target: full.used, ..full.level }, ..full };
            assert_eq!(remedy(&[lowered], 2), (content[0] > 0).then_some(FullLimitRemedy::Refuse));
        }
    }

    #[test]
    fn a_put_waits_for_earlier_ones_only_if_it_cannot_fit_beside_them() {
        for content in contents(2) {
            for (size, ahead) in (1..=8).flat_map(|size| (1..=3).map(move |ahead| (size, ahead))) {
                let alone = room(CapacityLimit::Quota, size, content, 1);
                let behind = LimitStateForPut {
                    standing: FreeSpaceSplitAmongPuts { ahead, ..alone.standing },
                    ..alone
                };
                let fits_beside =
                    |bytes| tally(content).unevictable(UnevictableReason::Passing) + bytes < size;
                let must_wait = fits_beside(0) && !fits_beside(ahead);
                let expected = if must_wait { Some(FullLimitRemedy::Wait) } else { remedy(&[alone], 1) };
                assert_eq!(remedy(&[behind], 1), expected, "{behind:?}");
            }
        }
    }

    #[test]
    fn an_allocation_evicts_only_what_can_help_and_counts_on_coming_bytes() {
        let step = |lacking, evictable, coming, passes_floor| {
            DiskSpaceSnapshot { lacking, evictable, coming, passes_floor }.next_step()
        };
        let by_lack = |passes_floor| [0, 2, 3, 5, 6].map(|lacking| step(lacking, 2, 3, passes_floor));
        use DiskAllocationStep::{Await, Evict, Refuse};
        assert_eq!(by_lack(true), [Evict, Evict, Await, Await, Refuse]);
        assert_eq!(by_lack(false), [Await, Await, Await, Await, Refuse]);
        assert_eq!(step(u64::MAX, 1, u64::MAX, true), Await);
    }

    #[test]
    fn only_a_put_that_advances_gets_more_time() {
        let begin = Instant::now();
        let later = begin + limits::PUT_FREE_SPACE_TIMEOUT;
        assert_eq!(waiting_put_deadline(begin, None, false), later);
        assert_eq!(waiting_put_deadline(begin, Some(later), false), later + limits::PUT_FREE_SPACE_TIMEOUT);
        assert_eq!(waiting_put_deadline(later, Some(begin), false), later + limits::PUT_FREE_SPACE_TIMEOUT);
        assert_eq!(waiting_put_deadline(begin, None, true), begin + limits::VICTIM_DELETION_TIMEOUT);
    }

    /// A quota that is full of keys of one byte, and the puts that want room under it.
    struct Crowd {
        used: u64,
        evictable: u64,
        queue: WaitingPutQueue,
        puts: [CrowdPut; 3],
    }

    #[derive(Clone, Copy, PartialEq)]
    struct CrowdPut {
        bytes: u64,
        place: Option<PutQueuePosition>,
        evicted: u64,
        is_admitted: bool,
    }

    impl Crowd {
        const SIZE: u64 = 4;

        fn new(evictable: u64, sizes: [u64; 3]) -> Crowd {
            let puts = sizes.map(|bytes| CrowdPut { bytes, place: None, evicted: 0, is_admitted: false });
            Crowd { used: Crowd::SIZE, evictable, queue: WaitingPutQueue::default(), puts }
        }

        fn lacking(&self, put: CrowdPut) -> u64 {
            let standing = self.queue.divide_free_space(
                put.place.unwrap_or(PutQueuePosition::LAST),
                ExactlyCountedLimit::StoreBytes,
                self.used,
            );
            amount_still_to_free(self.used, Crowd::SIZE - put.bytes, put.bytes, standing)
        }

        /// Lets one put take its next step. An admitted value is evictable at once.
        fn step(&mut self, number: usize) {
            let put = self.puts[number];
            let lacking = self.lacking(put);
            if put.is_admitted {
                return;
            }
            if lacking == 0 {
                self.queue.leave_admitted(put.place.unwrap_or(PutQueuePosition::LAST));
                self.used += put.bytes;
                self.evictable += put.bytes;
                self.puts[number].is_admitted = true;
                return;
            }
            let place = put.place.unwrap_or_else(|| {
                self.queue.enqueue_put(TenantNumber(0), Usage { bytes: put.bytes, keys: 1 }, false)
            });
            self.puts[number].place = Some(place);
            self.queue.record_space_needed(
                place,
                ExactlyCountedLimit::StoreBytes,
                self.used,
                Crowd::SIZE - put.bytes,
            );
            if self.evictable == 0 {
                self.queue.take_space_from_later_puts(place, ExactlyCountedLimit::StoreBytes, lacking);
                return;
            }
            self.used -= 1;
            self.evictable -= 1;
            self.puts[number].evicted += 1;
            self.queue.credit_freed_space(place, TenantNumber(0), Usage { bytes: 1, keys: 1 });
        }
    }

    #[test]
    fn in_every_order_a_waiting_put_keeps_its_room_and_all_puts_end() {
        const STEPS: u32 = 7;
        for sizes in (0..27).map(|n| [1 + n % 3, 1 + n / 3 % 3, 1 + n / 9]) {
            for (evictable, order) in (0..3_usize.pow(STEPS)).flat_map(|order| [(3, order), (4, order)]) {
                let mut crowd = Crowd::new(evictable, sizes);
                let chosen = (0..STEPS).map(|step| order / 3_usize.pow(step) % 3);
                for number in chosen.chain((0..3).cycle().take(36)) {
                    let before = crowd.puts.map(|put| crowd.lacking(put));
                    let had_victims = crowd.evictable > 0;
                    crowd.step(number);
                    let actor = crowd.puts[number].place.unwrap_or(PutQueuePosition::LAST);
                    for (put, before) in crowd.puts.into_iter().zip(before) {
                        let keeps_room = |place| !put.is_admitted && (had_victims || place < actor);
                        assert!(
                            !put.place.is_some_and(keeps_room) || crowd.lacking(put) <= before,
                            "a put loses room: {sizes:?}, order {order}"
                        );
                    }
                    assert!(crowd.used <= Crowd::SIZE, "{sizes:?}, order {order}");
                }
                assert!(
                    crowd.puts.iter().all(|put| put.is_admitted),
                    "a put starves: {sizes:?}, order {order}"
                );
            }
        }
    }

    #[test]
    fn a_small_put_frees_only_its_own_room_beside_a_large_one() {
        let mut crowd = Crowd::new(Crowd::SIZE, [3, 1, 1]);
        [0, 1, 1, 0, 2, 2].into_iter().for_each(|number| crowd.step(number));
        let done = crowd.puts.map(|put| (put.evicted, put.is_admitted));
        assert_eq!(done, [(2, false), (1, true), (1, true)]);
    }
}
