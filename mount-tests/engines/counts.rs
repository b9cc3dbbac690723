//! The requests and the daemon's system calls for an engine's put and get. A change that adds one must raise a limit here.

use std::fs;
use std::path::PathBuf;

use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};

use super::engine;
use crate::harness::{BINARY, Builder, Mount, can_mount, is_linux_at_least, passthrough_matrix};
use crate::peer::Peer;

const OPERATIONS: usize = 100;
/// Their number depends on the machine's load or on the build: waits, hand-overs, memory, and the checks of debug assertions.
const UNCOUNTED: [libc::c_long; 10] = [
    libc::SYS_futex,
    libc::SYS_ppoll,
    libc::SYS_sched_yield,
    libc::SYS_getrusage,
    libc::SYS_clock_gettime,
    libc::SYS_fcntl,
    libc::SYS_mmap,
    libc::SYS_mprotect,
    libc::SYS_madvise,
    libc::SYS_brk,
];
/// The daemon's system calls for a GETATTR of a directory.
const GETATTR_CALLS: usize = 4;
/// The client makes this call after each operation.
const SEPARATOR: libc::c_long = libc::SYS_getppid;

/// A trace buffer of its own, with the system calls of some threads and of those that they start.
struct Trace {
    tracefs: PathBuf,
    instance: PathBuf,
}

impl Trace {
    /// `None` if the kernel cannot trace system calls.
    fn start(m: &Mount, threads: &[String]) -> Option<Trace> {
        let tracefs = m.scratch.join("tracefs");
        fs::create_dir_all(&tracefs).unwrap();
        mount("tracefs", &tracefs, "tracefs", MountFlags::empty(), None).ok()?;
        let instance = tracefs.join(format!("instances/fencefs-test-{}", m.pid().as_raw_nonzero()));
        let trace = Trace { tracefs, instance };
        fs::create_dir(&trace.instance).ok()?;
        let set = |name: &str, value: &str| fs::write(trace.instance.join(name), value).ok();
        set("buffer_size_kb", "8192")?;
        set("set_event_pid", &threads.join(" "))?;
        set("options/event-fork", "1")?;
        set("events/raw_syscalls/sys_enter/enable", "1")?;
        Some(trace)
    }

    /// The calls of the event loops and the pool, for each operation.
    fn calls(&self) -> Vec<Vec<libc::c_long>> {
        fs::write(self.instance.join("tracing_on"), "0").unwrap();
        let mut operations = vec![Vec::new()];
        for line in fs::read_to_string(self.instance.join("trace")).unwrap().lines().map(str::trim) {
            let Some((_, rest)) = line.split_once("sys_enter: NR ") else { continue };
            let call = rest.split(' ').next().unwrap().parse().unwrap();
            if line.starts_with("fuser-") || line.starts_with("fencefs-work") {
                operations.last_mut().unwrap().extend(Some(call).filter(|call| !UNCOUNTED.contains(call)));
            } else if call == SEPARATOR {
                operations.push(Vec::new());
            }
        }
        operations
    }
}

impl Drop for Trace {
    fn drop(&mut self) {
        let _absent = fs::remove_dir(&self.instance);
        let _gone = unmount(&self.tracefs, UnmountFlags::DETACH);
    }
}

fn requests(m: &Mount) -> usize {
    let metrics = fs::read_to_string(m.mnt.join(".fencefs/metrics")).unwrap();
    let counts = metrics.lines().filter(|line| line.starts_with("fencefs_request_duration_seconds_count"));
    counts.map(|line| line.rsplit(' ').next().unwrap().parse::<usize>().unwrap()).sum()
}

