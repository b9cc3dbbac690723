//! `--supervise`: a daemon dies, or hands its mount on, and programs go on.

use std::fs;
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::mount::{UnmountFlags, mount_bind, unmount};
use rustix::process::{Pid, Signal, kill_process};

use crate::fleet::etcd::Cluster;
#[cfg(feature = "failpoints")]
use crate::harness::is_held_in_the_kernel;
use crate::harness::{BINARY, Builder, Mount, can_mount, each_with, fencefs, is_alive, run, wait_until};
use crate::machine::can_hand_over;

pub(crate) const PATIENCE: Duration = Duration::from_secs(30);

pub(crate) fn supervised(body: impl Fn(&mut Mount)) {
    each_with(|builder: Builder| builder.arg("--supervise"), body);
}

/// Whether a process is gone with all of its threads: until then one of them may take a request, which fails.
fn is_gone(pid: Pid) -> bool {
    let threads = fs::read_dir(format!("/proc/{}/task", pid.as_raw_nonzero()));
    !is_alive(pid) && threads.map_or(0, Iterator::count) <= 1
}

/// Kills the daemon while who supervises it is stopped, so that nobody takes over yet.
#[track_caller]
fn kill_and_hold(m: &Mount) {
    let daemon = m.pid();
    kill_process(m.main_pid(), Signal::STOP).unwrap();
    kill_process(daemon, Signal::KILL).unwrap();
    assert!(wait_until(PATIENCE, || is_gone(daemon)), "a killed daemon ends");
}

/// Lets another daemon take over.
fn go_on(m: &Mount) {
    kill_process(m.main_pid(), Signal::CONT).unwrap();
}

#[track_caller]
pub(crate) fn kill(m: &Mount) {
    let daemon = m.pid();
    kill_process(daemon, Signal::KILL).unwrap();
    // What it had taken, or takes while it dies, fails.
    assert!(wait_until(PATIENCE, || is_gone(daemon)), "a killed daemon ends");
}

/// Has the daemon hand its mount on, and waits until another one has it.
#[track_caller]
pub(crate) fn hand_on(m: &Mount) {
    let before = m.pid();
    kill_process(m.main_pid(), Signal::USR1).unwrap();
    assert!(wait_until(PATIENCE, || !is_alive(before)), "the daemon did not let go");
    assert_ne!(m.pid(), before);
}

#[test]
fn programs_wait_for_the_next_daemon_and_the_mount_stays() {
    supervised(|m| {
        m.shell("mkdir $M/d; echo one > $M/d/k; echo two > $M/l").ok();
        let device = fs::metadata(&m.mnt).unwrap().dev();
        let [mut a, mut b] = [m.peer(), m.peer()];
        kill_and_hold(m);
        a.begin("read(M + '/d/k')");
        b.begin("os.mkdir(M + '/d/e'); write(M + '/new', b'x'); read(M + '/new')");
        go_on(m);
        assert_eq!(a.finish()["ok"], "one\n");
        assert!(b.finish().get("errno").is_none());
        m.shell(
            "[ $(cat $M/new) = x ] && [ $(cat $M/l) = two ] && [ $(ls $M | wc -l) = 3 ] && [ -d $M/d/e ]",
        )
        .ok();
        assert_eq!(fs::metadata(&m.mnt).unwrap().dev(), device, "the same mount");
        assert_eq!(m.status()["state"], "ready");
        m.umount();
        m.mount();
        m.shell("[ $(cat $M/d/k) = one ]").ok();
    });
}

