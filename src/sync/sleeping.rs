//! Locks of a test build, with which two processors can stand for many (`scripts/bench --parts loops`).
//!
//! With the fail point `work.sleeps=return(N)`, a thread that has worked on a request sleeps N times as long, under the lock that it held
//! for that work. The daemon is then slower, but hardly computes, so its loops wait only for each other. For any N, also 0, the time under
//! each kind of lock is added up, and logged at the end of the mount.

use std::any::type_name;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use parking_lot::WaitTimeoutResult;

/// N, if the fail point is set.
static FACTOR: LazyLock<Option<u32>> = LazyLock::new(|| fail::eval("work.sleeps", |n| n?.parse().ok())?);
/// The time of all requests' work, by the innermost lock that was held.
static TOTALS: parking_lot::Mutex<BTreeMap<&str, Duration>> = parking_lot::Mutex::new(BTreeMap::new());
const NO_LOCK: &str = "none";
/// Shorter sleeps are saved up, since each costs processor time.
const LEAST_SLEEP: Duration = Duration::from_millis(1);

#[derive(Default)]
struct Work {
    /// When the present piece of a request's work began; `None` outside a request.
    since: Option<Instant>,
    held: Vec<&'static str>,
    accounts: Vec<Account>,
    sleeps: i64,
}

struct Account {
    lock: &'static str,
    /// Not yet in `TOTALS`.
    worked: Duration,
    owed: Duration,
    slept: Duration,
}

thread_local! {
    static WORK: RefCell<Work> = RefCell::default();
}

/// Ends a piece of work and sleeps for it. The next piece begins after `wait`.
fn between_work<T>(wait: impl FnOnce() -> T, then: impl FnOnce(&mut Work)) -> T {
    let Some(factor) = *FACTOR else { return wait() };
    // A thread's destructors may take locks too.
    let _ended = WORK.try_with(|work| work.borrow_mut().account(factor));
    let done = wait();
    let _ended = WORK.try_with(|work| {
        let work = &mut *work.borrow_mut();
        then(work);
        work.since = work.since.map(|_| Instant::now());
    });
    done
}

impl Work {
    fn account(&mut self, factor: u32) {
        let Some(took) = self.since.map(|since| since.elapsed()) else { return };
        let lock = self.held.last().copied().unwrap_or(NO_LOCK);
        let at = self.accounts.iter().position(|account| account.lock == lock).unwrap_or_else(|| {
            let [worked, owed, slept] = [Duration::ZERO; 3];
            self.accounts.push(Account { lock, worked, owed, slept });
            self.accounts.len() - 1
        });
        let account = &mut self.accounts[at];
        account.worked += took;
        account.owed += took * factor;
        if account.owed >= account.slept + LEAST_SLEEP {
            let begun = Instant::now();
            std::thread::sleep(account.owed - account.slept);
            account.slept += begun.elapsed();
            self.sleeps += 1;
        }
    }
}

/// Marks the start or the end of a thread's work on a request.
pub fn note_request(is_in_hand: bool) {
    between_work(
        || (),
        |work| {
            work.since = is_in_hand.then(Instant::now);
            let mut totals = TOTALS.lock();
            for account in &mut work.accounts {
                *totals.entry(account.lock).or_default() += std::mem::take(&mut account.worked);
            }
        },
    );
}

/// Stretches a time that is compared with the duration of work.
pub fn dilated(time: Duration) -> Duration {
    time * (FACTOR.unwrap_or(0) + 1)
}

/// How often the calling thread has slept in place of computing. These sleeps must not count as waits for a disk.
pub fn simulated_sleeps() -> i64 {
    WORK.try_with(|work| work.borrow().sleeps).unwrap_or(0)
}

/// Makes a create or a rename in the store. The kernel locks the staging directory for either, and a lock of ours stands for that.
pub fn in_kernel_lock<T>(call: impl FnOnce() -> T) -> T {
    struct StagingDirectory;
    static LOCK: Mutex<StagingDirectory> = Mutex::new(StagingDirectory);
    let _held = FACTOR.map(|_| LOCK.lock());
    call()
}

/// Logs the time under each kind of lock. It takes one line, since the log leaves out a flood of similar ones.
pub fn log_shares() {
    let totals = TOTALS.lock().clone();
    let shares: String =
        totals.iter().map(|(lock, time)| format!(" {} ns under {lock} |", time.as_nanos())).collect();
    if !shares.is_empty() {
        log::warn!("work.sleeps:{shares} end");
    }
}

#[derive(Debug, Default)]
pub struct Mutex<T: ?Sized>(parking_lot::Mutex<T>);

pub struct MutexGuard<'a, T: ?Sized> {
    /// Before `guard`, so that it is dropped first.
    hold: Hold,
    guard: parking_lot::MutexGuard<'a, T>,
}

struct Hold(&'static str);

impl Drop for Hold {
    fn drop(&mut self) {
        between_work(
            || (),
            |work| _ = work.held.iter().rposition(|lock| *lock == self.0).map(|at| work.held.remove(at)),
        );
    }
}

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
        MutexGuard::of(|| self.0.lock())
    }

    pub fn try_lock(&self) -> Option<MutexGuard<'_, T>> {
        self.0.try_lock().map(|guard| MutexGuard::of(|| guard))
    }
}

impl<'a, T: ?Sized> MutexGuard<'a, T> {
    fn of(lock: impl FnOnce() -> parking_lot::MutexGuard<'a, T>) -> Self {
        MutexGuard {
            guard: between_work(lock, |work| work.held.push(type_name::<T>())),
            hold: Hold(type_name::<T>()),
        }
    }

    pub fn unlock_fair(Self { hold, guard }: Self) {
        drop(hold);
        parking_lot::MutexGuard::unlock_fair(guard);
    }

    pub fn unlocked<R>(locked: &mut Self, run: impl FnOnce() -> R) -> R {
        between_work(|| parking_lot::MutexGuard::unlocked(&mut locked.guard, run), |_| ())
    }
}

impl<T: ?Sized> Deref for MutexGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.guard
    }
}

impl<T: ?Sized> DerefMut for MutexGuard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.guard
    }
}

#[derive(Debug, Default)]
pub struct Condvar(parking_lot::Condvar);

impl Condvar {
    pub const fn new() -> Self {
        Condvar(parking_lot::Condvar::new())
    }

    pub fn notify_one(&self) {
        self.0.notify_one();
    }

    pub fn notify_all(&self) {
        self.0.notify_all();
    }

    pub fn wait<T: ?Sized>(&self, locked: &mut MutexGuard<'_, T>) {
        between_work(|| self.0.wait(&mut locked.guard), |_| ());
    }

    pub fn wait_for<T: ?Sized>(&self, locked: &mut MutexGuard<'_, T>, most: Duration) -> WaitTimeoutResult {
        between_work(|| self.0.wait_for(&mut locked.guard, most), |_| ())
    }

    pub fn wait_until<T: ?Sized>(&self, locked: &mut MutexGuard<'_, T>, end: Instant) -> WaitTimeoutResult {
        between_work(|| self.0.wait_until(&mut locked.guard, end), |_| ())
    }
}
