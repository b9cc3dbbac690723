//! `--serve-without-drive`: a mount whose drive cannot serve, and the drive's return.

use super::on_a_host;

/// `V` is the volume of a container, as that sees it. `put NAME` stores a value there.
/// `forget` stops the drive without a commit of its journal. The daemon is stopped meanwhile, since its probe commits.
const NO_DRIVE: &str = r#"
printf '[team]\nowner = "2000:0"\nmode = "0700"\nreserve = "20MiB"\n' > tenants
start() { $F mount $S $R --preset engines --no-max-wait --no-keep-awake --require-drive $W/disk --serve-without-drive --tenants $W/tenants --log-file $W/log "$@"; }
daemon() { pgrep -f -- "$S $R .*--handed"; }
put() { head -c 1M /dev/zero > $V/$1; }
is_back() { timeout 60 sh -c "until $F status $R; do sleep 0.1; done" > /dev/null; }
bare() { $F mount $S $R --preset engines --no-max-wait --no-keep-awake --require-drive $W/disk --serve-without-drive --log-file $W/log "$@"; }
is_away() { timeout 60 sh -c "until $F status $R | grep -q 'missing for.*$1'; do sleep 0.1; done"; }
is_unused() { timeout 60 sh -c "until $F status $R | grep -q 'unused for.*$1'; do sleep 0.1; done"; }
free_drive() { timeout 60 sh -c 'until umount disk; do sleep 0.1; done'; }
new_drive() { rm img; truncate -s $1 img; mkfs.ext4 -q -m 0 -b 4096 img; mount -o loop img disk; }
plug() { sync $M; mount -o remount,abort disk; bare --reload; is_away ''; free_drive; mount -o loop $1 disk; }
swap_to() { plug $1; is_back; }
forget() {
    killed=$(cat $S/lock); kill -STOP $killed
    python3 -c "import fcntl, os; fcntl.ioctl(os.open('disk', 0), 0x8004587D, bytes([2, 0, 0, 0]))"
    if [ "${1:-}" = crash ]; then kill -9 $killed; else kill -CONT $killed; $F reload $R; fi
    is_away ''; free_drive; mount -o loop img disk; $F reload $R; is_back
}
"#;

#[track_caller]
fn without_drive(script: &str) {
    on_a_host(&format!("{NO_DRIVE}{script}"));
}

#[test]
fn a_container_starts_without_the_drive_and_goes_on_when_it_is_back() {
    without_drive(
        r#"start; echo old > $R/team/key; $F umount $R; umount disk
           start --min-free 10M; [ "$(stat -c '%u %a' $R/team)" = '2000 700' ]
           install -d -m 2750 -g 3000 $R/volume $R/volume/model
           container $R/volume/model; V=/proc/$!/root/$W/volume
           echo settings > $V/config; fails 1 'No space' put block; [ ! -e $V/block ]
           fails 1 "$W/disk is missing" $F remove-all $R --tenant team; fails 1 '"code":"ENODEV"' $F remove-all $R --tenant team --json
           fails 4 "missing for .*$W/disk" $F status $R; fails 1 "^problem +state .*$W/disk" $F doctor $R
           grep -qx "fencefs_drive_missing{drive=\"$W/disk\"} 1" $R/.fencefs/metrics; grep -q "without its drive.*$W/disk" log
           killed=$(daemon); kill -9 $killed; tail -s 0.02 --pid $killed -f /dev/null; fails 4 missing $F status $R
           start --reload; start --take-over; [ $(cat $V/config) = settings ]; [ -z "$(ls -A disk)" ]
           $F quota $R --tenant volume 30MiB --evict never
           mount -o ro $(losetup --show -f img) disk; losetup -d $(findmnt -no SOURCE disk)
           timeout 60 sh -c "until grep -q 'disk_error.*Read-only' $R/.fencefs/status; do sleep 0.1; done"
           mount -o remount,rw disk; is_back
           put block; [ -e $R/volume/model/block ]; [ $(cat $R/team/key) = old ]; [ "$(stat -c '%g %a' $V)" = '3000 2750' ]
           $F quota $R --tenant volume | grep never; $F status $R --json | grep '"missing_drive": *null'
           stop $!; $F umount $R; $F fsck $S"#,
    );
}

