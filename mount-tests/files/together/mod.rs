//! Several programs with one file: what one of them does, or its death, takes nothing from the others.

#[cfg(feature = "failpoints")]
mod attributes;
pub(crate) mod differential;
mod empty;
mod exclusive;
mod histories;
mod mapped;
mod reopened;
mod replaced;
mod unknown;

#[cfg(feature = "failpoints")]
use crate::barrier::{Barrier, wait_until_stuck};
use crate::harness::{Mount, each, each_with};
use crate::machine::can_see_kills;
use crate::peer::Peer;

const APPEND: &str = "fd = os.open(M + '/log', os.O_WRONLY | os.O_CREAT | os.O_APPEND)";
const LOCK: &str = "fd = os.open(M + '/lock', os.O_CREAT | os.O_RDWR)";
const TAKE: &str = "fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)";

#[test]
fn a_log_stays_for_who_has_opened_it_when_its_maker_is_killed() {
    each(|m| {
        let (mut a, mut b) = (m.peer(), m.peer());
        a.run(APPEND);
        a.run("os.write(fd, b'a')");
        b.run(APPEND);
        b.run("os.write(fd, b'b')");
        a.kill();
        b.run("os.write(fd, b'c'); os.close(fd)");
        assert_eq!(m.peer().text("read(M + '/log')"), "abc");
        // Nothing stays if all of them are killed.
        let (mut a, mut b) = (m.peer(), m.peer());
        a.run("os.unlink(M + '/log')");
        for (peer, text) in [(&mut a, "a"), (&mut b, "b")] {
            peer.run(APPEND);
            peer.run(&format!("os.write(fd, b'{text}')"));
        }
        a.kill();
        b.kill();
        assert_eq!(m.peer().error("read(M + '/log')"), "ENOENT");
    });
}

/// The kernel fills a name's negative entry with the new inode while the reader walks past it, and sends no look-up.
#[test]
fn who_waits_for_a_key_never_opens_it_half_written() {
    each(|m| {
        let mut reader = m.peer();
        reader.run(
            "top = os.open(M, os.O_PATH)
def look():
    for _ in range(1000):
        try: assert False, os.read(os.open('k', os.O_RDONLY, dir_fd=top), 99)
        except FileNotFoundError: pass",
        );
        let never_ends = "fd = os.open(M + '/k', os.O_WRONLY | os.O_CREAT | os.O_TRUNC); os.write(fd, b'half'); os.unlink(M + '/k'); os.close(fd)";
        replaced::beside(m, (600, &[never_ends]), &mut reader, "look()");
    });
}

/// Each create may meet another's close at any of its steps.
#[test]
fn who_create_one_key_at_once_share_one_file() {
    each_with(
        |builder| builder.arg("--checksum=on"),
        |m| {
            let mut a = m.peer();
            a.run(
                "import multiprocessing
barrier = multiprocessing.Barrier(3)
def count():
    for key in range(300):
        barrier.wait(60)
        fd = os.open(f'{M}/{key}', os.O_CREAT | os.O_RDWR); fcntl.flock(fd, fcntl.LOCK_EX)
        os.pwrite(fd, b'x', os.fstat(fd).st_size); os.close(fd)
counters = [multiprocessing.get_context('fork').Process(target=count) for _ in range(3)]
[c.start() for c in counters]; [c.join() for c in counters]; assert not any(c.exitcode for c in counters)",
            );
            assert_eq!(a.run("[k for k in range(300) if read(f'{M}/{k}') != b'xxx']"), serde_json::json!([]));
        },
    );
}

#[test]
fn two_threads_that_put_one_new_key_write_two_values() {
    each(|m| {
        let (mut a, mut reader) = (m.peer(), m.peer());
        a.run("import concurrent.futures; thread = concurrent.futures.ThreadPoolExecutor(1)");
        a.run("put = lambda: os.open(M + '/k', os.O_CREAT | os.O_WRONLY | os.O_TRUNC)");
        for (early, late) in [(0, 1), (1, 0)] {
            a.run("fds = [put()]; os.write(fds[0], b'0' * 5000); fds.append(thread.submit(put).result())");
            a.run(
                "os.write(fds[1], b'1' * 100); os.write(fds[0], b'0' * 5000); os.write(fds[1], b'1' * 9900)",
            );
            for n in [early, late] {
                a.run(&format!("os.close(fds[{n}])"));
                reader.run(&format!("assert read(M + '/k') == b'{n}' * 10000"));
            }
            a.run("os.unlink(M + '/k')");
        }
    });
}

