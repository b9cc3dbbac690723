//! A file that stays open for reading and writing, as an engine's pool of slots does. Its reader gets what was written, or an error.

use rustix::process::{Signal, kill_process};

use crate::harness::{each, each_with, wait_for_end, wait_until};
use crate::machine::can_inspect_daemons;
use crate::removal::PATIENCE;

const MAKE: &str = "fd = os.open(M + '/pool', os.O_RDWR | os.O_CREAT | os.O_EXCL); os.ftruncate(fd, 1 << 30); os.pwrite(fd, b'first', 0)";
/// What a load gives after a later slot was written, which would leave a hole in an emptied file.
const LOAD: &str = "def load():
    try: os.pwrite(fd, b'later', 1 << 29)
    except OSError: pass
    try: return os.pread(fd, 5, 0)
    except OSError as e: return errno.errorcode[e.errno]";

#[test]
fn a_pool_that_outgrows_the_quota_is_refused_its_writes_and_keeps_its_content() {
    for is_published in [false, true] {
        each_with(
            |b| b.size("8MiB"),
            |m| {
                let mut a = m.peer();
                a.run(&format!("{MAKE}\n{LOAD}"));
                if is_published {
                    a.run("os.fsync(fd)");
                }
                a.outcome("os.pwrite(fd, bytes(9 << 20), 4096)");
                assert!(wait_until(PATIENCE, || a.outcome("os.pwrite(fd, b'x', 4096)") == "ENOSPC"));
                let expected = if m.status()["passthrough"] == true { "first" } else { "ENOSPC" };
                assert_eq!(a.text("load()"), expected);
                assert_eq!(a.error("os.close(fd)"), "ENOSPC");
                assert_eq!(
                    a.run("os.listdir(M), os.listdir(R + '/.fencefs').count('status')").to_string(),
                    "[[],1]"
                );
            },
        );
    }
}

#[test]
fn a_pool_whose_room_is_needed_fails_every_call() {
    each_with(
        |b| b.size("256MiB"),
        |m| {
            let mut a = m.peer();
            a.run(&format!("{MAKE}\n{LOAD}\nos.posix_fallocate(fd, 0, 200 << 20)"));
            m.control("quota bytes=8MiB").0.unwrap();
            let expected = if m.status()["passthrough"] == true { "EIO" } else { "ENOSPC" };
            m.wait_for_rest();
            assert!(m.status()["tenants"][0]["open_bytes"].as_u64() < Some(1 << 20));
            assert_eq!(a.text("load()"), expected);
            // A descriptor that is opened afterwards.
            let reopened = "os.pread(os.open(M + '/pool', os.O_RDWR), 5, 0)";
            assert_ne!(a.outcome(reopened), "ok");
            assert_eq!(m.status()["disk_failures"], 0);
        },
    );
}

#[test]
fn a_crash_empties_no_file_under_its_reader() {
    each_with(
        |b| b.shipped(true),
        |m| {
            let mut a = m.peer();
            a.run(&format!("{MAKE}\n{LOAD}"));
            let daemon = m.pid();
            kill_process(daemon, Signal::KILL).unwrap();
            wait_for_end(daemon);
            for _ in 0..3 {
                // The status makes the write watch sample.
                let expected = if m.status()["passthrough"] == true { "first" } else { "ESTALE" };
                assert_eq!(a.text("load()"), expected);
            }
        },
    );
}

#[test]
fn the_hidden_name_of_a_pool_is_free_for_a_successor_that_unlinks_it() {
    if !can_inspect_daemons() {
        return;
    }
    each(|m| {
        let (mut old, mut new) = (m.peer(), m.peer());
        old.run(MAKE);
        new.run("assert not os.path.exists(M + '/pool')");
        assert_eq!(new.error(MAKE), "EEXIST");
        assert_eq!(new.error("os.unlink(M + '/pool')"), "ENOENT");
        new.run(&MAKE.replace("first", "other"));
        assert_eq!(m.peer().error(MAKE), "EEXIST");
        assert_eq!([old.text("os.pread(fd, 5, 0)"), new.text("os.pread(fd, 5, 0)")], ["first", "other"]);
        // A lock with content, as git writes it, or with room for a shared map, stays exclusive.
        let lock = "fd = os.open(M + '/index.lock', os.O_RDWR | os.O_CREAT | os.O_EXCL)";
        old.run(&format!("{lock}; os.write(fd, bytes(9999)); os.ftruncate(fd, 16384)"));
        assert_eq!(new.error("os.unlink(M + '/index.lock')"), "ENOENT");
        assert_eq!(new.error(lock), "EEXIST");
    });
}
