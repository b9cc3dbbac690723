//! `--max-wait`: a stand-in serves while the store is being opened.

use super::on_a_host;
use crate::machine::can_hand_over;

/// Between `hold` and `release`, a daemon stays at the end of its scan. `waits COMMAND` starts a command, and returns once the
/// stand-in holds its request. `have_waited` expects that all such commands have succeeded.
const SLOW_STORE: &str = r#"
export FAILPOINT_BARRIERS=$(md5sum <<< $W | cut -c -16) FAILPOINTS=release.at_once=return
start() { $F mount $S $R --preset engines --no-keep-awake --max-wait 0s --log-file $W/log "$@"; }
hold() {
    python3 -c "import socket, time
barrier = socket.socket(socket.AF_UNIX); barrier.bind('\x00$FAILPOINT_BARRIERS/${1:-start.opened}'); barrier.listen()
print(flush=True); time.sleep(100)" >&5 & holder=$!; read -rt 30 -u 5
}
becomes() { timeout 60 sh -c "until $F status $R | grep -q '^state  *$1'; do sleep 0.02; done" 2> /dev/null; }
release() { stop $holder; becomes ready; }
crash() {
    hold; local killed=$(cat $S/lock); kill -9 $killed; becomes opening
    timeout 60 sh -c "while grep -qx $killed $S/lock; do sleep 0.02; done"
}
put() { head -c 1M /dev/zero > $1; }
as() { setpriv --reuid $1 --regid $1 --clear-groups "${@:2}"; }
waiting=()
waits() {
    "$@" & waiting+=($!)
    for _ in 1 2 3; do
        timeout 60 sh -c "until grep -qE 'request_wait|fuse_' /proc/$!/wchan; do test -e /proc/$!/exe || exit; sleep 0.02; done"
        $F status $R > /dev/null
    done
}
have_waited() { for job in "${waiting[@]}"; do wait $job; done; }
"#;

#[track_caller]
pub(super) fn with_slow_store(script: &str) {
    if can_hand_over() {
        on_a_host(&format!("{SLOW_STORE}{script}"));
    }
}

#[test]
fn a_container_starts_during_the_first_scan_and_goes_on_afterwards() {
    with_slow_store(
        r#"start; becomes ready; install -d -m 700 -o 2000 $R/team $R/team/model; put $R/team/model/old; put $R/team/model/asked
           as 2000 sh -c "echo old > $R/team/model/config"; $F umount $R
           printf '[new]\nowner = "3000"\n' > tenants
           hold; start --tenants $W/tenants; [ "$(stat -c '%u %a' $R/team)" = '2000 700' ]; [ $(stat -c %u $R/new) = 3000 ]
           container $R/team; engine=$!; V=/proc/$!/root/$W/volume
           [ ! -e $V/model/asked ]; [ $(stat -c %a $V/model) = 700 ]; as 2000 sh -ec "mkdir $R/team/other; echo new > $R/team/model/config"
           fails 1 'No space' put $V/model/block.tmp; timeout 60 rm -f $V/model/block.tmp
           $F status $R/team | grep '^state *opening'; $F status $R | grep 'being opened'; grep -x 'fencefs_store_opening 1' $R/.fencefs/metrics
           $F doctor $R > said || true; grep 'a stand-in serves' said
           release; [ $(cat $V/model/config) = new ]; [ $(stat -c %s $V/model/old) = 1048576 ]; [ ! -e $V/model/asked ]; put $V/other/block
           [ "$(stat -c '%u %a' $V/model)" = '2000 700' ]; $F status $R --check
           stop $engine; $F umount $R; $F fsck $S"#,
    );
}