/// The opens race each other. A short old value lends its inode, and a long one does not.
#[test]
fn threads_write_one_value_in_parts() {
    each(|m| {
        m.peer().run(
            "from concurrent.futures import ThreadPoolExecutor
from threading import Barrier
def part(n):
    barrier.wait(60); fd = os.open(M + '/k', os.O_CREAT | flags)
    barrier.wait(60); os.pwrite(fd, b'xyz'[n:n + 1] * 8192, n * 8192)
    return fd
with ThreadPoolExecutor(3) as threads:
    for flags in [os.O_WRONLY, os.O_RDWR] * 3:
        for old in (None, b'', b'short', b'long' * 1000):
            if old is not None: write(M + '/k', old)
            last = os.open(M + '/k', os.O_CREAT | os.O_TRUNC | flags)
            barrier = Barrier(3); others = list(threads.map(part, range(3)))
            for fd in others: os.close(fd)
            assert subprocess.run(['cat', M + '/k'], capture_output=True).stdout in (b'', old), (flags, old)
            os.close(last)
            assert read(M + '/k') == b'x' * 8192 + b'y' * 8192 + b'z' * 8192, (flags, old)
            os.unlink(M + '/k')",
        );
    });
}

/// A parent and a child share what the parent opened: the child does not make half a value whole, even if it writes on.
#[test]
fn a_killed_parent_s_value_is_not_its_child_s() {
    if !can_see_kills() {
        return;
    }
    each(|m| {
        for writes in [true, false] {
            let mut a = m.peer();
            a.run("fd = os.open(M + '/k', os.O_CREAT | os.O_WRONLY | os.O_TRUNC); os.write(fd, b'parent')");
            a.run("os.mkfifo(W + '/go'); os.mkfifo(W + '/done')");
            a.run(&format!(
                "if os.fork() == 0:
    os.setsid(); read(W + '/go')
    if {}: os.write(fd, b' child')
    os.close(fd); write(W + '/done', b'x'); os._exit(0)",
                if writes { "True" } else { "False" }
            ));
            a.kill();
            let mut b = m.peer();
            assert_eq!(b.error("read(M + '/k')"), "ENOENT");
            b.run("write(W + '/go', b'x'); read(W + '/done')");
            assert_eq!(b.error("read(M + '/k')"), "ENOENT");
            b.run("[os.unlink(p) for p in (W + '/go', W + '/done', M + '/k') if os.path.exists(p)]");
        }
    });
}

#[test]
fn a_lock_file_stays_one_file_when_its_maker_is_killed() {
    each(|m| {
        for holds in ["", "os.write(fd, b'pid')"] {
            let (mut a, mut b, mut c) = (m.peer(), m.peer(), m.peer());
            a.run(LOCK);
            a.run(TAKE);
            if !holds.is_empty() {
                a.run(holds);
            }
            b.run(LOCK);
            assert_eq!(b.error(TAKE), "EAGAIN");
            a.kill();
            b.run(TAKE);
            c.run(LOCK);
            assert_eq!(c.error(TAKE), "EAGAIN", "{holds:?}");
            b.run("os.unlink(M + '/lock')");
        }
    });
}

#[test]
fn a_database_keeps_what_was_committed_when_its_writer_is_killed() {
    each(|m| {
        m.shell("setfattr -n user.fencefs.writes -v plain $M").ok();
        for journal in ["delete", "wal"] {
            let mut a = m.peer();
            a.run(&format!(
                "import sqlite3; c = sqlite3.connect(M + '/{journal}', isolation_level=None); c.execute('pragma journal_mode={journal}').fetchall()
c.execute('pragma synchronous=off'); c.execute('create table t(x)')
for n in range(20): c.execute('insert into t values(?)', (n,))"
            ));
            a.kill();
            let count = format!(
                "__import__('sqlite3').connect(M + '/{journal}').execute('select count(*) from t').fetchone()[0]"
            );
            assert_eq!(m.peer().int(&count), 20, "{journal}");
        }
    });
}

/// Its locks go one by one, in the order of its descriptors, and who waited for the first looks for the journal at once.
#[test]
fn a_killed_writer_s_journal_is_there_when_its_lock_is_free() {
    each(|m| {
        m.shell("setfattr -n user.fencefs.writes -v plain $M").ok();
        let mut b = m.peer();
        for round in 0..10 {
            let mut a = m.peer();
            a.run("db = os.open(M + '/db', os.O_CREAT | os.O_RDWR); fcntl.lockf(db, fcntl.LOCK_EX)");
            a.run("others = [os.open(M + '/other%d' % n, os.O_CREAT | os.O_RDWR) for n in range(20)]");
            a.run("fd = os.open(M + '/journal', os.O_CREAT | os.O_RDWR); os.write(fd, b'undo')");
            b.run("db = os.open(M + '/db', os.O_CREAT | os.O_RDWR)");
            b.begin("fcntl.lockf(db, fcntl.LOCK_EX); undo = read(M + '/journal')");
            a.kill();
            let answer = b.finish();
            assert!(answer.get("ok").is_some(), "round {round}: {answer}");
            assert_eq!(b.text("undo"), "undo");
            b.run("os.close(db); os.unlink(M + '/journal')");
        }
    });
}

