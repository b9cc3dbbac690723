//! Event loops stand by beside a single client, and take requests when the others are busy.

use std::fs;
use std::time::Duration;

use crate::harness::{BINARY, Builder, Mount, each_with, wait_until};

const LOOPS: usize = 8;
const PATIENCE: Duration = Duration::from_secs(60);

fn with_loops(builder: Builder) -> Builder {
    builder.arg(format!("--event-loops={LOOPS}"))
}

/// How many event loops the daemon has. A thread that one has just started counts too, until it sets its own name.
#[cfg(feature = "failpoints")]
pub(super) fn loops(m: &Mount) -> usize {
    let threads = fs::read_dir(format!("/proc/{}/task", m.pid().as_raw_nonzero())).unwrap();
    let names = threads.flatten().filter_map(|thread| fs::read_to_string(thread.path().join("comm")).ok());
    names.filter(|name| name.starts_with("fuser-")).count()
}

/// How many event loops wait for the kernel's next request.
fn reading(m: &Mount) -> usize {
    let threads = fs::read_dir(format!("/proc/{}/task", m.pid().as_raw_nonzero())).unwrap();
    let reads = |thread: &fs::DirEntry| {
        let text = |name| fs::read_to_string(thread.path().join(name)).unwrap_or_default();
        text("comm").starts_with("fuser-") && text("syscall").starts_with(&format!("{} ", libc::SYS_read))
    };
    threads.flatten().filter(reads).count()
}

/// Sends one request after another until only the loops that never stand by are left.
fn ask_alone(m: &Mount) {
    let least = if m.status()["passthrough"] == true { 1..=1 } else { 2..=4 };
    let is_left = || {
        (0..LOOPS * 64).for_each(|_| _ = rustix::fs::getxattr(m.keys(), "user.nothing", &mut [0_u8; 8]));
        least.contains(&reading(m))
    };
    assert!(wait_until(PATIENCE, is_left), "{} loops read", reading(m));
}

#[test]
fn loops_that_stand_by_are_handed_over_and_end_with_the_mount() {
    each_with(
        |b| with_loops(b).shipped(true),
        |m| {
            assert_eq!(m.status()["event_loops"], LOOPS);
            fs::write(m.key("kept"), "value").unwrap();
            ask_alone(m);
            let before = m.pid();
            let passthrough = if m.status()["passthrough"] == true { "on" } else { "off" };
            m.shell(&format!(
                "{BINARY} mount $S $R --reload --event-loops={LOOPS} --passthrough={passthrough}"
            ))
            .ok();
            m.find_again();
            assert_ne!(m.pid(), before);
            assert_eq!(fs::read(m.key("kept")).unwrap(), b"value");
            ask_alone(m);
            m.shell("umount $R").ok();
            m.wait_for_exit();
        },
    );
}

/// Each RELEASE holds its loop for good, so the test ends only if the next loop is called each time.
#[test]
#[cfg(feature = "failpoints")]
fn a_loop_that_hangs_holds_up_no_get() {
    each_with(
        |b| {
            with_loops(b).unsupervised().env("FAILPOINTS", &format!("close.last={}*sleep(600000)", LOOPS - 1))
        },
        |m| {
            ask_alone(m);
            fs::write(m.key("key"), "value").unwrap();
            (0..2 * LOOPS).for_each(|_| assert_eq!(fs::read(m.key("key")).unwrap(), b"value"));
            assert!(wait_until(PATIENCE, || loops(m) == LOOPS), "a loop had to be added");
            m.kill();
        },
    );
}
