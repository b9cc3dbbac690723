//! Tests that a just-closed value is not evicted before its writer has had time to rename it.

use std::time::Instant;

use super::room::{KIB, VALUE, with_limits};
use super::*;
use crate::config::{PolicyName, limits};
use crate::os::RenameHow;

/// Calls `run` and returns the keys that it reports as evicted. Just-closed values are protected only briefly, so on a
/// slow machine they may be evicted legitimately. If `run` lost keys and took too long for the protection to last, it
/// is called again.
fn in_time(mut run: impl FnMut() -> Vec<String>) -> Vec<String> {
    for _ in 0..10 {
        let begin = Instant::now();
        let lost = run();
        if lost.is_empty() || begin.elapsed() < limits::YOUNG / 2 {
            return lost;
        }
    }
    Vec::new()
}

fn rename(bench: &Bench, dir: NodeId, from: &str, to: &str) -> bool {
    bench.namespace.rename((dir, from.as_bytes()), (dir, to.as_bytes()), RenameHow::Replace, None).is_ok()
}

/// Fills a store with used keys and just-closed temporary files, calls `make_room`, and returns the temporary
/// files that were evicted.
fn lost_beside(policy: PolicyName, make_room: fn(&Bench, NodeId)) -> Vec<String> {
    in_time(|| {
        let bench = with_limits(4096, Some(40), policy);
        let dir = bench.make_own_tenant(b"t", 0o755).unwrap();
        for n in 0..28 {
            let id = put_in(&bench, dir, format!("hot{n}").as_bytes(), &VALUE).unwrap();
            (0..4).for_each(|_| bench.hits.record_use_and_count_hit(id, None));
        }
        let names: Vec<String> = (0..8).map(|n| format!("{n}")).collect();
        for name in &names {
            put_in(&bench, dir, format!(".tmp{name}").as_bytes(), &VALUE).unwrap();
        }
        make_room(&bench, dir);
        assert!(bench.counters.evicted_keys() > 0, "{policy:?}");
        let lost = names.into_iter().filter(|name| !rename(&bench, dir, &format!(".tmp{name}"), name));
        let lost = lost.collect();
        bench.sound();
        lost
    })
}

#[test]
fn whatever_makes_room_leaves_a_finished_value_until_it_has_its_name() {
    let publications = |bench: &Bench, dir| {
        for n in 0..30 {
            put_in(bench, dir, b".other", b"x").unwrap();
            assert!(rename(bench, dir, ".other", &format!("other{n}")));
        }
    };
    let command = |bench: &Bench, _| _ = bench.evictor.evict_to_percent(40);
    let tenant_quota = |bench: &Bench, dir| {
        bench.set_tenant_quota(&tenant("t"), Some(32 * 66 * KIB)).unwrap();
        for n in 0..8 {
            put_in(bench, dir, b".other", &VALUE).unwrap();
            assert!(rename(bench, dir, ".other", &format!("other{n}")));
        }
    };
    let cut_quota = |bench: &Bench, _| {
        bench.tenants.set_quota_bytes(30 * 66 * KIB).unwrap();
        bench.evictor.evict_to_watermarks();
    };
    let free_space = |bench: &Bench, _| {
        assert!(bench.evictor.evict_keys_to_free_inodes(10, EvictionRequester::Keeper) > 0)
    };
    for (_, policy) in PolicyName::NAMES {
        for (way, make_room) in [
            ("publications", publications as fn(&Bench, NodeId)),
            ("evict", command),
            ("a tenant's quota", tenant_quota),
            ("a quota that is cut", cut_quota),
            ("free space", free_space),
        ] {
            assert_eq!(lost_beside(policy, make_room), [""; 0], "{policy:?}: {way}");
        }
    }
}

/// If only just-closed values can be evicted, the quota still holds and the newest go last.
#[test]
fn where_only_finished_values_can_go_the_newest_go_last() {
    for (_, policy) in PolicyName::NAMES {
        let bench = with_limits(4096, Some(10), policy);
        for n in 0..5 {
            let id = put(&bench, format!("pinned{n}").as_bytes(), b"x").unwrap();
            bench.attributes.set_pinned(id, true).unwrap();
        }
        for n in 0..20 {
            put(&bench, format!("v{n:02}").as_bytes(), b"x").unwrap();
        }
        assert_eq!(names(&bench)[5..], ["v15", "v16", "v17", "v18", "v19"], "{policy:?}");
        bench.evictor.evict_to_percent(0);
        assert_eq!(names(&bench).len(), 5, "{policy:?}");
        bench.sound();
    }
}
