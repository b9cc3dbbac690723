//! A key that others replace all the time: whoever looks, opens or changes it meets the old value or the new one.

use std::fs;

use crate::harness::{BINARY, Mount, each, each_with};
use crate::peer::Peer;

/// Has other processes run a step each, so often, while `who` does something else all through; nothing of it may fail.
#[track_caller]
pub(super) fn beside(m: &Mount, (rounds, steps): (usize, &[&str]), who: &mut Peer, does: &str) {
    let stop = m.scratch.join("stop");
    let mut peers: Vec<Peer> = steps.iter().map(|_| m.peer()).collect();
    who.begin(&format!("while not os.path.exists(W + '/stop'): {does}"));
    for (peer, step) in peers.iter_mut().zip(steps) {
        peer.begin(&format!("for n in range({rounds}): {step}"));
    }
    let mut answers: Vec<_> = peers.iter_mut().map(Peer::finish).collect();
    fs::write(&stop, b"").unwrap();
    answers.push(who.finish());
    for (answer, step) in answers.iter().zip(steps.iter().chain([&does])) {
        assert!(answer.get("ok").is_some(), "{step}: {answer}");
    }
    fs::remove_file(stop).unwrap();
}

/// Overwrites the key with a value of its own length all through.
fn overwrites(flags: &str) -> String {
    format!("fd = os.open(M + '/k', {flags}, 0o644); os.write(fd, b'%05d' % n * 1000); os.close(fd)")
}

const LOOKS: &str = "def look():
    assert os.stat(M + '/k').st_size == 5000
    fd = os.open(M + '/k', os.O_RDONLY); size = os.fstat(fd).st_size; x = mmap.mmap(fd, 5000, prot=mmap.PROT_READ)
    seen = os.read(fd, 9999), x[:]; x.close(); os.close(fd)
    assert size == 5000 and all(s == s[:5] * 1000 for s in seen), (size, [(len(s), s[:5], s[-5:]) for s in seen])";

#[test]
fn whoever_reads_a_key_that_is_overwritten_sees_a_whole_value() {
    each(|m| {
        let mut reader = m.peer();
        reader.run(LOOKS);
        reader.run("write(M + '/k', b'00000' * 1000)");
        for flags in
            ["os.O_RDWR | os.O_TRUNC | os.O_CREAT", "os.O_RDWR | os.O_TRUNC", "os.O_WRONLY | os.O_TRUNC"]
        {
            beside(m, (300, &[&overwrites(flags)]), &mut reader, "look()");
        }
    });
}

/// The kernel empties an inode that is opened with O_TRUNC, and with it the cache that its readers use.
#[test]
fn with_checksums_an_overwrite_leaves_readers_and_their_maps_whole() {
    each_with(
        |builder| builder.arg("--checksum=on"),
        |m| {
            let (mut a, mut b) = (m.peer(), m.peer());
            for flags in ["os.O_RDONLY", "os.O_RDWR"] {
                b.run(&format!("write(M + '/k', b'old' * 3000); fd = os.open(M + '/k', {flags})"));
                a.run("first = os.open(M + '/k', os.O_WRONLY | os.O_TRUNC); os.write(first, b'new')");
                b.run("x = mmap.mmap(os.open(M + '/k', os.O_RDONLY), 9000, prot=mmap.PROT_READ)");
                a.run("second = os.open(M + '/k', os.O_WRONLY | os.O_TRUNC); os.write(second, b'newer')");
                b.run("assert x[:] == os.read(fd, 9999) == b'old' * 3000");
                a.run("os.close(first); os.close(second); assert read(M + '/k') == b'newer'; os.unlink(M + '/k')");
            }
            b.run(LOOKS);
            b.run("write(M + '/k', b'00000' * 1000)");
            let [only_writes, maps] = ["os.O_WRONLY | os.O_TRUNC", "os.O_RDWR | os.O_TRUNC"].map(overwrites);
            beside(m, (300, &[&only_writes]), &mut b, "look()");
            let edits = "os.close(os.open(M + '/k', os.O_RDWR))";
            beside(m, (300, &[&only_writes, &maps, edits]), &mut b, "look()");
        },
    );
}

/// As `numpy.memmap` does with a name from `mkstemp`.
#[test]
fn an_empty_key_is_overwritten_through_a_map() {
    each(|m| {
        let (mut a, mut b) = (m.peer(), m.peer());
        a.run("write(M + '/k', b''); f = open(M + '/k', 'w+b'); f.truncate(8192)");
        a.run("x = mmap.mmap(f.fileno(), 8192); x[:] = b'v' * 8192; x.flush()");
        assert_eq!(b.text("read(M + '/k')"), "");
        a.run("x.close(); f.close()");
        b.run("assert read(M + '/k') == b'v' * 8192");
    });
}

