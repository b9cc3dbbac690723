//! Holds a daemon's threads at a named step for as long as a test needs. `src/step.rs` has the daemon's side.

use std::fs;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::time::Duration;

use rustix::process::Pid;

use crate::harness::{Mount, wait_until};
use crate::peer::Peer;

const PATIENCE: Duration = Duration::from_secs(60);

/// Holds every thread that reaches a step, until it is dropped.
pub(crate) struct Barrier {
    step: &'static str,
    listener: UnixListener,
}

/// Holds one thread, until it is dropped.
#[must_use]
pub(crate) struct Held(#[expect(dead_code, reason = "the thread goes on when this closes")] UnixStream);

impl Barrier {
    /// Closes a step of a mount that was built with `Builder::barriers`.
    pub(crate) fn at(m: &Mount, step: &'static str) -> Barrier {
        let address = SocketAddr::from_abstract_name(format!("{}/{step}", m.name())).unwrap();
        let listener = UnixListener::bind_addr(&address).unwrap();
        listener.set_nonblocking(true).unwrap();
        Barrier { step, listener }
    }

    /// Waits until a thread has reached the step. That thread stays there, and all others may pass.
    #[track_caller]
    pub(crate) fn hold_first(self) -> Held {
        self.hold(1).remove(0)
    }

    /// The same for `count` threads.
    #[track_caller]
    pub(crate) fn hold(self, count: usize) -> Vec<Held> {
        let mut held = Vec::new();
        let have_arrived = wait_until(PATIENCE, || {
            held.extend(self.listener.accept().ok().map(|(thread, _)| Held(thread)));
            held.len() == count
        });
        assert!(have_arrived, "{} of {count} threads have reached {}", held.len(), self.step);
        held
    }
}

/// Waits until a peer's step has gone as far as the barriers let it. The step is then over, or waits for a
/// request that the daemon has read and cannot answer yet.
#[track_caller]
pub(crate) fn wait_until_stuck(m: &Mount, peer: &Peer) {
    wait_until_both_sleep(m, m.pid(), peer.pid());
}

/// Runs a peer's step while the daemon is as late as it can be: a thread that reaches one of `steps` goes on
/// only when the peer is stuck. The mount needs more event loops than can be held at once.
#[track_caller]
pub(crate) fn run_ahead_of(m: &Mount, steps: &[&'static str], source: &str) {
    let mut peer = m.peer();
    let process = peer.pid();
    let daemon = m.pid();
    let mut arrivals = 0;
    std::thread::scope(|threads| {
        let barriers: Vec<_> = steps.iter().map(|step| Barrier::at(m, step)).collect();
        let running = threads.spawn(|| peer.run(source));
        let is_over = wait_until(PATIENCE, || {
            for _held in barriers.iter().flat_map(|barrier| barrier.listener.accept()) {
                arrivals += 1;
                wait_until_both_sleep(m, daemon, process);
            }
            running.is_finished()
        });
        assert!(is_over, "the peer's step does not end");
    });
    assert!(arrivals > 0, "no thread has reached {steps:?}");
}

#[track_caller]
fn wait_until_both_sleep(m: &Mount, daemon: Pid, peer: Pid) {
    let mut asked_at = None;
    let is_stuck = || {
        let is_idle = sleeps(daemon).is_some();
        let now = sleeps(peer);
        if now.is_some() && now == asked_at {
            return is_idle;
        }
        asked_at = now;
        // The daemon reads requests in their order, so it has the peer's when it answers this one.
        rustix::fs::statvfs(&m.mnt).unwrap();
        false
    };
    assert!(wait_until(PATIENCE, is_stuck), "the peer or the daemon goes on running");
}

/// How often the threads of a process have gone to sleep. `None` if one of them runs.
fn sleeps(process: Pid) -> Option<u64> {
    let mut sum = 0;
    for thread in fs::read_dir(format!("/proc/{}/task", process.as_raw_nonzero())).unwrap().flatten() {
        let status = fs::read_to_string(thread.path().join("status")).ok()?;
        if status.contains("(running)") {
            return None;
        }
        let count = status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"))?;
        sum += count.trim().parse::<u64>().unwrap();
    }
    Some(sum)
}
