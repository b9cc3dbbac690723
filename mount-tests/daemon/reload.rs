//! `fencefs reload` and remounts, and `--reload` and `--require-drive`, which the systemd unit uses.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::{self, DirEntry};
use std::os::unix::fs::MetadataExt;
use std::process::Command;
use std::time::Duration;

use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};

use super::supervise::{PATIENCE, kill};
use crate::harness::{BINARY, Builder, Mount, Output, can_mount, run, wait_until};
use crate::machine::can_hand_over;

pub(super) fn reload(m: &Mount, options: &[&str]) -> Output {
    run(Command::new(BINARY).args(["mount", "--reload"]).args([&m.store, &m.mnt]).args(options))
}

#[test]
fn a_reload_applies_new_options_or_fails_and_keeps_the_old_ones() {
    if !can_hand_over() {
        return;
    }
    let m = Builder::new().size("100M").arg("--supervise").mount();
    let (device, mut worker) = (fs::metadata(&m.mnt).unwrap().dev(), m.peer());
    worker.run("os.mkdir(M + '/d'); os.chdir(M + '/d')");
    let said = reload(&m, &["--size=200M", "--watchdog=60s", "--evict=lru"]).ok();
    for change in [
        "changed --size=100M to --size=200M",
        "changed --watchdog=20s to --watchdog=60s",
        "removed --defer-temp-files",
        "added --evict=lru",
    ] {
        assert!(said.contains(change), "{said}");
    }
    let options =
        ["--supervise", "--seal-mountpoint", "--max-wait=1m", "--watchdog=60s", "--size=200M", "--evict=lru"];
    assert_eq!(m.status()["options"], serde_json::json!(options));
    assert_eq!(m.status_number("quota_bytes"), 200 << 20);

    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().to_string();
    // Refused by the command, by the trial, and by the new daemon.
    for (option, cause) in [
        ("--read-only", "cannot change while it is mounted"),
        ("--log-file=/proc/none/log", "/proc/none/log"),
        (&format!("--metrics-listen={port}"), &port),
    ] {
        let (code, said) = reload(&m, &["--size=300M", option]).failed();
        assert!(code == 1 && said.contains(cause), "{said}");
        assert_eq!(m.status_number("quota_bytes"), 200 << 20, "{option}");
    }
    kill(&m);
    assert_eq!(m.status_number("quota_bytes"), 200 << 20);
    worker.run("write('k', b'x'); os.chdir('/')");
    assert_eq!(fs::metadata(&m.mnt).unwrap().dev(), device, "the same mount");

    let (_, said) = reload(&Builder::new().unsupervised().mount(), &[]).failed();
    assert!(said.contains("no supervised daemon"), "{said}");
}

#[test]
fn the_command_reload_changes_only_what_it_is_given() {
    if !can_hand_over() {
        return;
    }
    let m = Builder::new().size("100M").arg("--watchdog=60s").arg("--evict=lru").arg("-onoexec").mount();
    let options = || -> BTreeSet<String> { serde_json::from_value(m.status()["options"].clone()).unwrap() };
    let reload = |words: &str| m.shell(&format!("cd $W; {BINARY} reload $R {words}"));
    let mut expected = options();
    let daemon = || fs::read_to_string(m.store.join("lock")).unwrap();
    let first = daemon();
    assert!(reload("").ok().contains("with the same settings"));
    assert_eq!(options(), expected);
    assert_ne!(daemon(), first);

    fs::write(m.scratch.join("tenants"), "a = {}").unwrap();
    reload("--tenants tenants -o size=200M --no-defer-temp-files").ok();
    assert!(expected.remove("--size=100M") && expected.remove("--defer-temp-files"));
    expected.extend(["--size=200M".to_owned(), format!("--tenants={}/tenants", m.scratch.display())]);
    assert_eq!(options(), expected);

    fs::write(m.scratch.join("tenants"), "b = {}").unwrap();
    let second = daemon();
    assert!(reload("").ok().contains("created tenant b"));
    assert_eq!(daemon(), second);
    assert_eq!(reload("--bogus").failed().0, 2);
    assert!(reload("-o ro").failed().1.contains("cannot change while it is mounted"));
    assert_eq!(options(), expected);

    let view = Builder::new().arg("--tenant=a").mount();
    view.shell(&format!("{BINARY} reload $R --size 70M")).ok();
    assert_eq!(view.status_number("quota_bytes"), 70 << 20);
}

