//! Directories, renames, permissions and the calls that real programs make.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};

use rustix::io::Errno;
use serde_json::json;

use crate::harness::{Builder, can_mount, each, each_with};

#[test]
fn renames_in_and_between_tenants() {
    each(|m| {
        m.shell(
            "mkdir $R/other $M/d; echo x > $M/k; mv $M/k $M/d/k2; mv $M/d/k2 $M/k3; [ $(cat $M/k3) = x ]",
        )
        .ok();
        let between = rustix::fs::rename(m.key("k3"), m.mnt.join("other/k3"));
        assert_eq!(between, Err(Errno::XDEV));
        // mv falls back to a copy.
        m.shell("mv $M/k3 $R/other/k3; [ $(cat $R/other/k3) = x ]; [ ! -e $M/k3 ]").ok();
        m.shell(
            "echo a > $M/same; echo b > $R/other/same; [ $(cat $M/same) = a ]; [ $(cat $R/other/same) = b ]",
        )
        .ok();
        m.remount();
        m.shell("[ $(cat $R/other/k3) = x ]; [ $(cat $M/same) = a ]; [ $(cat $R/other/same) = b ]").ok();
    });
}

#[test]
fn directories_are_real() {
    each(|m| {
        m.shell("mkdir -p $M/a/b/c; mkdir $M/empty; echo x > $M/a/f; chmod 711 $M/empty").ok();
        m.remount();
        m.shell("[ -d $M/a/b/c ]; [ -d $M/empty ]; [ $(stat -c %a $M/empty) = 711 ]").ok();
        assert_eq!(rustix::fs::rmdir(m.key("a")), Err(Errno::NOTEMPTY));
        assert_eq!(rustix::fs::rmdir(m.key("a/f")), Err(Errno::NOTDIR));
        assert_eq!(rustix::fs::unlink(m.key("a")), Err(Errno::ISDIR));
        assert_eq!(rustix::fs::mkdir(m.key("a"), 0o755.into()), Err(Errno::EXIST));
        assert_eq!(rustix::fs::mkdir(m.key("no/sub"), 0o755.into()), Err(Errno::NOENT));
        // Deleting the last key of a directory does not delete the directory.
        m.shell("rm $M/a/f; [ -d $M/a ]; rm -r $M/a; [ ! -e $M/a ]; rmdir $M/empty").ok();
        m.remount();
        assert_eq!(fs::read_dir(m.keys()).unwrap().count(), 0);
    });
}

/// What is only being created is no entry yet; its directory knows of it all the same.
#[test]
fn a_directory_keeps_what_is_being_created_in_it() {
    each(|m| {
        let (mut a, mut b) = (m.peer(), m.peer());
        a.run("os.mkdir(M + '/d'); os.mkdir(M + '/e'); fd = os.open(M + '/d/k', os.O_CREAT | os.O_WRONLY); os.write(fd, b'v')");
        assert_eq!(b.error("os.rmdir(M + '/d')"), "ENOTEMPTY");
        assert_eq!(b.error("os.rename(M + '/e', M + '/d')"), "ENOTEMPTY");
        b.run("os.rename(M + '/d', M + '/moved')");
        a.run("os.close(fd)");
        assert_eq!(b.text("read(M + '/moved/k')"), "v");
        // An empty value is published by its last close, which the kernel does not wait for.
        for _ in 0..100 {
            a.run("os.close(os.open(M + '/e/k', os.O_CREAT | os.O_WRONLY))");
            assert_eq!(a.error("os.rmdir(M + '/e')"), "ENOTEMPTY");
            a.run("os.unlink(M + '/e/k'); os.rmdir(M + '/e'); os.mkdir(M + '/e')");
        }
    });
}

