//! The backing filesystem itself is full: of bytes, or of inodes. The store evicts; half a value is never published.

use crate::harness::{BINARY, Builder, Mount, can_mount, has_program, passthrough_matrix};
use crate::machine::{can_mount_images, has_linux};
use crate::shipped;

/// Runs a script over a store on a small ext4 image of its own: `$S` is the store, `$D` the default tenant of the
/// mount, `$F` the program. Mount and image are gone afterwards, whatever happens.
fn on_small_disk(m: &Mount, mkfs: &str, mount: &str, script: &str) {
    on_disk(m, "64M", mkfs, mount, script);
}

/// The same on an image of this size.
pub(crate) fn on_disk(m: &Mount, size: &str, mkfs: &str, mount: &str, script: &str) {
    on_filesystem(m, size, &format!("mkfs.ext4 -qF {mkfs}"), mount, script);
}

/// The same on a filesystem that this command makes.
pub(crate) fn on_filesystem(m: &Mount, size: &str, mkfs: &str, mount: &str, script: &str) {
    if !can_mount_images() {
        return;
    }
    // The image is a new file, because the lazily unmounted filesystem of an earlier call may still write to its own.
    m.shell(&format!(
        "set -e; F={BINARY}; mkdir -p $W/disk $W/mnt; rm -f $W/img
         truncate -s {size} $W/img; {mkfs} $W/img > /dev/null
         mount -o loop $W/img $W/disk; S=$W/disk/store; D=$W/mnt/default
         end() {{ $F umount --lazy $W/mnt || true; chattr -i $W/mnt || true; umount --lazy $W/disk || true; }}
         trap end EXIT
         $F mount $S $W/mnt {mount}
         used() {{ python3 -c \"import json; print(json.load(open('$W/mnt/.fencefs/status'))['$1'])\"; }}
         {script}"
    ))
    .ok();
}

fn modes(body: impl Fn(&Mount, &str)) {
    modes_of("1GiB", body);
}

/// The shipped options for the store of [`on_disk`].
pub(crate) fn shipped_on_disk() -> String {
    format!("--require-drive=$W/disk {}", shipped::PRESET)
}

/// Runs a test for stores of this quota in two legs: with passthrough and the shipped options, and without either.
pub(crate) fn modes_of(size: &str, body: impl Fn(&Mount, &str)) {
    if can_mount_images() {
        for mode in passthrough_matrix() {
            let options = if mode == "on" { shipped_on_disk() } else { String::new() };
            body(&Builder::new().mount(), &format!("{options} --size {size} --passthrough {mode}"));
        }
    }
}

#[test]
fn a_full_disk_publishes_no_half_value() {
    modes(|m, mount| {
        on_small_disk(
            m,
            "",
            mount,
            "head -c 10M /dev/urandom > $W/old; cat $W/old > $D/v; $F pin $D/v
             python3 - $D/v $D/new <<'PY'
import os, sys
for path in sys.argv[1:]:
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
    errors = 0
    try:
        while True: os.write(fd, b'x' * (1 << 20))
    except OSError: errors += 1
    try: os.close(fd)
    except OSError: errors += 1
    assert errors == 2, (path, errors)
    os.sync()  # what was given up is free now, not while the next value is written
PY
             cmp $W/old $D/v; [ ! -e $D/new ]",
        );
    });
}

/// `take(n)` has another program take the disk but for n bytes, and `give_back()` ends that.
const ANOTHER_PROGRAM: &str = "
import errno, os, sys, time
key, other = sys.argv[1:]
def take(left):
    fd = os.open(other, os.O_WRONLY | os.O_CREAT); s = os.statvfs(other)
    os.posix_fallocate(fd, 0, s.f_bavail * s.f_frsize - left); os.close(fd)
def give_back(): os.unlink(other)
def refused(call):
    try: call()
    except OSError as e: return e.errno == errno.ENOSPC
fd = os.open(key, os.O_WRONLY | os.O_CREAT | os.O_TRUNC); os.write(fd, b'head')
";

#[test]
fn a_write_that_met_a_full_disk_is_missed_however_briefly_it_was_full() {
    modes(|m, mount| {
        let script = format!(
            "head -c 1K /dev/urandom | tee $W/old > $D/v; $F pin $D/v; python3 - $D/v $W/disk/other <<'PY'{ANOTHER_PROGRAM}
take(512 << 10)
assert refused(lambda: [os.write(fd, b'x' * (8 << 20)) for _ in range(2)])
give_back()
assert refused(lambda: os.close(fd))
PY
             cmp $W/old $D/v"
        );
        on_small_disk(m, "-m 0", mount, &script);
    });
}

/// The disk never has less than 10 MiB, but between two samples it might have had.
#[test]
fn what_the_kernel_writes_is_given_up_on_a_disk_that_was_nearly_full() {
    if !can_mount() || !has_linux(6, 9) {
        return;
    }
    let script = format!(
        "python3 - $D/v $W/disk/other <<'PY'{ANOTHER_PROGRAM}
take(10 << 20)
end = time.monotonic() + 30
while os.fstat(fd).st_size and time.monotonic() < end: os.utime(fd); time.sleep(0.01)
with open(key + '.seen', 'w') as f: f.write('whole')
give_back()
assert refused(lambda: os.close(fd))
PY
         [ ! -e $D/v ]"
    );
    on_disk(
        &Builder::new().mount(),
        "1G",
        "-m 0",
        &format!("{} --passthrough on", shipped_on_disk()),
        &script,
    );
}

#[test]
fn a_full_disk_evicts_for_the_next_key() {
    modes(|m, mount| {
        on_small_disk(
            m,
            "",
            mount,
            "for i in $(seq 100); do head -c 1M /dev/urandom > $D/k$i; done; [ -e $D/k100 ]; [ ! -e $D/k1 ]",
        );
    });
}

#[test]
fn a_disk_without_inodes_evicts_for_the_next_key() {
    modes(|m, mount| {
        on_small_disk(
            m,
            "-N 512",
            mount,
            "for i in $(seq 600); do echo $i > $D/k$i; done; [ $(cat $D/k600) = 600 ]; [ ! -e $D/k1 ]
             [ $(used evicted_keys) -gt 0 ]",
        );
    });
}

#[test]
fn what_something_else_fills_is_given_back_by_eviction() {
    modes(|m, mount| {
        on_disk(
            m,
            "256M",
            "",
            mount,
            "for i in $(seq 100); do head -c 1M /dev/urandom > $D/k$i; done
             [ $(used evicted_keys) = 0 ]
             dd if=/dev/zero of=$W/disk/other bs=1M count=120 status=none
             free() { echo $(($(stat -f -c '%a * %S' $W/disk))); }
             at_rest $W/mnt; [ $(free) -gt 4000000 ]
             python3 -c \"import json; d = json.load(open('$W/mnt/.fencefs/status')); assert d['evictions']['free_space'] > 0, d\"
             for i in $(seq 20); do head -c 1M /dev/urandom > $D/after$i; done
             [ -e $D/after20 ]; [ ! -e $D/k1 ]",
        );
    });
}

/// btrfs writes every change to new blocks, and has none. The ledger's file is written in place, so the store mounts, serves and can be emptied.
#[test]
fn a_store_on_a_full_btrfs_is_mounted_and_emptied() {
    if !has_program("mkfs.btrfs") {
        return eprintln!("skipped: mkfs.btrfs is missing");
    }
    modes(|m, mount| {
        let script = format!(
            r#"fill() {{
                   for bs in 1M 4k 4k; do dd if=/dev/zero of=$W/disk/other bs=$bs oflag=append conv=notrunc status=none 2>/dev/null || true; sync -f $W/disk; done
               }}
               for i in $(seq 60); do head -c 1M /dev/urandom > $D/k$i; done
               $F umount $W/mnt; fill
               $F mount $S $W/mnt {mount}
               : What was evicted is free with the next transaction alone: no more goes for that
               for i in $(seq 50); do [ $(used evicted_keys) -gt 0 ] && echo new > $D/new && [ -s $D/new ] && break; sleep 0.1; done
               [ "$(cat $D/new)" = new ]; at_rest $W/mnt; [ $(ls $D | wc -l) -gt 35 ]; used last_error | grep None
               [ $(stat -c %s $D/k60) = 1048576 ]
               $F remove-all $W/mnt --global --timeout 60s | grep -q complete; [ -z "$(ls $D)" ]
               $F umount $W/mnt; $F fsck $S"#
        );
        on_filesystem(m, "256M", "mkfs.btrfs -qf", mount, &script);
    });
}

