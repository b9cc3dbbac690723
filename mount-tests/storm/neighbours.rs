//! A storm of hostile neighbours, beside a tenant that stays within its reserve and a pool file whose reader checks every byte. The
//! mount has the shipped options, and its daemon is killed again and again.

use std::time::Duration;

use rustix::process::{Signal, kill_process};

use super::{Random, number_from, seed};
use crate::harness::{each_with, wait_for_end};

/// The programs. Each runs `step` until the file `stop` exists, and returns its counts.
const PROGRAMS: &str = r#"
import collections, random
MIB, counts = 1 << 20, collections.Counter()
def value(n, size): return hashlib.sha256(str(n).encode()).digest() * (size // 32)
def put(path, data):
    with open(path + '.tmp', 'wb', 0) as f: assert f.write(data) == len(data)
    os.rename(path + '.tmp', path)
def kills(): return len(os.listdir(W + '/kills'))
def run(step, seed):
    random.seed(seed)
    while not os.path.exists(W + '/stop'): step(); time.sleep(0.002)
    return counts

stored = {}
def guarded():
    key, n, before = f'{R}/guarded/{random.randrange(12)}', random.getrandbits(32), kills()
    try:
        assert key not in stored or read(key) in [value(each, MIB // 4) for each in stored[key]], key
        stored.get(key, []).append(n)
        put(key, value(n, MIB // 4))
        stored[key] = [n]; counts['puts'] += 1
    except OSError as e:
        # Only a kill excuses an error. It leaves a file before and after it.
        assert e.errno not in (errno.ENOSPC, errno.EDQUOT) and (before % 2 or kills() != before), (key, e)

held = collections.deque()
def hold(fd):
    held.append(fd)
    if len(held) > 64 and random.random() < 0.1: os.close(held.popleft())
def hostile(tenant):
    key, kind = f'{R}/{tenant}/{random.randrange(999)}', random.randrange(6)
    try:
        if kind < 3:
            put(key, bytes(MIB)); hold(os.open(key, os.O_RDWR if kind == 0 else os.O_RDONLY))
            if kind == 1: os.unlink(key)
        elif kind == 3:
            hold(fd := os.open(f'{R}/{tenant}', os.O_TMPFILE | os.O_RDWR)); os.posix_fallocate(fd, 0, 6 * MIB)
        elif kind == 4:
            with open(key, 'wb', 0) as f: [f.write(bytes(4 * MIB)) for _ in range(random.randrange(10))]
        elif len(held) > 32: os.close(held.popleft())
    except OSError as e: counts[errno.errorcode[e.errno]] += 1
    if counts['ESTALE'] + counts['EIO'] > 20 or random.random() < 0.004:
        counts['ESTALE'] = counts['EIO'] = 0
        while held:
            try: os.close(held.pop())
            except OSError: pass

fd, slots = None, {}
def pool():
    global fd
    slot, n = random.randrange(48), random.getrandbits(32)
    try:
        if fd is None:
            slots.clear()
            fd = os.open(f'{R}/pool/{n}', os.O_RDWR | os.O_CREAT | os.O_EXCL); os.ftruncate(fd, 12 * MIB)
        slots.pop(slot, None)
        if os.pwrite(fd, value(n, MIB // 4), slot * MIB // 4) == MIB // 4: slots[slot] = n
    except OSError: counts['failed writes'] += 1
    try:
        if not slots or random.random() < 0.01: raise OSError
        slot = random.choice(list(slots))
        assert os.pread(fd, MIB // 4, slot * MIB // 4) == value(slots[slot], MIB // 4), f'slot {slot} is wrong'
        counts['loads'] += 1
    except OSError:
        try:
            if fd is not None: os.ftruncate(fd, 0)
        except OSError: pass
        try:
            if fd is not None: os.close(fd)
        except OSError: pass
        fd = None
"#;

#[test]
fn a_storm_of_neighbours_costs_a_reserve_nothing_and_a_pool_no_byte() {
    let (kills, seed) = (number_from("FENCEFS_TEST_STORM_KILLS", 16) / 4, seed());
    eprintln!("FENCEFS_TEST_SEED={seed}");
    each_with(
        |b| b.size("24MiB").shipped(true),
        |m| {
            m.shell(
                "mkdir $W/kills $R/guarded $R/pool $R/limited $R/unlimited
                 for line in 'guarded reserve=8MiB' 'pool bytes=4MiB' 'limited bytes=4MiB'; do
                     echo \"quota tenant=$line\" > $R/.fencefs/control
                 done",
            )
            .ok();
            let mut random = Random(seed);
            let steps = ["guarded", "pool", "lambda: hostile('limited')", "lambda: hostile('unlimited')"];
            let mut peers = steps.map(|step| {
                let mut peer = m.peer();
                peer.run(PROGRAMS);
                peer.begin(&format!("run({step}, {})", random.next()));
                peer
            });
            for n in 0..kills {
                // The moment is random by intent.
                std::thread::sleep(Duration::from_millis(500 + random.below(500)));
                let daemon = m.pid();
                m.shell(&format!("touch $W/kills/before{n}")).ok();
                kill_process(daemon, Signal::KILL).unwrap();
                wait_for_end(daemon);
                m.status();
                m.shell(&format!("touch $W/kills/after{n}")).ok();
            }
            m.shell("touch $W/stop").ok();
            let ends = peers.each_mut().map(|peer| peer.finish());
            eprintln!("{ends:?}");
            assert!(ends.iter().all(|end| end["ok"].is_object()), "seed {seed}: {ends:?}");
            assert!(
                ends[0]["ok"]["puts"].is_u64() && ends[1]["ok"]["loads"].is_u64(),
                "seed {seed}: {ends:?}"
            );
            assert!(
                ends[2..].iter().any(|end| end["ok"]["ENOSPC"].is_u64()),
                "seed {seed}: room never ran short"
            );
            peers[0].run(
                "assert all(read(key) in [value(n, MIB // 4) for n in ns] for key, ns in stored.items())",
            );
            assert_eq!(m.status()["disk_failures"], 0);
        },
    );
}
