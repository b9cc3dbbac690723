//! `FENCEFS_IOC_FIND` finds keys, and uses them, without counting hits or misses.

use super::engine;
use crate::harness::{Builder, Mount, can_mount, each};
use crate::peer::Peer;

/// `find` returns the errno of each key, or that of the call. It leaves the bits `has_ttl` in its attribute.
const FIND: &str = "
import errno, fcntl, struct
BY_KEY = os.open(M + '/.fencefs/by-key', os.O_RDONLY | os.O_DIRECTORY)
def find(keys, flags=0, fd=BY_KEY):
    argument = bytearray(struct.pack('4I264x7168s', 1, len(keys), flags, 0, b'\\0'.join(keys)))
    try: fcntl.ioctl(fd, 0xdd18fc04, argument)
    except OSError as e: return e.errno
    find.has_ttl, = struct.unpack_from('Q', argument, 16)
    return list(struct.unpack_from(f'{len(keys)}i', argument, 24))
";

fn finder(m: &Mount) -> Peer {
    let mut peer = engine(m);
    peer.run(FIND);
    peer
}

#[test]
fn keys_are_found_without_a_hit_or_a_miss() {
    each(|m| {
        let mut a = finder(m);
        a.run("os.mkdir(M + '/d'); write(M + '/d/k', b'v'); write(M + '/old', b'v')");
        a.run("os.setxattr(M + '/old', 'user.fencefs.ttl', b'1')\nwhile os.path.exists(M + '/old'): time.sleep(0.05)");
        let counts = || ["hits", "misses"].map(|name| m.status_number(name));
        let before = counts();
        a.run("keys = [b'd/k', b'd/none', b'none/k', b'd', b'old', b'k' * 4000]");
        a.run("assert find(keys) == find(keys, 1) == [0] + 4 * [errno.ENOENT] + [errno.ENAMETOOLONG], find(keys)");
        assert_eq!(counts(), before);
        a.run("write(M + '/own', b'v'); os.setxattr(M + '/own', 'user.fencefs.ttl', b'3600')");
        a.run("assert find([b'd/k', b'own']) == [0, 0] and find.has_ttl == 0b10");
        a.run("assert find([b'd/k'], 2) == errno.EINVAL");
        a.run("assert find([b'd/k'], 0, os.open(M, os.O_RDONLY)) == errno.ENOTTY");
        assert!(m.control("remove-all tenant=default").1["ok"] == true);
        a.run("assert find([b'd/k']) == [errno.ENOENT]");
    });
}

#[test]
fn only_a_use_changes_the_eviction_order_and_it_needs_read_permission() {
    if !can_mount() {
        return;
    }
    let mut m = Builder::new().arg("--evict").arg("lru").size("10MiB").mount();
    let mut a = engine(&m);
    a.run("os.mkdir(M + '/closed', 0o700)");
    a.run("for name in ['used', 'found', 'private', 'closed/k', 'new']: write(f'{M}/{name}', b'v' * 65536)");
    a.run("os.chmod(M + '/private', 0o600); os.chmod(M + '/used', 0o644); os.chmod(M + '/closed', 0o700)");
    drop(a);
    // Values that were just closed would be evicted last.
    m.remount();
    let mut a = finder(&m);
    a.run("os.setegid(1234); os.seteuid(1234)");
    a.run("assert find([b'found', b'private', b'closed/k', b'closed/none']) == [0, 0, errno.EACCES, errno.EACCES]");
    a.run("assert find([b'used', b'private'], 1) == [0, errno.EACCES]");
    a.run("os.seteuid(0)");
    assert!(m.control("evict to=1").1["ok"] == true);
    a.run("assert find([b'used', b'found', b'private', b'new']) == [0] + 3 * [errno.ENOENT]");
}
