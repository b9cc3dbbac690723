//! `.fencefs/events` and `fencefs events`.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use rustix::process::{Signal, kill_process};
use serde_json::{Value, json};

use crate::harness::{BINARY, Builder, Mount, wait_until};
use crate::machine::{can_hand_over, can_mount};
use crate::peer::Peer;
use crate::removal::{Control, OTHER, OWNER, PATIENCE, remove};

const READER: &str = "import select
def feed(dir, flags=0): return os.open(dir + '/.fencefs/events', os.O_RDONLY | flags)
def until_removed(fd):
    events = []
    while not events or events[-1]['event'] != 'removed':
        text = os.read(fd, 4096)
        assert text.endswith(b'\\n')
        events += map(json.loads, text.splitlines())
    return sorted(events, key=lambda e: (e['event'], e.get('key')))
def keys(fd): return [e['key'] for e in until_removed(fd)[:-1]]";

fn reader(m: &Mount) -> Peer {
    let mut peer = m.peer();
    peer.run(READER);
    peer
}

/// Waits until a process is in a read of this descriptor.
fn wait_for_read(pid: i64, fd: i64) {
    let call = || std::fs::read_to_string(format!("/proc/{pid}/syscall")).unwrap();
    assert!(wait_until(PATIENCE, || call().starts_with(&format!("{} {fd:#x} ", libc::SYS_read))));
}

