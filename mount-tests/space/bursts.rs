//! More writers at once than a tenant has threads.

use crate::harness::each_with;

/// Calls `act` for each of `fds` on a thread of its own, and returns the threads once all are in that call.
const AT_ONCE: &str = "
def at_once(act, fds):
    threads = [threading.Thread(target=act, args=(fd,)) for fd in fds]
    for t in threads: t.start()
    def is_in_call(t):
        if not t.is_alive(): return True
        try: return not read(f'/proc/self/task/{t.native_id}/wchan').startswith((b'0', b'futex', b'__futex'))
        except OSError: return True
    deadline = time.monotonic() + 10
    while not all(map(is_in_call, threads)) and time.monotonic() < deadline: time.sleep(0.01)
    return threads
def create(count, flags=0):
    return [os.open(M + f'/{n}', os.O_WRONLY | os.O_CREAT | flags) for n in range(count)]
";

/// A published value can be evicted only after its RELEASE, which must not queue behind the closes that want its room.
#[test]
fn closes_that_outnumber_the_threads_and_the_room_all_succeed() {
    each_with(
        |b| b,
        |m| {
            m.control("quota tenant=default bytes=1MiB").0.unwrap();
            let mut writers = m.peer();
            writers.run(AT_ONCE);
            writers.run("fds = create(400)\nfor fd in fds: os.write(fd, bytes(32 << 10))");
            let daemon = m.pid().as_raw_nonzero();
            writers.run(&format!(
                "os.kill({daemon}, signal.SIGSTOP)
try: threads = at_once(os.close, fds)
finally: os.kill({daemon}, signal.SIGCONT)
for t in threads: t.join()"
            ));
            assert!(m.status_number("evicted_keys") >= 400 - 32);
        },
    );
}

/// Holds all writes before the disk until `count` threads have sent one, and returns by how much the daemon has grown.
#[cfg(feature = "failpoints")]
fn growth_in_mib(m: &crate::harness::Mount, count: usize, bytes: usize) -> u64 {
    m.control("quota tenant=default bytes=200MiB evict=never").0.unwrap();
    let mut writers = m.peer();
    writers.run(AT_ONCE);
    writers.run(&format!("v = os.urandom({bytes}); fds = create({count})"));
    let peak_mib = || m.process_status("VmHWM:") >> 10;
    let before = peak_mib();
    let disk = crate::barrier::Barrier::at(m, "write.data");
    writers.run("threads = at_once(lambda fd: os.write(fd, v), fds)");
    drop(disk.hold(16));
    writers.run("for t in threads: t.join()\nfor fd in fds: os.close(fd)");
    let growth = peak_mib() - before;
    writers.run(&format!("assert all(read(M + f'/{{n}}') == v for n in range({count}))"));
    growth
}

#[test]
#[cfg(feature = "failpoints")]
fn a_short_write_that_waits_takes_little_memory() {
    each_with(
        |b| b.barriers(),
        |m| {
            let growth = growth_in_mib(m, 200, 1);
            assert!(growth < 100, "{growth} MiB for 200 bytes");
        },
    );
}

/// The budget is 32 MiB, which holds 16 of these writes.
#[test]
#[cfg(feature = "failpoints")]
fn long_writes_that_wait_stay_within_their_budget() {
    each_with(
        |b| b.barriers().env("FAILPOINTS", "workers.little_memory=return"),
        |m| {
            let growth = growth_in_mib(m, 150, 960 << 10);
            assert!(growth < 100, "{growth} MiB");
        },
    );
}
