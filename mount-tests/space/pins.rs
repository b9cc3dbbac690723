//! Only an unpin, an unlink or a removal ends a pin, and what is kept survives a power loss.

use super::full_disk::{modes_of, on_disk};
use crate::harness::{each, each_with};

#[test]
fn a_file_that_is_renamed_over_a_key_inherits_its_pin_and_its_retention() {
    each(|m| {
        let mut a = m.peer();
        for (attribute, setting) in [("user.fencefs.pin", "1"), ("user.fencefs.retain", "3600")] {
            for (name, replace) in [
                ("k.tmp", "os.close(fd); os.rename(new, key)"),
                ("k.tmp", "os.rename(new, key); os.close(fd)"),
                ("next", "os.close(fd); os.rename(new, key)"),
            ] {
                a.run(&format!("key, new = M + '/k', M + '/{name}'; write(key, b'old')"));
                a.run(&format!("os.setxattr(key, '{attribute}', b'{setting}')"));
                a.run(&format!(
                    "fd = os.open(new, os.O_WRONLY | os.O_CREAT); os.write(fd, b'new'); {replace}"
                ));
                m.wait_for_rest();
                _ = m.control("evict to=0");
                assert_eq!(a.text("read(key)"), "new", "{attribute}, {name}, {replace}");
                a.run("os.unlink(key)");
            }
        }
        a.run("write(key, b'old'); os.setxattr(key, 'user.fencefs.pin', b'1'); write(new, b'new'); os.rename(new, key)");
        drop(a);
        m.crash();
        m.shell("[ $(getfattr --only-values -n user.fencefs.pin $M/k) = 1 ]").ok();
    });
}

#[test]
fn a_rename_that_cannot_pass_a_pin_on_fails() {
    each(|m| {
        m.shell("echo kept > $M/k; setfattr -n user.fencefs.pin -v 1 $M/k; ln -s x $M/link; mkdir $R/t; echo new > $R/t/k")
            .ok();
        for source in ["$M/link", "$R/t/k"] {
            m.shell(&format!("mv -T {source} $M/k")).failed_with("not permitted");
        }
        m.shell("[ $(cat $M/k) = kept ]; [ $(getfattr --only-values -n user.fencefs.pin $M/k) = 1 ]").ok();
    });
}

#[test]
fn an_append_that_is_too_large_fails_and_leaves_a_pinned_key() {
    each_with(
        |b| b.size("8MiB"),
        |m| {
            m.shell("echo kept > $M/k; setfattr -n user.fencefs.pin -v 1 $M/k").ok();
            m.shell("head -c 20M /dev/zero >> $M/k").failed_with("quota exceeded");
            m.wait_for_rest();
            m.shell(
                "[ $(head -c 4 $M/k) = kept ]; [ $(getfattr --only-values -n user.fencefs.pin $M/k) = 1 ]",
            )
            .ok();
            assert!(m.status_number("used_bytes") <= 8 << 20);
            m.shell("mkdir $R/t; echo kept > $R/t/k; setfattr -n user.fencefs.pin -v 1 $R/t/k; rm $M/k").ok();
            m.control("quota tenant=t bytes=1M").0.unwrap();
            m.shell("head -c 2M /dev/zero >> $R/t/k").failed_with("quota exceeded");
            m.shell("[ $(head -c 4 $R/t/k) = kept ]; [ $(stat -c %s $R/t/k) -le 1048576 ]").ok();
        },
    );
}

/// The ioctl is `EXT4_IOC_SHUTDOWN`, which stops the drive as a power loss does after a commit of its journal.
#[test]
fn a_power_loss_spares_what_is_kept() {
    let script = r#"cd $W/mnt; mkdir atomic plain; seq 9000 > $W/value
        for tenant in atomic plain; do $F quota $W/mnt --tenant $tenant --evict never 8MiB; done
        setfattr -n user.fencefs.writes -v atomic atomic
        : > default/parts.tmp; echo old | tee default/{all,renamed,early,swapped}; sync default
        $F pin default/early; cat $W/value > default/other
        python3 -c "import ctypes; assert ctypes.CDLL(None).renameat2(-100, b'default/other', -100, b'default/swapped', 2) == 0"
        python3 -c "import os
with open('default/next', 'w') as file: os.rename('default/next', 'default/early'); file.write(open('$W/value').read())"
        for key in default/{all,renamed.tmp}; do cat $W/value > $key; done; mv default/renamed{.tmp,}
        for key in default/{synced,overwritten}; do dd if=$W/value of=$key conv=fsync status=none; done
        for key in default/{pinned,synced.tmp,overwritten} atomic/closed; do cat $W/value > $key; done
        $F pin default/pinned; mv default/synced{.tmp,}; : > plain/made; cat $W/value >> atomic/closed
        cat $W/value >> default/parts.tmp; mv default/parts{.tmp,}
        cd /; python3 -c "import fcntl, os; fcntl.ioctl(os.open('$W/disk', 0), 0x8004587D, bytes([1, 0, 0, 0]))"
        $F umount $W/mnt || umount -l $W/mnt || true
        timeout 60 sh -c "until umount $W/disk; do sleep 0.1; done"
        mount -o loop $W/img $W/disk; $F mount $S $W/mnt
        for key in pinned synced overwritten parts all renamed early swapped; do cmp $W/value $D/$key; done
        cat $W/value $W/value | cmp - $W/mnt/atomic/closed; [ -e $W/mnt/plain/made ]"#;
    modes_of("64MiB", |m, mount| on_disk(m, "256M", "", mount, script));
}