/// Runs `operation` for each `key`. Of the system calls it takes the median, which leaves out what is done once in a while.
///
/// Linux 6.18 forgets a directory's mode at each of the operation's `changes` to it, and asks again with a GETATTR. Linux 7.3 does
/// not (`FUSE_STATX_MODDIR` in fs/fuse).
#[track_caller]
fn expect(
    m: &Mount,
    peer: &mut Peer,
    operation: &str,
    changes: usize,
    own_requests: usize,
    own_calls: usize,
) {
    let threads = fs::read_dir(format!("/proc/{}/task", m.pid().as_raw_nonzero())).unwrap();
    let mut threads: Vec<_> = threads.map(|t| t.unwrap().file_name().into_string().unwrap()).collect();
    threads.push(peer.int("os.getpid()").to_string());
    let (before, trace) = (requests(m), Trace::start(m, &threads));
    peer.run(&format!("for key in range({OPERATIONS}): {operation}; os.getppid()"));
    let calls = trace.map(|trace| trace.calls());
    // Reading the metrics adds a few.
    let counted = (requests(m) - before) / OPERATIONS;
    let getattrs = if counted == own_requests || is_linux_at_least(7, 3) { 0 } else { changes };
    let (expected_requests, most_calls) = (own_requests + getattrs, own_calls + getattrs * GETATTR_CALLS);
    assert_eq!(counted, expected_requests, "requests of {operation}");
    let Some(mut calls) = calls else { return eprintln!("skipped: no tracefs to count system calls") };
    assert_eq!(calls.len(), OPERATIONS + 1, "the trace has every operation");
    calls.sort_by_key(Vec::len);
    let median = &calls[OPERATIONS / 2];
    eprintln!("{} system calls for {operation}: {median:?}", median.len());
    assert!((expected_requests..=most_calls).contains(&median.len()), "system calls of {operation}");
}

/// A mount whose shards exist, as in a store that has been in use; `None` without passthrough, which the counts assume.
fn used_mount(builder: Builder) -> Option<(Mount, Peer)> {
    if !can_mount() || !passthrough_matrix().contains(&"on") {
        return None;
    }
    let m = builder.mount();
    if m.status()["passthrough"] != true || std::env::var_os("FENCEFS_TEST_CHECKSUM").is_some() {
        eprintln!("skipped: values go through the daemon");
        return None;
    }
    let mut peer = engine(&m);
    peer.run(PUT);
    peer.run("for key in range(400): put(flat(f'old {key}'))");
    Some((m, peer))
}

const PUT: &str = "
def put(path):
    assert not os.path.exists(path)
    store(path + '.tmp', bytes(4096), os.O_WRONLY | os.O_EXCL)
    os.rename(path + '.tmp', path)
";

#[test]
fn a_put_and_a_get_take_no_more_requests_and_system_calls_than_they_did() {
    let Some((m, mut peer)) = used_mount(Builder::new().shipped(false)) else { return };
    expect(&m, &mut peer, "put(flat(key))", 2, 10, 54);
    peer.run(&format!("for key in range({OPERATIONS}): get(flat(key))"));
    expect(&m, &mut peer, "assert get(flat(key))", 0, 2, 12);
}

#[test]
fn a_put_with_deferred_temporary_files_takes_eight_requests() {
    let Some((m, mut peer)) = used_mount(Builder::new().arg("--watchdog=never")) else { return };
    expect(&m, &mut peer, "put(flat(key))", 2, 8, 32);
    // An engine's threads run as another user than the daemon.
    peer.run("os.chmod(M, 0o777); os.setresuid(3000, 3000, 3000)");
    peer.run("import concurrent.futures; pool = concurrent.futures.ThreadPoolExecutor(1)");
    expect(&m, &mut peer, "pool.submit(put, flat(f'of a user {key}')).result()", 2, 8, 36);
}

#[test]
fn an_append_in_a_tenant_that_never_evicts_takes_one_request_and_one_stat() {
    let Some((m, mut peer)) = used_mount(Builder::new().arg("--watchdog=never").arg("--size=64MiB")) else {
        return;
    };
    m.shell(&format!("mkdir $R/kept; {BINARY} quota $R --tenant kept --evict never 8M")).ok();
    peer.run(&format!("log = open('{}/kept/log', 'ab', buffering=0); log.write(b'x')", m.mnt.display()));
    expect(&m, &mut peer, "log.write(bytes(100))", 0, 1, 4);
}
