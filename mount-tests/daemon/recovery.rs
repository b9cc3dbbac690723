//! What a restart finds: everything published, nothing half-written, the same counts.

use std::fs::{self, File};
use std::path::Path;
use std::time::Duration;

use rustix::process::{Signal, kill_process};

#[cfg(feature = "failpoints")]
use crate::harness::is_held_in_the_kernel;
use crate::harness::{Builder, Mount, can_mount, each, each_with, is_alive, wait_until};
use crate::peer::python3;

/// After recovery staging is empty and the count of use is the sum of the records' blocks.
#[track_caller]
fn assert_recovered(m: &Mount) {
    let status = m.status();
    assert_eq!(status["state"], "ready", "{status}");
    let staging = m.store.join("data/.staging");
    let left: Vec<_> = fs::read_dir(&staging).unwrap().map(|e| e.unwrap().file_name()).collect();
    assert!(left.is_empty(), "{left:?}");
    let records: u64 = m.records().iter().map(|(_, bytes)| bytes).sum();
    assert_eq!(status["used_bytes"], records, "{status}");
}

#[test]
fn a_clean_restart_keeps_everything() {
    each(|m| {
        m.shell(
            "mkdir -p $M/d $R/other; for i in $(seq 50); do head -c $((i * 1000)) /dev/urandom > $M/d/k$i; done
             cp $M/d/k7 $R/other/k; ln -s d/k1 $M/l; : > $M/empty; cp -a $M $W/copy",
        )
        .ok();
        m.settle_blocks();
        let before = m.holdings();
        m.remount();
        assert_recovered(m);
        let after = m.holdings();
        for same in ["storage_id", "used_bytes", "keys", "quota_bytes", "tenants"] {
            assert_eq!(before[same], after[same], "{same}");
        }
        m.shell("diff -r --no-dereference $W/copy $M; cmp $M/d/k7 $R/other/k").ok();
    });
}

#[test]
fn an_unclean_stop_loses_nothing_published() {
    each(|m| {
        m.shell("mkdir $M/d; for i in $(seq 50); do head -c $((i * 1000)) /dev/urandom > $M/d/k$i; done; cp -a $M $W/copy").ok();
        let mut a = m.peer();
        a.run("fd = os.open(M + '/half', os.O_CREAT | os.O_WRONLY); os.write(fd, b'h' * 1000000)");
        a.run("g = os.open(M + '/d/k1', os.O_WRONLY | os.O_TRUNC); os.write(g, b'h' * 1000000)");
        let before = m.status_number("keys");
        m.crash();
        assert_recovered(m);
        assert_eq!(m.status_number("keys"), before);
        m.shell("diff -r $W/copy $M").ok();
    });
}

#[test]
fn a_dead_mount_is_cleared_by_umount_too() {
    each(|m| {
        m.shell("echo x > $M/k").ok();
        m.kill();
        let errno = fs::read(m.key("k")).unwrap_err().raw_os_error();
        assert!(matches!(errno, Some(libc::ENOTCONN | libc::ECONNABORTED)), "{errno:?}");
        crate::harness::fencefs(["umount".as_ref(), m.mnt.as_os_str()]).ok();
        assert!(!m.is_mounted());
        m.mount();
        m.shell("[ $(cat $M/k) = x ]").ok();
    });
}

#[test]
fn signals_unmount_cleanly_with_files_open() {
    each(|m| {
        for (round, signal) in [Signal::TERM, Signal::INT].into_iter().enumerate() {
            let mut a = m.peer();
            a.run(&format!("write(M + '/k{round}', b'x'); r = open(M + '/k{round}', 'rb')"));
            a.run(
                "w = os.open(M + '/half', os.O_CREAT | os.O_WRONLY); os.write(w, b'h' * 100000); os.chdir(M)",
            );
            kill_process(m.main_pid(), signal).unwrap();
            m.wait_for_exit();
            assert!(!m.is_mounted(), "{signal:?}");
            drop(a);
            m.mount();
            assert_recovered(m);
            m.shell(&format!("[ $(cat $M/k{round}) = x ]; [ ! -e $M/half ]")).ok();
        }
    });
}

