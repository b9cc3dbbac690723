//! (tests) Locks and atomics that a test's scheduler controls. Outside a schedule they behave as in production.
//!
//! A *schedule* is one interleaving of a test's threads. They share one system thread, and the scheduler may switch between
//! them at a *point*: before they use a lock or an atomic, and at each fail point. In between they may use a real disk. No
//! timeout expires: a thread at a [`Condvar`] is notified or waits for ever, which fails the test.

use std::ops::Deref;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{self, AtomicU64, Ordering};
use std::time::{Duration, Instant};

pub use parking_lot::MutexGuard;
use shuttle::scheduler::{PctScheduler, RandomScheduler, Scheduler};
use shuttle::{Config, MaxSteps, Runner};

/// The most thread switch points in one interleaving. A test that passes more is taken to be waiting for ever.
const MAX_SWITCH_POINTS: usize = 20_000;
/// How long a thread really blocks on a lock that it has tried many times. The holder may be a preempted thread that the
/// test's scheduler does not control, and spinning would meanwhile exceed the limit of switch points.
const UNSCHEDULED_LOCK_HOLDER_WAIT: Duration = Duration::from_millis(300);

fn is_under_test_scheduler() -> bool {
    shuttle::current::try_get_current_task().is_some()
}

/// The ID that the test's scheduler (shuttle) has given the current thread; `usize::MAX` if it does not control it.
pub fn scheduled_thread_id() -> usize {
    shuttle::current::try_get_current_task().map_or(usize::MAX, usize::from)
}

/// Lets the test's scheduler (shuttle) switch to another thread. Does nothing on a thread that it does not control.
pub(crate) fn allow_thread_switch() {
    if is_under_test_scheduler() && !std::thread::panicking() {
        // shuttle's sleep takes no time, but lets the scheduler choose the next thread.
        shuttle::thread::sleep(Duration::ZERO);
    }
}

/// Fails on a thread that the test's scheduler controls, because it could not control a new system thread.
pub(super) fn refuse_spawn_under_scheduler() -> std::io::Result<()> {
    if is_under_test_scheduler() {
        Err(std::io::Error::other("a schedule has the threads that it began with"))
    } else {
        Ok(())
    }
}

#[derive(Debug, Default)]
pub struct Mutex<T: ?Sized>(parking_lot::Mutex<T>);

impl<T> Mutex<T> {
    pub const fn new(value: T) -> Self {
        Mutex(parking_lot::Mutex::new(value))
    }

    pub fn into_inner(self) -> T {
        self.0.into_inner()
    }
}

impl<T: ?Sized> Mutex<T> {
    pub fn lock(&self) -> MutexGuard<'_, T> {
        allow_thread_switch();
        for tries in (1..).take_while(|_| is_under_test_scheduler()) {
            let waits = tries % (MAX_SWITCH_POINTS / 10) == 0;
            match if waits { self.0.try_lock_for(UNSCHEDULED_LOCK_HOLDER_WAIT) } else { self.0.try_lock() } {
                Some(guard) => return guard,
                None => shuttle::thread::yield_now(),
            }
        }
        self.0.lock()
    }

    pub fn try_lock(&self) -> Option<MutexGuard<'_, T>> {
        allow_thread_switch();
        self.0.try_lock()
    }
}

#[derive(Debug, Default)]
pub struct Condvar {
    waiting: parking_lot::Condvar,
    /// How many notifications there have been. Waiters that the test's scheduler controls poll this number.
    notifications: AtomicU64,
}

/// Whether a wait ended by its timeout.
#[derive(Debug)]
pub struct WaitTimeoutResult(bool);

impl WaitTimeoutResult {
    pub fn timed_out(&self) -> bool {
        self.0
    }
}

impl Condvar {
    pub const fn new() -> Self {
        Condvar { waiting: parking_lot::Condvar::new(), notifications: AtomicU64::new(0) }
    }

    pub fn notify_one(&self) {
        self.notify_all();
    }

    pub fn notify_all(&self) {
        allow_thread_switch();
        self.notifications.fetch_add(1, Ordering::SeqCst);
        self.waiting.notify_all();
    }

    pub fn wait<T: ?Sized>(&self, guard: &mut MutexGuard<'_, T>) {
        if !is_under_test_scheduler() {
            return self.waiting.wait(guard);
        }
        let mutex = MutexGuard::mutex(guard);
        let notifications = self.notifications.load(Ordering::SeqCst);
        // `unlocked` locks the mutex again with a real, blocking call, so wait until the mutex is free too.
        MutexGuard::unlocked(guard, || {
            while self.notifications.load(Ordering::SeqCst) == notifications || mutex.is_locked() {
                shuttle::thread::yield_now();
            }
        });
    }

    pub fn wait_for<T: ?Sized>(&self, guard: &mut MutexGuard<'_, T>, most: Duration) -> WaitTimeoutResult {
        self.wait_until(guard, Instant::now() + most)
    }

    pub fn wait_until<T: ?Sized>(&self, guard: &mut MutexGuard<'_, T>, end: Instant) -> WaitTimeoutResult {
        if is_under_test_scheduler() {
            self.wait(guard);
            return WaitTimeoutResult(false);
        }
        WaitTimeoutResult(self.waiting.wait_until(guard, end).timed_out())
    }
}

/// An atomic at whose every use the scheduler may first switch to another thread.
#[derive(Debug, Default)]
pub struct Atomic<T>(T);

pub type AtomicU8 = Atomic<atomic::AtomicU8>;

impl<T> Deref for Atomic<T> {
    type Target = T;

    fn deref(&self) -> &T {
        allow_thread_switch();
        &self.0
    }
}

/// Runs `run` in `orders` interleavings, times `FENCEFS_TEST_SCHEDULES`. In half of them any point may switch threads. In
/// the others only two or three points do, which finds bugs that need a long run of one thread.
pub(crate) fn explore_interleavings(orders: usize, run: impl Fn() + Send + Sync + 'static) {
    let more = std::env::var("FENCEFS_TEST_SCHEDULES").map_or(1, |n| n.parse().expect("a number of times"));
    run_n_interleavings(orders * more, &(Arc::new(run) as Arc<dyn Fn() + Send + Sync>));
}

/// Explores interleavings of code with a planted bug. Returns the panic message of the first one that shows the bug.
pub(crate) fn find_failing_interleaving(orders: usize, run: impl Fn() + Send + Sync + 'static) -> String {
    let run = Arc::new(run) as Arc<dyn Fn() + Send + Sync>;
    let found = catch_unwind(AssertUnwindSafe(|| run_n_interleavings(orders, &run)));
    let panic = found.expect_err("the bug that was planted was not found");
    let text = panic.downcast_ref::<String>().cloned();
    text.or_else(|| panic.downcast_ref::<&str>().map(|text| text.to_string())).unwrap_or_default()
}

fn run_n_interleavings(orders: usize, run: &Arc<dyn Fn() + Send + Sync>) {
    let mut config = Config::new();
    config.max_steps = MaxSteps::FailAfter(MAX_SWITCH_POINTS);
    // Fixed seeds give the same interleavings on every machine.
    let random: Box<dyn Scheduler + Send> = Box::new(RandomScheduler::new_from_seed(1, orders / 2));
    let few_changes = Box::new(PctScheduler::new_from_seed(1, 3, orders - orders / 2));
    for scheduler in [random, few_changes] {
        let run = Arc::clone(run);
        Runner::new(scheduler, config.clone()).run(move || run());
    }
}
