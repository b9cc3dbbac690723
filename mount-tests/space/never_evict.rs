//! A tenant that never evicts: its keys stay, and what does not fit is refused before the close.

use super::full_disk::{modes_of, on_disk};
use crate::harness::{BINARY, Mount, each_with};
use crate::peer::Peer;

const PRELUDE: &str = "
T = R + '/t'; MIB = 1 << 20
def room(): s = os.statvfs(T); return s.f_bavail * s.f_frsize
def create(name): return os.open(T + '/' + name, os.O_CREAT | os.O_RDWR | os.O_TRUNC)
def fill(fd, n):
    while n: n -= os.write(fd, b'x' * min(n, MIB))
";

/// Tenant `t` is atomic, and has 8 MiB of a store of 16 MiB.
fn with_tenant(body: impl Fn(&mut Mount, &mut Peer)) {
    each_with(
        |builder| builder.size("16MiB"),
        |m| {
            let said = m.shell(&format!("mkdir $R/t; {BINARY} quota $R --tenant t --evict never 8MiB")).ok();
            assert!(said.contains("never evicts"), "{said}");
            m.shell("setfattr -n user.fencefs.writes -v atomic $R/t").ok();
            let mut peer = m.peer();
            peer.run(PRELUDE);
            body(m, &mut peer);
        },
    );
}

#[test]
fn keys_stay_under_any_pressure_until_the_mode_ends() {
    with_tenant(|m, _| {
        m.shell("for i in 1 2 3 4 5 6 7; do head -c 1M /dev/zero > $R/t/$i; done").ok();
        m.crash();
        assert_eq!(m.status()["tenants"][1]["evict"], "never");
        m.shell("for i in $(seq 24); do head -c 1M /dev/zero > $M/$i; done").ok();
        let (_, said) = m.shell("head -c 2M /dev/zero > $R/t/more").failed();
        assert!(said.contains("quota exceeded"), "{said}");
        m.control("evict to=0").0.unwrap();
        m.shell("[ $(ls $R/t | wc -l) = 7 ]").ok();
        assert_eq!(m.control("check").1["faults"], serde_json::json!([]));
        assert_eq!(m.control("quota tenant=t evict=auto").1["evict"], "auto");
        m.shell("head -c 2M /dev/zero > $R/t/more; [ $(ls $R/t | wc -l) -lt 8 ]").ok();
        m.remount();
        assert_eq!(m.status()["tenants"][1]["evict"], "auto");
    });
}

#[test]
fn the_room_that_statfs_tells_can_be_written_and_no_more() {
    with_tenant(|m, a| {
        m.shell("for i in $(seq 15); do head -c 1M /dev/zero > $M/$i; done").ok();
        assert_eq!(a.int("os.statvfs(T).f_blocks * 4096"), 8 << 20);
        a.run("one = create('one'); fill(one, 5 * MIB); left = room(); two = create('two'); fill(two, left)");
        assert_eq!((a.int("left"), a.int("room()")), ((3 << 20) - 8192, 0));
        for call in ["os.posix_fallocate(one, 0, 6 * MIB)", "os.ftruncate(one, 6 * MIB)", "create('three')"] {
            assert_eq!(a.error(call), "EDQUOT", "{call}");
        }
        // Nothing can be evicted at the close any more.
        m.shell(&format!("for key in $M/*; do {BINARY} pin $key || true; done")).ok();
        a.run("os.close(one); os.close(two)");
        assert_eq!(a.int("os.path.getsize(T + '/one') + os.path.getsize(T + '/two') - left"), 5 << 20);
        assert_eq!(a.error("os.truncate(T + '/one', 6 * MIB)"), "EDQUOT");
        a.run("os.unlink(T + '/one'); os.unlink(T + '/two')");
        m.wait_for_rest();
        assert_eq!(a.int("room()"), (8 << 20) - 4096);
    });
}

#[test]
fn a_new_value_that_missed_a_write_is_not_published() {
    with_tenant(|_, a| {
        assert_eq!(a.error("fd = create('k'); fill(fd, 9 * MIB)"), "EDQUOT");
        for later in ["os.write(fd, b'x')", "os.fsync(fd)", "os.close(fd)"] {
            assert_eq!(a.error(later), "EDQUOT", "{later}");
        }
        assert_eq!(a.error("os.stat(T + '/k')"), "ENOENT");
        a.run("at_rest()");
        assert_eq!(a.int("room()"), (8 << 20) - 4096);
    });
}

#[test]
fn a_value_that_is_left_empty_after_a_refusal_replaces_nothing() {
    with_tenant(|_, a| {
        for refused in ["os.posix_fallocate(fd, 0, 9 * MIB)", "os.ftruncate(fd, 9 * MIB)"] {
            a.run("write(T + '/k', b'old'); fd = create('k')");
            assert_eq!([a.error(refused), a.error("os.close(fd)")], ["EDQUOT", "EDQUOT"], "{refused}");
            assert_eq!(a.text("read(T + '/k')"), "old");
            a.run("fd = create('k')");
            a.error(refused);
            a.run("os.write(fd, b'less'); os.close(fd)");
            assert_eq!(a.text("read(T + '/k')"), "less");
        }
    });
}

