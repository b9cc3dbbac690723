//! (tests) The status and the result of a check, as people read them.

use super::*;
use crate::error::assert_refused;

#[test]
fn a_status_for_people() {
    let text = r#"{"name":"fencefs","version":"0.8.0","storage_id":"u","state":"ready","coordinator":"local",
        "passthrough":true,"event_loops":2,"keeps_awake":"event_loop",
        "quota_bytes":2147483648,"used_bytes":1073741824,"keys":12,"evict":"lru",
        "evicted_keys":3,"evictions":{"expired":0,"free_space":1,"quota":2},"eviction_errors":0,"hits":30,"misses":10,
        "served":{"hits":30,"puts":10,"tenants":{}},
        "quarantined":1,"staged_bytes":0,"generation":7,"pending_requests":0,"last_error":null,
        "tenants":[{"name":"default","epoch":0,"state":"ready","keys":12,"bytes":1073741824,"quota_bytes":null},
                   {"name":"a-long-name","epoch":7,"state":"removing","keys":0,"bytes":0,"quota_bytes":1024,"evict":"never"}]}"#;
    let expected = "\
state             ready
used              1 GiB of 2 GiB (50 %)
keys              12
staged            0 B
hits              30 of 40 (75 %) served, 10 puts
misses            10 look-ups of missing names
evicted           3 keys (lru): free space 1, quota 2
quarantined       1 invalid record
passthrough       on
event loops       2; one polls after a request
coordinator       local
generation        7
removals pending  0
storage           u
version           0.8.0

TENANT       STATE     EPOCH  KEYS   USED  QUOTA
default      ready         0    12  1 GiB      -
a-long-name  removing      7     0    0 B  1 KiB  never evicts

TENANT       HITS  READ  WRITTEN  EVICTIONS  EVICTED  NEVER READ  MEAN AGE  SERVED
default         0     -      0 B          0      0 B         0 B         -       -
a-long-name     0     -      0 B          0      0 B         0 B         -       -
";
    assert_eq!(human_readable(&parse_status(text).unwrap(), 0), expected);
}

#[test]
fn the_share_served_leaves_out_the_misses() {
    let text = r#"{"hits":30,"misses":72,"tenants":[{"name":"a","hits":30,"read_bytes":0},{"name":"idle"}],
        "served":{"hits":30,"puts":10,"tenants":{"a":{"hits":30,"puts":2},"idle":{"hits":0,"puts":0}}}}"#;
    let shown = human_readable(&parse_status(text).unwrap(), 0);
    let head = "hits    30 of 40 (75 %) served, 10 puts\nmisses  72 look-ups of missing names\n";
    assert!(shown.starts_with(head), "{shown}");
    let last_cells: Vec<_> =
        shown.lines().rev().take(3).filter_map(|line| line.rsplit("  ").next()).collect();
    assert_eq!(last_cells.iter().map(|cell| cell.trim()).collect::<Vec<_>>(), ["-", "93 %", "SERVED"]);
}

#[test]
fn a_check_says_what_is_wrong_and_what_to_do() {
    let describe_check = |text: &str| describe_check(&serde_json::from_str(text).unwrap());
    let sound = describe_check(r#"{"ok":true,"keys":3,"faults":[]}"#).unwrap();
    assert_eq!(sound, ("3 keys checked: the accounting is correct\n".to_owned(), true));
    let (said, sound) = describe_check(r#"{"ok":true,"keys":3,"faults":["a is 1, not 2","b"]}"#).unwrap();
    assert!(said.starts_with("a is 1, not 2\nb\n") && said.contains("mount again") && !sound, "{said}");
    assert_refused(describe_check(r#"{"ok":true}"#), "lacks the member `faults`");
}

#[test]
fn a_fleet_has_a_line_a_storage() {
    let text = r#"{"fleet":[
        {"storage":"one","host":"h","state":"present","last_contact_ms":5,"applied":{"global":7,"tenants":{"a":9}}},
        {"storage":"other","host":"h2","state":"absent","last_contact_ms":5000,"applied":{"global":0,"tenants":{}}}]}"#;
    let expected = "
STORAGE  HOST  CONTACT                       APPLIED
one      h     present                       global 7, a 9
other    h2    absent, last contact 5 s ago  global 0
";
    assert_eq!(human_readable(&parse_status(text).unwrap(), 10_000), expected);
    let without = parse_status(r#"{"fleet_error":"no etcd answers"}"#).unwrap();
    assert!(human_readable(&without, 0).contains("cannot be shown: no etcd answers"));
}

#[test]
fn what_is_wrong_with_a_fleet_has_a_line_each() {
    let text = r#"{"last_error":"no","last_error_ms":1000,"coordinator":"etcd://h:1/p","coordinator_state":"full",
        "coordinator_error":"no space","coordinator_error_ms":5000,"coordinator_advice":null,"storages_present":2,"storages_absent":1}"#;
    let expected = "\
last error      no (9 s ago)
coordinator     etcd://h:1/p
coordinator is  full, for 5 s: no space
fleet           2 present, 1 absent: removals wait for them
";
    assert_eq!(human_readable(&parse_status(text).unwrap(), 10_000), expected);
    let well =
        r#"{"coordinator_state":"ready","coordinator_error":null,"storages_present":2,"storages_absent":0}"#;
    assert_eq!(human_readable(&parse_status(well).unwrap(), 0), "fleet  2 present\n");
}

#[test]
fn the_fleet_is_counted_as_it_is_listed() {
    let mut status = parse_status(r#"{"storages_present":2,"storages_absent":0}"#).unwrap();
    add_fleet_to_status(
        &mut status,
        parse_status(r#"[{"state":"present"},{"state":"absent"},{"state":"retired"}]"#).unwrap(),
    )
    .unwrap();
    assert!(
        human_readable(&deserialize_reply(&status).unwrap(), 0).starts_with("fleet  1 present, 1 absent"),
        "{status}"
    );
}

#[test]
fn what_is_missing_is_left_out() {
    let shown = |text: &str| human_readable(&parse_status(text).unwrap(), 0);
    assert_eq!(shown("{}"), "");
    assert_eq!(shown(r#"{"state":"failed","last_error":"a\nb"}"#), "state       failed\nlast error  a; b\n");
    assert_eq!(shown(r#"{"used_bytes":1,"quota_bytes":0}"#), "used  1 B\n");
    assert_refused(parse_status::<Value>("no json"), "not valid JSON");
}
