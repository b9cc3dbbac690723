//! What a tenant's open files, and a shortage of the disk, cost the other tenants.

use crate::harness::{Mount, each_with, has_program};
use crate::space::full_disk::{modes_of, on_disk, on_filesystem};

/// A put as the engines make it.
const PUT: &str = "def put(path, size=1 << 20):
    with open(path + '.tmp', 'wb', 0) as f: f.write(b'v' * size)
    os.rename(path + '.tmp', path)";

/// `holder` has a quota of 2 MiB, and `neighbour` a reserve of 8 MiB.
fn with_tenants(body: impl Fn(&Mount)) {
    each_with(
        |b| b.size("16MiB"),
        |m| {
            m.shell(
                "mkdir $R/holder $R/neighbour; echo 'quota tenant=holder bytes=2MiB' > $R/.fencefs/control
                 echo 'quota tenant=neighbour reserve=8MiB' > $R/.fencefs/control",
            )
            .ok();
            body(m);
        },
    );
}

fn open_bytes(m: &Mount, tenant: &str) -> u64 {
    let status = m.status();
    let line = status["tenants"].as_array().unwrap().iter().find(|line| line["name"] == tenant);
    line.unwrap()["open_bytes"].as_u64().unwrap()
}

/// Puts into both other tenants, with a sample of the write watch during each put.
fn assert_others_can_put(m: &Mount) {
    let mut peer = m.peer();
    for path in (0..4).flat_map(|n| [format!("/neighbour/{n}"), format!("/default/{n}")]) {
        peer.run(&format!("f = open(R + '{path}', 'wb', 0); f.write(bytes(1 << 20))"));
        m.status();
        peer.run("f.close()");
    }
}

#[test]
fn descriptors_of_evicted_values_stop_only_their_own_tenant() {
    with_tenants(|m| {
        let mut holder = m.peer();
        holder.run(PUT);
        let fill = "for n in range(99): put(f'{R}/holder/{n}'); kept.append(os.open(f'{R}/holder/{n}', os.O_RDONLY))";
        assert_eq!(holder.error(&format!("kept = []\n{fill}")), "EDQUOT");
        assert!(holder.int("len(kept)") <= 3, "the quota holds two values");
        assert!(m.status()["last_error"].as_str().unwrap().starts_with("tenant holder holds"));
        assert_others_can_put(m);
        let held = open_bytes(m, "holder");
        assert!(held >= 1 << 20, "{held}");
        let metric = format!("fencefs_tenant_open_bytes{{tenant=\"holder\"}} {held}");
        m.shell(&format!("grep -xF '{metric}' $R/.fencefs/metrics")).ok();
        holder.run("assert all(os.pread(fd, 2 << 20, 0) == b'v' * (1 << 20) for fd in kept)");
        holder.run("for fd in kept: os.close(fd)");
        m.wait_for_rest();
        assert_eq!(open_bytes(m, "holder"), 0);
        holder.run("put(R + '/holder/again')");
    });
}

#[test]
fn a_pool_above_its_quota_works_until_others_need_the_room() {
    with_tenants(|m| {
        let mut holder = m.peer();
        holder.run(
            "fd = os.open(R + '/holder', os.O_TMPFILE | os.O_RDWR); os.posix_fallocate(fd, 0, 31 << 19)",
        );
        holder.run("os.pwrite(fd, b'slot', 4096)");
        assert!(open_bytes(m, "holder") >= 31 << 19);
        holder.run("assert os.pread(fd, 4, 4096) == b'slot'; os.fsync(fd)");
        assert_others_can_put(m);
        assert_eq!(holder.error("os.fsync(fd)"), "ENOSPC");
    });
}

#[test]
fn keys_that_stay_open_for_writing_block_no_put_within_a_reserve() {
    with_tenants(|m| {
        let mut holder = m.peer();
        holder.run(PUT);
        let fill =
            "for n in range(999): put(f'{M}/{n}', 1 << 18); kept.append(os.open(f'{M}/{n}', os.O_RDWR))";
        assert_eq!(holder.error(&format!("kept = []\n{fill}")), "ENOSPC");
        holder.run("for n in range(7): put(f'{R}/neighbour/{n}')");
        assert_eq!(holder.int("len(os.listdir(R + '/neighbour'))"), 7);
    });
}

