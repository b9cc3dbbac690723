//! Hosts that differ give the same answers.

use std::fs;

use serde_json::{Value, json};

use super::etcd::Cluster;
use super::{PATIENCE, fill, has, listed, request, storage_id, submit, wait_complete};
use crate::harness::{BINARY, Builder, Mount, can_mount, wait_until};
use crate::removal::{epoch, tenant};

/// The URL of a new fleet.
fn cluster() -> Option<(Cluster, String)> {
    let cluster = can_mount().then(|| Cluster::start(1))??;
    let url = cluster.coordinator();
    Some((cluster, url))
}

fn host(url: &str, name: &str) -> Builder {
    Builder::new().arg("--coordinator").arg(url).env("FENCEFS_NODE_NAME", name)
}

/// Waits until a request has failed on another host, and returns why. Only `asker` may have acknowledged it.
pub(super) fn failure(asker: &Mount, generation: u64) -> String {
    let mut seen = Value::Null;
    let has_failed = wait_until(PATIENCE, || {
        seen = request(asker, generation);
        assert_ne!(seen["state"], "complete", "{seen}");
        seen["last_error"].is_string() && listed(&seen, "acked") == [storage_id(asker)]
    });
    assert!(has_failed, "{seen}");
    seen["last_error"].as_str().unwrap().to_owned()
}

#[test]
fn a_pool_on_another_host_holds_a_global_removal_up_even_after_a_restart() {
    let Some((_cluster, url)) = cluster() else { return };
    let legacy = tempfile::tempdir().unwrap();
    fs::create_dir(legacy.path().join("file_per_key_dir")).unwrap();
    fs::write(legacy.path().join("file_per_key_dir/notes"), "n").unwrap();
    let pool = legacy.path().join("kv_cache.data");
    fs::write(&pool, "values").unwrap();
    let asker = host(&url, "asker").mount();
    let mut holder = host(&url, "holder").arg("--attach-legacy").arg(legacy.path()).mount();
    holder.umount();
    let generation = submit(&asker, "scope=global");
    holder.mount();
    let why = failure(&asker, generation);
    assert!(
        why.starts_with("at holder: UNSUPPORTED_LOCAL_CLEANUP") && why.contains("kv_cache.data"),
        "{why}"
    );
    fs::remove_file(pool).unwrap();
    assert_eq!(wait_complete(&asker, generation)["left_alone"], 1);
}

#[test]
fn the_requester_learns_what_another_host_has_left() {
    let Some((_cluster, url)) = cluster() else { return };
    let [asker, holder] = ["asker", "holder"].map(|name| host(&url, name).mount());
    fill(&asker);
    holder.shell("echo n > $S/data/t/default/0/foreign").ok();
    let said = asker.shell(&format!("{BINARY} remove-all $R --global")).ok();
    assert!(said.contains("complete\nleft in the quarantine on host holder: 1 file "), "{said}");
    let left = |scope| wait_complete(&asker, submit(&asker, scope))["quarantined"].take();
    let path = "data/.quarantine/default.*";
    assert_eq!(
        left("tenant=default"),
        json!([{ "storage": storage_id(&holder), "host": "holder", "files": 1, "path": path }])
    );
    assert_eq!(left("tenant=other"), json!([]));
    holder.shell(&format!("rm $S/{path}")).ok();
    assert_eq!(left("tenant=default"), json!([]));
}

#[test]
fn a_host_that_joins_late_has_the_epochs_of_the_others_and_keeps_its_values() {
    let Some((_cluster, url)) = cluster() else { return };
    let early = host(&url, "early").mount();
    fill(&early);
    for scope in ["scope=global", "tenant=default"] {
        wait_complete(&early, submit(&early, scope));
    }
    let mut late = Builder::new().mount();
    fill(&late);
    late.set_arg("--coordinator", &url);
    for _ in 0..2 {
        late.remount();
        assert!(has(&late, "default"));
        assert_eq!(["other", "default"].map(|name| epoch(&late, name)), [1, 2]);
        assert_eq!(tenant(&late, "default")["epoch"], 2);
    }
    let mut writer = late.peer();
    writer.run(
        "def put(epoch):
    with open(M + '/k', 'wb') as file: os.setxattr(file.fileno(), 'user.fencefs.epoch', epoch); file.write(b'v')",
    );
    assert_eq!(writer.error("put(b'0')"), "ESTALE");
    writer.run("put(b'2')");
    assert_eq!(writer.text("os.getxattr(M + '/k', 'user.fencefs.epoch')"), "2");
}
