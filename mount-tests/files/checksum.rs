//! With `--checksum on`, each record has the XXH3-64 of its content however it was written, and one whose content is
//! another is never served. Without the option, a record has the checksum that its writer states.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;

use xxhash_rust::xxh3::xxh3_64;

use crate::harness::{BINARY, Builder, Mount, each, each_with};
use crate::machine::can_mount_images;
use crate::peer::Peer;

fn summed(builder: Builder) -> Builder {
    builder.arg("--checksum").arg("on")
}

/// Flags and checksum of a record, as docs/dev/format.md says.
fn metadata(record: &Path) -> (u8, Option<u64>) {
    let mut bytes = vec![0; 4096];
    let length = rustix::fs::getxattr(record, "user.fencefs", &mut bytes[..]).unwrap();
    let sum = bytes[..length].get(20..28).map(|b| u64::from_le_bytes(b.try_into().unwrap()));
    (bytes[1], sum.filter(|_| bytes[1] & 4 != 0))
}

/// The key's record is settled, and has the checksum of its content.
#[track_caller]
fn has_its_sum(m: &Mount, key: &str) {
    let record = m.record_of(key);
    m.wait_for_rest();
    let content = fs::read(&record).unwrap();
    assert_eq!(metadata(&record), (metadata(&record).0 & !1, Some(xxh3_64(&content))), "{key}");
}

fn flip(record: &Path, at: u64) {
    let file = File::options().read(true).write(true).open(record).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[byte[0] ^ 1], at).unwrap();
}

/// The bit flips in the disk's image, so the page cache keeps the right bytes.
#[test]
fn a_direct_reader_gets_no_damaged_value_that_is_sound_in_the_page_cache() {
    if !can_mount_images() {
        return;
    }
    let script = format!(
        r#"set -e; F={BINARY}; mkdir $W/disk $W/mnt
           trap '$F umount --lazy $W/mnt || true; umount --lazy $W/disk' EXIT
           truncate -s 256M $W/img; mkfs.ext4 -q -b 4096 $W/img; mount -o loop $W/img $W/disk
           $F mount $W/disk/store $W/mnt --size 32MiB --checksum on
           python3 - $W/mnt/default $W/img <<'PY'
import mmap, os, sys
keys, image = sys.argv[1:]
def load(key):
    try: fd = os.open(key, os.O_RDONLY | os.O_DIRECT)
    except FileNotFoundError: return None
    buffer = mmap.mmap(-1, 4 << 20)
    length = os.preadv(fd, [buffer], 0)
    os.close(fd)
    return buffer[:length]
for key, length in (keys + '/short', 100), (keys + '/even', 2 << 20), (keys + '/held', (3 << 20) + 100):
    value = os.urandom(length)
    with open(key, 'wb') as f: f.write(value); f.flush(); os.fsync(f.fileno())
    if key.endswith('held'): held = open(key, 'rb')
    assert load(key) == value
    with open(image, 'r+b') as f, mmap.mmap(f.fileno(), 0) as disk: disk[disk.find(value[-64:])] ^= 1
    assert load(key) is None, key
PY"#
    );
    Builder::new().mount().shell(&script).ok();
}