#[test]
fn times_of_directories() {
    each(|m| {
        let mut a = m.peer();
        a.run(
            "os.mkdir(M + '/d'); t = lambda: (os.stat(M + '/d').st_mtime_ns, os.stat(M + '/d').st_ctime_ns)",
        );
        for step in [
            "os.close(os.open(M + '/d/new', os.O_CREAT | os.O_WRONLY))",
            "write(M + '/d/k', b'v')",
            "os.rename(M + '/d/k', M + '/d/j')",
            "os.unlink(M + '/d/j')",
            "os.mkdir(M + '/d/in')",
            "os.rmdir(M + '/d/in')",
        ] {
            a.run(&format!("was = t(); time.sleep(0.02); {step}; now = t()"));
            assert_eq!(a.run("now[0] > was[0] and now[1] > was[1]"), true, "{step}");
        }
        // Whoever listed it before a key was published is told of a change after it.
        a.run("fd = os.open(M + '/d/late', os.O_CREAT | os.O_WRONLY); os.write(fd, b'v'); os.listdir(M + '/d'); was = t()");
        a.run("time.sleep(0.02); os.close(fd)");
        assert_eq!(a.run("t()[0] > was[0]"), true);
        a.run("shutil.rmtree(M + '/d'); os.mkdir(M + '/d'); was = t(); time.sleep(0.02); os.rename(M + '/d', M + '/e'); s = os.stat(M + '/e')");
        assert_eq!(a.run("s.st_ctime_ns > was[1] and s.st_mtime_ns == was[0]"), true);
    });
}

#[test]
fn a_directory_that_is_gone_can_be_looked_at_by_who_has_it_open() {
    each(|m| {
        let mut a = m.peer();
        a.run("[os.mkdir(M + p) for p in ('/a', '/b', '/c')]; a, b = [os.open(M + p, os.O_RDONLY) for p in ('/a', '/b')]");
        a.run("os.rmdir(M + '/a'); os.rename(M + '/c', M + '/b')");
        for fd in ["a", "b"] {
            assert_eq!(
                a.run(&format!("os.fstat({fd}).st_nlink, stat.S_ISDIR(os.fstat({fd}).st_mode)")),
                json!([0, true])
            );
            assert_eq!(a.error(&format!("os.mkdir('x', dir_fd={fd})")), "ENOENT");
        }
    });
}

#[test]
fn a_users_change_takes_set_id_bits_away() {
    each(|m| {
        fs::set_permissions(m.scratch.parent().unwrap(), fs::Permissions::from_mode(0o755)).unwrap();
        m.shell(
            "mkdir -m 777 $R/open; cd $R/open; for n in cut over edit mapped root; do echo x > $n; chown 65534:65534 $n; chmod 6775 $n; done
             echo y >> root; truncate -s 1 root; [ $(stat -c %a root) = 6775 ]",
        )
        .ok();
        let mut a = m.peer();
        a.run("becomes(65534); os.chdir(R + '/open')");
        a.run("os.truncate('cut', 1); write('over', b'n'); f = open('edit', 'ab'); f.write(b'n'); f.close()");
        a.run("fd = os.open('mapped', os.O_RDWR | os.O_TRUNC); os.write(fd, b'n'); os.close(fd)");
        for name in ["cut", "over", "edit", "mapped"] {
            assert_eq!(a.int(&format!("os.stat('{name}').st_mode & 0o7777")), 0o775, "{name}");
        }
    });
}

