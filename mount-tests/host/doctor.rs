//! `fencefs doctor` on a good mount, and with one planted mistake after another.

use super::on_a_host;
use crate::harness::is_linux_at_least;
use crate::recipe::Recipe;

/// `finds CHECK PATTERN [ARGUMENT...]` expects that problem, with a cure. `warns` expects a warning.
const DOCTOR: &str = r#"
# On a host, process 1 has the same root directory as the doctor. The tests may run where it has another.
cat /proc/self/mountinfo > mounts-of-init; mount --bind mounts-of-init /proc/1/mountinfo
start() { $F mount $S $R --preset engines --no-max-wait --require-drive $W/disk "$@"; }
healthy() { fails 0 '^0 problems' $F doctor $R "$@"; }
finds() { fails 1 "^problem +$1 .*$2" $F doctor ${AT:-$R} "${@:3}"; grep -A1 "^problem *$1" said | grep 'cure: .'; }
warns() { fails 0 "^warning +$1 .*$2" $F doctor $R "${@:3}"; }
"#;

#[track_caller]
fn doctor(script: &str) {
    on_a_host(&format!("{DOCTOR}{script}"));
}

#[test]
fn a_tenant_whose_values_go_unread_is_found() {
    doctor(
        r#"start --size 20MiB; mkdir $R/{rich,starved}; $F quota $R --tenant rich --reserve 16MiB
           for n in {1..15}; do head -c 1M /dev/zero > $R/rich/$n; done
           for n in {1..30}; do [ ! -e $R/starved/$n ]; head -c 1M /dev/zero > $R/starved/$n; done; at_rest $R
           warns traffic "starved has had 0 hits .* the store's quota evicts.*rich reserves 16 MiB"; grep 'cure: .*reserves' said
           no_match 'tenant rich has' said"#,
    );
}

#[test]
fn a_good_mount_has_no_finding_and_is_not_changed() {
    doctor(
        r#"printf '[team]\nowner = "2000"\nmode = "0700"\n' > tenants
           start --max-wait 1m --serve-without-drive --tenants $W/tenants; install -d -m 700 -o 2000 $R/team $R/team/model; echo v > $R/team/model/k; container $R/team
           counts() { grep -E '^fencefs_(keys|directories|(hits|misses|publications|abandoned)_total) ' $R/.fencefs/metrics; }
           before=$(counts); healthy --user 2000:0; grep -q "^ok *holders .*pid $! " said; [ "$(counts)" = "$before" ]
           ln -s $R/team link; $F doctor link --json > said
           python3 -c 'import json; report = json.load(open("said")); checks = report["checks"]
assert report["ok"] and report["status"]["keys"] == 1
assert {c["check"] for c in checks} >= {"kernel", "drive", "options", "access", "memory", "holders"}
assert {c["check"] for c in checks if c["level"] != "ok"} - {"build"} <= (set() if report["status"]["passthrough"] else {"kernel"})'"#,
    );
}

#[test]
fn the_readmes_recipe_serves_only_the_engines_user_and_gets_no_warning() {
    let Recipe { commands, directory, .. } = Recipe::on_a_host();
    doctor(&format!(
        r#"{commands}
           timeout 60 sh -c "until $F status $R --json | grep -Eq '.state.: ?.ready'; do sleep 0.1; done"
           setpriv --reuid nobody --regid 65534 --clear-groups sh -ec "mkdir {directory}/model; echo v > {directory}/model/k"
           fails 1 'Permission denied' setpriv --reuid 3000 --regid 3000 --clear-groups cat {directory}/model/k
           healthy --user nobody; grep -Ev '^warning +(build|kernel) ' said > rest; no_match ^warning rest"#
    ));
}

#[test]
fn a_cached_path_costs_a_user_no_request_and_the_root_shuts_nobody_out() {
    doctor(
        r#"start --size 8MiB; chmod 755 $M; echo v > $M/k
           asked() { sed -n 's/.*_count{.*"getxattr".*} //p' $R/.fencefs/metrics | grep . || echo 0; }
           stats() { setpriv --reuid 3000 --regid $1 --clear-groups stat $(yes $M/k | head -n 100) > /dev/null; }
           is_free() { before=$(asked); stats 3000; stats 0; [ $(( $(asked) - before )) -lt 10 ]; }
           is_free; healthy
           chmod g+w $R; chgrp 3000 $R; stats 3000; [ $(stat -c %a $R) = 775 ]
           $F umount $R; start; [ $(stat -c %a:%g $R) = 775:3000 ]
           # A store of 0.8.0 has this root.
           chgrp 0 $R; chmod 755 $R; $F umount $R; start; is_free"#,
    );
}

#[test]
fn what_a_mount_lacks_of_the_recipe_is_suggested() {
    doctor("start; warns options 'no --max-wait'; warns options 'no --serve-without-drive'");
}

