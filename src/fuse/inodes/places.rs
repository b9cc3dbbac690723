//! The text of a journal, indexed by number and by place.
//!
//! Clients wait while this index is built. So it allocates nothing for a line, and asks neither the store
//! nor the kernel.

use std::collections::HashMap;
use std::hash::BuildHasher;
use std::ops::Range;

use hashbrown::DefaultHashBuilder;

use super::lines::{JournalPlace, Line};
use super::searches::Searches;
use super::unfinished::{DirectoryMove, UnfinishedPuts};
use crate::long_step::{LongStep, Phase};

const LINES_PER_REPORT: usize = 1 << 14;

/// The index of an entry. Entries are in the order of their lines in the journal.
pub(super) type Position = u32;

/// The last known place (parent and name) of each directory's inode number. Each place has at most one number.
#[derive(Debug, Default)]
pub(super) struct Places {
    /// The lines of all entries, one after another.
    text: String,
    entries: Vec<PlaceEntry>,
    hasher: DefaultHashBuilder,
    by_number: HashChains,
    by_place: HashChains,
}

tables!(Places { entries, by_number, by_place });

#[derive(Debug)]
struct PlaceEntry {
    number: u64,
    parent: u64,
    /// Where the line ends in the text.
    end: usize,
    word_bytes: u32,
    is_current: bool,
}

impl PlaceEntry {
    fn place<'a>(&self, text: &'a str) -> (u64, &'a str) {
        let newline = self.end - 1;
        (self.parent, &text[newline - self.word_bytes as usize..newline])
    }
}

/// What a journal says besides the places of directories.
#[derive(Default)]
pub(super) struct JournalNotes<'a> {
    /// The files that were open.
    pub(super) files: HashMap<u64, JournalPlace<'a>>,
    /// The targets of the renames that the journal shows as begun but not ended.
    pub(super) moving: HashMap<u64, JournalPlace<'a>>,
    /// The entries with the old places of renamed directories.
    pub(super) origins: Vec<Position>,
    pub(super) refused_opens: Vec<(u32, i32)>,
    pub(super) searches: Searches,
    pub(super) puts: UnfinishedPuts,
    /// The renames of directories that have a `PutsMoving` line but no `PutsSettled` line.
    unsettled: Vec<DirectoryMove>,
}

impl Places {
    pub(super) fn read(text: &str) -> (Places, JournalNotes<'_>) {
        let step = LongStep::begin(Phase::Inheriting);
        let mut places = Places { text: String::with_capacity(text.len()), ..Places::default() };
        let mut others = Vec::new();
        for (line, count) in text.split_inclusive('\n').zip(1..) {
            match Line::parse(line) {
                Some(Line::At(number, place)) if place.is_directory => places.push(line, number, &place),
                Some(Line::Cached(_)) | None => {}
                Some(other) => others.push((other, places.end())),
            }
            if count % LINES_PER_REPORT == 0 {
                step.advance(LINES_PER_REPORT);
            }
        }
        for first in (0..places.end()).step_by(LINES_PER_REPORT) {
            places.index(first..places.end().min(first + LINES_PER_REPORT as Position));
            step.advance(LINES_PER_REPORT);
        }
        let mut notes = JournalNotes::default();
        for (line, end) in others {
            places.apply(line, end, &mut notes);
        }
        notes.moving.retain(|number, _| places.of_number(*number).is_some());
        notes.puts.copy_for_all(&notes.unsettled);
        (places, notes)
    }