/// Whoever changes mode, owner, group or content: on the mount the set-id bits of files and directories are those that a plain
/// directory beside it has.
#[test]
fn set_id_bits_stay_and_go_as_on_a_plain_directory() {
    each(|m| {
        fs::set_permissions(m.scratch.parent().unwrap(), fs::Permissions::from_mode(0o755)).unwrap();
        m.python(
            r#"
import itertools, os
# User, and groups: a member of the file's group, one who is none, and root.
WHO = {'member': (1502, [1600, 1601]), 'other': (1502, [1601]), 'root': (0, [])}
def append(p):
    with open(p, 'ab') as f: f.write(b'x')
def replace(p):
    with open(p, 'wb') as f: f.write(b'x')
def write_at(p):
    with open(p, 'r+b') as f: f.write(b'x')
def descriptor(p):
    f = os.open(p, os.O_RDONLY)
    os.fchown(f, -1, 1601)
BOTH = {'chgrp': lambda p: os.chown(p, -1, 1601), 'same group': lambda p: os.chown(p, -1, 1600),
        'same owner': lambda p: os.chown(p, 1502, -1), 'chmod': lambda p: os.chmod(p, 0o6770), 'fchown': descriptor}
FILES = BOTH | {'truncate': lambda p: os.truncate(p, 1), 'append': append, 'replace': replace, 'write': write_at}
os.umask(0)
os.chmod(os.environ['M'], 0o755)
places = [os.path.join(os.environ[at], 'ids') for at in 'MW']
for place in places:
    os.mkdir(place, 0o777)
wrong, steps = [], 0
for mode, is_dir, who in itertools.product((0o6775, 0o2745, 0o6644, 0o2711, 0o4755), (True, False), WHO):
    for n, (name, change) in enumerate((BOTH if is_dir else FILES).items()):
        seen = []
        for place in places:
            path = f'{place}/{mode:o}{is_dir}{who}{n}'
            if is_dir: os.mkdir(path)
            else: replace(path)
            os.chown(path, 1502, 1600)
            os.chmod(path, mode)
            uid, groups = WHO[who]
            os.setgroups(groups)
            os.setresgid(-1, groups[0] if groups else 0, -1)
            os.setresuid(-1, uid, -1)
            try:
                change(path)
                done = 'ok'
            except OSError as e: done = os.strerror(e.errno)
            os.setresuid(-1, 0, -1)
            os.setresgid(-1, 0, -1)
            seen.append((done, oct(os.stat(path).st_mode)))
        steps += 1
        if seen[0] != seen[1]: wrong.append((f'{mode:o}', 'directory' if is_dir else 'file', who, name, *seen))
assert steps == 210, steps
assert not wrong, '\n'.join(map(str, wrong))
"#,
        )
        .ok();
        m.shell("mkdir -m 2775 $M/kept; chgrp 7 $M/kept; [ $(stat -c %a:%g $M/kept) = 2775:7 ]").ok();
        m.remount();
        m.shell("[ $(stat -c %a:%g $M/kept) = 2775:7 ]").ok();
    });
}

#[test]
fn a_write_through_a_map_changes_the_times() {
    each(|m| {
        let mut a = m.peer();
        a.run("write(M + '/k', b'x' * 4096); was = os.stat(M + '/k'); time.sleep(0.02); fd = os.open(M + '/k', os.O_RDWR)");
        a.run("x = mmap.mmap(fd, 4096); x[:1] = b'y'; x.close(); os.close(fd); now = os.stat(M + '/k')");
        assert_eq!(a.run("now.st_mtime_ns > was.st_mtime_ns and now.st_ctime_ns > was.st_ctime_ns"), true);
    });
}

#[test]
fn what_is_not_offered_is_eperm() {
    each(|m| {
        let mut a = m.peer();
        a.run("write(M + '/k', b'x')");
        assert_eq!(a.error("os.link(M + '/k', M + '/l')"), "EPERM");
        assert_eq!(a.error("os.mkfifo(M + '/fifo')"), "EPERM");
        assert_eq!(a.error("os.mknod(M + '/dev', 0o600 | stat.S_IFCHR, os.makedev(1, 3))"), "EPERM");
        assert_eq!(a.error("import socket; socket.socket(socket.AF_UNIX).bind(M + '/s')"), "EPERM");
        assert_eq!(a.run("os.listdir(M)"), json!(["k"]));
    });
}

#[test]
fn symlinks() {
    each(|m| {
        m.shell("mkdir -p $M/blobs $M/snap; echo w > $M/blobs/abc; ln -s ../blobs/abc $M/snap/f; [ $(cat $M/snap/f) = w ]").ok();
        m.shell("ln -s /nowhere $M/dangling; [ $(readlink $M/dangling) = /nowhere ]; [ ! -e $M/dangling ]; [ -L $M/dangling ]")
            .ok();
        m.shell("mv $M/dangling $M/moved; [ $(readlink $M/moved) = /nowhere ]; ln -sfn /else $M/moved").ok();
        m.remount();
        m.shell("[ $(cat $M/snap/f) = w ]; [ $(readlink $M/moved) = /else ]; rm $M/moved; [ ! -L $M/moved ]")
            .ok();
    });
}

#[test]
fn attributes_last() {
    each(|m| {
        m.shell(
            "echo x > $M/k; chmod 604 $M/k; chown 1234:2345 $M/k; touch -d @1000000000.123456789 $M/k
             mkdir $M/d; chmod 751 $M/d; chown 12:34 $M/d",
        )
        .ok();
        let check = |m: &crate::harness::Mount| {
            let k = fs::metadata(m.key("k")).unwrap();
            assert_eq!((k.mode() & 0o7777, k.uid(), k.gid()), (0o604, 1234, 2345));
            assert_eq!((k.mtime(), k.mtime_nsec()), (1_000_000_000, 123_456_789));
            let d = fs::metadata(m.key("d")).unwrap();
            assert_eq!((d.mode() & 0o7777, d.uid(), d.gid()), (0o751, 12, 34));
        };
        check(m);
        m.remount();
        check(m);
    });
}

