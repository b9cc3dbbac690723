//! What others see of a value that is still being written: nothing.

use std::fs;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use crate::harness::{each, is_alive, wait_until};
use crate::machine::can_see_kills;

#[test]
fn invisible_before_the_close() {
    each(|m| {
        let (mut a, mut b) = (m.peer(), m.peer());
        a.run("fd = os.open(M + '/k', os.O_CREAT | os.O_WRONLY); os.write(fd, b'part')");
        assert_eq!(b.error("read(M + '/k')"), "ENOENT");
        assert_eq!(b.run("os.listdir(M)"), serde_json::json!([]));
        a.run("os.write(fd, b'+rest'); os.close(fd)");
        assert_eq!(b.text("read(M + '/k')"), "part+rest");
        assert_eq!(b.run("os.listdir(M)"), serde_json::json!(["k"]));
    });
}

#[test]
fn replaced_only_at_the_close() {
    each(|m| {
        let (mut a, mut b) = (m.peer(), m.peer());
        a.run("write(M + '/k', b'old value')");
        b.run("held = open(M + '/k', 'rb')");
        a.run("fd = os.open(M + '/k', os.O_WRONLY | os.O_TRUNC); os.write(fd, b'new')");
        assert_eq!(b.text("read(M + '/k')"), "old value");
        assert_eq!(b.int("os.stat(M + '/k').st_size"), 9);
        a.run("os.close(fd)");
        assert_eq!(b.text("read(M + '/k')"), "new");
        assert_eq!(b.text("held.read()"), "old value");
        assert_eq!(b.int("os.stat(M + '/k').st_size"), 3);
    });
}

#[test]
fn a_fresh_key_is_seen_where_its_absence_was_cached() {
    each(|m| {
        let (mut a, mut b) = (m.peer(), m.peer());
        for round in 0..20 {
            assert_eq!(b.error("os.stat(M + '/neg')"), "ENOENT", "round {round}");
            a.run("write(M + '/neg', b'x')");
            assert_eq!(b.text("read(M + '/neg')"), "x");
            a.run("os.unlink(M + '/neg')");
        }
    });
}

#[test]
fn a_killed_writer_publishes_nothing() {
    if !can_see_kills() {
        return;
    }
    each(|m| {
        m.shell("echo old > $M/old").ok();
        let mut a = m.peer();
        a.run("f = os.open(M + '/new', os.O_CREAT | os.O_WRONLY); os.write(f, b'n' * 100000)");
        a.run("g = os.open(M + '/old', os.O_WRONLY | os.O_TRUNC); os.write(g, b'o' * 100000)");
        a.kill();
        m.shell("[ ! -e $M/new ]; [ $(cat $M/old) = old ]; [ \"$(ls $M)\" = old ]").ok();
        // The same names are free for the next writer.
        m.shell(
            "echo again > $M/new; echo next > $M/old; [ $(cat $M/new) = again ]; [ $(cat $M/old) = next ]",
        )
        .ok();
        m.remount();
        m.shell("[ $(cat $M/new) = again ]; [ $(cat $M/old) = next ]").ok();
        assert_eq!(m.status_number("staged_bytes"), 0);
    });
}