#[test]
fn calls_that_a_miss_would_answer_wrongly_wait_and_hold_up_nobody() {
    with_slow_store(
        r#"start; becomes ready; mkdir -p $M/a/b $M/empty $R/listed $R/cleared $R/pool; $F quota $R --tenant pool 9MiB --evict never
           for key in $M/flat $M/a/b/deep $M/a/.fencefs $M/spared $R/{listed,cleared,pool}/key; do echo old > $key; done
           $F pin $M/spared; crash
           rm -f $M/flat $M/a/b/deep $M/a/.fencefs; mkdir -p $M/a; waits rmdir $M/empty; waits chmod 750 $R/cleared
           waits sh -c "exec ls $R/listed > names"; waits sh -c "exec cat $R/pool/key > value"
           waits sh -c "echo remove-all tenant=cleared > $R/.fencefs/control"
           fails 1 'No such device' timeout 60 cat $M/spared; timeout 60 sh -ec "echo new > $M/config; echo new > $R/listed/key"
           waits unlink $M/spared; stop $!; unset 'waiting[-1]'
           release; have_waited
           [ "$(echo $(ls $M $M/a/b | grep -v :))" = 'a config spared' ]; [ ! -e $R/cleared/key ]
           [ $(cat names) = key ]; [ $(cat value) = old ]; [ $(stat -c %a $R/cleared) = 750 ]; $F umount $R"#,
    );
}

#[test]
fn a_small_file_is_found_during_the_scan_unless_the_store_would_not_serve_it() {
    with_slow_store(
        r#"start --checksum on; becomes ready; mkdir $R/brief; $F quota $R --tenant brief --ttl 1h
           for key in $M/stamp $M/gone $R/brief/key; do echo old > $key; done; echo sound > $M/damaged
           chmod 640 $M/stamp; ln -s stamp $M/link; at_rest $R
           echo new | dd of=$(grep -rlx sound $S/data/t) conv=notrunc; crash
           [ "$(cat $M/link) $(stat -c %a $M/stamp)" = 'old 640' ]; rm -f $M/gone
           for key in $M/damaged $M/gone $R/brief/key; do [ ! -e $key ]; done
           release; [ "$(echo $(ls $M $R/brief | grep -v :) $(cat $M/stamp))" = 'link stamp old' ]; $F umount $R"#,
    );
}

/// vLLM's directories have no records, so the stand-in misses the first one on a key's path.
#[test]
fn a_miss_in_a_directory_without_a_record_costs_only_the_key_that_was_asked_for() {
    with_slow_store(
        r#"start --size 16MiB; becomes ready; mkdir $M/model; python3 - $M/model <<'PY'
import os, sys
for number in range(100):
    os.makedirs(f'{sys.argv[1]}/{number}/sub')
    for name in 'asked', 'unasked': open(f'{sys.argv[1]}/{number}/sub/{name}', 'w').write('v')
PY
           $F umount $R; hold; start; [ ! -e $M/model/97 ]; [ ! -e $M/model/98/sub/asked ]; rm -rf $M/model/99
           release; [ "$(cd $M/model; echo 9[789]/*/*)" = '97/sub/asked 97/sub/unasked 98/sub/unasked' ]
           [ ! -e $M/model/99 ]; $F umount $R"#,
    );
}

#[test]
fn an_overwritten_value_stays_away_even_if_the_mount_ends_in_the_scan() {
    with_slow_store(
        r#"start; becomes ready; for key in written renamed unlinked refused kept; do echo old > $M/$key; done
           supervisor=$(ps -o ppid= $(cat $S/lock)); crash
           echo new > $M/written; echo new > $M/a.tmp; mv $M/a.tmp $M/renamed; echo new > $M/unlinked; rm $M/unlinked
           fails 1 'No space' put $M/refused; rm -f $M/refused
           kill $supervisor; tail -s 0.02 --pid $supervisor -f /dev/null; stop $holder; fails 32 'not a mountpoint' mountpoint $R
           $F mount $S $R; [ $(ls $M) = kept ]; [ ! -e $S/superseded ]; $F umount $R"#,
    );
}

/// The kernel caches the name of a temporary file, so the stand-in gets its UNLINK without a LOOKUP.
#[test]
fn a_refused_put_can_be_unlinked_before_its_close() {
    with_slow_store(
        r#"start; becomes ready; echo old > $M/key.tmp; crash
           python3 - $M/key.tmp <<'PY'
import contextlib, os, sys
fd = os.open(sys.argv[1], os.O_WRONLY | os.O_CREAT)
os.unlink(sys.argv[1])
with contextlib.suppress(OSError):
    os.close(fd)
PY
           no_match 'blocking work' $W/log
           release; [ ! -e $M/key.tmp ]; $F umount $R"#,
    );
}

