//! Round trips of every kind of operation leave every table of the daemon as large as it was.
//!
//! The daemon lists its tables itself (`src/tables/census.rs`), so a new one is compared without a change here.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::harness::{Mount, each_with, wait_until};

type Sizes = BTreeMap<String, usize>;

const FIRST_ROUNDS: usize = 10;
const MORE_ROUNDS: usize = 40;
/// Some rows end by the clock.
const PATIENCE: Duration = Duration::from_secs(30);

/// Tables that keep a history on purpose, by the ends of their names, each with its bound.
const HISTORIES: [(&str, usize); 13] = [
    (".index.missed", 1 << 16),
    (".index.vacancies", 1 << 14),
    (".misses.sample", 1 << 9),
    (".unfinished_listings.0", 1 << 10),
    (".processes.threads", 4096),
    (".processes.writers", 128),
    (".hits.clients.0", 4096),
    (".twins.sent_back", 4096),
    (".tables.latest", 1024),
    (".runs.runs", 1024),
    (".sizing.0.keys", 1 << 15),
    (".sizing.0.free_slots", 1 << 15),
    // For each of six sizes of the cache.
    (".miniatures.values", 6 << 15),
];

/// Tables that are as large as the most that existed at one time, which varies a little.
const PEAKS: [&str; 5] = [".nodes.slots", ".index.free", ".state.idle", ".state.sleeping", ".notes.free"];
/// Arrays with a row for each of `.nodes.slots`, which grow by doubling.
const BY_SLOT: [&str; 2] = [".links.entries", ".traffic.unread"];

pub(crate) fn sizes(m: &Mount) -> Sizes {
    let directories = m.shell("find $R -name .fencefs -prune -o -type d -print").ok().lines().count();
    m.wait_for_rest();
    let mut json = vec![0; 1 << 16];
    let length = rustix::fs::getxattr(&m.mnt, "user.fencefs.tables", &mut json[..]).unwrap();
    let mut sizes: Sizes = serde_json::from_slice(&json[..length]).unwrap();
    // A directory that exists has a row from a listing until its next change.
    let listed = sizes.get_mut("fs.shared.cache.listed").unwrap();
    *listed = listed.saturating_sub(directories);
    // The shards of a tenant are bounded, and appear one by one.
    let files = m.shell("find $S -not -path \"$S/data/t/*/*/*\" -o -not -type d | wc -l").ok();
    sizes.insert("the store's files".to_owned(), files.trim().parse().unwrap());
    sizes
}

fn most_rows(table: &str, before: usize) -> usize {
    match HISTORIES.iter().find(|(end, _)| table.ends_with(end)) {
        Some((_, bound)) => *bound,
        None if PEAKS.iter().any(|end| table.ends_with(end)) => before + MORE_ROUNDS - 1,
        None if BY_SLOT.iter().any(|end| table.ends_with(end)) => 2 * (before + MORE_ROUNDS),
        None => before,
    }
}

#[test]
fn no_table_grows_with_round_trips() {
    each_with(
        |builder| builder.arg("--supervise").longer_by(PATIENCE),
        |m| {
            let daemon = m.pid();
            let mut engine = m.peer();
            engine.run(include_str!("../engines/lending.py"));
            engine.run(include_str!("round_trips.py"));
            engine.run(&format!("run_rounds({FIRST_ROUNDS})"));
            let mut grown = sizes(m);
            assert!(grown.len() > 150, "{grown:#?}");
            engine.run(&format!("run_rounds({MORE_ROUNDS})"));
            let mut after = sizes(m);
            // A table may not have existed before.
            after.keys().for_each(|table| _ = grown.entry(table.clone()).or_default());
            wait_until(PATIENCE, || {
                after = sizes(m);
                grown.retain(|table, before| {
                    after.get(table).is_some_and(|rows| *rows > most_rows(table, *before))
                });
                grown.is_empty()
            });
            assert_eq!(m.pid(), daemon, "a new daemon begins with other tables");
            let shown = grown.iter().map(|(table, before)| format!("{table}: {before} -> {}", after[table]));
            assert!(grown.is_empty(), "{:#?}", shown.collect::<Vec<_>>());
        },
    );
}