/// Nobody takes the key away, so it is there for everybody, for as many writers as there are.
#[test]
fn a_key_that_many_overwrite_is_always_there() {
    each(|m| {
        let mut reader = m.peer();
        reader.run(LOOKS);
        reader.run("write(M + '/k', b'00000' * 1000)");
        let writer = overwrites("os.O_WRONLY | os.O_TRUNC | os.O_CREAT");
        let both = overwrites("os.O_RDWR | os.O_TRUNC");
        let edits = "os.close(os.open(M + '/k', os.O_RDWR))";
        beside(m, (300, &[&writer, &writer, &both, edits]), &mut reader, "look()");
    });
}

/// One appender may lengthen a value that has just been replaced, while another is still opening it.
#[test]
fn appenders_beside_an_overwrite_always_open_the_key() {
    each(|m| {
        let mut a = m.peer();
        a.run("write(M + '/k', b'first')");
        let appends = "fd = os.open(M + '/k', os.O_WRONLY | os.O_APPEND); os.write(fd, b'x'); os.close(fd)";
        let writer = overwrites("os.O_WRONLY | os.O_TRUNC");
        beside(m, (450, &[&writer, appends, appends]), &mut a, appends);
    });
}

pub(super) const UNLINKS: &str =
    "with __import__('contextlib').suppress(FileNotFoundError): os.unlink(M + '/k')";

/// The sync holds the inode, the unlink holds the directory and waits for the inode, and the invalidation waits for the directory.
#[test]
fn a_sync_that_publishes_ends_beside_an_unlink() {
    each(|m| {
        let writer = overwrites("os.O_WRONLY | os.O_TRUNC | os.O_CREAT");
        let syncs = writer.replace("os.close", "os.fsync(fd); os.close");
        beside(m, (300, &[&writer, &syncs, &syncs]), &mut m.peer(), &format!("\n {UNLINKS}"));
    });
}

/// A writer that finds the key gone and made again has used up its one return, and shares the readers' inode.
#[test]
fn a_key_that_is_overwritten_and_unlinked_is_whole_or_absent() {
    each(|m| {
        let mut reader = m.peer();
        reader.run(
            "def look():
    try: fd = os.open(M + '/k', os.O_RDONLY)
    except FileNotFoundError: return
    seen = os.read(fd, 9999); os.close(fd); assert seen and seen == seen[:5] * 1000, len(seen)",
        );
        let writer = overwrites("os.O_WRONLY | os.O_TRUNC | os.O_CREAT");
        let unlinks = format!("\n time.sleep(0.0005)\n {UNLINKS}");
        beside(m, (400, &[&writer, &writer, &unlinks]), &mut reader, "look()");
    });
}

/// An empty value is published at the last close, which close(2) does not wait for.
#[test]
fn who_has_emptied_a_key_reads_it_empty_beside_other_readers() {
    each(|m| {
        let (mut a, mut b) = (m.peer(), m.peer());
        for _ in 0..100 {
            b.run("write(M + '/k', b'old'); fd = os.open(M + '/k', os.O_RDONLY)");
            assert_eq!(a.text("os.close(os.open(M + '/k', os.O_WRONLY | os.O_TRUNC)) or read(M + '/k')"), "");
            assert_eq!(b.text("read(f'/proc/self/fd/{fd}')"), "old");
            b.run("os.close(fd)");
        }
    });
}

/// Threads of one process find what another of them is still writing, which is published or given up at any moment.
#[test]
fn threads_open_a_key_that_others_of_them_create_and_unlink() {
    each(|m| {
        m.peer().run(&format!(
            "from concurrent.futures import ThreadPoolExecutor
def work(flags):
    for n in range(400):
        if flags: {}
        else:
            {UNLINKS}
            time.sleep(0.0002)
with ThreadPoolExecutor(4) as threads: list(threads.map(work, [os.O_TRUNC, os.O_TRUNC, os.O_APPEND, 0]))",
            overwrites("os.O_WRONLY | os.O_CREAT | flags")
        ));
    });
}

