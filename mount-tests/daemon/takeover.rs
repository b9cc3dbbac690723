//! What a daemon finds that takes a mount over, and what the programs have that worked there.

use std::fs;
use std::os::unix::fs::MetadataExt;

use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
#[cfg(feature = "failpoints")]
use rustix::process::Pid;
use rustix::process::{Signal, kill_process};

#[cfg(feature = "failpoints")]
use crate::barrier::Barrier;
use crate::daemon::supervise::{PATIENCE, hand_on, kill, supervised};
use crate::harness::{Builder, can_mount, each_with, fencefs, is_alive, wait_until};
#[cfg(feature = "failpoints")]
use crate::harness::{Mount, in_turn, is_held_in_the_kernel, processes_of};
use crate::machine::can_hand_over;
#[cfg(feature = "failpoints")]
use crate::peer::Peer;

/// Whoever has a directory has it after a crash as well: that one, wherever it stands, and no other that got its name.
#[test]
fn who_works_in_a_directory_goes_on() {
    supervised(|m| {
        m.shell("mkdir -p $M/a/b/c $M/old $M/gone").ok();
        let [mut a, mut moved, mut gone] = [m.peer(), m.peer(), m.peer()];
        a.run("os.chdir(M + '/a/b/c'); l = os.open('.', os.O_RDONLY); write('0', b'0'); os.listdir(l)");
        moved.run("os.chdir(M + '/old'); os.rename(M + '/old', M + '/new'); os.mkdir(M + '/old')");
        gone.run("os.chdir(M + '/gone'); os.rmdir(M + '/gone'); os.mkdir(M + '/gone')");
        for n in ["1", "2"] {
            kill(m);
            for peer in [&mut a, &mut moved] {
                peer.run(&format!("write('{n}', b'x'); os.mkdir('d{n}'); assert '{n}' in os.listdir('.')"));
            }
            assert!(["ESTALE", "ENOENT"].contains(&gone.error(&format!("write('{n}', b'x')")).as_str()));
            assert_eq!(a.run("len(os.listdir(l))"), 1 + 2 * n.parse::<u64>().unwrap());
        }
        assert_eq!(a.run("os.getcwd() == M + '/a/b/c'"), true);
        m.shell("cd $M && [ $(ls new | wc -l) = 4 ] && [ -z \"$(ls old)$(ls gone)\" ]").ok();
    });
}

/// The same where the daemon dies between a change and its note.
#[test]
#[cfg(feature = "failpoints")]
fn a_directory_is_never_taken_for_its_successor() {
    let cases = [
        ("rename.unnoted=return(kill)", "os.rename(M + '/b', M + '/a')", "a"),
        ("mkdir.unnoted=2*off->return(kill)", "os.rmdir(M + '/a'); os.mkdir(M + '/a')", "b"),
    ];
    for (steps, change, b_is_now) in cases {
        each_with(
            |b: Builder| b.env("FAILPOINTS", steps).arg("--supervise"),
            |m| {
                let [mut a, mut b, mut c] = [m.peer(), m.peer(), m.peer()];
                a.run("os.mkdir(M + '/a'); os.chdir(M + '/a')");
                b.run("os.mkdir(M + '/b'); os.chdir(M + '/b')");
                assert_eq!(c.error(change), "ECONNABORTED");
                let lost = a.error("write('lost', b'x')");
                assert!(["ESTALE", "ENOENT"].contains(&lost.as_str()), "{steps}: {lost}");
                b.run("write('k', b'x')");
                m.shell(&format!("[ $(cat $M/{b_is_now}/k) = x ] && [ -d $M/a ] && [ ! -e $M/a/lost ]")).ok();
            },
        );
    }
}

