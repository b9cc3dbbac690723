//! Lets the event loop spin for a client's next request, if the processors are not kept awake (`cpu_latency.rs`).
//!
//! Otherwise each request would wait for the loop's processor to wake. The requests of one put follow each other within
//! microseconds, so the loop polls that long before it sleeps.

use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// How long the loop spins, which is enough for a client to wake and send its next request.
const SPIN_TIME: Duration = Duration::from_micros(50);
/// What a spin that finds no request adds to the penalty that stops spinning. About three spins in four must succeed.
const PENALTY_PER_FAILED_SPIN: u32 = 32;
const CREDIT_PER_SUCCESSFUL_SPIN: u32 = 12;
/// At this penalty for fruitless spins, spins are skipped, and each skipped spin takes one off. So a slow client, or one
/// that waits for the loop's own processor, costs only one spin in [`PENALTY_PER_FAILED_SPIN`] requests.
const PENALTY_TO_SKIP_SPINS: u32 = 128;

#[derive(Default)]
pub(super) struct BusyPoll {
    debt: AtomicU32,
}

impl BusyPoll {
    /// Polls `device` until a request has come or [`SPIN_TIME`] is over. Returns at once if recent spins were in vain.
    pub(super) fn spin(&self, device: &OwnedFd) {
        self.spin_until(|| has_unread_request(device));
    }

    fn spin_until(&self, mut has_come: impl FnMut() -> bool) {
        let debt = self.debt.load(Ordering::Relaxed);
        if debt >= PENALTY_TO_SKIP_SPINS {
            return self.debt.store(debt - 1, Ordering::Relaxed);
        }
        if has_come() {
            // A request that was already queued does not show whether spinning pays, so the penalty stays as it is.
            return;
        }
        let end = Instant::now() + SPIN_TIME;
        while !has_come() {
            if Instant::now() >= end {
                return self.debt.store(debt + PENALTY_PER_FAILED_SPIN, Ordering::Relaxed);
            }
        }
        self.debt.store(debt.saturating_sub(CREDIT_PER_SUCCESSFUL_SPIN), Ordering::Relaxed);
    }
}

pub(crate) fn has_unread_request(device: &OwnedFd) -> bool {
    let mut polled = [PollFd::new(device, PollFlags::IN)];
    poll(&mut polled, Some(&Timespec::default())).is_err() || polled[0].revents().contains(PollFlags::IN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spinning_stops_while_it_is_in_vain_and_resumes_with_a_quick_client() {
        let busy = BusyPoll::default();
        let spins_in_1000 = |is_quick: bool| {
            let spins = |_: &u32| {
                let mut polls = 0;
                busy.spin_until(|| {
                    polls += 1;
                    is_quick && polls == 2
                });
                polls > 0
            };
            (0..1000).filter(spins).count()
        };
        assert_eq!(spins_in_1000(true), 1000);
        assert!((1..40).contains(&spins_in_1000(false)));
        assert!(spins_in_1000(true) > 960);
    }
}