#[test]
fn nobody_writes_through_the_stand_in_where_the_store_forbids_it() {
    with_slow_store(
        r#"$F mount $S $R; chmod 1777 $M; install -d -m 700 -o 2000 $M/private; install -d -m 770 -g 50 $M/shared
           as 2000 sh -c "echo old | tee $M/owned > $M/private/key"; echo old > $M/shared/key; chmod 666 $M/shared/key; $F umount $R; hold; start
           member() { setpriv --reuid 3000 --regid 3000 --groups 50 sh -c "$1"; }
           fails 1 'Permission denied' member "mkdir -p $M/private/made"; fails 1 'Permission denied' member "touch $M/private/key"
           member "cd $M; mkdir -p shared/made; echo new | tee shared/key shared/made/key > own"
           waits setpriv --reuid 3000 --regid 3000 --clear-groups sh -c "if echo new > $M/owned; then exit 1; fi"
           timeout 60 cat $M/own; release; have_waited; [ $(ls $M/private) = key ]
           [ "$(cd $M; echo $(cat private/key owned own shared/key shared/made/key))" = 'old old new new new' ]; $F umount $R"#,
    );
}

#[test]
fn the_stand_in_serves_while_the_old_daemon_closes_the_store() {
    with_slow_store(
        r#"start; becomes ready; mkdir $M/model; put $M/model/key; container $M/model; engine=$!; V=/proc/$!/root/$W/volume
           for how in --reload --take-over; do
               hold checkpoint.begin; start $how & upgrade=$!
               becomes opening; echo $how > $V/config
               interim=$(pgrep -f -- "$S $R .*--interim"); kill -9 $interim; tail -s 0.02 --pid $interim -f /dev/null
               becomes opening; [ $(cat $V/config) = $how ]
               release; wait $upgrade; [ -e $V/key ]; [ $(cat $V/config) = $how ]
           done
           stop $engine; $F umount $R"#,
    );
}

#[test]
fn a_reload_and_an_unmount_wait_for_the_scan() {
    with_slow_store(
        r#"start; becomes ready; put $M/key; crash; start --reload --size 50MiB & reload=$!
           release; wait $reload; $F status $R | grep '50 MiB'
           crash; $F umount $R & unmount=$!
           timeout 60 sh -c "while grep -q ' $R ' /proc/self/mountinfo; do sleep 0.02; done"
           stop $holder; wait $unmount; umount disk
           fails 2 'needs --supervise' start --no-supervise"#,
    );
}

#[test]
fn a_drive_that_hangs_in_the_scan_holds_up_no_later_call() {
    with_slow_store(
        r#"FAILPOINTS=drive.hangs_soon=return start --require-drive $W/disk --serve-without-drive; becomes ready; crash
           trap 'fsfreeze -u disk || true; kill $(jobs -p) || true' EXIT
           fsfreeze -f disk; echo stuck > $M/first & becomes disk_failed; echo settings > $M/config
           fsfreeze -u disk; release; put $M/key; $F umount --lazy $R"#,
    );
}

#[test]
fn a_listing_goes_on_after_a_reload_in_which_the_stand_in_served() {
    with_slow_store(
        r#"start; becomes ready; (cd $M; seq -f %0100g 1000 | xargs touch); mkfifo go
           python3 -c "import os
names = os.scandir('$M'); next(names); print(flush=True); open('go').read(); assert len(list(names)) == 999" >&5 & lister=$!
           read -rt 30 -u 5; hold; start --reload & reload=$!; becomes opening; echo > go
           release; wait $lister; wait $reload; $F umount $R"#,
    );
}