#[test]
fn however_a_value_is_written_its_checksum_is_right() {
    each_with(summed, |m| {
        let mut p = m.peer();
        p.run("big = os.urandom(3 << 20)");
        let ways = [
            ("small", "write(M + '/small', b'0123456789')"),
            ("big", "write(M + '/big', big)"),
            ("empty", "write(M + '/empty', b'')"),
            (
                "overwritten",
                "fd = os.open(M + '/overwritten', os.O_CREAT | os.O_RDWR); os.write(fd, big); os.pwrite(fd, b'new', 5); os.close(fd)",
            ),
            (
                "backwards",
                "fd = os.open(M + '/backwards', os.O_CREAT | os.O_RDWR); os.pwrite(fd, big, 1 << 20); os.pwrite(fd, big[:1 << 20], 0); os.close(fd)",
            ),
            (
                "cut",
                "fd = os.open(M + '/cut', os.O_CREAT | os.O_RDWR); os.write(fd, big); os.ftruncate(fd, 1000); os.close(fd)",
            ),
            (
                "grown",
                "fd = os.open(M + '/grown', os.O_CREAT | os.O_RDWR); os.write(fd, b'x'); os.ftruncate(fd, 100000); os.close(fd)",
            ),
            (
                "restarted",
                "fd = os.open(M + '/restarted', os.O_CREAT | os.O_RDWR); os.write(fd, big); os.ftruncate(fd, 0); os.pwrite(fd, b'again', 0); os.close(fd)",
            ),
            (
                "allocated",
                "fd = os.open(M + '/allocated', os.O_CREAT | os.O_RDWR); os.write(fd, b'x'); os.posix_fallocate(fd, 0, 70000); os.close(fd)",
            ),
            (
                "copied",
                "a = os.open(M + '/big', os.O_RDONLY); fd = os.open(M + '/copied', os.O_CREAT | os.O_RDWR); os.write(fd, b'x'); os.copy_file_range(a, fd, 500000, 7, 1); os.close(fd); os.close(a)",
            ),
            (
                "replaced",
                "write(M + '/replaced', big); write(M + '/replaced', b'short'); write(M + '/replaced', big[:77777])",
            ),
            ("renamed", "write(M + '/.t', big); os.rename(M + '/.t', M + '/renamed')"),
            (
                "renamed-open",
                "f = open(M + '/.u', 'wb'); f.write(big); f.flush(); os.rename(M + '/.u', M + '/renamed-open'); f.write(b'tail'); f.close()",
            ),
            (
                "appended",
                "write(M + '/appended', b'one'); f = open(M + '/appended', 'ab'); f.write(b'two'); f.close(); f = open(M + '/appended', 'ab'); f.write(big); f.close()",
            ),
            (
                "edited",
                "write(M + '/edited', big); fd = os.open(M + '/edited', os.O_RDWR); os.pwrite(fd, b'edit', 12345); os.close(fd)",
            ),
            ("truncated", "write(M + '/truncated', big); os.truncate(M + '/truncated', 99)"),
            (
                "twice",
                "fd = os.open(M + '/twice', os.O_CREAT | os.O_WRONLY); os.write(fd, b'a'); os.close(os.dup(fd)); os.write(fd, b'b'); os.close(fd)",
            ),
        ];
        for (_, how) in ways {
            p.run(how);
        }
        for (key, how) in ways {
            has_its_sum(m, key);
            assert!(!how.is_empty() && fs::read(m.key(key)).unwrap() == fs::read(m.record_of(key)).unwrap());
        }
        m.shell("ln -s to/there $M/link").ok();
        m.remount();
        for (key, _) in ways {
            has_its_sum(m, key);
        }
        let link =
            m.records().into_iter().map(|(path, _)| path).find(|p| fs::read(p).unwrap() == b"to/there");
        assert_eq!(metadata(&link.unwrap()).1, Some(xxh3_64(b"to/there")));
    });
}

/// A map outlives the descriptor: what is written through it comes before the checksum, or there is none.
#[test]
fn what_is_written_through_a_map_is_in_the_checksum() {
    each_with(summed, |m| {
        let mut a = m.peer();
        a.run("fd = os.open(M + '/new', os.O_CREAT | os.O_RDWR); os.ftruncate(fd, 1 << 20); x = mmap.mmap(fd, 1 << 20); os.close(fd)");
        a.run("x[4096:] = b'd' * ((1 << 20) - 4096); x[0:4] = b'head'; x.close()");
        has_its_sum(m, "new");
        a.run("write(M + '/old', b'h' * 100000); fd = os.open(M + '/old', os.O_RDWR); x = mmap.mmap(fd, 100000); os.close(fd)");
        a.run("x[50000:50004] = b'late'; x.flush(); x[0:4] = b'more'; x.close()");
        has_its_sum(m, "old");
        // Somebody reads it meanwhile, so the kernel may pass the writer through as well.
        let mut b = m.peer();
        a.run("write(M + '/read', b'h' * 100000)");
        m.remount();
        b.run("held = os.open(M + '/read', os.O_RDONLY)");
        a.run(
            "fd = os.open(M + '/read', os.O_RDWR); x = mmap.mmap(fd, 100000); os.close(fd); x[0:4] = b'late'",
        );
        b.run("os.close(held)");
        a.run("x[9:13] = b'more'; x.flush(); x.close()");
        let record = m.record_of("read");
        m.wait_for_rest();
        let right = xxh3_64(&fs::read(&record).unwrap());
        assert!(metadata(&record).1.is_none_or(|sum| sum == right), "a wrong checksum");
        assert_eq!(b.text("read(M + '/read')[0:13]"), "latehhhhhmore");
        m.crash();
        assert_eq!(m.peer().text("read(M + '/read')[0:13]"), "latehhhhhmore");
        assert_eq!(m.status_number("quarantined"), 0);
    });
}

