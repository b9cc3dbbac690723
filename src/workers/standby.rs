//! Keeps surplus event loops asleep until the active ones fall behind.
//!
//! The kernel gives requests to the loops in turn, which slows a single client down: each request wakes another
//! processor, with cold caches. So the number of active loops follows the load:
//!
//! 1. Each loop counts the beginning and the end of its requests ([`LoopActivityCounters`]).
//! 2. Once most loops have been idle for a while ([`LoopIdleScore`]), one *stands by*: it sleeps instead of reading requests.
//! 3. While a loop stands by, the timer checks whether requests queue up, and wakes one loop if they do ([`RequestBacklogChecker`]).
//! 4. The checks end while no requests come, and the next request restarts them ([`RestartBacklogChecksFlag`]).

use std::cell::OnceCell;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use super::proc_task::{self, ProcThread};

const BACKLOG_CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// The time until the next check for a backlog of requests, after a check that found one.
const BACKLOG_RECHECK_INTERVAL: Duration = Duration::from_millis(1);
/// The periodic checks for a backlog of requests end after this many in a row have seen no request.
const IDLE_CHECKS_BEFORE_STOP: u32 = 20;
/// An event loop goes to sleep at this score. Each request adds 1 if most loops are idle, and else lowers the score.
const IDLE_SCORE_TO_SLEEP_LOOP: u32 = 32;
const IDLE_SCORE_DROP_WHEN_BUSY: u32 = 4;

/// Decides which event loops of a mount sleep. A request takes the lock only to restart the backlog checks or to sleep.
pub(crate) struct EventLoopStandby {
    /// This many event loops never go to sleep.
    least_active: usize,
    counts: LoopActivityCounters,
    surplus: LoopIdleScore,
    restart_flag: RestartBacklogChecksFlag,
    state: Mutex<SleepingLoops>,
    woken: Condvar,
}

tables!(EventLoopStandby { state });

#[derive(Default)]
struct SleepingLoops {
    /// The thread ids of the sleeping event loops, in the order in which they fell asleep.
    sleeping: Vec<u32>,
    /// The number of [`AllLoopsAwakeGuard`]s. No event loop goes to sleep while there is one.
    recalls: usize,
    are_checks_running: bool,
}

tables!(SleepingLoops { sleeping });

impl SleepingLoops {
    /// Marks the periodic backlog checks as running. Returns whether they were not, so that the caller must start them.
    fn try_mark_backlog_checks_running(&mut self) -> bool {
        !std::mem::replace(&mut self.are_checks_running, true)
    }
}

#[derive(Default)]
struct LoopActivityCounters {
    /// The event loops that read requests and are not asleep. A loop counts from its first request on.
    active: AtomicUsize,
    /// The active loops that are handling a request.
    busy: AtomicUsize,
    ended_requests: AtomicU64,
}

impl LoopActivityCounters {
    fn add_active(&self, loops: usize) {
        self.active.fetch_add(loops, SeqCst);
    }

    fn remove_active(&self) {
        self.active.fetch_sub(1, SeqCst);
    }

    fn begin_request(&self) {
        self.busy.fetch_add(1, SeqCst);
    }

    /// Counts the end of a request. Returns how many event loops were busy, including the caller.
    fn end_request(&self) -> usize {
        self.ended_requests.fetch_add(1, Relaxed);
        self.busy.fetch_sub(1, SeqCst)
    }

    fn active_loop_count(&self) -> usize {
        self.active.load(SeqCst)
    }

    fn has_one_active(&self) -> bool {
        self.active.load(Relaxed) == 1
    }

    fn busy_loop_count(&self) -> usize {
        self.busy.load(SeqCst)
    }

    fn ended_requests(&self) -> u64 {
        self.ended_requests.load(Relaxed)
    }
}

fn are_most_busy(busy_loops: usize, active_loops: usize) -> bool {
    2 * busy_loops > active_loops
}

/// A score that rises while there are more active loops than the requests need. Concurrent updates may be lost.
#[derive(Default)]
struct LoopIdleScore(AtomicU32);

impl LoopIdleScore {
    /// Scores a request that has ended. At [`IDLE_SCORE_TO_SLEEP_LOOP`], resets the score and returns `true`.
    fn score_request(&self, were_most_busy: bool) -> bool {
        let before = self.0.load(Relaxed);
        let score =
            if were_most_busy { before.saturating_sub(IDLE_SCORE_DROP_WHEN_BUSY) } else { before + 1 };
        self.0.store(score % IDLE_SCORE_TO_SLEEP_LOOP, Relaxed);
        score == IDLE_SCORE_TO_SLEEP_LOOP
    }

    fn reset(&self) {
        self.0.store(0, Relaxed);
    }
}

/// Set if the periodic checks for unread requests stop while an event loop sleeps. The next request then restarts them.
#[derive(Default)]
struct RestartBacklogChecksFlag(AtomicBool);

impl RestartBacklogChecksFlag {
    fn set(&self, must_restart: bool) {
        self.0.store(must_restart, SeqCst);
    }

