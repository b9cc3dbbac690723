//! Prefetch: what reaches the page cache, and what bounds it.

use serde_json::{Value, json};

use crate::harness::{BINARY, Builder, Mount, can_mount, is_linux_at_least};
use crate::space::full_disk::on_disk;

fn prefetch(m: &Mount, args: &str) -> Value {
    serde_json::from_str(&m.shell(&format!("{BINARY} prefetch --json {args}")).ok()).unwrap()
}

#[test]
fn after_a_restart_the_hottest_values_are_cached_and_the_order_stays() {
    if !can_mount() {
        return;
    }
    if !is_linux_at_least(6, 5) {
        return eprintln!("skipped: cachestat(2) needs Linux 6.5");
    }
    let script = r#"
        for k in a b c d; do head -c 1M /dev/urandom > $D/$k; done
        for k in a b c d; do python3 -c "import os; print(os.path.join('$S', os.getxattr('$D/$k', 'user.fencefs.path').decode()))"; done > $W/records
        cat $D/c $D/a > /dev/null
        $F umount $W/mnt; $F mount $S $W/mnt --evict lru --size 10M
        for record in $(cat $W/records); do sync $record; dd if=$record iflag=nocache count=0 status=none; done
        # What was read in, by cachestat(2): the kernel may take clean pages back at any moment, and counts them as evicted.
        cached() { python3 - $(cat $W/records) <<'PY' | xargs; }
import ctypes, os, sys
for record in sys.argv[1:]:
    whole_file, pages = (ctypes.c_uint64 * 2)(), (ctypes.c_uint64 * 5)()
    assert ctypes.CDLL(None).syscall(451, os.open(record, os.O_RDONLY), whole_file, pages, 0) == 0
    cached, _, _, evicted, _ = pages
    print((cached + evicted) * os.sysconf('SC_PAGE_SIZE'))
PY
        [ "$(cached)" = '0 0 0 0' ]
        $F prefetch $W/mnt --bytes 2M; cached; [ "$(cached)" = '1048576 0 1048576 0' ]
        $F prefetch $D/b; cached; [ "$(cached)" = '1048576 1048576 1048576 0' ]
        [ $(used hits) = 0 ]
        $F evict $W/mnt 35; [ $(used keys) = 3 ]; refused 'No such file' cat $D/b"#;
    on_disk(&Builder::new().mount(), "32M", "", "--evict lru", script);
}

#[test]
fn named_paths_share_the_limits() {
    if !can_mount() {
        return;
    }
    let m = Builder::new().mount();
    m.shell("mkdir -p $R/t \"$M/a b/c\"; for k in $R/t/k $M/k \"$M/a b\"/{k,c/k}; do echo 123456789 > \"$k\"; done").ok();
    for (args, state, keys, bytes) in [
        ("$R", "complete", 4, 40),
        ("$R/t", "complete", 1, 10),
        ("\"$M/a b\" $M/k", "complete", 3, 30),
        ("$R/t $M --bytes 25B", "byte_limit", 2, 25),
        ("$R/t $M --bytes 10B", "byte_limit", 1, 10),
        ("$R --time 0s", "time_limit", 0, 0),
    ] {
        assert_eq!(
            prefetch(&m, args),
            json!({"ok": true, "state": state, "keys": keys, "bytes": bytes, "errors": 0}),
            "{args}"
        );
    }
    assert!(m.shell(&format!("{BINARY} prefetch $M/none")).failed().1.contains("no such key"));
    for line in ["prefetch share=0", "prefetch path=%zz", "prefetch action=stop bytes=1M"] {
        assert_eq!(m.control(line).0, Err(libc::EINVAL), "{line}");
    }
}

#[cfg(feature = "failpoints")]
#[test]
fn a_running_prefetch_excludes_another_and_ends_on_request_or_with_the_mount() {
    if !can_mount() {
        return;
    }
    let mut m = Builder::new().env("FAILPOINTS", "prefetch.pause=return").mount();
    m.shell("for k in $(seq 20); do echo v > $M/$k; done").ok();
    let start = "prefetch share=1 time=1h";
    assert_eq!(m.control(start).1["state"], "running");
    assert_eq!(m.control(start).0, Err(libc::EBUSY));
    assert_eq!(prefetch(&m, "$R --stop")["state"], "stopped");
    assert_eq!(m.control(start).1["state"], "running");
    m.umount();
}
