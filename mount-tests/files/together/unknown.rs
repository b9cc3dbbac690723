//! Programs of which the daemon knows nothing, since it has process numbers of its own, as in a container without the host's.

use std::io::{Read, Write};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use crate::harness::{Mount, can_mount, each_with};

/// Runs a test on a daemon that no program has a number for.
fn each_apart(body: impl Fn(&mut Mount)) {
    if !can_mount() {
        return;
    }
    // Its first process holds the namespace, and ends it.
    let mut holder = Command::new("unshare")
        .args(["--pid", "--fork", "--kill-child", "cat"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    // The echo shows that cat runs. Newer kernels let the mount command join earlier, and become the first process.
    holder.stdin.as_mut().unwrap().write_all(b"x").unwrap();
    holder.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    let namespace = PathBuf::from(format!("/proc/{}/ns/pid_for_children", holder.id()));
    // The namespace has no /proc of its own, through which a daemon would open its supervisor's files.
    each_with(|builder| builder.unsupervised().within("pid", &namespace), body);
    drop(holder.stdin.take());
    holder.wait().unwrap();
}

/// Any of them may be its writer: each finds its name and may rename it, as on ext4, and none reads a part of it.
#[test]
fn an_unfinished_value_is_renamed_by_who_cannot_be_told_apart() {
    each_apart(|m| {
        assert_eq!(m.status()["tells_clients_apart"], false);
        let (mut a, mut b) = (m.peer(), m.peer());
        for flags in ["os.O_WRONLY | os.O_TRUNC", "os.O_RDWR | os.O_EXCL"] {
            a.run(&format!("fd = os.open(M + '/t', os.O_CREAT | {flags}, 0o600); os.write(fd, b'head')"));
            a.run("assert os.stat(M + '/t').st_size == 4; os.chmod(M + '/t', 0o640)");
            assert_eq!(b.error("read(M + '/t')"), "ENOENT");
            a.run("os.rename(M + '/t', M + '/k')");
            assert_eq!(b.text("read(M + '/k')"), "head");
            a.run("os.write(fd, b' tail'); os.close(fd)");
            assert_eq!(b.text("read(M + '/k')"), "head tail");
            assert_eq!(
                b.run("(os.listdir(M), os.stat(M + '/k').st_mode & 0o777)"),
                serde_json::json!([["k"], 0o640])
            );
            a.run("fd = os.open(M + '/t', os.O_CREAT | os.O_WRONLY); os.unlink(M + '/t'); os.close(fd)");
            b.run("os.unlink(M + '/k'); assert os.listdir(M) == []");
        }
    });
}

/// Who overwrites, appends to or locks a file that another one is making gets what he would where they can be told apart.
#[test]
fn who_opens_another_s_unfinished_value_gets_his_own_or_shares_it() {
    each_apart(|m| {
        let (mut a, mut b) = (m.peer(), m.peer());
        for writes in ["", "os.write(fd, b'a' * 9)"] {
            a.run("fd = os.open(M + '/k', os.O_CREAT | os.O_WRONLY | os.O_TRUNC)");
            a.run(&format!("{writes}\npass"));
            b.run("fd = os.open(M + '/k', os.O_CREAT | os.O_WRONLY | os.O_TRUNC); os.write(fd, b'b' * 5)");
            a.run("os.write(fd, b'a'); os.close(fd)");
            b.run("os.write(fd, b'b'); os.close(fd)");
            assert_eq!(a.text("read(M + '/k')"), "bbbbbb");
            a.run("os.unlink(M + '/k')");
        }
        for peer in [&mut a, &mut b] {
            peer.run("log = os.open(M + '/log', os.O_CREAT | os.O_WRONLY | os.O_APPEND)");
            peer.run("lock = os.open(M + '/lock', os.O_CREAT | os.O_RDONLY)");
            peer.run("os.write(log, b'line;'); os.close(log)");
        }
        assert_eq!(a.text("read(M + '/log')"), "line;line;");
        a.run("fcntl.flock(lock, fcntl.LOCK_EX)");
        assert_eq!(b.error("fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)"), "EAGAIN");
    });
}

/// Such an overwrite shares the old inode, whose map is the old value while a reader has it open.
#[test]
fn an_overwrite_that_may_map_is_refused_while_the_key_is_read() {
    each_apart(|m| {
        let (mut a, mut b) = (m.peer(), m.peer());
        b.run("write(M + '/k', b'old'); os.stat(M + '/k'); fd = os.open(M + '/k', os.O_RDONLY)");
        let open = "fd = os.open(M + '/k', os.O_RDWR | os.O_TRUNC)";
        assert_eq!(a.error(open), "EBUSY");
        assert_eq!(b.text("os.read(fd, 9)"), "old");
        b.run("os.close(fd)");
        a.run(&format!(
            "{open}; os.ftruncate(fd, 3); x = mmap.mmap(fd, 3); x[:] = b'new'; x.close(); os.close(fd)"
        ));
        assert_eq!(b.text("read(M + '/k')"), "new");
    });
}