/// A writer that keeps whole values of known keys, and writes down each before it is tried.
const LOAD: &str = "
import hashlib, os, random, sys
m, log, seed = os.environ['M'], open(os.environ['W'] + '/log', 'a'), int(sys.argv[1])
rng = random.Random(seed)
def note(*words): log.write(' '.join(words) + '\\n'); log.flush()
n = 0
try:
    while True:
        n += 1
        key = 'key-%02d' % rng.randrange(24)
        body = b'%d-%d.' % (seed, n) * rng.randrange(1, 20000)
        kind = rng.randrange(4)
        if kind == 0:
            other = 'key-%02d' % rng.randrange(24)
            note('move', key, other)
            try: os.rename(m + '/' + key, m + '/' + other)
            except FileNotFoundError: pass
        elif kind == 1:
            try: os.unlink(m + '/' + key)
            except FileNotFoundError: pass
        else:
            note('put', key, hashlib.sha256(body).hexdigest())
            name = m + '/' + (key if kind == 2 else '.tmp-%d' % n)
            fd = os.open(name, os.O_CREAT | os.O_TRUNC | os.O_WRONLY, 0o644)
            view = memoryview(body)
            while view: view = view[os.write(fd, view[:65536]):]
            os.close(fd)
            if kind == 3: os.rename(name, m + '/' + key)
        if n == 5: open(os.environ['W'] + '/started', 'w').close()
except OSError as e:
    print(n, e)
";

/// Every key holds a value that was really written for it, or for a key that was renamed to it.
const CHECK: &str = "
import hashlib, os
m, w = os.environ['M'], os.environ['W']
values, every = {}, set()
for line in open(w + '/log'):
    kind, key, other = line.split()
    if kind == 'put': values.setdefault(key, set()).add(other); every.add(other)
    else: values.setdefault(other, set()).update(values.get(key, ()))
found = 0
for name in os.listdir(m):
    digest = hashlib.sha256(open(m + '/' + name, 'rb').read()).hexdigest()
    known = every if name.startswith('.tmp-') else values.get(name, ())
    assert digest in known, (name, os.stat(m + '/' + name))
    found += 1
print(found)
";

#[test]
fn killed_at_random_moments_under_load() {
    let rounds: u32 =
        std::env::var("FENCEFS_TEST_ROUNDS").map_or(8, |n| n.parse().expect("FENCEFS_TEST_ROUNDS"));
    each(|m| {
        for round in 0..rounds {
            let started = m.scratch.join("started");
            let mut load = std::process::Command::new(python3())
                .args(["-c", LOAD, &round.to_string()])
                .env("M", m.keys())
                .env("W", &m.scratch)
                .stdout(std::process::Stdio::null())
                .spawn()
                .unwrap();
            assert!(wait_until(Duration::from_secs(30), || started.exists()), "round {round}");
            // The moment is random by intent: it differs by round and by what the machine is doing.
            let moment = Duration::from_millis(u64::from(round) * 37 % 400);
            wait_until(moment, || false);
            m.kill();
            let ended = wait_until(Duration::from_secs(30), || load.try_wait().unwrap().is_some());
            if !ended {
                load.kill().unwrap();
                load.wait().unwrap();
            }
            assert!(ended, "round {round}: the writer hangs on a dead mount");
            fs::remove_file(started).unwrap();
            m.mount();
            assert_recovered(m);
            m.python(CHECK).ok();
            m.shell("rm -f $M/.tmp-*").ok();
        }
    });
}

#[test]
fn usage_and_order_after_a_crash() {
    each_with(
        |b| b.size("32MiB").evict("fifo"),
        |m| {
            m.shell("for i in $(seq -w 20); do head -c 1M /dev/zero > $M/k$i; done").ok();
            m.crash();
            assert_recovered(m);
            m.shell("for i in $(seq -w 21 40); do head -c 1M /dev/zero > $M/k$i; done").ok();
            m.shell("[ ! -e $M/k01 ]; [ ! -e $M/k02 ]; [ -e $M/k40 ]; [ -e $M/k20 ]").ok();
        },
    );
}

