//! Gives an event loop a higher scheduling priority than the programs that it serves.
//!
//! All clients wait for the loop, so a loop that queues for a processor behind a busy engine delays them all. The loop runs
//! only for requests, and polls at most 50 us after one (`busy_poll.rs`). Threads that it starts have the default priority.

use std::cell::Cell;

use crate::at_once::EVENT_LOOP_THREAD_PREFIX;
use crate::os::process;

const EVENT_LOOP_NICE: i32 = -15;

thread_local! {
    static IS_DECIDED: Cell<bool> = const { Cell::new(false) };
}

/// Raises the calling thread's priority once, if it is an event loop. That needs CAP_SYS_NICE or RLIMIT_NICE.
pub(super) fn raise_event_loop_priority() {
    if !IS_DECIDED.replace(true)
        && std::thread::current().name().is_some_and(|name| name.starts_with(EVENT_LOOP_THREAD_PREFIX))
        && let Err(e) = process::raise_thread_priority(EVENT_LOOP_NICE)
    {
        log::debug!("cannot raise the event loop's priority: {e}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nice() -> i32 {
        rustix::process::getpriority_process(Some(rustix::thread::gettid())).unwrap()
    }

    /// Raises a thread's priority from nice `start`. Returns its nice value and its child's. `None` without CAP_SYS_NICE.
    fn raised(name: &str, start: i32) -> Option<(i32, i32)> {
        let run = move || {
            let set = |nice| rustix::process::setpriority_process(Some(rustix::thread::gettid()), nice);
            set(EVENT_LOOP_NICE).and_then(|()| set(start)).ok()?;
            raise_event_loop_priority();
            Some((nice(), std::thread::spawn(nice).join().unwrap()))
        };
        std::thread::Builder::new().name(name.into()).spawn(run).unwrap().join().unwrap()
    }

    #[test]
    fn only_an_event_loop_with_the_default_priority_is_raised() {
        let Some(of_loop) = raised("fuser-0", 0) else { return eprintln!("skipped: needs CAP_SYS_NICE") };
        assert_eq!(of_loop, (EVENT_LOOP_NICE, 0));
        assert_eq!(raised("fuser-0", 5), Some((5, 5)));
        assert_eq!(raised("fencefs-work-1", 0), Some((0, 0)));
    }
}
