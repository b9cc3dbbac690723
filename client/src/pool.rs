//! A pool of threads that grows on demand.

use std::collections::VecDeque;
use std::io::Result;
use std::sync::Arc;

use parking_lot::{Condvar, Mutex};

/// Starts a thread that nobody joins, because it may be blocked on a mount that does not answer.
pub(crate) fn spawn(name: &str, run: impl FnOnce() + Send + 'static) -> Result<()> {
    std::thread::Builder::new().name(name.to_owned()).spawn(run).map(drop)
}

/// Runs tasks in the order of their arrival. Its threads end when it is dropped.
pub(crate) struct Pool {
    name: &'static str,
    max_threads: usize,
    shared: Arc<SharedPool>,
}

#[derive(Default)]
struct SharedPool {
    state: Mutex<PoolState>,
    work: Condvar,
}

#[derive(Default)]
struct PoolState {
    tasks: VecDeque<Box<dyn FnOnce() + Send>>,
    threads: usize,
    /// The tasks that are queued or running.
    unfinished: usize,
    is_dropped: bool,
}

impl Pool {
    pub(crate) fn new(name: &'static str, max_threads: usize) -> Result<Pool> {
        let pool = Pool { name, max_threads, shared: Arc::default() };
        pool.grow(&mut pool.shared.state.lock())?;
        Ok(pool)
    }

    pub(crate) fn run(&self, task: impl FnOnce() + Send + 'static) {
        let mut state = self.shared.state.lock();
        state.tasks.push_back(Box::new(task));
        state.unfinished += 1;
        if !self.shared.work.notify_one() && state.threads < self.max_threads {
            // If no thread can be started, an existing one runs the task.
            let _ = self.grow(&mut state);
        }
    }

    pub(crate) fn max_threads(&self) -> usize {
        self.max_threads
    }

    /// Whether there are more tasks than the pool may have threads.
    pub(crate) fn has_backlog(&self) -> bool {
        self.shared.state.lock().unfinished > self.max_threads
    }

    fn grow(&self, state: &mut PoolState) -> Result<()> {
        let shared = Arc::clone(&self.shared);
        spawn(self.name, move || {
            while let Some(task) = shared.next_task() {
                task();
                shared.state.lock().unfinished -= 1;
            }
        })?;
        state.threads += 1;
        Ok(())
    }
}

impl SharedPool {
    fn next_task(&self) -> Option<Box<dyn FnOnce() + Send>> {
        let mut state = self.state.lock();
        self.work.wait_while(&mut state, |state| state.tasks.is_empty() && !state.is_dropped);
        state.tasks.pop_front()
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        self.shared.state.lock().is_dropped = true;
        self.shared.work.notify_all();
    }
}
