//! Requests that a temporary stand-in store cannot answer, and leaves for the daemon that is opening the real store.

use std::sync::Arc;
use std::time::Duration;

use fuser::Errno;
use parking_lot::Mutex;

use super::held_reply::HeldReply;
use crate::os::calling_thread;
use crate::sync::spawn;

/// How often to look for callers that were killed. The kernel lets no signal end a request that a daemon has read.
const CALLER_SIGNAL_POLL_INTERVAL: Duration = Duration::from_millis(100);

struct HeldRequest {
    tid: u32,
    reply: HeldReply,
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
        // This daemon never serves the request.
        let reply = HeldReply(Box::new(move |verdict| fail(verdict.err().unwrap_or(Errno::ESTALE))));
        state.requests.push(HeldRequest { tid, reply });
        if !state.is_polled {
            let shared = Arc::clone(&self.0);
            state.is_polled = spawn("fencefs-held", move || interrupt_signalled_callers(&shared)).is_ok();
        }
    }

    pub(crate) fn leave_to_next_daemon(&self) {
        for held in self.0.lock().requests.drain(..) {
            held.reply.leave_to_next_daemon();
        }
    }
}

/// Ends the requests of callers that a signal has asked to stop, for as long as any request is held.
fn interrupt_signalled_callers(state: &Mutex<HeldRequestQueue>) {
    loop {
        std::thread::sleep(CALLER_SIGNAL_POLL_INTERVAL);
        let mut state = state.lock();
        for held in state.requests.extract_if(.., |held| calling_thread::is_asked_to_stop(held.tid)) {
            held.reply.fail(Errno::EINTR);
        }
        if state.requests.is_empty() {
            state.is_polled = false;
            return;
        }
    }
}