/// The kernel ends a copy at the length that it has for the inode, without asking.
#[test]
fn a_key_that_is_being_overwritten_is_copied_whole() {
    each(|m| {
        let (mut a, mut b) = (m.peer(), m.peer());
        let overwrite = "fd = os.open(M + '/k', os.O_WRONLY | os.O_TRUNC); os.write(fd, b'new')";
        let (read, copy) = (
            "fd = os.open(M + '/k', os.O_RDONLY)",
            "os.copy_file_range(fd, os.open(M + '/c', os.O_CREAT | os.O_WRONLY), 9999)",
        );
        for (bytes, reads_first) in [(100, true), (5000, true), (5000, false)] {
            b.run(&format!("write(M + '/k', b'o' * {bytes})"));
            if reads_first {
                b.run(read);
                a.run(overwrite);
            } else {
                a.run(overwrite);
                b.run(read);
                a.run("os.fstat(fd)");
            }
            assert_eq!(b.int(copy), bytes);
            a.run("os.close(fd)");
        }
    });
}

#[test]
fn a_key_is_read_while_a_link_and_a_value_replace_each_other() {
    each(|m| {
        let mut reader = m.peer();
        reader.run("write(M + '/k', b'x'); write(M + '/target', b'x')");
        let link = "os.symlink('target', M + '/s'); os.rename(M + '/s', M + '/k')";
        let value = "write(M + '/t', b'x'); os.rename(M + '/t', M + '/k')";
        beside(m, (450, &[link, value]), &mut reader, "assert read(M + '/k') == b'x'");
    });
}

#[test]
fn a_key_that_is_unlinked_and_made_again_is_truncated_or_absent() {
    each(|m| {
        let truncates = format!("\n {}", UNLINKS.replace("unlink(M + '/k')", "truncate(M + '/k', 5)"));
        let makes = format!("\n write(M + '/t', b'x'); os.rename(M + '/t', M + '/k')\n {UNLINKS}");
        beside(m, (600, &[&makes]), &mut m.peer(), &truncates);
    });
}

#[test]
fn a_key_that_is_replaced_is_changed_by_its_path() {
    each(|m| {
        let mut a = m.peer();
        a.run("write(M + '/k', b'x'); os.symlink('k', M + '/l')");
        let renames = "write(M + '/t', b'x'); os.rename(M + '/t', M + '/k')";
        let links = "os.symlink('k', M + '/s'); os.rename(M + '/s', M + '/l')";
        a.run(
            "def change():
    os.chmod(M + '/k', 0o600); os.chown(M + '/k', 1, 1); os.setxattr(M + '/k', 'user.a', b'1'); os.listxattr(M + '/k')
    os.utime(M + '/k'); os.truncate(M + '/k', 1); assert os.readlink(M + '/l') == 'k'; assert read(M + '/l') == b'x'",
        );
        beside(m, (300, &[renames, links]), &mut a, "change()");
    });
}

/// Values alternate between one for everybody and one that its group or an ACL keeps from the reader.
#[test]
fn a_replaced_key_shows_its_public_values_and_no_secret() {
    const ACL: &str = "__import__('struct').pack('<I' + 'HHi' * 5, 2, 1, 6, -1, 2, 0, 1502, 4, 4, -1, 16, 4, -1, 32, 4, -1)";
    let replaces = |value: &str, guard: &str| {
        format!("t = M + '/t'; write(t, b'{value}'); os.chmod(t, 0o644); {guard}; os.rename(t, M + '/k')")
    };
    each(|m| {
        m.shell("chmod 755 $M $R $W $W/..; printf public > $M/k; chmod 644 $M/k").ok();
        let mut reader = m.peer();
        reader.run(
            "becomes(1502, [1600])
def look():
    try: assert read(M + '/k') == b'public', 'a secret was read'
    except PermissionError: pass",
        );
        let public = replaces("public", "pass");
        let by_acl = format!("os.setxattr(t, 'system.posix_acl_access', {ACL})");
        for guard in ["os.chown(t, 0, 1600); os.chmod(t, 0o604)", &by_acl] {
            beside(m, (300, &[&format!("{}; {public}", replaces("secret", guard))]), &mut reader, "look()");
        }
        beside(m, (300, &[&public]), &mut reader, "assert read(M + '/k') == b'public'");
    });
}

