//! A value is published at its last close, and whatever comes before leaves the old value, the whole new one or a miss.

#[cfg(feature = "failpoints")]
use crate::barrier::Barrier;
use crate::harness::{BINARY, each};
#[cfg(feature = "failpoints")]
use crate::harness::{Builder, each_with};
use crate::machine::can_see_kills;
use crate::storm::number_from;

/// `hold` forks a process that keeps all descriptors, and returns the function that ends it by a signal, or by an exit.
const HOLD: &str = "
def hold():
    go, tell = os.pipe()
    if not (pid := os.fork()): os.read(go, 1); os._exit(0)
    def end(signal=None):
        os.kill(pid, signal) if signal else os.write(tell, b'.')
        os.waitpid(pid, 0)
    return end";

#[test]
fn the_close_of_a_duplicate_publishes_nothing() {
    if !can_see_kills() {
        return;
    }
    each(|m| {
        let mut other = m.peer();
        for old in [None, Some(3), Some(9000)] {
            other.run("for k in os.listdir(M): os.unlink(f'{M}/{k}')");
            old.inspect(|bytes| drop(other.run(&format!("write(M + '/k', b'o' * {bytes}); read(M + '/k')"))));
            let mut writer = m.peer();
            writer.run("fd = os.open(M + '/k', os.O_WRONLY | os.O_CREAT | os.O_TRUNC)");
            writer.run("os.write(fd, b'half'); os.close(os.dup(fd))");
            assert_eq!(other.error("read(M + '/k')"), "ENOENT", "{old:?}");
            writer.kill();
            match old {
                Some(bytes) => assert_eq!(other.text("read(M + '/k')"), "o".repeat(bytes)),
                None => assert_eq!(other.error("read(M + '/k')"), "ENOENT"),
            }
        }
    });
}

#[test]
fn a_closed_value_that_a_fork_holds_is_a_miss_until_the_fork_ends() {
    each(|m| {
        let (mut writer, mut other) = (m.peer(), m.peer());
        writer.run(HOLD);
        for (old, signal) in [(3, "None"), (9000, "None"), (9000, "9")] {
            other.run(&format!("write(M + '/k', b'o' * {old}); read(M + '/k')"));
            writer.run("f = open(M + '/k', 'wb'); end = hold(); f.write(b'new'); f.close()");
            for flags in ["O_RDONLY", "O_RDWR"] {
                assert_eq!(other.error(&format!("os.open(M + '/k', os.{flags})")), "ENOENT", "{old}");
            }
            writer.run(&format!("end({signal})"));
            assert_eq!(other.text("read(M + '/k')"), "new", "{old}, {signal}");
        }
    });
}

#[test]
fn a_value_that_a_child_still_holds_can_be_renamed_and_unlinked() {
    each(|m| {
        m.shell(
            r#"cd $M; mkfifo $W/end
               for before in 'rm -f t' ': > t' 'seq 9000 > t'; do
                   for name in t t.tmp; do
                       eval "${before/%t/$name}"; { echo new; read -r < $W/end & } > $name
                       mv $name k; [ $(cat k) = new ]; [ ! -e $name ]; echo > $W/end; wait; rm k
                       eval "${before/%t/$name}"; { echo new; read -r < $W/end & } > $name
                       rm $name; echo > $W/end; wait; [ -z "$(ls)" ]
                   done
               done"#,
        )
        .ok();
    });
}

#[test]
fn a_closed_file_that_is_still_mapped_can_be_written_again() {
    each(|m| {
        m.peer().run(
            "for text in b'aaaa', b'bbbb', b'cccc':
    with open(M + '/k', 'w+b') as f:
        f.truncate(4); x = mmap.mmap(f.fileno(), 4); x[:] = text
x.close(); assert read(M + '/k') == b'cccc'",
        );
    });
}

/// The kernel ends the connection at the last close, and drops the RELEASE.
#[test]
fn a_value_is_stored_if_its_close_ends_a_lazy_unmount() {
    each(|m| {
        let mut writer = m.peer();
        writer.run("write(M + '/k', b'old'); fd = os.open(M + '/k', os.O_WRONLY | os.O_TRUNC)");
        writer.run("os.write(fd, b'half'); os.close(os.dup(fd))");
        assert_eq!(m.peer().error("read(M + '/k')"), "ENOENT");
        m.shell("umount --lazy --internal-only $R").ok();
        writer.run("os.write(fd, b'+rest'); os.close(fd)");
        m.wait_for_exit();
        m.mount();
        assert_eq!(m.peer().text("read(M + '/k')"), "half+rest");
    });
}

/// A descriptor that waits in a socket holds the file, and ends without a close.
#[test]
fn a_held_value_from_before_a_removal_does_not_delete_a_later_one() {
    each(|m| {
        let mut writer = m.peer();
        writer.run(
            "import socket; ends = socket.socketpair()
fd = os.open(M + '/k', os.O_WRONLY | os.O_CREAT); os.write(fd, b'old')
socket.send_fds(ends[0], [b'.'], [fd]); os.close(fd)",
        );
        m.control("remove-all tenant=default wait=60s").0.unwrap();
        m.peer().run("write(M + '/k', b'new'); read(M + '/k')");
        writer.run("for end in ends: end.close()");
        m.wait_for_rest();
        assert_eq!(m.peer().text("read(M + '/k')"), "new");
    });
}

