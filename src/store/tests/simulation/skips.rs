//! Lists the checks that the simulation may skip, and counts how often each ran and why it did not.

use std::cell::RefCell;
use std::collections::BTreeMap;

/// A check may be skipped (*excused*) at most this many times for each time that it runs.
const EXCUSES_FOR_A_RUN: u64 = 9;
/// This many skips of a check are always allowed, since a single run can repeat the same case many times.
const EXCUSES_BY_CHANCE: u64 = 50;

/// A kind of simulation run: unrestricted, driven to a limit, or testing tenant isolation. Each kind is one test.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Group {
    Anything,
    Pressing,
    Guarded,
}

/// Every check that applies only at times or can be skipped, with the group whose default seeds must run it.
const CHECKS: &[(&str, Group)] = &[
    ("a count is exact", Group::Anything),
    ("a held or lent file counts for its tenant", Group::Anything),
    ("a put evicts only what it needs", Group::Anything),
    ("a put that fails evicts nothing", Group::Anything),
    ("a put that fits succeeds", Group::Pressing),
    ("a refusal is for lack of room", Group::Anything),
    ("a reserve is kept", Group::Anything),
    ("a tenant within its reserve loses nothing", Group::Guarded),
    ("a tenant's quota holds", Group::Anything),
    ("a tenant's usage equals the disk", Group::Anything),
    ("a waiting put keeps its room", Group::Pressing),
    ("an error is justified", Group::Anything),
    ("fsck finds no error", Group::Anything),
    ("nothing is left over between steps", Group::Anything),
    ("removed tenants leave memory", Group::Anything),
    ("the counters equal the disk at rest", Group::Anything),
    ("the keeper is ahead", Group::Pressing),
    ("the quotas hold", Group::Anything),
];

#[derive(Default)]
struct Count {
    ran: u64,
    skipped: BTreeMap<&'static str, u64>,
}

thread_local! {
    static COUNTS: RefCell<BTreeMap<&'static str, Count>> = RefCell::default();
}

/// Returns whether `check` must be skipped because one of `excuses` holds. Counts the run, or the first such reason.
pub(super) fn is_excused(check: &'static str, excuses: &[(bool, &'static str)]) -> bool {
    assert!(CHECKS.iter().any(|(name, _)| *name == check), "add {check:?} to the list of checks");
    let excuse = excuses.iter().find(|(holds, _)| *holds);
    COUNTS.with_borrow_mut(|counts| {
        let count = counts.entry(check).or_default();
        match excuse {
            Some((_, why)) => *count.skipped.entry(why).or_default() += 1,
            None => count.ran += 1,
        }
    });
    excuse.is_some()
}

/// The checks of a group that did not run once.
pub(super) fn never_run(group: Group) -> Vec<&'static str> {
    let has_run = |check| COUNTS.with_borrow(|counts| counts.get(check).is_some_and(|count| count.ran > 0));
    CHECKS.iter().filter(|(check, of)| *of == group && !has_run(*check)).map(|(check, _)| *check).collect()
}

/// The checks that were nearly always skipped.
pub(super) fn rarely_run() -> Vec<&'static str> {
    let allowed = |count: &Count| EXCUSES_BY_CHANCE.max(count.ran * EXCUSES_FOR_A_RUN);
    let is_rare = |count: &Count| count.skipped.values().sum::<u64>() > allowed(count);
    COUNTS
        .with_borrow(|counts| counts.iter().filter(|(_, it)| is_rare(it)).map(|(check, _)| *check).collect())
}

/// Describes the counts with one line for each check, and resets them.
pub(super) fn take_report() -> String {
    let mut report = String::new();
    for (check, count) in COUNTS.take() {
        report += &format!("  {check}: checked {} times", count.ran);
        for (why, times) in count.skipped {
            report += &format!(", skipped {times} times for {why}");
        }
        report.push('\n');
    }
    report
}
