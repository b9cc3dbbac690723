//! Publication, the promise of a close: what appears, and when, with the programs and habits of real writers.

use std::fs;
#[cfg(feature = "failpoints")]
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::Duration;

#[cfg(feature = "failpoints")]
use crate::barrier::{Barrier, run_ahead_of};
#[cfg(feature = "failpoints")]
use crate::harness::{Builder, can_mount, each_with};
use crate::harness::{each, wait_until};
use crate::machine::{can_inspect_daemons, can_see_kills};

#[test]
fn redirects() {
    each(|m| {
        m.shell("echo one > $M/a; [ \"$(cat $M/a)\" = one ]").ok();
        m.shell("{ echo one; echo two; } > $M/b; [ \"$(cat $M/b)\" = $'one\\ntwo' ]").ok();
        m.shell(": > $M/empty; [ -f $M/empty ]; [ ! -s $M/empty ]").ok();
        m.shell("echo new > $M/a; [ \"$(cat $M/a)\" = new ]").ok();
        m.shell(": > $M/a; [ -f $M/a ]; [ ! -s $M/a ]").ok();
        // A shell redirect flushes its descriptor once before the command writes: that must not publish nothing.
        m.shell("( sleep 0; echo late ) > $M/c; [ \"$(cat $M/c)\" = late ]").ok();
        m.shell("head -c 3000000 /dev/urandom > $W/v; cat $W/v > $M/big; cmp $W/v $M/big").ok();
        m.remount();
        m.shell("[ \"$(cat $M/b)\" = $'one\\ntwo' ]; [ -f $M/empty ] && cmp $W/v $M/big").ok();
    });
}

#[test]
fn touch_and_mktemp() {
    each(|m| {
        m.shell("touch $M/t; [ -f $M/t ]; [ ! -s $M/t ]").ok();
        m.shell("echo x > $M/t; touch $M/t; [ \"$(cat $M/t)\" = x ]").ok();
        m.shell(
            "f=$(mktemp -p $M); [ -f $f ]; echo kept > $f; mv $f $M/final; [ \"$(cat $M/final)\" = kept ]",
        )
        .ok();
        m.shell("touch -d @1000000000 $M/t; [ $(stat -c %Y $M/t) = 1000000000 ]; [ \"$(cat $M/t)\" = x ]")
            .ok();
    });
}

/// The last close of an empty file comes after close(2) has returned. However long the daemon takes for it, who looks then
/// finds the file.
#[cfg(feature = "failpoints")]
#[test]
fn what_was_touched_is_there_however_slow_the_last_close() {
    with_late_closes(
        "
def touch(path, flags=0):
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | flags); moved = os.dup(fd); os.close(fd)
    if not flags: os.utime(moved)
    os.close(moved)
touch(M + '/seen'); assert os.path.isfile(M + '/seen')
touch(M + '/listed'); assert sorted(os.listdir(M)) == ['listed', 'seen']
write(M + '/seen', b'x'); touch(M + '/seen', os.O_TRUNC); assert os.stat(M + '/seen').st_size == 0",
    );
}

/// Runs Python ahead of the daemon's last closes and publications.
#[cfg(feature = "failpoints")]
fn with_late_closes(source: &str) {
    each_with(
        |b| b.barriers().arg("--event-loops=16"),
        |m| run_ahead_of(m, &["close.last", "publish.rename"], source),
    );
}

/// The last close changes the record once more. Archivers take a time that changes later for a change of the file. Without
/// passthrough somebody can look in between.
#[cfg(feature = "failpoints")]
#[test]
fn the_time_of_a_change_stays_as_it_was_seen_once_the_last_close_has_ended() {
    if !can_mount() {
        return;
    }
    let m = Builder::new().arg("--passthrough=off").barriers().mount();
    let changed = |path: PathBuf| {
        let found = fs::metadata(path).unwrap();
        (found.ctime(), found.ctime_nsec())
    };
    for how in ["w", "r+"] {
        let settling = Barrier::at(&m, "edit.settle");
        m.python(&format!(
            "import os; f = open(os.environ['M'] + '/k', '{how}'); os.fsync(f); f.write('value')"
        ))
        .ok();
        let held = settling.hold_first();
        let seen = changed(m.key("k"));
        // The clock of file times advances in steps.
        std::thread::sleep(fencefs::internal::limits::CLOCK_STEP);
        drop(held);
        m.wait_for_rest();
        let record = m.record_of("k");
        assert_ne!(changed(record.clone()), seen, "{how}");
        assert_eq!(changed(m.key("k")), changed(record), "{how}");
    }
}

