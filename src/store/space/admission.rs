//! Decides the next step of a put that needs room. `make_room.rs` gathers the facts, and acts.
//!
//! A put that cannot fit beside the unevictable bytes evicts nothing, and one that can fit waits for room that is
//! about to come.

use super::limit::{Level, Limit};
use super::tally::{Obstacle, Tally};

/// One limit, as a put finds it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Room {
    pub(super) level: Level,
    pub(super) used: u64,
    /// What is in the put's way. It is missing if the limit is no quota, or if nothing is in the way.
    pub(super) tally: Option<Tally>,
    /// The reserve within which the put may pass this limit.
    pub(super) reserve: Option<Reserve>,
}

/// The writer's reserve, and what is in the put's way within its tenant.
#[derive(Debug, Clone, Copy)]
pub(super) struct Reserve {
    pub(super) bytes: u64,
    pub(super) tally: Tally,
}

/// What a put does about a limit that has no room for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Remedy {
    Evict,
    /// The put evicts only if it finds so many bytes in whole keys above other tenants' reserves.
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

impl Room {
    pub(super) fn is_lacking(&self) -> bool {
        self.used > self.level.target
    }

    /// The room that a put of `bytes` would still lack if only `obstacle` and the firmer ones were left.
    fn missing_bytes(&self, bytes: u64, obstacle: Obstacle) -> u64 {
        let Some(tally) = self.tally else { return 0 };
        if self.reserve.is_some_and(|it| it.tally.unevictable(obstacle).saturating_add(bytes) <= it.bytes) {
            return 0;
        }
        let unevictable = tally.unevictable(obstacle);
        let most = self.level.size.saturating_add(tally.retained);
        let missing = unevictable.saturating_add(bytes).saturating_sub(most);
        match obstacle {
            Obstacle::Protected => missing,
            // Under a quota that is far exceeded, a put that will fit one day need only reach its own target.
            _ => missing.min(unevictable.saturating_sub(self.level.target)),
        }
    }
}

