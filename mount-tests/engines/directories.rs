//! Directories never end a cache.

use std::time::Duration;

use super::engine;
use crate::harness::{Builder, Mount, can_mount, each, fencefs, wait_until};

const FIXED_SET: &str =
    "fixed = [f'{M}/a_fixed_set_with_a_name_that_takes_a_block/{n:02x}' for n in range(256)]
for path in fixed: os.makedirs(path)";

fn remove_all(m: &Mount, scope: &str) {
    fencefs(["remove-all", m.mnt.to_str().unwrap(), scope]).ok();
}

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

#[test]
fn a_removal_keeps_the_directories_of_a_tenant_that_asks_for_it() {
    each(|m| {
        let mut a = engine(m);
        a.run("os.mkdir(R + '/b'); os.makedirs(R + '/b/d/e'); os.makedirs(M + '/d/e'); os.chmod(M + '/d', 0o750); os.chown(M + '/d/e', 7, 8)");
        a.run("os.setxattr(M, 'user.fencefs.keep_directories', b'1'); write(M + '/d/e/k', b'old')");
        assert_eq!(a.error("os.setxattr(M + '/d', 'user.fencefs.keep_directories', b'1')"), "EPERM");
        assert_eq!(a.error("os.setxattr(M, 'user.fencefs.keep_directories', b'yes')"), "EINVAL");
        let tree =
            "str([(path[len(R):], files) for top in (M, R + '/b') for path, _, files in os.walk(top)])";
        for scope in ["--global", "--tenant=default"] {
            remove_all(m, scope);
            assert_eq!(
                a.text(tree),
                "[('/default', []), ('/default/d', []), ('/default/d/e', []), ('/b', [])]"
            );
            m.crash();
            assert_eq!(
                a.text("str((oct(os.stat(M + '/d').st_mode), os.stat(M + '/d/e')[4:6]))"),
                "('0o40750', (7, 8))"
            );
            a.run("write(M + '/d/e/k', b'new')");
        }
        assert_eq!(a.text("os.getxattr(M, 'user.fencefs.keep_directories')"), "1");
        a.run("os.setxattr(M, 'user.fencefs.keep_directories', b'0')");
        remove_all(m, "--tenant=default");
        assert_eq!(a.text("str(os.listdir(M))"), "[]");
    });
}

#[test]
fn kept_directories_outlast_removals_that_follow_each_other_and_a_crash() {
    if !can_mount() {
        return;
    }
    let mut m = Builder::new().mount();
    let mut a = engine(&m);
    a.run(FIXED_SET);
    a.run("os.setxattr(M, 'user.fencefs.keep_directories', b'1')");
    for _ in 0..4 {
        m.control("remove-all tenant=default").0.unwrap();
        remove_all(&m, "--tenant=default");
    }
    m.crash();
    assert_eq!(a.int("sum(map(os.path.isdir, fixed))"), 256);
}

#[test]
fn a_tenant_keeps_its_directories_open_to_its_group_and_tells_when_one_was_closed() {
    each(|m| {
        let mut a = engine(m);
        a.run(
            "G = 'user.fencefs.group_directories'; os.chown(M, 0, 9); os.chmod(M, 0o2770); os.umask(0o022)",
        );
        let made = |name| format!("os.mkdir(M + '/{name}') or '%o %d' % os.stat(M + '/{name}')[0:6:5]");
        let state = "os.getxattr(M, G)";
        assert_eq!([a.text(state), a.text(&made("before"))], ["off", "42755 9"]);
        assert_eq!(a.error("os.setxattr(M, G, b'1')"), "EINVAL");
        assert_eq!(a.error("os.setxattr(M + '/before', G, b'all')"), "EPERM");
        a.run("os.setxattr(M, G, b'all')");
        m.crash();
        assert_eq!([a.text(&made("d")), a.text(&made("d/e"))], ["42775 9"; 2]);
        a.run("write(M + '/d/k', b'v'); os.chmod(M + '/d/k', 0o600); os.chown(M + '/d', 7, 9); os.chmod(M + '/d', 0o2770)");
        assert_eq!(a.text(state), "all");
        for closing in ["os.chmod(M + '/d/e', 0o2750)", "os.chown(M + '/d', -1, 8)", "os.chown(M, -1, 8)"] {
            a.run(&format!("os.setxattr(M, G, b'all'); {closing}"));
            assert_eq!(a.text(state), "new", "{closing}");
        }
        a.run("os.setxattr(M, G, b'off')");
        assert_eq!(a.text(&made("after")), "42755 8");
    });
}
