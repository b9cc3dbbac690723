//! A tenant's fence, which decides whether mutations may run, and under which epoch.
//!
//! A mutation holds a [`Lease`] until it has committed. A removal closes the fence, waits for the leases in
//! progress (milliseconds), and reopens it under the next epoch. Nothing here waits for a fence to open: a
//! caller that gets [`Kind::Busy`] may retry, while [`Kind::Stale`] is final.

use std::sync::Arc;

use crate::error::{Error, Kind, Result};
use crate::key::Epoch;
use crate::sync::{Condvar, Mutex};

#[derive(Debug)]
struct FenceState {
    epoch: Epoch,
    gate: FenceOpenState,
    leases: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FenceOpenState {
    Open,
    /// Closed briefly by `Fence::hold`, so that no mutation runs, and not by a removal.
    Paused,
    /// Closed by a removal, which will open it under this epoch.
    Closed(Epoch),
}

/// The gate through which a tenant's mutations pass. A removal closes it.
#[derive(Debug)]
pub struct Fence {
    state: Mutex<FenceState>,
    changed: Condvar,
}

/// The right to commit one mutation. A removal waits until it is dropped.
#[derive(Debug)]
#[must_use = "a mutation holds its lease through the commit"]
pub struct Lease(Arc<Fence>);

fn stale_epoch_error(admitted: Epoch, now: Epoch) -> Error {
    Error::new(
        Kind::Stale,
        format!("this write began in epoch {admitted}, before a removal; the tenant is now in epoch {now}"),
    )
}

fn removal_in_progress_error() -> Error {
    Error::new(Kind::Busy, "the tenant is being removed; try again")
}

impl Fence {
    /// Creates an open fence at `epoch`.
    pub fn new(epoch: Epoch) -> Arc<Fence> {
        Arc::new(Fence {
            state: Mutex::new(FenceState { epoch, gate: FenceOpenState::Open, leases: 0 }),
            changed: Condvar::new(),
        })
    }

    /// The tenant's current epoch, in which new writes begin.
    pub fn epoch(&self) -> Epoch {
        self.state.lock().epoch
    }

    /// Returns the epoch that will follow the current removal, or `None` if no removal has closed the fence.
    pub fn closed_towards(&self) -> Option<Epoch> {
        match self.state.lock().gate {
            FenceOpenState::Closed(next) => Some(next),
            FenceOpenState::Open | FenceOpenState::Paused => None,
        }
    }

    /// Admits a new mutation under `epoch`, and returns the lease that a removal waits for. Fails with [`Kind::Busy`] while
    /// the fence is not open, and with [`Kind::Stale`] if the epoch has changed.
    pub fn enter(self: &Arc<Self>, epoch: Epoch) -> Result<Lease> {
        let mut state = self.state.lock();
        if state.gate != FenceOpenState::Open {
            return Err(removal_in_progress_error());
        }
        if state.epoch != epoch {
            return Err(stale_epoch_error(epoch, state.epoch));
        }
        state.leases += 1;
        Ok(Lease(Arc::clone(self)))
    }

    /// Admits the commit of a write that began earlier under `epoch`, and returns the lease that a removal waits for. Fails
    /// with [`Kind::Stale`] as soon as a removal has closed the fence, which cancels such writes.
    pub fn commit(self: &Arc<Self>, epoch: Epoch) -> Result<Lease> {
        self.admits(epoch)?;
        self.enter(epoch)
    }

    /// Fails with [`Kind::Stale`] if a removal has cancelled the writes that began under `epoch`.
    pub fn admits(&self, epoch: Epoch) -> Result<()> {
        let state = self.state.lock();
        match state.gate {
            FenceOpenState::Closed(next) if epoch < next => Err(stale_epoch_error(epoch, next)),
            FenceOpenState::Closed(_) => Ok(()),
            _ if state.epoch != epoch => Err(stale_epoch_error(epoch, state.epoch)),
            _ => Ok(()),
        }
    }