#[test]
fn what_the_kernel_reads_by_itself_is_read_on() {
    supervised(|m| {
        m.shell("head -c 300000 /dev/urandom > $W/v; cp $W/v $M/v").ok();
        let mut a = m.peer();
        a.run("v = read(W + '/v'); f = os.open(M + '/v', os.O_RDONLY); os.pread(f, 10, 0)");
        a.run("mm = mmap.mmap(f, 300000, prot=mmap.PROT_READ); mm[:10]");
        let passthrough = m.status()["passthrough"] == true;
        kill_and_hold(m);
        if passthrough {
            // Also while there is no daemon at all.
            assert_eq!(a.run("os.pread(f, 300000, 0) == v"), true);
            assert_eq!(a.run("mm[:] == v"), true);
        }
        go_on(m);
        a.run("os.listdir(M)");
        if passthrough {
            assert_eq!(a.run("os.pread(f, 300000, 0) == v"), true);
        } else {
            // The pages that the kernel has are its own; what it asks for is refused.
            assert_eq!(a.error("os.pread(f, 10, 200000)"), "ESTALE");
        }
        a.run("assert read(M + '/v') == v; os.close(f)");
    });
}

#[test]
fn what_was_not_published_is_not_and_its_writer_is_told() {
    supervised(|m| {
        m.shell("echo old > $M/k").ok();
        let mut a = m.peer();
        a.run("w = os.open(M + '/new', os.O_CREAT | os.O_WRONLY); os.write(w, b'half')");
        a.run("r = os.open(M + '/k', os.O_WRONLY | os.O_TRUNC); os.write(r, b'half')");
        kill(m);
        assert_eq!(a.error("os.close(w)"), "ESTALE");
        assert_eq!(a.error("os.close(r)"), "ESTALE");
        m.shell("[ $(cat $M/k) = old ] && [ ! -e $M/new ]").ok();
        assert_eq!(m.status_number("staged_bytes"), 0);
    });
}

#[test]
fn nothing_that_the_kernel_remembered_is_believed() {
    supervised(|m| {
        m.shell("for k in kept gone; do echo $k > $M/$k; cat $M/$k; done; ls -l $M; refused 'No such file' cat $M/missing").ok();
        let mut a = m.peer();
        a.run("os.stat(M + '/gone'); os.listdir(M); os.path.exists(M + '/missing')");
        let gone = m.record_of("gone");
        kill_and_hold(m);
        fs::remove_file(gone).unwrap();
        go_on(m);
        // Until there is a daemon, the kernel says what it last knew.
        assert_eq!(m.status_number("keys"), 1);
        assert_eq!(a.error("os.stat(M + '/gone')"), "ENOENT");
        assert_eq!(a.run("os.listdir(M)"), serde_json::json!(["kept"]));
    });
}

#[test]
fn an_old_control_descriptor_commands_nothing() {
    supervised(|m| {
        // The second tenant may get the first one's number in the next daemon.
        m.shell("mkdir $R/a $R/b; echo x > $R/a/k; echo x > $R/b/k; rm -r $R/a/k; rmdir $R/a").ok();
        let mut a = m.peer();
        a.run("c = os.open(R + '/b/.fencefs/control', os.O_RDWR)");
        a.run("g = os.open(R + '/.fencefs/control', os.O_RDWR)");
        kill(m);
        m.status();
        for fd in ["c", "g"] {
            assert_eq!(a.error(&format!("os.write({fd}, b'evict to=1')")), "ESTALE");
            let ask = format!("fcntl.ioctl({fd}, 0xC120FC01, b'\\x01\\0\\0\\0' + bytes(284))");
            assert!(["ENOTTY", "ESTALE"].contains(&a.error(&ask).as_str()));
        }
        assert_eq!(m.status_number("generation"), 0);
        m.shell("[ $(cat $R/b/k) = x ]").ok();
    });
}

