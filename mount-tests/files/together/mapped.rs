//! Maps of an overwrite that shares the old inode, and so its page cache or its backing file.

use crate::harness::each;

const OPEN: &str = "fd = os.open(M + '/k', os.O_RDWR | os.O_TRUNC)";
const FILL: &str = "os.ftruncate(fd, 8192); x = mmap.mmap(fd, 8192); x[:] = byte * 8192";
const CLOSE: &str = "x.close(); os.close(fd)";

#[test]
fn a_later_overwrite_of_an_empty_key_leaves_a_mapped_one_whole() {
    each(|m| {
        let (mut a, mut b) = (m.peer(), m.peer());
        a.run("write(M + '/k', b''); os.stat(M + '/k')");
        a.run(&format!("byte = b'a'; {OPEN}; {FILL}"));
        b.run(&format!("byte = b'b'; {OPEN}; {FILL}"));
        for (peer, byte) in [(&mut a, "a"), (&mut b, "b")] {
            peer.run(CLOSE);
            assert!(peer.text("read(M + '/k')") == byte.repeat(8192), "{byte}");
        }
    });
}

/// The page cache would have to hold both values.
#[test]
fn two_maps_through_one_inode_publish_nothing() {
    each(|m| {
        let (mut a, mut b) = (m.peer(), m.peer());
        a.run("write(M + '/k', b''); os.stat(M + '/k')");
        a.run(&format!("byte = b'a'; {OPEN}"));
        b.run(&format!("byte = b'b'; {OPEN}"));
        a.run(FILL);
        b.run(FILL);
        for peer in [&mut a, &mut b] {
            peer.run("x.close()");
            assert_eq!(peer.error("os.close(fd)"), "EBUSY");
            assert_eq!(peer.text("read(M + '/k')"), "");
        }
    });
}

#[test]
fn a_map_that_outlives_its_close_holds_the_value() {
    each(|m| {
        let (mut a, mut b) = (m.peer(), m.peer());
        a.run("write(M + '/k', b''); os.stat(M + '/k')");
        a.run(&format!("byte = b'a'; {OPEN}; {FILL}; x.flush(); os.close(fd); x[:1] = b'M'"));
        assert_eq!(b.error("os.open(M + '/k', os.O_RDWR)"), "ENOENT");
        a.run("x.close()");
        b.run("fd = os.open(M + '/k', os.O_RDWR); os.pwrite(fd, b'W', 2); os.close(fd)");
        assert_eq!(b.text("read(M + '/k')[:4]"), "MaWa");
    });
}

#[test]
fn a_second_open_of_a_pid_file_s_overwrite_maps_the_new_value() {
    each(|m| {
        let (mut a, mut b) = (m.peer(), m.peer());
        a.run(
            "write(M + '/k', b'old'); fd = os.open(M + '/k', os.O_WRONLY | os.O_TRUNC); os.write(fd, b'new')",
        );
        a.run("again = os.open(M + '/k', os.O_RDWR); x = mmap.mmap(again, 3); x[:1] = b'N'");
        assert_eq!([a.text("x[:]"), b.text("read(M + '/k')")], ["New", "old"]);
        a.run("os.write(fd, b'er'); x.close(); os.close(fd); os.close(again)");
        assert_eq!(b.text("read(M + '/k')"), "Newer");
    });
}
