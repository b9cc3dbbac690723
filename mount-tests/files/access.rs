//! Whose it is: who may open, change and replace a value, at every moment of its life, as on ext4.

use crate::files::together::differential::{Does, End, Stage, Step};
use crate::harness::each;

const A: usize = 0;
const OWNER: usize = 0;
const OTHER: usize = 1;

fn step(who: usize, call: impl Into<String>, does: Does) -> Step {
    Step { who, call: call.into(), does }
}

/// The ways to a value of mode `mode` that its owner has made, is making, overwrites or edits at this moment.
fn states(mode: &str) -> Vec<Vec<Step>> {
    let open = |flags: &str, does| step(OWNER, format!("opens, 'a', {flags}, {mode}"), does);
    let write = || step(OWNER, "writes, 7", Does::Use);
    let make = "os.O_WRONLY | os.O_CREAT | os.O_TRUNC";
    let made = vec![open(make, Does::Begin(A)), write(), step(OWNER, "closes", Does::End)];
    let and = |more: Vec<Step>| [made.clone(), more].concat();
    vec![
        vec![open(make, Does::Begin(A)), write()],
        vec![open("os.O_RDWR | os.O_CREAT | os.O_EXCL", Does::Begin(A))],
        and(vec![open(make, Does::Begin(A)), write()]),
        and(vec![open("os.O_RDWR | os.O_TRUNC", Does::Begin(A)), write()]),
        and(vec![open("os.O_RDWR", Does::Open(A)), write()]),
        and(vec![step(OWNER, "guards, 'a', 1503, 0", Does::Change(A))]),
        and(vec![step(OWNER, "guards, 'a', 1503, 6", Does::Change(A))]),
        made,
    ]
}

/// What another user tries.
fn tries() -> Vec<Step> {
    let opens = [
        ("os.O_RDONLY", false),
        ("os.O_RDWR", false),
        ("os.O_RDONLY | os.O_CREAT", false),
        ("os.O_WRONLY | os.O_CREAT | os.O_APPEND", false),
        ("os.O_RDWR | os.O_CREAT", false),
        ("os.O_WRONLY | os.O_CREAT | os.O_TRUNC", true),
        ("os.O_RDWR | os.O_CREAT | os.O_TRUNC", true),
        ("os.O_WRONLY | os.O_CREAT | os.O_EXCL", true),
    ];
    let open = |(flags, begins): (&str, bool)| {
        step(
            OTHER,
            format!("opens, 'a', {flags}, 0o644"),
            if begins { Does::Begin(A) } else { Does::Open(A) },
        )
    };
    let changes = ["chmods, 'a', 0o666", "chowns, 'a', 1600", "times, 'a'", "marks, 'a', 1", "cuts, 'a'"];
    let change = |call: &str| step(OTHER, call, Does::Change(A));
    let names = ["unlinks, 'a'", "renames, 'a', 'b'"].map(|call| step(OTHER, call, Does::Names));
    let read = step(OTHER, "reads, 'a'", Does::Read(A));
    opens.map(open).into_iter().chain(changes.map(change)).chain(names).chain([read]).collect()
}

/// By mode, other groups, an access list, and the sticky bit.
#[test]
fn every_access_is_allowed_or_refused_as_on_ext4() {
    each(|mount| {
        let mut stage = Stage::new(mount);
        let mut faults = Vec::new();
        for (directory, modes) in
            [("0o777", ["0o600", "0o604"]), ("0o1777", ["0o640", "0o666"]), ("0o2775", ["0o640", "0o604"])]
        {
            for mode in modes {
                for (state, before) in states(mode).iter().enumerate() {
                    for tried in tries() {
                        let program = [&before[..], std::slice::from_ref(&tried)].concat();
                        if let End::Fault(_, why) = stage.plays(directory, &program) {
                            faults.push(format!("{directory} {mode} state {state}, {tried}: {why}"));
                        }
                    }
                }
            }
        }
        assert!(faults.is_empty(), "{}", faults.join("\n"));
    });
}

/// Two who write one key at a time, with what one of them, or its owner, does to it meanwhile: whoever closes last has written the
/// value, and all else of the key is what it would be of the one file that they write on ext4. Renaming what one is writing is as good as
/// closing it. An unlink differs from ext4, since it spares the other's value.
#[test]
fn a_key_that_two_write_at_a_time_stays_whose_it_is() {
    let opens = ["os.O_WRONLY | os.O_CREAT | os.O_TRUNC", "os.O_RDWR | os.O_CREAT | os.O_TRUNC"];
    let changes = [
        "lists",
        "chmods, 'a', 0o600",
        "chowns, 'a', 1600",
        "marks, 'a', 1",
        "guards, 'a', 1503, 6",
        "renames, 'a', 'b'",
        "makes, 'b', 9, 0o640), both(renames, 'b', 'a'",
    ];
    let orders = [(OWNER, true), (OTHER, true), (OWNER, false), (OTHER, false)];
    let does = |who: usize, call: &str| (who, call.to_owned());
    let program = |is_there: bool, how: &str, change: &str, (last, early): (usize, bool)| {
        let open = |who, mode| (who, format!("opens, 'a', {how}, {mode}"));
        let close = |who| [(who, format!("rewrites, {}", 7 + 1500 * who)), does(who, "closes")];
        let change = |now: bool| now.then(|| does(OWNER, change));
        let mut calls = Vec::from_iter(is_there.then(|| does(OWNER, "makes, 'a', 5, 0o666")));
        calls.extend([open(OWNER, "0o666"), does(OWNER, "rewrites, 7")]);
        calls.extend([open(OTHER, "0o644"), does(OTHER, "rewrites, 1507")]);
        calls.extend(change(early));
        calls.extend(close(OWNER + OTHER - last));
        calls.extend(change(!early));
        calls.extend(close(last));
        calls
    };
    let mut programs = Vec::new();
    for (is_there, how) in [(false, opens[0]), (false, opens[1]), (true, opens[0]), (true, opens[1])] {
        for (change, order) in changes.iter().flat_map(|change| orders.map(|order| (*change, order))) {
            let has_closed = change.starts_with("renames") && order == (OWNER, true);
            programs.extend((!has_closed).then(|| program(is_there, how, change, order)));
        }
    }
    each(|mount| {
        let mut stage = Stage::new(mount);
        let mut faults = Vec::new();
        for (directory, calls) in programs.iter().flat_map(|p| ["0o1777", "0o2775"].map(|dir| (dir, p))) {
            let (mount, plain) = stage.leaves(directory, calls);
            if mount != plain {
                faults.push(format!("{directory} {calls:?}:\n  {mount}, and on a plain directory {plain}"));
            }
        }
        assert!(faults.is_empty(), "{} differ:\n{}", faults.len(), faults.join("\n"));
    });
}

/// What is about to have a name has it, for whoever wants to make something else there.
#[test]
fn a_name_that_is_being_created_is_taken() {
    each(|m| {
        let (mut writer, mut other) = (m.peer(), m.peer());
        writer.run("f = open(M + '/k', 'xb')");
        for make in ["os.mkdir(M + '/k')", "os.symlink('x', M + '/k')", "os.mknod(M + '/k')"] {
            assert_eq!(other.error(make), "EEXIST", "{make}");
        }
        writer.run("f.write(b'whole'); f.close()");
        assert_eq!(other.text("read(M + '/k')"), "whole");
    });
}