#[test]
fn a_value_that_a_fork_holds_does_not_replace_a_later_one() {
    each(|m| {
        let (mut writer, mut other) = (m.peer(), m.peer());
        writer.run(HOLD);
        writer.run("f = open(M + '/k', 'wb'); end = hold(); f.write(b'first'); f.close()");
        other.run("write(M + '/k', b'second')");
        assert_eq!(other.text("read(M + '/k')"), "second");
        writer.run("end()");
        assert_eq!(other.text("read(M + '/k')"), "second");
    });
}

#[cfg(feature = "failpoints")]
#[test]
fn a_crash_just_after_a_close_keeps_the_new_value() {
    each_with(Builder::barriers, |m| {
        m.shell("seq 9000 > $M/k").ok();
        m.wait_for_rest();
        let mut writer = m.peer();
        let releasing = Barrier::at(m, "close.last");
        writer.run("write(M + '/k', b'new')");
        let held = releasing.hold_first();
        m.kill();
        drop(held);
        crate::harness::fencefs(["fsck".as_ref(), "--repair".as_ref(), m.store.as_os_str()]);
        m.mount();
        assert_eq!(m.peer().text("read(M + '/k')"), "new");
    });
}

#[test]
fn a_crash_makes_a_held_value_a_miss() {
    each(|m| {
        let mut writer = m.peer();
        writer.run("write(M + '/k', b'old'); fd = os.open(M + '/k', os.O_WRONLY | os.O_TRUNC)");
        writer.run("os.write(fd, b'half'); os.close(os.dup(fd))");
        assert_eq!(m.peer().error("read(M + '/k')"), "ENOENT");
        m.crash();
        assert_eq!(m.peer().error("read(M + '/k')"), "ENOENT");
    });
}

#[test]
fn two_puts_of_one_key_never_mix() {
    each(|m| {
        let mut peers = [m.peer(), m.peer()];
        for peer in &mut peers {
            peer.run("from concurrent.futures import ThreadPoolExecutor; other = ThreadPoolExecutor(1)");
        }
        for old in ["", "write(M + '/k', b'o' * 9000)"] {
            for mode in ["wb", "w+b"] {
                let open = format!("open, M + '/k', '{mode}', 0");
                for (second, call) in [(0, "other.submit"), (0, "functools.partial"), (1, "other.submit")] {
                    peers[0].run(&format!("for k in os.listdir(M): os.unlink(M + '/' + k)\n{old}"));
                    peers[0].run(&format!("long = functools.partial({open})()"));
                    peers[second].run(&format!("it = {call}({open}); short = getattr(it, 'result', it)()"));
                    peers[0].run("long.write(b'L' * 9000)");
                    peers[second].run("short.write(b's' * 10)");
                    peers[0].run("long.close()");
                    peers[second].run("short.close()");
                    assert_eq!(
                        peers[1].text("read(M + '/k')"),
                        "s".repeat(10),
                        "{old}, {mode}, {second}, {call}"
                    );
                }
            }
        }
    });
}

#[test]
fn a_put_through_a_map_never_reaches_another_writers_value() {
    each(|m| {
        let (mut a, mut b) = (m.peer(), m.peer());
        a.run("f = open(M + '/k', 'wb', 0)");
        b.run("f = open(M + '/k', 'w+b', 0)");
        a.run("f.write(b'a' * 9000)");
        b.outcome("f.truncate(9000); mmap.mmap(f.fileno(), 9000)[:100] = b'b' * 100");
        a.outcome("f.close()");
        assert_eq!(a.run("os.path.exists(M + '/k') and b'b' in read(M + '/k')"), false);
    });
}

#[test]
fn a_file_that_is_written_in_parts_through_several_truncating_opens_fails() {
    each(|m| {
        let mut a = m.peer();
        a.run(
            "def in_parts(order):
    fds, failed = [os.open(M + '/k', os.O_WRONLY | os.O_CREAT | os.O_TRUNC) for _ in order], set()
    for fd, part in zip(fds, order):
        for call in lambda: os.pwrite(fd, b'v' * 65536, 65536 * part), lambda: os.close(fd):
            try: call()
            except OSError as e: failed.add(errno.errorcode[e.errno])
    return sorted(failed)",
        );
        for order in ["0, 1", "1, 0", "2, 0, 1"] {
            assert_eq!(a.run(&format!("in_parts([{order}])")), serde_json::json!(["EBUSY"]), "{order}");
            assert_eq!(m.peer().error("read(M + '/k')"), "ENOENT", "{order}");
        }
    });
}