/// A listing is whole, has each name once, and is of now.
#[test]
fn listings_are_right_whoever_answers() {
    if !can_hand_over() {
        return;
    }
    supervised(|m| {
        m.shell("mkdir $M/d; cd $M/d; for i in $(seq 2000); do echo > $i; done; cat *00 > /dev/null").ok();
        let [mut lists, mut slow, mut holds] = [m.peer(), m.peer(), m.peer()];
        holds.run("d = os.open(M + '/d', os.O_RDONLY)");
        lists.begin(
            "n = 0\nwhile not os.path.exists(W + '/enough') or n < 20:\n names = os.listdir(M + '/d'); n += 1\n \
             assert len(names) == len(set(names)) == 2000, (n, len(names), len(set(names)))",
        );
        for _ in 0..3 {
            slow.run("entries = os.scandir(M + '/d'); first = next(entries).name");
            m.shell("echo > $M/d/2000").ok();
            hand_on(m);
            slow.run("names = [first] + [e.name for e in entries]");
            assert_eq!(slow.run("(len(names), len(set(names)))"), serde_json::json!([2000, 2000]));
        }
        fs::write(m.scratch.join("enough"), "").unwrap();
        let answer = lists.finish();
        assert!(answer.get("ok").is_some(), "{answer}");
        // One that a daemon has begun no other can go on with after a crash.
        m.shell("echo > $M/d/more").ok();
        slow.run("entries = os.scandir(M + '/d'); first = next(entries).name");
        kill(m);
        assert_eq!(slow.error("[e.name for e in entries]"), "ESTALE");
        holds.run("names = os.listdir(d)");
        assert_eq!(holds.run("(len(names), len(set(names)))"), serde_json::json!([2001, 2001]));
    });
}

/// What was evicted just before a crash is not listed after it, though the kernel has the listing and the time of the directory.
#[test]
#[cfg(feature = "failpoints")]
fn a_listing_of_before_a_crash_is_not_believed() {
    if !crate::machine::can_hand_over() {
        return;
    }
    if !crate::machine::can_drop_caches() {
        return;
    }
    let tells_late = |b: Builder| b.barriers().arg("--supervise");
    each_with(tells_late, |m| {
        m.shell("mkdir $M/d; for i in 1 2 3; do echo $i > $M/d/$i; done").ok();
        m.remount();
        let mut a = m.peer();
        a.run("os.chdir(M + '/d'); os.listdir('.'); os.listdir('.')");
        // Names of which the kernel has no entry are not taken back one by one.
        fs::write("/proc/sys/vm/drop_caches", "2").unwrap();
        let telling = Barrier::at(m, "events.gone");
        m.control("evict to=0").0.unwrap();
        kill(m);
        drop(telling);
        // Until the next daemon answers, the kernel lists from its cache.
        assert_eq!(m.status_number("keys"), 0);
        assert_eq!(a.run("os.listdir('.')"), serde_json::json!([]));
        // Nor is one that changes with no program's doing, whoever has answered it.
        a.run("write('k', b'x'); os.listdir('.')");
        hand_on(m);
        assert_eq!(a.run("os.listdir('.')"), serde_json::json!(["k"]));
        m.control("evict to=0").0.unwrap();
        m.wait_for_rest();
        assert_eq!(a.run("os.listdir('.')"), serde_json::json!([]));
    });
}

/// Nor is that of a directory which a removal took while no daemon was there to tell.
#[test]
fn a_removed_directory_is_not_listed_after_a_crash() {
    supervised(|m| {
        m.shell("mkdir -p $R/ten/d; for i in 1 2 3; do echo $i > $R/ten/d/$i; done").ok();
        let mut a = m.peer();
        a.run("os.chdir(R + '/ten/d'); os.listdir('.'); os.listdir('.')");
        m.control("remove-all tenant=ten").0.unwrap();
        kill(m);
        fencefs(["remove-all", "--tenant", "ten", m.mnt.to_str().unwrap()]).ok();
        let answer = a.error("os.listdir('.')");
        assert!(["ESTALE", "ENOENT"].contains(&answer.as_str()), "{answer}");
        a.run("os.makedirs(R + '/ten/d'); assert os.listdir(R + '/ten/d') == []");
    });
}

/// The next daemon may die as well, before it serves anybody.
#[test]
#[cfg(feature = "failpoints")]
fn a_second_death_is_followed_too() {
    each_with(
        |b: Builder| b.barriers().arg("--supervise"),
        |m| {
            let (mut a, device) = (m.peer(), fs::metadata(&m.mnt).unwrap().dev());
            a.run("os.mkdir(M + '/d'); os.chdir(M + '/d')");
            let recovering = Barrier::at(m, "recover.commit");
            kill(m);
            let _second = recovering.hold_first();
            kill(m);
            a.run("write('k', b'x')");
            m.shell("[ $(cat $M/d/k) = x ]").ok();
            assert_eq!(fs::metadata(&m.mnt).unwrap().dev(), device, "the same mount");
        },
    );
}