#[test]
#[cfg(feature = "failpoints")]
fn killed_at_every_step_of_a_stop_and_of_a_start() {
    each(|m| {
        m.shell("mkdir -p $M/d; for i in $(seq 20); do echo $i > $M/d/k$i; done; cp -a $M $W/copy").ok();
        for step in ["checkpoint.begin", "checkpoint.write", "checkpoint.mark", "checkpoint.marked"] {
            m.umount();
            m.set_env("FAILPOINTS", &format!("{step}=return(kill)"));
            m.mount();
            assert!(!m.store.join("checkpoint").exists(), "believed once");
            m.shell(&format!("echo {step} | tee $M/last > $W/copy/last; rm -f $M/d/k1 $W/copy/d/k1")).ok();
            // The daemon dies in there, and whoever unmounts is told.
            let (code, why) = crate::harness::fencefs(["umount".as_ref(), m.mnt.as_os_str()]).failed();
            assert!(code == 1 && why.contains("could not close"), "{step}: {why}");
            m.wait_for_exit();
            m.unset_env("FAILPOINTS");
            m.mount();
            assert_recovered(m);
            m.shell("diff -r $W/copy $M").ok();
        }
        for step in ["checkpoint.unmark", "checkpoint.unmarked"] {
            m.umount();
            m.set_env("FAILPOINTS", &format!("{step}=return(kill)"));
            m.try_mount().failed_with("signal 9");
            m.unset_env("FAILPOINTS");
            m.mount();
            assert_recovered(m);
            m.shell("diff -r $W/copy $M").ok();
        }
    });
}

/// The second dead mount lies beneath the first one, although the kernel lists it later.
#[test]
#[cfg(feature = "failpoints")]
fn killed_while_it_replaces_a_dead_mount() {
    each_with(Builder::unsupervised, |m| {
        m.shell("echo x > $M/k").ok();
        m.kill();
        m.set_env("FAILPOINTS", "mount.beneath=return(kill)");
        for _ in 0..2 {
            let (_, why) = m.try_mount().failed();
            assert!(!why.contains("dead mount"), "{why}");
        }
        m.unset_env("FAILPOINTS");
        m.mount();
        m.shell("[ $(cat $M/k) = x ]").ok();
        m.umount();
        assert!(!m.is_mounted(), "nothing is left below");
    });
}

#[test]
fn a_second_mount_names_the_holder() {
    if !can_mount() {
        return;
    }
    let m = Builder::new().mount();
    let second = m.scratch.join("second");
    fs::create_dir(&second).unwrap();
    let args = ["mount".as_ref(), m.store.as_os_str(), second.as_os_str()];
    let result = crate::harness::fencefs(args);
    let wrongly = mounted_at(&second);
    if wrongly {
        rustix::mount::unmount(&second, rustix::mount::UnmountFlags::DETACH).unwrap();
    }
    let (code, text) = result.failed();
    assert_eq!((code, wrongly), (1, false));
    assert!(text.contains(&m.pid().as_raw_nonzero().to_string()), "{text}");
    assert!(is_alive(m.pid()));
    m.shell("echo x > $M/k; [ $(cat $M/k) = x ]").ok();
}

fn mounted_at(path: &Path) -> bool {
    let table = fs::read_to_string("/proc/self/mountinfo").unwrap();
    table.lines().any(|line| line.split(' ').nth(4) == path.to_str())
}

#[test]
fn settings_may_change_between_mounts() {
    each_with(
        |b| b.size("32MiB").evict("fifo"),
        |m| {
            m.shell("for i in $(seq -w 25); do head -c 1M /dev/zero > $M/k$i; done").ok();
            m.umount();
            m.set_arg("--size", "16MiB");
            m.set_arg("--evict", "lru");
            m.set_arg("--durability", "fsync");
            m.mount();
            assert_eq!(
                (m.status_number("quota_bytes"), m.status()["evict"].as_str()),
                (16 << 20, Some("lru"))
            );
            m.wait_for_rest();
            assert!(m.status_number("used_bytes") <= 16 << 20);
            m.shell("[ -e $M/k25 ]; echo x > $M/after; [ $(cat $M/after) = x ]").ok();
            m.crash();
            assert_recovered(m);
            m.shell("[ $(cat $M/after) = x ]").ok();
        },
    );
}