#[test]
fn the_cures_for_missing_options_can_be_followed() {
    doctor(
        r#"$F mount $S $R --no-supervise --size 8MiB; finds options 'no --supervise'; no_match 'cure: .*reload' said; $F umount $R
           $F mount $S $R --watchdog never --no-max-wait --size 8MiB --require-drive $W/disk; $F doctor $R > said || true
           sed -n 's/.*cure: fencefs \(reload .*\), and add .*/\1/p' said > cures; [ $(wc -l < cures) -ge 4 ]
           while read -r cure; do $F $cure; done < cures
           $F doctor $R > said || true; no_match -E '^(warning|problem) +options' said"#,
    );
}

#[test]
fn a_debug_build_is_found() {
    doctor(if cfg!(debug_assertions) {
        "fails 1 '^warning +build +this command is a debug build' $F doctor $R
         start; warns build 'the daemon is a debug build'; grep -q 'cure: .*cargo build --release' said"
    } else {
        "start; healthy; no_match 'debug build' said"
    });
}

/// Every volume of a container is a mount, so the option would guard nothing there.
#[test]
fn a_container_is_not_told_to_require_its_drive() {
    doctor(
        "$F mount $S $R --preset engines --no-max-wait; warns drive 'without this drive'
         echo '1 0 0:1 /elsewhere / rw - ext4 /dev/root rw' > mounts-of-init; healthy; grep -q '^ok *drive' said",
    );
}

#[test]
fn a_cache_that_the_engine_cannot_write_is_found() {
    doctor(
        r#"start; finds access "cannot write to $M .owner 0:0" --user nobody
           fails 2 'no such user' $F doctor $R --user no-such-user
           install -d -m 770 -g 3000 $R/team; healthy --user 2000:3000; finds access team --user 2000
           AT=$M finds access default --user 2000:3000; AT=$R/taem finds access 'No such file'
           mkdir -m 755 $R/team/model; warns access team/model --user 2000:3000
           for n in {1..30}; do [ ! -e $M/$n ]; done; finds traffic 'nothing was written'; echo v > $M/1; healthy
           $F umount $R; start --no-allow-other; finds access team --user 2000:3000; grep -q 'cure: .*--no-allow-other' said
           $F umount $R; start --read-only; finds access read-only"#,
    );
}

#[test]
fn a_cure_can_be_pasted_if_the_path_has_a_space() {
    doctor(
        r#"R="$W/my cache"; mkdir "$R" $W/my; $F mount $S "$R" --preset engines --no-max-wait --require-drive $W/disk
           fails 1 '^problem +access' $F doctor "$R" --user 2000:2000
           eval "$(sed -n 's/.*cure: \(chown .*\), and declare .*/\1/p' said)"
           [ $(stat -c %u "$R/default") = 2000 ]; [ $(stat -c %u $W/my) = 0 ]; $F umount "$R""#,
    );
}

#[test]
fn a_tenant_that_others_can_read_is_found() {
    doctor(
        r#"printf '[team]\nowner = "2000:0"\n' > declared; start --tenants declared; healthy; [ $(grep -c 'can read' said) = 0 ]
           chmod 755 $R/team $M; warns access "read .* in $R/team .mode 0755.$"
           chmod 750 $R/team; healthy; [ $(grep -c 'can read' said) = 0 ]
           echo v > $M/k; warns access "read .* in $M "; $F umount $R
           start --no-allow-other; healthy; [ $(grep -c 'can read' said) = 0 ]"#,
    );
}

/// A script plays systemd, and a file the daemon's cgroup.
#[test]
fn a_docker_that_does_not_wait_for_the_mount_is_found() {
    doctor(
        r#"start; echo 0::/system.slice/fencefs@cache.service > cgroup; mount --bind cgroup /proc/$(cat $S/lock)/cgroup
           mkdir bin; printf '#!/bin/sh\ncat "%s/$4 $6"\n' $W > bin/systemctl; chmod +x bin/systemctl; PATH=$W/bin:$PATH
           echo enabled > 'UnitFileState docker.service'; echo disabled > 'UnitFileState podman-restart.service'
           echo multi-user.target > 'Before fencefs@cache.service'; warns unit 'docker.service may start'
           [ $(grep -c podman said) = 0 ]; echo multi-user.target docker.service > 'Before fencefs@cache.service'
           healthy; [ $(grep -c docker said) = 0 ]"#,
    );
}

#[test]
fn wrong_options_are_found() {
    doctor(
        r#"$F mount $S $R --no-supervise; finds options --supervise; grep -q 'cure: add --require-drive' said; $F umount $R
           $F mount $S $R --watchdog never; finds options --watchdog; $F umount $R
           echo STORE=$S > conf; FENCEFS_UNIT_FILE=$W/conf start --direct-io lenient; warns options slower
           echo 'export DRIVE=/srv' >> conf; finds unit 'line 2'; $F umount $R
           echo '[a]' > declared; start --tenants declared; healthy; echo 'qouta = 1' >> declared; finds tenants 'line 2'
           rm declared; finds tenants 'cannot read'; $F umount $R
           start --tenant default; healthy"#,
    );
    if is_linux_at_least(6, 9) {
        doctor("start --passthrough off; finds kernel copies");
    }
}

