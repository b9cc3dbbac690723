//! (tests, feature `fuzzing`) Fuzz targets for all input from disks, peers and users. Each passes bytes to a parser and
//! checks invariants of the result. No target may panic, hang or allocate without bound.
//!
//! `scripts/fuzz` runs the targets under libFuzzer. The tests here run them on the seeds in `fuzz/seeds` and on mutations.

use crate::cli::fuzz as cli;
use crate::config::{self, CoordinatorWords};
use crate::control::{command, metrics_server, reply};
use crate::format::checkpoint;
use crate::format::legacy;
use crate::format::record::Record;
use crate::format::superblock::Superblock;
use crate::fuse::fuzz as fuse;
use crate::ledger::fuzz as ledger;
use crate::percent;
use crate::store::fuzz as store;

/// A fuzz target's name, and the function that takes the input.
pub type Target = (&'static str, fn(&[u8]));

/// All fuzz targets.
pub const TARGETS: [Target; 16] = [
    ("acl", fuse::acl),
    ("checkpoint", checkpoint),
    ("control", control),
    ("coordinator", coordinator),
    ("etcd", ledger::etcd),
    ("handed", fuse::handed),
    ("ioctl", fuse::ioctl),
    ("ledger", ledger::row),
    ("legacy", legacy_record),
    ("mountinfo", cli::mountinfo),
    ("options", cli::options),
    ("order", store::order),
    ("record", record),
    ("scrape", metrics_server::judges),
    ("superblock", superblock),
    ("words", words),
];

/// Fuzzes the decoder of a record's extended attribute.
fn record(bytes: &[u8]) {
    let Ok(record) = Record::decode(bytes) else { return };
    // A record that names another key still decodes. Only the comparison with its file's name rejects it.
    if let Ok(again) = record.encode() {
        assert_eq!(Record::decode(&again).expect("it was made here"), record);
    }
}

/// Fuzzes the parsers of Mooncake's files, bucket indexes and paths.
fn legacy_record(bytes: &[u8]) {
    if let Ok(found) = legacy::locate_bytes(bytes) {
        let end = found.value.offset.checked_add(found.value.bytes);
        assert!(end.is_some_and(|end| end <= bytes.len() as u64), "a value beyond its file");
        if let Ok((tenant, key)) = found.storage_key.owner() {
            let spelled = legacy::StorageKey::scoped(&tenant, &key);
            assert_eq!(spelled.owner().expect("it was made here"), (tenant, key));
        }
    }
    if let Ok(values) = legacy::bucket::read_index_bytes(bytes, u64::MAX) {
        let again = legacy::bucket::read_index_bytes(&legacy::bucket::write_index(&values), u64::MAX);
        assert!(values.is_empty() || again == Ok(values), "it was made here");
    }
    if let Some(place) = legacy::LegacyPath::parse(bytes) {
        place.binds(bytes);
    }
}

/// Fuzzes the checkpoint's decoder. The input gets a valid checksum, so that the decoder goes beyond that check.
fn checkpoint(bytes: &[u8]) {
    let sealed = [bytes, &xxhash_rust::xxh3::xxh3_64(bytes).to_le_bytes()].concat();
    let Ok(mut reader) = checkpoint::Reader::new(&*sealed) else { return };
    while let Ok(Some(piece)) = reader.read_entry_batch(2, |_, _| Ok(())) {
        piece.entries().for_each(drop);
    }
    drop(reader.verify_trailing_checksum());
}

fn superblock(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    if let Ok(found) = Superblock::decode(text) {
        assert_eq!(
            Superblock::decode(&found.encode()).expect("it was made here").storage_id,
            found.storage_id
        );
    }
}

/// Fuzzes the parser of the lines that are written to a control file.
fn control(bytes: &[u8]) {
    for line in command::split_lines(bytes).unwrap_or_default() {
        if let Err(e) = command::parse_line(line, None) {
            // Whatever the input was, the reply must be one line without control characters.
            let reply = reply::failure(&e);
            let sentence = reply.trim_end_matches('\n');
            assert!(!sentence.chars().any(char::is_control), "{sentence:?}");
        }
    }
}

/// Fuzzes the coordinator's settings, as a file and as an option. No message may depend on the password.
fn coordinator(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    let outcome = |text: &str| {
        let mut words = CoordinatorWords::default();
        let read = words.add_file(text);
        read.and_then(|()| words.coordinator()).map_or_else(|e| e.to_string(), |made| format!("{made:?}"))
    };
    let other = |line: &str| match line.split_once('=') {
        Some((name, value)) if name.trim() == "password" && !value.trim().is_empty() => {
            "password=other".into()
        }
        _ => line.to_owned(),
    };
    assert_eq!(outcome(text), outcome(&text.split('\n').map(other).collect::<Vec<_>>().join("\n")));
    drop(text.parse::<CoordinatorWords>().and_then(|words| words.coordinator()));
}

/// Fuzzes the parsers of option values: sizes, durations, percentages, modes and percent-encoded names.
fn words(bytes: &[u8]) {
    let name = percent::encode(bytes);
    assert_eq!(percent::decode(name.as_bytes()).as_deref(), Some(bytes));
    percent::decode(bytes);
    let Ok(word) = std::str::from_utf8(bytes) else { return };
    drop(config::parse_size(word));
    drop(config::parse_duration(word));
    drop(config::parse_ttl(word));
    drop(config::parse_percent(word));
    drop(config::parse_mode(word));
    drop(config::parse_fence_wait(word));
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::{Path, PathBuf};

    use super::*;
    use crate::random::Random;

    /// How many mutated seeds the test gives a target. `options` is slow: it builds the whole tree of commands each time.
    fn mutation_count(target: &str) -> usize {
        if target == "options" { 500 } else { 10_000 }
    }

    fn seeds_of(target: &str) -> Vec<Vec<u8>> {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/seeds").join(target);
        let mut paths: Vec<PathBuf> = fs::read_dir(&dir).unwrap().map(|e| e.unwrap().path()).collect();
        paths.sort();
        let seeds: Vec<_> = paths.iter().map(|path| fs::read(path).unwrap()).collect();
        assert!(seeds.len() >= 3, "{} needs more seeds", dir.display());
        seeds
    }

    /// A copy of a seed with a few changes, as a fuzzer makes them.
    fn mutated(seeds: &[Vec<u8>], random: &mut Random) -> Vec<u8> {
        let mut bytes = seeds[random.below(seeds.len())].clone();
        for _ in 0..1 + random.below(6) {
            let at = random.below(bytes.len() + 1);
            let to = at + random.below(bytes.len() + 1 - at);
            match random.below(8) {
                0 if at < bytes.len() => bytes[at] ^= 1 << random.below(8),
                1 if at < bytes.len() => {
                    bytes[at] = [0, 1, 0x7f, 0x80, 0xff, b'\n', b',', b'='][random.below(8)]
                }
                2 => drop(bytes.drain(at..to.min(at + 16))),
                3 => {
                    let copy = bytes[at..to.min(at + 64)].to_vec();
                    bytes.splice(at..at, copy);
                }
                4 => {
                    let number = [0, 1, u64::MAX, 1 << 31, 1 << 63, random.next()][random.below(6)];
                    let width = [1, 2, 4, 8][random.below(4)].min(bytes.len() - at);
                    bytes[at..at + width].copy_from_slice(&number.to_le_bytes()[..width]);
                }
                5 => bytes.truncate(at),
                6 => {
                    let other = &seeds[random.below(seeds.len())];
                    bytes.truncate(at);
                    bytes.extend_from_slice(&other[random.below(other.len() + 1)..]);
                }
                _ => bytes.insert(at, random.next() as u8),
            }
        }
        bytes
    }

    /// Set `FENCEFS_TEST_SEED` to get other mutations.
    #[test]
    fn every_target_has_seeds_and_stands_changes_of_them() {
        let seed = std::env::var("FENCEFS_TEST_SEED").map_or(1, |seed| seed.parse().unwrap());
        for (name, target) in TARGETS {
            let stands = |bytes: &[u8]| {
                let stood = std::panic::catch_unwind(|| target(bytes)).is_ok();
                assert!(stood, "{name} does not stand \"{}\"", bytes.escape_ascii());
            };
            let seeds = seeds_of(name);
            let mut random = Random(seed);
            seeds.iter().for_each(|seed| stands(seed));
            for _ in 0..mutation_count(name) {
                stands(&mutated(&seeds, &mut random));
            }
        }
    }

    #[test]
    fn no_seed_is_of_a_target_that_is_not_there() {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/seeds");
        for entry in fs::read_dir(dir).unwrap() {
            let name = entry.unwrap().file_name();
            assert!(TARGETS.iter().any(|(target, _)| name == *target), "{name:?}");
        }
    }
}
