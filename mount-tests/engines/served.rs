//! The share that was served is hits / (hits + puts), whatever an engine looks up.

use std::fs;

use serde_json::json;

use super::engine;
use crate::harness::{each, fencefs};

#[test]
fn the_share_served_counts_each_put_once_and_no_miss() {
    each(|m| {
        assert_eq!(m.status()["served"]["ratio"], json!(null));
        let mut a = engine(m);
        a.run("A, B = R + '/a/', R + '/b/'; os.mkdir(A); os.mkdir(B)");
        a.run("put_renamed(A + 'deep/k', b'v'); store(B + 'k', b'v', os.O_WRONLY)");
        a.run("for n in range(72): get(f'{A}state-{n}')");
        a.run("for n in range(3): get(A + 'deep/k')");
        a.run("os.utime(B + 'k')");

        let of_a = json!({"ratio": 0.75, "hits": 3, "puts": 1});
        let tenants = json!({"a": of_a, "b": {"ratio": 0.0, "hits": 0, "puts": 1},
            "default": {"ratio": null, "hits": 0, "puts": 0}});
        assert_eq!(m.status()["served"], json!({"ratio": 0.6, "hits": 3, "puts": 2, "tenants": tenants}));
        let own: serde_json::Value =
            serde_json::from_slice(&fs::read(m.mnt.join("a/.fencefs/status")).unwrap()).unwrap();
        assert_eq!(own["served"], json!({"ratio": 0.75, "hits": 3, "puts": 1, "tenants": {"a": of_a}}));

        let text = fencefs(["status".as_ref(), m.mnt.as_os_str()]).ok();
        assert!(text.contains("  3 of 5 (60 %) served, 2 puts\n"), "{text}");
        assert!(text.lines().any(|line| line.starts_with("a ") && line.ends_with(" 75 %")), "{text}");
        let metrics = fs::read_to_string(m.mnt.join(".fencefs/metrics")).unwrap();
        assert!(metrics.contains("\nfencefs_tenant_publications_total{tenant=\"a\"} 1\n"), "{metrics}");
    });
}