#[test]
fn a_file_kept_open_is_edited_in_a_full_tenant_and_survives_a_refusal() {
    with_tenant(|m, a| {
        a.run("n = room(); fd = create('pool'); os.posix_fallocate(fd, 0, n); os.pwrite(fd, b'a', 0); os.fsync(fd)");
        assert_eq!(a.error("os.pwrite(fd, b'x' * MIB, n)"), "EDQUOT");
        a.run("os.pwrite(fd, b'b', 1); os.fdatasync(fd); os.close(fd)");
        // A reader comes first, so the inode is passed through.
        a.run("r = os.open(T + '/pool', os.O_RDONLY); fd = os.open(T + '/pool', os.O_RDWR); os.pwrite(fd, b'c', 2)");
        assert_eq!(a.error("os.pwrite(fd, b'x' * MIB, n)"), "EDQUOT");
        assert_eq!(a.error("os.copy_file_range(r, fd, MIB, 0, n)"), "EDQUOT");
        assert_eq!(a.text("os.pread(r, 3, 0)"), "abc");
        a.run("os.ftruncate(fd, MIB); other = create('other'); fill(other, 6 * MIB); os.close(other); os.close(fd)");
        assert_eq!(m.status_number("evicted_keys"), 0);
    });
}

#[test]
fn a_replacement_may_use_the_room_of_the_old_value() {
    with_tenant(|m, a| {
        a.run("fd = create('k'); os.posix_fallocate(fd, 0, 6 * MIB); os.close(fd)");
        m.remount();
        a.run("fd = create('k'); fill(fd, 7 * MIB); os.close(fd)");
        assert_eq!(a.int("os.path.getsize(T + '/k')"), 7 << 20);
    });
}

#[test]
fn limits_that_could_not_be_kept_are_refused() {
    with_tenant(|m, _| {
        m.shell("head -c 3M /dev/zero > $R/t/k").ok();
        for (line, why) in [
            ("quota tenant=t bytes=none", "needs a quota"),
            ("quota tenant=default evict=never", "needs a quota"),
            ("quota tenant=t bytes=2M", "delete some"),
            ("quota tenant=default evict=never bytes=9M", "reserves"),
            ("quota tenant=default reserve=9M", "reserves"),
            ("quota bytes=7M", "reserves"),
            ("quota evict=never", "tenant=NAME"),
            ("quota tenant=t evict=lru", "auto"),
        ] {
            let (done, reply) = m.control(line);
            assert_eq!(done, Err(libc::EINVAL), "{line}");
            assert!(reply["message"].as_str().unwrap().contains(why), "{line}: {reply}");
        }
    });
}

#[test]
fn a_full_disk_is_told_at_the_write_and_costs_no_key() {
    modes_of("1GiB", |m, mount| {
        let script = "$F quota $D --evict never 512M; python3 - $D <<'PY'
import errno, os, sys
kept = []
try:
    while True:
        fd = os.open(f'{sys.argv[1]}/{len(kept)}', os.O_WRONLY | os.O_CREAT)
        for _ in range(64): os.write(fd, b'x' * 65536)
        kept.append(fd)
except OSError as e: assert e.errno == errno.ENOSPC, e
for fd in kept: os.close(fd)
assert len(kept) > 3
for n in range(len(kept)): assert os.path.getsize(f'{sys.argv[1]}/{n}') == 4 << 20
PY
            [ $(used evicted_keys) = 0 ]";
        on_disk(m, "32M", "", mount, script);
    });
}

#[test]
fn a_directory_gets_no_name_that_its_records_have_no_room_for() {
    with_tenant(|m, a| {
        m.shell("mkdir $R/t/d; for i in $(seq 20); do echo x > $R/t/d/$i; done").ok();
        a.run("fd = create('rest'); fill(fd, room()); os.close(fd)");
        assert_eq!(a.error("os.rename(T + '/d', T + '/' + 'd' * 200)"), "EDQUOT");
        a.run("os.rename(T + '/d', T + '/e')");
        m.shell(&format!("{BINARY} quota $R --tenant t 9MiB")).ok();
        a.run("os.rename(T + '/e', T + '/' + 'd' * 200)");
        assert_eq!(a.int("len(os.listdir(T + '/' + 'd' * 200))"), 20);
    });
}

#[test]
fn longer_names_take_no_tenant_past_its_quota() {
    with_tenant(|m, a| {
        m.shell("for i in $(seq 20); do echo x > $R/t/$i; done").ok();
        a.run("fd = create('rest'); fill(fd, room()); os.close(fd)");
        assert_eq!(a.error("for i in range(1, 21): os.rename(f'{T}/{i}', f'{T}/{i}' + 'k' * 240)"), "EDQUOT");
        assert!(m.status()["tenants"][1]["bytes"].as_u64().unwrap() <= 8 << 20);
        a.run("os.rename(T + '/20', T + '/k')");
    });
}
