//! Files from O_TMPFILE, and their publication by linkat(2) or by the ioctl that links a batch.

use std::time::Duration;

use serde_json::json;

use crate::daemon::supervise::{kill, supervised};
use crate::harness::{BINARY, Builder, Mount, each_with, wait_until};
use crate::machine::{can_hand_over, has_linux};
use crate::peer::Peer;

const PRELUDE: &str = r#"
import ctypes, struct
libc = ctypes.CDLL(None, use_errno=True)
def unnamed(data=b'value', at=M, flags=os.O_WRONLY):
    f = os.open(at, os.O_TMPFILE | flags, 0o666)
    while data: data = data[os.write(f, data):]
    return f
def linkat(fd, old, new, flags):
    if libc.linkat(fd, old.encode(), -100, new.encode(), flags): raise OSError(ctypes.get_errno(), new)
def link(f, path): linkat(-100, f'/proc/self/fd/{f}', path, 0x400)
def link_inodes(f, inodes, names, epoch=0, version=1):
    padded = inodes + [0] * (64 - len(inodes))
    text = b''.join(name.encode() + b'\0' for name in names)
    argument = ctypes.create_string_buffer(struct.pack('=IIQQ256x64Q7168s', version, len(names), epoch, 0, *padded, text))
    if libc.ioctl(f, ctypes.c_ulong(0xdf18fc03), argument): raise OSError(ctypes.get_errno(), 'ioctl')
    return [errno.errorcode.get(e, 'ok') for e in struct.unpack_from(f'={len(names)}i', argument, 24)]
def batch(files, names, **more): return link_inodes(files[0], [os.fstat(f).st_ino for f in files], names, **more)
"#;

/// Runs a test with a peer that has the functions above. FUSE has O_TMPFILE since Linux 6.1.
fn with_peer(settings: impl Fn(Builder) -> Builder, body: impl Fn(&mut Mount, &mut Peer)) {
    if has_linux(6, 1) {
        each_with(settings, |m| {
            let mut peer = peer(m);
            body(m, &mut peer);
        });
    }
}

fn peer(m: &Mount) -> Peer {
    let mut peer = m.peer();
    peer.run(PRELUDE);
    peer
}

#[track_caller]
fn assert_nothing_is_staged(m: &Mount) {
    let is_empty = || std::fs::read_dir(m.store.join("data/.staging")).unwrap().next().is_none();
    m.wait_for_rest();
    assert!(is_empty(), "a file stays in staging");
    assert_eq!(m.control("check").1["faults"], json!([]));
}

#[test]
fn a_link_publishes_an_unnamed_file_once() {
    with_peer(
        |builder| builder,
        |m, a| {
            let mut b = m.peer();
            a.run(
                "os.mkdir(M + '/d'); write(M + '/taken', b'old'); os.umask(0o027); f = unnamed(at=M + '/d')",
            );
            a.run("os.fsync(f); os.close(os.dup(f)); os.setxattr(f, 'user.a', b'b'); os.fchmod(f, 0o604)");
            a.run("assert os.fstat(f).st_nlink == 0 and os.listdir(M + '/d') == []; os.rmdir(M + '/d')");
            b.run("assert not os.path.exists(M + '/k') and os.listdir(M) == ['taken']; g = open(M + '/begun', 'w')");
            a.run("os.mkdir(R + '/other')");
            for (path, error) in
                [("M + '/taken'", "EEXIST"), ("M + '/begun'", "EEXIST"), ("R + '/other/k'", "EXDEV")]
            {
                assert_eq!(a.error(&format!("link(f, {path})")), error, "{path}");
            }
            a.run("link(f, M + '/k'); assert os.fstat(f).st_nlink == 1");
            b.run("assert read(M + '/k') == b'value' and os.getxattr(M + '/k', 'user.a') == b'b'; g.close()");
            assert_eq!(a.error("link(f, M + '/second')"), "EPERM");
            a.run("os.write(f, b' and more'); os.close(f)");
            assert_eq!(b.text("read(M + '/k')"), "value and more");
            a.run("f = unnamed(b''); linkat(f, '', M + '/empty', 0x1000); os.close(f)");
            a.run("f = unnamed(flags=os.O_WRONLY | os.O_EXCL)");
            assert_eq!(a.error("link(f, M + '/never')"), "ENOENT");
            assert_eq!(a.run("batch([f], ['never'])"), json!(["ENOENT"]));
            a.run("os.close(f)");
            assert_nothing_is_staged(m);
            m.crash();
            b.run("assert sorted(os.listdir(M)) == ['begun', 'empty', 'k', 'taken']");
            b.run("assert (read(M + '/k'), read(M + '/taken')) == (b'value and more', b'old')");
            assert_eq!(
                b.run("[os.stat(M + n).st_mode & 0o777 for n in ('/k', '/empty')]"),
                json!([0o604, 0o640])
            );
        },
    );
}

