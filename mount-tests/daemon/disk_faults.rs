//! The store's disk fails under the mount: it turns read-only, goes away, hangs, loses its power. Real disks, as far as a
//! plain machine can have them fail.

use std::path::Path;
use std::process::Command;

use crate::harness::{BINARY, Builder, can_mount, has_program};
use crate::machine::can_mount_images;
use crate::peer::python3;
use crate::space::full_disk::{modes_of, on_disk};

/// A value that was synced, a disk that fails, and what is left of it: the mount answers, a change fails with this
/// sentence, the status says it too, an unmount does not say that all is well, and the value is there once the disk is.
fn fails(how: &str, sentence: &str) {
    modes_of("64MiB", |m, mount| {
        let script = format!(
            r#"echo kept > $D/k; mkdir $D/d; at_rest $W/mnt; sync $D
               {how}
               [ "$(ls $D | xargs)" = 'd k' ]
               (echo new > $D/new) 2> $W/said && exit 1; grep -q '{sentence}' $W/said
               used last_error | grep "the disk of the store $S: {sentence}"
               for i in $(seq 300); do [ $(used state) = disk_failed ] && [ ! -e $D/k ] && break; sleep 0.1; done
               refused '{sentence}' cat $D/k; refused '{sentence}' rm -f $D/k; [ "$(ls $D | xargs)" = 'd k' ]
               status=0; $F status $W/mnt > $W/said || status=$?; [ $status = 4 ]; grep '^disk  *failed' $W/said
               if used options | grep -q supervise; then for how in --reload --take-over; do
                   $F mount $how $S $W/mnt {mount} 2> $W/said && exit 1; grep 'has failed (repair it first)' $W/said
               done; fi
               grep -x 'fencefs_disk_up 0' $W/mnt/.fencefs/metrics; $F quota $W/mnt
               $F status --check $W/mnt > $W/said 2>&1 && exit 1; grep 'disk has failed' $W/said
               $F umount $W/mnt 2> $W/said && exit 1; grep -q 'could not close' $W/said
               for i in $(seq 100); do umount $W/disk && break; read -t 0.1 < <(:) || sleep 0.1; done
               mount -o loop $W/img $W/disk; $F mount $S $W/mnt {mount}
               [ "$(cat $D/k)" = kept ]; [ ! -e $D/new ]; echo new > $D/new; [ "$(cat $D/new)" = new ]"#
        );
        on_disk(m, "256M", "", mount, &script);
    });
}

#[test]
fn a_disk_that_turns_read_only_loses_nothing_and_is_told_of() {
    fails("mount -o remount,abort $W/disk", "Read-only file system");
}

#[test]
fn a_disk_that_goes_away_loses_nothing_and_is_told_of() {
    // EXT4_IOC_SHUTDOWN, without a last word to the journal.
    let cut_off = "python3 -c \"import fcntl, os, struct
fcntl.ioctl(os.open('$W/disk', os.O_RDONLY), 0x8004587D, struct.pack('I', 2))\"";
    fails(cut_off, "Input/output error");
}

/// A thin disk has no room for a moment, so data is lost although ext4 stays writable. The daemon learns of that from
/// its own sync, from the file at a get, or, after a crash, from the file at the next start.
#[test]
fn a_passing_write_error_gives_misses_and_the_disk_is_used_again() {
    if !can_mount_images() {
        return;
    }
    let script = format!(
        r#"set -e; F={BINARY}; S=$W/disk/store; D=$W/mnt/default; mkdir $W/thin $W/disk $W/mnt
           trap '$F umount --lazy $W/mnt || true; umount --lazy $W/disk $W/thin' EXIT
           trap 'note_failure $? "$BASH_COMMAND, in ${{round-}}"; cat $W/log >&2' ERR
           mount -t tmpfs -o size=80M,huge=never thin $W/thin; truncate -s 64M $W/thin/img
           mkfs.ext4 -q -b 4096 -N 2048 -J size=4 -E lazy_itable_init=0,lazy_journal_init=0 $W/thin/img
           fallocate -l 64M $W/thin/img; mount -o loop $W/thin/img $W/disk
           start() {{ $F mount $S $W/mnt --size 32MiB --log-file $W/log; }}
           start; head -c 1M /dev/urandom > $W/value; cp $W/value $D/kept
           for round in sync get crash; do
               # The shard gets its block now, so that only data is lost.
               echo > $D/k; rm $D/k; sync $D; fstrim -m 1M $W/disk; sleep 0.02
               cat /dev/zero > $W/thin/filler 2> /dev/null || true
               cp $W/value $D/k
               if [ $round = sync ]; then refused 'error syncing' sync $D; else refused 'error syncing' sync -f $W/disk; fi
               rm $W/thin/filler
               if [ $round = crash ]; then kill -9 $(cat $S/lock); $F umount $W/mnt || true; start; fi
               cat $D/k > /dev/null && exit 1
               for i in $(seq 300); do sync $D && break; sleep 0.1; done; sync $D
               refused 'No such file' cat $D/k; cmp $W/value $D/kept; cp $W/value $D/k; cmp $W/value $D/k; $F status --check $W/mnt; $F status $W/mnt
           done
           [ $(grep -c 'disk has failed, so' $W/log) -ge 2 ]; [ $(wc -l < $W/log) -lt 20 ]"#
    );
    Builder::new().mount().shell(&script).ok();
}

