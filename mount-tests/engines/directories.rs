//! Directories never end a cache.

use std::time::Duration;

use super::engine;
use crate::harness::{Builder, Mount, can_mount, wait_until};

const FIXED_SET: &str =
    "fixed = [f'{M}/a_fixed_set_with_a_name_that_takes_a_block/{n:02x}' for n in range(256)]
for path in fixed: os.makedirs(path)";

fn shrinks_to(m: &Mount, most: u64) -> bool {
    wait_until(Duration::from_secs(120), || m.status_number("directories") <= most)
}

#[test]
fn directories_on_demand_leave_the_quota_to_values_and_a_fixed_set_stays() {
    if !can_mount() {
        return;
    }
    let mut m = Builder::new().size("16MiB").mount();
    let mut a = engine(&m);
    a.run("for n in range(800): put_renamed(spread(n), bytes(65536))");
    a.run(FIXED_SET);
    a.run("for n in range(800, 2400): put_renamed(spread(n), bytes(65536))");
    assert!(m.status_number("directory_bytes") <= (256 + 140) * 4096, "{}", m.status());
    assert!(m.status_number("keys") >= 190, "{}", m.status());
    assert!(shrinks_to(&m, 3000), "{}", m.status());
    let listing =
        "sorted((p, os.stat(p).st_mode) for p in map(os.path.dirname, map(spread, range(2300, 2400))))";
    let before = a.run(listing);
    m.crash();
    assert_eq!(a.run("all(map(os.path.isdir, fixed))"), true);
    assert_eq!(a.run(listing), before);
}

#[test]
fn empty_directories_with_records_go_under_pressure_alone_and_the_widest_layout_first() {
    if !can_mount() {
        return;
    }
    let mut m = Builder::new().size("64MiB").mount();
    let mut a = engine(&m);
    a.run(FIXED_SET);
    a.run("for n in range(1500): os.makedirs(os.path.dirname(spread(n)), exist_ok=True)");
    let made = m.status_number("directories");
    m.remount();
    assert_eq!(m.status_number("directories"), made);
    if m.status_number("directory_bytes") < 1500 * 4096 {
        return eprintln!("skipped: directory records take no block here");
    }
    a.run("for n in range(64): write(flat(n), bytes(1 << 20))");
    assert!(
        wait_until(Duration::from_secs(120), || m.status_number("directories") < made - 500),
        "{}",
        m.status()
    );
    assert_eq!(a.run("all(map(os.path.isdir, fixed))"), true);
}

#[test]
fn a_tenant_that_never_evicts_keeps_every_directory_through_a_crash() {
    if !can_mount() {
        return;
    }
    let mut m = Builder::new().size("64MiB").mount();
    m.control("quota tenant=default bytes=32MiB evict=never").0.unwrap();
    engine(&m).run("for n in range(200): put_renamed(spread(n), b'v'); os.unlink(spread(n))");
    let made = m.status_number("directories");
    m.crash();
    assert!(made > 390 && m.status_number("directories") == made, "{made}: {}", m.status());
}
