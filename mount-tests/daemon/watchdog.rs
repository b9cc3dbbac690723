//! The supervisor's watchdog, and what it tells a service manager.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixDatagram;
use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use super::supervise::{Manager, PATIENCE, hand_on, kill};
use crate::harness::{BINARY, Builder, can_mount, is_alive, wait_until};
use crate::machine::can_hand_over;
use crate::removal::Stuck;

#[test]
fn a_frozen_daemon_is_replaced() {
    if !can_hand_over() {
        return;
    }
    let m = Builder::new().arg("--supervise").arg("--watchdog=3s").mount();
    m.shell("echo x > $M/k").ok();
    // What a hand-over leaves behind must not pass for a daemon that is closing its store.
    hand_on(&m);
    m.status();
    let daemon = m.pid();
    kill_process(daemon, Signal::STOP).unwrap();
    let is_replaced = wait_until(PATIENCE, || !is_alive(daemon));
    if !is_replaced {
        kill_process(daemon, Signal::CONT).unwrap();
    }
    assert!(is_replaced);
    m.shell("[ $(cat $M/k) = x ]").ok();
}

/// The first daemon hangs while it closes the store, and the second in its start.
#[test]
#[cfg(feature = "failpoints")]
fn a_daemon_that_hangs_in_a_hand_over_or_a_start_is_replaced() {
    if !crate::machine::can_hand_over() {
        return;
    }
    let mut m = Builder::new().prepare();
    let mount = "$W/fencefs mount $S $R --preset engines --no-max-wait --watchdog 1s --log-file $W/log";
    m.shell(&format!("cp {BINARY} $W/fencefs; FAILPOINTS=checkpoint.begin=pause {mount}")).ok();
    m.find_again();
    let mut engine = m.peer();
    engine.run("os.chdir(M); write('k', b'x')");
    let hangs = "#!/bin/sh\ncase $* in *--trial) echo ready;; *) kill -STOP $$;; esac\n";
    super::supervise::replace(&m.scratch.join("fencefs"), hangs);
    let (_, said) = super::reload::reload(&m, &[]).failed();
    assert!(said.contains("old options stay: the daemon has made no progress"), "{said}");
    engine.run("write('new', read('k')); os.chdir('/')");
    m.kill();
}

#[test]
fn systemd_hears_from_a_supervisor_whose_daemons_do_not_start() {
    if !can_mount() {
        return;
    }
    let mut m = Builder::new().prepare();
    let [socket, log, away] = ["notify", "log", "ledger"].map(|name| m.scratch.join(name));
    let manager = Manager(UnixDatagram::bind(&socket).unwrap());
    manager.0.set_read_timeout(Some(PATIENCE)).unwrap();
    let journal = File::create(&log).unwrap();
    let stream = journal.metadata().map(|file| format!("{}:{}", file.dev(), file.ino())).unwrap();
    let mut service = Command::new(BINARY)
        .args(["mount", "-f", "--supervise"])
        .args([&m.store, &m.mnt])
        .envs([
            ("NOTIFY_SOCKET", socket.to_str().unwrap()),
            ("WATCHDOG_USEC", "400000"),
            ("JOURNAL_STREAM", &stream),
        ])
        .stderr(journal)
        .spawn()
        .unwrap();
    manager.wait_for("READY=1");
    m.find_again();
    fs::rename(m.store.join("ledger.redb"), &away).unwrap();
    kill(&m);
    while !manager.next().contains("did not start") {}
    // A starting daemon's progress carries WATCHDOG=1 too, among other lines.
    for _ in 0..3 {
        while manager.wait_for("WATCHDOG=1") != "WATCHDOG=1" {}
    }
    kill_process(Pid::from_child(&service), Signal::TERM).unwrap();
    manager.wait_for("STOPPING=1");
    drop(manager);
    service.wait().unwrap();
    let log = fs::read_to_string(log).unwrap();
    assert!(log.lines().any(|line| line.starts_with("<3>") && line.contains("the daemon died")), "{log}");
}

/// The fail point makes each stop long enough to be reported.
#[test]
#[cfg(feature = "failpoints")]
fn a_long_hand_over_and_a_long_stop_ask_systemd_for_more_time() {
    if !crate::machine::can_hand_over() {
        return;
    }
    let mut m = Builder::new().prepare();
    let socket = m.scratch.join("notify");
    let manager = Manager(UnixDatagram::bind(&socket).unwrap());
    manager.0.set_read_timeout(Some(PATIENCE)).unwrap();
    let mut service = Command::new(BINARY)
        .args(["mount", "-f", "--supervise"])
        .args([&m.store, &m.mnt])
        .envs([("NOTIFY_SOCKET", socket.to_str().unwrap()), ("FAILPOINTS", "checkpoint.begin=sleep(600)")])
        .spawn()
        .unwrap();
    manager.wait_for("READY=1");
    m.find_again();
    m.shell("echo x > $M/k").ok();
    let asks_for_time = || manager.wait_for("STATUS=keys saved: 1").contains("EXTEND_TIMEOUT_USEC=");
    kill_process(Pid::from_child(&service), Signal::USR1).unwrap();
    assert!(asks_for_time());
    manager.wait_for("READY=1");
    kill_process(Pid::from_child(&service), Signal::TERM).unwrap();
    assert!(asks_for_time());
    drop(manager);
    assert!(service.wait().unwrap().success());
}

#[test]
fn a_daemon_says_which_long_steps_advance_and_a_tenant_gets_no_counts() {
    if !can_mount() {
        return;
    }
    let m = Builder::new().mount();
    assert_eq!(m.status()["steps"].get("checked"), None);
    // A step is shown for some seconds, which a busy machine may let pass.
    let shows = |directory: &str, step: &str| {
        let ask = format!("{BINARY} status --check $R >/dev/null; cat {directory}/.fencefs/status");
        wait_until(PATIENCE, || m.shell(&ask).ok().contains(step))
    };
    assert!(shows("$R", r#""checked":2"#) && shows("$M", r#""checked":null"#));
}

/// The kernel lets no other write to the control file pass the removal's.
#[test]
#[cfg(feature = "failpoints")]
fn a_daemon_is_alive_during_a_long_command() {
    if !can_mount() {
        return;
    }
    let mut m = Builder::new().unsupervised().env("FAILPOINTS", "removal.closed=pause").mount();
    let mut removal = Command::new(BINARY)
        .args(["remove-all", "--no-wait", "--tenant=default"])
        .arg(&m.mnt)
        .spawn()
        .unwrap();
    assert!(wait_until(PATIENCE, || m.status()["tenants"][0]["state"] != "ready"));
    m.shell(&format!("{BINARY} status --alive $R")).ok();
    assert_eq!(removal.try_wait().unwrap(), None);
    m.unset_env("FAILPOINTS");
    m.crash();
    removal.wait().unwrap();
}

#[test]
fn remove_all_follows_its_removal_to_the_next_daemon() {
    if !can_mount() {
        return;
    }
    let m = Builder::new().mount();
    m.shell("echo x > $M/k").ok();
    let Some(mut stuck) = Stuck::new(&m, "default/k") else { return };
    let mut command = Command::new(BINARY);
    command.args(["remove-all", "--tenant=default"]).arg(&m.mnt).stderr(Stdio::piped());
    let mut removal = command.spawn().unwrap();
    let mut told = BufReader::new(removal.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert!(told.any(|line| line.contains("an attempt failed")));
    kill(&m);
    stuck.release();
    let rest: Vec<_> = told.collect();
    assert!(removal.wait().unwrap().success(), "{rest:?}");
}
