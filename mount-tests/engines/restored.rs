//! What must work without passthrough, although uncached writes would break it.

use crate::harness::{Builder, can_mount, each, each_with};
use crate::machine::can_mount_images;
use crate::peer::{Peer, python3};
use crate::space::full_disk::on_disk;

/// Gives the peer 2 MiB that the kernel cannot pin, as `secret`. Returns `false` if the kernel has no memfd_secret(2).
pub(super) fn has_secret_memory(peer: &mut Peer) -> bool {
    if peer.int("(fd := __import__('ctypes').CDLL(None).syscall(447, 0))") < 0 {
        eprintln!("skipped: needs memfd_secret");
        return false;
    }
    peer.run("os.ftruncate(fd, 2 << 20); secret = mmap.mmap(fd, 2 << 20); secret[:] = os.urandom(2 << 20)");
    true
}

/// A new key, a temporary file, and an overwrite.
pub(super) const PUTS: &str = "
for name in ('k', 'k.tmp', 'k'):
    write(f'{M}/{name}', secret)
    assert read(f'{M}/{name}') == secret[:], name
";

#[test]
fn a_buffered_put_takes_memory_that_cannot_be_pinned() {
    let put = |m: &mut crate::harness::Mount| {
        let mut peer = m.peer();
        if has_secret_memory(&mut peer) {
            peer.run(PUTS);
        }
    };
    each(put);
    each_with(|builder| builder.arg("--checksum=on"), put);
}

#[test]
fn a_writer_that_switches_o_direct_off_takes_such_memory_too() {
    let Some(m) = can_mount().then(|| Builder::new().arg("--passthrough=off").mount()) else { return };
    let mut peer = m.peer();
    if has_secret_memory(&mut peer) {
        peer.run("file = os.open(M + '/k', os.O_CREAT | os.O_WRONLY | os.O_DIRECT)");
        assert_eq!(peer.error("os.write(file, secret)"), "EFAULT");
        peer.run("fcntl.fcntl(file, fcntl.F_SETFL, 0); os.write(file, secret); os.close(file)");
        peer.run("assert read(M + '/k') == secret[:]");
    }
}

/// A frozen disk holds the store's write, and lets reads pass. The daemon has the write once a thread of it waits for the disk.
const POOL: &str = r#"
import fcntl, glob, mmap, os, sys, threading, time
directory, disk, daemon = sys.argv[1:]
MIB = 1 << 20
slots, loaded = mmap.mmap(-1, 4 * MIB), mmap.mmap(-1, 2 * MIB)
slots[:] = os.urandom(4 * MIB)
pool = os.open(directory + "/pool", os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_DIRECT)
os.pwrite(pool, slots, 0)
os.fstat(pool)
def is_writing(thread):
    try: call, state = (open(f"{thread}/{name}").read() for name in ("syscall", "stat"))
    except OSError: return False
    return ") D " in state and call.split()[3:4] == [hex(MIB)]
# The program fsfreeze would close its copy of the pool, and wait for the write.
FIFREEZE, FITHAW, top = 0xC0045877, 0xC0045878, os.open(disk, os.O_RDONLY)
fcntl.ioctl(top, FIFREEZE)
try:
    threading.Thread(target=os.pwrite, args=(pool, memoryview(slots)[:2 * MIB], 2 * MIB)).start()
    deadline = time.monotonic() + 60
    while not any(map(is_writing, glob.glob(f"/proc/{daemon}/task/*"))):
        assert time.monotonic() < deadline, "the write does not reach the disk"
        time.sleep(0.01)
    load = threading.Thread(target=os.preadv, args=(pool, [loaded], 0))
    load.start()
    load.join(30)
    assert not load.is_alive(), "the load waits for the store"
finally:
    fcntl.ioctl(top, FITHAW)
assert loaded[:] == slots[:2 * MIB]
"#;

#[test]
fn a_load_from_a_pool_waits_for_no_store_into_another_slot() {
    if !can_mount_images() {
        return;
    }
    let m = Builder::new().mount();
    std::fs::write(m.scratch.join("pool.py"), POOL).unwrap();
    let script = format!("{} $W/pool.py $D $W/disk $(cat $S/lock)", python3().display());
    // The daemon answers a write early only on a disk with ample room.
    on_disk(&m, "2G", "", "--passthrough off", &script);
}
