//! A put that finds no room is counted once, for its tenant and its cause.

use std::fs;

use serde_json::{Value, json};

use crate::harness::{BINARY, Mount, each_with};

/// Puts as engines do, and returns how many of the puts failed.
const PUTS: &str = "def puts(tenant, count, size):
    failed = 0
    for n in range(count):
        key = f'{R}/{tenant}/{size}-{n}'
        try: write(key + '.tmp', b'x' * size); os.rename(key + '.tmp', key)
        except OSError:
            failed += 1
            if os.path.exists(key + '.tmp'): os.unlink(key + '.tmp')
    return failed";

/// The causes for which a tenant's puts were refused, with their counts.
fn refused(m: &Mount, tenant: &str) -> Value {
    let status = m.status();
    let entry = status["tenants"].as_array().unwrap().iter().find(|it| it["name"] == tenant).unwrap();
    let mut causes = entry["refused_puts"].as_object().unwrap().clone();
    causes.retain(|_, count| *count != 0);
    causes.into()
}

#[test]
fn a_refused_put_is_counted_by_cause_and_lowers_the_hit_ratio() {
    each_with(
        |builder| builder.size("40M"),
        |m| {
            let quota = format!("{BINARY} quota $R --tenant");
            m.shell(&format!(
                "mkdir $R/full $R/large $R/starved $R/small
                 {quota} full 4M --evict never; {quota} large 32M --reserve 32M --ttl 37m; {quota} small 2M"
            ))
            .ok();
            let mut peer = m.peer();
            peer.run(PUTS);
            assert_eq!(peer.int("puts('large', 30, 1 << 20)"), 0);
            let failed = peer.int("puts('full', 8, 1 << 20)");
            assert!(failed >= 4);
            assert_eq!(peer.int("puts('starved', 3, 8 << 20)"), 3);
            assert_eq!(refused(m, "full"), json!({"tenant_quota": failed}));
            assert_eq!(refused(m, "starved"), json!({"reserves": 3}));
            assert_eq!(refused(m, "large"), json!({}));

            peer.run("read(R + '/full/1048576-0'); read(R + '/full/1048576-0')");
            let served = &m.status()["served"];
            assert_eq!(served["tenants"]["full"], json!({"ratio": 0.2, "hits": 2, "puts": 8}));
            assert_eq!((&served["tenants"]["starved"]["puts"], &served["puts"]), (&json!(3), &json!(41)));
            let metrics = fs::read_to_string(m.mnt.join(".fencefs/metrics")).unwrap();
            for sample in [
                r#"fencefs_tenant_refused_puts_total{tenant="starved",cause="reserves"} 3"#,
                r#"fencefs_tenant_puts_total{tenant="starved"} 3"#,
                r#"fencefs_tenant_publications_total{tenant="starved"} 0"#,
                "fencefs_puts_total 41",
            ] {
                assert!(metrics.lines().any(|line| line == sample), "{sample}: {metrics}");
            }

            assert_eq!(peer.int("puts('small', 6, 1 << 19)"), 0);
            m.shell(&format!(
                "{BINARY} status $R > $W/status; {BINARY} doctor $R > $W/doctor || true; cat $W/status $W/doctor >&2
                 grep -q \"tenant starved: 3 puts refused.*3 for other tenants' reserves\" $W/status
                 grep -q '^large .*reserve 32 MiB  time to live 2220 s' $W/status
                 grep -q '^small .*evicted: tenant quota' $W/status
                 grep -q \"^warning.*tenant starved .*other tenants' reserves\" $W/doctor"
            ))
            .ok();
        },
    );
}