    /// Closes the fence for a removal that leads to the epoch `next`. If it is already closed, the later epoch wins. New
    /// mutations are refused, but those in progress are not awaited.
    pub fn close(&self, next: Epoch) {
        let mut state = self.state.lock();
        state.gate = match state.gate {
            FenceOpenState::Closed(other) => FenceOpenState::Closed(next.max(other)),
            FenceOpenState::Open | FenceOpenState::Paused => FenceOpenState::Closed(next),
        };
    }

    /// Waits until every mutation in progress has dropped its lease.
    pub fn drain(&self) {
        crate::at_once::assert_off_event_loop("waiting for leases");
        let mut state = self.state.lock();
        while state.leases > 0 {
            self.changed.wait(&mut state);
        }
    }

    /// Blocks new mutations briefly, without a removal, and waits for those in progress. Fails with [`Kind::Busy`] if the
    /// fence is not open.
    pub fn hold(&self) -> Result<()> {
        let mut state = self.state.lock();
        if state.gate != FenceOpenState::Open {
            return Err(removal_in_progress_error());
        }
        state.gate = FenceOpenState::Paused;
        drop(state);
        self.drain();
        Ok(())
    }

    /// Admits mutations again after [`Fence::hold`], unless a removal has closed the fence meanwhile.
    pub fn unhold(&self) {
        let mut state = self.state.lock();
        if state.gate == FenceOpenState::Paused {
            state.gate = FenceOpenState::Open;
        }
    }

    /// Raises the epoch after a removal, but leaves the fence closed because a later removal is still pending.
    pub fn advance(&self, epoch: Epoch) {
        let mut state = self.state.lock();
        state.epoch = state.epoch.max(epoch);
    }

