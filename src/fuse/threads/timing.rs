//! Times a request across threads: it is recorded when the last job that may answer it has ended.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Instant;

use crate::control::request_times::{Operation, RequestTimes};

struct Running {
    times: Arc<RequestTimes>,
    operation: Operation,
    begun: Instant,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.times.record(self.operation, self.begun.elapsed());
    }
}

thread_local! {
    static CURRENT: RefCell<Option<Arc<Running>>> = const { RefCell::new(None) };
}

/// A share in the timing of a request.
#[derive(Clone)]
pub(in crate::fuse) struct Timing(Option<Arc<Running>>);

/// Makes a request the current one of its thread until it is dropped.
pub(in crate::fuse) struct Entered(Option<Arc<Running>>);

impl Timing {
    pub(in crate::fuse) fn begin(times: &Arc<RequestTimes>, operation: Operation) -> Timing {
        Timing(Some(Arc::new(Running { times: Arc::clone(times), operation, begun: Instant::now() })))
    }

    pub(in crate::fuse) fn current() -> Timing {
        Timing(CURRENT.with_borrow(Clone::clone))
    }

    pub(in crate::fuse) fn enter(self) -> Entered {
        Entered(CURRENT.replace(self.0))
    }
}

impl Drop for Entered {
    fn drop(&mut self) {
        CURRENT.set(self.0.take());
    }
}

/// Makes a job a part of the current request.
pub(in crate::fuse) fn carry(job: impl FnOnce() + Send + 'static) -> impl FnOnce() + Send + 'static {
    let timing = Timing::current();
    move || {
        let _request = timing.enter();
        job();
    }
}
