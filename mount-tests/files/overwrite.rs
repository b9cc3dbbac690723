//! O_TRUNC of a key that exists, by programs that map what they write.

use crate::harness::{Builder, each, each_with};

/// Opens the key to overwrite it, as `numpy.memmap(mode="w+")` and databases do, and maps it.
const MAPS: &str = "
def maps(path, byte, n=100000):
    fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_TRUNC, 0o640)
    os.ftruncate(fd, n); x = mmap.mmap(fd, n); x[:] = byte * n
    return fd, x";

#[test]
fn a_map_writes_the_new_value() {
    for checksum in ["off", "on"] {
        each_with(
            |b: Builder| b.arg("--checksum").arg(checksum),
            |m| {
                let (mut a, mut b) = (m.peer(), m.peer());
                a.run(MAPS);
                a.run("write(M + '/k', b'o' * 100000); os.chmod(M + '/k', 0o604); os.setxattr(M + '/k', 'user.a', b'1')");
                // Also where the old value is open, and mapped, for reading.
                for (byte, held) in [("a", false), ("b", true), ("c", true)] {
                    if held {
                        b.run("f = open(M + '/k', 'rb'); y = mmap.mmap(f.fileno(), 0, prot=mmap.PROT_READ); was = y[:]");
                    }
                    b.run("old = read(M + '/k')");
                    a.run(&format!("fd, x = maps(M + '/k', b'{byte}')"));
                    assert_eq!(b.run("read(M + '/k') == old and os.stat(M + '/k').st_size == 100000"), true);
                    assert_eq!(a.int("os.fstat(fd).st_size"), 100_000);
                    a.run("x.close(); os.close(fd)");
                    assert_eq!(b.run(&format!("read(M + '/k') == b'{byte}' * 100000")), true, "{byte}");
                    if held {
                        assert_eq!(
                            b.run("y[:] == was and f.read() == was"),
                            true,
                            "the old value, for who has it open"
                        );
                    }
                    assert_eq!(b.int("os.stat(M + '/k').st_mode & 0o777"), 0o604);
                    assert_eq!(b.text("os.getxattr(M + '/k', 'user.a').decode()"), "1");
                }
                drop((a, b));
                m.remount();
                assert_eq!(m.peer().run("read(M + '/k') == b'c' * 100000"), true);
            },
        );
    }
}

#[test]
fn such_a_value_is_given_up_like_any_other() {
    each(|m| {
        let (mut a, mut b) = (m.peer(), m.peer());
        a.run(MAPS);
        a.run("write(M + '/k', b'old'); fd, x = maps(M + '/k', b'n')");
        a.run("os.unlink(M + '/k'); x.close(); os.close(fd)");
        assert_eq!(b.error("os.stat(M + '/k')"), "ENOENT");
        // Two at once: each writes a value of its own, and the last close wins.
        a.run("write(M + '/k', b'old'); fd, x = maps(M + '/k', b'1')");
        b.run(MAPS);
        b.run("gd, y = maps(M + '/k', b'2')");
        a.run("x.close(); os.close(fd)");
        assert_eq!(m.peer().run("read(M + '/k') == b'1' * 100000"), true);
        b.run("y.close(); os.close(gd)");
        assert_eq!(m.peer().run("read(M + '/k') == b'2' * 100000"), true);
        // What follows a rename is its replacement as well.
        a.run("fd, x = maps(M + '/k', b'3')");
        b.run("os.rename(M + '/k', M + '/j')");
        a.run("x.close(); os.close(fd)");
        assert_eq!(m.peer().run("read(M + '/j') == b'3' * 100000 and not os.path.exists(M + '/k')"), true);
    });
}

/// mkstemp, or an earlier crash, has left a file under the temporary name.
#[test]
fn a_rename_before_the_close_gives_the_key_the_new_value() {
    each(|m| {
        let mut b = m.peer();
        for left in [0, 5, 5000] {
            let mut a = m.peer();
            b.run(&format!("write(M + '/k', b'old'); write(M + '/t', b'x' * {left}); os.stat(M + '/t')"));
            a.run("fd = os.open(M + '/t', os.O_WRONLY | os.O_CREAT | os.O_TRUNC); os.write(fd, b'new')");
            a.run("os.fsync(fd); os.rename(M + '/t', M + '/k'); assert os.stat(M + '/k').st_size == 3");
            assert_eq!(b.text("read(M + '/k')"), "new", "{left}");
            a.run("os.write(fd, b'er')");
            a.kill();
            assert_eq!(
                b.run("(os.listdir(M), read(M + '/k').decode())"),
                serde_json::json!([["k"], "newer"])
            );
        }
    });
}

/// For a moment the kernel has the old inode under the new name.
#[test]
fn a_key_is_overwritten_again_right_after_its_writer_has_renamed_it() {
    each(|m| {
        let mut a = m.peer();
        a.run("write(M + '/t', b'old'); fd = os.open(M + '/t', os.O_WRONLY | os.O_TRUNC); os.write(fd, b'x' * 4096)");
        a.run("os.rename(M + '/t', M + '/k'); write(M + '/k', b'again'); os.close(fd)");
        assert_eq!(a.text("read(M + '/k')"), "again");
    });
}
