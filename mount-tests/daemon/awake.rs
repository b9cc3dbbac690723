//! Processors are kept from sleeping while requests come, and only then.

use std::fs;
use std::path::Path;
use std::time::Duration;

use crate::harness::{Builder, Mount, wait_until};

const WAKE_LATENCY: &str = "/dev/cpu_dma_latency";
const PATIENCE: Duration = Duration::from_secs(20);

/// Whether the daemon holds the file by which Linux is told how long a wake may take.
fn is_held(m: &Mount) -> bool {
    let open = fs::read_dir(format!("/proc/{}/fd", m.pid().as_raw_nonzero())).unwrap();
    open.flatten().any(|fd| fs::read_link(fd.path()).is_ok_and(|file| file == Path::new(WAKE_LATENCY)))
}

/// So many requests, as quickly as they are answered: an attribute that no kernel remembers.
fn ask(m: &Mount, times: usize) {
    for _ in 0..times {
        let _unset = rustix::fs::getxattr(m.keys(), "user.nothing", &mut [0_u8; 8]);
    }
}

fn is_small_machine() -> bool {
    !Path::new("/sys/devices/system/cpu/cpu8").exists()
}

fn is_ever_held(m: &Mount) -> bool {
    (0..200).any(|_| {
        ask(m, 64);
        is_held(m)
    })
}

#[test]
#[cfg(feature = "failpoints")]
fn on_a_large_machine_only_the_event_loop_stays_awake() {
    if !crate::machine::can_inspect_daemons() {
        return;
    }
    let m = Builder::new().env("FAILPOINTS", "machine.large=return").mount();
    assert!(!is_ever_held(&m));
    let status = m.status();
    let polls = status["passthrough"] == true && std::thread::available_parallelism().unwrap().get() > 1;
    assert_eq!(status["keeps_awake"], if polls { "event_loop" } else { "none" });
}

#[test]
fn while_requests_come_and_only_then() {
    if !crate::machine::can_inspect_daemons() {
        return;
    }
    if fs::OpenOptions::new().write(true).open(WAKE_LATENCY).is_err() {
        println!("skipped: {WAKE_LATENCY} cannot be written here");
        return;
    }
    if !is_small_machine() {
        return println!("skipped: this machine has more than 8 processors");
    }
    let m = Builder::new().mount();
    assert!(wait_until(PATIENCE, || !is_held(&m)), "nobody asks anything");
    let held = wait_until(PATIENCE, || {
        ask(&m, 64);
        is_held(&m)
    });
    assert!(held, "requests come in quick succession");
    assert!(wait_until(PATIENCE, || !is_held(&m)), "they have ended");
    let m = Builder::new().arg("--no-keep-awake").mount();
    assert!(!is_ever_held(&m), "it was not wanted");
    assert_eq!(m.status()["keeps_awake"], "none");
}
