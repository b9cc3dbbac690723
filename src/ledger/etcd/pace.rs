//! How often a daemon calls etcd. The intervals grow with the fleet, so that the load on etcd stays bounded. In a small
//! fleet, a watch also wakes the daemon at once for a new request.
//!
//! benches/results/scripts.md has the measured load on a cluster of three members. Without compaction, the heartbeats of
//! 1,000 hosts fill etcd's default database size of 2 GB in 11 days.
//!
//! Up to 400 hosts, a daemon polls every 2 s, renews its lease every 10 s and writes a heartbeat every 60 s.
//! With 1,000 hosts it polls every 5 s. With 10,000 hosts, the three intervals are 50 s, 100 s and 500 s.

use std::sync::atomic::Ordering;
use std::time::Duration;

use serde_json::json;
use uuid::Uuid;

use super::EtcdLedger;
use crate::config::limits;
use crate::error::Result;

/// The intervals between one daemon's periodic calls to etcd.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct EtcdCallIntervals {
    /// The time between two polls for pending removals.
    pub(super) poll: Duration,
    /// The time between two renewals of the lease. The lease lasts three times as long.
    pub(super) renew: Duration,
    /// The time between two heartbeats (writes of the key `seen`), which outlast the lease.
    pub(super) heartbeat: Duration,
}

impl EtcdCallIntervals {
    /// The pace for a fleet of `size` members: the shortest intervals that keep the whole fleet within the rate limits.
    fn for_fleet_size(size: usize) -> EtcdCallIntervals {
        let size = u32::try_from(size).unwrap_or(u32::MAX);
        let shared =
            |least: Duration, each_second: u32| least.max(Duration::from_secs(1) * size / each_second);
        EtcdCallIntervals {
            poll: shared(limits::ETCD_POLL, limits::ETCD_POLLS_A_SECOND),
            renew: shared(limits::ETCD_LEASE / 3, limits::ETCD_RENEWALS_A_SECOND),
            heartbeat: shared(limits::ETCD_NOTE, limits::ETCD_NOTES_A_SECOND),
        }
    }

    /// Scales the intervals by a factor from 0.75 to 1.25, so that daemons which started together drift apart.
    fn with_jitter(self, random: u8) -> EtcdCallIntervals {
        let by = |interval: Duration| interval.mul_f64(0.75 + f64::from(random) / 510.0);
        EtcdCallIntervals { poll: by(self.poll), renew: by(self.renew), heartbeat: by(self.heartbeat) }
    }

    /// The age by which a running daemon has surely renewed its lease. The daemon checks only once per poll whether a
    /// renewal is due, and may be slow.
    pub(super) fn longest_time_to_lease_renewal(self) -> Duration {
        let last = self.with_jitter(u8::MAX);
        last.renew + last.poll + Duration::from_secs(3)
    }
}

impl EtcdLedger {
    pub(super) fn jittered_intervals(&self) -> EtcdCallIntervals {
        self.intervals_without_jitter().with_jitter(Uuid::new_v4().as_bytes()[0])
    }

    pub(super) fn intervals_without_jitter(&self) -> EtcdCallIntervals {
        EtcdCallIntervals::for_fleet_size(self.fleet_size.load(Ordering::Relaxed))
    }

    /// The longest time from a daemon's death until it is counted as absent: its lease, plus the time to the next count.
    pub(crate) fn time_to_count_as_absent(&self) -> Duration {
        let pace = self.intervals_without_jitter();
        3 * pace.renew + pace.longest_time_to_lease_renewal()
    }

    /// Calls `heard` whenever a request is submitted or completed, for up to [`limits::ETCD_WATCH`]. In a large fleet it
    /// only sleeps, because etcd would need a stream for each daemon, and all would poll at once.
    pub(super) fn watch_requests(&self, heard: &dyn Fn()) -> Result<()> {
        let size = self.fleet_size.load(Ordering::Relaxed);
        if size > limits::ETCD_WATCHERS {
            std::thread::sleep(limits::ETCD_WATCH);
            return Ok(());
        }
        // Delay the wake-up by a random time, so that the fleet's polls stay within the rate limit.
        let most =
            Duration::from_secs(1) * u32::try_from(size).unwrap_or(u32::MAX) / limits::ETCD_POLLS_A_SECOND;
        let later = most.mul_f64(f64::from(Uuid::new_v4().as_bytes()[0]) / 256.0);
        let create = json!({ "create_request": self.keys.range_of_kind("open") });
        self.client.watch_stream("/v3/watch", &create, &|| {
            std::thread::sleep(later);
            heard();
        })?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_daemon_that_renews_as_late_as_any_is_not_taken_for_gone() {
        for size in [1, 1_000, 100_000] {
            let pace = EtcdCallIntervals::for_fleet_size(size);
            for random in [0, 128, 255] {
                let own = pace.with_jitter(random);
                assert!(own.renew + own.poll < pace.longest_time_to_lease_renewal(), "{size}");
            }
        }
        assert!(
            EtcdCallIntervals::for_fleet_size(1).longest_time_to_lease_renewal().as_secs()
                <= limits::ETCD_ABSENCE_SECONDS as u64
        );
    }

    #[test]
    fn a_small_fleet_asks_often_and_a_large_one_asks_no_more_in_all() {
        let small = EtcdCallIntervals::for_fleet_size(0);
        assert_eq!(
            (small, small),
            (EtcdCallIntervals::for_fleet_size(1), EtcdCallIntervals::for_fleet_size(100))
        );
        assert_eq!(small.poll, limits::ETCD_POLL);
        for size in [1_000, 10_000, 100_000] {
            let pace = EtcdCallIntervals::for_fleet_size(size);
            let each_second = |interval: Duration| size as f64 / interval.as_secs_f64();
            assert!(each_second(pace.poll) <= f64::from(limits::ETCD_POLLS_A_SECOND) * 1.001);
            assert!(each_second(pace.renew) <= f64::from(limits::ETCD_RENEWALS_A_SECOND) * 1.001);
            assert!(each_second(pace.heartbeat) <= f64::from(limits::ETCD_NOTES_A_SECOND) * 1.001);
        }
        for random in [0, 128, 255] {
            let spread = small.with_jitter(random);
            assert!(spread.poll >= small.poll.mul_f64(0.75) && spread.poll <= small.poll.mul_f64(1.251));
        }
    }
}
