//! Programs on the node that are no clients: on-access scanners, and file servers that want file handles.

use crate::harness::{Mount, each, is_linux_at_least};
use crate::peer::Peer;

/// `listen(MASK)` watches the files in `M`. `event()` reads the next event, and `allow(fd)` answers one that asks.
const SCANNER: &str = "import ctypes, struct
libc = ctypes.CDLL(None, use_errno=True)
OPEN_PERM, CLOSE_WRITE, ON_CHILD, CLASS_CONTENT = 0x10000, 0x8, 0x8000000, 0x4
group = libc.fanotify_init(CLASS_CONTENT, os.O_RDONLY)
def listen(mask): return libc.fanotify_mark(group, 1, ctypes.c_uint64(mask | ON_CHILD), -1, M.encode()) == 0
def event(): return struct.unpack('IBBHQii', os.read(group, 24))[5]
def allow(fd): os.write(group, struct.pack('iI', fd, 1))";

fn scanner(m: &Mount, mask: &str) -> Option<Peer> {
    let mut scanner = m.peer();
    scanner.run(SCANNER);
    if scanner.run(&format!("listen({mask})")) != true {
        eprintln!("skipped: needs fanotify's permission events");
        return None;
    }
    Some(scanner)
}

#[test]
fn a_scanner_that_is_asked_lets_a_put_through_and_shows_it_to_no_reader() {
    each(|m| {
        let Some(mut scanner) = scanner(m, "OPEN_PERM") else { return };
        let (mut writer, mut reader) = (m.peer(), m.peer());
        for (name, mode) in [("key", "wb"), ("key.tmp", "xb")] {
            writer.begin(&format!("f = open(M + '/{name}', '{mode}', 0); f.write(b'half')"));
            scanner.run("fd = event()");
            // ClamAV has another process look at the file by its name.
            assert_eq!(reader.int(&format!("os.stat(M + '/{name}').st_size")), 0);
            scanner.run("allow(fd)");
            assert!(writer.finish().get("ok").is_some());
            assert_eq!(scanner.text("os.pread(fd, 9, 0)"), "half");
            reader.begin(&format!("read(M + '/{name}')"));
            // The kernel caches a temporary name, so that open gets as far as the scanner.
            scanner.run("import select\nwhile select.select([group], [], [], 0.2)[0]: allow(other := event()); os.close(other)");
            assert_eq!(reader.finish()["errno"], "ENOENT");
            writer.run("f.write(b' and half'); f.close()");
            scanner.run("os.close(fd)");
        }
        scanner.run("os.close(group)");
        assert_eq!(reader.text("read(M + '/key')"), "half and half");
    });
}

#[test]
fn a_scanner_that_listens_survives_events_of_files_that_are_gone() {
    each(|m| {
        let Some(mut scanner) = scanner(m, "CLOSE_WRITE") else { return };
        let mut writer = m.peer();
        writer.run(
            "for name in ('removed', 'unlinked', 'replaced', 'replaced'): write(f'{M}/{name}', bytes(4096))",
        );
        writer.run("os.unlink(M + '/unlinked')");
        scanner.run("os.close(event())");
        m.control("remove-all tenant=default").0.unwrap();
        scanner.run("for _ in range(3): os.close(event())");
        assert_eq!(m.status()["last_error"], serde_json::Value::Null);
    });
}

#[test]
fn no_file_handle_is_given_out() {
    if !is_linux_at_least(6, 9) {
        return eprintln!("skipped: the kernel cannot refuse file handles before Linux 6.9");
    }
    each(|m| {
        let ask = "import ctypes
libc, handle = ctypes.CDLL(None, use_errno=True), (ctypes.c_uint * 34)(128)
if libc.name_to_handle_at(-100, M.encode(), handle, ctypes.byref(ctypes.c_int()), 0): raise OSError(ctypes.get_errno(), '')";
        assert_eq!(m.peer().error(ask), "ENOTSUP");
    });
}