#[test]
fn a_private_tenant_keeps_others_out() {
    each(|m| {
        fs::set_permissions(m.scratch.parent().unwrap(), fs::Permissions::from_mode(0o755)).unwrap();
        m.shell("mkdir -m 700 $R/private; echo s > $R/private/k; mkdir -m 755 $R/open; echo o > $R/open/k")
            .ok();
        let mut a = m.peer();
        a.run("becomes(65534)");
        assert_eq!(a.text("read(R + '/open/k')"), "o\n");
        assert_eq!(a.error("read(R + '/private/k')"), "EACCES");
        assert_eq!(a.error("os.listdir(R + '/private')"), "EACCES");
        assert_eq!(a.error("os.unlink(R + '/open/k')"), "EACCES");
        assert_eq!(a.error("write(R + '/open/new', b'')"), "EACCES");
        assert_eq!(a.error("os.rename(R + '/open/k', R + '/open/j')"), "EACCES");
        m.shell("mkdir -m 1777 $R/shared").ok();
        a.run("write(R + '/shared/mine', b'x')");
        assert_eq!(a.int("os.stat(R + '/shared/mine').st_uid"), 65534);
        m.remount();
        let mode = fs::metadata(m.mnt.join("private")).unwrap().mode();
        assert_eq!(mode & 0o7777, 0o700);
        assert_eq!(fs::metadata(m.mnt.join("shared/mine")).unwrap().uid(), 65534);
    });
}

#[test]
fn allocation_and_holes() {
    each(|m| {
        let mut a = m.peer();
        m.shell("fallocate -l 1M $M/fa; [ $(stat -c %s $M/fa) = 1048576 ]").ok();
        a.run("fd = os.open(M + '/h', os.O_CREAT | os.O_RDWR); os.pwrite(fd, b'a' * 4096, 0); os.pwrite(fd, b'b' * 4096, 1 << 20)");
        for published in [false, true] {
            assert_eq!(a.int("os.lseek(fd, 0, os.SEEK_HOLE)"), 4096, "published={published}");
            assert_eq!(a.int("os.lseek(fd, 4096, os.SEEK_DATA)"), 1 << 20);
            assert_eq!(a.error("os.lseek(fd, 2 << 20, os.SEEK_DATA)"), "ENXIO");
            a.run("os.close(fd); fd = os.open(M + '/h', os.O_RDWR)");
        }
        assert!(["ok", "EOPNOTSUPP"].contains(&a.outcome("os.posix_fallocate(fd, 0, 2 << 20)").as_str()));
        let punch = m.shell("fallocate -p -o 0 -l 4096 $M/h");
        if punch.status.success() {
            assert_eq!(a.run("os.pread(fd, 4096, 0) == bytes(4096)"), true);
        } else {
            assert!(punch.stderr.contains("not supported"), "{punch:?}");
        }
    });
}

#[test]
fn copy_file_range_and_sync() {
    each(|m| {
        let mut a = m.peer();
        a.run("write(M + '/src', b'0123456789' * 10000)");
        a.run("s = os.open(M + '/src', os.O_RDONLY); d = os.open(M + '/dst', os.O_CREAT | os.O_WRONLY)");
        a.run("n = 0\nwhile n < 100000:\n g = os.copy_file_range(s, d, 100000 - n)\n assert g > 0\n n += g");
        a.run("os.fsync(d); os.fdatasync(d); os.close(d)");
        assert_eq!(a.run("read(M + '/dst') == read(M + '/src')"), true);
        a.run("q = os.open(M, os.O_RDONLY | os.O_DIRECTORY); os.fsync(q); os.close(q)");
        m.shell("cp --reflink=auto $M/src $M/c; cmp $M/src $M/c; sync -f $M/c").ok();
    });
}