    /// Clears the flag, and returns whether it was set. It avoids an atomic swap, so that most calls write nothing.
    fn take(&self) -> bool {
        let was_set = self.0.load(SeqCst);
        if was_set {
            self.set(false);
        }
        was_set
    }
}

/// Keeps all loops reading requests until it is dropped.
pub(crate) struct AllLoopsAwakeGuard(Arc<EventLoopStandby>);

impl Drop for AllLoopsAwakeGuard {
    fn drop(&mut self) {
        self.0.state.lock().recalls -= 1;
    }
}

/// Wakes all event loops for good when one loop's thread ends. The connection has ended then, which each loop must see.
struct LoopExitGuard(Weak<EventLoopStandby>);

impl Drop for LoopExitGuard {
    fn drop(&mut self) {
        std::mem::forget(self.0.upgrade().map(EventLoopStandby::keep_all_loops_awake));
    }
}

thread_local! {
    static EXIT_GUARD: OnceCell<LoopExitGuard> = const { OnceCell::new() };
}

impl EventLoopStandby {
    pub(super) fn new(least_active: usize) -> EventLoopStandby {
        EventLoopStandby {
            least_active,
            counts: LoopActivityCounters::default(),
            surplus: LoopIdleScore::default(),
            restart_flag: RestartBacklogChecksFlag::default(),
            state: Mutex::default(),
            woken: Condvar::new(),
        }
    }

    /// Notes that the calling loop has read a request. Returns whether the caller must start the [`RequestBacklogChecker`].
    pub(super) fn begin_request(self: &Arc<Self>) -> bool {
        self.register_loop_once();
        self.counts.begin_request();
        self.restart_flag.take() && self.state.lock().try_mark_backlog_checks_running()
    }

    fn register_loop_once(self: &Arc<Self>) {
        EXIT_GUARD.with(|guard| {
            guard.get_or_init(|| {
                self.counts.add_active(1);
                LoopExitGuard(Arc::downgrade(self))
            });
        });
    }

    /// Notes that the calling event loop has finished its request. Returns whether that loop is surplus and should sleep.
    pub(super) fn end_request(&self) -> bool {
        let busy_loops = self.counts.end_request();
        let active_loops = self.counts.active_loop_count();
        if active_loops <= self.least_active {
            return false;
        }
        self.surplus.score_request(are_most_busy(busy_loops, active_loops))
    }

    /// Puts the calling event loop to sleep, unless it is needed. Calls `start_checks` first if no backlog checks run.
    pub(super) fn stand_by(&self, start_checks: impl FnOnce()) {
        let own_id = proc_task::own_thread_id();
        let mut state = self.state.lock();
        if state.recalls > 0 || self.counts.active_loop_count() <= self.least_active {
            return;
        }
        self.counts.remove_active();
        state.sleeping.push(own_id);
        if state.try_mark_backlog_checks_running() {
            start_checks();
        }
        self.woken.wait_while(&mut state, |state| state.sleeping.contains(&own_id));
    }

    /// Wakes the `count` loops that fell asleep last.
    fn wake_loops(&self, state: &mut SleepingLoops, count: usize) {
        let still_sleeping = state.sleeping.len().saturating_sub(count);
        let woken_loops = state.sleeping.drain(still_sleeping..).count();
        self.counts.add_active(woken_loops);
        self.surplus.reset();
        self.woken.notify_all();
    }

    /// Wakes all loops, and keeps them reading requests until the result is dropped.
    pub(crate) fn keep_all_loops_awake(self: Arc<Self>) -> AllLoopsAwakeGuard {
        let mut state = self.state.lock();
        state.recalls += 1;
        self.wake_loops(&mut state, usize::MAX);
        drop(state);
        AllLoopsAwakeGuard(self)
    }

    /// Ends the periodic checks for unread FUSE requests, unless one loop sleeps while another is busy. True if they ended.
    fn try_end_backlog_checks(&self, state: &mut SleepingLoops) -> bool {
        let has_sleeping_loop = !state.sleeping.is_empty();
        // The flag is set before the count is read, so a new request either sees the flag or is counted here.
        self.restart_flag.set(has_sleeping_loop);
        state.are_checks_running = has_sleeping_loop && self.counts.busy_loop_count() > 0;
        !state.are_checks_running
    }

    /// Whether only one loop reads from the connection.
    pub(super) fn has_one_active_loop(&self) -> bool {
        self.counts.has_one_active()
    }

    /// Whether this event loop was put to sleep as surplus, and so has no request.
    pub(crate) fn is_loop_asleep_as_surplus(&self, event_loop: &ProcThread) -> bool {
        event_loop.id().is_some_and(|id| self.state.lock().sleeping.contains(&id))
    }
}

/// The timer's task that wakes a sleeping loop when requests queue up.
pub(super) struct RequestBacklogChecker {
    standby: Arc<EventLoopStandby>,
    progress: RequestProgress,
    /// Whether the last check found requests queued, and woke no loop.
    was_behind: bool,
}