/// btrfs shows neither recent writes nor recent evictions in its free space, and refuses writes meanwhile.
#[test]
fn plain_writes_on_a_full_btrfs_get_the_room_of_evicted_keys() {
    if !has_program("mkfs.btrfs") {
        return eprintln!("skipped: mkfs.btrfs is missing");
    }
    let script = "fallocate -l $(($(stat -f -c '%a * %S' $W/disk) - (80 << 20))) $W/disk/other
        python3 -c \"for n in range(400):
    with open(f'$D/k{n}', 'wb') as file: file.write(bytes([n % 256]) * (1 << 20))\"
        [ $(ls $D | wc -l) -gt 40 ]; [ $(stat -c %s $D/k399) = 1048576 ]";
    on_filesystem(&Builder::new().mount(), "256M", "mkfs.btrfs -qf", "--size 1GiB --passthrough off", script);
}

/// Nobody knows how long a value will be that is being written. One that can never fit leaves an eighth of the disk to the keys that are
/// there, however often it is tried, and costs none where its writer allocates it.
#[test]
fn a_copy_that_can_never_fit_does_not_empty_the_store() {
    modes(|m, mount| {
        on_disk(
            m,
            "128M",
            "",
            mount,
            "for i in $(seq 125); do head -c 1M /dev/urandom > $D/k$i; done
             python3 - $D $W/disk <<'PY'
import errno, os, sys, time
D, disk, block = sys.argv[1], sys.argv[2], os.urandom(1 << 20)
def wait_for_room():
    # The defended free space of so small a disk is less than what is written between two looks.
    for _ in range(1000):
        if os.statvfs(disk).f_bavail * os.statvfs(disk).f_frsize > 3 << 20: return
        time.sleep(0.005)
def put(name, mib, allocate=False, patient=False):
    fd, errors = os.open(D + '/' + name, os.O_WRONLY | os.O_CREAT), []
    try:
        if allocate: os.posix_fallocate(fd, 0, mib << 20)
        for _ in range(mib):
            if patient: wait_for_room()
            os.write(fd, block)
    except OSError as e: errors.append(e.errno)
    try: os.close(fd)
    except OSError as e: errors.append(e.errno)
    os.sync()
    print(name, mib, errors, len(os.listdir(D)), flush=True)
    return errors
before = len(os.listdir(D)); assert before > 80, before
assert errno.ENOSPC in put('allocated', 200, allocate=True)
assert len(os.listdir(D)) >= before - 5
assert put('fits', 30, patient=True) == []
assert len(os.listdir(D)) >= before - 60, 'no more went than it needed'
os.unlink(D + '/fits')
for _ in range(3):
    assert put('never', 200)[-1] == errno.ENOSPC
    assert len(os.listdir(D)) >= 11
assert os.path.exists(D + '/k125') and not os.path.exists(D + '/never')
assert put('large', 80, patient=True) == []
assert put('allocated', 92, allocate=True) == []
assert os.stat(D + '/allocated').st_size == 92 << 20
PY",
        );
    });
}

