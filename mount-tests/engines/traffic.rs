//! Each tenant's bytes read and written and its evictions, in the status, its text and the metrics.

use std::fs;

use serde_json::{Value, json};

use super::engine;
use crate::harness::{Mount, each, fencefs};

/// A tenant's line of the status.
fn line_of(m: &Mount, tenant: &str) -> Value {
    let status = m.status();
    status["tenants"].as_array().unwrap().iter().find(|line| line["name"] == tenant).unwrap().clone()
}

/// Waits for these members of a tenant's line. An edit counts at its RELEASE, for which close(2) does not wait.
#[track_caller]
fn expect(m: &Mount, tenant: &str, members: &Value) {
    m.wait_for_rest();
    let line = line_of(m, tenant);
    for (name, value) in members.as_object().unwrap() {
        assert_eq!(line.get(name), Some(value), "{name} in {line}");
    }
}

/// Evicts every key. A key is not evicted until the RELEASE of its last close has arrived.
fn evict_all(m: &Mount) {
    m.wait_for_rest();
    assert_eq!(m.control("evict to=0").1["keys"], 0, "{}", m.status());
}

#[test]
fn each_tenant_has_its_own_bytes_read_written_and_evicted_unread() {
    each(|m| {
        let mut a = engine(m);
        a.run("import time; A, B = R + '/a/', R + '/b/'; os.mkdir(A); os.mkdir(B)");
        a.run("put_renamed(A + 'read', b'v' * 10000); put_renamed(A + 'touched', b'v' * 20000)");
        a.run("store(A + 'old', b'v' * 40000, os.O_WRONLY); store(B + 'k', b'v' * 300, os.O_WRONLY)");
        // The second open finds the inode open already.
        a.run("held = os.open(A + 'read', os.O_RDONLY); get(A + 'read'); os.close(held)");
        a.run("os.close(os.open(A + 'touched', os.O_WRONLY)); os.utime(A + 'touched')");
        a.run("os.utime(A + 'old', (time.time(), time.time() - 7200)); get(B + 'k', os.O_RDWR)");
        let untouched = json!({"hits": 2, "read_bytes": 20_000, "written_bytes": 70_000, "evicted_keys": 0,
            "evicted_bytes": 0, "evicted_unread_bytes": 0, "eviction_age_seconds": null});
        expect(m, "a", &untouched);
        expect(m, "b", &json!({"hits": 1, "read_bytes": 300, "written_bytes": 300}));
        a.run("store(B + 'k', b'v' * 50, os.O_WRONLY | os.O_APPEND)");
        expect(m, "b", &json!({"hits": 1, "read_bytes": 300, "written_bytes": 350}));

        let allocated =
            a.int("sum(os.stat(A + name).st_blocks for name in os.listdir(A) if name[0] != '.') * 512");
        let unread = allocated - a.int("os.stat(A + 'read').st_blocks * 512");
        evict_all(m);
        let evicted = json!({"evicted_keys": 3, "evicted_bytes": allocated, "evicted_unread_bytes": unread});
        expect(m, "a", &evicted);
        expect(m, "b", &json!({"evicted_keys": 1, "evicted_unread_bytes": 0}));
        let ages = &line_of(m, "a")["eviction_age_seconds"];
        let seconds = |name: &str| ages[name].as_u64().unwrap();
        assert_eq!(ages["count"], 3);
        assert!((2400..2700).contains(&seconds("mean")) && (7200..7500).contains(&seconds("max")), "{ages}");

        let metrics = fs::read_to_string(m.mnt.join("a/.fencefs/metrics")).unwrap();
        for sample in [
            r#"read_bytes_total{tenant="a"} 20000"#,
            r#"written_bytes_total{tenant="a"} 70000"#,
            r#"evictions_total{tenant="a"} 3"#,
            &format!(r#"evicted_bytes_total{{tenant="a"}} {allocated}"#),
            &format!(r#"evicted_unread_bytes_total{{tenant="a"}} {unread}"#),
            r#"eviction_age_seconds_bucket{tenant="a",le="3600"} 2"#,
            r#"eviction_age_seconds_bucket{tenant="a",le="10800"} 3"#,
            r#"eviction_age_seconds_count{tenant="a"} 3"#,
        ] {
            assert!(metrics.contains(&format!("\nfencefs_tenant_{sample}\n")), "{sample}: {metrics}");
        }
        assert!(!metrics.contains(r#"tenant="b""#), "{metrics}");
        let text = fencefs(["status".as_ref(), m.mnt.join("a").as_os_str()]).ok();
        let last_row: Vec<_> = text.lines().last().unwrap().split_whitespace().collect();
        assert_eq!(last_row[..7], ["a", "2", "19.5", "KiB", "68.4", "KiB", "3"], "{text}");

        // The new tenant may get the number of the removed one.
        a.run("os.rmdir(A); os.mkdir(A)");
        expect(m, "a", &json!({"read_bytes": 0, "written_bytes": 0, "eviction_age_seconds": null}));
    });
}

#[test]
fn a_value_from_before_the_start_has_an_age_and_does_not_count_as_unread() {
    each(|m| {
        fs::write(m.key("k"), [7; 5000]).unwrap();
        m.remount();
        evict_all(m);
        expect(m, "default", &json!({"written_bytes": 0, "evicted_keys": 1, "evicted_unread_bytes": 0}));
        assert_eq!(line_of(m, "default")["eviction_age_seconds"]["count"], 1);
    });
}

/// Every key has a node, so its size is most of the daemon's memory.
#[test]
fn the_counts_take_no_room_in_a_node() {
    assert_eq!(fencefs::internal::NODE_BYTES, 88);
}
