//! One more thread whenever all of them wait for the disk.
//!
//! An event loop serves one request after another, and most of them touch the disk. One that hangs would keep the mount
//! from answering anybody, even from memory. So the timer checks each second whether a loop is free. If none is, and no request has
//! come through since the last check, it starts another loop on the same connection. An added loop stays: it costs a descriptor and a stack.

use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixDatagram;
use std::sync::Arc;
use std::time::Duration;

use fuser::{Config, Session, SessionACL};

use crate::error::{Error, Result};
use crate::fuse::Fs;
use crate::fuse::dispatch::Dispatcher;
use crate::os::device::Number;
use crate::os::process;
use crate::workers::busy_poll::has_unread_request;
use crate::workers::pool::{MOST, thread};
use crate::workers::proc_task::{self, EVENT_LOOPS, Thread};

/// How often is looked, and so how long nothing may come through. A busy disk takes a part of that for one request.
const LOOK: Duration = Duration::from_secs(1);

/// Starts the checks. They end with the mount.
pub(in crate::fuse) fn start(fs: &Arc<Fs>, device: Arc<OwnedFd>, loops: usize, acl: SessionACL) {
    // Of several loops, the kernel would wake one that sleeps.
    let is_alone = loops == 1;
    let has_processors = std::thread::available_parallelism().is_ok_and(|n| n.get() > 1);
    if fs.store.settings().keep_awake && is_alone && has_processors && !process::has_idle_driver() {
        fs.workers.poll_for_requests(&device);
    }
    let (weak, mut served, mut was_busy) = (Arc::downgrade(fs), 0, false);
    fs.workers.timer().repeat(move || {
        let fs = weak.upgrade()?;
        let before = std::mem::replace(&mut served, fs.workers.requests());
        if served == before {
            fs.opens.processes.forget_writers();
        }
        // A mount at rest reads no /proc. While it is handed on, its loops rest on purpose.
        let is_at_rest = served == before && !was_busy && !has_unread_request(&device);
        let is_busy = !is_at_rest && !fs.gate.is_closed() && !is_any_free();
        if is_busy && was_busy && served == before && fs.added_loops.lock().len() < MOST {
            log::warn!("every event loop waits for the disk: one more is started");
            // Or the next change would hold the new loop, and each waiting client would cost another second.
            fs.workers.pace().note_wait();
            if let Err(e) = add_loop(&fs, &device, acl) {
                log::error!("no event loop is free, and none can be added: {e}");
            }
        }
        was_busy = is_busy;
        Some(LOOK)
    });
}

/// Whether an event loop is free or will be once it has a processor, or there is none any more.
fn is_any_free() -> bool {
    let loops = proc_task::named(EVENT_LOOPS);
    loops.is_empty() || !loops.iter().all(Thread::is_held_up)
}

/// The library wants to be greeted as by the kernel, which has done that once.
fn add_loop(fs: &Arc<Fs>, device: &OwnedFd, acl: SessionACL) -> Result<()> {
    let failed = |e| Error::os("cannot start an event loop", e);
    let (kernel, ours) = UnixDatagram::pair().map_err(failed)?;
    kernel.send(&greeting()).map_err(failed)?;
    let session = Session::from_fd(Dispatcher(Arc::clone(fs)), ours.into(), acl, Config::default());
    let session = session.map_err(failed)?;
    let read = Number::of(session.as_fd());
    read.becomes(device.as_fd())?;
    fs.added_loops.lock().push(read);
    thread("fencefs-session", move || {
        if let Err(e) = session.run() {
            log::info!("an event loop that was added has ended: {e}");
        }
    })
}

/// An INIT: length, operation, number, inode, user, group, process, padding; version, read-ahead, flags, nothing.
fn greeting() -> [u8; 104] {
    let mut message = [0; 104];
    let numbers = [(0, 104_u32), (4, 26), (8, 1), (40, 7), (44, 31), (48, 1 << 17)];
    for (at, number) in numbers {
        message[at..at + 4].copy_from_slice(&number.to_ne_bytes());
    }
    message
}
