//! The stand-in's rule: a client sees nothing that a full cache could not also do.

use super::max_wait::with_slow_store;
use crate::fleet::etcd::Cluster;

/// `FENCEFS_TEST_SEED` chooses other sequences.
#[track_caller]
fn agrees_with_the_model(outages: &str) {
    let model = concat!(env!("CARGO_MANIFEST_DIR"), "/mount-tests/host/stand_in_model");
    let seed = std::env::var("FENCEFS_TEST_SEED").unwrap_or_else(|_| "1".to_owned());
    with_slow_store(&format!("python3 -B {model} $F $W {seed} {outages}"));
}

#[test]
fn calls_during_scans_agree_with_the_model() {
    agrees_with_the_model("scan scan_before_removal");
}

#[test]
fn calls_without_a_drive_agree_with_the_model() {
    agrees_with_the_model("blank_drive returning_drive boot_before_drive");
}

#[test]
fn calls_on_a_spare_drive_agree_with_the_model() {
    agrees_with_the_model("swapped_drive");
}

#[test]
fn calls_before_a_drive_forgets_its_last_changes_agree_with_the_model() {
    agrees_with_the_model("forgetful_drive");
}

#[test]
fn a_fleets_removal_takes_a_stand_ins_values_and_leaves_its_directories() {
    let Some(cluster) = Cluster::start(1) else { return };
    let script = r#"mkdir other; $F mount disk/other other $fleet; start $fleet; becomes ready; put $M/old; crash
        echo early > $M/early; $F remove-all other --tenant default --no-wait; mkdir $M/model
        timeout 60 sh -c "while [ -e $M/early ]; do sleep 0.1; done; until touch $M/model/config; do sleep 0.1; done"
        [ $(getfattr --absolute-names --only-values -n user.fencefs.epoch $M/model) = 1 ]
        container $M/model; engine=$!; release; put /proc/$engine/root/$W/volume/block
        [ -e $M/model/block ]; [ $(ls $M) = model ]; stop $engine; $F umount $R; $F umount other"#;
    with_slow_store(&format!("fleet=--coordinator={}\n{script}", cluster.coordinator()));
}

#[test]
fn a_second_mount_is_refused_even_while_the_lock_is_free() {
    with_slow_store(
        r#"mkdir second; second() { R=$W/second start "$@"; }; $F mount $S $R; fails 1 "mounted at $R" second; $F umount $R
           start; becomes ready; put $M/key; daemon=$(cat $S/lock); supervisor=$(ps -o ppid= $daemon)
           kill -STOP $supervisor; kill -USR1 $daemon; flock $S/lock true
           fails 1 "mounted at $R" second; fails 1 "mounted at $R" $F mount $S second
           kill -CONT $supervisor; becomes ready; [ -e $M/key ]; $F umount $R
           second; R=$W/second becomes ready; $F umount second"#,
    );
}

#[test]
fn every_answer_to_an_operator_names_the_stand_in() {
    with_slow_store(
        r#"python3 -c "import socket
manager = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM); manager.bind('notify'); print(flush=True)
while True: open('unit', 'ab', 0).write(manager.recv(999) + b'\n')" >&5 & read -rt 30 -u 5
           unit_says() { timeout 60 sh -c "until grep ^STATUS unit | tail -1 | grep -qx 'STATUS=$1'; do sleep 0.05; done"; }
           options="--require-drive $W/disk --serve-without-drive"; start $options; $F umount $R; chmod 666 $S/FENCEFS
           NOTIFY_SOCKET=$W/notify start $options; unit_says "Serving $R .*the store does not open.*"
           chmod 600 $S/FENCEFS; timeout 60 sh -c 'until umount disk; do sleep 0.1; done'
           unit_says "Serving $R .*without the drive.*"; $F umount $R; : > unit
           NOTIFY_SOCKET=$W/notify fails 0 'a stand-in answers' start $options; unit_says "Serving $R .*without the drive.*"
           for command in quota requests retry 'status --check' 'status --sizing' 'pin --list'; do
               fails 0 'a stand-in answers' $F $command $R; no_match 'no removal requests' said
           done
           fails 0 'a stand-in answers' start $options --reload; fails 1 'stand-in' $F quota $R --tenant unknown
           fails 1 'stand-in' $F quota $R 1GiB; echo v > $M/key; fails 1 'stand-in' $F pin $M/key
           fails 0 'old drive returns' $F quota $M 10MiB; fails 0 'old drive returns' $F evict $R 0
           hold; mount -o loop img disk; unit_says '.*while the store is being opened.'
           release; unit_says "Serving $R"; fails 0 '10 MiB' $F quota $M; no_match stand-in said; $F umount $R"#,
    );
}

#[test]
fn a_volume_outlasts_a_guessed_mode_and_a_made_up_owner_is_not_carried() {
    with_slow_store(
        r#"options="--require-drive $W/disk --serve-without-drive"; start $options; becomes ready
           install -d -m 700 -o 2000 $R/team $R/team/model $M/private; chmod 777 $M; $F umount $R; umount disk
           start $options; becomes disk_failed; mkdir -p $R/team/model; container $R/team/model; engine=$!
           mount -o loop img disk; becomes ready; put /proc/$engine/root/$W/volume/block; [ $(stat -c %a $R/team) = 700 ]
           sync -f disk; mount -o remount,abort disk; start $options --reload; becomes disk_failed
           as 3000 sh -ec "rmdir $M/private; mkdir $M/private; chmod 777 $M/private"
           timeout 60 sh -c 'until umount disk; do sleep 0.1; done'; cp img copy; mount -o loop copy disk; becomes ready
           [ "$(stat -c '%u %a' $M/private)" = '2000 700' ]; stop $engine; $F umount $R"#,
    );
}

#[test]
fn the_scan_of_a_returning_drive_trusts_nothing_from_the_time_without_it() {
    with_slow_store(
        r#"options="--require-drive $W/disk --serve-without-drive"; start $options; becomes ready
           echo old > $M/key; $F pin $M/key; install -d -m 700 -o 2000 $R/team; mkdir $R/team/model
           echo private > $R/team/model/key; $F umount $R; umount disk; mkfifo go
           start $options; becomes disk_failed; echo lost > $M/key; mkdir -p $R/team/model
           setpriv --bounding-set -all --inh-caps -all sh -c "cd $R/team/model; echo >&5; read _ < $W/go; cat key" > seen & confined=$!
           read -rt 30 -u 5; hold; mount -o loop img disk; becomes opening
           waits sh -c "echo more >> $M/key"; release; have_waited; [ "$(echo $(cat $M/key))" = 'old more' ]
           echo > go; wait $confined || true; [ ! -s seen ]; $F umount $R"#,
    );
}