/// By path, after a close that emptied a key: what comes next, also from the same process, is about the empty key, which the
/// last close is about to publish.
const AFTER_AN_EMPTYING_CLOSE: &str = r#"
import os, sys
os.chdir(os.environ['M'])
def emptied(key):
    with open(key, 'w') as f: f.write('old')
    os.close(os.open(key, os.O_WRONLY | os.O_TRUNC))
def value(key):
    with open(key) as f: return f.read()
def edited(key, flags, new):
    fd = os.open(key, flags); os.write(fd, new); os.close(fd)
for n in range(int(os.environ['ROUNDS'])):
    emptied('k'); os.chmod('k', 0o600); assert os.stat('k').st_mode & 0o777 == 0o600, n
    os.chmod('k', 0o644); emptied('k'); os.utime('k', (1, 1)); assert os.stat('k').st_mtime == 1, n
    emptied('k'); os.setxattr('k', 'user.n', b'1'); assert (os.listxattr('k'), os.getxattr('k', 'user.n')) == (['user.n'], b'1'), n
    emptied('k'); os.removexattr('k', 'user.n'); assert os.stat('k').st_size == 0, n
    emptied('k'); edited('k', os.O_RDWR, b'new'); assert value('k') == 'new', n
    emptied('k'); edited('k', os.O_WRONLY | os.O_APPEND, b'more'); assert value('k') == 'more', n
    emptied('k'); edited('k', os.O_WRONLY | os.O_TRUNC, b'again'); assert value('k') == 'again', n
    emptied('k'); os.truncate('k', 3); assert value('k') == '\0' * 3, n
    emptied('k'); os.rename('k', 'moved'); assert (os.listdir(), value('moved')) == (['moved'], ''), n
    emptied('k'); os.rename('moved', 'k'); assert (os.listdir(), value('k')) == (['k'], ''), n
    emptied('k'); os.unlink('k'); assert os.listdir() == [], n
    os.close(os.open('fresh', os.O_WRONLY | os.O_CREAT)); os.truncate('fresh', 5); assert value('fresh') == '\0' * 5, n
    os.unlink('fresh')
"#;

#[test]
fn an_emptying_close_comes_before_whatever_names_the_key_next() {
    each(|m| {
        drop(m.python(&format!("import os; os.environ['ROUNDS'] = '30'{AFTER_AN_EMPTYING_CLOSE}")).ok())
    });
}

/// The same where the daemon takes its time for the last close.
#[cfg(feature = "failpoints")]
#[test]
fn a_slow_last_close_comes_before_whatever_names_the_key_next() {
    with_late_closes(&format!("os.environ.update(M=M, ROUNDS='1'){AFTER_AN_EMPTYING_CLOSE}"));
}

#[cfg(feature = "failpoints")]
#[test]
fn a_copy_that_the_disk_broke_off_is_not_published() {
    each_with(
        |b| b.env("FAILPOINTS", "copy.range=1*off->return"),
        |m| {
            let mut a = m.peer();
            a.run("write(M + '/from', b'headtail'); write(M + '/to', b'old')");
            a.run("r = os.open(M + '/from', os.O_RDONLY); w = os.open(M + '/to', os.O_WRONLY | os.O_TRUNC)");
            assert_eq!(a.int("os.copy_file_range(r, w, 4)"), 4);
            for call in ["os.copy_file_range(r, w, 4)", "os.close(w)"] {
                assert_eq!(a.error(call), "EIO", "{call}");
            }
            assert_eq!(a.text("read(M + '/to')"), "old");
        },
    );
}

#[test]
fn append_makes_and_extends() {
    each(|m| {
        m.shell("echo a >> $M/log; echo b >> $M/log; [ \"$(cat $M/log)\" = $'a\\nb' ]").ok();
        m.remount();
        m.shell("echo c >> $M/log; [ \"$(cat $M/log)\" = $'a\\nb\\nc' ]").ok();
    });
}

#[test]
fn sed_in_place() {
    each(|m| {
        m.shell(
            "printf 'a=1\\nb=2\\n' > $M/conf; sed -i s/1/9/ $M/conf; [ \"$(cat $M/conf)\" = $'a=9\\nb=2' ]",
        )
        .ok();
        m.shell("[ \"$(ls -A $M)\" = conf ]").ok();
    });
}

