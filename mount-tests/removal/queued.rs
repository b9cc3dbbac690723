//! Calls that wait for a removal, or for records to follow a renamed directory, hold no lock that others need.

use std::time::Duration;

use crate::barrier::{Barrier, wait_until_stuck};
use crate::harness::{Builder, Mount, each_with, wait_until};
use crate::machine::can_mount;
use crate::removal::{Control, PATIENCE, tenant};

/// How many requests of a kind the daemon has answered.
fn answered(m: &Mount, operation: &str) -> u64 {
    let metrics = std::fs::read_to_string(m.mnt.join(".fencefs/metrics")).unwrap();
    let name = format!("fencefs_request_duration_seconds_count{{operation=\"{operation}\"}} ");
    metrics.lines().find_map(|line| line.strip_prefix(&name)).unwrap().parse().unwrap()
}

fn begin_removal(m: &Mount) {
    m.shell("mkdir $R/a; echo v > $R/a/old").ok();
    Control::open(m).ask("remove-all tenant=a");
    assert!(wait_until(PATIENCE, || tenant(m, "a")["state"] != "ready"));
}

/// The removal never ends, so a call that waited under the directory's lock would keep all others out.
#[test]
fn writers_wait_side_by_side_and_look_ups_pass_them() {
    each_with(
        |b: Builder| b.arg("--fence-wait=1h").env("FAILPOINTS", "removal.delete=pause"),
        |m| {
            begin_removal(m);
            let before = answered(m, "create") + answered(m, "mkdir");
            let mut writers = [m.peer(), m.peer(), m.peer()];
            writers[0].begin("write(R + '/a/k', b'x')");
            writers[1].begin("os.mkdir(R + '/a/d')");
            writers[2].begin("os.chdir(R + '/a'); write('bare', b'x')");
            assert!(wait_until(PATIENCE, || answered(m, "create") + answered(m, "mkdir") == before + 3));
            m.shell("[ ! -e $R/a/missing ]; [ -z \"$(ls $R/a)\" ]").ok();
            m.kill();
        },
    );
}

/// Without permission checks in the kernel, a bare name leaves no request but the locked one to wait in.
#[test]
fn calls_behind_one_that_has_waited_locked_do_not_wait_again() {
    if !can_mount() {
        return;
    }
    let mut m = Builder::new()
        .arg("--fence-wait=3s")
        .arg("--no-allow-other")
        .env("FAILPOINTS", "removal.delete=pause")
        .mount();
    begin_removal(&m);
    let mut writer = m.peer();
    writer.run("os.chdir(R + '/a')");
    let waited = |m: &Mount| {
        let metrics = std::fs::read_to_string(m.mnt.join(".fencefs/metrics")).unwrap();
        let short = "fencefs_request_duration_seconds_bucket{operation=\"create\",le=\"2.5\"} ";
        answered(m, "create")
            - metrics.lines().find_map(|line| line.strip_prefix(short)).unwrap().parse::<u64>().unwrap()
    };
    for name in ["first", "second", "third"] {
        assert_eq!(writer.error(&format!("write('{name}', b'x')")), "EBUSY");
    }
    assert!(wait_until(Duration::from_secs(10), || waited(&m) == 1));
    m.kill();
}

/// Records never follow, so a rename that waited under the mount's lock for renames would keep the other tenant's out.
#[test]
fn a_rename_that_waits_for_records_lets_other_tenants_rename() {
    each_with(
        |b: Builder| b.env("FAILPOINTS", "rename.follow=1*off->pause"),
        |m| {
            m.shell("mkdir -p $R/a/{big,tmp/entry,done} $R/b/{tmp,done}; cd $R/a/big; touch $(seq 300); mv $R/a/big $R/a/old").ok();
            let before = answered(m, "rename") + answered(m, "mkdir");
            let mut waiters = [m.peer(), m.peer()];
            waiters[0].begin("os.rename(R + '/a/tmp/entry', R + '/a/done/entry')");
            waiters[1].begin("os.mkdir(R + '/a/big')");
            assert!(wait_until(PATIENCE, || answered(m, "rename") + answered(m, "mkdir") == before + 2));
            m.shell("echo v > $R/b/tmp/k; mv $R/b/tmp/k $R/b/done/k; echo v > $R/a/beside").ok();
            m.kill();
        },
    );
}

/// The wait uses up the call's one retry, which an overwrite would otherwise ask for.
#[test]
fn a_create_that_has_waited_overwrites_what_another_has_put_first() {
    each_with(
        |b: Builder| b.arg("--fence-wait=1h").barriers(),
        |m| {
            let mut writers = [(); 6].map(|()| m.peer());
            let deleting = Barrier::at(m, "removal.delete");
            begin_removal(m);
            let held = deleting.hold_first();
            for writer in &mut writers {
                writer.begin("write(R + '/a/k', b'x' * 5000)");
                wait_until_stuck(m, writer);
            }
            drop(held);
            for writer in &mut writers {
                let answer = writer.finish();
                assert!(answer.get("ok").is_some(), "{answer}");
            }
            m.shell("[ $(stat -c %s $R/a/k) = 5000 ]").ok();
        },
    );
}
