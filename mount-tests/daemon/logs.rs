//! What a daemon in the background logs, and where. Each test is its own syslog.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixDatagram;
use std::process::Command;
use std::time::Duration;

use rustix::process::{Signal, kill_process};

use crate::daemon::supervise::kill;
use crate::harness::{BINARY, Builder, Mount, SYSLOG_SOCKET, can_mount, wait_until};

const PATIENCE: Duration = Duration::from_secs(30);
/// A line of the control file that has the daemon log a warning.
const WARNED_OF: &str = "quota bytes=100P";

fn with_syslog(builder: Builder, body: impl FnOnce(&mut Mount, &UnixDatagram)) {
    if !can_mount() {
        return;
    }
    let mut m = builder.prepare();
    let path = m.scratch.join("syslog");
    let socket = UnixDatagram::bind(&path).unwrap();
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    m.set_env(SYSLOG_SOCKET, path.to_str().unwrap());
    m.mount();
    body(&mut m, &socket);
}

/// The next message that contains `words`.
#[track_caller]
fn heard(socket: &UnixDatagram, words: &str) -> String {
    let mut buffer = [0; 4096];
    loop {
        let length = socket.recv(&mut buffer).expect(words);
        let message = String::from_utf8_lossy(&buffer[..length]);
        if message.contains(words) {
            return message.into_owned();
        }
    }
}

#[test]
fn warnings_and_a_death_reach_syslog_and_a_clean_stop_is_no_death() {
    with_syslog(Builder::new().unsupervised(), |m, socket| {
        m.remount();
        let pid = m.pid().as_raw_nonzero();
        m.kill();
        let death = heard(socket, "was killed");
        assert!(death.starts_with("<27>") && death.contains(&format!("process {pid}")), "{death}");
        m.mount();
        m.control(WARNED_OF).0.unwrap();
        let head = format!("<28>fencefs[{}]: {}: the quota", m.pid().as_raw_nonzero(), m.mnt.display());
        assert!(heard(socket, "100 PiB").starts_with(&head));
    });
}

#[test]
fn the_level_info_tells_of_start_passthrough_and_stop() {
    let builder = Builder::new().arg("--log-level=info").arg("--passthrough=off");
    with_syslog(builder, |m, socket| {
        heard(socket, "no kernel passthrough");
        heard(socket, "serving");
        m.remount();
        heard(socket, "is closed");
    });
}

#[test]
fn a_supervisor_and_its_next_daemon_log_to_syslog() {
    with_syslog(Builder::new().arg("--supervise"), |m, socket| {
        kill_process(m.pid(), Signal::KILL).unwrap();
        heard(socket, "signal 9");
        let warn = || std::fs::write(m.mnt.join(".fencefs/control"), format!("{WARNED_OF}\n")).is_ok();
        assert!(wait_until(PATIENCE, warn));
        heard(socket, "100 PiB");
    });
}

#[test]
fn a_log_file_takes_the_place_of_syslog() {
    let log = tempfile::NamedTempFile::new().unwrap();
    with_syslog(Builder::new().unsupervised().arg("--log-file").arg(log.path()), |m, socket| {
        m.control(WARNED_OF).0.unwrap();
        m.crash();
        let has = |words| std::fs::read_to_string(log.path()).unwrap().contains(words);
        assert!(wait_until(PATIENCE, || has("100 PiB") && has("was killed")));
        socket.set_nonblocking(true).unwrap();
        assert_eq!(socket.recv(&mut [0; 1]).unwrap_err().kind(), std::io::ErrorKind::WouldBlock);
    });
}

#[cfg(feature = "failpoints")]
#[test]
fn an_error_or_a_panic_that_ends_the_daemon_is_logged() {
    for (action, words) in [("return", "ends with an error"), ("panic", "panicked")] {
        with_syslog(
            Builder::new().unsupervised().env("FAILPOINTS", &format!("order.write={action}")),
            |m, socket| {
                kill_process(m.pid(), Signal::TERM).unwrap();
                assert!(heard(socket, words).contains("order.write"));
                m.wait_for_exit();
            },
        );
    }
}

#[cfg(feature = "failpoints")]
#[test]
fn a_panic_of_a_background_thread_ends_the_daemon() {
    with_syslog(
        Builder::new().arg("--supervise").env("FAILPOINTS", "keeper.round=40*off->panic"),
        |m, socket| {
            let unclean = |m: &Mount| {
                let metrics = std::fs::read_to_string(m.mnt.join(".fencefs/metrics"));
                metrics.is_ok_and(|text| text.contains("fencefs_unclean_start 1"))
            };
            // Each quota wakes the keeper.
            let is_replaced = || {
                m.control_if_it_lives("quota bytes=1GiB");
                unclean(m)
            };
            assert!(wait_until(PATIENCE, is_replaced));
            heard(socket, "its thread fencefs-keeper has failed");
        },
    );
}

#[test]
fn a_full_pipe_holds_up_neither_daemon_nor_supervisor_and_gets_their_lines_later() {
    if !can_mount() {
        return;
    }
    let mut m = Builder::new().prepare();
    let (reader, mut writer) = std::io::pipe().unwrap();
    let room = rustix::pipe::fcntl_getpipe_size(&writer).unwrap();
    writer.write_all(&vec![b'\n'; room]).unwrap();
    let words = ["mount", "-f", "--supervise", "--log-level=info"];
    let mut service =
        Command::new(BINARY).args(words).args([&m.store, &m.mnt]).stderr(writer).spawn().unwrap();
    assert!(wait_until(PATIENCE, || m.mnt.join(".fencefs/status").exists()));
    m.find_again();
    kill(&m);
    m.control(WARNED_OF).0.unwrap();
    let mut lines = BufReader::new(reader).lines().map(Result::unwrap);
    let mut awaited = vec!["the daemon died", "100 PiB"];
    while !awaited.is_empty() {
        let line = lines.next().unwrap();
        awaited.retain(|words| !line.contains(words));
    }
    kill_process(m.main_pid(), Signal::TERM).unwrap();
    assert!(lines.any(|line| line.contains("is closed")));
    assert!(service.wait().unwrap().success());
}