#[test]
fn evictions_expiries_and_removals_are_reported_from_the_open_on() {
    if !can_mount() {
        return;
    }
    let m = Builder::new().mount();
    let (mut peer, mut control) = (reader(&m), Control::open(&m));
    m.shell("mkdir -p $R/a/dir $R/b; echo v > $R/a/before").ok();
    assert_eq!(
        m.shell("echo $(ls $R/a/.fencefs)").ok().trim(),
        "by-key control events metrics requests status"
    );
    control.ask("evict to=0");
    peer.run("root, a, b = feed(R), feed(R + '/a'), feed(R + '/b', os.O_NONBLOCK)");
    assert_eq!(peer.error("os.read(b, 4096)"), "EAGAIN");
    peer.run("poll = select.epoll(); poll.register(b, select.EPOLLIN); assert poll.poll(0) == []");
    peer.run(r#"for key in (b'dir/"\n', b'\xff', b'.fencefs/by-key/x%2F%2Fy'): write(os.fsencode(R) + b'/a/' + key, b'v')"#);
    control.ask("evict to=0");
    control.ask("quota tenant=b ttl=1s");
    peer.run("write(R + '/b/k', b'v')");
    peer.run("assert poll.poll(60) == [(b, select.EPOLLIN)] and not os.path.exists(R + '/b/k')");
    let number = remove(&m, "scope=global");
    let evicted = |key| json!({"event": "evicted", "tenant": "a", "key": key, "reason": "command"});
    let mut of_a = vec![evicted("dir/\"\n"), evicted("x//y"), evicted("\u{fffd}")];
    of_a[2]["key_hex"] = "ff".into();
    let expired = json!({"event": "expired", "tenant": "b", "key": "k", "reason": "expired"});
    let at_root = [expired, json!({"event": "removed", "generation": number})];
    assert_eq!(peer.run("until_removed(root)"), json!([&of_a[..], &at_root].concat()));
    of_a.push(json!({"event": "removed", "tenant": "a", "generation": number}));
    assert_eq!(peer.run("until_removed(a)"), json!(of_a));
    // One line for each removal, and none for another tenant's.
    remove(&m, "tenant=b");
    let number = remove(&m, "tenant=a");
    assert_eq!(
        peer.run("until_removed(a)"),
        json!([{"event": "removed", "tenant": "a", "generation": number}])
    );
}

#[test]
fn only_who_may_list_a_key_hears_of_it() {
    if !can_mount() {
        return;
    }
    let m = Builder::new().arg("--allow-other").mount();
    m.shell(&format!(
        "cd $R; mkdir -p a/open a/unlisted/sub a/closed/sub a/acl b; echo v | tee a/{{open,unlisted,unlisted/sub,closed/sub,acl}}/k b/k
         chown -R {OWNER} a; chmod 755 a default; chmod 711 a/unlisted; chmod 744 a/closed; chmod 700 b"
    ))
    .ok();
    // Mode 755, and an entry that gives OTHER nothing.
    m.peer().run(&format!(
        "import struct; entries = [(1, 7, -1), (2, 0, {OTHER}), (4, 5, -1), (16, 5, -1), (32, 5, -1)]
os.setxattr(R + '/a/acl', 'system.posix_acl_access', struct.pack('<I', 2) + b''.join(struct.pack('<HHi', *e) for e in entries))"
    ));
    let mut peers = [OWNER, OTHER].map(|uid| {
        let mut peer = reader(&m);
        peer.run(&format!("becomes({uid}); fd = feed(R)"));
        peer
    });
    Control::open(&m).ask("evict to=0");
    // This removal only marks the end of the events. A removal of `a` could delete its ACLs before the feed has read them.
    remove(&m, "tenant=default");
    let all = ["acl/k", "closed/sub/k", "open/k", "unlisted/k", "unlisted/sub/k"];
    assert_eq!(peers[0].run("keys(fd)"), json!(all));
    assert_eq!(peers[1].run("keys(fd)"), json!(["open/k", "unlisted/sub/k"]));
    assert_eq!(peers[1].error("[feed(R) for _ in range(64)]"), "EBUSY");
}

#[test]
fn a_blocked_reader_takes_signals_and_holds_up_no_hand_over() {
    if !can_hand_over() {
        return;
    }
    let m = Builder::new().arg("--supervise").mount();
    let [mut killed, mut blocked, mut polling] = [(); 3].map(|()| reader(&m));
    for peer in [&mut killed, &mut blocked] {
        let pid = peer.int("os.getpid()");
        let fd = peer.int("(fd := feed(R))");
        peer.begin("os.read(fd, 4096)");
        wait_for_read(pid, fd);
    }
    killed.kill();
    polling.run(
        "fd = feed(R); poll = select.poll(); poll.register(fd, select.POLLIN); assert poll.poll(0) == []",
    );
    polling.begin("poll.poll(); os.read(fd, 4096)");
    kill_process(m.main_pid(), Signal::USR1).unwrap();
    assert_eq!([&blocked.finish()["errno"], &polling.finish()["errno"]], ["ESTALE"; 2]);
    blocked.run("fd = feed(R)");
    remove(&m, "tenant=default");
    assert_eq!(blocked.run("keys(fd)"), json!([]));
}

/// The manual's two ways to follow the feed. A blocking read would neither stop nor freeze.
#[test]
fn a_reader_that_follows_the_manual_can_be_stopped_and_frozen() {
    crate::host::on_a_host(
        r#"$F mount $S $R; mkdir cgroups; mount -t cgroup2 none cgroups; group=$(mktemp -d -p cgroups fencefs-test-XXXXXX)
           trap 'kill -9 $(jobs -p) || true; wait; rmdir $group' EXIT
           await() { timeout 60 sh -c "until $1; do sleep 0.05; done"; }
           pauses() {
               await "ls -l /proc/$1/fd | grep .fencefs/events"; await "grep poll /proc/$1/wchan"
               kill -STOP $1; await "grep stopped /proc/$1/status"; kill -CONT $1
               echo $1 > $group/cgroup.procs; echo 1 > $group/cgroup.freeze; await "grep 'frozen 1' $group/cgroup.events"
               echo 0 > $group/cgroup.freeze; stop $1
           }
           $F events $R & pauses $!
           python3 -c 'import os, select, sys
feed = select.poll(); feed.register(os.open(sys.argv[1], os.O_RDONLY | os.O_NONBLOCK), select.POLLIN); feed.poll()' $R/.fencefs/events & pauses $!
           $F umount $R"#,
    );
}

#[test]
fn the_command_prints_the_feed_and_ends_with_an_unmount() {
    if !can_mount() {
        return;
    }
    let mut m = Builder::new().mount();
    let mut events = Command::new(BINARY).arg("events").arg(&m.mnt).stdout(Stdio::piped()).spawn().unwrap();
    let open = format!("ls -l /proc/{}/fd | grep -c .fencefs/events || true", events.id());
    assert!(wait_until(PATIENCE, || m.shell(&open).ok().trim() == "1"));
    let number = remove(&m, "tenant=default");
    let line = BufReader::new(events.stdout.as_mut().unwrap()).lines().next().unwrap().unwrap();
    let removed = json!({"event": "removed", "tenant": "default", "generation": number});
    assert_eq!(serde_json::from_str::<Value>(&line).unwrap(), removed);
    m.umount();
    assert!(events.wait().unwrap().success());
}
