//! Event loops stand by beside a single client, and take requests when the others are busy.

use std::fs;
use std::time::Duration;

use crate::harness::{BINARY, Builder, Mount, can_mount, each_with, wait_until};
use crate::machine::can_hand_over;

const LOOPS: usize = 8;
const PATIENCE: Duration = Duration::from_secs(60);

fn with_loops(builder: Builder) -> Builder {
    builder.arg(format!("--event-loops={LOOPS}"))
}

/// How many event loops the daemon has. A thread that one has just started counts too, until it sets its own name.
#[cfg(feature = "failpoints")]
pub(super) fn loops(m: &Mount) -> usize {
    let threads = fs::read_dir(format!("/proc/{}/task", m.pid().as_raw_nonzero())).unwrap();
    let names = threads.flatten().filter_map(|thread| fs::read_to_string(thread.path().join("comm")).ok());
    names.filter(|name| name.starts_with("fuser-")).count()
}

/// How many event loops wait for the kernel's next request.
fn reading(m: &Mount) -> usize {
    let threads = fs::read_dir(format!("/proc/{}/task", m.pid().as_raw_nonzero())).unwrap();
    let reads = |thread: &fs::DirEntry| {
        let text = |name| fs::read_to_string(thread.path().join(name)).unwrap_or_default();
        text("comm").starts_with("fuser-") && text("syscall").starts_with(&format!("{} ", libc::SYS_read))
    };
    threads.flatten().filter(reads).count()
}

/// Sends one request after another until only the loops that never stand by are left.
fn ask_alone(m: &Mount) {
    let least = if m.status()["passthrough"] == true { 1..=1 } else { 2..=4 };
    let is_left = || {
        (0..LOOPS * 64).for_each(|_| _ = rustix::fs::getxattr(m.keys(), "user.nothing", &mut [0_u8; 8]));
        least.contains(&reading(m))
    };
    assert!(wait_until(PATIENCE, is_left), "{} loops read", reading(m));
}

#[test]
fn loops_that_stand_by_are_handed_over_and_end_with_the_mount() {
    if !can_hand_over() {
        return;
    }
    each_with(
        |b| with_loops(b).shipped(true),
        |m| {
            assert_eq!(m.status()["event_loops"], LOOPS);
            fs::write(m.key("kept"), "value").unwrap();
            ask_alone(m);
            let before = m.pid();
            let passthrough = if m.status()["passthrough"] == true { "on" } else { "off" };
            m.shell(&format!(
                "{BINARY} mount $S $R --reload --event-loops={LOOPS} --passthrough={passthrough}"
            ))
            .ok();
            m.find_again();
            assert_ne!(m.pid(), before);
            assert_eq!(fs::read(m.key("kept")).unwrap(), b"value");
            ask_alone(m);
            m.shell("umount $R").ok();
            m.wait_for_exit();
        },
    );
}

/// fuser gives each loop a buffer of 16 MiB, of which small requests use one page. The trial of passthrough frees one before.
#[test]
fn an_idle_daemon_takes_less_memory_than_one_request_buffer() {
    if !can_mount() {
        return;
    }
    let m = Builder::new().arg("--event-loops=2").mount();
    fs::write(m.key("k"), "value").unwrap();
    let kib = m.process_status("RssAnon:");
    assert!(kib < 16 << 10, "{kib} KiB");
}

/// Each RELEASE holds its loop for good, so the test ends only if the next loop is called each time.
#[test]
#[cfg(feature = "failpoints")]
fn a_loop_that_hangs_holds_up_no_get() {
    if !crate::machine::can_inspect_daemons() {
        return;
    }
    each_with(
        |b| with_loops(b).unsupervised().env("FAILPOINTS", &format!("close.last={}*pause", LOOPS - 1)),
        |m| {
            ask_alone(m);
            m.peer().run("f = open(M + '/key', 'wb', 0); f.write(b'value'); os.fsync(f); f.close()");
            (0..2 * LOOPS).for_each(|_| assert_eq!(fs::read(m.key("key")).unwrap(), b"value"));
            assert!(wait_until(PATIENCE, || loops(m) == LOOPS), "a loop had to be added");
            m.kill();
        },
    );
}

