//! A value that may have lost data is never published. A refusal that lost nothing costs nothing.

use rustix::thread::CapabilitySet;

use crate::harness::{BINARY, Builder, can_mount, each_with, has_program};
use crate::machine::{can_mount_images, can_mount_with, has_linux};
use crate::space::full_disk::{on_disk, shipped_on_disk};

const LENDING: &str = include_str!("../engines/lending.py");

/// Linux reports a writeback error once, so the close would find nothing wrong.
#[cfg(feature = "failpoints")]
#[test]
fn a_failed_sync_fails_every_later_call() {
    each_with(
        |b| b.env("FAILPOINTS", "staged.sync=3*return"),
        |m| {
            let (mut a, mut b) = (m.peer(), m.peer());
            a.run("write(M + '/old', b'old' * 999)");
            for (key, synced) in [("old", "fd"), ("new", "fd"), ("new", "os.open(M + '/new', os.O_RDONLY)")] {
                a.run(&format!("fd = os.open(M + '/{key}', os.O_CREAT | os.O_WRONLY | os.O_TRUNC)"));
                a.run("os.write(fd, b'lost')");
                let sync = format!("os.fsync({synced})");
                for call in [&*sync, "os.fsync(fd)", "os.close(fd)"] {
                    assert_eq!(a.error(call), "EIO", "{key}: {call}");
                }
                b.run("assert read(M + '/old') == b'old' * 999 and os.listdir(M) == ['old']");
            }
        },
    );
}

#[test]
fn a_value_that_cannot_be_written_back_is_a_miss_for_direct_readers() {
    read_twice_after_failed_writeback("[os.open(keys + '/k', os.O_RDONLY | os.O_DIRECT)]");
}

/// The flag says that the borrower verifies checksums, but the value has none.
#[test]
fn a_value_that_cannot_be_written_back_is_not_lent() {
    if can_mount_with(CapabilitySet::DAC_READ_SEARCH | CapabilitySet::LEASE) && has_linux(6, 3) {
        for flags in [0, 1] {
            read_twice_after_failed_writeback(&format!(
                "[fd for fd in Channel(keys).borrow(['k'], flags={flags}) if fd != 'ENOENT']"
            ));
        }
    }
}

/// A thin disk has no room for the value's data. After the first read has failed to write it back, XFS would give the
/// second read zeros. `open` is a Python expression for a list with the value's descriptor, if there is one.
fn read_twice_after_failed_writeback(open: &str) {
    if !can_mount_images() || !has_program("mkfs.xfs") {
        return;
    }
    let script = format!(
        r#"set -e; F={BINARY}; D=$W/mnt/default; mkdir $W/thin $W/disk $W/mnt
           trap '$F umount --lazy $W/mnt || true; umount --lazy $W/disk $W/thin' EXIT
           mount -t tmpfs -o size=100M,huge=never thin $W/thin; truncate -s 320M $W/thin/img
           mkfs.xfs -q $W/thin/img; mount -o loop $W/thin/img $W/disk; $F mount $W/disk/store $W/mnt --size 32MiB
           python3 - $D $W/thin/filler <<'PY'
{LENDING}
import contextlib, mmap, subprocess, sys
keys, filler = sys.argv[1:]
value = b'v' * (4 << 20)
with open(keys + '/k', 'wb') as f: f.write(value)
held = os.open(keys + '/k', os.O_RDONLY)
with open(filler, 'wb') as f: subprocess.run(['cat', '/dev/zero'], stdout=f, stderr=subprocess.DEVNULL)
readers = []
for _ in range(2):
    with contextlib.suppress(FileNotFoundError): readers += {open}
# If the periodic sync came first, the value is whole. Otherwise nobody may have it open.
for fd in readers:
    fcntl.fcntl(fd, fcntl.F_SETFL, os.O_DIRECT)
    buffer = mmap.mmap(-1, len(value))
    assert os.preadv(fd, [buffer], 0) == len(value) and buffer[:] == value
os.remove(filler)
PY"#
    );
    Builder::new().mount().shell(&script).ok();
}

#[test]
fn a_refused_allocation_keeps_the_value() {
    each_with(
        |b| b.size("16MiB"),
        |m| {
            let mut a = m.peer();
            a.run("fd = os.open(M + '/k', os.O_CREAT | os.O_WRONLY); os.write(fd, b'kept')");
            assert_eq!(a.error("os.posix_fallocate(fd, 0, 32 << 20)"), "ENOSPC");
            a.run("os.write(fd, b'more'); os.close(fd)");
            assert_eq!(a.text("read(M + '/k')"), "keptmore");
        },
    );
}

#[test]
fn a_write_within_its_allocation_needs_no_room() {
    each_with(
        |b| b.size("16MiB"),
        |m| {
            let mut a = m.peer();
            a.run("fd = os.open(M + '/k', os.O_CREAT | os.O_RDWR); os.posix_fallocate(fd, 0, 31 << 19)");
            a.run("os.write(fd, b'v' * (1 << 20)); assert os.pread(fd, 2, 0) == b'vv'");
        },
    );
}

/// The close of `probe` samples the free space, and fails if the shortage was unknown at its create. The status and the fallocate of
/// `probe2` make the watch look at every staged file, during the shortage and after it.
#[test]
fn a_nearly_full_disk_spares_preallocated_values_and_zeroes_no_readable_one() {
    if !can_mount() || !has_linux(6, 9) {
        return;
    }
    let script = "python3 - $D $W/disk/other <<'PY'
import errno, os, sys
D, other = sys.argv[1:]
pool, cut, plain = (os.open(f'{D}/{name}', os.O_CREAT | os.O_RDWR) for name in ('pool', 'cut', 'plain'))
for fd in pool, cut: os.posix_fallocate(fd, 0, 1 << 20)
os.ftruncate(cut, 0)
for fd in pool, cut, plain: os.pwrite(fd, b'data', 0)
fd = os.open(other, os.O_WRONLY | os.O_CREAT); s = os.statvfs(other)
os.posix_fallocate(fd, 0, s.f_bavail * s.f_frsize - (10 << 20)); os.close(fd)
try:
    with open(D + '/probe', 'w') as f: f.write('whole')
except OSError as e: assert e.errno == errno.ENOSPC
with open(D + '/../.fencefs/status') as f: f.read()
os.unlink(other)
with open(D + '/probe2', 'w') as f: os.posix_fallocate(f.fileno(), 0, 1)
for fd in pool, cut, plain: os.pwrite(fd, b'more', 8192); assert os.pread(fd, 4, 0) == b'data'
os.close(pool)
for fd in cut, plain:
    try: os.close(fd); sys.exit('published')
    except OSError as e: assert e.errno == errno.ENOSPC
PY
         [ $(stat -c %s $D/pool) = 1048576 ]; [ ! -e $D/cut ]; [ ! -e $D/plain ]";
    on_disk(
        &Builder::new().mount(),
        "1G",
        "-m 0",
        &format!("{} --passthrough on", shipped_on_disk()),
        script,
    );
}