#[test]
fn a_remount_is_a_reload_or_fails() {
    if !can_hand_over() {
        return;
    }
    // Without a line in fstab, mount(8) repeats what the kernel lists.
    let remount = |m: &Mount, options: &str| {
        let listed = "rw,nosuid,nodev,relatime,user_id=0,group_id=0,default_permissions,allow_other";
        m.shell(&format!("{BINARY} mount $S $R -o {listed},remount,{options}"))
    };
    let m = Builder::new().size("100M").arg("--evict=lru").mount();
    fs::write(m.scratch.join("tenants"), "a = {}").unwrap();
    assert!(!remount(&m, "size=50M,tenants=$W/tenants").ok().contains("allow-other"));
    assert_eq!((m.status_number("quota_bytes"), m.status()["evict"].as_str()), (50 << 20, Some("lru")));
    fs::write(m.scratch.join("tenants"), "b = {}").unwrap();
    remount(&m, "").ok();
    assert!(m.mnt.join("b").is_dir());

    let unsupervised = Builder::new().size("100M").unsupervised().mount();
    assert!(remount(&unsupervised, "size=50M,ro").failed().1.contains("no supervised daemon"));
    for m in [&m, &unsupervised] {
        let daemon = || fs::read_to_string(m.store.join("lock")).unwrap();
        let before = daemon();
        m.shell("mkdir $R/writable").ok();
        remount(m, "ro").ok();
        m.shell("refused Read-only mkdir $R/other").ok();
        remount(m, "rw").ok();
        assert_eq!(daemon(), before);
    }
    remount(&unsupervised, "size=100M").ok();
}

#[test]
fn the_counts_survive_a_reload_and_start_anew_after_a_crash() {
    if !can_hand_over() {
        return;
    }
    // With `--max-wait 0s`, the counts pass through a stand-in.
    for options in [&["--size=8M"][..], &["--size=8M", "--max-wait=0s"]] {
        let m = Builder::new().size("8M").mount();
        m.peer().run("write(M + '/k', b'v'); [read(M + '/k') for _ in range(2100)]");
        m.shell("refused 'No space' dd if=/dev/zero of=$M/large bs=9M count=1").ok();
        m.control("evict to=0").0.unwrap();
        let counts = || {
            let status = m.status();
            let tenant =
                ["refused_puts", "last_refusal_ms", "read_bytes", "evictions", "eviction_age_seconds"];
            let store = ["counts_since_ms", "served", "sizing", "evicted_keys"];
            (store.map(|name| status[name].clone()), tenant.map(|name| status["tenants"][0][name].clone()))
        };
        let before = counts();
        assert!(before.0[2]["hit_ratio"].is_number() && before.1[1].is_number(), "{before:?}");
        reload(&m, options).ok();
        assert!(wait_until(PATIENCE, || m.status()["state"] == "ready"));
        assert_eq!(counts(), before, "{options:?}");
        if options.len() == 1 {
            kill(&m);
            assert_eq!(m.status_number("hits"), 0);
            assert!(m.status_number("counts_since_ms") > before.0[0].as_u64().unwrap());
        }
    }
}

/// Each new thread can leave a stack and a heap of its own in the supervisor's memory.
#[test]
fn only_a_reload_with_another_limit_starts_a_new_watchdog() {
    if !can_hand_over() {
        return;
    }
    let m = Builder::new().arg("--supervise").arg("--watchdog=60s").mount();
    let watchdogs = || -> BTreeSet<OsString> {
        let threads = fs::read_dir(format!("/proc/{}/task", m.main_pid().as_raw_nonzero())).unwrap();
        let is_watchdog =
            |thread: &DirEntry| fs::read(thread.path().join("comm")).is_ok_and(|name| name == b"watchdog\n");
        threads.flatten().filter(is_watchdog).map(|thread| thread.file_name()).collect()
    };
    assert!(wait_until(PATIENCE, || watchdogs().len() == 1));
    let first = watchdogs();
    for _ in 0..2 {
        reload(&m, &["--watchdog=60s"]).ok();
    }
    assert_eq!(watchdogs(), first);

    reload(&m, &["--watchdog=50s"]).ok();
    assert!(wait_until(PATIENCE, || watchdogs().len() == 1 && watchdogs() != first));
}

/// Inode numbers tell 128 daemons apart by their highest bits, so the default is a few more. `FENCEFS_TEST_RELOADS` sets another count.
#[test]
fn a_volume_outlives_any_number_of_reloads() {
    let reloads = std::env::var("FENCEFS_TEST_RELOADS").map_or(131, |text| text.parse().unwrap());
    // A daemon serves for half a second at least, so that no call meets two hand-overs. Waiting for the engine
    // does the same in less time.
    reload_under_load(reloads, "release.at_once=return", |m| {
        assert!(engine_advances(m), "the engine has stopped");
    });
}

#[test]
fn a_volume_outlives_reloads_that_follow_each_other_at_once() {
    reload_under_load(6, "", |_| ());
}

/// Waits until the engine has ended the round that it is in. It deletes this file after each round.
fn engine_advances(m: &Mount) -> bool {
    let mark = m.scratch.join("round");
    fs::write(&mark, "").unwrap();
    wait_until(Duration::from_secs(30), || !mark.exists())
}