    /// Applies a line that gives no directory's place, and that follows the entries before `end`.
    fn apply<'a>(&mut self, line: Line<'a>, end: Position, notes: &mut JournalNotes<'a>) {
        match line {
            Line::At(number, place) => _ = notes.files.insert(number, place),
            Line::Moving(number, place) => {
                let Some(origin) = self.with_number(number).find(|at| *at < end) else { return };
                notes.origins.push(origin);
                if self.is_current(origin) {
                    notes.moving.insert(number, place);
                }
            }
            Line::Gone(number) => {
                if let Some(at) = self.of_number(number).filter(|at| *at < end) {
                    self.entries[at as usize].is_current = false;
                }
            }
            Line::Refused { tid, flags } => notes.refused_opens.push((tid, flags)),
            Line::Searched(number, user) => _ = notes.searches.add(number, user),
            Line::Put(name, put) => notes.puts.set(name, put),
            Line::PutsMoving(paths) => notes.unsettled.push(paths),
            Line::PutsSettled(paths) => notes.unsettled.retain(|other| *other != paths),
            Line::Cached(_) => {}
        }
    }

    /// Gives a number a new place.
    pub(super) fn put(&mut self, number: u64, place: &JournalPlace<'_>) {
        self.push(&Line::At(number, place.clone()).to_string(), number, place);
        self.index(self.end() - 1..self.end());
    }

    fn push(&mut self, line: &str, number: u64, place: &JournalPlace<'_>) {
        self.text.push_str(line);
        let word_bytes = place.word.len() as u32;
        self.entries.push(PlaceEntry {
            number,
            parent: place.parent,
            end: self.text.len(),
            word_bytes,
            is_current: true,
        });
        self.by_number.push(self.hasher.hash_one(number));
        self.by_place.push(self.hasher.hash_one((place.parent, &*place.word)));
    }

    /// Links new entries into both hash tables. Each outdates the previous entry with the same number or the same place.
    fn index(&mut self, new: Range<Position>) {
        self.by_number.link(new.clone());
        self.by_place.link(new.clone());
        for at in new {
            let of_number = self.by_number.before(at).find(|old| self.number(*old) == self.number(at));
            let of_place = self.by_place.before(at).find(|old| self.place(*old) == self.place(at));
            for old in [of_number, of_place].into_iter().flatten() {
                self.entries[old as usize].is_current = false;
            }
        }
    }

    /// The entries of a number, the newest first.
    fn with_number(&self, number: u64) -> impl Iterator<Item = Position> {
        self.by_number.with_hash(self.hasher.hash_one(number)).filter(move |at| self.number(*at) == number)
    }

    /// The position after the last entry.
    pub(super) fn end(&self) -> Position {
        self.entries.len() as Position
    }

    /// Whether no later line has outdated an entry.
    pub(super) fn is_current(&self, at: Position) -> bool {
        self.entries[at as usize].is_current
    }

    pub(super) fn of_number(&self, number: u64) -> Option<Position> {
        self.with_number(number).next().filter(|at| self.is_current(*at))
    }

    pub(super) fn of_place(&self, place: (u64, &str)) -> Option<Position> {
        let found = self.by_place.with_hash(self.hasher.hash_one(place)).find(|at| self.place(*at) == place);
        found.filter(|at| self.is_current(*at))
    }

    pub(super) fn number(&self, at: Position) -> u64 {
        self.entries[at as usize].number
    }

    /// The parent's number, and the percent-encoded name.
    pub(super) fn place(&self, at: Position) -> (u64, &str) {
        self.entries[at as usize].place(&self.text)
    }

    pub(super) fn line(&self, at: Position) -> &str {
        let begin = at.checked_sub(1).map_or(0, |before| self.entries[before as usize].end);
        &self.text[begin..self.entries[at as usize].end]
    }
}

/// A hash table whose buckets are chains of positions, the newest first.
///
/// Filling it takes no branch that depends on a bucket, so the processor fetches many buckets at once.
/// An ordinary table waits for memory at each insertion.
#[derive(Debug, Default)]
struct HashChains {
    heads: Vec<Position>,
    /// For each position, its hash and the next position of its chain.
    links: Vec<(u32, Position)>,
}

tables!(HashChains { heads, links });

const CHAIN_END: Position = Position::MAX;

impl HashChains {
    fn push(&mut self, hash: u64) {
        self.links.push((hash as u32, CHAIN_END));
    }

    fn link(&mut self, new: Range<Position>) {
        if self.heads.is_empty() {
            self.heads = vec![CHAIN_END; (2 * self.links.len()).next_power_of_two()];
        }
        let mask = self.heads.len() - 1;
        for at in new {
            let (hash, next) = &mut self.links[at as usize];
            *next = std::mem::replace(&mut self.heads[*hash as usize & mask], at);
        }
    }

    fn with_hash(&self, hash: u64) -> impl Iterator<Item = Position> {
        let head = self.heads.get(hash as usize & self.heads.len().saturating_sub(1));
        self.follow(head.copied().unwrap_or(CHAIN_END), hash as u32)
    }

    /// The older positions that have the hash of `at`.
    fn before(&self, at: Position) -> impl Iterator<Item = Position> {
        let (hash, next) = self.links[at as usize];
        self.follow(next, hash)
    }

    fn follow(&self, mut next: Position, wanted: u32) -> impl Iterator<Item = Position> {
        std::iter::from_fn(move || {
            loop {
                let (hash, older) = *self.links.get(next as usize)?;
                let at = std::mem::replace(&mut next, older);
                if hash == wanted {
                    return Some(at);
                }
            }
        })
    }
}

/// A fuzz target: parses any text as a journal, and checks that its lines round-trip and that its index is consistent.
#[cfg(any(test, feature = "fuzzing"))]
pub(in crate::fuse) fn check_round_trip(text: &str) {
    for line in text.split_inclusive('\n').filter_map(Line::parse) {
        assert_eq!(Line::parse(&line.to_string()), Some(line));
    }
    let (places, _) = Places::read(text);
    for at in (0..places.end()).filter(|at| places.is_current(*at)) {
        assert_eq!(places.of_number(places.number(at)), Some(at));
        assert_eq!(places.of_place(places.place(at)), Some(at));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn current(text: &str) -> String {
        check_round_trip(text);
        let (places, _) = Places::read(text);
        (0..places.end()).filter(|at| places.is_current(*at)).map(|at| places.line(at)).collect()
    }

    #[test]
    fn the_last_word_counts() {
        assert_eq!(current("d 5 1 a\nx 5\n"), "");
        assert_eq!(current("d 5 1 a\nx 5\nd 5 1 b\n"), "d 5 1 b\n");
        // A directory that is made again displaces the old number, also if that is struck only later.
        assert_eq!(current("d 5 1 a\nd 6 1 a\n"), "d 6 1 a\n");
        assert_eq!(current("d 5 1 a\nd 6 1 a\nx 5\n"), "d 6 1 a\n");
        assert_eq!(current("d 5 1 a\nm 5 1 b\nd 5 1 b\nd 6 1 a\n"), "d 5 1 b\nd 6 1 a\n");
    }
}