/// A daemon that is killed while a thread of it waits in the kernel for a directory that a program holds, which waits
/// for the daemon: the guard ends both waits.
#[test]
#[cfg(feature = "failpoints")]
fn a_daemon_killed_in_the_kernels_arms_holds_nobody() {
    if !crate::machine::can_inspect_daemons() {
        return;
    }
    // The fence closes, and stays closed: first hiding fails, until a program waits at it, later the deletion.
    let steps = "removal.hide=7*return->off;removal.delete=return";
    each_with(
        |b: Builder| {
            b.unsupervised().env("FAILPOINTS", steps).arg("--fence-wait=10min").arg("--no-allow-other")
        },
        |m| {
            if !m.kernel_has_epochs() {
                return;
            }
            m.shell("echo value > $M/k; cat $M/k").ok();
            let mut creator = m.peer();
            // Held open, so that it is still known when the tenant's own entry has been forgotten.
            creator.run("os.chdir(M); fd = os.open('k', os.O_RDONLY)");
            // Global, because a tenant's removal has the kernel forget its entries when it is accepted.
            m.control("remove-all scope=global").0.unwrap();
            // Before that its fence may be open still, and the creation would not wait.
            assert!(wait_until(Duration::from_secs(30), || m.status()["state"] == "failed"), "hiding fails");
            // With these options a bare name waits with its directory locked, which the notice that `k` is gone then waits for.
            creator.begin("os.open('new', os.O_CREAT | os.O_WRONLY)");
            let daemon = m.pid();
            assert!(
                wait_until(Duration::from_secs(30), || is_held_in_the_kernel(daemon)),
                "nothing waits in the kernel"
            );
            kill_process(daemon, Signal::KILL).unwrap();
            let answer = creator.finish();
            assert!(["ENOTCONN", "ECONNABORTED"].contains(&answer["errno"].as_str().unwrap()), "{answer}");
            m.wait_for_exit();
            m.unset_env("FAILPOINTS");
            m.mount();
            assert!(!m.key("k").exists(), "the removal was finished at the next start");
        },
    );
}

/// Programs that write while the next daemon opens the store are refused: what they wrote below the mountpoint would be lost.
#[test]
fn a_dead_mount_stays_until_the_next_one_answers() {
    each_with(Builder::unsupervised, |m| {
        for supervise in ["supervise", "rw"] {
            m.shell("echo x > $M/k").ok();
            m.kill();
            // Some mounts have a supervisor, whose daemon is still there.
            let busy = File::open(m.store.join("lock")).unwrap();
            rustix::fs::flock(&busy, rustix::fs::FlockOperation::LockExclusive).unwrap();
            let mut a = m.peer();
            a.begin(
                "seen = set()\nwhile True:\n try:\n  if os.path.exists(R + '/default/k'): break\n  os.stat(R); seen.add(tuple(os.listdir(R)))\n \
                 except OSError as e: seen.add(errno.errorcode[e.errno])",
            );
            m.set_arg("-o", supervise);
            let said = m.scratch.join("said");
            let mut mounting = m.start_mounting(&said);
            std::thread::sleep(Duration::from_millis(300));
            assert!(mounting.try_wait().unwrap().is_none(), "{}", fs::read_to_string(&said).unwrap());
            drop(busy);
            assert!(mounting.wait().unwrap().success(), "{}", fs::read_to_string(&said).unwrap());
            m.find_again();
            assert!(a.finish().get("ok").is_some());
            let seen = a.text("repr(sorted(map(str, seen)))");
            assert!(!seen.contains("()"), "the directory below the mount was seen: {seen}");
            m.umount();
            assert!(!m.is_mounted(), "nothing is left below");
            m.set_arg("-o", "rw");
            m.mount();
        }
    });
}

#[test]
fn after_a_crash_a_directory_is_no_older_than_its_newest_entry() {
    crate::harness::once(|m| {
        m.shell("mkdir $M/value $M/directory $M/idle; touch -d '9 days ago' $M/*").ok();
        m.remount();
        m.shell("echo v > $M/value/k; mkdir $M/directory/d").ok();
        m.crash();
        assert_eq!(m.shell("cd $M; find . -mindepth 1 -type d -mtime +6").ok(), "./idle\n");
    });
}