#[test]
fn a_mount_is_handed_on_while_programs_go_on() {
    if !can_hand_over() {
        return;
    }
    supervised(|m| {
        m.shell("head -c 300000 /dev/urandom > $W/v; cp $W/v $M/v").ok();
        let [mut a, mut b, mut reader] = [m.peer(), m.peer(), m.peer()];
        reader.run("v = read(W + '/v'); f = os.open(M + '/v', os.O_RDONLY)");
        reader.run("os.mkdir(M + '/desk'); os.chdir(M + '/desk'); l = os.open('.', os.O_RDONLY)");
        for (name, peer) in [("a", &mut a), ("b", &mut b)] {
            peer.run(&format!("os.mkdir(M + '/{name}')"));
            // Until it is told to end, each step whole and checked.
            peer.begin(&format!(
                "n = 0\nwhile not os.path.exists(W + '/enough') or n < 50:\n p = M + '/{name}/%d' % (n % 40)\n write(p, b'%d' \
                 % n * 50000)\n assert read(p) == b'%d' % n * 50000\n assert '%d' % (n % 40) in os.listdir(M + '/{name}')\n \
                 if n % 7 == 0: os.unlink(p)\n os.makedirs(M + '/{name}/d%d/e' % n); os.rmdir(M + '/{name}/d%d/e' % n); os.rmdir(M + '/{name}/d%d' % n)\n n += 1"
            ));
        }
        for _ in 0..4 {
            hand_on(m);
        }
        fs::write(m.scratch.join("enough"), "").unwrap();
        for peer in [&mut a, &mut b] {
            let answer = peer.finish();
            assert!(answer.get("ok").is_some(), "{answer}");
        }
        if m.status()["passthrough"] == true {
            assert_eq!(reader.run("os.pread(f, 300000, 0) == v and os.fstat(f).st_size == 300000"), true);
        }
        // Who works in a directory goes on in it.
        reader.run("write('x', b'x'); assert read(M + '/desk/x') == b'x' and os.listdir(l) == ['x']");
        reader.run("os.rename('x', 'y'); assert os.getcwd() == M + '/desk' and os.listdir('.') == ['y']");
        m.shell("rm $M/desk/y; [ -z \"$(ls $M/desk)\" ]").ok();
        assert_eq!(reader.run("os.listdir('.')"), serde_json::json!([]));
        m.settle_blocks();
        let records: u64 = m.records().iter().map(|(_, bytes)| bytes).sum();
        assert_eq!(m.status_number("used_bytes"), records);
    });
}

#[test]
fn a_hand_over_waits_for_who_writes() {
    if !can_hand_over() {
        return;
    }
    supervised(|m| {
        let before = m.pid();
        let [mut a, mut b] = [m.peer(), m.peer()];
        a.run("w = os.open(M + '/k', os.O_CREAT | os.O_WRONLY); os.write(w, b'half')");
        kill_process(m.main_pid(), Signal::USR1).unwrap();
        // Whoever opens meanwhile is served, sooner or later, by whichever daemon.
        b.run("write(M + '/other', b'x'); read(M + '/other')");
        a.run("os.write(w, b'whole'); os.close(w)");
        assert!(wait_until(PATIENCE, || !is_alive(before)), "the daemon did not let go");
        m.shell("[ $(cat $M/k) = halfwhole ] && [ $(cat $M/other) = x ]").ok();
    });
}

#[test]
fn a_bind_mount_of_it_outlives_the_daemon() {
    supervised(|m| {
        m.shell("echo x > $M/k; mkdir $W/bind").ok();
        let bind = m.scratch.join("bind");
        mount_bind(m.keys(), &bind).unwrap();
        kill(m);
        let seen = fs::read(bind.join("k"));
        let written = fs::write(bind.join("new"), "y");
        unmount(&bind, UnmountFlags::DETACH).unwrap();
        assert_eq!(seen.unwrap(), b"x\n");
        written.unwrap();
        m.shell("[ $(cat $M/new) = y ]").ok();
        mount_bind(&m.mnt, &bind).unwrap();
        kill(m);
        let seen = fs::read(bind.join("default/k"));
        unmount(&bind, UnmountFlags::DETACH).unwrap();
        assert_eq!(seen.unwrap(), b"x\n");
    });
}