/// The store's quota is far away: the disk is what runs short.
#[test]
fn open_files_above_a_quota_take_no_room_on_the_disk_from_others() {
    modes_of("90%", |m, mount| {
        let script = r#"mkdir $W/mnt/holder; $F quota $W/mnt --tenant holder 2MiB
            for i in $(seq 40); do fallocate -l 4M $D/k$i; done
            python3 - $W/mnt/holder <<'PY'
import errno, os, sys, tempfile
kept = []
try:
    while True: kept.append(tempfile.TemporaryFile(dir=sys.argv[1])); os.posix_fallocate(kept[-1].fileno(), 0, 8 << 20)
except OSError as e: assert e.errno == errno.EDQUOT and len(kept) > 10, (e, len(kept))
PY
            [ $(used evicted_keys) = 0 ]"#;
        on_disk(m, "512M", "-m 0", mount, script);
    });
}

/// btrfs shows written bytes as free until its next commit.
#[test]
fn a_file_above_a_quota_is_discarded_before_it_fills_a_btrfs() {
    if !has_program("mkfs.btrfs") {
        return eprintln!("skipped: mkfs.btrfs is missing");
    }
    let script = "$F quota $W/mnt --tenant default 8MiB
        python3 - $W/mnt $S <<'PY'
import contextlib, json, os, sys, time
mount, store = sys.argv[1:]
def last_error():
    with open(mount + '/.fencefs/status') as file: return str(json.load(file)['last_error'])
space = os.statvfs(store)
free_mib = space.f_bavail * space.f_frsize >> 20
pool = os.open(mount + '/default/pool', os.O_RDWR | os.O_CREAT)
def append(mib):
    with contextlib.suppress(OSError): os.write(pool, b'v' * (mib << 20))
for _ in range(free_mib - 200): append(1)
# The status makes the write watch sample. The pause limits the writer to 100 MiB a second.
for _ in range(80):
    if 'they exceed the quota' in last_error(): break
    append(2)
    time.sleep(0.02)
else: sys.exit('40 MiB before the disk is full, the last error is ' + last_error())
PY";
    modes_of("1GiB", |m, mount| on_filesystem(m, "750M", "mkfs.btrfs -qf", mount, script));
}

#[test]
fn parallel_puts_above_a_quota_succeed_on_a_disk_that_the_store_fills() {
    modes_of("100%", |m, mount| {
        let script = r#"mkdir $W/mnt/team; $F quota $W/mnt --tenant team 4MiB
            for i in $(seq 40); do fallocate -l 8M $D/k$i; done
            python3 - $W/mnt <<'PY'
import sys
files = [open(f'{sys.argv[1]}/team/{n}', 'wb', 0) for n in range(6)]
for file in files: file.write(bytes(1 << 20))
# The status makes the write watch sample.
open(sys.argv[1] + '/.fencefs/status').read()
for file in files: file.close()
PY"#;
        on_disk(m, "256M", "-m 0", mount, script);
    });
}

#[test]
fn pins_of_others_block_no_put_within_a_reserve() {
    with_tenants(|m| {
        let mut peer = m.peer();
        peer.run(PUT);
        peer.run("for n in range(14): put(f'{M}/{n}'); os.setxattr(f'{M}/{n}', 'user.fencefs.pin', b'1')");
        peer.run("f = open(R + '/neighbour/large', 'wb', 0); f.write(bytes(6 << 20))");
        m.status();
        peer.run("f.close()");
        assert_eq!(peer.int("os.stat(R + '/neighbour/large').st_size"), 6 << 20);
        assert_eq!(peer.error("put(R + '/default/large', 6 << 20)"), "ENOSPC");
    });
}

#[test]
fn a_writer_from_before_a_crash_is_stopped_at_the_quota_and_keeps_its_content() {
    modes_of("8MiB", |m, mount| {
        let script = r#"python3 - $D/key $S/ledger.redb <<'PY'
import errno, glob, os, sys, time
key, ledger = sys.argv[1:]
def is_ledger(link):
    try: return os.readlink(link) == ledger
    except OSError: return False
[daemon] = {int(link.split('/')[2]) for link in glob.glob('/proc/[0-9]*/fd/*') if is_ledger(link)}
with open(key, 'wb') as f: f.write(b'first')
fd = os.open(key, os.O_RDWR)
os.kill(daemon, 9)
os.pwrite(fd, bytes(9 << 20), 5)
deadline = time.monotonic() + 60
try:
    while time.monotonic() < deadline: os.pwrite(fd, b'x', 5); time.sleep(0.01)
    sys.exit('the writer goes on')
except OSError as e: assert e.errno in (errno.EPERM, errno.ENOSPC), e
assert os.pread(fd, 5, 0) == b'first'
PY"#;
        // Without passthrough no write succeeds after a crash.
        if mount.ends_with("--passthrough on") {
            on_disk(m, "256M", "-m 0", mount, script);
        }
    });
}

