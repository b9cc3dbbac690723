//! Waits for the RELEASE that may follow a close, and finds out when none is coming.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::ValuePublisher;
use crate::fuse::open_files::pending_write::PendingWrite;
use crate::fuse::writes::state::WriteState;
use crate::workers::proc_task;

/// The first wait for a last close, before the event loops are checked. Each further wait is twice as long.
const INITIAL_WAIT_FOR_LAST_CLOSE: Duration = Duration::from_millis(1);
const LONGEST_SINGLE_WAIT: Duration = Duration::from_millis(16);
/// The longest total wait for a last close that may not come.
const MAX_WAIT_FOR_LAST_CLOSE: Duration = Duration::from_secs(1);
/// The longest total wait for a value whose writer was told that its close has succeeded.
const MAX_WAIT_FOR_CLOSED_VALUE: Duration = Duration::from_secs(5);

impl ValuePublisher {
    /// Waits for the last closes of these writes. If the caller has seen close(2) return, the kernel sent the RELEASE
    /// before this request, and an event loop has read it. So no RELEASE is pending once every loop has been seen idle.
    pub(crate) fn wait_for_close(self: &Arc<Self>, closing: &[Arc<PendingWrite>]) {
        let (nodes, flushes): (Vec<_>, Vec<_>) =
            closing.iter().map(|w| (w.node, w.state(|s| s.flushes))).unzip();
        let closed: Vec<_> =
            closing.iter().filter_map(|writing| Some((writing, writing.closed_at()?))).collect();
        let is_expected = closed.iter().any(|(writing, _)| writing.state(WriteState::is_prepared));
        let longest = if is_expected { MAX_WAIT_FOR_CLOSED_VALUE } else { MAX_WAIT_FOR_LAST_CLOSE };
        let deadline = Instant::now() + longest;
        let mut busy = None;
        let mut wait = INITIAL_WAIT_FOR_LAST_CLOSE;
        while Instant::now() < deadline {
            self.publish_deferred(closing);
            if self.shared.writes.wait_until_unstaged(&nodes, wait) {
                return;
            }
            wait = LONGEST_SINGLE_WAIT.min(wait * 2);
            if closed.iter().any(|(writing, _)| writing.may_be_inside_close()) {
                continue;
            }
            let busy = busy.get_or_insert_with(proc_task::event_loops);
            busy.retain(|event_loop| {
                !self.shared.workers.event_loop_standby().is_loop_asleep_as_surplus(event_loop)
                    && event_loop.may_have_request()
            });
            if busy.is_empty() && !closing.iter().any(|writing| writing.is_closing()) {
                closing
                    .iter()
                    .zip(flushes)
                    .for_each(|(writing, seen)| writing.mark_still_open_if_no_release(seen));
                break;
            }
        }
        closed.iter().for_each(|(writing, at)| self.note_held(writing, *at));
    }
}