#[test]
fn what_was_reported_absent_without_the_drive_stays_gone_when_it_returns() {
    without_drive(
        r#"bare; mkdir -p $M/{deleted,moved,listed/known,pins} $R/flooded/model; cd $M
           for key in missed unlinked replaced unasked {deleted,moved,listed,listed/known,pins,../flooded/model}/key; do echo old > $key; done
           cd $W; $F pin $M/pins/key; sync $M; mount -o remount,abort disk; bare --reload; is_away ''; free_drive
           [ ! -e $M/missed ]; rm -f $M/unlinked; echo new > $M/replaced; rm -r $M/deleted; mv $M/moved $M/aside
           [ $(ls $M/listed) = known ]
           for call in 'cat pins/key' 'rm -f pins/key' 'rmdir pins'; do fails 1 'No such device' env -C $M $call; done
           python3 -c "import os
for number in range(2200): os.path.exists(f'$R/flooded/{number:01000}')"
           killed=$(daemon); kill -9 $killed; tail -s 0.02 --pid $killed -f /dev/null
           mount -o loop img disk; is_back
           [ "$(cd $R; echo $(find default flooded -mindepth 1 -printf '%P\n' | sort))" = \
             'aside listed listed/known listed/known/key model pins pins/key unasked' ]
           $F status $R --check; $F umount $R"#,
    );
}

#[test]
fn a_retention_and_a_directory_made_on_demand_bring_nothing_back_and_no_pin_is_denied() {
    without_drive(
        r#"bare; mkdir $M/{pins,revision}; echo old > $M/retained; setfattr -n user.fencefs.retain -v 3000 $M/retained
           python3 -c "import os
def put(key): os.makedirs(os.path.dirname(key), exist_ok=True); open(key, 'w').write('old')
for number in range(300): put(f'$M/revision/first/{number}/key')
put('$M/revision/model/ab/cd/key')
for number in range(4100): open(f'$M/pins/{number}', 'w').close(); os.setxattr(f'$M/pins/{number}', 'user.fencefs.pin', b'1')"
           echo pinned > $M/pins/last; $F pin $M/pins/last
           sync $M; mount -o remount,abort disk; bare --reload; is_away ''; free_drive
           rm -rf $M/retained $M/revision/model; fails 1 'No such device' rm -f $M/pins/{0,4099,last}; [ $(wc -l < said) = 3 ]
           mount -o loop img disk; is_back; [ "$(echo $(ls $M) $(ls $M/revision))" = 'pins revision first' ]; $F umount $R"#,
    );
}

#[test]
fn a_drive_that_forgets_its_last_changes_brings_nothing_back() {
    without_drive(
        r#"bare; mkdir -m 755 $M/{deleted,folder} $R/{kept,kept/empty,gone,open,open/inner}; $F quota $R --tenant kept 1MiB --evict never
           for key in $M/{unasked,unlinked,moved,replaced,deleted/key,folder/key,pinned,unpinned,retained} $R/kept/{key,first,expired}; do echo old > $key; done
           $F pin $M/{pinned,unpinned}; $F pin --for 1h $M/retained; sync $M
           rm $M/unlinked; mv $M/{moved,aside}; echo new > $M/replaced; at_rest $R; forget crash
           [ ! -e $M/unlinked ]; [ ! -e $M/moved ]; [ "$(cat $M/replaced)" != old ]
           rm -r $M/deleted; forget; [ ! -e $M/deleted ]
           rm $M/pinned; forget; [ ! -e $M/pinned ]
           $F unpin $M/unpinned; rm $M/unpinned; forget; [ ! -e $M/unpinned ]
           rm $R/kept/key; forget; [ ! -e $R/kept/key ]
           mv $R/kept/{first,second}; forget; [ ! -e $R/kept/first ]; [ -e $R/kept/second ]
           echo new > $R/kept/second; forget; [ "$(cat $R/kept/second)" != old ]
           rmdir $R/kept/empty; forget; [ ! -e $R/kept/empty ]
           rmdir $R/gone; forget; [ ! -e $R/gone ]
           chmod 700 $R/open; forget; [ $(stat -c %a $R/open) = 700 ]
           chmod 700 $R/open/inner; forget; [ $(stat -c %a $R/open/inner) = 700 ]
           setfattr -n user.fencefs.ttl -v 1 $R/kept/expired; timeout 60 sh -c "while [ -e $R/kept/expired ]; do sleep 0.1; done"
           forget; [ ! -e $R/kept/expired ]
           mv $M/{retained,held}; forget; [ $(cat $M/held) = old ]
           mv $M/{folder,renamed}; forget; [ ! -e $M/folder ]
           [ "$(echo $(cat $M/{unasked,renamed/key}))" = 'old old' ]; $F status $R --check; $F umount $R"#,
    );
}