#[test]
fn a_store_that_cannot_hold_its_quota_is_found() {
    doctor(
        r#"start; fallocate -l 80M disk/other; finds space 'has room for'; rm disk/other; healthy
           $F quota $R --tenant default 1M --evict never; head -c 1000K /dev/zero > $M/k; finds space 'never evicts'
           $F quota $R --tenant default none --evict auto; $F pin $M/k; $F quota $R 1M; finds space pinned
           $F quota $R 4000T; for n in {1..100}; do echo > $M/$n; done; finds memory 'full store'; grep -q 'inodes for' said
           $F umount $R; start --size 4000T --max-keys 1000; finds space 'has room for'; grep -q '^ok *memory' said"#,
    );
}

#[test]
fn a_wrong_or_failed_drive_is_found() {
    doctor(
        r#"start; mount -o remount,abort disk; refused 'Read-only|Input/output' eval 'echo v > $M/k'
           for n in {1..300}; do grep -q '"disk_failed"' $R/.fencefs/status && break; sleep 0.05; done
           finds state 'disk has failed'; $F umount --lazy $R
           if [ $(stat -c %d $W/..) = $(stat -c %d /) ]; then
               $F mount $W/../store $R --preset engines --no-max-wait --size 90%; finds drive '(root disk|not supported)'; $F umount $R
           fi"#,
    );
}

#[test]
fn a_missing_or_dead_mount_is_found_with_its_container() {
    doctor(
        r#"finds mount 'no fencefs is mounted'; $F mount $S $R --no-supervise; AT=$S finds mount 'is a store'
           container $M; mkdir bound; mount --bind --make-private $M bound
           kill -9 $(cat $S/lock); flock $S/lock true; AT=$M finds mount 'is dead'
           start; finds holders "dead mount is held by pid $! "; grep -qx 'fencefs_dead_mount_holders 1' $R/.fencefs/metrics; stop $!
           start --reload; grep -qx 'fencefs_dead_mount_holders 0' $R/.fencefs/metrics
           finds holders "is at $W/bound"; umount -i bound; healthy"#,
    );
}

#[test]
fn a_frozen_daemon_does_not_hang_the_doctor() {
    doctor(
        r#"$F mount $S $R --no-supervise; daemon=$(cat $S/lock); trap "kill -CONT $daemon" EXIT; kill -STOP $daemon
           AT=$M finds mount 'did not answer' --user 2000; grep -q '^ok *drive' said"#,
    );
}

#[test]
fn a_bind_mount_is_named_by_the_doctor_and_at_the_unmount() {
    doctor(
        r#"start; mkdir bound; mount --bind $M bound; healthy; grep -q "^ok *holders .* at $W/bound" said
           fails 0 "stays open .* at $W/bound" $F umount $R; $F umount bound; flock -n $S/lock true"#,
    );
}

#[test]
fn a_volume_of_kubernetes_is_checked_with_its_pods_group() {
    doctor(
        r#"start; install -d -m 700 $R/csi.a.00000000; finds access csi.a --user 10001; grep -q 'cure: .*fsGroup' said
           install -d -m 2770 -g 20001 $R/csi.a.00000000; healthy --user 10001; grep -q '^ok *access .*fsGroup 20001' said
           install -d -m 2770 -g 20001 $R/team; AT=$R/team finds access team --user 10001"#,
    );
}

/// `in_pod VOLUME OPTION...` mounts a store on that volume in a root of its own, and runs the doctor there.
#[test]
fn in_a_pod_the_drive_is_compared_with_the_nodes_root_disk() {
    doctor(
        r#"cat > pod <<'END'
mount -t tmpfs none volume; cd volume
for path in usr bin sbin lib lib64 proc; do [ ! -e /$path ] || mount --mkdir --bind /$path $path; done
mkdir dev old; cp -a /dev/fuse /dev/null dev/; touch fencefs; mount --bind $1 fencefs; mount --mkdir --bind $2 srv
pivot_root . old; cd /; umount -l /old
/fencefs doctor /srv/mnt || true
/fencefs mount /srv/store /srv/mnt --preset engines --no-max-wait --no-seal-mountpoint --no-keep-awake "${@:3}"
/fencefs doctor /srv/mnt || true
/fencefs umount /srv/mnt
END
           in_pod() { KUBERNETES_SERVICE_HOST=pod unshare -m bash -e pod $F "$@" > said; }
           in_pod $W/disk; grep -q '^ok *drive' said; grep -q 'cure: .*kubectl logs' said; [ $(grep -c 'journalctl' said) = 0 ]
           if [ $(stat -c %d $W/..) = $(stat -c %d /) ]; then
               mkdir $W/../root-disk; in_pod $W/../root-disk --require-drive /srv --size 90%
               grep -Eq '^problem +drive .*(root disk|not supported)' said
           fi"#,
    );
}
