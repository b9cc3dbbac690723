//! The store's quota lasts as long as the mount, and a share of the disk follows the disk.

use super::supervise::{PATIENCE, hand_on, kill};
use crate::harness::{Builder, fencefs, wait_until};
use crate::machine::{can_hand_over, has_linux};

const MIB: u64 = 1 << 20;

#[test]
fn a_quota_outlasts_daemons_and_its_reserves_block_no_mount() {
    if !can_hand_over() {
        return;
    }
    let mut m = Builder::new().arg("--supervise").size("4MiB").mount();
    assert!(m.control("quota bytes=64MiB").0.is_ok());
    assert!(m.control("quota tenant=default reserve=8MiB").0.is_ok());
    m.shell("for i in $(seq 12); do head -c 1M /dev/zero > $M/$i; done").ok();
    for replace in [kill, hand_on] {
        replace(&m);
        assert!(wait_until(PATIENCE, || m.key("1").exists()));
        assert_eq!((m.status_number("quota_bytes"), m.status_number("keys")), (64 * MIB, 12));
    }
    // A new mount takes --size, as far as the reserves allow, and its next daemon does not revive the old quota.
    m.remount();
    hand_on(&m);
    assert_eq!(m.status_number("quota_bytes"), 8 * MIB);
    assert!(m.status()["last_error"].as_str().unwrap().contains("8 MiB instead of 4 MiB"));
    assert!(m.control("quota tenant=default reserve=none").0.is_ok());
    assert!(wait_until(PATIENCE, || m.status_number("quota_bytes") == 4 * MIB));

    let (_, refusal) = fencefs(["quota", m.mnt.to_str().unwrap(), "--tenant", "default", "50%"]).failed();
    assert!(refusal.contains("whole store"), "{refusal}");
}

#[test]
fn a_share_follows_the_disk_and_a_new_size_replaces_a_kept_quota() {
    if !can_hand_over() || !has_linux(6, 6) {
        return;
    }
    let script = format!(
        r#"set -e; F={}; S=$W/disk/store; mkdir $W/disk $W/mnt; mount -t tmpfs -o size=100M disk $W/disk
           trap '$F umount --lazy $W/mnt || true; umount --lazy $W/disk' EXIT
           becomes() {{ for i in $(seq 300); do $F quota $W/mnt | grep -q "quota $1" && return; sleep 0.1; done; false; }}
           $F mount $S $W/mnt --supervise --size 50%; becomes '50 MiB'
           mount -o remount,size=200M $W/disk; becomes '100 MiB'
           $F quota $W/mnt 10% | grep 'quota 20 MiB.*10 % of the disk'
           $F mount $S $W/mnt --supervise --take-over --size 50%
           mount -o remount,size=400M $W/disk; becomes '40 MiB'
           $F mount $S $W/mnt --supervise --take-over --size 60MiB; becomes '60 MiB'"#,
        crate::harness::BINARY
    );
    Builder::new().mount().shell(&script).ok();
}