/// The reload puts the directories into the outline, and the crash comes before its next update.
#[test]
fn a_crash_as_the_drive_fails_brings_no_directory_back() {
    without_drive(
        r#"bare; mkdir -p $M/{removed,moved/inner,stays} $R/gone; sync $M; $F reload $R
           rmdir $M/removed $R/gone; mv $M/{moved,aside}; forget crash
           [ "$(echo $(cd $R; find * -type d | sort))" = 'default default/aside default/aside/inner default/stays' ]; $F umount $R"#,
    );
}

#[test]
fn a_drive_that_forgets_its_last_changes_undoes_no_edit_and_opens_no_value() {
    without_drive(
        r#"bare; echo old | tee $M/{edited,closed}; sync $M
           echo new 1<> $M/edited; forget; [ $(cat $M/edited) = new ]
           chmod 600 $M/closed; forget; [ $(stat -c %a $M/closed) = 600 ]; $F umount $R"#,
    );
}

#[test]
fn a_drive_that_forgets_its_last_changes_brings_no_attached_value_back() {
    without_drive(
        r#"tar -C disk -xzf $PACKAGING/../mount-tests/fixtures/mooncake-real.tar.gz
           bare --attach-legacy $W/disk/mooncake-real/two-tenants/file_per_key_dir; sync $M
           rm $R/tenantA/only-a; forget; [ ! -e $R/tenantA/only-a ]; [ $(cat $R/tenantB/only-b) = B-data ]
           $F status $R --check; $F umount $R"#,
    );
}

#[test]
fn a_directory_that_is_made_without_the_drive_replaces_a_value_but_no_pinned_one() {
    without_drive(
        r#"bare; echo old | tee $M/{value,pinned}; $F pin $M/pinned
           sync $M; mount -o remount,abort disk; bare --reload; is_away ''; free_drive
           mkdir $M/value; fails 1 'No such device' mkdir $M/pinned
           mount -o loop img disk; is_back; [ -d $M/value ]; [ $(cat $M/pinned) = old ]; $F umount $R"#,
    );
}

#[test]
fn a_tenant_that_a_script_has_missed_after_a_boot_returns_empty() {
    without_drive(
        r#"bare; mkdir -p $R/{missed,made,unasked}/model; echo old | tee $R/{missed,made,unasked}/model/key; $F umount $R; umount disk
           bare; rm -rf $R/missed/model; mkdir $R/made; mount -o loop img disk; is_back
           [ "$(echo $(find $R -type f -printf '%P\n' | sort))" = 'made/model/key unasked/model/key' ]; $F umount $R"#,
    );
}

#[test]
fn a_drive_that_returns_after_a_spare_one_and_has_kept_values_needs_a_new_mount() {
    without_drive(
        r#"truncate -s 128M spare; mkfs.ext4 -q spare; bare; mkdir $R/{cleared,kept}
           for key in $M/{evictable,pinned} $R/{cleared,kept}/key; do echo old > $key; done; $F pin $M/pinned $R/cleared/key
           $F quota $R --tenant kept 1MiB --evict never
           swap_to spare; $F remove-all $R --tenant cleared; $F remove-all $R --tenant cleared
           plug img; is_unused 'mount again'; [ ! -e $M/pinned ]; fails 1 'No such device' cat $R/kept/key; $F umount $R
           bare; [ "$(echo $(find $R -type f -printf '%P\n' | sort))" = 'default/pinned kept/key' ]
           echo new > $R/cleared/key; [ $(getfattr --absolute-names --only-values -n user.fencefs.epoch $R/cleared/key) = 2 ]; $F umount $R"#,
    );
}