/// What the periodic backlog checks have seen of the event loops' progress so far.
struct RequestProgress {
    ended_requests: u64,
    /// When a check last found that a request had ended, or that no loop was busy.
    last_progress: Instant,
    quiet_checks: u32,
}

impl RequestProgress {
    fn update(&mut self, ended_requests: u64, busy_loops: usize) {
        let has_any_ended = ended_requests != self.ended_requests;
        let is_idle = busy_loops == 0;
        self.quiet_checks = if is_idle && !has_any_ended { self.quiet_checks + 1 } else { 0 };
        if has_any_ended || is_idle {
            self.ended_requests = ended_requests;
            self.last_progress = Instant::now();
        }
    }

    fn is_stalled(&self) -> bool {
        self.last_progress.elapsed() > BACKLOG_RECHECK_INTERVAL
    }

    fn has_been_idle_long_enough(&self) -> bool {
        self.quiet_checks >= IDLE_CHECKS_BEFORE_STOP
    }
}

impl RequestBacklogChecker {
    pub(super) fn new(standby: &Arc<EventLoopStandby>) -> RequestBacklogChecker {
        let progress = RequestProgress {
            ended_requests: standby.counts.ended_requests(),
            last_progress: Instant::now(),
            quiet_checks: 0,
        };
        RequestBacklogChecker { standby: Arc::clone(standby), progress, was_behind: false }
    }

    /// Wakes a loop if two checks in a row find most loops busy and a request unread. Calls `on_stall` first if no
    /// request has ended between the two. Returns the time until the next check, or `None` if the checks end.
    pub(super) fn run(
        &mut self,
        has_unread: impl FnOnce() -> bool,
        on_stall: impl FnOnce(),
    ) -> Option<Duration> {
        let standby = &self.standby;
        let ended_requests = standby.counts.ended_requests();
        let busy_loops = standby.counts.busy_loop_count();
        self.progress.update(ended_requests, busy_loops);
        let is_behind = are_most_busy(busy_loops, standby.counts.active_loop_count()) && has_unread();

        let mut state = standby.state.lock();
        let must_wake = is_behind && self.was_behind;
        if must_wake {
            if self.progress.is_stalled() {
                on_stall();
            }
            standby.wake_loops(&mut state, 1);
        }
        self.was_behind = is_behind && !must_wake;

        if state.sleeping.is_empty() || self.progress.has_been_idle_long_enough() {
            return if standby.try_end_backlog_checks(&mut state) {
                None
            } else {
                Some(BACKLOG_CHECK_INTERVAL)
            };
        }
        Some(if is_behind { BACKLOG_RECHECK_INTERVAL } else { BACKLOG_CHECK_INTERVAL })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::thread::JoinHandle;

    use super::*;

    /// Makes two event loops: the caller, and a sleeping thread, which ends once it is woken and the sender is dropped.
    fn one_standing_by() -> (Arc<EventLoopStandby>, JoinHandle<()>, mpsc::Sender<()>) {
        let standby = Arc::new(EventLoopStandby::new(1));
        standby.begin_request();
        assert!(!standby.end_request(), "the only loop stays");
        let own = Arc::clone(&standby);
        let (started, sleeps) = mpsc::channel();
        let (end, ended) = mpsc::channel();
        let other = std::thread::spawn(move || {
            let is_surplus = |_: &u32| !own.begin_request() && own.end_request();
            assert_eq!((1..100).find(is_surplus), Some(IDLE_SCORE_TO_SLEEP_LOOP));
            own.stand_by(|| started.send(()).unwrap());
            ended.recv().unwrap_err();
        });
        sleeps.recv().unwrap();
        assert!(standby.has_one_active_loop());
        (standby, other, end)
    }

    #[test]
    fn a_loop_is_called_only_when_requests_queue_behind_a_busy_one() {
        let (standby, other, end) = one_standing_by();
        let mut checks = RequestBacklogChecker::new(&standby);
        let mut check = |has_unread| (checks.run(|| has_unread, || ()), standby.has_one_active_loop());
        assert_eq!(
            [true, true].map(&mut check),
            [(Some(BACKLOG_CHECK_INTERVAL), true); 2],
            "the loop is waking"
        );
        standby.begin_request();
        let [calm, behind] =
            [BACKLOG_CHECK_INTERVAL, BACKLOG_RECHECK_INTERVAL].map(|pause| (Some(pause), true));
        assert_eq!([false, true, false, true].map(&mut check), [calm, behind, calm, behind]);
        assert_eq!(check(true), (None, false));
        drop(end);
        other.join().unwrap();
    }

    #[test]
    fn the_checks_end_at_rest_and_the_next_request_starts_them() {
        let (standby, other, end) = one_standing_by();
        let mut checks = RequestBacklogChecker::new(&standby);
        let pauses = std::iter::from_fn(|| checks.run(|| false, || ()));
        assert_eq!(pauses.take(100).count() as u32, IDLE_CHECKS_BEFORE_STOP - 1);
        assert_eq!([(); 2].map(|()| standby.begin_request()), [true, false]);
        drop((end, standby.keep_all_loops_awake()));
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
