//! `--min-free` and `--size N%`: the store leaves part of its disk to other programs.

use crate::harness::BINARY;
use crate::space::full_disk::{modes_of, on_disk};

/// Shell functions: the free share of the disk in percent, and a wait until it is at least 40.
const FREE: &str = r#"free() { echo $(( $(stat -f -c '%a * 100 / %b' $W/disk) )); }
    recovers() { at_rest $W/mnt; [ $(free) -ge 40 ]; }"#;

#[test]
fn eviction_keeps_the_free_space_from_the_store_and_from_others() {
    modes_of("80%", |m, mount| {
        let script = format!(
            r#"{FREE}
               [ $(used quota_bytes) = $(( $(stat -f -c '%b * %S * 80 / 100' $W/disk) )) ]
               for i in $(seq 60); do head -c 1M /dev/zero > $D/k$i; [ $(free) -ge 40 ]; done
               [ $(used keys) -ge 15 ]
               # Another program takes more than the evictions for a full disk would give it.
               for i in 1 2 3 4 5; do fallocate -l 4M $W/disk/other$i; recovers; done
               echo value > $D/new
               [ $(cat $D/new) = value ]"#
        );
        on_disk(m, "64M", "", &format!("{mount} --min-free 40%"), &script);
    });
}

#[test]
fn a_refusal_is_explained_in_the_status_and_once_in_the_log() {
    for write in ["dd if=/dev/zero of=$D/k bs=64K count=1", "fallocate -l 1M $D/k"] {
        modes_of("80%", |m, mount| {
            let script = format!(
                r#"fallocate -l $(( $(stat -f -c '%a * %S' $W/disk) - (16 << 20) )) $W/disk/other
                   for i in 1 2 3; do refused 'No space left' {write}; done
                   said='--min-free keeps 20 MiB of the store.s filesystem free'
                   {BINARY} status $D | grep -e "$said"
                   [ $(grep -c -e "$said" $W/log) = 1 ]; : > $W/log"#
            );
            on_disk(m, "64M", "", &format!("{mount} --min-free 20M --log-file $W/log"), &script);
        });
    }
}

#[test]
fn pins_and_large_values_cannot_take_the_free_space() {
    modes_of("80%", |m, mount| {
        let script = format!(
            r#"{FREE}
               refused 'No space left' dd if=/dev/zero of=$D/large bs=1M count=36 status=none; recovers; [ ! -e $D/large ]
               python3 - $D 2> $W/said <<'PY' && exit 1
import os, sys
for n in range(40):
    with open(sys.argv[1] + '/k%d' % n, 'wb') as f:
        os.setxattr(f.fileno(), 'user.fencefs.pin', b'1')
        f.write(bytes(1 << 20))
PY
               grep -q 'No space left' $W/said; recovers; [ $(used keys) -ge 15 ]"#
        );
        on_disk(m, "64M", "", &format!("{mount} --min-free 40%"), &script);
    });
}

#[test]
fn a_write_that_cannot_get_room_costs_no_reserve_and_blocks_no_attribute() {
    modes_of("80%", |m, mount| {
        let script = r#"for t in a:2 b:12; do
                   mkdir $W/mnt/${t%:*}; $F quota $W/mnt --tenant ${t%:*} --reserve 16M
                   for i in $(seq ${t#*:}); do head -c 1M /dev/zero > $W/mnt/${t%:*}/$i; done
               done
               fallocate -l $(( $(stat -f -c '%a * %S' $W/disk) - (14 << 20) )) $W/disk/other
               for i in 1 2 3; do used keys; refused 'No space left' dd if=/dev/zero of=$W/mnt/a/new bs=4K count=1; done
               [ $(used keys) = 14 ]
               setfattr -n user.x -v 1 $W/mnt/b/12; : > $W/log"#;
        on_disk(m, "64M", "", &format!("{mount} --min-free 20M --log-file $W/log"), script);
    });
}

#[test]
fn small_values_leave_the_inodes_of_min_free_inodes() {
    modes_of("80%", |m, mount| {
        let script = r#"free() { echo $(( $(stat -f -c '%d * 100 / %c' $W/disk) )); }
               fill() { for i in $(seq 200); do echo value > $1/k$i || return 1; done; }
               fill $D; at_rest $W/mnt; [ $(free) -ge 49 ]; [ $(cat $D/k200) = value ]
               rm $D/*; mkdir $W/mnt/kept; $F quota $W/mnt --tenant kept --evict never 16M
               refused 'No space left' fill $W/mnt/kept; [ $(free) -ge 49 ]; [ $(used keys) -ge 50 ]
               $F status $D | grep -e '--min-free-inodes keeps'"#;
        on_disk(m, "64M", "-N 512", &format!("{mount} --min-free-inodes 50%"), script);
    });
}
