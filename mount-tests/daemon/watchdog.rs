//! The supervisor's watchdog, and what it tells a service manager.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixDatagram;
use std::process::Command;

use rustix::process::{Pid, Signal, kill_process};

use super::supervise::{Manager, PATIENCE, hand_on, kill};
use crate::harness::{BINARY, Builder, can_mount, is_alive, wait_until};

#[test]
fn a_frozen_daemon_is_replaced() {
    if !can_mount() {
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
