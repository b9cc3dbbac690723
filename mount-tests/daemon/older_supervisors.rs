//! Today's daemon under the supervisor of an earlier release. Every upgrade by a reload makes such a pair.
//! Processes of an older protocol are refused.
//!
//! `FENCEFS_TEST_SUPERVISORS` lists the earlier programs, separated by colons, and `scripts/test --compat` sets it. Without it,
//! the supervisor is today's too.

use std::fs;
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::{Pid, Signal, kill_process};

use super::reload::reload;
use super::supervise::{PATIENCE, kill};
use crate::fleet::etcd::Cluster;
use crate::fleet::{is_complete, put, submit};
use crate::harness::{BINARY, Builder, Mount, is_alive, run, wait_for_end, wait_until};
use crate::machine::can_hand_over;
use crate::peer::Peer;

const REFUSAL: &str = "supervisor is older than 0.8.0";

/// A mount that has been upgraded to today's program, and an engine that has worked in it since before that.
struct Upgraded {
    engine: Peer,
    m: Mount,
    device: u64,
}

impl Upgraded {
    /// Mounts with the program `supervisor` and these further options, and does not upgrade yet.
    fn before_upgrade(supervisor: &Path, options: &str) -> Upgraded {
        let mut m = Builder::new().prepare();
        fs::copy(supervisor, m.scratch.join("fencefs")).unwrap();
        m.shell(&format!("$W/fencefs mount $S $R --supervise --size=100M {options}")).ok();
        m.find_again();
        let mut engine = m.peer();
        engine.run("os.mkdir(M + '/d'); os.chdir(M + '/d'); write('old', b'kept')");
        let device = fs::metadata(&m.mnt).unwrap().dev();
        Upgraded { engine, m, device }
    }

    fn upgrade(&self, options: &[&str]) {
        let installed = self.m.scratch.join("fencefs");
        fs::copy(BINARY, installed.with_extension("new")).unwrap();
        fs::rename(installed.with_extension("new"), &installed).unwrap();
        reload(&self.m, options).ok();
    }

    /// Asserts that the first mount still serves the engine, with this quota.
    #[track_caller]
    fn assert_serves(&mut self, quota_mib: u64) {
        self.engine.run("write('new', read('old')); assert read('new') == b'kept'");
        assert_eq!(fs::metadata(&self.m.mnt).unwrap().dev(), self.device, "the same mount");
        assert_eq!(self.m.status_number("quota_bytes"), quota_mib << 20);
    }

    #[track_caller]
    fn assert_daemon_is_todays(&self) {
        let running = format!("/proc/{}/exe", self.m.pid().as_raw_nonzero());
        let inode = |program: &Path| fs::metadata(program).unwrap().ino();
        assert_eq!(inode(Path::new(&running)), inode(&self.m.scratch.join("fencefs")));
    }
}

fn supervisors() -> Vec<PathBuf> {
    let programs = std::env::var_os("FENCEFS_TEST_SUPERVISORS").unwrap_or_else(|| BINARY.into());
    std::env::split_paths(&programs).filter(|_| can_hand_over()).collect()
}

fn under_each_supervisor(body: impl Fn(&mut Upgraded)) {
    for supervisor in supervisors() {
        eprintln!("under {}", supervisor.display());
        let mut mount = Upgraded::before_upgrade(&supervisor, "");
        mount.upgrade(&["--size=200M"]);
        body(&mut mount);
        mount.engine.run("os.chdir('/')");
        mount.m.umount();
    }
}

#[test]
fn a_fleet_serves_and_clears_while_its_hosts_are_upgraded_in_turn() {
    for supervisor in supervisors() {
        let Some(cluster) = Cluster::start(1) else { return };
        let coordinator = format!("--coordinator={}", cluster.coordinator());
        let mut hosts = [(); 2].map(|()| Upgraded::before_upgrade(&supervisor, &coordinator));
        hosts.iter().for_each(|host| fs::create_dir(host.m.mnt.join("cleared")).unwrap());
        for next in 0..hosts.len() {
            hosts[next].upgrade(&["--size=100M", &coordinator]);
            hosts[next].assert_daemon_is_todays();
            for asked in &hosts {
                hosts.iter().for_each(|host| put(&host.m, "cleared/key", "value"));
                let generation = submit(&asked.m, "tenant=cleared");
                for host in &hosts {
                    assert!(wait_until(PATIENCE, || is_complete(&host.m, generation)));
                    assert!(!host.m.mnt.join("cleared/key").exists());
                }
            }
            hosts.iter_mut().for_each(|host| host.assert_serves(100));
        }
        for host in &mut hosts {
            host.engine.run("os.chdir('/')");
            host.m.umount();
        }
    }
}

#[test]
fn a_reload_changes_the_options() {
    under_each_supervisor(|mount| {
        mount.assert_serves(200);
        mount.assert_daemon_is_todays();
        let said = reload(&mount.m, &[crate::shipped::PRESET, "--size=300M"]).ok();
        assert!(said.contains("changed --size=200M to --size=300M"), "{said}");
        mount.assert_serves(300);
        mount.assert_daemon_is_todays();
    });
}