#[test]
fn a_wrong_byte_is_never_served_after_a_crash() {
    each_with(summed, |m| {
        let mut p = m.peer();
        p.run("big = os.urandom(2 << 20)");
        for key in ["good", "read", "edited", "truncated", "replaced", "both"] {
            p.run(&format!("write(M + '/{key}', big)"));
            has_its_sum(m, key);
        }
        let good = fs::read(m.record_of("good")).unwrap();
        let bad: Vec<_> = ["read", "edited", "truncated", "both"].map(|key| m.record_of(key)).into();
        m.kill();
        for record in &bad {
            flip(record, 1_234_567);
        }
        m.mount();
        let mut p = m.peer();
        assert_eq!(p.error("read(M + '/read')"), "ENOENT");
        assert_eq!(p.error("os.open(M + '/edited', os.O_RDWR)"), "ENOENT");
        assert_eq!(p.error("os.truncate(M + '/truncated', 5)"), "ENOENT");
        assert_eq!(p.error("os.open(M + '/both', os.O_RDONLY)"), "ENOENT");
        assert_eq!(m.status_number("quarantined"), 4);
        assert_eq!(fs::read_dir(m.store.join("data/.quarantine")).unwrap().count(), 4);
        assert_eq!(fs::read(m.key("good")).unwrap(), good);
        p.run("write(M + '/replaced', b'new'); write(M + '/read', b'again')");
        assert_eq!(p.text("read(M + '/read') + read(M + '/replaced')"), "againnew");
        m.remount();
        assert_eq!(fs::read(m.key("good")).unwrap(), good);
        assert_eq!(m.status_number("quarantined"), 0);
    });
}

#[test]
fn a_byte_that_changes_on_the_drive_is_never_served() {
    each_with(summed, |m| {
        let mut p = m.peer();
        p.run("write(M + '/k', bytes(2 << 20)); read(M + '/k')");
        has_its_sum(m, "k");
        flip(&m.record_of("k"), 1_234_567);
        assert_eq!(p.error("read(M + '/k')"), "ENOENT");
        assert_eq!(m.status_number("quarantined"), 1);
    });
}

#[test]
fn a_changed_byte_is_not_served_beside_an_earlier_reader() {
    each_with(summed, |m| {
        let mut p = m.peer();
        p.run("write(M + '/k', bytes(2 << 20))");
        has_its_sum(m, "k");
        p.run("held = os.open(M + '/k', os.O_RDONLY)");
        flip(&m.record_of("k"), 1_234_567);
        assert_eq!(p.error("read(M + '/k')"), "ENOENT");
    });
}

/// Defines `put`, which writes a value, states its checksum and returns the open descriptor.
fn define_put(p: &mut Peer) {
    p.run(&format!("SUM = 'user.fencefs.checksum'; digits = b'{:016x}'", xxh3_64(b"value")));
    p.run("def put(key):\n fd = os.open(M + key, os.O_CREAT | os.O_WRONLY); os.write(fd, b'value'); os.setxattr(fd, SUM, digits); return fd");
}

