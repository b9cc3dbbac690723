//! Files that stay open through a reload or a crash: they count for their tenant, and cost no scan.

use super::supervise::hand_on;
use crate::harness::{Builder, can_mount, has_program, passthrough_matrix};
use crate::space::full_disk::on_filesystem;

/// A user who is not root holds files of a tenant with a small quota through two daemons' ends, and then grows them.
/// The arguments are the mountpoint, the store, and the command that ends a daemon.
const HOG: &str = r#"
import errno, json, os, subprocess, sys, time
mount, store, end_daemon = sys.argv[1:]
MIB = 1 << 20
def until(condition, what):
    deadline = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < deadline, (what, status())
        time.sleep(0.05)
def status():
    with open(mount + '/.fencefs/status') as file: return json.load(file)
def open_bytes(): return next(t for t in status()['tenants'] if t['name'] == 'hog')['open_bytes']
def listed():
    try:
        with open(store + '/open-files') as file: return len(json.load(file)['files'])
    except FileNotFoundError: return 0
def put(key, size):
    with open(f'{mount}/{key}', 'wb') as file: file.write(b'v' * size)
def outcome(call, *arguments):
    try: return call(*arguments)
    except OSError as e: return errno.errorcode[e.errno]

for n in range(20): put(f'plain/{n}', MIB)
os.seteuid(1000)
put('hog/deleted', 4 * MIB); put('hog/edited', 4096)
reader = os.open(mount + '/hog/deleted', os.O_RDONLY); os.unlink(mount + '/hog/deleted')
writers = [os.open(f'{mount}/hog/pool.{n}', os.O_RDWR | os.O_CREAT) for n in range(4)] + [os.open(mount + '/hog/edited', os.O_RDWR)]
os.seteuid(0)
for file in writers: os.write(file, b'v' * 4096)
for _ in range(2):
    until(lambda: listed() == 6, 'the list')
    subprocess.run(['bash', '-c', end_daemon], check=True)
    until(lambda: outcome(open_bytes) != 'ECONNABORTED' and open_bytes() >= 4 * MIB + 4 * 4096, 'the open bytes')

growing = set(writers)
for turn in range(400):
    if not growing: break
    part = b'v' * (5 * MIB // len(growing))
    growing = {file for file in growing if outcome(os.write, file, part) == len(part)}
    status()  # This takes a sample, however late the write watch is.
    time.sleep(0.04)
assert not growing, (growing, status())
assert len(os.listdir(mount + '/plain')) == 20, status()
for n in range(10): put(f'safe/{n}', MIB)
for file in writers: assert outcome(os.pread, file, 9, 0) in (b'v' * 9, 'EIO')
assert os.pread(reader, 9, 0) == b'v' * 9
for file in writers + [reader]: outcome(os.close, file)
until(lambda: open_bytes() == 0 and listed() == 0, 'the close')
"#;

fn hog_harms_nobody(mkfs: &str, end_daemon: &str) {
    if !can_mount() || !passthrough_matrix().contains(&"on") {
        return;
    }
    if !has_program(mkfs.split(' ').next().unwrap()) {
        return eprintln!("skipped: no {mkfs}");
    }
    let m = Builder::new().longer_by(std::time::Duration::from_secs(90)).prepare();
    let tenants = "[hog]\nowner = 1000\nquota = \"8MiB\"\n[plain]\n[safe]\nreserve = \"20MiB\"\n";
    std::fs::write(m.scratch.join("tenants.toml"), tenants).unwrap();
    std::fs::write(m.scratch.join("hog.py"), HOG).unwrap();
    let script = format!("python3 $W/hog.py $W/mnt $S \"{end_daemon}\"; $F status --check $W/mnt");
    // With less than 512 MiB free, new values would not get passthrough.
    on_filesystem(&m, "750M", mkfs, "--preset engines --no-max-wait --tenants $W/tenants.toml", &script);
}

/// Kills the daemon, and waits until it is gone.
const CRASH: &str = r"pid=\$(cat $S/lock); kill -9 \$pid; tail --pid=\$pid -s 0.05 -f /dev/null";

#[test]
fn open_files_count_for_their_tenant_after_reloads() {
    hog_harms_nobody(
        "mkfs.ext4 -qF",
        "$F mount --reload $S $W/mnt --preset engines --no-max-wait --tenants $W/tenants.toml",
    );
}

#[test]
fn open_files_count_for_their_tenant_after_crashes_on_ext4() {
    hog_harms_nobody("mkfs.ext4 -qF", CRASH);
}

#[test]
fn open_files_count_for_their_tenant_after_crashes_on_xfs() {
    hog_harms_nobody("mkfs.xfs -qf", CRASH);
}

#[test]
fn open_files_count_for_their_tenant_after_crashes_on_btrfs() {
    hog_harms_nobody("mkfs.btrfs -qf", CRASH);
}

#[test]
fn a_file_that_is_open_for_writing_makes_no_hand_over_scan() {
    if !can_mount() || !passthrough_matrix().contains(&"on") {
        return;
    }
    let mut m = Builder::new().arg("--supervise").arg("--log-level=info").prepare();
    let log = m.scratch.join("log");
    m.set_arg("--log-file", log.to_str().unwrap());
    m.mount();
    let mut writer = m.peer();
    writer.run("os.mkdir(M + '/d'); write(M + '/d/log', b'1'); log = os.open(M + '/d/log', os.O_WRONLY | os.O_APPEND)");
    writer.run("os.rename(M + '/d', M + '/e')");
    for _ in 0..2 {
        hand_on(&m);
        writer.run("read(R + '/.fencefs/status'); os.write(log, b'x' * 100_000)");
    }
    let text = std::fs::read_to_string(&log).unwrap();
    assert_eq!(text.matches("entries from the checkpoint").count(), 2, "{text}");
    writer.outcome("os.close(log)");
    m.remount();
    assert_eq!(std::fs::metadata(m.key("e/log")).unwrap().len(), 200_001);
    assert!(m.status_number("used_bytes") > 200_000);
}