/// Has a thread of the daemon wait in the kernel: to have an entry forgotten in a directory that one program has, whose request the
/// daemon has, and for which another one waits. These are a writer, a mover and a maker.
#[cfg(feature = "failpoints")]
fn hold_a_thread(m: &Mount, daemon: Pid) -> [Peer; 3] {
    let [mut writer, mut mover, mut maker] = [m.peer(), m.peer(), m.peer()];
    m.shell("mkdir $M/d; echo old > $M/d/k; echo x > $M/d/a").ok();
    let renames = || {
        let metrics = fs::read_to_string(m.mnt.join(".fencefs/metrics")).unwrap();
        metrics.lines().find(|line| line.starts_with("fencefs_renames_total")).unwrap().to_owned()
    };
    let before = renames();
    writer.run("w = os.open(M + '/d/k', os.O_WRONLY | os.O_TRUNC); os.write(w, b'new')");
    mover.begin("os.rename(M + '/d/a', M + '/d/b')");
    // From here to its answer it has the directory.
    assert!(wait_until(PATIENCE, || renames() != before));
    maker.begin("write(M + '/d/made', b'x')");
    writer.begin("os.close(w)");
    assert!(wait_until(PATIENCE, || is_held_in_the_kernel(daemon)), "nothing waits in the kernel");
    [writer, mover, maker]
}

/// The first move is answered after the daemon's death.
#[cfg(feature = "failpoints")]
const HOLDING: &str = "rename.answer=1*pause->off";

/// The program that holds the dead daemon's thread waits for the next daemon, which answers it.
#[test]
#[cfg(feature = "failpoints")]
fn a_thread_in_the_kernel_does_not_keep_the_next_daemon() {
    if !crate::machine::can_inspect_daemons() {
        return;
    }
    each_with(
        |b: Builder| b.env("FAILPOINTS", HOLDING).arg("--supervise"),
        |m| {
            let (device, daemon) = (fs::metadata(&m.mnt).unwrap().dev(), m.pid());
            let mut peers = hold_a_thread(m, daemon);
            kill_process(daemon, Signal::KILL).unwrap();
            let answers = peers.each_mut().map(Peer::finish);
            assert_eq!(answers[1]["errno"], "ECONNABORTED", "the dead daemon had its request: {answers:?}");
            assert!(answers[2].get("ok").is_some(), "it had not had this one: {answers:?}");
            m.shell("[ $(cat $M/d/k) = new ] && [ $(cat $M/d/made) = x ] && [ -e $M/d/b ]").ok();
            assert_eq!(fs::metadata(&m.mnt).unwrap().dev(), device, "the same mount");
        },
    );
}

/// Somebody ends every process of the mount while the kernel holds a thread of it: the next command clears that away.
#[test]
#[cfg(feature = "failpoints")]
fn a_mount_that_lost_every_process_is_cleared_away() {
    if !crate::machine::can_inspect_daemons() {
        return;
    }
    for (turn, supervise) in [&["--supervise"][..], &[]].into_iter().enumerate() {
        let settings =
            |b: Builder| supervise.iter().fold(b.unsupervised().env("FAILPOINTS", HOLDING), Builder::arg);
        in_turn(turn, settings, |m| {
            let daemon = m.pid();
            let mut peers = hold_a_thread(m, daemon);
            let all = processes_of(&m.mnt);
            assert_eq!(all.len(), 2 + supervise.len(), "with the guard");
            // None of them gets to do anything about the others.
            for signal in [Signal::STOP, Signal::KILL] {
                all.iter().for_each(|pid| kill_process(*pid, signal).unwrap());
            }
            m.unset_env("FAILPOINTS");
            m.mount();
            for peer in &mut peers {
                peer.finish();
            }
            m.shell("[ $(cat $M/d/k) = new ]").ok();
        });
    }
}

/// A child does not finish the value of a parent that was killed, also while the daemon is about to hand the mount on.
#[test]
fn a_child_does_not_finish_the_value_of_its_killed_parent() {
    if !can_hand_over() || !crate::machine::can_see_kills() {
        return;
    }
    supervised(|m| {
        for (round, is_handed_on) in [false, true].into_iter().enumerate() {
            let mut a = m.peer();
            a.run("fd = os.open(M + '/k', os.O_CREAT | os.O_WRONLY | os.O_TRUNC); os.write(fd, b'parent')");
            a.run(&format!(
                "go, wrote, done = [W + '/' + name + '{round}' for name in ('go', 'wrote', 'done')]"
            ));
            a.run("[os.mkfifo(p) for p in (go, wrote, done)]");
            a.run(
                "if os.fork() == 0:
    os.setsid(); os.write(fd, b' child'); write(wrote, b'x'); read(go)
    os.close(fd); write(done, b'x'); os._exit(0)
read(wrote)",
            );
            let daemon = m.pid();
            if is_handed_on {
                kill_process(m.main_pid(), Signal::USR1).unwrap();
            }
            a.kill();
            let mut b = m.peer();
            b.run(&format!("write(W + '/go{round}', b'x'); read(W + '/done{round}')"));
            assert_eq!(b.error("read(M + '/k')"), "ENOENT", "handed on: {is_handed_on}");
            assert!(!is_handed_on || wait_until(PATIENCE, || !is_alive(daemon)));
        }
    });
}

