//! `remove-all ... wait=TIME` while a host is down, so that the wait lasts until something else ends it.

use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use crate::fleet::{PATIENCE, fleet, storage_id, wait_complete};
use crate::harness::{BINARY, Mount, run, wait_until};
use crate::machine::can_hand_over;
use crate::removal::shell::{Shell, fill, recipe};
use crate::removal::{Control, assert_empty, requests};

/// Starts the manual's line in every shell at once, after `prelude`. Returns when all of them wait.
fn start_all(m: &Mount, prelude: &str) -> Vec<Child> {
    let before = requests(m).len();
    let script = format!("{prelude}\n{}", recipe(m, "sh").replace("60s", "1h"));
    let start = |shell: Shell| shell.command(&script).stderr(Stdio::null()).spawn().unwrap();
    let shells: Vec<Child> = Shell::all().into_iter().map(start).collect();
    assert!(
        wait_until(PATIENCE, || requests(m).len() == before + shells.len()),
        "a wait holds up the others"
    );
    shells
}

fn signal_all(shells: &[Child], signal: Signal) {
    for shell in shells {
        kill_process(Pid::from_child(shell), signal).unwrap();
    }
}

#[track_caller]
fn assert_all_exit(shells: Vec<Child>, code: Option<i32>) {
    for mut shell in shells {
        assert!(wait_until(PATIENCE, || shell.try_wait().unwrap().is_some()));
        assert_eq!(shell.wait().unwrap().code(), code);
    }
}

#[test]
fn the_line_waits_for_a_host_that_is_down_and_holds_up_nobody() {
    let Some((_cluster, [here, mut away])) = fleet::<2>(1) else { return };
    fill(&here);
    fill(&away);
    let missing = storage_id(&away);
    away.kill();
    let mut opened_before = Control::open(&here);
    let mut waiting = start_all(&here, "trap : CHLD");
    signal_all(&waiting, Signal::CHILD);
    opened_before.ask("status");
    for shell in Shell::all() {
        run(&mut shell.command(&recipe(&here, "sh").replace("60s", "100ms"))).failed();
        let reply = shell.last_reply(&here);
        assert_eq!(reply["error"], "ETIMEDOUT", "{shell:?}: {reply}");
        assert!(reply["waits_for"].to_string().contains(&missing), "{reply}");
    }
    assert!(waiting.iter_mut().all(|shell| shell.try_wait().unwrap().is_none()));
    away.mount();
    assert_all_exit(waiting, Some(0));
    assert_empty(&away, "team-a");
}

#[test]
fn a_signal_a_reload_or_a_killed_daemon_fails_the_line_and_keeps_its_request() {
    if !can_hand_over() {
        return;
    }
    let Some((cluster, [mut here, mut away])) = fleet::<2>(1) else { return };
    fill(&here);
    fill(&away);
    away.kill();

    let waiting = start_all(&here, "trap : TERM");
    signal_all(&waiting, Signal::TERM);
    assert_all_exit(waiting, Some(1));

    let waiting = start_all(&here, "");
    signal_all(&waiting, Signal::KILL);
    assert_all_exit(waiting, None);

    let waiting = start_all(&here, "");
    let reload = ["mount", "--reload", "--coordinator", &cluster.coordinator()];
    run(Command::new(BINARY).args(reload).args([&here.store, &here.mnt])).ok();
    assert_all_exit(waiting, Some(1));

    here.find_again();
    let waiting = start_all(&here, "");
    kill_process(here.pid(), Signal::KILL).unwrap();
    assert_all_exit(waiting, Some(1));

    let lines = 4 * Shell::all().len();
    assert_eq!(requests(&here).len(), lines, "no line ran twice");
    here.find_again();
    away.mount();
    wait_complete(&here, lines as u64);
    assert_empty(&away, "team-a");
}
