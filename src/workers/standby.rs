//! Keeps event loops asleep until the others fall behind.
//!
//! The kernel gives requests to the loops in turn, which slows a single client down: each request wakes another processor, with cold
//! caches. So a loop stands by once most loops are idle. While requests come, the timer checks whether they queue, and calls one back.

use std::cell::OnceCell;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use super::proc_task::{self, Thread};

/// The time between two checks, and after one that found requests queued.
const CHECK: Duration = Duration::from_millis(10);
const RECHECK: Duration = Duration::from_millis(1);
/// The checks end after so many without a request.
const QUIET_CHECKS: u32 = 20;
/// A request that ends while most loops are idle adds one to the surplus, and any other takes off [`BUSY`]. At [`MOST_SURPLUS`] a loop
/// stands by.
const MOST_SURPLUS: u32 = 32;
const BUSY: u32 = 4;

/// The event loops of a mount. A loop counts from its first request on.
pub(crate) struct Standby {
    /// So many loops never stand by.
    least: usize,
    /// The loops that do not stand by, and those of them that have a request in hand.
    active: AtomicUsize,
    in_hand: AtomicUsize,
    ended: AtomicU64,
    surplus: AtomicU32,
    /// A loop stands by, and no checks run.
    needs_checks: AtomicBool,
    state: Mutex<State>,
    called: Condvar,
}

tables!(Standby { state });

#[derive(Default)]
struct State {
    /// The thread ids of the loops that stand by.
    sleeping: Vec<u32>,
    /// While this is above 0, none does.
    recalls: usize,
    is_checked: bool,
}

tables!(State { sleeping });

/// Keeps all loops reading until it is dropped.
pub(crate) struct Recall(Arc<Standby>);

impl Drop for Recall {
    fn drop(&mut self) {
        self.0.state.lock().recalls -= 1;
    }
}

/// Held by a loop's thread. That ends only with the connection, and the other loops must then read of the end too.
struct Member(Weak<Standby>);

impl Drop for Member {
    fn drop(&mut self) {
        std::mem::forget(self.0.upgrade().map(Standby::recall_all));
    }
}

thread_local! {
    static MEMBER: OnceCell<Member> = const { OnceCell::new() };
}

impl Standby {
    pub(super) fn new(least: usize) -> Standby {
        let (active, in_hand, ended, surplus, needs_checks, state, called) = Default::default();
        Standby { least, active, in_hand, ended, surplus, needs_checks, state, called }
    }

    /// The calling loop has read a request. Returns whether [`Checks`] must be started.
    pub(super) fn begin_request(self: &Arc<Self>) -> bool {
        MEMBER.with(|member| {
            member.get_or_init(|| {
                self.active.fetch_add(1, SeqCst);
                Member(Arc::downgrade(self))
            });
        });
        self.in_hand.fetch_add(1, SeqCst);
        self.needs_checks.load(SeqCst) && {
            self.needs_checks.store(false, SeqCst);
            !std::mem::replace(&mut self.state.lock().is_checked, true)
        }
    }

    /// The calling loop is done with its request. Returns whether it is not needed.
    pub(super) fn end_request(&self) -> bool {
        self.ended.fetch_add(1, Relaxed);
        let in_hand = self.in_hand.fetch_sub(1, SeqCst);
        let active = self.active.load(SeqCst);
        if active <= self.least {
            return false;
        }
        let surplus = self.surplus.load(Relaxed);
        let surplus = if is_busy(in_hand, active) { surplus.saturating_sub(BUSY) } else { surplus + 1 };
        self.surplus.store(surplus % MOST_SURPLUS, Relaxed);
        surplus == MOST_SURPLUS
    }

    /// Has the calling loop sleep until it is called. `start_checks` runs first if the checks must be started.
    pub(super) fn stand_by(&self, start_checks: impl FnOnce()) {
        let own = proc_task::own_id();
        let mut state = self.state.lock();
        if state.recalls > 0 || self.active.load(SeqCst) <= self.least {
            return;
        }
        self.active.fetch_sub(1, SeqCst);
        state.sleeping.push(own);
        if !std::mem::replace(&mut state.is_checked, true) {
            start_checks();
        }
        self.called.wait_while(&mut state, |state| state.sleeping.contains(&own));
    }

    /// Wakes the `count` loops that stood by last.
    fn call(&self, state: &mut State, count: usize) {
        let left = state.sleeping.len().saturating_sub(count);
        self.active.fetch_add(state.sleeping.drain(left..).count(), SeqCst);
        self.surplus.store(0, Relaxed);
        self.called.notify_all();
    }

    /// Has every loop read from the connection.
    pub(crate) fn recall_all(self: Arc<Self>) -> Recall {
        let mut state = self.state.lock();
        state.recalls += 1;
        self.call(&mut state, usize::MAX);
        drop(state);
        Recall(self)
    }