#[test]
fn an_aborted_mount_is_made_anew_in_its_place() {
    supervised(|m| {
        m.shell("echo x > $M/k").ok();
        let connection = rustix::fs::minor(fs::metadata(&m.mnt).unwrap().dev());
        let abort = format!("/sys/fs/fuse/connections/{connection}/abort");
        if !fs::exists(&abort).unwrap() {
            eprintln!("skipped: the kernel's list of connections is not mounted");
            return;
        }
        let mut a = m.peer();
        // Until it answers again nothing is to be seen there but the dead mount: not the directory below.
        a.begin(
            "seen = set()\nwhile True:\n try:\n  if os.path.exists(R + '/default/k'): break\n  os.stat(R); seen.add(tuple(os.listdir(R)))\n \
             except OSError as e: seen.add(errno.errorcode[e.errno])",
        );
        fs::write(&abort, "1").unwrap();
        assert!(a.finish().get("ok").is_some());
        let seen = a.text("repr(sorted(map(str, seen)))");
        assert!(!seen.contains("()"), "the empty directory below the mount was seen: {seen}");
        assert!(wait_until(PATIENCE, || fs::read(m.key("k")).is_ok_and(|text| text == b"x\n")));
        m.umount();
        assert!(!m.is_mounted(), "nothing is left below");
        m.mount();
    });
}

#[test]
fn a_daemon_that_keeps_dying_is_followed_all_the_same() {
    supervised(|m| {
        m.shell("echo x > $M/k").ok();
        let (supervisor, device) = (m.main_pid(), fs::metadata(&m.mnt).unwrap().dev());
        for _ in 0..5 {
            kill(m);
            // By one that serves; who dies before that is another case.
            m.shell("[ $(cat $M/k) = x ]").ok();
        }
        assert!(is_alive(supervisor));
        assert_eq!(fs::metadata(&m.mnt).unwrap().dev(), device, "the same mount");
    });
}

/// Mounts by a copy of the program, which can be replaced as a package does it. Its log is returned.
fn mount_by_a_copy(m: &mut Mount, more: &[&str]) -> (PathBuf, PathBuf) {
    let (program, log) = (m.scratch.join("fencefs"), m.scratch.join("log"));
    fs::copy(BINARY, &program).unwrap();
    let mut command = Command::new(&program);
    command.args(["mount".as_ref(), m.store.as_os_str(), m.mnt.as_os_str(), "--supervise".as_ref()]);
    run(command.arg("--log-file").arg(&log).args(more)).ok();
    m.find_again();
    (program, log)
}

/// Puts another file in the place of a program that runs.
pub(super) fn replace(program: &Path, script: &str) {
    let new = program.with_extension("new");
    fs::write(&new, script).unwrap();
    fs::set_permissions(&new, fs::Permissions::from_mode(0o755)).unwrap();
    fs::rename(new, program).unwrap();
}

#[test]
fn a_program_that_cannot_serve_ends_no_mount() {
    if !can_hand_over() {
        return;
    }
    let mut m = Builder::new().prepare();
    let (program, log) = mount_by_a_copy(&mut m, &[]);
    m.shell("echo x > $M/k").ok();
    let (device, daemon) = (fs::metadata(&m.mnt).unwrap().dev(), m.pid());
    let mut reader = m.peer();
    reader.run("f = os.open(M + '/k', os.O_RDONLY)");
    let refused = |words: &str| {
        kill_process(m.main_pid(), Signal::USR1).unwrap();
        let is_refused = || {
            let log = fs::read_to_string(&log).unwrap();
            log.contains("the mount is not handed on") && log.contains(words)
        };
        assert!(wait_until(PATIENCE, is_refused), "{words}: {}", fs::read_to_string(&log).unwrap());
        assert_eq!(m.pid(), daemon, "the daemon that serves goes on");
    };
    replace(&program, "#!/bin/sh\nexit 3\n");
    refused("exit status 3");
    fs::remove_file(&program).unwrap();
    refused("cannot be started");
    // Nor does a death end it: who served before can do so again.
    replace(&program, "#!/bin/sh\nexit 3\n");
    kill(&m);
    m.shell("[ $(cat $M/k) = x ]; echo y > $M/l").ok();
    assert_eq!(fs::metadata(&m.mnt).unwrap().dev(), device, "the same mount");
    reader.run("os.close(f)");
    fs::copy(BINARY, program.with_extension("new")).unwrap();
    fs::rename(program.with_extension("new"), &program).unwrap();
    hand_on(&m);
    m.shell("[ $(cat $M/l) = y ]").ok();
}

