//! `fencefs mount STORE MOUNTPOINT` without options.

use super::on_a_host;

/// `shown NAME` prints a member of the status, and `options` the options in force.
const PLAIN: &str = r#"
shown() { python3 -c 'import json, sys; print(json.load(open(sys.argv[1]))[sys.argv[2]])' $R/.fencefs/status $1; }
options() { shown options | tr -d "[]',"; }
mounted() { timeout 60 sh -c "until $F status $R; do sleep 0.05; done"; }
"#;

#[track_caller]
fn plain(script: &str) {
    on_a_host(&format!("{PLAIN}{script}"));
}

#[test]
fn it_outlives_its_daemon_and_can_be_reloaded() {
    plain(
        r#"$F mount $S $R; [ "$(options)" = '--supervise --max-wait=1m --watchdog=20s' ]
           fails 0 '^0 problems' $F doctor $R
           echo v > $M/k; cat $M/k; daemon=$(cat $S/lock); kill -9 $daemon; timeout 60 tail -s 0.05 --pid=$daemon -f /dev/null
           mounted; [ $(cat $M/k) = v ]
           fails 0 'same settings' $F reload $R; fails 0 'same settings' $F mount $S $R --reload; $F umount $R"#,
    );
}

#[test]
fn each_default_has_a_step_back_that_a_reload_keeps() {
    plain(
        r#"$F mount $S $R --no-supervise; [ "$(options)" = '' ]; $F umount $R
           $F mount $S $R -o watchdog=never,no_max_wait; $F reload $R; [ "$(options)" = --supervise ]; $F umount $R
           $F mount $S $R --preset engines --no-seal-mountpoint; options | grep -e --max-wait=1s
           fails 0 'removed --max-wait=1s' $F reload $R --no-max-wait; $F umount $R"#,
    );
}

#[test]
fn a_reload_that_repeats_the_size_ends_a_quota_that_was_set_since() {
    plain(
        r#"$F mount $S $R --size 60MiB; $F quota $R 40MiB; $F reload $R; [ $(shown quota_bytes) = $((40 << 20)) ]
           $F reload $R --size 60MiB; [ $(shown quota_bytes) = $((60 << 20)) ]
           $F quota $R 40MiB; $F mount $S $R -o remount,size=60MiB,noexec; [ $(shown quota_bytes) = $((40 << 20)) ]
           $F mount $S $R -o remount,size=60MiB,noexec; [ $(shown quota_bytes) = $((60 << 20)) ]; $F umount $R"#,
    );
}

#[test]
fn a_script_can_end_a_mount_in_the_foreground_by_its_pid() {
    plain(
        r#"$F mount -f $S $R & mounted; options | grep -e --supervise
           kill $!; wait $!; no_match " $R " /proc/self/mountinfo; $F fsck $S
           $F mount -f $S $R & mounted; echo v > $M/k; cat $M/k; kill -9 $!; wait $! || true
           $F mount $S $R; [ $(cat $M/k) = v ]; $F umount $R; $F fsck $S"#,
    );
}

#[test]
fn root_without_the_rights_for_a_reload_gets_no_supervisor() {
    plain(
        r#"for lacking in net_admin sys_ptrace; do
               confined="setpriv --bounding-set -$lacking $F"
               $confined mount $S $R; [ "$(options)" = '' ]; fails 0 '^warning +options +no --supervise' $confined doctor $R
               $F umount $R
           done
           $confined mount $S $R --preset engines --no-seal-mountpoint; options > said
           grep -e --supervise said; no_match -e --max-wait said; $F umount $R"#,
    );
}

#[test]
fn it_leaves_room_on_a_filesystem_that_has_other_files() {
    plain(
        r#"free() { df --output=avail -B1 disk | tail -1; }
           fill() { for n in {1..50}; do head -c 1M /dev/zero > $M/$1$n || true; done; at_rest $R; }
           $F mount $S $R; whole=$(shown quota_bytes); [ $whole = $(( $(df --output=size -B1 disk | tail -1) * 9 / 10 )) ]; $F umount $R
           fallocate -l 50M disk/other; room=$(free)
           $F mount $S $R; quota=$(shown quota_bytes); (( quota > room * 7 / 10 )); (( quota < room * 85 / 100 ))
           kept=$(shown min_free_bytes); (( kept > room / 11 )); (( kept < room / 9 )); fails 0 'kept free +[0-9.]+ MiB' $F status $R
           fails 0 '^0 problems' $F doctor $R
           fallocate -l 20M disk/later; fill a
           timeout 60 sh -c "until [ \$(df --output=avail -B1 disk | tail -1) -gt $(( room / 10 + (4 << 20) )) ]; do sleep 0.05; done"
           $F reload $R; [ $(shown quota_bytes) = $quota ]
           fails 0 'added --min-free=[23]MiB' $F reload $R --size 90%; [ $(shown quota_bytes) = $whole ]; $F umount $R"#,
    );
}
