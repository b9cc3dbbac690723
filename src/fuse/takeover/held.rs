//! Requests that a temporary stand-in store cannot answer, and leaves for the daemon that is opening the real store.

use std::sync::Arc;
use std::time::Duration;

use fuser::Errno;
use parking_lot::Mutex;

use crate::os::calling_thread;
use crate::os::kernel::{self, FuseKernelFeature};
use crate::sync::spawn;

/// How often to look for callers that were killed. The kernel lets no signal end a request that a daemon has read.
const CALLER_SIGNAL_POLL_INTERVAL: Duration = Duration::from_millis(100);

struct HeldRequest {
    tid: u32,
    fail: Box<dyn FnOnce(Errno) + Send>,
}

#[derive(Default)]
struct HeldRequestQueue {
    requests: Vec<HeldRequest>,
    is_polled: bool,
}

tables!(HeldRequestQueue { requests });

/// The requests that a temporary stand-in store leaves unanswered until the real store's daemon takes over.
#[derive(Default)]
pub(in crate::fuse) struct RequestsHeldForNextDaemon(Arc<Mutex<HeldRequestQueue>>);

tables!(RequestsHeldForNextDaemon { 0 });

impl RequestsHeldForNextDaemon {
    /// Holds the request of a thread. `fail` answers it with an error.
    pub(in crate::fuse) fn hold(&self, tid: u32, fail: impl FnOnce(Errno) + Send + 'static) {
        let mut state = self.0.lock();
        state.requests.push(HeldRequest { tid, fail: Box::new(fail) });
        if !state.is_polled {
            let shared = Arc::clone(&self.0);
            state.is_polled = spawn("fencefs-held", move || interrupt_signalled_callers(&shared)).is_ok();
        }
    }

    /// Leaves the requests to the next daemon. If the kernel cannot resend them, they get ESTALE, which makes it retry.
    pub(crate) fn leave_to_next_daemon(&self) {
        for held in self.0.lock().requests.drain(..) {
            if kernel::is_feature_missing(FuseKernelFeature::Resend) {
                (held.fail)(Errno::ESTALE);
            } else {
                // Dropping the reply would answer it.
                std::mem::forget(held);
            }
        }
    }
}

/// Ends the requests of callers that a signal has asked to stop, for as long as any request is held.
fn interrupt_signalled_callers(state: &Mutex<HeldRequestQueue>) {
    loop {
        std::thread::sleep(CALLER_SIGNAL_POLL_INTERVAL);
        let mut state = state.lock();
        for held in state.requests.extract_if(.., |held| calling_thread::is_asked_to_stop(held.tid)) {
            (held.fail)(Errno::EINTR);
        }
        if state.requests.is_empty() {
            state.is_polled = false;
            return;
        }
    }
}