#[test]
fn an_unlink_holds_whose_lookup_the_last_daemon_has_answered() {
    with_slow_store(
        r#"start; becomes ready; echo old > $M/key; start --reload; stat $M/key $M/key; daemon=$(cat $S/lock); kill -STOP $daemon
           timeout 60 sh -c "while grep -h ^State /proc/$daemon/task/*/status | grep -qv stopped; do sleep 0.02; done"
           rm -f $M/key & unlinker=$!
           timeout 60 sh -c "until grep -qE 'request_wait|fuse_' /proc/$unlinker/wchan; do sleep 0.02; done"
           crash; release; wait $unlinker; [ ! -e $M/key ]; $F umount $R"#,
    );
}

/// The duplicate keeps the last close away, so the daemon dies between the writer's close and the publication.
#[test]
fn a_stand_in_serves_no_small_value_that_a_close_has_replaced() {
    with_slow_store(
        r#"start; becomes ready; echo old | tee $M/{key,other}; at_rest $R
           python3 -c "import os, time
file = os.open('$M/key', os.O_WRONLY | os.O_TRUNC); os.write(file, b'new'); os.dup(file); os.close(file)
print(flush=True); time.sleep(100)" >&5 & writer=$!; read -rt 30 -u 5
           hold recover.closed; kill -9 $(cat $S/lock); becomes opening
           fails 1 'No such file' cat $M/key; [ $(cat $M/other) = old ]
           release; [ ! -e $M/key ]; stop $writer; $F umount $R"#,
    );
}

#[test]
fn a_storm_finds_no_outdated_byte_through_a_hundred_changes() {
    let storm = concat!(env!("CARGO_MANIFEST_DIR"), "/mount-tests/host/stand_in_storm.py");
    with_slow_store(&format!(
        "start; becomes ready; python3 {storm} $S $R; $F status $R --check; $F umount $R; $F fsck $S"
    ));
}

#[test]
fn a_hand_over_first_empties_a_large_cache_of_the_kernel() {
    with_slow_store(
        r#"FAILPOINTS+=';release.large_cache=return' start; becomes ready; mkdir $M/used $M/unused; echo v > $M/used/key
           exec 7< $M/used; used=$(stat -c %i $M/used); unused=$(stat -c %i $M/unused)
           start --reload; becomes ready
           [ $(stat -c %i $M/used) = $used ]; [ $(stat -c %i $M/unused) != $unused ]; [ $(cat /dev/fd/7/key) = v ]
           exec 7<&-; $F umount $R"#,
    );
}

#[test]
fn a_temporary_file_that_missed_a_part_in_the_stand_in_is_not_renamed() {
    with_slow_store(
        r#"start; becomes ready
           layer() { head -c 64K /dev/urandom | dd of=$M/$1.tmp bs=64K seek=$2 iflag=fullblock conv=notrunc; }
           layer before 0; sync $M; crash
           fails 1 'No space' layer before 1; fails 1 'No space' layer within 0; fails 1 'No space' layer again 0; release
           layer before 2; layer within 1; layer again 0
           for key in before within again; do fails 1 'No such file' mv $M/$key.tmp $M/$key; done
           layer again 0; mv $M/again.tmp $M/again; [ $(ls $M) = again ]; $F umount $R"#,
    );
}

#[test]
fn locks_hold_in_the_stand_in_and_after_it() {
    with_slow_store(
        r#"start; becomes ready; mkdir $M/d; touch $M/d/{old,idle}; mkfifo end; exec 6<> end
           guards=('exec 9> $M/d/new' 'exec 9>> $M/d/old' 'exec 9> $M/d/late' 'exec 9< $M/d/idle')
           holds() { bash -c "$1; flock 9; echo >&5; read -rt 100 -u 6" & read -rt 30 -u 5; }
           excludes() { for guard; do fails 7 '' bash -c "$guard; echo; flock -n 9 || exit 7"; done; }
           holds "${guards[0]}"; holds "${guards[1]}"; exec 8< $M/d/idle
           crash; excludes "${guards[@]:0:2}"; holds "${guards[2]}"
           release; flock 8; excludes "${guards[@]}"
           exec 8<&-; printf '\n\n\n' >&6; wait"#,
    );
}