#[test]
fn a_failed_reload_keeps_the_options() {
    under_each_supervisor(|mount| {
        let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = taken.local_addr().unwrap().to_string();
        // The trial refuses the first, and the new daemon the second.
        for (option, cause) in
            [("--log-file=/proc/none/log", "/proc/none/log"), (&format!("--metrics-listen={port}"), &port)]
        {
            let (code, said) = reload(&mount.m, &["--size=300M", option]).failed();
            assert!(code == 1 && said.contains(cause), "{said}");
            mount.assert_serves(200);
        }
        reload(&mount.m, &["--size=300M"]).ok();
        mount.assert_serves(300);
        mount.assert_daemon_is_todays();
    });
}

#[test]
fn a_daemon_that_crashes_is_replaced() {
    under_each_supervisor(|mount| {
        kill(&mount.m);
        mount.assert_serves(200);
        mount.assert_daemon_is_todays();
    });
}

#[test]
fn a_daemon_that_freezes_is_replaced() {
    under_each_supervisor(|mount| {
        reload(&mount.m, &["--size=200M", "--watchdog=3s"]).ok();
        let daemon = mount.m.pid();
        kill_process(daemon, Signal::STOP).unwrap();
        let is_replaced = wait_until(PATIENCE, || !is_alive(daemon));
        if !is_replaced {
            kill_process(daemon, Signal::CONT).unwrap();
        }
        assert!(is_replaced);
        wait_for_end(daemon);
        mount.assert_serves(200);
    });
}

#[test]
fn a_take_over_replaces_the_supervisor_and_a_failed_one_does_not() {
    under_each_supervisor(|mount| {
        let take_over = |m: &Mount, option: &str| {
            let mut command = Command::new(m.scratch.join("fencefs"));
            command.args(["mount", "--supervise", "--take-over", "--size=300M", option]);
            run(command.args([&m.store, &m.mnt]))
        };
        let (old, taken) = (mount.m.main_pid(), std::net::TcpListener::bind("127.0.0.1:0").unwrap());
        let listen = format!("--metrics-listen={}", taken.local_addr().unwrap());
        let (_, said) = take_over(&mount.m, &listen).failed();
        assert!(said.contains("stays with its supervisor"), "{said}");
        mount.assert_serves(200);

        take_over(&mount.m, "--probation=1h").ok();
        kill(&mount.m);
        mount.assert_serves(200);
        mount.m.find_again();
        assert_eq!(mount.m.main_pid(), old);

        take_over(&mount.m, "--evict=lru").ok();
        wait_for_end(old);
        mount.m.find_again();
        kill(&mount.m);
        mount.assert_serves(300);
        mount.assert_daemon_is_todays();
    });
}

/// Installs today's program, or with `is_older` a copy whose supervisor lacks the file by which the protocol is known.
fn install(m: &Mount, is_older: bool) {
    let edit = if is_older { "s/fencefs-files/fencefs-other/g" } else { "" };
    m.shell(&format!("LC_ALL=C sed '{edit}' '{BINARY}' > $W/new; chmod +x $W/new; mv $W/new $W/fencefs"))
        .ok();
}

#[test]
fn an_older_supervisor_is_refused_and_serves_on() {
    if !can_hand_over() {
        return;
    }
    let mut m = Builder::new().prepare();
    install(&m, true);
    m.shell("$W/fencefs mount $S $R --supervise --size=100M --log-file=$W/log").ok();
    m.find_again();
    install(&m, false);
    let (daemon, supervisor) = (m.pid(), m.main_pid());
    let mut open = fs::File::create(m.key("k")).unwrap();

    for command in ["reload $R", "mount $S $R --reload", "mount $S $R --supervise --take-over"] {
        let (code, said) = m.shell(&format!("$W/fencefs {command} --size=200M")).failed();
        assert!(code == 1 && said.contains(REFUSAL) && said.contains("restart the service"), "{said}");
    }
    let log = || fs::read_to_string(m.scratch.join("log")).unwrap();
    assert!(!log().contains(REFUSAL), "the commands have not reached the supervisor");

    kill_process(supervisor, Signal::USR1).unwrap();
    assert!(wait_until(PATIENCE, || log().contains(REFUSAL)), "the trial refuses");
    open.write_all(b"kept").unwrap();
    drop(open);
    assert_eq!(fs::read(m.key("k")).unwrap(), b"kept");
    assert_eq!(m.pid(), daemon);

    kill(&m);
    assert_eq!(m.status_number("quota_bytes"), 100 << 20);
    let program = |pid: Pid| fs::metadata(format!("/proc/{}/exe", pid.as_raw_nonzero())).unwrap().ino();
    assert_eq!(program(m.pid()), program(supervisor), "today's daemon refuses to start");
    m.umount();
}

#[test]
fn a_command_refuses_the_status_of_an_older_daemon() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join(".fencefs")).unwrap();
    let status_of = |version: &str| {
        fs::write(dir.path().join(".fencefs/status"), format!(r#"{{"version":"{version}"}}"#)).unwrap();
        run(Command::new(BINARY).arg("status").arg(dir.path()))
    };
    let (code, said) = status_of("0.7.0").failed();
    assert!(code == 1 && said.contains("daemon is older than 0.8.0"), "{said}");
    status_of("0.8.0").ok();
}