#[test]
fn direct_io() {
    each(|m| {
        let mut a = m.peer();
        a.run("b = mmap.mmap(-1, 1 << 20); b.write(b'z' * (1 << 20))");
        a.run("fd = os.open(M + '/od', os.O_CREAT | os.O_WRONLY | os.O_DIRECT)");
        assert_eq!(a.int("os.write(fd, b)"), 1 << 20);
        a.run("os.close(fd); fd = os.open(M + '/od', os.O_RDONLY | os.O_DIRECT)");
        assert_eq!(a.int("os.readv(fd, [b])"), 1 << 20);
        assert_eq!(a.run("b[:] == b'z' * (1 << 20)"), true);
        a.run("os.close(fd)");
        // Switched on later, as pinned-memory writers do, on a file without a name.
        a.run("fd, p = tempfile.mkstemp(dir=M); fcntl.fcntl(fd, fcntl.F_SETFL, fcntl.fcntl(fd, fcntl.F_GETFL) | os.O_DIRECT)");
        assert_eq!(a.int("os.pwritev(fd, [memoryview(b)[:16384]], 0)"), 16384);
        a.run("os.unlink(p); c = mmap.mmap(-1, 4096); assert os.preadv(fd, [c], 0) == 4096; os.close(fd)");
        assert_eq!(a.run("c[:] == b'z' * 4096"), true);
    });
}

/// Who reads beside a direct write that its writer does not wait for finds no old bytes once it is done.
/// This is the race of xfstests generic/451, which `FUSE_ASYNC_DIO` opens.
#[test]
fn direct_writes_that_nobody_waits_for() {
    each(|m| {
        m.python(
            r"import ctypes, mmap, os, platform, struct, threading
KEY = os.environ['M'] + '/k'
SETUP, SUBMIT, EVENTS = {'x86_64': (206, 209, 208), 'aarch64': (0, 2, 4)}[platform.machine()]
call = ctypes.CDLL(None, use_errno=True).syscall
context = ctypes.c_ulong(0)
assert call(SETUP, 8, ctypes.byref(context)) == 0, os.strerror(ctypes.get_errno())
N = 640 << 10
values = [mmap.mmap(-1, N) for _ in 'ab']
for value, byte in zip(values, b'ab'): value[:] = bytes([byte]) * N
with open(KEY, 'wb') as file: file.write(values[1][:])
# A reader that opened after the writer would bypass the page cache.
plain = os.open(KEY, os.O_RDONLY)
direct = os.open(KEY, os.O_RDWR | os.O_DIRECT)
over = False
def read():
    while not over: os.pread(plain, N, 0)
readers = [threading.Thread(target=read) for _ in range(2)]
for reader in readers: reader.start()
try:
    for n in range(150):
        value = values[n % 2]
        # A write: of the descriptor, from the value's address, of its length, at 0.
        data = ctypes.addressof(ctypes.c_char.from_buffer(value))
        block = ctypes.create_string_buffer(struct.pack('=QIiHhIQQqQII', 0, 0, 0, 1, 0, direct, data, N, 0, 0, 0, 0))
        assert call(SUBMIT, context, 1, ctypes.byref(ctypes.c_void_p(ctypes.addressof(block)))) == 1
        event = (ctypes.c_longlong * 4)()
        assert call(EVENTS, context, 1, 1, event, None) == 1 and event[2] == N, list(event)
        assert os.pread(plain, N, 0) == value[:], n
finally:
    over = True
    for reader in readers: reader.join()",
        )
        .ok();
    });
}

#[test]
fn maps_to_read() {
    each(|m| {
        let mut a = m.peer();
        a.run("v = os.urandom(1000000); write(M + '/mm', v)");
        for flags in ["mmap.MAP_SHARED", "mmap.MAP_PRIVATE"] {
            let map = format!(
                "fd = os.open(M + '/mm', os.O_RDONLY); x = mmap.mmap(fd, 1000000, flags={flags}, prot=mmap.PROT_READ); \
                 assert x[:] == v; os.close(fd)"
            );
            a.run(&map);
        }
        // The mapping outlives the name.
        m.shell("rm $M/mm").ok();
        assert_eq!(a.run("x[:] == v"), true);
    });
}

