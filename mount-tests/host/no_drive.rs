//! `--serve-without-drive`: a mount whose drive is missing or dead, and the drive's return.

use super::on_a_host;

/// `V` is the volume of a container, as that sees it. `put NAME` stores a value there.
const NO_DRIVE: &str = r#"
printf '[team]\nowner = "2000:0"\nmode = "0700"\nreserve = "20MiB"\n' > tenants
start() { $F mount $S $R --preset engines --no-keep-awake --require-drive $W/disk --serve-without-drive --tenants $W/tenants --log-file $W/log "$@"; }
daemon() { pgrep -f -- "$S $R .*--handed"; }
put() { head -c 1M /dev/zero > $V/$1; }
is_back() { timeout 60 sh -c "until $F status $R; do sleep 0.1; done" > /dev/null; }
"#;

#[track_caller]
fn without_drive(script: &str) {
    on_a_host(&format!("{NO_DRIVE}{script}"));
}

#[test]
fn a_container_starts_without_the_drive_and_goes_on_when_it_is_back() {
    without_drive(
        r#"start; echo old > $R/team/key; $F umount $R; umount disk
           start --min-free 10M; [ "$(stat -c '%u %a' $R/team)" = '2000 700' ]; [ ! -e $R/team/key ]
           install -d -m 2750 -g 3000 $R/volume $R/volume/model; $F quota $R --tenant volume 30MiB --evict never
           container $R/volume/model; V=/proc/$!/root/$W/volume
           echo settings > $V/config; fails 1 'No space' put block; [ ! -e $V/block ]
           fails 1 "$W/disk is missing" $F remove-all $R --tenant team; fails 1 '"code":"ENODEV"' $F remove-all $R --tenant team --json
           fails 4 "missing for .*$W/disk" $F status $R; fails 1 "^problem +state .*$W/disk" $F doctor $R
           grep -qx "fencefs_drive_missing{drive=\"$W/disk\"} 1" $R/.fencefs/metrics; grep -q "without its drive.*$W/disk" log
           killed=$(daemon); kill -9 $killed; tail -s 0.02 --pid $killed -f /dev/null; fails 4 missing $F status $R
           start --reload; start --take-over; [ $(cat $V/config) = settings ]; [ -z "$(ls -A disk)" ]
           mount -o ro $(losetup --show -f img) disk; losetup -d $(findmnt -no SOURCE disk)
           timeout 60 sh -c "until grep -q 'disk_error.*Read-only' $R/.fencefs/status; do sleep 0.1; done"
           mount -o remount,rw disk; is_back
           put block; [ -e $R/volume/model/block ]; [ $(cat $R/team/key) = old ]; [ "$(stat -c '%g %a' $V)" = '3000 2750' ]
           $F quota $R --tenant volume | grep never; $F status $R --json | grep '"missing_drive": *null'
           stop $!; $F umount $R; $F fsck $S"#,
    );
}

#[test]
fn a_dead_drive_is_released_so_that_a_new_one_can_take_its_place() {
    without_drive(
        r#"start --require-drive disk; container $R/team; V=/proc/$!/root/$W/volume; put block
           fails 1 'no drive is mounted' start --reload --require-drive $S
           mount -o remount,abort disk; fails 1 'has failed' $F mount $S $R --reload --require-drive $W/disk --serve-without-drive
           start --reload; fails 4 'missing for' $F status $R; [ ! -e $V/block ]
           umount disk; mkfs.ext4 -qF img; mount -o loop img disk; is_back; put block
           stop $!; $F umount $R
           mount -o remount,abort disk; start; fails 4 'missing for' $F status $R; $F umount $R"#,
    );
}

#[test]
fn a_store_that_does_not_open_ends_no_mount_but_stops_a_new_one() {
    without_drive(
        r#"start; $F umount $R; rm $S/ledger.redb; fails 1 ledger start; umount disk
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