/// The limit that a put of `bytes` must deal with next, and how. `None` admits the put.
pub(super) fn next_step(rooms: &[Room], bytes: u64, has_reserve: bool) -> Option<(&Room, Remedy)> {
    for obstacle in Obstacle::FIRMEST_FIRST {
        let mut blocked = rooms.iter().filter(|room| room.missing_bytes(bytes, obstacle) > 0);
        let room = match obstacle {
            // A value that is too large for both quotas gets the store's error.
            Obstacle::Protected => blocked.min_by_key(|room| room.level.limit != Limit::Quota),
            _ => blocked.next(),
        };
        let Some(room) = room else { continue };
        let remedy = match obstacle {
            Obstacle::Protected | Obstacle::InUse => Remedy::Refuse,
            Obstacle::KeptDirectories => Remedy::ReclaimDirectories { may_evict: false },
            // A client may use a directory at any moment, so no reserve is given up in order to empty one.
            Obstacle::Directories => Remedy::ReclaimDirectories { may_evict: !has_reserve },
            Obstacle::Passing => Remedy::Wait,
            Obstacle::Surplus => Remedy::TakeSurplus { bytes: room.missing_bytes(bytes, obstacle) },
        };
        return Some((room, remedy));
    }
    rooms.iter().find(|room| room.is_lacking()).map(|room| (room, Remedy::Evict))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The bytes behind each obstacle, firmest first, and then the evictable ones.
    type Content = [u64; 7];

    /// Every content with fewer than `base` bytes of each kind.
    fn contents(base: u64) -> impl Iterator<Item = Content> {
        (0..base.pow(7)).map(move |number| std::array::from_fn(|kind| number / base.pow(kind as u32) % base))
    }

    fn tally(content: Content) -> Tally {
        Tally::default().with_obstacles(0, |obstacle| content[..=obstacle as usize].iter().sum())
    }

    fn room(limit: Limit, size: u64, content: Content, bytes: u64) -> Room {
        let level = Level { limit, size, target: size.saturating_sub(bytes) };
        Room { level, used: content.iter().sum(), tally: Some(tally(content)), reserve: None }
    }

    fn remedy(rooms: &[Room], bytes: u64) -> Option<Remedy> {
        next_step(rooms, bytes, false).map(|(_, remedy)| remedy)
    }

    /// Takes away one kind of bytes after another until the put fits, and returns what the last kind takes.
    fn by_trying(content: Content, size: u64, bytes: u64, has_reserve: bool) -> Option<Remedy> {
        let [_, _, kept_directories, directories, passing, surplus, evictable] = content;
        let mut lacking = (content.iter().sum::<u64>() + bytes).saturating_sub(size);
        for (freed, remedy) in [
            (0, None),
            (evictable, Some(Remedy::Evict)),
            (surplus, Some(Remedy::TakeSurplus { bytes: lacking.saturating_sub(evictable) })),
            (passing, Some(Remedy::Wait)),
            (directories, Some(Remedy::ReclaimDirectories { may_evict: !has_reserve })),
            (kept_directories, Some(Remedy::ReclaimDirectories { may_evict: false })),
        ] {
            if lacking <= freed {
                return remedy;
            }
            lacking -= freed;
        }
        Some(Remedy::Refuse)
    }

    #[test]
    fn a_put_gets_the_mildest_remedy_that_makes_room() {
        for content in contents(3) {
            for (size, bytes) in (0..=16).flat_map(|size| [(size, 1), (size, 3)]) {
                let exact = room(Limit::Quota, size, content, bytes);
                let sum = |obstacle| tally(content).unevictable(obstacle);
                let bounded =
                    Room { tally: Some(Tally::default().with_obstacles(exact.level.target, sum)), ..exact };
                for (room, has_reserve) in [(exact, false), (bounded, true)] {
                    let decided = next_step(&[room], bytes, has_reserve).map(|(_, remedy)| remedy);
                    assert_eq!(decided, by_trying(content, size, bytes, has_reserve), "{room:?}");
                }
            }
        }
    }

    #[test]
    fn a_put_evicts_for_one_quota_only_if_the_other_can_have_room_too() {
        for (own, all) in contents(2).flat_map(|own| contents(2).map(move |all| (own, all))) {
            let rooms = [room(Limit::TenantQuota(0), 2, own, 1), room(Limit::Quota, 2, all, 1)];
            let alone = rooms.map(|room| remedy(&[room], 1));
            let together = remedy(&rooms, 1);
            let is_sure = |remedy: &Option<Remedy>| matches!(remedy, None | Some(Remedy::Evict));
            assert!(alone.contains(&together), "{rooms:?}");
            assert_eq!(together.is_none(), alone == [None, None], "{rooms:?}");
            assert_eq!(is_sure(&together), alone.iter().all(is_sure), "{rooms:?}");
            assert_eq!(together == Some(Remedy::Refuse), alone.contains(&Some(Remedy::Refuse)), "{rooms:?}");
        }
    }

    #[test]
    fn a_reserve_a_retention_or_a_lowered_quota_lets_a_put_go_on() {
        for content in contents(2).filter(|content| content.iter().sum::<u64>() > 1) {
            let full = room(Limit::Quota, 2, content, 1);
            let reserve = Some(Reserve { bytes: 1, tally: Tally::default() });
            assert_eq!(remedy(&[Room { reserve, ..full }], 1), Some(Remedy::Evict));

            let mut retained = Tally::default();
            retained.retained = content[0];
            let retained = retained.with_obstacles(0, |obstacle| tally(content).unevictable(obstacle));
            let decided = remedy(&[Room { tally: Some(retained), ..full }], 1);
            assert_eq!(decided, by_trying(content, 2 + content[0], 1, false).or(Some(Remedy::Evict)));

            let lowered = Room { level: Level { target: full.used, ..full.level }, ..full };
            assert_eq!(remedy(&[lowered], 2), (content[0] > 0).then_some(Remedy::Refuse));
        }
    }
}