/// The write watch is held before its truncation, and a second descriptor keeps the release from coming.
#[cfg(feature = "failpoints")]
#[test]
fn a_value_that_has_filled_the_disk_frees_its_room_at_its_close() {
    modes(|m, mount| {
        let script = format!(
            "$F umount $W/mnt; FAILPOINTS=staged.empty=pause $F mount $S $W/mnt {mount}
             python3 - $D <<'PY'
import contextlib, errno, os, sys
from unittest import TestCase
os.chdir(sys.argv[1])
block = os.urandom(1 << 20)
for name, flag in ('never', os.O_CREAT), ('.', os.O_TMPFILE):
    never = os.open(name, os.O_WRONLY | flag)
    os.dup(never)
    with TestCase().assertRaises(OSError) as write:
        for _ in range(100): os.write(never, block)
    assert write.exception.errno == errno.ENOSPC
    with contextlib.suppress(OSError): os.close(never)
    with open('fits', 'wb') as value: value.write(20 * block)
    assert os.listdir() == ['fits'] and open('fits', 'rb').read() == 20 * block
    os.unlink('fits')
PY"
        );
        on_small_disk(m, "", mount, &script);
    });
}

/// Another program takes whatever is freed: that is no use to anybody, and no reason to lose every key.
#[test]
fn eviction_stops_where_others_take_what_it_frees() {
    modes(|m, mount| {
        on_disk(
            m,
            "256M",
            "",
            mount,
            "for i in $(seq 100); do head -c 1M /dev/urandom > $D/k$i; done
             python3 - $W/disk/other $D/open <<'PY'
import os, sys, time
# While something is being written the store looks at its disk all the time.
written = os.open(sys.argv[2], os.O_WRONLY | os.O_CREAT)
other = os.open(sys.argv[1], os.O_WRONLY | os.O_CREAT)
for _ in range(100):
    try:
        while True: os.write(other, bytes(1 << 20))
    except OSError: time.sleep(0.01)
PY
             left=$(ls $D | wc -l); [ $left -ge 30 ] || { echo $left keys are left; false; }
             rm $W/disk/other
             at_rest $W/mnt; echo x > $D/after; [ $(cat $D/after) = x ]",
        );
    });
}