#[test]
fn copy_and_archive() {
    each(|m| {
        m.shell(
            "mkdir -p $W/src/d; head -c 100000 /dev/urandom > $W/src/d/x; echo y > $W/src/y; chmod 600 $W/src/y
             cp -a $W/src $M/cp; diff -r $W/src $M/cp; [ $(stat -c %a $M/cp/y) = 600 ]
             mkdir $M/tar; tar -C $W/src -cf - . | tar -C $M/tar -xf -; diff -r $W/src $M/tar
             tar -C $M/cp -cf $W/out.tar . 2> $W/warnings; [ ! -s $W/warnings ]
             install -m 640 $W/src/y $M/installed; [ $(stat -c %a $M/installed) = 640 ]",
        )
        .ok();
    });
}

/// numpy writes through a duplicate, closes that, and goes on with the first descriptor.
#[test]
fn duplicate_closed_first() {
    each(|m| {
        let mut a = m.peer();
        a.run("fd = os.open(M + '/np', os.O_CREAT | os.O_WRONLY | os.O_TRUNC)");
        a.run(
            "d = os.dup(fd); os.write(d, b'1' * 4096); os.close(d); os.write(fd, b'2' * 4096); os.close(fd)",
        );
        assert_eq!(a.run("read(M + '/np') == b'1' * 4096 + b'2' * 4096"), true);
        assert_eq!(m.peer().int("os.stat(M + '/np').st_size"), 8192);
    });
}

/// The kernel closes what is not to outlast an exec in the middle of it, when nobody can be told what the process runs.
#[test]
fn executing_another_program_is_a_close() {
    each(|m| {
        let mut reader = m.peer();
        reader.run("write(M + '/k', b'v' * 100)");
        reader.begin(
            "seen = set()
while not os.path.exists(W + '/stop'): seen.add(read(M + '/k'))",
        );
        m.peer().run(
            "for n in range(60):
    if (child := os.fork()) == 0:
        for path in ('/k', '/new%d' % n):
            os.write(os.open(M + path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC), b'v' * 100)
        os.execv('/bin/true', ['true'])
    assert os.waitpid(child, 0)[1] == 0
    assert read(M + '/new%d' % n) == b'v' * 100",
        );
        fs::write(m.scratch.join("stop"), b"").unwrap();
        assert!(reader.finish().get("ok").is_some());
        assert_eq!(reader.run("seen == {b'v' * 100}"), true);
    });
}

#[test]
fn child_goes_on_writing() {
    each(|m| {
        let mut a = m.peer();
        a.run("fd = os.open(M + '/log', os.O_CREAT | os.O_WRONLY); os.write(fd, b'parent ')");
        a.run("go, tell = os.pipe(); done, end = os.pipe()");
        a.run(
            "if os.fork() == 0:\n os.close(tell); os.read(go, 1); os.write(fd, b'child'); os.close(fd); \
             os.write(end, b'x'); os._exit(0)",
        );
        a.run("os.close(go); os.close(fd)");
        assert_eq!(a.text("read(M + '/log')"), "parent ");
        a.run("os.close(tell); os.read(done, 1)");
        assert_eq!(a.text("read(M + '/log')"), "parent child");
        assert_eq!(m.peer().text("read(M + '/log')"), "parent child");
    });
}

#[test]
fn read_back_at_once() {
    each(|m| {
        let mut a = m.peer();
        let code = "for i in range(300):
    p = M + '/k%d' % (i % 7)
    write(p, b'%d' % i * 500)
    assert read(p) == b'%d' % i * 500, i
    assert os.stat(p).st_size == len(b'%d' % i) * 500, i";
        a.run(code);
    });
}

#[test]
fn rename_while_open_then_written_again() {
    each(|m| {
        let (mut a, mut b) = (m.peer(), m.peer());
        a.run("fd = os.open(M + '/.tmp', os.O_CREAT | os.O_EXCL | os.O_RDWR, 0o600); os.write(fd, b'head')");
        a.run("os.rename(M + '/.tmp', M + '/final')");
        assert_eq!(b.text("read(M + '/final')"), "head");
        assert_eq!(b.error("os.stat(M + '/.tmp')"), "ENOENT");
        a.run("os.write(fd, b' tail'); os.pwrite(fd, b'H', 0)");
        assert_eq!(b.text("read(M + '/final')"), "Head tail");
        a.run("os.close(fd)");
        assert_eq!(b.text("read(M + '/final')"), "Head tail");
        m.remount();
        assert_eq!(fs::read(m.key("final")).unwrap(), b"Head tail");
    });
}