#[test]
fn an_overwrite_that_cannot_be_stored_fails_at_its_write() {
    each(|m| {
        m.shell(&format!(
            "mkdir $R/t; {BINARY} quota $R --tenant t 1MiB; head -c 600000 /dev/zero > $W/old; cp $W/old $R/t/k
             for bytes in 600000 1200000; do
                 refused 'quota exceeded' eval 'printf %${{bytes}}s > $R/t/k'; cmp $W/old $R/t/k
             done
             printf %300000s > $R/t/k; [ $(wc -c < $R/t/k) = 300000 ]"
        ))
        .ok();
    });
}

/// A block beyond the file's end stands for one of its extent tree, which the disk may add at any moment.
#[test]
fn a_block_that_holds_no_data_hides_no_write_from_the_quota() {
    each(|m| {
        m.shell(&format!("mkdir $R/t; {BINARY} quota $R --tenant t 1MiB; echo old > $R/t/k")).ok();
        let mut a = m.peer();
        a.run(
            "import ctypes
fd, KEEP_SIZE = os.open(R + '/t/k', os.O_WRONLY | os.O_TRUNC), 1
assert ctypes.CDLL(None).fallocate(fd, KEEP_SIZE, ctypes.c_long(4 << 20), ctypes.c_long(4096)) == 0",
        );
        assert_eq!(a.error("[os.write(fd, b'v' * 4096) for _ in range(300)]"), "EDQUOT");
        assert_eq!(a.error("os.close(fd)"), "EDQUOT");
        assert_eq!(a.run("read(R + '/t/k') == b'old\\n'"), true);
    });
}

#[test]
fn a_new_key_that_cannot_be_stored_fails_at_its_write() {
    each(|m| {
        m.shell(&format!(
            "mkdir $R/t; {BINARY} quota $R --tenant t 1MiB
             refused 'quota exceeded' eval 'printf %1200000s > $R/t/k'; [ ! -e $R/t/k ]
             printf %400000s > $R/t/pinned; {BINARY} pin $R/t/pinned
             refused 'quota exceeded' eval 'printf %700000s > $R/t/k'; [ ! -e $R/t/k ]
             printf %300000s > $R/t/k; [ $(wc -c < $R/t/k) = 300000 ]
             refused 'quota exceeded' eval 'printf %1200000s >> $R/t/k'; echo log > $R/t/k
             exec 9>> $R/t/k; refused 'quota exceeded|No space' eval 'printf %1200000s > $R/t/k'"
        ))
        .ok();
    });
}

#[cfg(feature = "failpoints")]
#[test]
fn calls_that_name_no_key_wait_for_a_value_that_was_just_closed() {
    each_with(
        |builder| {
            builder.barriers().env("FAILPOINTS", "reports.patiently=return").arg("--event-loops").arg("3")
        },
        |m| {
            let mut peer = m.peer();
            let counts =
                [("json.loads(read(R + '/.fencefs/status'))['keys']", 1), ("-os.statvfs(M).f_bfree", 256)];
            for (count, grows) in counts {
                peer.run(&format!("import json; before = {count}"));
                let publishing = Barrier::at(m, "publish.link");
                peer.run(&format!("write(M + '/{grows}', b'v' * 2**20)"));
                let held = publishing.hold_first();
                let waiting = Barrier::at(m, "close.awaited");
                peer.begin(&format!("{count} - before >= {grows}"));
                drop(waiting.hold_first());
                drop(held);
                assert_eq!(peer.finish()["ok"], true, "{count}");
            }
        },
    );
}

#[test]
fn a_synced_log_that_is_emptied_keeps_its_later_lines() {
    each(|m| {
        let mut logger = m.peer();
        for line in ["b'one'", "b'one' * 1000"] {
            logger.run(&format!("f = open(M + '/log', 'xb', 0); f.write({line}); os.fsync(f)"));
            m.shell(": > $M/log; [ ! -s $M/log ]").ok();
            logger.run("f.write(b'two'); os.fsync(f); f.close()");
            assert_eq!(m.shell("tr -d '\\0' < $M/log; rm $M/log").ok(), "two");
        }
    });
}

#[test]
fn dd_writes_an_unaligned_last_block_directly() {
    each(|m| {
        m.shell(
            "head -c 3000001 /dev/urandom > $W/v
             for key in new again; do dd if=$W/v of=$M/k bs=1M oflag=direct status=none; cmp $W/v $M/k; done",
        )
        .ok();
    });
}

/// `FENCEFS_TEST_SEED` picks other writers (1), and `FENCEFS_TEST_WRITERS` sets how many there are (60).
#[test]
fn random_writers_leave_the_old_value_the_whole_new_one_or_a_miss() {
    if !can_see_kills() {
        return;
    }
    let seed = number_from("FENCEFS_TEST_SEED", 1);
    let writers = number_from("FENCEFS_TEST_WRITERS", 60);
    each(|m| {
        let mut driver = m.peer();
        driver.run(include_str!("writers.py"));
        for seed in seed..seed + writers {
            assert_eq!(driver.text(&format!("try_writer({seed}, M + '/k')")), "", "FENCEFS_TEST_SEED={seed}");
        }
    });
}
