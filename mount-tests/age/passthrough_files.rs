//! A new daemon releases the files that the last one had registered for passthrough, and tries no others.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;

use crate::barrier::Barrier;
use crate::daemon::supervise::{hand_on, kill};
use crate::harness::{Builder, Mount, passthrough_matrix};
use crate::machine::{can_hand_over, has_linux};

/// Runs a test on a mount that has served 200 opens, and has the key `k`.
fn after_many_opens(body: impl Fn(&Mount)) {
    if !can_hand_over() || !has_linux(6, 9) || !passthrough_matrix().contains(&"on") {
        return;
    }
    let builder = Builder::new().barriers().env("FAILPOINTS", "release.at_once=return");
    let mut m = builder.arg("--log-level=info").prepare();
    let log = m.scratch.join("log");
    m.set_arg("--log-file", log.to_str().unwrap());
    m.mount();
    fs::write(m.key("k"), "v").unwrap();
    m.shell("for n in $(seq 200); do echo > $M/$n; done").ok();
    m.wait_for_rest();
    body(&m);
}

/// For each daemon that had inherited any, how many files it released and how many numbers it tried.
fn releases(m: &Mount) -> Vec<(u32, u32)> {
    m.wait_for_rest();
    let log = fs::read_to_string(m.scratch.join("log")).unwrap();
    let numbers = |line: &str| {
        let (before, after) =
            line.split_once(" files that earlier daemons had registered for passthrough, in ")?;
        Some((before.rsplit(' ').next()?.parse().ok()?, after.split(' ').next()?.parse().ok()?))
    };
    log.lines().filter_map(numbers).collect()
}

#[test]
fn only_open_files_are_released_after_a_crash_and_a_reload() {
    after_many_opens(|m| {
        // The next daemon keeps a file that still has its key.
        let open_and_unlink = || {
            fs::write(m.key("gone"), "v").unwrap();
            let file = File::open(m.key("gone")).unwrap();
            fs::remove_file(m.key("gone")).unwrap();
            m.wait_for_rest();
            file
        };
        let kept = File::open(m.key("k")).unwrap();
        let first = open_and_unlink();
        kill(m);
        assert_eq!(releases(m), [(1, 1)]);
        hand_on(m);
        assert_eq!(releases(m), [(1, 1)], "nothing was left");
        let second = open_and_unlink();
        hand_on(m);
        assert_eq!(releases(m), [(1, 1); 2]);
        for file in [kept, first, second] {
            assert_eq!(std::io::read_to_string(file).unwrap(), "v");
        }
    });
}

#[test]
fn a_file_is_released_that_a_crash_kept_from_being_noted() {
    after_many_opens(|m| {
        let mut engine = m.peer();
        let barrier = Barrier::at(m, "backing.registered");
        engine.begin("read(M + '/k')");
        let held = barrier.hold_first();
        kill(m);
        drop(held);
        engine.finish();
        assert_eq!(releases(m), [(1, 1)]);
    });
}

#[test]
fn all_numbers_are_tried_once_after_a_daemon_that_noted_none() {
    after_many_opens(|m| {
        let _open = File::open(m.key("k")).unwrap();
        let descriptors = fs::read_dir(format!("/proc/{}/fd", m.main_pid().as_raw_nonzero())).unwrap();
        let is_journal =
            |link: &Path| fs::read_link(link).is_ok_and(|to| to.ends_with("memfd:fencefs-known (deleted)"));
        let journal = descriptors.map(|entry| entry.unwrap().path()).find(|link| is_journal(link)).unwrap();
        // The erased table counts as incomplete, as a full one does.
        File::options().write(true).open(journal).unwrap().write_all_at(&[0; 4096], 8).unwrap();
        kill(m);
        assert_eq!(releases(m), [(1, 1 << 16)]);
        kill(m);
        assert_eq!(releases(m).len(), 1);
    });
}