#[test]
fn a_drive_that_returns_after_a_spare_one_gets_the_changes_of_its_directories() {
    without_drive(
        r#"truncate -s 128M spare; mkfs.ext4 -q spare; bare; mkdir -m 777 $R/{gone,closed} $M/{gone,kept}; swap_to spare
           rmdir {$R,$M}/gone; chown 2000 $R/closed; chmod 700 $R/closed; swap_to img
           [ "$(echo $(ls $R) $(ls $M) $(stat -c '%u %a' $R/closed))" = 'closed default kept 2000 700' ]; $F umount $R"#,
    );
}

#[test]
fn a_returning_drive_gets_the_removal_of_a_tenant_that_the_spare_one_has_forgotten() {
    without_drive(
        r#"truncate -s 128M spare; mkfs.ext4 -q spare; bare; mkdir $R/gone; echo old > $R/gone/key; $F pin $R/gone/key; swap_to spare
           for tenant in gone $(seq 64); do
               mkdir -p $R/$tenant; echo "remove-all tenant=$tenant wait=60s" > $R/.fencefs/control; rmdir $R/$tenant
           done
           python3 -c "import os, time
for number in range(600):
    os.mkdir(f'$R/new{number}'); open(f'$R/new{number}/key', 'w').close()
    if os.getxattr(f'$R/new{number}/key', 'user.fencefs.epoch') != b'0': break
    time.sleep(0.1)"
           swap_to img; [ ! -e $R/gone/key ]; $F umount $R"#,
    );
}

/// The two stores have never met, so their removals have unrelated numbers.
#[test]
fn a_drive_from_another_mount_gets_the_removals_of_this_mount_and_no_earlier_one() {
    without_drive(
        r#"clear() { for _ in $(seq $2); do $F remove-all $R --tenant $1; done; }
           bare; mkdir $R/{cleared,spared}; clear default 3; echo old | tee $R/{cleared,spared}/key; $F pin $R/{cleared,spared}/key
           $F umount $R; free_drive; mv img first; touch img; new_drive 128M
           bare; mkdir $R/{cleared,spared}; clear cleared 1; clear spared 1; $F umount $R
           bare; clear cleared 1; mount -o remount,abort disk; bare --reload; is_away ''; free_drive
           mount -o loop first disk; is_unused 'mount again'; $F umount $R
           bare; [ ! -e $R/cleared/key ]; [ $(cat $R/spared/key) = old ]; $F umount $R"#,
    );
}

#[test]
fn the_epoch_of_a_dropped_tenant_survives_a_stand_in_and_a_new_drive() {
    without_drive(
        r#"has_epoch() { mkdir -p $R/$1; $F status $R --json > said || true
               python3 -c "import json; assert [t['epoch'] for t in json.load(open('said'))['tenants'] if t['name'] == '$1'] == [$2]"; }
           start; for n in $(seq 63); do mkdir $R/pvc-$n; echo "remove-all tenant=pvc-$n wait=60s" > $R/.fencefs/control; rmdir $R/pvc-$n; done
           timeout 60 sh -c "until grep -q '\"\*\":31' $S/outline; do $F remove-all $R --tenant default; sleep 0.5; done"
           mount -o remount,abort disk; start --reload; fails 4 'missing for' $F status $R
           has_epoch pvc-7 31; has_epoch team 0
           free_drive; new_drive 128M; is_back
           has_epoch pvc-7 31; has_epoch pvc-8 31; has_epoch pvc-40 40; has_epoch team 0; $F umount $R"#,
    );
}

#[test]
fn a_dead_drive_is_released_so_that_a_new_one_can_take_its_place() {
    without_drive(
        r#"start --require-drive disk; container $R/team; V=/proc/$!/root/$W/volume; put block
           fails 1 'no drive is mounted' start --reload --require-drive $S
           mount -o remount,abort disk; start --reload; fails 4 'missing for' $F status $R; [ ! -e $V/block ]
           free_drive; new_drive 128M; is_back; put block
           stop $!; $F umount $R
           mount -o remount,abort disk; start; fails 4 'missing for' $F status $R; $F umount $R"#,
    );
}

