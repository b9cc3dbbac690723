//! The names that the kernel remembers for the store and for the mount.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, FileType, Mode, OFlags, ResolveFlags, mknodat, openat2};
use rustix::io::Errno;

use crate::harness::{Mount, once};
use crate::machine::{can_hand_over, has_linux, needs};

/// Whether the kernel remembers that a name is missing. It answers EAGAIN where it would have to look.
fn is_cached_miss(path: &Path) -> bool {
    openat2(CWD, path, OFlags::PATH, Mode::empty(), ResolveFlags::CACHED).err() == Some(Errno::NOENT)
}

fn cached(paths: &[PathBuf]) -> usize {
    paths.iter().filter(|path| is_cached_miss(path)).count()
}

#[test]
fn the_kernel_keeps_no_name_of_an_evicted_record_or_a_deleted_tenant() {
    once(|m| {
        m.shell("cd $M; for n in $(seq 600); do echo > $n; done; mkdir $R/gone; at_rest $R").ok();
        let mut deleted: Vec<_> = m.records().into_iter().map(|(path, _)| path).collect();
        assert_eq!(deleted.len(), 600);
        deleted.push(m.store.join("data/t/gone"));
        assert_eq!(m.control("evict to=0").0, Ok(()));
        m.wait_for_rest();
        fs::remove_dir(m.mnt.join("gone")).unwrap();
        assert_eq!(cached(&deleted), 0);
    });
}

/// Looks up `count` missing names, and returns them.
fn miss(m: &Mount, prefix: &str, count: usize) -> Vec<PathBuf> {
    let paths: Vec<_> = (0..count).map(|n| m.key(format!("{prefix}{n}"))).collect();
    assert!(!paths.iter().any(|path| path.exists()));
    paths
}

fn can_drop_misses(m: &Mount) -> bool {
    let caches_misses = !m.status()["kernel_lacks"].to_string().contains("miss_invalidation");
    can_hand_over() && has_linux(5, 12) && needs("a kernel that can invalidate a miss", caches_misses)
}

/// Checks that the kernel drops old misses once `leave_names` has left more names than it may keep.
fn assert_names_count_as_misses(leave_names: fn(&Mount)) {
    once(|m| {
        if !can_drop_misses(m) {
            return;
        }
        let old = miss(m, "old", 100);
        assert_ne!(cached(&old), 0);
        leave_names(m);
        m.wait_for_rest();
        assert_eq!(cached(&old), 0);
    });
}

#[test]
fn the_names_of_refused_files_leave_the_kernel() {
    assert_names_count_as_misses(|m| {
        for n in 0..11_000 {
            let refusal = mknodat(CWD, m.key(n.to_string()), FileType::Fifo, Mode::RUSR, 0);
            assert_eq!(refusal, Err(Errno::PERM));
        }
    });
}

#[test]
fn the_names_of_failed_puts_leave_the_kernel() {
    assert_names_count_as_misses(|m| {
        assert_eq!(m.control("quota tenant=default bytes=64KiB evict=never").0, Ok(()));
        m.shell("setfattr -n user.fencefs.writes -v atomic $M").ok();
        for n in 0..11_000 {
            let mut file = fs::File::create(m.key(n.to_string())).unwrap();
            let written = file.write_all(&[1; 68 << 10]);
            written.and(crate::storm::close(file)).unwrap_err();
        }
    });
}

#[test]
fn the_names_that_evicted_keys_had_in_by_key_leave_the_kernel() {
    assert_names_count_as_misses(|m| {
        for n in 0..11_000 {
            fs::write(m.key(format!(".fencefs/by-key/{n}")), "v").unwrap();
            if n % 1000 == 0 {
                assert_eq!(m.control("evict to=0").0, Ok(()));
            }
        }
    });
}

#[test]
fn old_misses_leave_the_kernel_and_new_ones_are_cached() {
    once(|m| {
        if !can_drop_misses(m) {
            return;
        }
        let mut engine = m.peer();
        engine.run("os.mkdir(M + '/d'); os.chdir(M + '/d'); write('k', b'v'); f = open('k', 'rb')");
        let old = miss(m, "old", 100);
        assert_ne!(cached(&old), 0);
        miss(m, "later", 11_000);
        m.wait_for_rest();
        assert_eq!(cached(&old), 0);
        assert_ne!(cached(&miss(m, "new", 100)), 0);
        engine.run("assert os.getcwd() == M + '/d' and f.read() == read('k') == b'v'");
    });
}