/// The device stays attached, so only the new mount of its filesystem tells that the page cache was lost.
#[test]
fn unsynced_values_do_not_outlast_a_failed_filesystem_that_is_mounted_again() {
    if !can_mount() {
        return;
    }
    let script = r#"echo kept > $D/k; sync $D; sleep 0.02; head -c 1M /dev/urandom > $D/unsynced
        device=$(findmnt -no SOURCE $W/disk); exec 9< $device
        python3 -c "import fcntl, os, struct
fcntl.ioctl(os.open('$W/disk', os.O_RDONLY), 0x8004587D, struct.pack('I', 1))"
        $F umount $W/mnt || true
        for i in $(seq 100); do umount $W/disk && break; sleep 0.1; done
        mount $device $W/disk; exec 9<&-; $F mount $S $W/mnt
        [ "$(cat $D/k)" = kept ]; [ ! -e $D/unsynced ]; [ $(used lost_values) = 1 ]"#;
    on_disk(&Builder::new().mount(), "256M", "", "--size 64MiB", script);
}

#[test]
fn every_way_to_sync_a_value_outlasts_a_disk_that_is_cut_off() {
    modes_of("64MiB", |m, mount| {
        let script = format!(
            r#"head -c 1K /dev/zero > $D/large; echo old > $D/small; sync $D; echo -n n > $D/appended
               python3 - $D $W/disk <<'PY'
import fcntl, os, struct, sys
keys, disk = sys.argv[1:]
for name, flags, text in [('large', os.O_TRUNC, b'new'), ('small', os.O_TRUNC, b'new'), ('appended', os.O_APPEND | os.O_SYNC, b'ew'),
                          ('sync', os.O_CREAT | os.O_SYNC, b'new'), ('dsync', os.O_CREAT | os.O_DSYNC, b'new')]:
    fd = os.open(keys + '/' + name, os.O_WRONLY | flags); os.write(fd, text)
    if flags == os.O_TRUNC: os.fsync(fd)
    os.close(fd)
with open(keys + '/unsynced', 'w') as f: f.write('new')
# EXT4_IOC_SHUTDOWN, after the journal is committed.
fcntl.ioctl(os.open(disk, os.O_RDONLY), 0x8004587D, struct.pack('I', 1))
PY
               $F umount $W/mnt || true
               for i in $(seq 100); do umount $W/disk && break; sleep 0.1; done
               mount -o loop $W/img $W/disk; $F mount $S $W/mnt {mount}
               for k in large small appended sync dsync; do [ "$(cat $D/$k)" = new ]; done
               [ ! -e $D/unsynced ] || [ "$(cat $D/unsynced)" = new ]"#
        );
        on_disk(m, "1G", "", mount, &script);
    });
}

/// More programs wait for the disk than the daemon has threads.
#[test]
fn a_disk_that_hangs_holds_nobody_who_does_not_need_it() {
    modes_of("64MiB", |m, mount| {
        on_disk(
            m,
            "256M",
            "",
            mount,
            r#"for i in $(seq 24); do mkdir $D/d$i; done; echo kept > $D/k; at_rest $W/mnt
               thaw() { fsfreeze --unfreeze $W/disk 2>/dev/null || true; }
               trap 'thaw; end' EXIT
               fsfreeze --freeze $W/disk
               for i in $(seq 24); do (echo new > $D/d$i/k) & done
               timeout 30 $F status $W/mnt > /dev/null; timeout 30 ls $W/mnt | grep default
               timeout 30 cat $W/mnt/.fencefs/status > $W/told; grep -q '"state":"ready"' $W/told
               timeout 30 $F quota $W/mnt > /dev/null
               [ "$(timeout 30 cat $D/k)" = kept ]
               thaw; wait
               for i in $(seq 24); do [ "$(cat $D/d$i/k)" = new ]; done"#,
        );
    });
}