fn reload_under_load(reloads: u64, fail_points: &str, after_each: impl Fn(&Mount)) {
    if !can_hand_over() {
        return;
    }
    let mut m = Builder::new().size("100M").longer_by(Duration::from_secs(4 * reloads)).prepare();
    m.set_env("FAILPOINTS", fail_points);
    m.mount();
    m.shell("mkdir -p $R/team/d $W/volume; echo old > $R/team/old; mount --bind $R/team $W/volume").ok();
    let (mut engine, mut reader) = (m.peer(), m.peer());
    // The bind mount goes with the engine's directory, also if the test fails.
    engine.run("os.chdir(W + '/volume/d')");
    unmount(m.scratch.join("volume"), UnmountFlags::DETACH).unwrap();
    reader.run("path = os.open(R + '/team/old', os.O_PATH); os.unlink(R + '/team/old')");
    engine.begin(
        "n = 0
while n < 50 or not os.path.exists(W + '/enough'):
    n += 1; key, value = f'{n % 50}', b'%d' % n * 999
    write(key + '.tmp', value); os.rename(key + '.tmp', key)
    assert read(key) == value
    if os.path.exists(W + '/round'): os.unlink(W + '/round')
    time.sleep(0.01)",
    );
    for n in 1..=reloads {
        reload(&m, &[crate::shipped::PRESET, &format!("--size={}M", 100 + n)]).ok();
        // No later file may be taken for the deleted one.
        assert_eq!(reader.error("read(f'/proc/self/fd/{path}')"), "ESTALE", "after {n} reloads");
        after_each(&m);
    }
    fs::write(m.scratch.join("enough"), "").unwrap();
    let answer = engine.finish();
    assert!(answer.get("ok").is_some(), "{answer}");
    kill(&m);
    engine.run("assert read(key) == value and len(os.listdir('.')) == 50");
    assert_eq!(m.status_number("quota_bytes"), (100 + reloads) << 20);
}

#[test]
fn a_reload_seals_the_mountpoint() {
    if !can_hand_over() {
        return;
    }
    let mut m = Builder::new().arg("--no-seal-mountpoint").mount();
    if !m.shell("mkdir $W/probe; chattr +i $W/probe; chattr -i $W/probe").status.success() {
        return eprintln!("skipped: no immutable directories here");
    }
    reload(&m, &["--seal-mountpoint"]).ok();
    m.umount();
    let made = fs::create_dir(m.mnt.join("default"));
    m.shell("chattr -i $R").ok();
    assert_eq!(made.unwrap_err().raw_os_error(), Some(libc::EPERM));
}

#[test]
fn nothing_is_made_without_the_drive() {
    if !can_mount() {
        return;
    }
    let top = tempfile::tempdir().unwrap();
    let [drive, mnt] = ["drive", "mnt"].map(|name| top.path().join(name));
    let start = |store: &str| {
        let mut command = Command::new(BINARY);
        command.args(["mount", "--make-mountpoint", "--require-drive"]).arg(&drive);
        run(command.args([&top.path().join(store), &mnt])).failed().1
    };
    assert!(start("drive/store").contains("no drive is mounted"));
    fs::create_dir(&drive).unwrap();
    assert!(start("drive/store").contains("no drive is mounted"));
    mount("none", &drive, "tmpfs", MountFlags::empty(), None).unwrap();
    let beside = start("drive  # first");
    unmount(&drive, UnmountFlags::empty()).unwrap();
    assert!(beside.contains("not on the drive"), "{beside}");
    assert_eq!([top.path(), &drive].map(|dir| fs::read_dir(dir).unwrap().count()), [1, 0]);
    for drive in ["", "/"] {
        Builder::new().arg(format!("--require-drive={drive}")).mount().status();
    }
}

#[test]
#[cfg(feature = "failpoints")]
fn a_reload_that_fails_late_keeps_the_quota_and_seals_nothing() {
    if !crate::machine::can_hand_over() {
        return;
    }
    let mut m = Builder::new()
        .size("40M")
        .arg("--no-seal-mountpoint")
        .env("FAILPOINTS", "kernel.passthrough=return")
        .mount();
    m.control("quota bytes=200M").0.unwrap();
    let (_, said) = reload(&m, &[crate::shipped::PRESET, "--size=1M", "--passthrough=on"]).failed();
    assert!(said.contains("passthrough cannot work"), "{said}");
    assert_eq!(m.status_number("quota_bytes"), 200 << 20);
    m.umount();
    fs::create_dir(m.mnt.join("unsealed")).unwrap();
}

#[test]
fn a_reload_warns_of_a_size_that_evicts_most_values() {
    if !can_hand_over() {
        return;
    }
    let m = Builder::new().size("2M").arg("--supervise").mount();
    m.shell(&format!("{BINARY} quota $R 100M; for i in 1 2 3; do head -c 2M /dev/zero > $M/$i; done")).ok();
    let warns = |size| reload(&m, &[size]).stderr.contains(" evicts ");
    assert_eq!([warns("--size=2M"), warns("--size=50M"), warns("--size=1M")], [false, false, true]);
}