/// A quota beyond the disk is not what df promises.
#[test]
fn what_is_available_is_no_more_than_the_disk_can_hold() {
    modes(|m, mount| {
        on_small_disk(
            m,
            "",
            mount,
            "head -c 8M /dev/urandom > $D/k
             [ $(($(stat -f -c '%a * %S' $W/mnt))) -le $((64 << 20)) ]
             [ $(($(stat -f -c '%b * %S' $W/mnt))) = $((1 << 30)) ]",
        );
    });
}

#[test]
fn used_space_follows_what_xfs_allocated_ahead_and_freed() {
    let has_xfs = std::fs::read_to_string("/proc/filesystems").is_ok_and(|known| known.contains("xfs"));
    if !has_xfs || !has_program("mkfs.xfs") {
        return eprintln!("skipped: needs XFS and mkfs.xfs");
    }
    modes(|m, mount| {
        // No lookup follows the writes: it would count the value again.
        let script = "for n in 1 2 3 4; do dd if=/dev/zero of=$D/$n bs=256K count=9 status=none; done
             on_disk() { find $S/data/t -type f -printf '%b\\n' | awk '{ sum += $1 * 512 } END { print sum }'; }
             for i in $(seq 300); do [ $(used used_bytes) = $(on_disk) ] && break; sleep 0.1; done
             [ $(used used_bytes) = $(on_disk) ]
             $F status $W/mnt --check";
        on_filesystem(m, "320M", "mkfs.xfs -qf", mount, script);
    });
}

/// A start needs an inode to try passthrough, before background eviction has begun.
#[test]
fn a_store_starts_after_a_crash_on_a_disk_without_free_inodes() {
    modes(|m, mount| {
        let mount = format!("{mount} --no-supervise");
        let script = format!(
            "for i in $(seq 20); do echo x > $D/$i; done; kill -9 $(cat $S/lock); flock $S/lock true
             i=0; while true 2> /dev/null > $W/disk/$((i += 1)); do :; done
             $F mount $S $W/mnt {mount}; ls $D"
        );
        on_small_disk(m, "-N 2048", &mount, &script);
    });
}

#[test]
fn an_allocation_that_does_not_fit_beside_open_files_evicts_nothing() {
    modes(|m, mount| {
        let script = "head -c 24M /dev/zero > $D/open; head -c 8M /dev/zero > $D/idle; exec 3< $D/open
             at_rest $W/mnt; free=$(df --output=avail -BM $W/disk | tr -dc 0-9)
             said=$(fallocate -l $((free + 12))M $D/new 2>&1 || true); [[ $said == *'No space left'* ]]
             [ $(used evicted_keys) = 0 ]
             fallocate -l $((free + 4))M $D/new; exec 3<&-";
        on_small_disk(m, "", mount, script);
    });
}

#[test]
#[cfg(feature = "failpoints")]
fn a_value_that_fits_is_written_however_late_the_keeper_is() {
    if !can_mount_images() {
        return;
    }
    for (size, options) in [("64M", "--size 1GiB"), ("96M", "--size 1GiB --min-free 30MiB")] {
        let m = Builder::new().mount();
        let _late = crate::barrier::Barrier::at(&m, "keeper.round");
        let mkfs = format!("export FAILPOINT_BARRIERS={}; mkfs.ext4 -qF", m.name());
        let script = "for n in $(seq 10); do head -c 4M /dev/zero > $D/k$n; done
             dd if=/dev/zero of=$D/large bs=1M count=24
             [ $(stat -c %s $D/large) = $((24 << 20)) ]; [ $(used keys) -ge 3 ]";
        on_filesystem(&m, size, &mkfs, options, script);
    }
}