/// The ledger's file hangs, with a removal in it: what the daemon knows without it is told at once.
#[test]
fn a_status_waits_for_no_ledger_on_a_disk_that_hangs() {
    modes_of("64MiB", |m, mount| {
        on_disk(
            m,
            "256M",
            "",
            mount,
            r#"mkdir $W/mnt/a; echo x > $W/mnt/a/k; $F remove-all $W/mnt --tenant a > /dev/null
               thaw() { fsfreeze --unfreeze $W/disk 2>/dev/null || true; }
               trap 'thaw; end' EXIT
               fsfreeze --freeze $W/disk
               (echo 'remove-all tenant=a' > $W/mnt/.fencefs/control) &
               P=$(cat $S/lock)
               for i in $(seq 100); do cat /proc/$P/task/*/wchan | grep -q rwsem && break; read -t 0.1 < <(:) || sleep 0.1; done
               begun=$SECONDS
               for i in 1 2 3; do $F status $W/mnt --json | python3 -c "
import json, sys
status = json.load(sys.stdin)
assert (status['generation'], status['pending_requests'], status['state']) == (1, 0, 'ready'), status"; done
               for i in 1 2 3; do timeout 8 cat $W/mnt/.fencefs/metrics | grep -x 'fencefs_generation 1'; done
               [ $((SECONDS - begun)) -lt 9 ]
               thaw; wait $!
               for i in $(seq 100); do [ $(used generation) = 2 ] && [ $(used pending_requests) = 0 ] && break; read -t 0.1 < <(:) || sleep 0.1; done
               [ $(used generation) = 2 ]; grep -x 'fencefs_removal_requests{state="complete"} 2' $W/mnt/.fencefs/metrics"#,
        );
    });
}

/// A snapshot, or a disk that its errors have made so: nothing is mounted, and what can be done there is said, and true.
#[test]
fn a_store_on_a_read_only_disk_is_refused_and_checked_as_it_is() {
    modes_of("64MiB", |m, mount| {
        // A supervisor would recover the store at once.
        let mount = &format!("{mount} --no-supervise");
        let script = format!(
            r#"echo kept > $D/k; sync $D
               python3 -c "
import os, sys, signal
fd = os.open('$D/half', os.O_CREAT | os.O_WRONLY); os.write(fd, b'x'); os.kill(int(open('$S/lock').read()), signal.SIGKILL)" || true
               $F umount $W/mnt || true
               for i in $(seq 100); do mount -o remount,ro $W/disk 2>/dev/null && break; read -t 0.1 < <(:) || sleep 0.1; done
               $F mount $S $W/mnt {mount} 2> $W/said && exit 1
               grep "the disk of the store $S is mounted read-only" $W/said; grep "fencefs fsck $S checks" $W/said
               status=0; $F fsck $S > $W/found || status=$?; [ $status = 1 ]; grep staging $W/found; grep '^1 records' $W/found
               $F mount $W/disk/none $W/mnt {mount} 2> $W/said && exit 1
               grep "the disk of the store $W/disk/none is mounted read-only" $W/said; no_match fsck $W/said
               mount -o remount,rw $W/disk; $F mount $S $W/mnt {mount}; [ "$(cat $D/k)" = kept ]"#
        );
        on_disk(m, "256M", "", mount, &script);
    });
}

/// What the daemon has taken and does not answer holds whoever asked in the kernel: that is no command that anybody waits for, and
/// nothing that keeps the mount once the disk goes on.
#[test]
fn commands_end_in_time_on_a_disk_that_hangs_and_are_not_in_the_way_of_an_unmount() {
    modes_of("64MiB", |m, mount| {
        on_disk(
            m,
            "256M",
            "",
            mount,
            r#"echo kept > $D/k
               thaw() { fsfreeze --unfreeze $W/disk 2>/dev/null || true; }
               trap 'thaw; end' EXIT
               fsfreeze --freeze $W/disk; (sleep 25; thaw) > /dev/null 2>&1 & late=$!
               status=0; $F remove-all $W/mnt --tenant default --timeout 1s 2> $W/said || status=$?; [ $status = 3 ]
               begun=$SECONDS
               status=0; $F requests $W/mnt 2> $W/said || status=$?
               [ $((SECONDS - begun)) -lt 15 ]; [ $status = 3 ]; grep 'did not answer within 10s' $W/said
               kill $late; thaw
               $F umount $W/mnt; $F mount $S $W/mnt"#,
        );
    });
}

/// The short form of scripts/powerloss: every kind of operation is under way when the power goes.
#[test]
fn a_loss_of_power_takes_nothing_that_was_promised() {
    if !can_mount_images() {
        return;
    }
    if let Some(missing) =
        ["qemu-storage-daemon", "mkfs.ext4"].into_iter().find(|program| !has_program(program))
    {
        return eprintln!("skipped: {missing} is missing");
    }
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("scripts/powerloss");
    let words = ["--fs", "ext4", "--images", "5", "--seconds", "2", "--binary", BINARY];
    let done = Command::new(python3()).arg(script).args(words).output().unwrap();
    let said = String::from_utf8_lossy(&done.stdout);
    assert!(done.status.success(), "{said}{}", String::from_utf8_lossy(&done.stderr));
    assert!(said.ends_with("10 passed, 0 failed\n"), "{said}");
}

/// The OOM killer may strike during a long sync. The pause outlasts the two seconds after which the guard ends a deadlock.
#[test]
fn a_daemon_that_is_killed_while_it_waits_for_its_disk_keeps_the_mount() {
    if !can_mount() {
        return;
    }
    let script = r"echo kept > $D/k; daemon=$(cat $S/lock); cd $D
        fsfreeze -f $W/disk; (echo x > new || true) 2> /dev/null &
        for i in $(seq 300); do grep -qs ') D ' /proc/$daemon/task/*/stat && break; sleep 0.1; done
        kill -9 $daemon; sleep 2.5; fsfreeze -u $W/disk; wait
        cat k > copy; cd /; grep kept $D/copy";
    on_disk(&Builder::new().prepare(), "256M", "", crate::shipped::PRESET, script);
}
