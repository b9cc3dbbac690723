//! One thread that runs all timed tasks of the mount. Tasks must be short, and must never wait for the disk.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::error::Result;
use crate::sync::spawn;

/// A task returns the pause until its next run, or `None` when it is done.
type Task = Box<dyn FnMut() -> Option<Duration> + Send>;

/// Identifies a scheduled task, and orders tasks by their time and then by their arrival.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TimerTaskKey(Instant, u64);

impl TimerTaskKey {
    pub(super) fn due(self) -> Instant {
        self.0
    }
}

/// The handle of the timer's thread, which ends when this is dropped.
pub(crate) struct Timer(Arc<(Mutex<TimerSchedule>, Condvar)>);

tables!(Timer { 0 });

#[derive(Default)]
struct TimerSchedule {
    tasks: BTreeMap<TimerTaskKey, Task>,
    arrivals: u64,
    ended: bool,
}

tables!(TimerSchedule { tasks });

impl TimerSchedule {
    fn add(&mut self, due: Instant, task: Task) -> TimerTaskKey {
        self.arrivals += 1;
        let alarm = TimerTaskKey(due, self.arrivals);
        self.tasks.insert(alarm, task);
        alarm
    }
}

impl Timer {
    pub(crate) fn start() -> Result<Arc<Timer>> {
        let timer = Timer(Arc::default());
        let shared = Arc::clone(&timer.0);
        spawn("fencefs-timer", move || run(&shared.0, &shared.1))?;
        Ok(Arc::new(timer))
    }

    pub(crate) fn once(&self, due: Instant, job: impl FnOnce() + Send + 'static) -> TimerTaskKey {
        let mut job = Some(job);
        self.add(
            due,
            Box::new(move || {
                job.take()?();
                None
            }),
        )
    }

    /// Runs `task` now, and again after each delay that it returns, until it returns `None`.
    pub(crate) fn repeat(&self, task: impl FnMut() -> Option<Duration> + Send + 'static) {
        self.add(Instant::now(), Box::new(task));
    }

    /// Drops a job, unless it has begun.
    pub(super) fn cancel(&self, alarm: TimerTaskKey) {
        let _dropped_unlocked = self.0.0.lock().tasks.remove(&alarm);
    }

    fn add(&self, due: Instant, task: Task) -> TimerTaskKey {
        let (schedule, changed) = &*self.0;
        let alarm = schedule.lock().add(due, task);
        changed.notify_one();
        alarm
    }
}

impl Drop for Timer {
    fn drop(&mut self) {
        let (schedule, changed) = &*self.0;
        schedule.lock().ended = true;
        changed.notify_one();
    }
}

fn run(schedule: &Mutex<TimerSchedule>, changed: &Condvar) {
    let mut schedule = schedule.lock();
    while !schedule.ended {
        let Some(first) = schedule.tasks.first_entry() else {
            changed.wait(&mut schedule);
            continue;
        };
        let due = first.key().due();
        if due > Instant::now() {
            changed.wait_until(&mut schedule, due);
            continue;
        }
        let mut task = first.remove();
        // A finished task is also dropped without the lock, because it may own the timer, whose drop takes that lock.
        if let Some((pause, task)) = MutexGuard::unlocked(&mut schedule, move || Some((task()?, task))) {
            schedule.add(Instant::now() + pause, task);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;

    #[test]
    fn jobs_run_in_the_order_of_their_times_unless_cancelled() {
        let timer = Timer::start().unwrap();
        let begun = Instant::now();
        let (open, gate) = mpsc::channel::<()>();
        timer.once(begun, move || assert!(gate.recv().is_err()));
        let (sender, receiver) = mpsc::channel();
        let alarms = [30, 20, 10].map(|ms| {
            let sender = sender.clone();
            timer.once(begun + Duration::from_millis(ms), move || sender.send(ms).unwrap())
        });
        timer.cancel(alarms[1]);
        drop((open, sender));
        assert_eq!(receiver.iter().collect::<Vec<_>>(), [10, 30]);
        assert!(begun.elapsed() >= Duration::from_millis(30));
    }

    #[test]
    fn a_task_repeats_until_the_timer_is_dropped() {
        let timer = Timer::start().unwrap();
        let (sender, receiver) = mpsc::channel();
        let mut pauses = [0, 0, 3600].into_iter().map(Duration::from_secs);
        timer.repeat(move || sender.send(()).ok().and(pauses.next()));
        assert_eq!(receiver.iter().take(3).count(), 3);
        drop(timer);
        assert!(receiver.recv().is_err());
    }
}
