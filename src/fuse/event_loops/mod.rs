//! `EventLoops` starts one more event loop whenever all of them wait for the disk.
//! It owns the descriptors of the added loops, and calls no other component.
//!
//! An event loop serves one request after another, and most requests touch the disk. A hung loop could keep the mount from
//! answering even from memory. So a timer checks each second whether a loop is free. If none is, and no request was served
//! since the last check, it starts another loop. Added loops stay, and each costs a descriptor and a stack.

use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixDatagram;
use std::sync::Arc;
use std::time::{Duration, Instant};

use fuser::{Config, Filesystem, Session, SessionACL};

use crate::error::{Error, Result};
use crate::fuse::shared::Shared;
use crate::os::device::Number;
use crate::sync::spawn;
use crate::workers::busy_poll::has_unread_request;
use crate::workers::proc_task;

/// The time between two checks for a free loop. One request on a merely busy disk takes less than this.
const FREE_LOOP_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The most event loops that are added after the start.
const MAX_ADDED_LOOPS: usize = 64;

/// How many event loops a mount starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct EventLoopCounts {
    pub(super) all: usize,
    /// This many loops always read requests. The others may sleep until they are needed (`workers/standby.rs`).
    pub(super) least: usize,
}

impl EventLoopCounts {
    /// Chooses the loop counts. `wanted` is `--event-loops`. `copies` means no passthrough, so a client needs more loops.
    pub(super) fn new(wanted: Option<usize>, processors: usize, copies: bool) -> EventLoopCounts {
        let least = if copies { processors.clamp(2, 4) } else { 1 };
        // The clients need processors too, and beyond 16 loops the locks are the limit.
        let all = wanted.unwrap_or((processors / 4).clamp(2, 16).max(least));
        EventLoopCounts { all, least: least.min(all) }
    }
}

/// The event loops that were added after the start.
pub(super) struct EventLoops {
    /// The descriptors that added event loops read from.
    added: parking_lot::Mutex<Vec<Number>>,
    shared: Arc<Shared>,
}

tables!(EventLoops { added } except { shared });

impl EventLoops {
    pub(super) fn new(shared: &Arc<Shared>) -> Arc<Self> {
        Arc::new(EventLoops { added: Default::default(), shared: Arc::clone(shared) })
    }

    pub(super) fn added_loop_descriptors(&self) -> Vec<Number> {
        self.added.lock().clone()
    }
}

/// Starts to check regularly that some event loop is free. `handlers` makes a new loop's filesystem; `None` after unmount.
pub(super) fn start_checking_for_free_loop<F: Filesystem>(
    event_loops: &Arc<EventLoops>,
    handlers: impl Fn() -> Option<F> + Send + 'static,
    device: Arc<OwnedFd>,
    acl: SessionACL,
) {
    event_loops.shared.workers.set_fuse_device(&device);
    let weak = Arc::downgrade(event_loops);
    let mut served = 0;
    let mut was_busy = false;
    event_loops.shared.workers.timer().repeat(move || {
        let event_loops = weak.upgrade()?;
        let before = std::mem::replace(&mut served, event_loops.shared.workers.request_count());
        if served == before {
            event_loops.shared.opens.processes.close_statm_files();
        }
        crate::os::direct::free_unused_buffers(Instant::now());
        // Do not read /proc for an idle mount. During a hand-over, the loops stop on purpose.
        let is_at_rest = served == before && !was_busy && !has_unread_request(&device);
        let is_busy =
            !is_at_rest && !event_loops.shared.gate.is_closed() && !is_any_event_loop_free(&event_loops);
        if is_busy && was_busy && served == before && event_loops.added.lock().len() < MAX_ADDED_LOOPS {
            log::warn!("every event loop waits for the disk: one more is started");
            // Send changes to the thread pool for a while, or the next change would block the new loop for another second.
            event_loops.shared.workers.disk_wait_history().note_wait();
            if let Err(e) = add_loop(&event_loops, handlers()?, &device, acl) {
                log::error!("no event loop is free, and none can be added: {e}");
            }
        }
        was_busy = is_busy;
        Some(FREE_LOOP_CHECK_INTERVAL)
    });
}

/// Whether some event loop is free or waits only for a processor. Also true if all loops have ended.
fn is_any_event_loop_free(event_loops: &EventLoops) -> bool {
    let loops = proc_task::event_loops();
    loops.is_empty()
        || loops.iter().any(|one| {
            event_loops.shared.workers.event_loop_standby().is_loop_asleep_as_surplus(one)
                || !one.is_blocked()
        })
}

/// Starts one more event loop. A fuser session needs an INIT, which the kernel sends only once, so a socket fakes it.
fn add_loop(
    event_loops: &EventLoops,
    handlers: impl Filesystem,
    device: &OwnedFd,
    acl: SessionACL,
) -> Result<()> {
    let failed = |e| Error::os("cannot start an event loop", e);
    let (kernel, ours) = UnixDatagram::pair().map_err(failed)?;
    kernel.send(&fake_init_request()).map_err(failed)?;
    let session = Session::from_fd(handlers, ours.into(), acl, Config::default());
    let session = session.map_err(failed)?;
    let read = Number::of(session.as_fd());
    read.becomes(device.as_fd())?;
    event_loops.added.lock().push(read);
    spawn("fencefs-session", move || {
        if let Err(e) = session.run() {
            log::info!("an event loop that was added has ended: {e}");
        }
    })
}

/// A fake INIT. It sets the header's length, opcode and unique id, and the body's version (7.31) and read-ahead.
fn fake_init_request() -> [u8; 104] {
    let mut message = [0; 104];
    let numbers = [(0, 104_u32), (4, 26), (8, 1), (40, 7), (44, 31), (48, 1 << 17)];
    for (at, number) in numbers {
        message[at..at + 4].copy_from_slice(&number.to_ne_bytes());
    }
    message
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_number_of_loops_follows_the_processors_unless_it_is_given() {
        let loops = |wanted, processors, copies| {
            let EventLoopCounts { all, least } = EventLoopCounts::new(wanted, processors, copies);
            (all, least)
        };
        assert_eq!([1, 8, 32, 200].map(|n| loops(None, n, false)), [(2, 1), (2, 1), (8, 1), (16, 1)]);
        assert_eq!([1, 8, 32].map(|n| loops(None, n, true)), [(2, 2), (4, 4), (8, 4)]);
        assert_eq!([loops(Some(1), 200, true), loops(Some(8), 2, false)], [(1, 1), (8, 1)]);
    }
}
