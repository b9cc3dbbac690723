//! A lock excludes across reloads and crashes of the daemon.

use std::time::Duration;

use super::shared_locks::{OPENS, hold, is_refused, mixes, open};
use crate::age::tables::sizes;
use crate::daemon::supervise::{hand_on, kill};
use crate::harness::{BINARY, Builder, Mount, each_with, wait_until};
use crate::machine::can_hand_over;

fn with_quick_hand_overs(body: impl Fn(&mut Mount)) {
    if can_hand_over() {
        each_with(
            |builder: Builder| builder.arg("--supervise").env("FAILPOINTS", "release.at_once=return"),
            body,
        );
    }
}

fn locks_hold_under_later_daemons(m: &Mount) {
    let (mut holder, mut other) = (m.peer(), m.peer());
    holder.run("held = []");
    let mut mixes = mixes();
    // The holder's staged value is lost with its daemon, so only O_TRUNC opens find it beside a long old value.
    mixes.retain(|(_, old, first, second)| first == second || *old <= Some(0));
    for (name, old, first, _) in &mixes {
        hold(&mut holder, name, *old, first);
        holder.run("held.append(fd)");
    }
    hold(&mut holder, "made", None, "os.O_RDWR");
    holder.run("os.lockf(fd, os.F_LOCK, 0); os.rename(M + '/made', M + '/renamed'); held.append(fd)");
    holder.run("write(M + '/idle', b''); idle = os.open(M + '/idle', os.O_RDONLY); held.append(idle)");
    for next_daemon in [kill, hand_on, kill] {
        next_daemon(m);
        let unlocked = mixes.iter().filter(|(name, _, _, second)| !is_refused(&mut other, name, second));
        assert_eq!(unlocked.collect::<Vec<_>>(), [&mixes[0]; 0]);
        open(&mut other, "renamed", "os.O_RDWR");
        assert_eq!(other.error("fcntl.lockf(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)"), "EAGAIN");
        other.run("os.close(fd)");
    }
    holder.run("fcntl.flock(idle, fcntl.LOCK_EX)");
    assert!(is_refused(&mut other, "idle", "os.O_RDONLY"), "a descriptor that locks only later");
    holder.kill();
    let keeps_nothing = || sizes(m)["fs.opener.inherited"] == 0;
    assert!(wait_until(Duration::from_secs(30), keeps_nothing), "{:?}", sizes(m));
    for (name, ..) in &mixes {
        hold(&mut other, name, None, OPENS[1]);
        other.run(&format!("os.write(fd, b'new'); os.close(fd); f = open(M + '/{name}')"));
        other.run("assert mmap.mmap(f.fileno(), 0, prot=mmap.PROT_READ)[:] == b'new'; f.close()");
    }
}

#[test]
fn locks_hold_across_crashes_and_reloads() {
    with_quick_hand_overs(|m| locks_hold_under_later_daemons(m));
}

#[test]
fn locks_of_a_plain_tenant_hold_across_crashes_and_reloads() {
    with_quick_hand_overs(|m| {
        m.shell("setfattr -n user.fencefs.writes -v plain $M").ok();
        locks_hold_under_later_daemons(m);
    });
}

#[test]
fn a_locked_file_is_not_evicted_after_a_crash() {
    with_quick_hand_overs(|m| {
        let (mut holder, mut other) = (m.peer(), m.peer());
        m.shell(&format!("{BINARY} quota $R --tenant default 1MiB")).ok();
        hold(&mut holder, "job.pid", Some(6), "os.O_RDWR");
        kill(m);
        other.run("for n in range(60): write(f'{M}/{n}', b'v' * 100000); read(f'{M}/{n}'); read(f'{M}/{n}')");
        assert!(is_refused(&mut other, "job.pid", "os.O_RDWR"));
    });
}

#[test]
fn a_lock_file_that_has_lost_its_name_excludes_nobody_after_a_crash() {
    with_quick_hand_overs(|m| {
        for end in [
            "rm $M/lock",
            "touch $M/new; mv $M/new $M/lock",
            &format!("{BINARY} remove-all $R --tenant default"),
        ] {
            let (mut holder, mut other) = (m.peer(), m.peer());
            hold(&mut holder, "lock", Some(6), "os.O_RDONLY");
            m.shell(&format!("{end}; echo new > $M/lock")).ok();
            kill(m);
            hold(&mut other, "lock", None, "os.O_RDONLY");
            assert_eq!(other.text("mmap.mmap(fd, 0, prot=mmap.PROT_READ)[:]"), "new\n", "{end}");
            other.run("os.unlink(M + '/lock')");
        }
    });
}
