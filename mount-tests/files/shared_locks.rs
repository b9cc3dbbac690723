//! All opens of a name share its locks, whatever their flags.

use crate::harness::each;
use crate::peer::Peer;

/// The ways in which shells, flock(1) and the libraries for lock files open one.
pub(super) const OPENS: [&str; 5] = [
    "os.O_WRONLY | os.O_TRUNC",
    "os.O_RDWR | os.O_TRUNC",
    "os.O_WRONLY | os.O_APPEND",
    "os.O_RDWR",
    "os.O_RDONLY",
];
const TAKE: &str = "fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)";

pub(super) fn open(peer: &mut Peer, name: &str, flags: &str) {
    peer.run(&format!("fd = os.open(M + '/{name}', os.O_CREAT | {flags}, 0o644)"));
}

/// Starts a holder of the file `name`, which has `old` bytes or is new.
pub(super) fn hold(peer: &mut Peer, name: &str, old: Option<usize>, flags: &str) {
    old.inspect(|bytes| drop(peer.run(&format!("write(M + '/{name}', b'o' * {bytes})"))));
    open(peer, name, flags);
    peer.run(TAKE);
}

/// Tries the lock and closes the file, twice, since a contender's close must not take the name from the holder.
#[track_caller]
pub(super) fn is_refused(peer: &mut Peer, name: &str, flags: &str) -> bool {
    (0..2).all(|_| {
        open(peer, name, flags);
        let outcome = peer.outcome(TAKE);
        peer.run("os.close(fd)");
        outcome == "EAGAIN"
    })
}

/// Each file's name, its old length, the flags of its holder and those of a contender.
pub(super) fn mixes() -> Vec<(String, Option<usize>, &'static str, &'static str)> {
    let mut mixes = Vec::new();
    for old in [None, Some(0), Some(6), Some(9000)] {
        for (first, second) in OPENS.iter().flat_map(|first| OPENS.map(|second| (*first, second))) {
            // An overwrite of a value has its own inode, and the other opens still need the old value's.
            let parts_from_value = old > Some(0) && first.contains("TRUNC") && !second.contains("TRUNC");
            if !parts_from_value {
                mixes.push((format!("lock{}", mixes.len()), old, first, second));
            }
        }
    }
    mixes
}

#[test]
fn every_mix_of_opens_shares_the_lock() {
    each(|m| {
        let (mut holder, mut other) = (m.peer(), m.peer());
        let mut unlocked = mixes();
        unlocked.retain(|(name, old, first, second)| {
            hold(&mut holder, name, *old, first);
            if first.contains("TRUNC") {
                holder.run(&format!("os.write(fd, b'p' * {})", old.unwrap_or(0).max(5)));
            }
            let is_refused = is_refused(&mut other, name, second);
            holder.run("os.close(fd)");
            !is_refused
        });
        assert_eq!(unlocked, []);
    });
}

#[test]
fn a_waiter_keeps_the_lock_that_it_gets_from_a_writer() {
    each(|m| {
        let [mut a, mut b, mut c] = [m.peer(), m.peer(), m.peer()];
        for flags in &OPENS[..2] {
            hold(&mut a, "job.pid", None, flags);
            for round in 0..4 {
                a.run(&format!("os.write(fd, b'{round}')"));
                open(&mut b, "job.pid", flags);
                a.run("os.close(fd)");
                b.run(TAKE);
                assert!(is_refused(&mut c, "job.pid", flags), "{flags}, round {round}");
                assert_eq!(c.text("read(M + '/job.pid')"), round.to_string());
                std::mem::swap(&mut a, &mut b);
            }
            a.run("os.close(fd); os.unlink(M + '/job.pid')");
        }
    });
}

#[test]
fn a_holder_that_writes_its_pid_by_name_keeps_the_lock() {
    each(|m| {
        let (mut holder, mut other) = (m.peer(), m.peer());
        for (old, flags) in [None, Some(0)].into_iter().flat_map(|old| OPENS.map(|flags| (old, flags))) {
            hold(&mut holder, "job.pid", old, flags);
            holder.run("write(M + '/job.pid', b'pid')");
            assert!(is_refused(&mut other, "job.pid", OPENS[2]), "{old:?}, {flags}");
            holder.run("os.close(fd)");
            assert_eq!(other.text("read(M + '/job.pid')"), "pid", "{old:?}, {flags}");
            other.run("os.unlink(M + '/job.pid')");
        }
    });
}

#[test]
fn a_counter_that_is_its_own_lock_file_loses_nothing() {
    each(|m| {
        m.shell(
            r#"echo 0 > $M/n
               for job in 1 2 3; do
                   for _ in $(seq 20); do flock $M/n sh -c 'n=$(cat $M/n); echo $((n + 1)) > $M/n'; done &
               done
               wait; [ $(cat $M/n) = 60 ]"#,
        )
        .ok();
    });
}