/// Who supervises replaces its own mount only, and none that was unmounted.
#[test]
fn other_mounts_are_left_alone() {
    if !can_hand_over() {
        return;
    }
    let tmpfs = |at: &std::path::Path| mount("none", at, "tmpfs", MountFlags::empty(), None).unwrap();
    let log = tempfile::NamedTempFile::new().unwrap();
    let settings = |b: Builder| b.arg("--supervise").arg("--log-file").arg(log.path());
    each_with(settings, |m| {
        // Inside: the kernel would detach it with the entry below it.
        log.as_file().set_len(0).unwrap();
        m.shell("mkdir $M/inside").ok();
        let (inside, daemon) = (m.key("inside"), m.pid());
        tmpfs(&inside);
        kill_process(m.main_pid(), Signal::USR1).unwrap();
        let is_refused = || fs::read_to_string(log.path()).unwrap().contains("the mount is not handed on");
        assert!(wait_until(PATIENCE, is_refused));
        let is_kept = fs::metadata(&inside).unwrap().dev() != fs::metadata(&m.mnt).unwrap().dev();
        assert!(is_kept && is_alive(daemon));
        unmount(&inside, UnmountFlags::empty()).unwrap();
        hand_on(m);
        // Over it, when it has to be made anew.
        let connection = rustix::fs::minor(fs::metadata(&m.mnt).unwrap().dev());
        let abort = format!("/sys/fs/fuse/connections/{connection}/abort");
        if !fs::exists(&abort).unwrap() {
            eprintln!("skipped: the kernel's list of connections is not mounted");
            return;
        }
        tmpfs(&m.mnt);
        fs::write(m.mnt.join("theirs"), "x").unwrap();
        let supervisor = m.main_pid();
        fs::write(&abort, "1").unwrap();
        assert!(wait_until(PATIENCE, || !is_alive(supervisor)), "it cannot make its mount anew");
        assert_eq!(fs::read(m.mnt.join("theirs")).unwrap(), b"x");
        unmount(&m.mnt, UnmountFlags::empty()).unwrap();
        m.mount();
    });
}

/// Whoever is told to end takes away its own mount, and not what covers it.
#[test]
fn a_mount_that_covers_another_stays_when_that_ends() {
    if !can_mount() {
        return;
    }
    for supervise in [true, false] {
        let builder = if supervise { Builder::new() } else { Builder::new().unsupervised() };
        let mut m = builder.mount();
        let pid = m.main_pid();
        mount("none", &m.mnt, "tmpfs", MountFlags::empty(), None).unwrap();
        fs::write(m.mnt.join("theirs"), "x").unwrap();
        kill_process(pid, Signal::TERM).unwrap();
        assert!(wait_until(PATIENCE, || !is_alive(pid)));
        assert_eq!(fs::read(m.mnt.join("theirs")).unwrap(), b"x");
        unmount(&m.mnt, UnmountFlags::empty()).unwrap();
        m.mount();
    }
}

/// What is below the mount is there again when that ends, and what comes next to its place stays.
#[test]
fn one_unmount_ends_one_mount() {
    let tmpfs = |at: &std::path::Path, name: &str| {
        mount("none", at, "tmpfs", MountFlags::empty(), None).unwrap();
        fs::write(at.join(name), "theirs").unwrap();
    };
    let take_away = |at: &std::path::Path| unmount(at, UnmountFlags::empty()).unwrap();
    if !can_mount() {
        return;
    }
    for supervise in [false, true] {
        let builder = if supervise { Builder::new() } else { Builder::new().unsupervised() };
        let mut m = builder.prepare();
        tmpfs(&m.mnt, "below");
        for end in ["umount", "fencefs umount", "signal", "umount and mount"] {
            m.mount();
            assert!(!m.mnt.join("below").exists());
            match end {
                "fencefs umount" => drop(fencefs(["umount".as_ref(), m.mnt.as_os_str()]).ok()),
                "signal" => kill_process(m.main_pid(), Signal::TERM).unwrap(),
                _ => take_away(&m.mnt),
            }
            if end == "umount and mount" {
                tmpfs(&m.mnt, "next");
            }
            m.wait_for_exit();
            if end == "umount and mount" {
                assert!(m.mnt.join("next").exists(), "{end}, supervised: {supervise}");
                take_away(&m.mnt);
            }
            assert!(m.mnt.join("below").exists(), "{end}, supervised: {supervise}");
        }
        take_away(&m.mnt);
        assert!(!m.is_mounted(), "one tmpfs, one unmount");
    }
}