#[test]
fn an_unnamed_file_is_scratch_space_and_can_be_opened_again() {
    with_peer(
        |builder| builder,
        |m, a| {
            a.run("f = unnamed(b'x' * 8192, flags=os.O_RDWR); again = f'/proc/self/fd/{f}'");
            a.run("with mmap.mmap(f, 8192) as pages: pages[:2] = b'ab'");
            a.run("assert read(again)[:3] == b'abx'; write(again, b'anew'); assert os.pread(f, 9, 0) == b'anew'");
            a.run("assert subprocess.check_output(['cat', again], pass_fds=[f]) == b'anew' and not os.listdir(M)");
            // Programs that seal a file close its writer before the link.
            a.run(
                "r = os.open(again, os.O_RDONLY); os.close(f); os.statvfs(M); link(r, M + '/k'); os.close(r)",
            );
            a.run(
                "f = unnamed(); r = os.open(f'/proc/self/fd/{f}', os.O_RDONLY); os.close(f); os.statvfs(M)",
            );
            a.run("assert os.read(r, 9) == b'value'; os.close(r)");
            a.run("for at in (M, M + '/.fencefs/by-key'): tempfile.TemporaryFile(dir=at).close()");
            assert_nothing_is_staged(m);
            m.remount();
            a.run("assert os.listdir(M) == ['k'] and read(M + '/k') == b'anew'");
        },
    );
}

#[test]
fn a_writer_that_ends_leaves_no_unnamed_file() {
    with_peer(
        |builder| builder,
        |m, a| {
            a.run("files = [unnamed(flags=flags) for flags in (os.O_WRONLY, os.O_RDWR)]; os.fsync(files[0])");
            a.kill();
            drop(peer(m).run("os.close(unnamed())"));
            assert_nothing_is_staged(m);
            assert_eq!(m.status_number("keys"), 0);
        },
    );
}

#[test]
fn a_batch_has_a_result_for_each_file_and_is_found_at_once() {
    with_peer(
        |builder| builder,
        |m, a| {
            let mut b = peer(m);
            let names =
                "names = ['a', 'taken', 'n' * 1024, 'a', '', '..', 'd/x', '.fencefs', 'n' * 4096, 'z']";
            a.run(names);
            b.run(names);
            b.run("write(M + '/taken', b'old'); os.mkdir(M + '/d'); os.listdir(M)");
            b.run(
                "assert not any(os.path.exists(M + '/' + n) for n in names[2:4] + ['z'] for _ in range(3))",
            );
            a.run("files = [unnamed(b'%d' % n) for n in range(10)]");
            assert_eq!(a.error("batch(files, names, version=2)"), "EINVAL");
            assert_eq!(a.run("batch(files[:1], ['a'], epoch=1)"), json!(["ESTALE"]));
            assert_eq!(
                a.run("batch(files, names)"),
                json!([
                    "ok",
                    "EEXIST",
                    "ok",
                    "EEXIST",
                    "EINVAL",
                    "EINVAL",
                    "EINVAL",
                    "EPERM",
                    "ENAMETOOLONG",
                    "ok"
                ])
            );
            assert_eq!(b.text("b' '.join(read(M + '/' + n) for n in names[:3] + ['z'])"), "0 old 2 9");
            assert_eq!(b.run("len(os.listdir(M))"), 5);
            assert_eq!(a.run("batch(files[:2], ['again', 'free'])"), json!(["EPERM", "ok"]));
            a.run("for f in files: os.close(f)");
            assert_nothing_is_staged(m);
            m.crash();
            assert_eq!(
                b.text("b' '.join(read(M + '/' + n) for n in names[:3] + ['z', 'free'])"),
                "0 old 2 9 1"
            );
        },
    );
}

#[test]
fn a_batch_links_only_the_callers_files_in_their_directory() {
    with_peer(
        |builder| builder,
        |m, a| {
            let mut b = peer(m);
            let theirs = b.run("os.fstat(unnamed()).st_ino");
            a.run("os.mkdir(M + '/d'); own, below = unnamed(), unnamed(at=M + '/d'); named = os.open(M + '/n', os.O_CREAT | os.O_WRONLY)");
            assert_eq!(a.run(&format!("link_inodes(own, [{theirs}], ['k'])")), json!(["EPERM"]));
            assert_eq!(
                a.run("batch([own, below, named], ['..', 'k', 'k'])"),
                json!(["EINVAL", "EPERM", "EPERM"])
            );
            assert_eq!(a.error("batch([named], ['k'])"), "ENOTTY");
            assert_eq!(a.run("batch([below], ['k'])"), json!(["ok"]));
            a.run("assert os.listdir(M + '/d') == ['k'] and not os.path.exists(M + '/k')");
            a.run("os.mkdir(M + '/e'); f = unnamed(at=M + '/e'); os.rmdir(M + '/e')");
            assert_eq!(a.run("batch([f], ['k'])"), json!(["ENOENT"]));
        },
    );
}