#[test]
fn rename_over_an_open_target() {
    each(|m| {
        let (mut a, mut b) = (m.peer(), m.peer());
        a.run("write(M + '/k', b'old' * 50000); write(M + '/n', b'new' * 40000)");
        b.run("old = open(M + '/k', 'rb'); first = old.read(10)");
        a.run("os.rename(M + '/n', M + '/k')");
        assert_eq!(b.run("first + old.read() == b'old' * 50000"), true);
        assert_eq!(b.run("read(M + '/k') == b'new' * 40000"), true);
        assert_eq!(b.error("os.stat(M + '/n')"), "ENOENT");
        b.run("old.close()");
        assert_eq!(a.run("read(M + '/k') == b'new' * 40000"), true);
    });
}

#[test]
fn rename_exchange_and_noreplace() {
    each(|m| {
        m.shell("echo a > $M/a; echo b > $M/b").ok();
        let rename = |from: &str, to: &str, flags| {
            rustix::fs::renameat_with(rustix::fs::CWD, m.key(from), rustix::fs::CWD, m.key(to), flags)
        };
        let taken = rename("a", "b", rustix::fs::RenameFlags::NOREPLACE);
        assert_eq!(taken, Err(rustix::io::Errno::EXIST));
        rename("a", "c", rustix::fs::RenameFlags::NOREPLACE).unwrap();
        rename("b", "c", rustix::fs::RenameFlags::EXCHANGE).unwrap();
        m.shell("[ $(cat $M/b) = a ]; [ $(cat $M/c) = b ]; [ ! -e $M/a ]").ok();
    });
}

/// Four shells write one temporary name and rename it: losers see ENOENT, the key is always one whole value.
#[test]
fn racing_renames_of_one_temporary_name() {
    each(|m| {
        m.shell(
            "for j in 1 2 3 4; do
               ( for i in $(seq 50); do printf '%d-%02d\\n' $j $i > $M/s.tmp && mv $M/s.tmp $M/s.data || true; done ) 2>> $W/err$j &
             done
             wait
             grep -Eqx '[1-4]-[0-9][0-9]' $M/s.data
             [ $(wc -l < $M/s.data) = 1 ]
             # The losers' errors, as on any filesystem: the file is gone, or it was moved between mv's two looks.
             cat $W/err* | no_match -v -e 'No such file' -e 'are the same file'",
        )
        .ok();
    });
}

/// One writer replaces by temporary file and rename, one by O_TRUNC, four read: every read is one whole value.
#[test]
fn readers_never_see_a_torn_value() {
    each(|m| {
        let setup = "def value(n): return (b'%08d' % n) * 8192
def whole(data): return len(data) == 65536 and data == data[:8] * 8192
def one(fd):
    data = b''
    while True:
        part = os.read(fd, 1 << 20)
        if not part: return data
        data += part";
        let (mut renamer, mut truncater) = (m.peer(), m.peer());
        let mut readers: Vec<_> = (0..4).map(|_| m.peer()).collect();
        renamer.run(setup);
        renamer.run("write(M + '/k', value(0))");
        truncater.run(setup);
        for reader in &mut readers {
            reader.run(setup);
            reader.begin(
                "torn = missing = reads = 0
while not os.path.exists(W + '/stop'):
    try: fd = os.open(M + '/k', os.O_RDONLY)
    except FileNotFoundError: missing += 1; continue
    reads += 1; torn += not whole(one(fd)); os.close(fd)",
            );
        }
        renamer.begin(
            "for n in range(1, 200):
    write(M + '/.t%d' % n, value(n)); os.rename(M + '/.t%d' % n, M + '/k')",
        );
        truncater.run("for n in range(1000, 1200): write(M + '/k', value(n))");
        assert!(renamer.finish().get("ok").is_some());
        fs::write(m.scratch.join("stop"), b"").unwrap();
        for reader in &mut readers {
            let answer = reader.finish();
            assert!(answer.get("ok").is_some(), "{answer}");
            assert_eq!(reader.run("(torn, missing, reads > 0)"), serde_json::json!([0, 0, true]));
        }
        m.shell("[ \"$(ls -A $M)\" = k ]").ok();
    });
}

