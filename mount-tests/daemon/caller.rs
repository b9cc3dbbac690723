//! A mount does not depend on the directory, signals and limits of the program that started it.

use std::fs;
use std::path::Path;

use crate::harness::{BINARY, Builder};
use crate::machine::can_hand_over;

/// Runs its arguments with SIGCHLD ignored, the signals of a reload blocked, and a limit on file sizes.
const LAUNCHER: &str = "import os, resource, signal, sys
signal.signal(signal.SIGCHLD, signal.SIG_IGN)
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1, signal.SIGTERM])
resource.setrlimit(resource.RLIMIT_FSIZE, (20 << 20, resource.RLIM_INFINITY))
os.execv(sys.argv[1], sys.argv[1:])";

#[test]
fn a_mount_keeps_nothing_of_its_caller() {
    if !can_hand_over() {
        return;
    }
    let m = Builder::new().prepare();
    fs::write(m.scratch.join("launcher.py"), LAUNCHER).unwrap();
    fs::write(m.scratch.join("etcd"), "coordinator=local").unwrap();
    let options = "--supervise --passthrough off --size 100M --log-file log --coordinator-file etcd";
    m.shell(&format!("cd $W; python3 launcher.py {BINARY} mount $S $R {options}")).ok();

    let daemon = fs::read_to_string(m.store.join("lock")).unwrap();
    let supervisor = m.shell(&format!("awk '/^PPid/ {{ print $2 }}' /proc/{}/status", daemon.trim())).ok();
    assert_eq!(fs::read_link(format!("/proc/{}/cwd", supervisor.trim())).unwrap(), Path::new("/"));
    m.shell("head -c 30M /dev/zero > $M/large; rm $W/log").ok();
    m.shell(&format!("cd /; {BINARY} reload $R; [ -e $W/log ]; {BINARY} umount $R")).ok();

    // The daemon finds a file that only the coordinator's address names.
    fs::write(m.scratch.join("etcd"), "a mistake").unwrap();
    let options = "--supervise --coordinator 'etcd://127.0.0.1:1/p?config=etcd'";
    m.shell(&format!("cd $W; {BINARY} mount $S $R {options}")).failed_with("line 1: it is not NAME=VALUE");
}