#[test]
fn a_stated_checksum_lasts_until_the_value_changes() {
    for writes in ["atomic", "plain"] {
        each(|m| {
            let (mut p, mut other) = (m.peer(), m.peer());
            define_put(&mut p);
            p.run(&format!("os.setxattr(M, 'user.fencefs.writes', b'{writes}')"));
            p.run("for key in ['/closed', '/a.tmp', '/edited', '/cut', '/replaced']: os.close(put(key))");
            p.run("os.rename(M + '/a.tmp', M + '/renamed')");
            p.run("fd = put('/grown'); os.write(fd, b'more'); os.close(fd)");
            p.run("fd = put('/shared'); os.fsync(fd)");
            for key in ["edited", "shared"] {
                other.run(&format!(
                    "fd = os.open(M + '/{key}', os.O_WRONLY); os.write(fd, b'V'); os.close(fd)"
                ));
            }
            other.run(
                "os.truncate(M + '/cut', 2); os.truncate(M + '/cut', 5); write(M + '/replaced', b'other')",
            );
            p.run("os.close(fd)");
            for key in ["closed", "renamed"] {
                has_its_sum(m, key);
                p.run(&format!("assert os.getxattr(M + '/{key}', SUM) == digits"));
            }
            for key in ["edited", "cut", "replaced", "grown", "shared"] {
                assert_eq!(p.error(&format!("os.getxattr(M + '/{key}', SUM)")), "ENODATA", "{writes}: {key}");
            }
        });
    }
}

#[test]
fn an_open_that_changes_nothing_keeps_the_checksum() {
    each(|m| {
        let mut p = m.peer();
        define_put(&mut p);
        let changes = [
            "os.write(fd, b'V')",
            "os.ftruncate(fd, 2); os.ftruncate(fd, 5)",
            "os.copy_file_range(os.open(M + '/touched', os.O_RDONLY), fd, 2, 1)",
            "os.sendfile(fd, os.open(M + '/touched', os.O_RDONLY), 1, 2)",
            "import mmap; rw = os.open(M + '/k', os.O_RDWR); map = mmap.mmap(rw, 5); map[0] = 1; map.close(); os.close(rw)",
        ];
        p.run("os.close(put('/touched'))");
        m.wait_for_rest();
        m.shell("touch $M/touched; at_rest $R; exec 3>> $M/touched; : >> $M/touched").ok();
        has_its_sum(m, "touched");
        for change in changes {
            p.run("os.close(put('/k'))");
            has_its_sum(m, "k");
            p.run(&format!("fd = os.open(M + '/k', os.O_WRONLY); {change}; os.close(fd)"));
            m.wait_for_rest();
            assert_eq!(metadata(&m.record_of("k")).1, None, "{change}");
        }
    });
}

#[test]
fn a_bit_that_flips_beside_an_idle_writer_is_not_served() {
    each_with(summed, |m| {
        let (mut writer, mut reader) = (m.peer(), m.peer());
        for is_read_meanwhile in [true, false] {
            writer.run("write(M + '/k', b'v' * 5000)");
            has_its_sum(m, "k");
            writer.run("fd = os.open(M + '/k', os.O_RDWR)");
            flip(&m.record_of("k"), 4500);
            if is_read_meanwhile {
                assert_eq!(reader.error("read(M + '/k')"), "ENOENT");
            }
            writer.run("os.close(fd)");
            m.wait_for_rest();
            assert_eq!(reader.error("read(M + '/k')"), "ENOENT", "{is_read_meanwhile}");
        }
    });
}

#[test]
fn only_a_writer_states_a_checksum_and_a_reader_gets_that_of_its_own_value() {
    each(|m| {
        let mut p = m.peer();
        define_put(&mut p);
        p.run("fd = put('/k')");
        for text in ["b''", "b'1'", "b'+' + digits[1:]", "digits + b'0'", "b'\\xff' * 16"] {
            assert_eq!(p.error(&format!("os.setxattr(fd, SUM, {text})")), "EINVAL", "{text}");
        }
        p.run("os.close(fd)");
        has_its_sum(m, "k");
        assert_eq!(p.error("os.setxattr(M + '/k', SUM, digits)"), "EPERM");
        p.run("held = os.open(M + '/k', os.O_RDONLY)");
        m.peer().run("write(M + '/k', b'other')");
        p.run("assert os.getxattr(held, SUM) == digits");
    });
}