/// Another user, in a directory where anybody may create and each keeps his own.
fn user(m: &Mount, id: u32) -> Peer {
    let mut peer = m.peer();
    peer.run("os.makedirs(M + '/d', exist_ok=True); os.chmod(M + '/d', 0o1777); os.chdir(M + '/d')");
    peer.run(&format!("becomes({id})"));
    peer
}

#[test]
fn who_may_not_use_a_file_does_not_share_it_while_it_is_written() {
    each(|m| {
        let (mut a, mut b) = (user(m, 1502), user(m, 1503));
        for how in ["0", "os.O_EXCL"] {
            a.run(&format!(
                "fd = os.open('k', os.O_CREAT | os.O_RDWR | {how}, 0o600); os.write(fd, b'secret')"
            ));
            for flags in ["os.O_RDWR", "os.O_RDONLY", "os.O_WRONLY | os.O_APPEND", "os.O_WRONLY | os.O_TRUNC"]
            {
                assert_eq!(b.error(&format!("os.open('k', os.O_CREAT | {flags})")), "EACCES", "{flags}");
            }
            a.run("os.fchmod(fd, 0o644)");
            assert_eq!(b.text("os.pread(os.open('k', os.O_CREAT | os.O_RDONLY), 9, 0)"), "secret");
            assert_eq!(b.error("os.open('k', os.O_CREAT | os.O_RDWR)"), "EACCES");
            a.run("os.close(fd); os.unlink('k')");
        }
    });
}

#[test]
fn a_late_close_does_not_replace_what_its_writer_could_not() {
    each(|m| {
        let (mut a, mut b) = (user(m, 1502), user(m, 1503));
        a.run("fd = os.open('k', os.O_CREAT | os.O_WRONLY); os.write(fd, b'a')");
        b.run("write('t', b'b')");
        let took = b.outcome("os.rename('t', 'k')") == "ok";
        assert_eq!(a.outcome("os.close(fd)"), if took { "EACCES" } else { "ok" });
        assert_eq!(m.peer().text("read(M + '/d/k')"), if took { "b" } else { "a" });
    });
}

/// Whoever removes the key and its directory meanwhile: a close has somewhere to put the value, or the value has no name any more.
#[test]
fn no_close_fails_for_want_of_its_directory() {
    each(|m| {
        let mut writers = [m.peer(), m.peer()];
        for writer in &mut writers {
            writer.begin(
                "for n in range(400):
    try:
        os.makedirs(M + '/d', exist_ok=True)
        fd = os.open(M + '/d/k', os.O_CREAT | os.O_WRONLY | os.O_TRUNC)
    except OSError: continue
    os.write(fd, b'x'); os.close(fd)
    try: os.unlink(M + '/d/k')
    except OSError: pass",
            );
        }
        let mut remover = m.peer();
        remover.begin(
            "while not os.path.exists(W + '/stop'):
    try: os.rmdir(M + '/d')
    except OSError: pass",
        );
        let answers: Vec<_> = writers.iter_mut().map(Peer::finish).collect();
        std::fs::write(m.scratch.join("stop"), b"").unwrap();
        assert!(remover.finish().get("ok").is_some());
        assert!(answers.iter().all(|answer| answer.get("ok").is_some()), "{answers:?}");
    });
}

/// An empty value is published after its close(2) has returned, and here slowly.
#[cfg(feature = "failpoints")]
#[test]
fn the_last_close_wins_over_an_earlier_one_that_is_still_publishing() {
    each_with(crate::harness::Builder::barriers, |m| {
        let (mut a, mut b) = (m.peer(), m.peer());
        a.run("fd = os.open(M + '/k', os.O_CREAT | os.O_WRONLY | os.O_TRUNC)");
        b.run("fd = os.open(M + '/k', os.O_CREAT | os.O_WRONLY | os.O_TRUNC); os.write(fd, b'last')");
        let publishing = Barrier::at(m, "publish.metadata");
        a.run("os.close(fd)");
        let held = publishing.hold_first();
        b.begin("os.close(fd)");
        wait_until_stuck(m, &b);
        drop(held);
        assert!(b.finish().get("ok").is_some());
        // This waits for both closes.
        assert_eq!(a.text("(os.listdir(M), read(M + '/k'))[1]"), "last");
    });
}
