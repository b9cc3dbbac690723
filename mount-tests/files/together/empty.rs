//! A writer that has written nothing takes nothing from the others.

use crate::harness::each;
use crate::machine::can_see_kills;

const PUT: &str = "fd = os.open(M + '/k', os.O_CREAT | os.O_WRONLY | os.O_TRUNC)";

#[test]
fn an_empty_close_erases_only_what_was_there_at_its_open() {
    each(|m| {
        for before in ["rm -f k", ": > k", "echo old > k", "seq 1000 > k"] {
            for script in [
                "exec 9> k; sh -c 'echo new > k'; exec 9>&-",
                "exec 9> k; sh -c 'echo new > k'; exec 8> k 8>&- 9>&-",
                "exec 9> k; sh -c 'echo new > k' 9>&-; : > k; exec 9>&-",
                "sh -c 'echo new > k'; exec 9> k; exec 9>&-",
                ": > k; exec 9> k; sh -c 'echo new >> k'; exec 9>&-",
            ] {
                m.shell(&format!("for d in $M $W; do (cd $d; {before}; {script}); done; cmp $M/k $W/k")).ok();
            }
        }
    });
}

#[test]
fn a_writer_that_is_killed_before_its_first_write_leaves_the_key_to_the_other() {
    if !can_see_kills() {
        return;
    }
    each(|m| {
        let mut reader = m.peer();
        for (kills_first, finishes) in [(true, true), (true, false), (false, true)] {
            let (mut a, mut b) = (m.peer(), m.peer());
            a.run(PUT);
            b.run(&format!("{PUT}; os.write(fd, b'whole')"));
            if kills_first {
                a.kill();
                assert_eq!(reader.error("read(M + '/k')"), "ENOENT");
                if finishes { _ = b.run("os.close(fd)") } else { b.kill() }
            } else {
                b.run("os.close(fd)");
                a.kill();
            }
            let left = reader.run("(os.listdir(M), read(M + '/k') if os.path.exists(M + '/k') else None)[1]");
            assert_eq!(left.as_str(), finishes.then_some("whole"), "{kills_first}, {finishes}");
            reader.run(if finishes { "os.unlink(M + '/k')" } else { "pass" });
        }
    });
}

/// flock(1) opens its file with O_RDONLY|O_CREAT.
#[test]
fn a_lock_outlasts_its_killed_creator_for_a_holder_that_only_reads() {
    let (open, take) = (
        "fd = os.open(M + '/k', os.O_CREAT | os.O_RDONLY)",
        "fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)",
    );
    each(|m| {
        let (mut a, mut b, mut c) = (m.peer(), m.peer(), m.peer());
        a.run(&format!("{PUT}; {take}"));
        b.run(open);
        a.kill();
        b.run(take);
        c.run(open);
        assert_eq!(c.error(take), "EAGAIN");
    });
}

#[test]
fn a_second_creator_finds_its_file_by_name_and_keeps_its_lock_through_a_sync() {
    let take = "fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)";
    each(|m| {
        let (mut a, mut b, mut c) = (m.peer(), m.peer(), m.peer());
        a.run(PUT);
        b.run(&format!("{PUT}; {take}; os.fsync(fd)"));
        c.run(PUT);
        assert_eq!(c.error(take), "EAGAIN");
        a.run("os.write(fd, b'first')");
        b.run("os.write(fd, b'b'); os.chmod(M + '/k', 0o640); assert os.stat(M + '/k').st_size == 1");
        assert_eq!(b.error("read(M + '/k')"), "ENOENT");
        b.run("more = os.open(M + '/k', os.O_WRONLY | os.O_APPEND); os.write(more, b'2'); os.rename(M + '/k', M + '/j')");
        assert_eq!(m.peer().text("read(M + '/j')"), "b2");
    });
}

#[test]
fn a_second_creator_that_gives_up_publishes_nothing() {
    each(|m| {
        let (mut a, mut b) = (m.peer(), m.peer());
        a.run(PUT);
        b.run(&format!("{PUT}; os.write(fd, b'half'); os.unlink(M + '/k'); os.close(fd)"));
        assert_eq!(m.peer().error("read(M + '/k')"), "ENOENT");
    });
}