/// A daemon that would have to wait for the coordinator is not started in the place of one that serves.
#[test]
fn a_mount_is_not_handed_on_while_its_coordinator_is_away() {
    if !can_hand_over() {
        return;
    }
    let Some(mut cluster) = Cluster::start(1) else { return };
    let mut m = Builder::new().prepare();
    let (_, log) = mount_by_a_copy(&mut m, &["--coordinator", &cluster.coordinator()]);
    m.shell("echo x > $M/k").ok();
    hand_on(&m);
    let daemon = m.pid();
    // It has the ledger's word once it answers.
    m.status();
    cluster.kill_all();
    kill_process(m.main_pid(), Signal::USR1).unwrap();
    let is_refused = || fs::read_to_string(&log).unwrap().contains("the mount is not handed on");
    assert!(wait_until(PATIENCE, is_refused));
    m.shell("[ $(cat $M/k) = x ]; echo y > $M/l; [ $(cat $M/l) = y ]").ok();
    assert_eq!(m.pid(), daemon);
}

/// Whoever supervises a mount may be killed as well. Its daemon serves on and says so, and another one takes the mount over while
/// programs go on.
#[test]
fn a_mount_that_lost_its_supervisor_gets_another_one() {
    if !can_hand_over() {
        return;
    }
    each_with(
        |b: Builder| b.arg("--supervise"),
        |m| {
            m.shell("mkdir $M/d; echo one > $M/d/k").ok();
            let device = fs::metadata(&m.mnt).unwrap().dev();
            let mut a = m.peer();
            a.run("os.chdir(M + '/d')");
            for round in 0..2 {
                let (supervisor, daemon) = (m.main_pid(), m.pid());
                let (code, why) = m.try_mount().failed();
                assert!(code == 1 && why.contains("mounted there already"), "it has one: {why}");
                kill_process(supervisor, Signal::KILL).unwrap();
                let told = || m.status()["last_error"].as_str().is_some_and(|e| e.contains("--supervise"));
                assert!(wait_until(PATIENCE, told), "{}", m.status());
                assert_eq!(m.pid(), daemon, "it serves on");
                // Of several who want to, one does.
                let mut rivals = ["1", "2", "3"].map(|n| m.start_mounting(&m.scratch.join(n)));
                let ends = rivals.each_mut().map(|rival| rival.wait().unwrap().success());
                assert_eq!(ends.iter().filter(|is_well| **is_well).count(), 1, "{ends:?}");
                m.find_again();
                assert!(m.main_pid() != supervisor && m.pid() != daemon);
                a.run(&format!("write('n{round}', b'x'); assert os.path.exists('k')"));
                kill(m);
                a.run(&format!("write('m{round}', b'x'); assert read('k') == b'one\\n'"));
                assert_eq!(m.status()["last_error"], serde_json::Value::Null);
            }
            assert_eq!(fs::metadata(&m.mnt).unwrap().dev(), device, "the same mount");
            a.run("os.chdir('/')");
            m.umount();
        },
    );
}

