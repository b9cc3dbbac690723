//! flock and fcntl locks exclude between processes, also on a lock file that nobody has published yet.

use crate::harness::each;

const OPEN: &str = "fd = os.open(M + '/lock', os.O_CREAT | os.O_RDWR, 0o644)";

fn exclude(take: &str, release: &str) {
    each(|m| {
        for fresh in [true, false] {
            let (mut a, mut b) = (m.peer(), m.peer());
            a.run(OPEN);
            a.run(take);
            // The winner has neither written nor closed: its file is unpublished the first time round.
            b.run(OPEN);
            let refused = b.error(take);
            assert!(refused == "EAGAIN" || refused == "EACCES", "fresh={fresh}: {refused}");
            a.run(release);
            b.run(take);
            assert!(["EAGAIN", "EACCES"].contains(&a.error(take).as_str()));
            b.run("os.close(fd)");
            a.run(take);
            a.run("os.write(fd, b'pid'); os.close(fd)");
        }
        m.shell("[ $(cat $M/lock) = pid ]").ok();
    });
}

#[test]
fn flock_excludes() {
    exclude("fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)", "fcntl.flock(fd, fcntl.LOCK_UN)");
}

#[test]
fn fcntl_excludes() {
    exclude("fcntl.lockf(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)", "fcntl.lockf(fd, fcntl.LOCK_UN)");
}

#[test]
fn a_waiting_lock_is_handed_over() {
    each(|m| {
        let (mut a, mut b) = (m.peer(), m.peer());
        for lock in ["fcntl.flock(fd, fcntl.LOCK_EX)", "fcntl.lockf(fd, fcntl.LOCK_EX)"] {
            a.run(OPEN);
            b.run(OPEN);
            a.run(lock);
            b.begin(lock);
            a.run("os.close(fd)");
            let answer = b.finish();
            assert!(answer.get("ok").is_some(), "{answer}");
            b.run("os.close(fd)");
        }
    });
}

#[test]
fn a_killed_holder_lets_go() {
    each(|m| {
        let (mut a, mut b) = (m.peer(), m.peer());
        let take = "fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)";
        m.shell("touch $M/lock").ok();
        a.run(OPEN);
        a.run(take);
        b.run(OPEN);
        assert_eq!(b.error(take), "EAGAIN");
        a.kill();
        b.run(take);
    });
}

/// `exec 9>lock; flock -n 9`, also where the file is new, and when who made it is killed.
#[test]
fn a_lock_file_of_shells_is_one_file() {
    let open = "fd = os.open(M + '/lock', os.O_CREAT | os.O_TRUNC | os.O_WRONLY, 0o644)";
    let take = "fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)";
    each(|m| {
        for _ in 0..2 {
            let mut peers: Vec<_> = (0..4).map(|_| m.peer()).collect();
            let [a, b, c, d] = &mut peers[..] else { panic!("four") };
            a.run(open);
            a.run(take);
            b.run(open);
            assert_eq!(b.error(take), "EAGAIN");
            b.run("os.close(fd)");
            c.run(open);
            assert_eq!(c.error(take), "EAGAIN");
            a.kill();
            c.run(take);
            d.run(open);
            assert_eq!(d.error(take), "EAGAIN");
            c.run("os.close(fd)");
            d.run(take);
        }
        m.shell("test -e $M/lock -a ! -s $M/lock").ok();
    });
}

#[test]
fn a_job_that_has_written_its_pid_keeps_the_lock() {
    each(|m| {
        m.shell(
            r#"guard='exec 9> $M/job.pid; flock -n 9 || exit 7; echo $$ >&9'; export guard
               for run in first second; do
                   bash -c "$guard"'; for try in 1 2; do bash -c "$guard" 9>&-; [ $? = 7 ] || exit 1; done'
               done"#,
        )
        .ok();
    });
}

/// Who opens a new key to write it while another does so has a value of his own, whole.
#[test]
fn two_who_make_a_key_at_once_write_two_values() {
    let open = "f = open(M + '/k', 'wb', 0)";
    each(|m| {
        for (first, last) in [(0, 1), (1, 0)] {
            let mut peers = [m.peer(), m.peer()];
            for (n, peer) in peers.iter_mut().enumerate() {
                peer.run(open);
                peer.run(&format!("f.write(b'{n}' * 1000)"));
            }
            for (n, peer) in peers.iter_mut().enumerate() {
                peer.run(&format!("f.write(b'{n}' * 1000)"));
            }
            for n in [first, last] {
                peers[n].run("f.close()");
                assert_eq!(peers[n].text("read(M + '/k')"), n.to_string().repeat(2000));
            }
            m.shell("rm $M/k").ok();
        }
    });
}

#[test]
fn counter_under_flock_loses_nothing() {
    each(|m| {
        let mut peers: Vec<_> = (0..4).map(|_| m.peer()).collect();
        for peer in &mut peers {
            peer.begin(
                "for n in range(100):
    lock = os.open(M + '/count.lock', os.O_CREAT | os.O_RDWR, 0o644)
    fcntl.flock(lock, fcntl.LOCK_EX)
    try: old = int(read(M + '/count'))
    except FileNotFoundError: old = 0
    write(M + '/count', b'%d' % (old + 1))
    os.close(lock)",
            );
        }
        for peer in &mut peers {
            let answer = peer.finish();
            assert!(answer.get("ok").is_some(), "{answer}");
        }
        m.shell("[ $(cat $M/count) = 400 ]").ok();
    });
}

/// As careful programs do: lock, check that the name still leads there, work, unlink. Some open it as `9>lock` does, some as flock(1).
#[test]
fn a_lock_file_that_its_holders_unlink_has_one_holder() {
    each(|m| {
        let mut peers: Vec<_> = (0..4).map(|_| m.peer()).collect();
        for (peer, flags) in peers.iter_mut().zip(["os.O_WRONLY | os.O_TRUNC", "os.O_RDONLY"].iter().cycle())
        {
            peer.begin(&format!(
                "for _ in range(400):
    fd = os.open(M + '/lock', os.O_CREAT | {flags}); fcntl.flock(fd, fcntl.LOCK_EX)
    try: is_held = os.fstat(fd).st_ino == os.stat(M + '/lock').st_ino
    except FileNotFoundError: is_held = False
    if is_held: os.mkdir(W + '/held'); time.sleep(0.0003); os.rmdir(W + '/held'); os.unlink(M + '/lock')
    os.close(fd)"
            ));
        }
        for answer in peers.iter_mut().map(|peer| peer.finish()).collect::<Vec<_>>() {
            assert!(answer.get("ok").is_some(), "{answer}");
        }
    });
}