/// For each handler of the dispatcher, a call that reaches it. `fd` is a value that is open with O_RDWR, and `new()` a fresh name.
#[cfg(feature = "failpoints")]
const CALLS: [(&str, &str); 35] = [
    ("lookup", "os.path.exists(new())"),
    ("forget", "os.mkdir(path := new()); os.rmdir(path)"),
    ("getattr", "os.stat(R + '/.fencefs')"),
    ("setattr", "os.fchmod(fd, 0o600)"),
    ("readlink", "os.symlink('to', path := new()); os.readlink(path)"),
    ("mknod", "os.mknod(new())"),
    ("mkdir", "os.mkdir(new())"),
    ("unlink", "os.mknod(path := new()); os.unlink(path)"),
    ("rmdir", "os.mkdir(path := new()); os.rmdir(path)"),
    ("symlink", "os.symlink('to', new())"),
    ("rename", "os.mknod(path := new()); os.rename(path, new())"),
    ("link", "os.link(f'/proc/self/fd/{os.open(M, os.O_TMPFILE | os.O_WRONLY)}', new(), src_dir_fd=fd)"),
    ("open", "read(R + '/.fencefs/status')"),
    ("access", "os.access(M, os.R_OK)"),
    ("create", "write(new(), b'value')"),
    ("tmpfile", "os.close(os.open(M, os.O_TMPFILE | os.O_WRONLY))"),
    ("read", "read(R + '/.fencefs/status')"),
    ("write", "write(R + '/.fencefs/control', b'status\\n')"),
    ("flush", "write(new(), b'value')"),
    ("release", "write(new(), b'value')"),
    ("fsync", "os.fsync(fd)"),
    (
        "readdir",
        "os.mkdir(path := new()); [os.mkdir(f'{path}/{n:0200}') for n in range(200)]; os.listdir(path)",
    ),
    ("readdirplus", "os.mkdir(path := new()); os.listdir(path)"),
    ("fsyncdir", "os.fsync(os.open(M, os.O_RDONLY))"),
    ("statfs", "os.statvfs(M).f_bsize"),
    ("setxattr", "os.setxattr(fd, 'user.note', b'1')"),
    ("getxattr", "os.getxattr(fd, 'user.note')"),
    ("listxattr", "os.listxattr(fd)"),
    ("removexattr", "os.removexattr(fd, 'user.note')"),
    ("ioctl", "fcntl.ioctl(fd, 0x1234)"),
    ("poll", "import select; select.select([fd], [], [], 0)"),
    ("fallocate", "os.posix_fallocate(fd, 0, 8192)"),
    ("lseek", "os.lseek(fd, 0, os.SEEK_HOLE)"),
    ("copy_file_range", "os.copy_file_range(fd, fd, 5, 0, 4096)"),
    ("batch_forget", "forget_together()"),
];

/// The kernel sends BATCH_FORGET only if several inodes wait to be forgotten when a loop reads. So the daemon is stopped while they queue up.
#[cfg(feature = "failpoints")]
const FORGET_TOGETHER: &str = "
def runs(thread):
    try: return b'(stopped)' not in read(f'/proc/{daemon}/task/{thread}/status')
    except OSError: return False
def forget_together():
    removed = []
    for path in new(), new():
        os.mkdir(path); removed.append(os.open(path, os.O_PATH)); os.rmdir(path)
    os.kill(daemon, signal.SIGSTOP)
    while any(map(runs, os.listdir(f'/proc/{daemon}/task'))):
        os.sched_yield()
    for directory in removed:
        os.close(directory)
    os.kill(daemon, signal.SIGCONT)
";

/// The handlers of the dispatcher that take a request in hand.
#[cfg(feature = "failpoints")]
fn handlers() -> std::collections::BTreeSet<&'static str> {
    let functions = include_str!("../../src/fuse/mount/dispatch.rs").split("\n    fn ").skip(1);
    functions.filter(|it| it.contains("self.begin")).filter_map(|it| it.split('(').next()).collect()
}

/// A fail point holds one request of each kind on its loop, as a disk that hangs would. The other loops stand by before that.
#[test]
#[cfg(feature = "failpoints")]
fn no_kind_of_request_stops_the_mount_while_it_hangs() {
    if !crate::machine::can_inspect_daemons() {
        return;
    }
    if !crate::harness::can_mount() {
        return;
    }
    let (mut m, mut handlers) = (Builder::new().unsupervised().arg("--no-allow-other").prepare(), handlers());
    m.set_env("FAILPOINTS", &format!("request.begin=return({})", m.scratch.display()));
    m.mount();
    let (mut peer, held) = (m.peer(), m.scratch.join("held"));
    peer.run("names = iter(range(9999)); new = lambda: f'{M}/{next(names)}'");
    peer.run(&format!("daemon = {}{FORGET_TOGETHER}", m.pid().as_raw_nonzero()));
    peer.run("write(path := new(), b'value'); fd = os.open(path, os.O_RDWR)");
    for (handler, call) in CALLS {
        ask_alone(&m);
        let fifo = m.scratch.join(handlers.take(handler).unwrap());
        rustix::fs::mkfifoat(rustix::fs::CWD, &fifo, rustix::fs::Mode::RWXU).unwrap();
        peer.begin(call);
        assert!(wait_until(PATIENCE, || held.exists()), "no request has reached {handler}");
        rustix::fs::statvfs(&m.mnt).unwrap();
        fs::write(&held, "").and_then(|()| fs::remove_file(&held)).unwrap();
        assert_eq!(peer.finish().get("exception"), None, "{handler}");
    }
    assert!(handlers.is_empty(), "no call reaches {handlers:?}");
}
