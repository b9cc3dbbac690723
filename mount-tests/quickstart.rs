//! The session of `scripts/quickstart` shows what its explanations say.

use std::path::Path;
use std::process::Command;

use serde_json::Value;

use crate::harness::{BINARY, Output, can_mount, run};

fn quickstart(demo: &Path, args: &[&str]) -> Output {
    let mut command = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/quickstart"));
    run(command.args(args).env("FENCEFS_PROGRAM", BINARY).env("FENCEFS_DEMO", demo))
}

/// Returns the lines that the session's commands with this beginning have printed.
fn printed_by<'a>(session: &'a str, beginning: &str) -> Vec<&'a str> {
    let commands = session.split("\n$ ").filter(|command| command.starts_with(beginning));
    commands.flat_map(|command| command.lines().skip(1).take_while(|line| !line.is_empty())).collect()
}

fn check_session(session: &str, generation: u64) {
    assert_eq!(printed_by(session, "cat mnt/a/key"), ["hello", "other", "goodbye"], "{session}");
    assert_eq!(printed_by(session, "{ echo goodbye"), ["hello"], "{session}");

    let blocks = printed_by(session, "ls ").concat().matches("block").count();
    assert!((1..8).contains(&blocks), "{session}");

    let requests = printed_by(session, "cat mnt/.fencefs/requests");
    let request: Value = serde_json::from_str(requests.last().unwrap()).unwrap();
    assert_eq!(request["generation"], generation, "{session}");
    assert_eq!(request["state"], "complete", "{session}");

    let mut records = printed_by(session, "find store/data");
    records.sort_unstable();
    assert_eq!(records.len(), 2, "{session}");
    assert_eq!(printed_by(session, "find mnt"), ["mnt/b/key", records[1]], "{session}");
    assert_eq!(printed_by(session, "cat mnt/b/key"), ["other"], "{session}");
}

#[test]
fn the_session_runs_twice_and_is_cleaned_up() {
    if !can_mount() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let demo = dir.path().join("demo");
    let first = quickstart(&demo, &[]);
    let second = quickstart(&demo, &[]);
    quickstart(&demo, &["--clean"]).ok();
    assert!(!demo.exists());
    check_session(&first.ok(), 1);
    check_session(&second.ok(), 2);
}
