//! Follows a FUSE request across threads. The request is dropped when the last job that may answer it has ended.

use crate::key::TenantNumber;
use std::cell::RefCell;
use std::sync::Arc;

/// A request that is not answered yet.
pub(crate) trait Request: Send + Sync {
    /// The tenant whose share of the threads this request's jobs use.
    fn tenant(&self) -> Option<TenantNumber>;
}

thread_local! {
    static CURRENT: RefCell<Option<Arc<dyn Request>>> = const { RefCell::new(None) };
}

/// The request that a thread works for, if any.
#[derive(Clone)]
pub(crate) struct RequestContext(Option<Arc<dyn Request>>);

/// Makes a request the current one of its thread until it is dropped.
pub(crate) struct CurrentRequestGuard(Option<Arc<dyn Request>>);

impl RequestContext {
    pub(crate) fn begin(request: impl Request + 'static) -> RequestContext {
        RequestContext(Some(Arc::new(request)))
    }

    pub(crate) fn current() -> RequestContext {
        RequestContext(CURRENT.with_borrow(Clone::clone))
    }

    pub(super) fn tenant(&self) -> Option<TenantNumber> {
        self.0.as_ref()?.tenant()
    }

    pub(crate) fn enter(self) -> CurrentRequestGuard {
        CurrentRequestGuard(CURRENT.replace(self.0))
    }
}

impl Drop for CurrentRequestGuard {
    fn drop(&mut self) {
        CURRENT.set(self.0.take());
    }
}

/// Wraps a job so that it runs with the caller's current request, on whichever thread.
pub(crate) fn bind_to_current_request(job: impl FnOnce() + Send + 'static) -> impl FnOnce() + Send + 'static {
    let context = RequestContext::current();
    move || {
        let _request = context.enter();
        job();
    }
}