/// An open that was on its way to an inode while its key was replaced gets the new value, all of it, though the kernel
/// is not yet told that what it knows of the inode is over.
#[cfg(feature = "failpoints")]
#[test]
fn an_open_that_is_overtaken_by_a_rename_reads_the_new_value_whole() {
    each_with(Builder::barriers, |m| {
        let (mut reader, mut writer) = (m.peer(), m.peer());
        reader.run("write(M + '/k', b'o' * 5000); p = os.open(M + '/k', os.O_PATH)");
        reader.run("path = '/proc/self/fd/%d' % p; os.stat(path)");
        writer.run("write(M + '/t', b'n' * 90000)");
        let _telling = Barrier::at(m, "events.gone");
        let answering = Barrier::at(m, "rename.answer");
        writer.begin("os.rename(M + '/t', M + '/k')");
        let held = answering.hold_first();
        reader
            .run("fd = os.open(path, os.O_RDONLY); size = os.fstat(fd).st_size; seen = os.read(fd, 200000)");
        assert_eq!(
            reader.run("(size, len(seen), seen == b'n' * 90000)"),
            serde_json::json!([90000, 90000, true])
        );
        reader.run("x = mmap.mmap(fd, size, prot=mmap.PROT_READ)");
        assert_eq!(reader.run("x[:] == b'n' * 90000"), true);
        drop(held);
        assert!(writer.finish().get("ok").is_some());
    });
}

/// Where the daemon copies, the kernel cuts what readers see by the length of the inode. An open that is on its way to
/// that inode while the key gets another one must not empty it under them.
#[test]
fn readers_of_an_inode_that_lost_its_key_are_not_cut_short() {
    each(|m| {
        let (mut reader, mut writer, mut late) = (m.peer(), m.peer(), m.peer());
        reader.run("write(M + '/k', b'o' * 100000); fd = os.open(M + '/k', os.O_RDONLY)");
        let overwrites = "for n in range(200): write(M + '/k', b'l' * 100)";
        late.begin(overwrites);
        writer.begin(overwrites);
        reader.run("whole = [os.pread(fd, 100000, 0) == b'o' * 100000 for n in range(2000)]");
        assert_eq!(reader.int("whole.count(False)"), 0);
        for peer in [&mut late, &mut writer] {
            let answer = peer.finish();
            assert!(answer.get("ok").is_some(), "{answer}");
        }
        assert_eq!(reader.text("read(M + '/k')"), "l".repeat(100));
    });
}

/// The last close of an empty file comes after close(2) has returned, and meets the rename that follows.
#[test]
fn closes_that_meet_renames_leave_nothing_open() {
    if !can_inspect_daemons() {
        return;
    }
    each(|m| {
        m.python(
            "import os, threading
def work(n):
    for i in range(500):
        a, b = (os.environ['M'] + '/%s%d' % (name, n) for name in 'ab')
        os.close(os.open(a, os.O_CREAT | os.O_WRONLY))
        os.rename(a, b)
threads = [threading.Thread(target=work, args=(n,)) for n in range(3)]
for thread in threads: thread.start()
for thread in threads: thread.join()",
        )
        .ok();
        let open = format!("/proc/{}/fd", m.pid().as_raw_nonzero());
        let is_gone =
            |link: &PathBuf| link.starts_with(&m.store) && link.to_string_lossy().ends_with(" (deleted)");
        let gone = || fs::read_dir(&open).unwrap().flatten().filter_map(|e| fs::read_link(e.path()).ok());
        assert!(
            wait_until(Duration::from_secs(30), || !gone().any(|link| is_gone(&link))),
            "{:?}",
            gone().collect::<Vec<_>>()
        );
    });
}

/// Some of the kills come inside open(2), after which the kernel sends a RELEASE and no FLUSH.
#[test]
fn a_writer_that_is_killed_at_any_moment_leaves_no_empty_value() {
    if !can_see_kills() {
        return;
    }
    each(|m| {
        let mut a = m.peer();
        a.run("for round in range(30):
    d = M + '/%d' % round; os.mkdir(d); began, tell = os.pipe(); pid = os.fork()
    if not pid:
        try:
            for n in range(200):
                fd = os.open('%s/%d' % (d, n), os.O_WRONLY | os.O_CREAT | os.O_TRUNC); os.write(fd, b'v'); os.close(fd)
                os.write(tell, b'.')
        finally: os._exit(0)
    os.close(tell); os.read(began, 1); time.sleep(round / 20000); os.kill(pid, 9); os.waitpid(pid, 0); os.close(began)");
        let empty = "[k for d in os.listdir(M) for k in os.listdir(M + '/' + d) if not os.stat(f'{M}/{d}/{k}').st_size]";
        assert_eq!(a.run(empty), serde_json::json!([]));
    });
}
