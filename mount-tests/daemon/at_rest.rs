//! A mount that nobody uses costs next to nothing.

use std::time::{Duration, Instant};

use crate::harness::{Builder, scheduled, wait_until};
use crate::machine::can_inspect_daemons;

/// With four event loops.
const MOST_THREADS: usize = 20;
const MOST_WAKES_A_SECOND: u64 = 3;

#[test]
fn an_idle_daemon_has_few_threads_wakes_seldom_and_reads_nothing() {
    if !can_inspect_daemons() {
        return;
    }
    let m = Builder::new().arg("--event-loops=4").mount();
    m.shell("for i in $(seq 16); do (: > $M/e$i; ls $M; echo v | dd of=$M/k$i conv=fsync status=none) & done; wait").ok();
    let sleeps = || scheduled(m.pid()).values().map(|thread| thread.sleeps).sum::<u64>();
    let reads = || {
        let io = std::fs::read_to_string(format!("/proc/{}/io", m.pid().as_raw_nonzero())).unwrap();
        io.lines().find(|line| line.starts_with("syscr:")).unwrap().to_owned()
    };
    let patience = Duration::from_secs(60);
    assert!(wait_until(patience, || scheduled(m.pid()).len() <= MOST_THREADS), "idle threads stay");
    let rests = wait_until(patience, || {
        let (begun, slept, read) = (Instant::now(), sleeps(), reads());
        std::thread::sleep(Duration::from_secs(3));
        reads() == read && sleeps().abs_diff(slept) <= MOST_WAKES_A_SECOND * begun.elapsed().as_secs()
    });
    assert!(rests, "it goes on waking or reading");
    let open = std::fs::read_dir(format!("/proc/{}/fd", m.pid().as_raw_nonzero())).unwrap();
    let mut files = open.filter_map(|fd| std::fs::read_link(fd.ok()?.path()).ok());
    assert_eq!(files.find(|file| file.to_string_lossy().contains("/statm")), None);
}
