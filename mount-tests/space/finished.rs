//! Finished values under pressure: what was accepted stays, until it has had time to get its name.

use serde_json::json;

use crate::harness::each_with;

/// A store whose keys are in use, and writers that publish by rename. One of them comes late: all the others are faster.
/// What took longer than a finished value may wait for its name says nothing, and is tried again.
const WRITERS: &str = "
import threading
for n in range(56):
    write(M + '/hot%d' % n, b'x')
for n in range(4 * 56): read(M + '/hot%d' % (n % 56))
lost, tries = [], [0]
def put(name, between=lambda: None):
    write(M + '/.' + name, b'value')
    begin = time.monotonic()
    between()
    try: os.rename(M + '/.' + name, M + '/' + name)
    except FileNotFoundError:
        if time.monotonic() - begin < 1: lost.append(name)
        return False
    return True
for n in range(5):
    if put('late%d' % n, lambda: [put('fast%d' % i) for i in range(12)]): break
def loop(n):
    for i in range(40): put('%d-%d' % (n, i % 4))
threads = [threading.Thread(target=loop, args=(n,)) for n in range(12)]
for t in threads: t.start()
for t in threads: t.join()
";

#[test]
fn a_finished_value_is_there_when_its_writer_renames_it() {
    for policy in ["mq-chain", "lru"] {
        each_with(
            |b| b.evict(policy).arg("--max-keys=60"),
            |m| {
                let mut writers = m.peer();
                writers.run(WRITERS);
                assert_eq!(writers.run("lost"), json!([]), "{policy}");
                assert!(m.status_number("evicted_keys") > 0);
                assert!(m.status_number("keys") <= 60);
            },
        );
    }
}

/// The largest value that is being written is not emptied for those that came after it: they are refused.
#[test]
fn what_was_accepted_stays_while_newcomers_fill_the_store() {
    each_with(
        |b| b.size("64MiB"),
        |m| {
            let mut pool = m.peer();
            pool.run(
                "fd = os.open(M + '/pool', os.O_RDWR | os.O_CREAT | os.O_TRUNC)
block = os.urandom(1 << 20)
for i in range(36): os.pwrite(fd, block, i << 20)",
            );
            // It looks at what is being written.
            m.status();
            let mut others = m.peer();
            others.run("fds, refused = [], 0");
            for n in 0..6 {
                others.run(&format!(
                    "fds.append(os.open(M + '/other{n}', os.O_WRONLY | os.O_CREAT))
try:
    for i in range(8): os.write(fds[-1], bytes(1 << 20))
except OSError as e:
    assert e.errno == errno.ENOSPC, e"
                ));
                m.status();
            }
            assert_eq!(others.error("for fd in fds: os.fsync(fd)"), "ENOSPC", "what is gone is not safe");
            others.run(
                "for fd in fds:
    try: os.close(fd)
    except OSError as e:
        assert e.errno == errno.ENOSPC, e
        refused += 1",
            );
            assert!(others.int("refused") > 0);
            assert_eq!(pool.run("all(os.pread(fd, 1 << 20, i << 20) == block for i in range(36))"), true);
            pool.run("os.fdatasync(fd); os.close(fd)");
            assert_eq!(pool.run("read(M + '/pool') == block * 36"), true);
        },
    );
}