/// Another program leaves 3 MiB, which is below the floor, and then takes those too.
#[test]
fn on_a_short_disk_puts_take_only_their_own_size_from_a_reserve() {
    modes_of("1GiB", |m, mount| {
        let script = r#"$F quota $W/mnt --tenant default --reserve 100MiB
            for i in $(seq 20); do head -c 1M /dev/zero > $D/old$i; done
            take() { fallocate -l $(( $(stat -f -c '%a * %S' $W/disk) - $2 )) $W/disk/$1; }
            left() { ls $D | grep -c old; }
            take other $((3 << 20))
            for i in $(seq 20); do dd if=/dev/zero of=$D/new$i bs=64K count=1 status=none; done
            [ $(left) = 18 ]
            take more $((64 << 10))
            for i in 1 2 3; do refused 'No space left' dd if=/dev/zero of=$D/refused bs=64K count=1 status=none; done
            [ $(left) = 18 ]"#;
        on_disk(m, "256M", "-m 0", mount, script);
    });
}

/// Linux notes EIO on a file whose dirty page it cannot drop after a direct write.
#[test]
fn a_write_error_of_one_file_fails_no_disk() {
    with_tenants(|m| {
        let mut holder = m.peer();
        holder.run(PUT);
        holder.run("put(R + '/neighbour/k'); put(path := R + '/holder/k')");
        holder.run(
            "mapped, direct = os.open(path, os.O_RDWR), os.open(path, os.O_RDWR | os.O_DIRECT)
pages, block = mmap.mmap(mapped, 1 << 20), mmap.mmap(-1, 1 << 20)
if (other := os.fork()) == 0:
    while True: pages[::4096] = bytes(256)
try:
    for _ in range(100): os.pwrite(direct, block, 0)
finally: os.kill(other, signal.SIGKILL); os.waitpid(other, 0)",
        );
        holder.outcome("os.fsync(direct)");
        holder.outcome("read(path)");
        assert_eq!(m.status()["disk_failures"], 0);
        holder.run("assert read(R + '/neighbour/k') == b'v' * (1 << 20)");
    });
}

#[test]
fn open_files_without_a_name_leave_the_neighbours_their_inodes() {
    let script = r#"mkdir $W/mnt/flooder; $F quota $W/mnt --tenant flooder 1MiB; for n in $(seq 20); do seq 900 > $D/$n; done
        python3 - $W/mnt <<'END'
import errno, os, sys
try:
    for n in range(900):
        os.open(f'{sys.argv[1]}/flooder/k', os.O_CREAT | os.O_WRONLY); os.unlink(f'{sys.argv[1]}/flooder/k')
    sys.exit('no open was refused')
except OSError as e: assert e.errno == errno.EDQUOT, e
with open(f'{sys.argv[1]}/default/new', 'w') as new: new.write('v')
END
        [ $(ls $D | wc -l) = 21 ]"#;
    super::full_disk::modes_of("64MiB", |m, mount| {
        super::full_disk::on_disk(m, "256M", "-N 800", mount, script)
    });
}

/// No put tells the daemon of a value that grows in place.
#[test]
fn values_that_grew_in_place_and_stay_open_stop_their_tenant() {
    for made_before in [0, 30] {
        with_tenants(|m| {
            let mut holder = m.peer();
            holder.run(
                "kept = []\ndef hold(n): kept.append(os.open(f'{R}/holder/{n}', os.O_RDONLY | os.O_CREAT))",
            );
            holder.run(&format!("for n in range({made_before}): hold(n)"));
            let fill = "for n in range(30):
    hold(n)
    with open(f'{R}/holder/{n}', 'r+b', 0) as f: f.write(bytes(1 << 19))
    at_rest()";
            assert_eq!(holder.error(fill), "EDQUOT", "{made_before}");
            assert!(holder.int("n") <= 6, "the quota holds four values");
        });
    }
}