#[test]
fn volumes_survive_a_drive_that_dies_and_a_smaller_one_without_any_command() {
    without_drive(
        r#"bare --max-wait 1s; ls $R; install -d -m 750 -o 2000 -g 3000 $R/team; mkdir -p $R/team/model/rank; chmod 700 $M
           $F quota $R --tenant team 80MiB --evict never
           denies_4000=0x0200000001000700ffffffff02000000a00f000004000500ffffffff10000500ffffffff20000500ffffffff
           for acl in access default; do setfattr -n system.posix_acl_$acl -v $denies_4000 $R/team/model; done
           shown() {
               stat -c '%u %g %a' $M $R/team $R/team/model $R/team/model/rank
               for acl in access default; do getfattr --absolute-names -n system.posix_acl_$acl $R/team/model; done
           }
           shown > before; bare --max-wait 1s --reload
           container $R/team/model; V=/proc/$!/root/$W/volume; put block
           mount -o remount,abort disk; fails 1 'Read-only|Input/output' put block; is_away 'has failed'; shown | diff before -
           fails 1 'No such device' touch $V/config; fails 1 'No such device' rm -rf $V/rank; free_drive; new_drive 64M; is_back
           put rank/block; shown | diff before -; grep 'team gets no reserve' log
           rm -rf $S/data $S/FENCEFS; is_unused FENCEFS; [ -e $S/ledger.redb ]
           rm -rf $S; bare --reload; put rank/block; stop $!; $F umount $R"#,
    );
}

#[cfg(feature = "failpoints")]
#[test]
fn a_drive_that_hangs_is_given_up_until_it_answers_again() {
    without_drive(
        r#"FAILPOINTS=drive.hangs_soon=return bare; mkdir $R/team; container $R/team; engine=$!; V=/proc/$!/root/$W/volume; put block
           trap 'fsfreeze -u disk || true; kill $(jobs -p) || true' EXIT
           fsfreeze -f disk; is_away hangs; echo settings > $V/config
           fsfreeze -u disk; is_back; [ -e $V/block ]; stop $engine; $F umount $R"#,
    );
}

#[test]
fn a_signal_to_the_daemon_costs_no_volume_and_a_stopped_mount_holds_no_drive() {
    without_drive(
        r#"start; container $R/team; V=/proc/$!/root/$W/volume; put block; cat $V/block > /dev/null
           end() { kill $1; tail -s 0.02 --pid $1 -f /dev/null; }; supervisor=$(ps -o ppid= $(daemon))
           end $(daemon); $F status $R; put block; grep 'has volumes' log
           end $supervisor; free_drive; mount -o loop img disk
           start; exec 7< $R/team; supervisor=$(ps -o ppid= $(daemon)); end $(daemon)
           timeout 60 tail -s 0.02 --pid $supervisor -f /dev/null; fails 32 'not a mountpoint' mountpoint $R"#,
    );
}

#[test]
fn a_deleted_store_is_reported() {
    without_drive(
        r#"$F mount $S $R; rm -rf $S/*
           timeout 60 sh -c "while $F status $R; do sleep 0.2; done" > /dev/null; fails 4 'data was deleted' $F status $R
           $F umount --lazy $R"#,
    );
}

#[test]
fn a_store_that_does_not_open_is_kept_and_stops_no_mount() {
    without_drive(
        r#"start; $F umount $R; rm $S/ledger.redb; start; is_unused ledger; $F umount $R; [ -d $S/data/t/team ]; free_drive
           start; container $R/team; mount -o loop img disk
           timeout 60 sh -c "until grep -q 'disk_error.*ledger' $R/.fencefs/status; do sleep 0.1; done"
           mkdir /proc/$!/root/$W/volume/model
           fails 2 'needs --supervise' start --no-supervise; S=$W/elsewhere fails 1 'not on the drive' start"#,
    );
}

