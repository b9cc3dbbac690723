//! A writer keeps its own value and attributes, and takes nothing from other processes.

use crate::harness::each;

#[test]
fn a_failed_fstat_does_not_make_the_next_overwrite_cut_readers() {
    each(|m| {
        let mut a = m.peer();
        a.run("write(M + '/big', b'o' * 65536); reader = os.open(M + '/big', os.O_RDONLY)");
        a.run("write(M + '/a', b'x'); p = os.open(M + '/a', os.O_PATH); os.unlink(M + '/a')");
        a.outcome("os.fstat(p)");
        a.run("fd = os.open(M + '/big', os.O_WRONLY | os.O_TRUNC)");
        a.run("assert os.fstat(fd).st_ino != os.fstat(reader).st_ino");
        assert_eq!(a.int("len(os.pread(reader, 65536, 0))"), 65536);
    });
}

#[test]
fn an_overwriter_keeps_what_it_has_set_and_inherits_the_rest() {
    each(|m| {
        let (mut a, mut b) = (m.peer(), m.peer());
        a.run("write(M + '/k', b'o' * 9000); [os.setxattr(M + '/k', 'user.' + n, b'old') for n in 'wxyz']");
        for peer in [&mut a, &mut b] {
            peer.run("fd = os.open(M + '/k', os.O_WRONLY | os.O_TRUNC); os.write(fd, b'new')");
        }
        b.run("[os.setxattr(fd, n, b'1') for n in ('user.x', 'user.fencefs.pin')]; os.removexattr(fd, 'user.w')");
        a.run("os.setxattr(fd, 'user.y', b'a'); os.removexattr(fd, 'user.z'); os.close(fd)");
        b.run("os.close(fd); got = {n: os.getxattr(M + '/k', n) for n in os.listxattr(M + '/k')}");
        b.run("assert got == {'user.x': b'1', 'user.y': b'a'}, got");
        b.run("assert os.getxattr(M + '/k', 'user.fencefs.pin') == b'1'");
    });
}

#[test]
fn the_sticky_bit_guards_a_staged_file_in_by_key() {
    each(|m| {
        m.shell("chmod 755 $R $W $W/..; chmod 777 $M; mkdir -m 1777 $M/d").ok();
        let (mut a, mut b) = (m.peer(), m.peer());
        a.run("fd = os.open(M + '/d/k', os.O_WRONLY | os.O_CREAT | os.O_EXCL)");
        b.run("becomes(1503)");
        assert_eq!(b.error("os.unlink(M + '/.fencefs/by-key/d%2Fk')"), "EPERM");
        a.run("os.write(fd, b'v'); os.close(fd); assert read(M + '/d/k') == b'v'");
    });
}

#[test]
fn an_overwriter_sees_its_own_length_after_the_close_of_a_duplicate() {
    each(|m| {
        m.peer().run(
            "for old in 0, 20, 513:
    write(M + '/k', b'o' * old); fd = os.open(M + '/k', os.O_WRONLY | os.O_TRUNC)
    os.write(fd, b'headBODY'); os.close(os.dup(fd))
    assert (os.fstat(fd).st_size, os.fstat(fd).st_nlink) == (8, 1), old
    os.lseek(fd, 0, os.SEEK_END); os.write(fd, b'tail'); os.close(fd)
    assert read(M + '/k') == b'headBODYtail', old",
        );
    });
}

#[test]
fn an_overwrite_is_written_in_parts_through_several_opens() {
    each(|m| {
        m.peer().run(
            "for old, flags in __import__('itertools').product((0, 20, 3000), (0, os.O_CREAT)):
    write(M + '/k', b'o' * old); first = os.open(M + '/k', os.O_WRONLY | os.O_TRUNC)
    parts = [os.open(M + '/k', os.O_WRONLY | flags) for _ in range(3)]
    for n, fd in enumerate(parts): os.pwrite(fd, b'%d' % n, n)
    for fd in parts + [first]: os.close(fd)
    assert read(M + '/k') == b'012', (old, flags)",
        );
    });
}

#[test]
fn a_read_only_open_with_o_trunc_empties_the_file() {
    each(|m| {
        m.peer().run("write(M + '/k', b'o' * 9000); os.close(os.open(M + '/k', os.O_RDONLY | os.O_TRUNC))");
        assert_eq!(m.peer().text("read(M + '/k')"), "");
    });
}

#[test]
fn a_killed_bystander_takes_nothing() {
    each(|m| {
        let mut a = m.peer();
        a.run(
            "with open(M + '/marker', 'wb'):
    if not (worker := os.fork()): time.sleep(600)
os.kill(worker, 9); os.waitpid(worker, 0)
with open(M + '/out', 'wb') as f:
    job = subprocess.Popen(['sh', '-c', 'read go; echo result; sh -c \"kill \\\\$\\\\$\"; true'], stdin=subprocess.PIPE, stdout=f)
job.communicate(b'\\n')",
        );
        a.run("assert (read(M + '/marker'), read(M + '/out')) == (b'', b'result\\n')");
    });
}

/// The overwrite shares the inode of the empty value, since that may be a lock file.
#[test]
fn looking_at_an_empty_key_takes_nothing_from_a_writer_that_maps_it() {
    each(|m| {
        let (mut a, mut b) = (m.peer(), m.peer());
        b.run("write(M + '/k', b''); os.stat(M + '/k')");
        for look in [
            "assert os.stat(K).st_size == 0",
            "assert read(K) == b''",
            "[entry.stat().st_size for entry in os.scandir(M)]",
            "os.chmod(K, 0o600)",
        ] {
            b.run("K = M + '/k'; os.truncate(K, 0)");
            a.run("fd = os.open(M + '/k', os.O_RDWR | os.O_TRUNC); os.ftruncate(fd, 9000)");
            a.run("x = mmap.mmap(fd, 0); x[:8999] = b'A' * 8999");
            b.run(look);
            a.run("x[8999:] = b'A'; x.flush(); x.close(); os.close(fd)");
            assert_eq!(b.int("read(K).count(b'A')"), 9000, "{look}");
        }
    });
}

#[test]
fn a_reader_that_has_an_empty_key_open_sees_nothing_of_its_overwrite() {
    each(|m| {
        let (mut writer, mut reader) = (m.peer(), m.peer());
        reader.run("write(M + '/k', b''); fd = os.open(M + '/k', os.O_RDONLY)");
        writer.run("fd = os.open(M + '/k', os.O_WRONLY | os.O_TRUNC); os.write(fd, b'A' * 8192)");
        assert_eq!(reader.int("len(os.pread(fd, 9000, 0))"), 0);
        writer.run("os.close(fd)");
        assert_eq!(reader.int("len(read(M + '/k'))"), 8192);
    });
}

#[test]
fn a_writer_keeps_its_value_after_another_overwrite_has_replaced_the_key() {
    each(|m| {
        let (mut a, mut b) = (m.peer(), m.peer());
        for old in [0, 3, 5000] {
            b.run(&format!("write(M + '/k', b'o' * {old}); os.stat(M + '/k')"));
            a.run("fd = os.open(M + '/k', os.O_WRONLY | os.O_TRUNC); os.write(fd, b'mine')");
            b.run("write(M + '/k', b'other')");
            a.run("again = os.open(M + '/k', os.O_WRONLY | os.O_APPEND); os.write(again, b' too!')");
            a.run("os.truncate(M + '/k', 8)");
            assert_eq!(b.text("read(M + '/k')"), "other", "{old}");
            a.run("os.close(fd); os.close(again)");
            assert_eq!(b.text("read(M + '/k')"), "mine too", "{old}");
        }
    });
}