    /// Whether only one loop reads from the connection.
    pub(super) fn is_alone(&self) -> bool {
        self.active.load(Relaxed) == 1
    }

    /// Whether a loop stands by, and so has no request.
    pub(crate) fn has(&self, event_loop: &Thread) -> bool {
        event_loop.id().is_some_and(|id| self.state.lock().sleeping.contains(&id))
    }
}

fn is_busy(in_hand: usize, active: usize) -> bool {
    2 * in_hand > active
}

/// The timer's task that calls loops.
pub(super) struct Checks {
    standby: Arc<Standby>,
    /// How many requests had ended at the last check, and since when.
    ended: (u64, Instant),
    quiet: u32,
    was_behind: bool,
}

impl Checks {
    pub(super) fn new(standby: &Arc<Standby>) -> Checks {
        let ended = (standby.ended.load(Relaxed), Instant::now());
        Checks { standby: Arc::clone(standby), ended, quiet: 0, was_behind: false }
    }

    /// Calls a loop if two checks in a row find most loops busy and a request unread. `on_stall` runs first if no request has ended
    /// between the two. Returns the time until the next check; `None` if the next request must start the checks again.
    pub(super) fn run(
        &mut self,
        has_unread: impl FnOnce() -> bool,
        on_stall: impl FnOnce(),
    ) -> Option<Duration> {
        let standby = &self.standby;
        let ended = standby.ended.load(Relaxed);
        let in_hand = standby.in_hand.load(SeqCst);
        self.quiet = if ended == self.ended.0 && in_hand == 0 { self.quiet + 1 } else { 0 };
        if ended != self.ended.0 || in_hand == 0 {
            self.ended = (ended, Instant::now());
        }
        let is_behind = is_busy(in_hand, standby.active.load(SeqCst)) && has_unread();
        let mut state = standby.state.lock();
        if is_behind && self.was_behind {
            if self.ended.1.elapsed() > RECHECK {
                on_stall();
            }
            standby.call(&mut state, 1);
        }
        self.was_behind = is_behind && !self.was_behind;
        if state.sleeping.is_empty() || self.quiet >= QUIET_CHECKS {
            // In this order, a request either sees the flag or is seen here.
            standby.needs_checks.store(!state.sleeping.is_empty(), SeqCst);
            state.is_checked = !state.sleeping.is_empty() && standby.in_hand.load(SeqCst) > 0;
            return state.is_checked.then_some(CHECK);
        }
        Some(if is_behind { RECHECK } else { CHECK })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::thread::JoinHandle;

    use super::*;

    /// Two loops: the caller, and a thread that has served until it stood by. That ends once it is called and the sender is dropped.
    fn one_standing_by() -> (Arc<Standby>, JoinHandle<()>, mpsc::Sender<()>) {
        let standby = Arc::new(Standby::new(1));
        standby.begin_request();
        assert!(!standby.end_request(), "the only loop stays");
        let own = Arc::clone(&standby);
        let (started, sleeps) = mpsc::channel();
        let (end, ended) = mpsc::channel();
        let other = std::thread::spawn(move || {
            let is_surplus = |_: &u32| !own.begin_request() && own.end_request();
            assert_eq!((1..100).find(is_surplus), Some(MOST_SURPLUS));
            own.stand_by(|| started.send(()).unwrap());
            ended.recv().unwrap_err();
        });
        sleeps.recv().unwrap();
        assert!(standby.is_alone());
        (standby, other, end)
    }

    #[test]
    fn a_loop_is_called_only_when_requests_queue_behind_a_busy_one() {
        let (standby, other, end) = one_standing_by();
        let mut checks = Checks::new(&standby);
        let mut check = |has_unread| (checks.run(|| has_unread, || ()), standby.is_alone());
        assert_eq!([true, true].map(&mut check), [(Some(CHECK), true); 2], "the loop is waking");
        standby.begin_request();
        let [calm, behind] = [CHECK, RECHECK].map(|pause| (Some(pause), true));
        assert_eq!([false, true, false, true].map(&mut check), [calm, behind, calm, behind]);
        assert_eq!(check(true), (None, false));
        drop(end);
        other.join().unwrap();
    }

    #[test]
    fn the_checks_end_at_rest_and_the_next_request_starts_them() {
        let (standby, other, end) = one_standing_by();
        let mut checks = Checks::new(&standby);
        let pauses = std::iter::from_fn(|| checks.run(|| false, || ()));
        assert_eq!(pauses.take(100).count() as u32, QUIET_CHECKS - 1);
        assert_eq!([(); 2].map(|()| standby.begin_request()), [true, false]);
        drop((end, standby.recall_all()));
        other.join().unwrap();
    }

    #[test]
    fn a_loop_that_ends_wakes_the_others() {
        let (standby, other, end) = one_standing_by();
        drop(end);
        std::thread::spawn(move || standby.begin_request()).join().unwrap();
        other.join().unwrap();
    }
}