#[test]
fn a_mount_that_sums_ignores_a_wrong_statement() {
    each_with(summed, |m| {
        let mut p = m.peer();
        define_put(&mut p);
        p.run("digits = b'0' * 16; os.close(put('/k'))");
        has_its_sum(m, "k");
    });
}

/// Killed while it writes and edits: whatever is served afterwards is whole.
#[test]
fn a_crash_in_the_middle_leaves_nothing_wrong() {
    each_with(summed, |m| {
        let mut a = m.peer();
        a.run("write(M + '/k', b'a' * 1000); fd = os.open(M + '/k', os.O_RDWR); os.pwrite(fd, b'b' * 1000, 1000); os.fsync(fd)");
        a.run("g = os.open(M + '/half', os.O_CREAT | os.O_WRONLY); os.write(g, b'x' * 5000)");
        m.crash();
        let mut b = m.peer();
        assert_eq!(b.run("read(M + '/k') == b'a' * 1000 + b'b' * 1000"), true);
        assert_eq!(b.error("os.stat(M + '/half')"), "ENOENT");
        assert_eq!(m.status_number("quarantined"), 0);
        assert_eq!(metadata(&m.record_of("k")).1, None);
    });
}

#[test]
fn a_mount_without_the_option_leaves_no_wrong_checksum() {
    each_with(summed, |m| {
        m.shell("head -c 100000 /dev/urandom > $M/edited; cp $M/edited $M/kept").ok();
        has_its_sum(m, "edited");
        has_its_sum(m, "kept");
        m.umount();
        m.set_arg("--checksum", "off");
        m.mount();
        m.shell("echo tail >> $M/edited; truncate -s 50 $M/edited; echo other > $M/new").ok();
        let edited = m.record_of("edited");
        assert_eq!((metadata(&edited).1, metadata(&m.record_of("new")).1), (None, None));
        has_its_sum(m, "kept");
        m.crash();
        m.shell("cmp -n 50 $M/edited $M/kept").ok();
        assert_eq!(m.status_number("quarantined"), 0);
    });
}

/// A value with a checksum is written through the daemon, and whoever reads it while its writer's map is there is not
/// passed through either: it counts as a reader that an overwriter must not cut short.
#[test]
fn a_reader_beside_the_writers_map_keeps_its_value_when_it_is_overwritten() {
    each_with(summed, |m| {
        let (mut a, mut reader, mut writer) = (m.peer(), m.peer(), m.peer());
        a.run("fd = os.open(M + '/k', os.O_CREAT | os.O_RDWR); os.write(fd, b'o' * 100000)");
        a.run("x = mmap.mmap(fd, 100000, prot=mmap.PROT_READ); os.fsync(fd); os.close(fd)");
        reader.run("fd = os.open(M + '/k', os.O_RDONLY)");
        writer.begin("for n in range(500): write(M + '/k', b'n' * 1000)");
        reader.run("whole = [os.pread(fd, 100000, 0) == b'o' * 100000 for n in range(2000)]");
        assert_eq!(reader.int("whole.count(False)"), 0);
        assert!(writer.finish().get("ok").is_some());
        assert_eq!(writer.text("read(M + '/k')"), "n".repeat(1000));
        a.run("x.close()");
        assert_eq!(writer.text("read(M + '/k')"), "n".repeat(1000));
    });
}

/// Its content is read for the checksum, which is no access.
#[test]
fn an_access_time_that_was_set_stays() {
    each_with(summed, |m| {
        m.shell("echo value > $M/f; touch -a -d 2020-01-01T00:00Z $M/f; [ $(stat -c %X $M/f) = 1577836800 ]")
            .ok();
        m.shell("touch -d 2021-01-01T00:00Z $M/g; [ $(stat -c %X $M/g) = 1609459200 ]").ok();
    });
}