#[test]
fn a_removal_cancels_an_unnamed_file() {
    with_peer(
        |builder| builder,
        |m, a| {
            a.run("f, g = unnamed(), unnamed(); number = os.fstat(g).st_ino");
            m.shell(&format!("{BINARY} remove-all $R --tenant default")).ok();
            assert_eq!(a.error("link(f, M + '/k')"), "ESTALE");
            a.run("h = unnamed(); epoch = int(os.getxattr(h, 'user.fencefs.epoch'))");
            for epoch in ["0", "epoch"] {
                assert_eq!(a.run(&format!("link_inodes(g, [number], ['k'], {epoch})")), json!(["ESTALE"]));
            }
            assert_eq!(a.run("batch([h], ['k']) + batch([h], ['k'], epoch=epoch)"), json!(["ESTALE", "ok"]));
            a.run("for each in (f, g, h): os.close(each)");
            assert_nothing_is_staged(m);
            assert_eq!(m.status_number("keys"), 1);
        },
    );
}

#[test]
fn an_unnamed_file_keeps_to_the_quota() {
    with_peer(
        |builder| builder.size("16MiB"),
        |m, a| {
            m.shell(&format!("mkdir $R/t; {BINARY} quota $R --tenant t --evict never 4MiB")).ok();
            a.run("T = R + '/t'; f = unnamed(b'x' * (3 << 20), T); g = unnamed(b'', T)");
            assert_eq!(a.error("for _ in range(2): os.write(g, b'x' * (1 << 20))"), "EDQUOT");
            assert_eq!(a.run("batch([f, g], ['f', 'g'])"), json!(["ok", "EDQUOT"]));
            a.run("os.close(f); os.close(g); assert os.listdir(T) == ['f']");
            a.run("for n in range(24): f = unnamed(b'x' * (1 << 20)); link(f, M + f'/{n}'); os.close(f)");
            assert!(m.status_number("used_bytes") <= 16 << 20);
            assert_nothing_is_staged(m);
        },
    );
}

#[test]
fn a_hand_over_waits_for_an_unnamed_file_and_a_crash_loses_it() {
    if !can_hand_over() {
        return;
    }
    if !has_linux(6, 1) {
        return;
    }
    supervised(|m| {
        let (mut a, before) = (peer(m), m.pid());
        a.run("f = unnamed()");
        rustix::process::kill_process(m.main_pid(), rustix::process::Signal::USR1).unwrap();
        assert_eq!(a.run("batch([f], ['kept'])"), json!(["ok"]));
        a.run("os.close(f)");
        assert!(wait_until(Duration::from_secs(30), || !crate::harness::is_alive(before)));
        a.run("f = unnamed(); number = os.fstat(f).st_ino");
        kill(m);
        assert_eq!(a.error("link(f, M + '/lost')"), "ESTALE");
        assert_eq!(a.error("link_inodes(f, [number], ['lost'])"), "ESTALE");
        a.run("os.close(f); f = unnamed(); link(f, M + '/new'); os.close(f)");
        a.run("assert {n: read(M + '/' + n) for n in os.listdir(M)} == {'kept': b'value', 'new': b'value'}");
        // The next daemon looks at intervals whether the files of the last one are still open.
        let staging = m.store.join("data/.staging");
        assert!(wait_until(Duration::from_secs(30), || crate::removal::is_empty_dir(&staging)));
        assert_nothing_is_staged(m);
    });
}

#[cfg(feature = "failpoints")]
#[test]
fn after_a_slow_link_a_batch_deletes_its_victims_together() {
    use crate::barrier::{Barrier, wait_until_stuck};

    with_peer(
        |b| b.barriers().size("4MiB"),
        |m, peer| {
            let _keeper = Barrier::at(m, "keeper.round").hold_first();
            peer.run("for n in range(64): write(f'{M}/old{n}', bytes(65536))");
            peer.run("files = [os.open(M, os.O_TMPFILE | os.O_WRONLY) for _ in range(10)]");
            peer.run("for f in files: os.write(f, bytes(65536))");
            let first = Barrier::at(m, "evict.record");
            peer.begin("batch(files, list('0123456789')) == ['ok'] * 10");
            let slow = first.hold_first();
            wait_until_stuck(m, peer);
            let others = Barrier::at(m, "evict.record");
            drop(slow);
            drop(others.hold(8));
            assert_eq!(peer.finish()["ok"], true);
        },
    );
}