/// A program that writes for longer than a hand-over waits loses its value: the log says whose and what.
#[test]
fn a_writer_that_a_hand_over_gives_up_is_in_the_log() {
    if !can_hand_over() {
        return;
    }
    let log = tempfile::NamedTempFile::new().unwrap();
    let m = Builder::new().arg("--supervise").arg("--log-file").arg(log.path()).mount();
    let mut a = m.peer();
    a.run("w = os.open(M + '/unfinished', os.O_CREAT | os.O_WRONLY); os.write(w, b'half')");
    hand_on(&m);
    assert_eq!(a.error("os.close(w)"), "ESTALE");
    let said = fs::read_to_string(log.path()).unwrap();
    assert!(said.contains("unfinished of tenant default") && said.contains("python"), "{said}");
}

#[test]
fn it_ends_when_it_is_unmounted_or_told_to() {
    supervised(|m| {
        for end in ["umount", "TERM", "umount", "INT"] {
            let (supervisor, daemon) = (m.main_pid(), m.pid());
            match end {
                "umount" => fencefs(["umount".as_ref(), m.mnt.as_os_str()]).ok(),
                "TERM" => kill_process(supervisor, Signal::TERM).map(|()| String::new()).unwrap(),
                _ => kill_process(supervisor, Signal::INT).map(|()| String::new()).unwrap(),
            };
            m.wait_for_exit();
            assert!(!m.is_mounted() && !is_alive(daemon), "{end}");
            m.mount();
        }
    });
}

/// Who stays until the mount is over says at the end how the store was left: a service manager goes by it.
#[test]
fn an_end_without_a_closed_store_is_no_success() {
    if !can_mount() {
        return;
    }
    let mut m = Builder::new().prepare();
    let mut foreground = Command::new(BINARY)
        .args([
            "mount".as_ref(),
            m.store.as_os_str(),
            m.mnt.as_os_str(),
            "-f".as_ref(),
            "--supervise".as_ref(),
        ])
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    assert!(wait_until(PATIENCE, || m.is_mounted()));
    m.find_again();
    m.shell("echo x > $M/k").ok();
    kill_and_hold(&m);
    unmount(&m.mnt, UnmountFlags::DETACH).unwrap();
    go_on(&m);
    let mut said = String::new();
    foreground.stderr.take().unwrap().read_to_string(&mut said).unwrap();
    assert_eq!(foreground.wait().unwrap().code(), Some(1), "{said}");
    assert!(said.contains("has not closed") && said.contains(m.store.to_str().unwrap()), "{said}");
    m.wait_for_exit();
    // The next one finds everything, and closes it.
    m.mount();
    m.shell("[ $(cat $M/k) = x ]").ok();
}

/// A thread that the kernel holds for a program which waits for the daemon is no hindrance to the next one.
#[test]
#[cfg(feature = "failpoints")]
fn a_daemon_killed_in_the_kernels_arms_is_followed() {
    if !crate::machine::can_inspect_daemons() {
        return;
    }
    let steps = "removal.hide=7*return->off;removal.delete=return";
    each_with(
        |b: Builder| {
            b.env("FAILPOINTS", steps).arg("--fence-wait=10min").arg("--no-allow-other").arg("--supervise")
        },
        |m| {
            if !m.kernel_has_epochs() {
                return;
            }
            m.shell("echo value > $M/k; cat $M/k").ok();
            let (mut creator, device) = (m.peer(), fs::metadata(&m.mnt).unwrap().dev());
            creator.run("os.chdir(M); fd = os.open('k', os.O_RDONLY)");
            m.control("remove-all scope=global").0.unwrap();
            assert!(wait_until(PATIENCE, || m.status()["state"] == "failed"), "hiding fails");
            creator.begin("os.open('new', os.O_CREAT | os.O_WRONLY)");
            let daemon = m.pid();
            assert!(wait_until(PATIENCE, || is_held_in_the_kernel(daemon)), "nothing waits in the kernel");
            kill_process(daemon, Signal::KILL).unwrap();
            assert_eq!(creator.finish()["errno"], "ECONNABORTED", "the dead daemon had its request");
            assert!(!m.key("k").exists(), "what is being removed is not seen again");
            assert_eq!(fs::metadata(&m.mnt).unwrap().dev(), device, "the same mount");
        },
    );
}

