//! Many writers and readers at once: their waits for the disk overlap, and hold up nobody else.

use super::read_ahead::{copying, loader};
use crate::barrier::{Barrier, wait_until_stuck};
use crate::harness::{Mount, fencefs};
use crate::peer::Peer;

/// Has `count` threads evaluate `call`, each with its number `n`.
fn start_crowd(peer: &mut Peer, count: usize, call: &str) {
    peer.run(&format!("threads = concurrent.futures.ThreadPoolExecutor({count})"));
    peer.run(&format!("results = threads.map(lambda n: {call}, range({count}))"));
}

/// A peer that has a cold value in the default tenant, and one in another.
fn neighbour(m: &Mount) -> Peer {
    let mut peer = loader(m);
    peer.run(
        "os.mkdir(R + '/other'); values = {path: cold(path, 2 * MIB) for path in (M + '/k', R + '/other/k')}",
    );
    peer
}

fn assert_is_served(neighbour: &mut Peer) {
    neighbour.run("assert all(load(path, os.O_DIRECT) == data for path, data in values.items())");
    neighbour.run("store(R + '/other/new', mmap.mmap(-1, MIB), os.O_WRONLY | os.O_DIRECT)");
}

#[test]
fn writers_on_a_full_tenant_delete_their_victims_together() {
    let Some(m) = copying() else { return };
    let mut writers = loader(&m);
    writers.run("for n in range(100): write(f'{M}/old{n}', bytes(8192))");
    let mut neighbour = neighbour(&m);
    let victims = Barrier::at(&m, "evict.record");
    let quota = format!("{}KiB", 100 * 8 + 2048);
    fencefs(["quota", m.mnt.to_str().unwrap(), "--tenant", "default", &quota]).ok();
    start_crowd(&mut writers, 80, "write(f'{M}/new{n}', bytes(8192))");
    let held = victims.hold(64);
    assert_is_served(&mut neighbour);
    drop(held);
    writers.run("list(results)");
}

#[test]
fn stuck_writes_hold_up_no_load_and_no_other_tenant() {
    let Some(m) = copying() else { return };
    let mut neighbour = neighbour(&m);
    let mut writers = loader(&m);
    let writes = Barrier::at(&m, "write.data");
    start_crowd(&mut writers, 80, "store(f'{M}/{n}', mmap.mmap(-1, 4096), os.O_WRONLY | os.O_DIRECT)");
    let held = writes.hold(64);
    wait_until_stuck(&m, &writers);
    // The rename of a directory always runs on the pool, and look-ups beside it wait for it.
    neighbour.run("os.mkdir(M + '/a'); os.rename(M + '/a', M + '/b')");
    assert_is_served(&mut neighbour);
    drop(held);
    writers.run("list(results)");
}

#[test]
fn the_readers_of_one_tenant_each_read_ahead() {
    let Some(m) = copying() else { return };
    let mut readers = loader(&m);
    readers.run("data = cold(M + '/k', 6 * MIB)");
    let parts = Barrier::at(&m, "read.part");
    start_crowd(&mut readers, 2, "load(M + '/k', os.O_DIRECT) == data");
    drop(parts.hold(12));
    readers.run("assert all(results)");
}