#[test]
fn a_bind_mount_is_a_drive_unless_it_shows_the_root_filesystem() {
    without_drive(
        r#"mkdir disk/kv; mount --bind disk/kv disk/kv; $F mount disk/kv/store $R --require-drive disk/kv; $F umount $R
           if [ $(stat -c %d /usr) = $(stat -c %d /) ]; then
               mount --bind -o ro /usr /usr; fails 1 'only a bind mount' $F mount /usr/store $R --require-drive /usr
           fi"#,
    );
}

#[test]
fn a_returning_drive_gets_the_settings_in_force_and_no_pending_edit() {
    without_drive(
        r#"printf '[edited]\nquota = "20MiB"\n[raised]\nquota = "20MiB"\n' > tenants; start --max-wait 1s
           lose() { sync $M; mount -o remount,abort disk; is_away 'has failed'; free_drive; }
           has() { $F status $R --json | python3 -c "import json, sys
status = json.load(sys.stdin); quotas = {it['name']: it['quota_bytes'] for it in status['tenants']}
found = [bytes >> 20 for bytes in (status['quota_bytes'], quotas['edited'], quotas['raised'])]
assert found == [$1], found"; }
           $F quota $R 70MiB; $F quota $R --tenant raised 40MiB; sed -i 2s/20/6/ tenants
           lose; mount -o loop img disk; is_back; has 70,20,40
           rmdir $R/edited; mkdir $R/edited; has 70,20,40
           echo mistake >> tenants; lose; new_drive 128M; is_back; has 70,20,40
           sed -i '$d' tenants; lose; start --max-wait 1s --reload; $F quota $R --tenant raised 50MiB; sed -i 2s/6/3/ tenants
           mount -o loop img disk; is_back; has 70,6,50; $F umount $R"#,
    );
}

#[test]
fn a_drive_that_was_missing_at_the_boot_gets_the_tenants_file_of_that_time() {
    without_drive(
        r#"bare; mkdir $R/team; $F umount $R; free_drive; start; sed -i s/0700/0777/ tenants
           killed=$(daemon); kill -9 $killed; tail -s 0.02 --pid $killed -f /dev/null; [ $(stat -c %a $R/team) = 700 ]
           mount -o loop img disk; is_back; [ "$(stat -c '%u %a' $R/team)" = '2000 700' ]; $F umount $R"#,
    );
}

#[test]
fn a_mistake_in_the_file_of_the_coordinator_does_not_stop_a_recovery() {
    without_drive(
        r#"echo coordinator=local > fleet; start --coordinator-file $W/fleet; echo mistake >> fleet
           mount -o remount,abort disk; is_away 'has failed'; free_drive; mount -o loop img disk; is_back; $F umount $R"#,
    );
}

#[test]
fn the_cause_of_a_stand_in_chooses_the_metric_and_the_cure() {
    without_drive(
        r#"blames() {
               $F status $R --json > said || true; grep "\"stand_in_cause\": *\"$1\"" said
               [ "$(grep '^fencefs_stand_in.* 1$' $R/.fencefs/metrics)" = "fencefs_stand_in{cause=\"$1\"} 1" ]
               fails 1 "cure: .*$2" $F doctor $R --user 2000; no_match -E '^[a-z]+ +(fleet|access|drive) ' said
           }
           spares_drive() {
               no_match replacing said; no_match fencefs_drive_missing $R/.fencefs/metrics
               fails 1 'without its store' $F remove-all $R --global; $F umount $R
           }
           bare; $F umount $R; chmod 666 $S/FENCEFS; bare; blames store 'the drive works'; spares_drive; chmod 600 $S/FENCEFS
           printf 'coordinator=etcd://127.0.0.1:1/kv\nca=%s\n' $W/img > fleet; : > empty.pem; sed -i "s,$W/img,$W/empty.pem," fleet
           bare --coordinator-file $W/fleet; blames coordinator etcd; spares_drive
           free_drive; rmdir disk; bare 2> warned; no_match 'is created' warned; blames drive replacing; $F umount $R"#,
    );
}

#[test]
fn the_doctor_checks_its_caller_in_a_user_namespace() {
    without_drive(
        r#"if unshare -Urm test -w /dev/fuse; then
               unshare -Urm sh -ec "$F mount $S $R; $F doctor $M > said || true; $F umount $R"; grep '^ok  *access' said
           fi"#,
    );
}