    /// Raises the epoch to at least `epoch` and opens the fence, unless a removal with a later epoch has closed it.
    pub fn open(&self, epoch: Epoch) {
        let mut state = self.state.lock();
        state.epoch = state.epoch.max(epoch);
        if !matches!(state.gate, FenceOpenState::Closed(next) if next > state.epoch) {
            state.gate = FenceOpenState::Open;
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.leases -= 1;
        if state.leases == 0 {
            self.0.changed.notify_all();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::sync::mpsc;

    use super::*;
    use crate::sync::scheduled::{self, allow_thread_switch};

    #[test]
    fn a_closed_fence_is_busy_and_an_old_epoch_is_stale() {
        let fence = Fence::new(Epoch(0));
        drop(fence.enter(Epoch(0)).unwrap());
        fence.close(Epoch(4));
        assert_eq!(fence.enter(Epoch(0)).unwrap_err().kind(), Kind::Busy);
        fence.open(Epoch(4));
        assert_eq!(fence.enter(Epoch(0)).unwrap_err().kind(), Kind::Stale);
        drop(fence.enter(Epoch(4)).unwrap());
        fence.open(Epoch(2));
        assert_eq!(fence.epoch(), Epoch(4));
    }

    #[test]
    fn what_was_admitted_before_is_cancelled_as_soon_as_a_removal_closes() {
        let fence = Fence::new(Epoch(0));
        fence.hold().unwrap();
        assert_eq!(fence.commit(Epoch(0)).unwrap_err().kind(), Kind::Busy, "nothing is removed");
        fence.unhold();
        drop(fence.commit(Epoch(0)).unwrap());
        fence.close(Epoch(1));
        assert_eq!(fence.commit(Epoch(0)).unwrap_err().kind(), Kind::Stale);
        assert_eq!(fence.admits(Epoch(0)).unwrap_err().kind(), Kind::Stale);
    }

    #[test]
    fn draining_waits_for_the_leases_in_progress() {
        let fence = Fence::new(Epoch(0));
        let lease = fence.enter(Epoch(0)).unwrap();
        let (sender, receiver) = mpsc::channel();
        let closer = std::thread::spawn({
            let fence = Arc::clone(&fence);
            move || {
                fence.close(Epoch(1));
                fence.drain();
                sender.send(()).unwrap();
            }
        });
        // Wait until the other thread has closed the fence, which shows as a refused lease. Its `drain` cannot have
        // returned yet, since this thread still holds a lease.
        while fence.enter(Epoch(0)).is_ok() {
            std::thread::yield_now();
        }
        assert_eq!(receiver.try_recv(), Err(std::sync::mpsc::TryRecvError::Empty));
        drop(lease);
        receiver.recv().unwrap();
        closer.join().unwrap();
    }

    #[test]
    fn a_later_removal_keeps_the_fence_closed() {
        let fence = Fence::new(Epoch(0));
        fence.close(Epoch(3));
        fence.close(Epoch(5));
        fence.close(Epoch(4));
        fence.open(Epoch(3));
        assert_eq!(fence.closed_towards(), Some(Epoch(5)));
        assert_eq!(fence.hold().unwrap_err().kind(), Kind::Busy);
        fence.open(Epoch(5));
        drop(fence.enter(Epoch(5)).unwrap());
    }

    #[test]
    fn a_removal_that_finds_the_fence_held_closes_it() {
        let fence = Fence::new(Epoch(0));
        fence.hold().unwrap();
        fence.close(Epoch(1));
        fence.unhold();
        assert_eq!(fence.enter(Epoch(0)).unwrap_err().kind(), Kind::Busy);
    }

    /// Races a removal against two writers of the old epoch and one of the new. `leave` releases a lease, and
    /// `shut` closes the fence.
    fn removal_beside_writers(leave: fn(Lease), shut: fn(&Fence)) {
        let fence = Fence::new(Epoch(0));
        let written = Arc::new(AtomicU32::new(0));
        let write = |epoch: Epoch| {
            let fence = Arc::clone(&fence);
            let written = Arc::clone(&written);
            move || {
                while let Err(e) = fence.enter(epoch).map(|lease| {
                    allow_thread_switch();
                    written.fetch_add(1, Ordering::Relaxed);
                    leave(lease);
                }) {
                    if e.kind() == Kind::Stale && epoch == Epoch(0) {
                        return;
                    }
                    shuttle::thread::yield_now();
                }
            }
        };
        let writers = [write(Epoch(0)), write(Epoch(0)), write(Epoch(1))].map(shuttle::thread::spawn);
        shut(&fence);
        let taken = written.swap(0, Ordering::Relaxed);
        allow_thread_switch();
        assert_eq!(written.load(Ordering::Relaxed), 0, "written while it was being removed, after {taken}");
        fence.open(Epoch(1));
        writers.into_iter().for_each(|writer| writer.join().unwrap());
        assert_eq!(written.load(Ordering::Relaxed), 1, "only the new epoch's is there");
    }

    fn close_and_drain(fence: &Fence) {
        fence.close(Epoch(1));
        fence.drain();
    }

    #[test]
    fn in_every_order_nobody_writes_while_a_removal_takes() {
        scheduled::explore_interleavings(4000, || removal_beside_writers(drop, close_and_drain));
    }

    #[test]
    fn a_removal_that_waits_before_it_closes_is_found() {
        let drain_and_close = |fence: &Fence| {
            fence.drain();
            fence.close(Epoch(1));
        };
        let found =
            scheduled::find_failing_interleaving(4000, move || removal_beside_writers(drop, drain_and_close));
        assert!(
            found.contains("written while it was being removed") || found.contains("only the new"),
            "{found}"
        );
    }

    #[test]
    fn a_lost_wake_up_is_found() {
        let leave_silently = |lease: Lease| {
            lease.0.state.lock().leases -= 1;
            std::mem::forget(lease);
        };
        let found = scheduled::find_failing_interleaving(4000, move || {
            removal_beside_writers(leave_silently, close_and_drain)
        });
        assert!(found.contains("max_steps"), "{found}");
    }
}