/// Values alternate between the writer's own and another user's.
#[test]
fn an_overwrite_never_replaces_what_is_renamed_over_its_file() {
    each(|m| {
        m.shell("chmod 755 $M $R $W $W/..; printf first > $M/k").ok();
        let mut writer = m.peer();
        writer.run(
            "becomes(1503)
def overwrite():
    try: fd = os.open(M + '/k', os.O_WRONLY | os.O_TRUNC)
    except PermissionError: return
    os.write(fd, b'forged'); os.close(fd)",
        );
        let put = |uid| {
            format!(
                "write(M + '/t', b'{uid}'); os.chown(M + '/t', {uid}, 0); os.rename(M + '/t', M + '/k'); time.sleep(0.001)"
            )
        };
        let round = format!("{}; {}; assert read(M + '/k') == b'1502'", put(1503), put(1502));
        beside(m, (300, &[&round]), &mut writer, "overwrite()");
    });
}

/// The writer is refused whenever the rename is faster, and must find the name as it is afterwards.
#[test]
fn an_overwrite_that_a_rename_has_overtaken_leaves_nothing_behind() {
    each(|m| {
        m.shell("chmod 755 $R $W $W/..; chmod 777 $M").ok();
        let (mut writer, mut other) = (m.peer(), m.peer());
        writer.run("becomes(1503)");
        for _ in 0..100 {
            other.run("write(M + '/t', b'theirs' * 100); os.chmod(M + '/t', 0o644)");
            writer.run("write(M + '/k', b'mine' * 200)");
            writer.begin("try: write(M + '/k', b'again' * 200)\nexcept PermissionError: pass");
            other.run("os.rename(M + '/t', M + '/k')");
            assert!(writer.finish().get("ok").is_some());
            writer.run("assert read(M + '/k') == b'theirs' * 100; os.unlink(M + '/k')");
        }
    });
}

/// Each writer writes the mode of the file that it has opened.
#[test]
fn an_overwrite_stays_with_its_file_through_exchanges() {
    each(|m| {
        let mut other = m.peer();
        other.run(
            "import ctypes
for name, mode in ('a', 0o600), ('b', 0o644): write(f'{M}/{name}', b'%o' % mode * 200); os.chmod(f'{M}/{name}', mode)
def exchange():
    assert ctypes.CDLL(None).renameat2(-100, (M + '/a').encode(), -100, (M + '/b').encode(), 2) == 0
    for name in 'ab':
        with open(f'{M}/{name}', 'rb') as f: assert f.read(3) == b'%o' % (os.fstat(f.fileno()).st_mode & 0o777)",
        );
        let overwrites = "fd = os.open(M + '/' + 'ab'[n % 2], os.O_WRONLY | os.O_TRUNC); \
                          os.write(fd, b'%o' % (os.fstat(fd).st_mode & 0o777) * 200); os.close(fd)";
        beside(m, (400, &[overwrites; 3]), &mut other, "exchange()");
    });
}

#[test]
#[cfg(feature = "failpoints")]
fn an_overwrite_that_begins_between_two_exchanges_keeps_to_its_own_file() {
    use rustix::fs::{CWD, RenameFlags, renameat_with};

    use crate::barrier::Barrier;

    each_with(
        |builder| builder.barriers().arg("--durability=fsync"),
        |m| {
            let mut writer = m.peer();
            writer.run("write(M + '/a', b'a' * 600); write(M + '/b', b'b' * 600); at_rest()");
            let exchange = || renameat_with(CWD, m.key("a"), CWD, m.key("b"), RenameFlags::EXCHANGE).unwrap();
            let staging = Barrier::at(m, "stage.create");
            let staged = Barrier::at(m, "overwrite.staged");
            writer.begin("fd = os.open(M + '/a', os.O_WRONLY | os.O_TRUNC)");
            for barrier in [staging, staged] {
                let _open = barrier.hold_first();
                exchange();
            }
            assert!(writer.finish().get("ok").is_some());
            writer.run("os.write(fd, b'new'); os.close(fd)");
            assert_eq!(writer.text("read(M + '/a')[:3] + read(M + '/b')[:3]"), "newbbb");
        },
    );
}

#[test]
fn an_overwrite_is_found_although_its_key_was_evicted_and_missed_meanwhile() {
    each(|m| {
        let (mut a, mut b) = (m.peer(), m.peer());
        a.run("write(M + '/k', b'old' * 200); fd = os.open(M + '/k', os.O_WRONLY | os.O_TRUNC); os.write(fd, b'new')");
        m.control("evict to=0").0.unwrap();
        b.run("assert not os.path.exists(M + '/k') and not os.path.exists(M + '/k')");
        a.run("os.close(fd)");
        assert_eq!(b.text("read(M + '/k')"), "new");
    });
}

