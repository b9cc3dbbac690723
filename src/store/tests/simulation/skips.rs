//! Counts how often each check ran, and why it did not.

use std::cell::RefCell;
use std::collections::BTreeMap;

/// A check must run at least once for this many excuses.
const EXCUSES_FOR_A_RUN: u64 = 9;
/// So many excuses in a row can be chance, since one history repeats its case.
const EXCUSES_BY_CHANCE: u64 = 50;

#[derive(Default)]
struct Count {
    ran: u64,
    skipped: BTreeMap<&'static str, u64>,
}

thread_local! {
    static COUNTS: RefCell<BTreeMap<&'static str, Count>> = RefCell::default();
}

/// Returns whether one of the `excuses` holds for a check that is due, and counts the first that does.
pub(super) fn is_excused(check: &'static str, excuses: &[(bool, &'static str)]) -> bool {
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

/// The checks that were nearly always excused.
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
