//! Hits and misses are what the client saw.

use super::engine;
use crate::harness::each;

#[test]
fn each_way_to_put_counts_one_miss_for_a_missing_key_and_one_hit_for_a_read() {
    each(|m| {
        let mut a = engine(m);
        let mut first = 0;
        for (path, put) in [
            ("flat", "put_renamed(path, b'v')"),
            ("flat", "put_renamed(path, b'v', os.O_WRONLY | os.O_TRUNC)"),
            ("spread", "put_renamed(path, b'v')"),
            ("flat", "store(path, b'v', os.O_WRONLY | os.O_EXCL)"),
            ("flat", "store(path, b'v', os.O_RDWR)"),
        ] {
            // The first put shows the daemon how this thread writes.
            a.run(&format!("path = {path}({first}); {put}"));
            let before = ["hits", "misses"].map(|name| m.status_number(name));
            a.run(&format!(
                "for path in 2 * [{path}({first} + n) for n in range(1, 51)]:\n if not get(path): {put}"
            ));
            let after = ["hits", "misses"].map(|name| m.status_number(name));
            assert_eq!([after[0] - before[0], after[1] - before[1]], [50, 50], "{path}: {put}");
            first += 100;
        }
    });
}

#[test]
fn writes_are_neither_hits_nor_misses_and_tenants_have_their_own_counts() {
    each(|m| {
        let mut a = engine(m);
        a.run("os.mkdir(R + '/b'); write(R + '/b/k', b'v'); read(R + '/b/k'); get(R + '/b/none')");
        a.run("for n in 2 * list(range(20)): write(flat(n), b'v' * 1000)");
        a.run("os.utime(flat(0), ns=(0, 0)); store(flat(0), b'in place', os.O_RDWR)");
        a.run("get(flat(1), os.O_RDWR); get(flat(99))");
        let counts = || {
            let metrics = std::fs::read_to_string(m.key("../.fencefs/metrics")).unwrap();
            [
                "hits_total{tenant=\"b\"} 1",
                "misses_total{tenant=\"b\"} 1",
                "hits_total{tenant=\"default\"} 1",
                "misses_total{tenant=\"default\"} 1",
            ]
            .map(|line| metrics.contains(&format!("fencefs_tenant_{line}\n")))
        };
        // A read through O_RDWR counts at its RELEASE, for which close(2) does not wait.
        assert!(
            crate::harness::wait_until(std::time::Duration::from_secs(30), || counts() == [true; 4]),
            "{}",
            m.status()
        );
    });
}
