//! The text of a journal, indexed by number and by place.
//!
//! Clients wait while this index is built. So it allocates nothing for a line, and asks neither the store
//! nor the kernel.

use std::collections::HashMap;
use std::hash::BuildHasher;

use hashbrown::{DefaultHashBuilder, HashTable};

use super::lines::{JournalPlace, Line};
use crate::long_step::{LongStep, Phase};

const LINES_PER_REPORT: usize = 1 << 14;

/// Counts the entries in the order of their lines.
pub(super) type Position = u32;

/// The last known place of each number. A place has one number.
#[derive(Debug, Default)]
pub(super) struct Places {
    /// The lines of all entries, one after another.
    text: String,
    entries: Vec<Entry>,
    hasher: DefaultHashBuilder,
    /// The last entry of each number, and of each place. Either may be outdated.
    by_number: HashTable<Position>,
    by_place: HashTable<Position>,
}

#[derive(Debug)]
struct Entry {
    number: u64,
    parent: u64,
    /// Where the line ends in the text.
    end: usize,
    word_bytes: u32,
    is_current: bool,
}

impl Entry {
    fn place<'a>(&self, text: &'a str) -> (u64, &'a str) {
        let newline = self.end - 1;
        (self.parent, &text[newline - self.word_bytes as usize..newline])
    }
}

/// What a journal says besides the places of directories.
#[derive(Default)]
pub(super) struct Notes<'a> {
    /// The files that were open.
    pub(super) files: HashMap<u64, JournalPlace<'a>>,
    /// The targets of moves whose end was not noted.
    pub(super) moving: HashMap<u64, JournalPlace<'a>>,
    /// Where moves began.
    pub(super) origins: Vec<Position>,
    pub(super) refused_opens: Vec<(u32, i32)>,
}

impl Places {
    pub(super) fn read(text: &str) -> (Places, Notes<'_>) {
        let step = LongStep::begin(Phase::Inheriting);
        let lines = text.bytes().filter(|byte| *byte == b'\n').count();
        let mut places = Places {
            text: String::with_capacity(text.len()),
            entries: Vec::with_capacity(lines),
            hasher: DefaultHashBuilder::default(),
            by_number: HashTable::with_capacity(lines),
            by_place: HashTable::with_capacity(lines),
        };
        let mut notes = Notes::default();
        for (line, count) in text.split_inclusive('\n').zip(1..) {
            places.apply(line, &mut notes);
            if count % LINES_PER_REPORT == 0 {
                step.advance(LINES_PER_REPORT);
            }
        }
        notes.moving.retain(|number, _| places.of_number(*number).is_some());
        (places, notes)
    }

    fn apply<'a>(&mut self, line: &'a str, notes: &mut Notes<'a>) {
        match Line::parse(line) {
            Some(Line::At(number, place)) if place.is_directory => {
                if !notes.moving.is_empty() {
                    notes.moving.remove(&number);
                }
                self.push(line, number, &place);
            }
            Some(Line::At(number, place)) => _ = notes.files.insert(number, place),
            Some(Line::Moving(number, place)) => {
                notes.origins.extend(self.of_number(number));
                notes.moving.insert(number, place);
            }
            Some(Line::Gone(number)) => {
                if let Some(at) = self.of_number(number) {
                    self.entries[at as usize].is_current = false;
                }
            }
            Some(Line::Refused { tid, flags }) => notes.refused_opens.push((tid, flags)),
            Some(Line::Cached(_)) | None => {}
        }
    }

    /// Gives a number a new place.
    pub(super) fn put(&mut self, number: u64, place: &JournalPlace<'_>) {
        self.push(&Line::At(number, place.clone()).to_string(), number, place);
    }

    fn push(&mut self, line: &str, number: u64, place: &JournalPlace<'_>) {
        let new = self.end();
        let Places { text, entries, hasher, by_number, by_place } = self;
        text.push_str(line);
        let word_bytes = place.word.len() as u32;
        entries.push(Entry { number, parent: place.parent, end: text.len(), word_bytes, is_current: true });
        let of_number = replace(by_number, hasher, new, |at| entries[at as usize].number);
        let of_place = replace(by_place, hasher, new, |at| entries[at as usize].place(text));
        for old in [of_number, of_place].into_iter().flatten() {
            entries[old as usize].is_current = false;
        }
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
        let found = self.by_number.find(self.hasher.hash_one(number), |at| self.number(*at) == number);
        found.copied().filter(|at| self.is_current(*at))
    }

    pub(super) fn of_place(&self, place: (u64, &str)) -> Option<Position> {
        let found = self.by_place.find(self.hasher.hash_one(place), |at| self.place(*at) == place);
        found.copied().filter(|at| self.is_current(*at))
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

/// Enters `new` into a table, and returns the position that had the same key.
fn replace<K: std::hash::Hash + Eq>(
    table: &mut HashTable<Position>,
    hasher: &DefaultHashBuilder,
    new: Position,
    key_of: impl Fn(Position) -> K,
) -> Option<Position> {
    let key = key_of(new);
    let entry =
        table.entry(hasher.hash_one(&key), |at| key_of(*at) == key, |at| hasher.hash_one(key_of(*at)));
    let old = std::mem::replace(entry.or_insert(new).get_mut(), new);
    (old != new).then_some(old)
}

/// (fuzzing) Writes down again what can be read of a text.
#[cfg(any(test, feature = "fuzzing"))]
pub(in crate::fuse) fn rewrites(text: &str) {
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
        rewrites(text);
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
