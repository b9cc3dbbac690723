//! Hand-overs while programs put without a pause: no put fails, whatever its calls wait for.

use std::fs;

use rustix::process::{Signal, kill_process};
use serde_json::json;

use crate::daemon::supervise::{PATIENCE, hand_on, kill};
use crate::harness::{Builder, Mount, each_with, is_alive, wait_until};
use crate::machine::can_hand_over;
use crate::peer::Peer;

/// Ways to put a value `v` under the path `p`, and the threads that repeat them. All keys are in one directory.
const WRITERS: &str = "
v = bytes(16384)
def by_temporary_file(p, n):
    write(f'{p}-{n}.tmp', v); os.rename(f'{p}-{n}.tmp', f'{p}-{n}')
def by_overwrite(p, n):
    write(p, v)
def renamed_while_open(p, n):
    with open(f'{p}-{n}.tmp', 'wb', buffering=0) as f:
        f.write(v); time.sleep(0.01); os.rename(f.name, f'{p}-{n}')
def beside_a_second_file(p, n):
    with open(f'{p}-{n}', 'wb', buffering=0) as f:
        time.sleep(0.01); write(f'{p}-{n}-second', v); f.write(v)
def slowly(seconds):
    def put(p, n):
        time.sleep(0 if n else seconds * int(p.split('/')[-1]) / 4)
        with open(f'{p}-{n}', 'wb', buffering=0) as f:
            f.write(v); time.sleep(seconds)
    return put
def start(ways):
    global threads, puts, has_ended
    puts, has_ended = [0] * len(ways), False
    def repeat(i):
        while not has_ended:
            ways[i](f'{M}/{i}', puts[i]); puts[i] += 1
    threads = [threading.Thread(target=repeat, args=(i,)) for i in range(len(ways))]
    for t in threads: t.start()
def advance():
    before = list(puts)
    while not failed_threads and any(a == b for a, b in zip(before, puts)): time.sleep(0.01)
def end():
    global has_ended
    has_ended = True
    for t in threads: t.join()
";

/// Starts a thread for each of `ways`. Every later step of the peer fails once a put has failed.
fn start_writers(m: &Mount, ways: &str) -> Peer {
    let mut writers = m.peer();
    writers.run(WRITERS);
    writers.run(&format!("start({ways}); advance()"));
    writers
}

fn hand_on_twice(m: &Mount, mut writers: Peer) {
    for _ in 0..2 {
        hand_on(m);
        writers.run("advance()");
    }
    writers.run("end()");
}

#[test]
fn no_put_fails_whose_close_needs_its_directory_or_another_open() {
    if !can_hand_over() {
        return;
    }
    each_with(
        |b| b.arg("--supervise"),
        |m| {
            let ways = "[by_temporary_file, by_overwrite, renamed_while_open, beside_a_second_file] * 6";
            hand_on_twice(m, start_writers(m, ways));
        },
    );
}

/// With `--no-allow-other`, the creates wait with their directory's lock, which the invalidations need.
#[test]
#[cfg(feature = "failpoints")]
fn no_put_fails_while_the_invalidations_of_evicted_keys_are_behind() {
    if !can_hand_over() {
        return;
    }
    for access in ["--allow-other", "--no-allow-other"] {
        let full = Builder::new().size("16M").arg("--low-watermark=50").arg(access);
        let m = full.env("FAILPOINTS", "invalidate.entry=sleep(2)").mount();
        let writers = start_writers(&m, "[by_temporary_file] * 24 + [by_overwrite] * 4");
        assert!(wait_until(PATIENCE, || m.status_number("evicted_keys") > 400));
        hand_on_twice(&m, writers);
    }
}

#[test]
fn a_file_that_stays_open_costs_later_writers_none_of_their_time() {
    if !can_hand_over() {
        return;
    }
    let m = Builder::new().mount();
    let mut stuck = m.peer();
    stuck.run("w = os.open(M + '/log', os.O_CREAT | os.O_WRONLY); os.write(w, b'half')");
    let mut writers = start_writers(&m, "[slowly(0.6)] * 4");
    hand_on(&m);
    writers.run("advance(); end()");
    assert_eq!(stuck.error("os.close(w)"), "ESTALE");
}

/// No moment comes by itself at which all files are closed, nor within the time for which opens are normally held.
#[test]
fn slow_writers_that_always_overlap_are_all_waited_for() {
    if !can_hand_over() {
        return;
    }
    let m = Builder::new().mount();
    let mut writers = start_writers(&m, "[slowly(3)] * 4");
    let before = m.pid();
    kill_process(m.main_pid(), Signal::USR1).unwrap();
    assert!(wait_until(2 * PATIENCE, || !is_alive(before)), "the daemon did not let go");
    writers.run("end()");
}

#[test]
fn a_closed_temporary_file_is_evicted_last_by_the_next_daemon_too() {
    if !can_hand_over() {
        return;
    }
    for replace_daemon in [hand_on, kill] {
        let m = Builder::new().size("4M").evict("lru").mount();
        let mut writer = m.peer();
        writer.run("v = bytes(256 << 10)\nfor n in range(4): write(M + f'/{n}.tmp', v)");
        // The listing publishes the files, so that they outlast a crash.
        assert_eq!(fs::read_dir(m.keys()).unwrap().flatten().filter(|it| it.path().is_file()).count(), 4);
        replace_daemon(&m);
        writer.run("for n in range(40): write(M + f'/other{n}', v)");
        assert!(m.status_number("evicted_keys") >= 20);
        assert_eq!(
            writer.run("[os.rename(M + f'/{n}.tmp', M + f'/{n}') for n in range(4)]"),
            json!(vec![(); 4])
        );
    }
}