/// As long as a mount namespace has the mount, a daemon that dies is followed.
#[test]
fn another_namespace_keeps_the_mount() {
    supervised(|m| {
        m.shell("echo x > $M/k").ok();
        let script = "touch $W/there; until [ -e $W/go ]; do read -t 0.05 < <(:) || sleep 0.05; done; cat $M/k > $W/seen";
        let mut keeps = std::process::Command::new("unshare");
        keeps.args(["-m", "bash", "-c", script]).env("M", m.keys()).env("W", &m.scratch);
        let mut keeps = keeps.spawn().unwrap();
        assert!(wait_until(PATIENCE, || m.scratch.join("there").exists()));
        let supervisor = m.main_pid();
        unmount(&m.mnt, UnmountFlags::empty()).unwrap();
        kill(m);
        fs::write(m.scratch.join("go"), "").unwrap();
        assert!(keeps.wait().unwrap().success());
        assert_eq!(fs::read(m.scratch.join("seen")).unwrap(), b"x\n");
        assert!(wait_until(PATIENCE, || !is_alive(supervisor)), "nobody has the mount any more");
        assert!(!m.is_mounted());
        m.mount();
    });
}

/// A daemon that dies while it closes its store has no mount to be followed in.
#[test]
#[cfg(feature = "failpoints")]
fn what_was_unmounted_stays_so() {
    each_with(
        |b: Builder| b.barriers().arg("--supervise"),
        |m| {
            m.shell("echo x > $M/k").ok();
            let (supervisor, daemon) = (m.main_pid(), m.pid());
            let closing = Barrier::at(m, "checkpoint.begin");
            unmount(&m.mnt, UnmountFlags::empty()).unwrap();
            let _held = closing.hold_first();
            kill_process(daemon, Signal::KILL).unwrap();
            assert!(wait_until(PATIENCE, || !is_alive(supervisor)));
            assert!(!m.is_mounted(), "it was unmounted");
            m.mount();
            m.shell("[ $(cat $M/k) = x ]").ok();
        },
    );
}

/// An edit that outlived its daemon and ended before the mount did leaves nothing to be repaired.
#[test]
fn a_stop_settles_what_was_edited_through_a_crash() {
    supervised(|m| {
        m.shell("echo one > $M/k").ok();
        let mut a = m.peer();
        a.run("f = os.open(M + '/k', os.O_WRONLY | os.O_APPEND); os.write(f, b'two')");
        kill(m);
        m.status();
        // With passthrough it can be written on.
        a.run("try: os.close(f)\nexcept OSError: pass");
        m.umount();
        fencefs(["fsck".as_ref(), m.store.as_os_str()]).ok();
        m.mount();
    });
}

/// The next daemon does not know how many references the kernel has to a directory.
#[test]
fn of_inherited_empty_directories_only_the_unused_are_reclaimed() {
    if !can_hand_over() {
        return;
    }
    let m = Builder::new().size("1M").arg("--supervise").mount();
    let [mut worker, mut writer] = [m.peer(), m.peer()];
    // A long name makes the record take a block, of which this quota allows 64. A directory that never had an entry is kept longer.
    worker.run("for n in range(70): d = M + '/%0999d' % n; os.makedirs(d + '/e'); os.rmdir(d + '/e')");
    if m.status_number("directory_bytes") < 70 * 4096 {
        return eprintln!("skipped: directories take no blocks on this filesystem");
    }
    worker.run("os.chdir(M + '/%0999d' % 0)");
    hand_on(&m);
    writer.run("f = os.open(M + '/%0999d/k' % 1, os.O_CREAT | os.O_WRONLY); os.write(f, b'x')");
    writer.run("for n in range(16): write(M + '/v%d' % n, bytes(1 << 16))");
    writer.run("for n in range(8): write(M + '/w%d' % n, bytes(1 << 13))");
    assert!(wait_until(PATIENCE, || m.status_number("directories") <= 64), "{}", m.status());
    writer.run("os.close(f)");
    worker.run("write('k', b'x'); os.chdir('/')");
}
