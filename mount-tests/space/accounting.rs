//! Limits that the store meets later than it is mounted: quotas of its filesystem, and declared ones.

use std::fs;
use std::time::Duration;

use super::full_disk::{modes_of, on_filesystem};
use crate::harness::{Builder, can_mount, has_program, wait_until};

fn on_image(mkfs: &str, script: &str) {
    if !has_program(mkfs) {
        return eprintln!("skipped: needs {mkfs}");
    }
    modes_of("2GiB", |m, options| {
        on_filesystem(m, "1G", &format!("{mkfs} -q"), options, &script.replace("OPTIONS", options));
    });
}

#[test]
fn the_limit_of_a_btrfs_subvolume_evicts_as_a_full_disk_does() {
    on_image(
        "mkfs.btrfs",
        "$F umount $W/mnt; btrfs quota enable $W/disk; btrfs quota rescan -w $W/disk; btrfs qgroup limit 32M $W/disk
         $F mount $S $W/mnt OPTIONS
         head -c 3M /dev/urandom > $W/value; stored=0
         for n in $(seq 20); do
             if cp $W/value $D/$n; then cmp $W/value $D/$n; stored=$((stored + 1)); else test ! -e $D/$n; fi
         done
         test $stored -ge 18; test $(used keys) -ge 5
         used last_error | grep \"a quota of the store's filesystem\"",
    );
}

/// Without its spare blocks, a full XFS refuses the same calls as one whose quota was lowered.
#[test]
fn a_start_evicts_if_xfs_takes_no_change() {
    on_image(
        "mkfs.xfs",
        "for n in $(seq 10); do head -c 1M /dev/zero > $D/$n; done; $F pin $D/1
         $F quota $W/mnt --tenant default --reserve 4MiB
         $F umount $W/mnt; : > $S/spare; sync -f $S; : > $W/disk/filler
         for step in 64M 4M 256K 4K; do
             while fallocate -o $(stat -c %s $W/disk/filler) -l $step $W/disk/filler 2> /dev/null; do :; done
         done
         $F mount $S $W/mnt OPTIONS
         test -s $D/1; test $(used keys) -ge 4; test $(used keys) -lt 10
         echo new > $D/new; grep new $D/new",
    );
}

#[test]
fn a_declared_quota_applies_once_the_retentions_have_ended() {
    if !can_mount() {
        return;
    }
    let file = tempfile::NamedTempFile::new().unwrap();
    let mut m = Builder::new().arg("--tenants").arg(file.path()).mount();
    fs::write(m.key("k"), vec![7; 2 << 20]).unwrap();
    let retain = |key, seconds: &str| {
        rustix::fs::setxattr(key, "user.fencefs.retain", seconds.as_bytes(), rustix::fs::XattrFlags::empty())
            .unwrap();
    };
    retain(m.key("k"), "3600");
    fs::write(file.path(), "[default]\nquota = \"1MiB\"\n").unwrap();
    m.remount();
    let quota = || m.status()["tenants"][0]["quota_bytes"].as_u64();
    assert_eq!(quota(), None);
    retain(m.key("k"), "0");
    assert!(wait_until(Duration::from_secs(60), || quota() == Some(1 << 20)), "{}", m.status());
}

#[test]
fn nothing_is_evicted_or_refused_for_blocks_that_xfs_allocates_ahead() {
    on_image(
        "mkfs.xfs",
        "for tenant in half empty; do mkdir $W/mnt/$tenant; $F quota $W/mnt --tenant $tenant 25MiB; done
         for n in $(seq 14); do head -c 1M /dev/zero > $W/mnt/half/$n; done
         dd if=/dev/zero of=$W/mnt/half/new bs=1M count=9 status=none
         dd if=/dev/zero of=$W/mnt/empty/new bs=1M count=18 status=none
         at_rest $W/mnt; test $(used evicted_keys) = 0; test $(used keys) = 16",
    );
}

/// The values are only allocated, so the disk's image stays small.
#[test]
fn an_allocation_waits_for_the_blocks_that_xfs_and_btrfs_free_late() {
    for mkfs in ["mkfs.xfs", "mkfs.btrfs"] {
        if !has_program(mkfs) {
            return eprintln!("skipped: needs {mkfs}");
        }
        modes_of("100GiB", |m, options| {
            let script = "fallocate -l 20G $W/disk/other
                 python3 - $D <<'PY'
import os, sys
for number in range(30):
    with open(f'{sys.argv[1]}/{number}', 'wb') as file:
        os.posix_fallocate(file.fileno(), 0, 4 << 30)
PY
                 used last_error | no_match 'another program'";
            on_filesystem(m, "40G", &format!("{mkfs} -q -K"), options, script);
        });
    }
}
