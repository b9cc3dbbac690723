//! `--defer-temp-files`: a closed temporary file waits for its rename, and counts as published for everything else.
#![cfg(feature = "failpoints")]

use std::fs;
use std::time::Duration;

use crate::harness::{Builder, Mount, each_with, wait_until};
use crate::machine::can_see_kills;

const PATIENCE: Duration = Duration::from_secs(30);

/// A mount whose timer publishes nothing.
fn without_timer(builder: Builder) -> Builder {
    builder.arg("--defer-temp-files").env("FAILPOINTS", "close.overdue=pause")
}

fn staged_files(m: &Mount) -> usize {
    fs::read_dir(m.store.join("data/.staging")).unwrap().count()
}

#[test]
fn the_rename_publishes_a_closed_file_for_good() {
    each_with(without_timer, |m| {
        for (n, value) in ["first", "replaced"].into_iter().enumerate() {
            fs::write(m.key("k.tmp"), value).unwrap();
            assert_eq!(m.publications(), n as u64);
            fs::rename(m.key("k.tmp"), m.key("k")).unwrap();
            assert_eq!(m.publications(), n as u64 + 1);
            m.shell(&format!("[ $(cat $M/k) = {value} ]; [ $(ls $M) = k ]")).ok();
        }
        assert!(wait_until(PATIENCE, || staged_files(m) == 0), "files made ahead stay");
        m.crash();
        assert_eq!(fs::read(m.key("k")).unwrap(), b"replaced");
    });
}

#[test]
fn whoever_uses_a_closed_file_finds_it() {
    each_with(without_timer, |m| {
        for (n, uses) in [
            "[ $(cat $f) = data ]",
            "[ $(stat -c %s $f) = 4 ]",
            "ls $d | grep -x k.tmp",
            "[ $(cat $M/.fencefs/by-key/${d##*/}%2Fk.tmp) = data ]",
            "mv $f $d/k; [ $(cat $d/k) = data ]",
            "mv $d $d.moved; [ $(cat $d.moved/k.tmp) = data ]",
            "echo -n more >> $f; [ $(cat $f) = datamore ]",
            "echo new > $f; [ $(cat $f) = new ]",
            "chmod 600 $f; [ $(stat -c %a $f) = 600 ]; [ $(cat $f) = data ]",
            "refused 'not empty' rmdir $d; [ $(cat $f) = data ]",
            "rm $f; rmdir $d",
        ]
        .into_iter()
        .enumerate()
        {
            fs::create_dir(m.key(n.to_string())).unwrap();
            let before = m.publications();
            fs::write(m.key(format!("{n}/k.tmp")), "data").unwrap();
            assert_eq!(m.publications(), before, "{uses}");
            m.shell(&format!("d=$M/{n}; f=$d/k.tmp; {uses}")).ok();
        }
    });
}

#[test]
fn a_file_that_is_not_renamed_is_published_by_the_timer_a_sync_and_a_stop() {
    each_with(
        |b| b.arg("--defer-temp-files"),
        |m| {
            fs::write(m.key("timed.tmp"), "data").unwrap();
            assert!(wait_until(PATIENCE, || m.status_number("keys") == 1));
        },
    );
    each_with(without_timer, |m| {
        fs::write(m.key("synced.tmp"), "data").unwrap();
        fs::File::open(m.keys()).unwrap().sync_all().unwrap();
        m.crash();
        fs::write(m.key("stopped.tmp"), "data").unwrap();
        m.remount();
        fs::write(m.key("lost.tmp"), "data").unwrap();
        m.crash();
        m.shell("[ \"$(cat $M/*)\" = datadata ]; [ ! -e $M/lost.tmp ]").ok();
    });
}

#[test]
fn others_can_stat_an_open_file_but_not_read_it_and_a_killed_writer_leaves_no_name() {
    if !can_see_kills() {
        return;
    }
    each_with(without_timer, |m| {
        m.python(
            r#"
import os, signal, time
path = os.environ['M'] + '/k.tmp'
ready, tell = os.pipe()
writer = os.fork()
if not writer:
    os.write(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC), b'half')
    os.write(tell, b'.')
    signal.pause()
os.read(ready, 1)
assert os.stat(path).st_size == 4
os.kill(writer, signal.SIGKILL)
os.waitpid(writer, 0)
deadline = time.monotonic() + 30
while os.access(path, os.F_OK):
    assert time.monotonic() < deadline, 'the kernel keeps the name'
"#,
        )
        .ok();
        let mut open = fs::File::create(m.key("k.tmp")).unwrap();
        std::io::Write::write_all(&mut open, b"half").unwrap();
        assert!(m.shell("cat $M/k.tmp").failed().1.contains("No such file"));
    });
}

#[test]
fn a_duplicate_writes_on_after_the_deferred_close() {
    each_with(without_timer, |m| {
        m.python(
            r#"
import os
os.chdir(os.environ['M'])
for name, renames_early in ('a', False), ('b', True):
    fd = os.open('k.tmp', os.O_WRONLY | os.O_CREAT | os.O_EXCL)
    os.write(fd, b'one')
    os.close(os.dup(fd))
    if renames_early:
        os.rename('k.tmp', name)
    os.write(fd, b'two')
    os.close(fd)
    if not renames_early:
        os.rename('k.tmp', name)
"#,
        )
        .ok();
        m.remount();
        m.shell("[ $(cat $M/a $M/b) = onetwoonetwo ]").ok();
    });
}

#[test]
fn a_removal_takes_a_closed_file_and_its_rename_fails() {
    each_with(without_timer, |m| {
        fs::write(m.key("k.tmp"), "old").unwrap();
        m.control("remove-all scope=global").0.unwrap();
        fs::rename(m.key("k.tmp"), m.key("k")).unwrap_err();
        m.shell("[ -z \"$(ls $M)\" ]; [ ! -e $M/k ]; [ ! -e $M/k.tmp ]").ok();
    });
}

#[test]
fn no_temporary_name_is_found_after_a_tenants_removal_is_accepted() {
    each_with(without_timer, |m| {
        fs::write(m.key("closed.tmp"), "old").unwrap();
        let _open = fs::File::create(m.key("open.tmp")).unwrap();
        m.control("remove-all tenant=default").0.unwrap();
        assert_eq!(["closed.tmp", "open.tmp"].map(|name| m.key(name).exists()), [false; 2]);
    });
}

#[test]
fn the_close_reports_a_lack_of_room_and_waiting_files_leave_room_for_others() {
    each_with(
        |b| without_timer(b).size("4MiB"),
        |m| {
            m.python(
                r#"
import errno, os
os.chdir(os.environ['M'])
def put(name, size):
    with open(name, 'wb') as f:
        f.write(bytes(size))
for n in range(100):
    put(f'{n}.tmp', 64 << 10)
put('large', 3 << 20)
try:
    put('too-large.tmp', 5 << 20)
except OSError as e:
    assert e.errno == errno.ENOSPC, e
else:
    assert False
"#,
            )
            .ok();
            assert!(m.status_number("used_bytes") <= 4 << 20);
        },
    );
}

#[test]
fn a_renamed_file_expires_in_the_kernels_cache_too() {
    each_with(without_timer, |m| {
        m.python(
            r#"
import os, time
os.chdir(os.environ['M'])
with open('k.tmp', 'wb') as f:
    f.write(b'data')
    os.setxattr(f.fileno(), 'user.fencefs.ttl', b'1')
os.rename('k.tmp', 'k')
time.sleep(1.1)
assert not os.access('k', os.F_OK)
"#,
        )
        .ok();
    });
}