/// A service manager's end of the socket.
pub(super) struct Manager(pub(super) UnixDatagram);

impl Manager {
    #[track_caller]
    pub(super) fn next(&self) -> String {
        let mut bytes = [0; 4096];
        let length = self.0.recv(&mut bytes).unwrap();
        String::from_utf8(bytes[..length].to_vec()).unwrap()
    }

    /// The next message with this line. What comes before it is progress.
    #[track_caller]
    pub(super) fn wait_for(&self, line: &str) -> String {
        loop {
            let message = self.next();
            if message.lines().any(|l| l == line) {
                return message;
            }
        }
    }
}

#[test]
fn a_service_manager_is_told_when_the_mount_answers() {
    if !can_mount() {
        return;
    }
    for (option, daemons) in [("--supervise", 1), ("--no-supervise", 0)] {
        let root = tempfile::tempdir().unwrap();
        let [store, mnt, socket] = ["store", "mnt", "notify"].map(|name| root.path().join(name));
        fs::create_dir(&mnt).unwrap();
        let manager = Manager(UnixDatagram::bind(&socket).unwrap());
        manager.0.set_read_timeout(Some(PATIENCE)).unwrap();
        let mut service = Command::new(BINARY)
            .args(["mount".as_ref(), "-f".as_ref(), store.as_os_str(), mnt.as_os_str()])
            .arg(option)
            .env("NOTIFY_SOCKET", &socket)
            .env("WATCHDOG_USEC", "200000")
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let ready = manager.wait_for("READY=1");
        assert!(ready.contains(&format!("STATUS=Serving {}", mnt.display())), "{ready}");
        fs::write(mnt.join("default/k"), "x").expect("the mount answers when it says so");
        let inherits = |pid: Pid| {
            let environment = fs::read(format!("/proc/{}/environ", pid.as_raw_nonzero())).unwrap();
            environment.split(|b| *b == 0).any(|v| v.starts_with(b"NOTIFY_SOCKET="))
        };
        let daemon = crate::harness::processes_of(&store);
        let children: Vec<_> = daemon.iter().filter(|pid| **pid != Pid::from_child(&service)).collect();
        assert_eq!(children.len(), daemons);
        assert!(!children.iter().any(|pid| inherits(**pid)), "only the main process speaks");
        if let [daemon] = children[..] {
            assert_eq!(manager.wait_for("WATCHDOG=1"), "WATCHDOG=1", "it says that it is well");
            kill_process(*daemon, Signal::KILL).unwrap();
            manager.wait_for("READY=1");
            assert_eq!(fs::read(mnt.join("default/k")).unwrap(), b"x");
        }
        kill_process(Pid::from_child(&service), Signal::TERM).unwrap();
        manager.wait_for("STOPPING=1");
        assert!(service.wait().unwrap().success());
        let mounts = fs::read("/proc/self/mountinfo").unwrap();
        let left = mounts.windows(mnt.as_os_str().len()).any(|w| w == mnt.as_os_str().as_bytes());
        assert!(!left, "{} is still mounted", mnt.display());
    }
}

#[test]
fn it_is_an_option_of_fstab_too_and_root_s() {
    if !can_mount() {
        return;
    }
    let mut m = Builder::new().arg("-o").arg("supervise,ro,noexec").mount();
    let line = fs::read_to_string("/proc/self/mountinfo").unwrap();
    let line = line.lines().find(|l| l.contains(m.mnt.to_str().unwrap())).unwrap();
    assert!(line.contains("ro,nosuid,nodev,noexec") && line.contains("fuse.fencefs"), "{line}");
    assert_eq!(fs::write(m.key("k"), "x").unwrap_err().raw_os_error(), Some(libc::EROFS));
    m.pid();
    m.umount();
}