#[test]
fn listing_while_entries_come_and_go() {
    each(|m| {
        let (mut a, mut b) = (m.peer(), m.peer());
        a.run("os.mkdir(M + '/d')\nfor i in range(1200): write(M + '/d/stay%05d' % i, b'')");
        a.run("for i in range(400): write(M + '/d/go%05d' % i, b'')");
        b.run("it = os.scandir(M + '/d'); seen = [next(it).name for _ in range(100)]");
        a.run("for i in range(400): os.unlink(M + '/d/go%05d' % i)");
        a.run("for i in range(400): write(M + '/d/came%05d' % i, b'')");
        b.run("seen += [e.name for e in it]");
        assert_eq!(b.int("len([n for n in seen if n.startswith('stay')])"), 1200);
        assert_eq!(b.int("len(seen) - len(set(seen))"), 0);
        assert_eq!(b.int("len(os.listdir(M + '/d'))"), 1600);
        a.run("for e in os.scandir(M + '/d'): os.unlink(e.path)");
        assert_eq!(b.int("len(os.listdir(M + '/d'))"), 0);
        m.shell("rm -r $M/d").ok();
    });
}

#[test]
fn entries_carry_their_type() {
    each(|m| {
        m.shell("mkdir $M/d; echo x > $M/f; ln -s f $M/l").ok();
        let mut a = m.peer();
        let kinds = "sorted((e.name, e.is_dir(follow_symlinks=False), e.is_file(follow_symlinks=False), e.is_symlink()) \
                     for e in os.scandir(M))";
        assert_eq!(
            a.run(kinds),
            json!([["d", true, false, false], ["f", false, true, false], ["l", false, false, true]])
        );
    });
}

#[test]
fn statfs_tells_the_quota() {
    each_with(
        |b| b.size("64MiB"),
        |m| {
            m.shell("head -c 1000000 /dev/urandom > $M/k").ok();
            let s = rustix::fs::statvfs(&m.mnt).unwrap();
            assert_eq!((s.f_blocks * s.f_frsize, s.f_bsize), (64 << 20, 4096));
            assert!(s.f_namemax >= 255 && s.f_files > 0, "{} {}", s.f_namemax, s.f_files);
            let used = (s.f_blocks - s.f_bfree) * s.f_frsize;
            assert!(used.abs_diff(m.status_number("used_bytes")) < 4096, "{used}");
            assert!(s.f_bavail <= s.f_bfree);
        },
    );
}

#[test]
fn a_tenant_view() {
    each_with(
        |b| b.tenant("blue"),
        |m| {
            m.shell(
                "echo v > $R/k; mkdir $R/d; echo w > $R/d/k; [ $(cat $R/k) = v ]; [ -r $R/.fencefs/status ]",
            )
            .ok();
            m.remount();
            m.shell("[ \"$(ls -A $R)\" = $'d\\nk' ]; [ $(cat $R/d/k) = w ]").ok();
        },
    );
}

#[test]
fn an_overridden_owner_and_mode() {
    if !can_mount() {
        return;
    }
    let args = ["--uid", "77", "--gid", "88", "--file-mode", "0640", "--dir-mode", "0750"];
    let m = args.into_iter().fold(Builder::new(), Builder::arg).mount();
    m.shell("echo x > $M/k; mkdir $M/d; [ $(stat -c %u:%g:%a $M/k) = 77:88:640 ]; [ $(stat -c %u:%g:%a $M/d) = 77:88:750 ]")
        .ok();
}

/// Nothing stops root, so the kernel is not told to check; what depends on modes all the same does.
#[test]
fn a_mount_that_only_root_sees() {
    if !can_mount() {
        return;
    }
    each_with(
        |b| b.arg("--no-allow-other"),
        |m| {
            m.shell(
                "cd $M
                grep \" $R \" /proc/self/mountinfo | grep -vq default_permissions
                printf '#!/bin/sh\\necho ran\\n' > tool
                refused 'Permission denied' ./tool
                if test -x tool; then exit 1; fi
                chmod 100 tool; test -x tool; test \"$(./tool)\" = ran
                mkdir -m 0 closed; cd closed; echo v > key; chmod 0 key; test \"$(cat key)\" = v
                echo w > key; test \"$(cat key)\" = w; test -r key; test -w key
                chown 1:2 key; test \"$(stat -c %u:%g:%a key)\" = 1:2:0
                (umask 027; echo x > masked); test \"$(stat -c %a masked)\" = 640",
            )
            .ok();
        },
    );
}