/// A database keeps its journal open until a transaction is done. A writer that dies within one, or the daemon, leaves the
/// journal to whoever opens the database next.
#[test]
fn a_journal_outlasts_its_writer() {
    each(|m| {
        for journal in ["delete", "wal"] {
            for ends in ["the writer", "the daemon"] {
                let mut a = m.peer();
                a.run(&format!(
                    "import sqlite3; c = sqlite3.connect(M + '/{journal}.db', isolation_level=None); c.execute('pragma journal_mode={journal}').fetchall()
c.execute('pragma cache_size=10'); c.execute('create table t(x)')
c.execute('begin'); c.executemany('insert into t values(?)', [('v' * 2000,)] * 300); c.execute('commit')
c.execute('begin'); c.execute(\"update t set x = 'half' || x\")"
                ));
                if ends == "the daemon" {
                    m.crash();
                }
                a.kill();
                let found = m.peer().text(&format!(
                    "(lambda q: ' '.join(str(q(s).fetchone()[0]) for s in ['pragma integrity_check', 'select count(*) from t', \"select count(*) from t where x like 'half%'\"]))(__import__('sqlite3').connect(M + '/{journal}.db').execute)"
                ));
                assert_eq!(found, "ok 300 0", "{journal}, {ends} was killed");
                m.shell(&format!("rm $M/{journal}.db*")).ok();
            }
        }
    });
}

/// What a program has synced is there after its death, however it made the file.
#[test]
fn a_sync_publishes_a_new_key_and_no_replacement() {
    if !can_see_kills() {
        return;
    }
    each(|m| {
        let mut b = m.peer();
        for (how, sync) in [
            ("os.O_WRONLY", "fsync"),
            ("os.O_WRONLY | os.O_TRUNC", "fdatasync"),
            ("os.O_RDWR | os.O_TRUNC", "fsync"),
            ("os.O_RDWR | os.O_EXCL", "fdatasync"),
        ] {
            let mut a = m.peer();
            a.run(&format!("fd = os.open(M + '/k', os.O_CREAT | {how}); os.write(fd, b'synced')"));
            assert_eq!(b.error("os.stat(M + '/k')"), "ENOENT", "{how}");
            a.run(&format!("os.{sync}(fd)"));
            assert_eq!(b.text("read(M + '/k')"), "synced", "{how}, {sync}");
            a.run("os.write(fd, b' more')");
            a.run("new = os.open(M + '/k', os.O_WRONLY | os.O_TRUNC); os.write(new, b'half')");
            a.run(&format!("os.{sync}(new)"));
            assert_eq!(b.text("read(M + '/k')"), "synced more", "{how}, {sync}, a replacement");
            a.kill();
            assert_eq!(b.text("read(M + '/k')"), "synced more", "{how}, {sync}, killed");
            b.run("os.unlink(M + '/k')");
        }
    });
}

#[test]
fn a_writer_killed_with_a_child_publishes_nothing() {
    if !can_see_kills() {
        return;
    }
    each(|m| {
        let mut a = m.peer();
        a.run("fd = os.open(M + '/k', os.O_CREAT | os.O_WRONLY); os.write(fd, b'x')");
        a.run("child = subprocess.Popen(['sleep', '600'], pass_fds=[fd])");
        let child = a.int("child.pid");
        a.kill();
        assert_eq!(m.peer().error("read(M + '/k')"), "ENOENT");
        // The last holder dies by a signal too.
        let child = Pid::from_raw(child as i32).unwrap();
        kill_process(child, Signal::KILL).unwrap();
        assert!(wait_until(Duration::from_secs(10), || !is_alive(child)));
        assert_eq!(m.peer().error("read(M + '/k')"), "ENOENT");
    });
}

#[test]
fn a_writer_that_exits_without_closing_publishes() {
    each(|m| {
        m.python("import os; os.write(os.open(os.environ['M'] + '/k', os.O_CREAT | os.O_WRONLY), b'value'); os._exit(0)")
            .ok();
        m.shell("[ $(cat $M/k) = value ]").ok();
    });
}

#[test]
fn a_producer_that_fails_leaves_the_old_value() {
    if !can_see_kills() {
        return;
    }
    each(|m| {
        let mut driver = m.peer();
        for end in ["os._exit(3)", "1 / 0", "os.kill(os.getpid(), 2)", "os.kill(os.getpid(), 15)"] {
            let producer =
                format!("import os, signal; signal.signal(2, signal.SIG_DFL); os.write(1, b'half'); {end}");
            for script in ["python3 -c \"$0\" > $1; true", "exec python3 -c \"$0\" > $1"] {
                driver.run("write(M + '/k', b'old')");
                for key in ["k", "new"] {
                    driver.run(&format!(
                        "subprocess.call(['bash', '-c', {script:?}, {producer:?}, M + '/{key}'], stderr=subprocess.DEVNULL)"
                    ));
                }
                assert_eq!(driver.text("read(M + '/k')"), "old", "{script}, {end}");
                assert_eq!(driver.error("read(M + '/new')"), "ENOENT", "{script}, {end}");
            }
        }
    });
}

#[test]
fn a_script_keeps_its_value_although_a_command_in_it_fails() {
    each(|m| {
        for shell in ["bash", "dash"] {
            let script = "{ echo a; /bin/false; sleep 600 & kill $!; wait; (exit 3); /bin/echo b; } > $M/k";
            m.shell(&format!("echo old > $M/k; {shell} -c '{script}'")).ok();
            assert_eq!(m.peer().text("read(M + '/k')"), "a\nb\n", "{shell}");
        }
    });
}

#[test]
fn another_thread_of_the_writer_reads_no_half_value() {
    each(|m| {
        let mut a = m.peer();
        a.run("from concurrent.futures import ThreadPoolExecutor; other = ThreadPoolExecutor(1)");
        a.run("fd = os.open(M + '/k', os.O_WRONLY | os.O_CREAT | os.O_TRUNC); os.write(fd, b'half')");
        assert_eq!(a.error("other.submit(read, M + '/k').result()"), "ENOENT");
        a.run("os.write(fd, b'+rest'); os.close(fd)");
        assert_eq!(a.text("other.submit(read, M + '/k').result()"), "half+rest");
    });
}

#[test]
fn an_emptied_log_keeps_its_later_lines() {
    each(|m| {
        let mut logger = m.peer();
        logger.run("write(M + '/log', b'x' * 9000); fd = os.open(M + '/log', os.O_WRONLY | os.O_APPEND)");
        m.shell(": > $M/log").ok();
        logger.run("os.write(fd, b'later'); os.close(fd)");
        assert_eq!(m.peer().text("read(M + '/log')"), "later");
    });
}

#[test]
fn exclusive_creation_has_one_winner() {
    each(|m| {
        let mut peers: Vec<_> = (0..6).map(|_| m.peer()).collect();
        for round in 0..20 {
            let open = format!("fd = os.open(M + '/lock{round}', os.O_CREAT | os.O_EXCL | os.O_WRONLY)");
            peers.iter_mut().for_each(|p| p.begin(&open));
            let answers: Vec<_> = peers.iter_mut().map(|p| p.finish()).collect();
            let winners: Vec<_> = (0..peers.len()).filter(|i| answers[*i].get("ok").is_some()).collect();
            assert_eq!(winners.len(), 1, "round {round}: {answers:?}");
            assert!(answers.iter().all(|a| a.get("ok").is_some() || a["errno"] == "EEXIST"), "{answers:?}");
            // Still exclusive while the winner is unpublished, and after it was published.
            let loser = (winners[0] + 1) % peers.len();
            assert_eq!(peers[loser].error(&open), "EEXIST");
            peers[winners[0]].run("os.write(fd, b'mine'); os.close(fd)");
            assert_eq!(peers[loser].error(&open), "EEXIST");
            assert_eq!(peers[loser].text(&format!("read(M + '/lock{round}')")), "mine");
        }
    });
}

#[test]
fn an_exclusive_name_is_free_after_its_winner_was_killed() {
    if !can_see_kills() {
        return;
    }
    each(|m| {
        let mut a = m.peer();
        a.run("fd = os.open(M + '/lock', os.O_CREAT | os.O_EXCL | os.O_WRONLY); os.write(fd, b'x')");
        a.kill();
        m.peer().run("os.close(os.open(M + '/lock', os.O_CREAT | os.O_EXCL | os.O_WRONLY))");
        m.shell("[ -f $M/lock ]; [ ! -s $M/lock ]").ok();
    });
}

#[test]
fn unlinked_while_unpublished() {
    each(|m| {
        let (mut a, mut b) = (m.peer(), m.peer());
        let free = m.status_number("used_bytes");
        a.run("fd, p = tempfile.mkstemp(dir=M); os.write(fd, b'z' * 100000); os.unlink(p)");
        a.run("os.write(fd, b'y'); assert os.pread(fd, 3, 0) == b'zzz'");
        assert_eq!(b.run("os.listdir(M)"), serde_json::json!([]));
        a.run("os.close(fd)");
        assert_eq!(b.run("os.listdir(M)"), serde_json::json!([]));
        assert_eq!(a.error("os.stat(p)"), "ENOENT");
        a.run("f = tempfile.TemporaryFile(dir=M); f.write(b'x' * 5000); f.flush(); f.seek(0); assert len(f.read()) == 5000");
        a.run("f.close()");
        m.umount();
        assert_eq!(fs::read_dir(m.store.join("data/.staging")).unwrap().count(), 0);
        m.mount();
        assert_eq!(m.status_number("used_bytes"), free);
    });
}

#[test]
fn a_cleaner_destroys_no_value_that_it_cannot_see() {
    each(|m| {
        let (mut a, mut b) = (m.peer(), m.peer());
        a.run("write(M + '/k', b'old'); os.mkdir(M + '/d')");
        a.run("fd = os.open(M + '/k', os.O_WRONLY | os.O_TRUNC); os.write(fd, b'new')");
        a.run("below = os.open(M + '/d/k', os.O_WRONLY | os.O_CREAT); os.write(below, b'below')");
        m.shell("rm -rf $M/k $M/d").failed_with("Directory not empty");
        assert_eq!(b.error("read(M + '/k')"), "ENOENT");
        a.run("os.close(fd); os.close(below)");
        assert_eq!(b.text("read(M + '/k') + read(M + '/d/k')"), "newbelow");
    });
}

#[test]
fn a_writer_that_unlinks_its_key_gives_up_the_new_value() {
    each(|m| {
        let mut a = m.peer();
        a.run("write(M + '/k', b'old')");
        a.run("fd = os.open(M + '/k', os.O_WRONLY | os.O_TRUNC); os.write(fd, b'new')");
        a.run("os.unlink(M + '/k'); os.close(fd)");
        assert_eq!(m.peer().error("read(M + '/k')"), "ENOENT");
    });
}

#[test]
fn renamed_while_unpublished() {
    each(|m| {
        let (mut a, mut b) = (m.peer(), m.peer());
        a.run("write(M + '/final', b'old')");
        a.run("fd = os.open(M + '/.tmpX', os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600); os.ftruncate(fd, 1000000)");
        a.run("os.pwrite(fd, b'h' * 88, 0); os.pwrite(fd, b'b' * 999912, 88); os.rename(M + '/.tmpX', M + '/final')");
        assert_eq!(b.run("read(M + '/final') == b'h' * 88 + b'b' * 999912"), true);
        a.run("os.close(fd)");
        assert_eq!(b.run("read(M + '/final') == b'h' * 88 + b'b' * 999912"), true);
        assert_eq!(b.run("os.listdir(M)"), serde_json::json!(["final"]));
        m.remount();
        assert_eq!(fs::read(m.key("final")).unwrap().len(), 1_000_000);
    });
}

#[test]
fn the_writer_sees_its_own_file() {
    each(|m| {
        let mut a = m.peer();
        a.run("fd = os.open(M + '/own', os.O_CREAT | os.O_RDWR)");
        a.run("empty = os.open(M + '/own', os.O_RDONLY); assert os.read(empty, 9) == b''; os.close(empty)");
        a.run("os.write(fd, b'12345')");
        assert_eq!(a.int("os.fstat(fd).st_size"), 5);
        assert_eq!(a.text("os.pread(fd, 10, 0)"), "12345");
        a.run("os.ftruncate(fd, 3); os.fchmod(fd, 0o604); os.utime(fd, (1000000000, 1000000000)); os.fsync(fd); os.close(fd)");
        let stat = "s = os.stat(M + '/own'); assert (s.st_size, s.st_mode & 0o777, int(s.st_mtime)) == (3, 0o604, 1000000000), s";
        a.run(stat);
        m.remount();
        m.peer().run(stat);
    });
}
