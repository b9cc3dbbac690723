//! What the kernel has cached of a tenant that is under load, or that keeps its directories.

use std::fs;

use crate::barrier::Barrier;
use crate::daemon::supervise::hand_on;
use crate::harness::{Builder, Mount, each_with};
use crate::machine::{can_hand_over, can_inspect_daemons};
use crate::removal::{Control, assert_counters_equal_the_disk, generation, wait_complete};

/// Fail points that make the kernel one before Linux 6.16.
const OLD_KERNEL: &str = ";boundary.epoch=return;boundary.prune=return";

/// Evictions whose entry the kernel has not been told of. Each is one write(2) of a thread `fencefs-forget`.
fn backlog(m: &Mount) -> u64 {
    let evicted = m.status_number("evicted_keys");
    let writes = |thread: fs::DirEntry| {
        let read = |name| fs::read_to_string(thread.path().join(name)).ok();
        let io = read("io").filter(|_| read("comm").is_some_and(|name| name == "fencefs-forget\n"))?;
        io.lines().find_map(|line| line.strip_prefix("syscw: "))?.parse::<u64>().ok()
    };
    let threads = fs::read_dir(format!("/proc/{}/task", m.pid().as_raw_nonzero())).unwrap();
    evicted.saturating_sub(threads.flatten().filter_map(writes).sum())
}

#[test]
fn writers_do_not_outrun_the_invalidation_of_evicted_keys() {
    if !can_inspect_daemons() {
        return;
    }
    each_with(
        |b: Builder| b.arg("--max-keys=20").env("FAILPOINTS", "invalidate.entry=sleep(5)"),
        |m| {
            m.python(
                "import os, threading
def put(thread):
    for n in range(125):
        with open(f'{os.environ[\"M\"]}/{thread}-{n}', 'wb') as file: file.write(b'x')
for thread in range(4): threading.Thread(target=put, args=(thread,)).start()",
            )
            .ok();
            let (evicted, queued) = (m.status_number("evicted_keys"), backlog(m));
            assert!(evicted >= 480 && queued < 200, "{queued} of {evicted}");
        },
    );
}

/// A working directory pins the old entry, and each invalidation takes longer than a removal waits for a file's.
#[test]
fn kept_directories_are_listed_and_take_keys_after_a_removal_that_was_watched() {
    for (kernel, scope) in [("", "tenant=default"), ("", "scope=global"), (OLD_KERNEL, "tenant=default")] {
        let points = format!("invalidate.entry=sleep(100){kernel}");
        each_with(
            |b: Builder| b.barriers().env("FAILPOINTS", &points),
            |m| {
                let opening = Barrier::at(m, "removal.open");
                let mut a = m.peer();
                a.run("os.setxattr(M, 'user.fencefs.keep_directories', b'1'); os.makedirs(M + '/d/e'); os.chdir(M + '/d/e')");
                let number = generation(&Control::open(m).ask(&format!("remove-all {scope}")));
                let held = opening.hold_first();
                a.run("os.listdir(M); os.stat(M)");
                drop(held);
                wait_complete(m, &format!("generation={number}"));
                a.run("write(M + '/d/e/k', b'new')");
                let seen = a.text("str((os.stat(M).st_nlink, [entry[1:] for entry in os.walk(M)]))");
                assert_eq!(seen, "(3, [(['d'], []), (['e'], []), ([], ['k'])])", "{scope}{kernel}");
            },
        );
    }
}

/// What a pod's `subPath` is. A working directory holds the same inode as a bind mount.
#[test]
fn a_program_inside_a_kept_directory_goes_on_after_removals_and_a_new_daemon() {
    if !can_hand_over() {
        return;
    }
    for (kernel, scope) in [("", "tenant=default"), ("", "scope=global"), (OLD_KERNEL, "tenant=default")] {
        each_with(
            |b: Builder| b.env("FAILPOINTS", kernel.trim_start_matches(';')).arg("--supervise"),
            |m| {
                let mut a = m.peer();
                a.run("os.setxattr(M, 'user.fencefs.keep_directories', b'1'); os.makedirs(M + '/d/e'); os.chdir(M + '/d/e')");
                for is_reloaded in [false, true, false] {
                    a.run("write('old', b'v'); os.listdir('.'); os.stat('old')");
                    let number = generation(&Control::open(m).ask(&format!("remove-all {scope}")));
                    wait_complete(m, &format!("generation={number}"));
                    if is_reloaded {
                        hand_on(m);
                    }
                    assert_eq!(a.error("os.stat('old')"), "ENOENT", "{scope}{kernel}");
                    a.run("write('new', b'v')");
                    let seen = a.text(
                        "str((os.listdir('.'), os.listdir(M + '/d/e'), os.path.samefile('.', M + '/d/e')))",
                    );
                    assert_eq!(seen, "(['new'], ['new'], True)", "{scope}{kernel}");
                }
                assert_counters_equal_the_disk(m);
            },
        );
    }
}