#[test]
fn a_reader_beside_removals_gets_a_value_or_a_miss() {
    each(|m| {
        let mut reader = m.peer();
        reader.run("def look():\n    try: os.close(os.open(M + '/k', os.O_RDONLY))\n    except FileNotFoundError: pass");
        let writes = "\n try: write(M + '/k', b'x' * 600)\n except OSError: pass";
        let removes = format!(
            "n % 30 or subprocess.run(['{BINARY}', 'remove-all', R, '--tenant', 'default'], check=True, stdout=subprocess.DEVNULL) and None"
        );
        beside(m, (450, &[writes, writes, &removes]), &mut reader, "look()");
    });
}

#[test]
fn an_open_that_may_create_finds_or_creates_whatever_is_evicted() {
    each(|m| {
        m.shell(
            "for i in $(seq 60); do echo a > $M/k; cat $M/k > /dev/null; echo 'evict to=0' > $R/.fencefs/control; done
             for i in $(seq 60); do echo a >> $M/k; cat $M/k > /dev/null; echo 'evict to=0' > $R/.fencefs/control; done",
        )
        .ok();
    });
}

/// As on any filesystem: a descriptor is of the file that it was opened on, also by its name below /dev/fd.
#[test]
fn a_descriptor_that_is_opened_again_means_the_old_file() {
    each(|m| {
        m.shell(
            "echo old > $M/log; exec 3>> $M/log 4< $M/log; rm $M/log; echo new > $M/log
             echo J >> /dev/fd/3; [ \"$(cat $M/log)\" = new ]; [ \"$(cat <&4)\" = $'old\\nJ' ]
             echo K > /dev/fd/3; [ \"$(cat $M/log)\" = new ]; [ \"$(cat /dev/fd/4)\" = K ]",
        )
        .ok();
    });
}

/// An overwrite takes nothing back of what was set on the key meanwhile.
#[test]
fn a_key_keeps_what_is_set_on_it_during_an_overwrite() {
    each(|m| {
        let (mut a, mut b) = (m.peer(), m.peer());
        for flags in ["os.O_RDWR", "os.O_WRONLY"] {
            a.run("write(M + '/k', b'old'); os.chmod(M + '/k', 0o666); os.setxattr(M + '/k', 'user.gone', b'1')");
            a.run(&format!("fd = os.open(M + '/k', {flags} | os.O_TRUNC); os.write(fd, b'new')"));
            b.run(
                "os.chmod(M + '/k', 0o600); os.chown(M + '/k', 7, 8); os.setxattr(M + '/k', 'user.a', b'1')",
            );
            b.run("os.removexattr(M + '/k', 'user.gone'); os.setxattr(M + '/k', 'user.fencefs.pin', b'1')");
            b.run("os.setxattr(M + '/k', 'user.fencefs.ttl', b'9999')");
            a.run("os.close(fd)");
            let seen =
                "s = os.stat(M + '/k'); x = lambda n: os.getxattr(M + '/k', 'user.fencefs.' + n).decode()";
            b.run(seen);
            assert_eq!(
                b.run("(s.st_mode & 0o777, s.st_uid, s.st_gid, os.listxattr(M + '/k'), x('pin'), x('ttl'))"),
                serde_json::json!([0o600, 7, 8, ["user.a"], "1", "9999"]),
                "{flags}"
            );
            assert_eq!(b.text("read(M + '/k')"), "new");
            b.run("os.unlink(M + '/k')");
        }
    });
}

/// Others have the old value until the close, and who may is what the key says by then, whoever said it.
#[test]
fn who_may_open_a_key_is_what_its_overwriter_sets() {
    each(|m| {
        m.shell("chmod 755 $M").ok();
        let (mut a, mut b) = (m.peer(), m.peer());
        b.run("becomes(1503)");
        a.run(
            "import struct
def guard(perm):
    u = 0xffffffff
    entries = [(1, 6, u), (2, perm, 1503), (4, 4, u), (16, 6, u), (32, 4, u)]
    os.setxattr(M + '/k', 'system.posix_acl_access', struct.pack('<I', 2) + b''.join(struct.pack('<HHI', *e) for e in entries))",
        );
        for flags in ["os.O_RDWR", "os.O_WRONLY"] {
            a.run("write(M + '/k', b'old'); os.chmod(M + '/k', 0o666)");
            b.run("read(M + '/k')");
            a.run(&format!("fd = os.open(M + '/k', {flags} | os.O_TRUNC); os.write(fd, b'new')"));
            for (set, may) in [
                ("os.chmod(M + '/k', 0o600)", false),
                ("os.fchmod(fd, 0o644)", true),
                ("guard(0)", false),
                ("os.removexattr(M + '/k', 'system.posix_acl_access')", true),
                ("guard(0)", false),
                ("guard(4)", true),
                ("os.chmod(M + '/k', 0o600)", false),
                ("os.chown(M + '/k', 1503, -1)", true),
            ] {
                a.run(set);
                let got = b.outcome("assert read(M + '/k') == b'old'");
                assert_eq!(got, if may { "ok" } else { "EACCES" }, "{flags}: {set}");
            }
            a.run("os.close(fd)");
            assert_eq!(b.text("read(M + '/k')"), "new");
            a.run("os.unlink(M + '/k')");
        }
    });
}

/// Where the daemon copies, the kernel keeps what was read and written: nobody may meet old bytes there.
#[test]
fn what_is_written_in_place_beside_others_is_read_back() {
    each(|m| {
        let mut a = m.peer();
        a.run(
            "write(M + '/k', b'0' * 4096); fd = os.open(M + '/k', os.O_RDWR); last = 0
def edit():
    global last
    last += 1; os.pwrite(fd, b'%08d' % last, 0); assert os.pread(fd, 8, 0) == b'%08d' % last, last",
        );
        let others = "fd = os.open(M + '/k', os.O_RDONLY); os.pread(fd, 4096, 0); os.close(fd)";
        let writer = "fd = os.open(M + '/k', os.O_RDWR); os.pwrite(fd, b'%08d' % n, 8); assert os.pread(fd, 8, 8) == b'%08d' % n; os.close(fd)";
        beside(m, (600, &[others, others, writer]), &mut a, "edit()");
        assert_eq!(m.peer().text("read(M + '/k')[:8]"), a.text("b'%08d' % last"));
    });
}
/// Also where it is set at the very moment at which somebody begins to overwrite the key.
#[test]
fn a_mode_that_is_set_beside_overwrites_stays() {
    each(|m| {
        let mut a = m.peer();
        a.run("write(M + '/k', b'x'); n = 0");
        let sets = "
    n += 1; os.chmod(M + '/k', 0o600 + n % 64)
    for _ in range(3): assert stat.S_IMODE(os.stat(M + '/k').st_mode) == 0o600 + n % 64, n";
        let writers = ["os.O_WRONLY | os.O_TRUNC", "os.O_RDWR | os.O_TRUNC"].map(overwrites);
        beside(m, (300, &[&writers[0], &writers[1]]), &mut a, sets);
    });
}

/// Both open the key while it is empty, so they write through one inode.
#[test]
fn a_second_put_of_a_new_key_leaves_the_first_value_its_length() {
    let put = "fd = os.open(M + '/k', os.O_CREAT | os.O_WRONLY | os.O_TRUNC)";
    each(|m| {
        let (mut a, mut b, mut reader) = (m.peer(), m.peer(), m.peer());
        a.run(put);
        b.run(&format!("{put}; os.write(fd, b'b' * 4096)"));
        a.run("assert os.lseek(fd, 0, os.SEEK_END) == 0; os.write(fd, b'a' * 100000); os.close(fd)");
        reader.run(
            "import mmap; fd = os.open(M + '/k', os.O_RDONLY); view = mmap.mmap(fd, 0, prot=mmap.PROT_READ)",
        );
        reader.run("out = os.open(M + '/out', os.O_CREAT | os.O_WRONLY)");
        for call in ["assert os.fstat(fd).st_size == 4096", "os.fchmod(fd, 0o640)", "os.ftruncate(fd, 10)"] {
            b.run(call);
            reader.run("assert os.copy_file_range(fd, out, 1 << 20, 0) == os.sendfile(out, fd, 0, 1 << 20) == 100000");
            reader.run("assert view[:] == b'a' * 100000");
        }
        b.run("os.close(fd)");
        assert_eq!(reader.text("read(M + '/k')"), "b".repeat(10));
    });
}

/// The reader opens the first value, whose inode the second writer still uses.
#[test]
fn a_reader_waits_for_a_second_put_that_shares_its_inode() {
    let put = "fd = os.open(M + '/k', os.O_CREAT | os.O_WRONLY | os.O_TRUNC)";
    each(|m| {
        let (mut a, mut b) = (m.peer(), m.peer());
        a.run(put);
        b.run(put);
        a.run("os.write(fd, b'a' * 1000); os.close(fd); began = time.monotonic()");
        a.run("assert read(M + '/k') == b'a' * 1000; assert time.monotonic() - began >= 1");
    });
}
