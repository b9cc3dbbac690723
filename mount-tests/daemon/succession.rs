//! `--take-over`: a new supervisor takes a live mount from another one.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use super::supervise::{PATIENCE, kill};
use crate::harness::{BINARY, Builder, Mount, run, wait_until};
use crate::machine::can_hand_over;

/// Starts a supervisor as a pod does, and returns it once its log has `awaited`.
fn start(m: &Mount, name: &str, options: &[&str], awaited: &str) -> Child {
    let log = m.scratch.join(name);
    let mut command = Command::new(BINARY);
    command.args(["mount", "-f", "--supervise", "--take-over", "--log-level=info"]).args(options);
    let child =
        command.args([&m.store, &m.mnt]).stdin(Stdio::null()).stderr(fs::File::create(&log).unwrap()).spawn();
    wait_for_log(m, name, awaited);
    child.unwrap()
}

#[track_caller]
fn wait_for_log(m: &Mount, name: &str, awaited: &str) {
    let said = || fs::read_to_string(m.scratch.join(name)).unwrap();
    assert!(wait_until(PATIENCE, || said().contains(awaited)), "no {awaited:?} in {}", said());
}

#[test]
fn a_successor_takes_the_mount_and_a_failed_one_gives_it_back() {
    if !can_hand_over() {
        return;
    }
    let mut m = Builder::new().prepare();
    let mut old = start(&m, "old", &["--size=100M"], "serving");
    assert!(wait_until(PATIENCE, || m.is_mounted()));
    m.find_again();
    let device = fs::metadata(&m.mnt).unwrap().dev();
    let mut writer = m.peer();
    writer.run("os.mkdir(M + '/d'); os.chdir(M + '/d')");
    writer.begin(
        "n = 0\nwhile not os.path.exists(W + '/enough'):\n write('k', b'%d' % n * 999); assert read('k') == b'%d' % n * 999; n += 1",
    );

    // The trial passes, and the daemon then finds the port taken.
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let listen = format!("--metrics-listen={}", taken.local_addr().unwrap());
    let mut failed = start(&m, "failed", &[&listen], "stays with its supervisor");
    assert_eq!(failed.wait().unwrap().code(), Some(1));
    wait_for_log(&m, "old", "the mount is served again");
    assert_eq!(m.status_number("quota_bytes"), 100 << 20);

    // The second successor follows one that was a successor itself.
    for (previous, name, mib) in [("old", "second", 200), ("second", "third", 300)] {
        let new = start(&m, name, &[&format!("--size={mib}M")], "the mount is served again");
        wait_for_log(&m, previous, "has taken the mount over");
        assert!(old.try_wait().unwrap().is_none(), "a container that exits would be restarted");
        kill_process(Pid::from_child(&old), Signal::TERM).unwrap();
        assert!(old.wait().unwrap().success());
        m.find_again();
        assert_eq!(m.status_number("quota_bytes"), mib << 20);
        old = new;
    }
    fs::write(m.scratch.join("enough"), "").unwrap();
    let answer = writer.finish();
    assert!(answer.get("ok").is_some(), "{answer}");

    kill(&m);
    writer.run("write('after', b'x'); os.chdir('/')");
    assert_eq!(fs::metadata(&m.mnt).unwrap().dev(), device, "the same mount");
    m.umount();
    assert!(old.wait().unwrap().success());
}

#[test]
fn a_successor_that_is_stopped_gives_the_mount_back() {
    if !can_hand_over() {
        return;
    }
    let mut m = Builder::new().prepare();
    let mut old = start(&m, "old", &["--size=100M"], "serving");
    assert!(wait_until(PATIENCE, || m.is_mounted()));
    let mut engine = m.peer();
    engine.run("os.mkdir(M + '/d'); os.chdir(M + '/d'); write('k', b'kept')");
    for moment in ["is taken over from", "the mount is served again"] {
        let mut new = start(&m, "new", &["--size=200M", "--max-wait=0s"], moment);
        kill_process(Pid::from_child(&new), Signal::TERM).unwrap();
        new.wait().unwrap();
        engine.run("assert read('k') == b'kept'");
        m.find_again();
        assert_eq!(m.status_number("quota_bytes"), 100 << 20);
        assert_eq!(m.main_pid(), Pid::from_child(&old));
    }
    kill_process(Pid::from_child(&old), Signal::TERM).unwrap();
    assert!(old.wait().unwrap().success());
    assert!(!m.is_mounted());
}

#[test]
fn a_view_is_taken_over_only_for_its_own_tenant() {
    if !can_hand_over() {
        return;
    }
    let mut m = Builder::new().tenant("a").arg("--supervise").mount();
    let take_over = |m: &Mount, options: &[&str]| {
        run(Command::new(BINARY)
            .args(["mount", "--supervise", "--take-over"])
            .args(options)
            .args([&m.store, &m.mnt]))
    };
    for options in [&["--tenant", "b"][..], &[]] {
        let (_, said) = take_over(&m, options).failed();
        assert!(said.contains("--tenant differs"), "{said}");
    }
    take_over(&m, &["--tenant", "a"]).ok();
    m.find_again();
}
