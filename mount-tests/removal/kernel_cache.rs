//! What the kernel has cached of a tenant that is under load, or that keeps its directories.

use crate::barrier::{Barrier, wait_until_stuck};
use crate::daemon::supervise::hand_on;
use crate::harness::{Builder, each_with, wait_until};
use crate::machine::can_hand_over;
use crate::removal::{Control, PATIENCE, assert_counters_equal_the_disk, generation, wait_complete};

/// Fail points that make the kernel one before Linux 6.16.
const OLD_KERNEL: &str = ";boundary.epoch=return;boundary.prune=return";

/// The daemon lets 128 invalidations queue up before closes wait for them.
#[test]
fn writers_do_not_outrun_the_invalidation_of_evicted_keys() {
    each_with(
        |b: Builder| b.arg("--max-keys=20").barriers(),
        |m| {
            let invalidating = Barrier::at(m, "invalidate.entry");
            let mut writer = m.peer();
            writer.begin(
                "def put(thread):
    for n in range(100): write(f'{M}/{thread}-{n}', b'x')
threads = [threading.Thread(target=put, args=[thread]) for thread in range(4)]
for thread in threads: thread.start()
for thread in threads: thread.join()",
            );
            assert!(wait_until(PATIENCE, || m.status_number("evicted_keys") >= 100));
            wait_until_stuck(m, &writer);
            let queued = m.status_number("evicted_keys");
            drop(invalidating);
            assert!(writer.finish().get("ok").is_some());
            assert!(queued < 300, "{queued}");
            assert!(wait_until(PATIENCE, || m.status_number("evicted_keys") >= 380));
        },
    );
}

#[test]
fn a_removal_waits_for_the_slow_invalidation_of_an_open_key() {
    each_with(
        |b: Builder| b.env("FAILPOINTS", "invalidate.entry=sleep(100)"),
        |m| {
            std::fs::write(m.key("k"), "old").unwrap();
            m.wait_for_rest();
            let _open = std::fs::File::open(m.key("k")).unwrap();
            m.control("remove-all tenant=default").0.unwrap();
            assert!(!m.key("k").exists());
        },
    );
}

/// With `--no-allow-other`, the creation of a bare name waits with its directory's lock.
#[test]
fn a_removal_does_not_wait_for_a_put_that_waits_for_it() {
    if !can_hand_over() {
        return;
    }
    // The fail point lets the removal wait for its entries for ever.
    let builder = Builder::new().barriers().env("FAILPOINTS", "removal.patient=return");
    let m = builder.arg("--no-allow-other").arg("--fence-wait=30s").mount();
    let mut writer = m.peer();
    writer.run("os.chdir(M); os.mkdir('d'); write('d/k', b'old'); at_rest(); held = open('d/k')");
    let closed = Barrier::at(&m, "removal.closed");
    std::thread::scope(|threads| {
        let removal = threads.spawn(|| m.control("remove-all tenant=default wait=60s").0);
        let held = closed.hold_first();
        writer.begin("write('new', b'v')");
        wait_until_stuck(&m, &writer);
        drop(held);
        assert_eq!(removal.join().unwrap(), Ok(()));
    });
    assert!(!m.key("d/k").exists());
    let put = writer.finish();
    assert!(put.get("ok").is_some(), "{put}");
}

/// A working directory pins the old entry, and each invalidation is slow.
#[test]
fn kept_directories_are_listed_and_take_keys_after_a_removal_that_was_watched() {
    for (kernel, scope) in [("", "tenant=default"), ("", "scope=global"), (OLD_KERNEL, "tenant=default")] {
        let points = format!("invalidate.entry=sleep(100){kernel}");
        each_with(
            |b: Builder| b.barriers().env("FAILPOINTS", &points),
            |m| {
                let opening = Barrier::at(m, "removal.open");
                let mut a = m.peer();
                a.run("os.chmod(M, 0o755)"); // A closed tenant's link count is constant.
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
