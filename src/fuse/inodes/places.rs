//! An earlier daemon's journal of inode numbers, indexed by number and by *place*, which is a parent and a name.
//!
//! Clients wait while this index is built. So it allocates nothing for a line, and asks neither the store
//! nor the kernel.

use std::collections::HashMap;
use std::hash::BuildHasher;
use std::ops::Range;

use hashbrown::DefaultHashBuilder;

use super::lines::{InodeJournalLine, JournalParentAndName};
use super::open_files::OpenFileLines;
use super::searches::LookupUsersByDirectory;
use super::unfinished::{OldAndNewDirectoryPath, UnfinishedPuts};
use crate::long_step::{LongStep, LongStepKind};

const LINES_PER_PROGRESS_REPORT: usize = 1 << 14;

/// The index of an entry. Entries are in the order of their lines in the journal.
pub(super) type JournalEntryIndex = u32;

/// The last known place (parent and name) of each directory's inode number. Each place has at most one number.
#[derive(Debug, Default)]
pub(super) struct JournalDirectoryIndex {
    /// The lines of all entries, one after another.
    text: String,
    entries: Vec<JournalDirectoryEntry>,
    hasher: DefaultHashBuilder,
    by_number: JournalEntryHashTable,
    by_place: JournalEntryHashTable,
}

tables!(JournalDirectoryIndex { entries, by_number, by_place });

#[derive(Debug)]
struct JournalDirectoryEntry {
    number: u64,
    parent: u64,
    /// Where the line ends in the text.
    end: usize,
    word_bytes: u32,
    is_current: bool,
}

impl JournalDirectoryEntry {
    fn parent_and_name<'a>(&self, text: &'a str) -> (u64, &'a str) {
        let newline = self.end - 1;
        (self.parent, &text[newline - self.word_bytes as usize..newline])
    }
}

/// What an earlier daemon's inode journal says besides the parents and names of directories.
#[derive(Default)]
pub(super) struct NonDirectoryJournalEntries<'a> {
    /// The files that were open.
    pub(super) files: HashMap<u64, JournalParentAndName<'a>>,
    pub(super) open_files: OpenFileLines,
    /// The targets of the renames that the journal shows as begun but not ended.
    pub(super) moving: HashMap<u64, JournalParentAndName<'a>>,
    /// The entries with the old parents and names of renamed directories.
    pub(super) origins: Vec<JournalEntryIndex>,
    pub(super) refused_opens: Vec<(u32, i32)>,
    pub(super) searches: LookupUsersByDirectory,
    pub(super) puts: UnfinishedPuts,
    /// The renames of directories that have a `PutsMoving` line but no `PutsSettled` line.
    unsettled: Vec<OldAndNewDirectoryPath>,
}

impl JournalDirectoryIndex {
    pub(super) fn read(text: &str) -> (JournalDirectoryIndex, NonDirectoryJournalEntries<'_>) {
        let step = LongStep::begin(LongStepKind::Inheriting);
        let mut places = JournalDirectoryIndex {
            text: String::with_capacity(text.len()),
            ..JournalDirectoryIndex::default()
        };
        let mut others = Vec::new();
        for (line, count) in text.split_inclusive('\n').zip(1..) {
            match InodeJournalLine::parse(line) {
                Some(InodeJournalLine::At(number, place)) if place.is_directory => {
                    places.push(line, number, &place)
                }
                Some(InodeJournalLine::Cached(_)) | None => {}
                Some(other) => others.push((other, places.end())),
            }
            if count % LINES_PER_PROGRESS_REPORT == 0 {
                step.advance(LINES_PER_PROGRESS_REPORT);
            }
        }
        for first in (0..places.end()).step_by(LINES_PER_PROGRESS_REPORT) {
            places.add_to_hash_tables(
                first..places.end().min(first + LINES_PER_PROGRESS_REPORT as JournalEntryIndex),
            );
            step.advance(LINES_PER_PROGRESS_REPORT);
        }
        let mut notes = NonDirectoryJournalEntries::default();
        for (line, end) in others {
            places.replay_line_that_adds_no_directory(line, end, &mut notes);
        }
        notes.moving.retain(|number, _| places.find_by_inode_number(*number).is_some());
        notes.puts.copy_puts_for_interrupted_renames(&notes.unsettled);
        (places, notes)
    }

    /// Replays an inode journal line that adds no directory. `end` is the number of directory entries before that line.
    fn replay_line_that_adds_no_directory<'a>(
        &mut self,
        line: InodeJournalLine<'a>,
        end: JournalEntryIndex,
        notes: &mut NonDirectoryJournalEntries<'a>,
    ) {
        match line {
            InodeJournalLine::At(number, place) => _ = notes.files.insert(number, place),
            InodeJournalLine::Moving(number, place) => {
                let Some(origin) = self.entries_with_number(number).find(|at| *at < end) else { return };
                notes.origins.push(origin);
                if self.is_current(origin) {
                    notes.moving.insert(number, place);
                }
            }
            InodeJournalLine::Gone(number) => {
                if let Some(at) = self.find_by_inode_number(number).filter(|at| *at < end) {
                    self.entries[at as usize].is_current = false;
                }
            }
            InodeJournalLine::Open(file) => _ = notes.open_files.insert(file.number, file),
            InodeJournalLine::Closed(number) => _ = notes.open_files.remove(&number),
            InodeJournalLine::Refused { tid, flags } => notes.refused_opens.push((tid, flags)),
            InodeJournalLine::Searched(number, user) => _ = notes.searches.add(number, user),
            InodeJournalLine::Put(name, put) => notes.puts.set(name, put),
            InodeJournalLine::PutsMoving(paths) => notes.unsettled.push(paths),
            InodeJournalLine::PutsSettled(paths) => notes.unsettled.retain(|other| *other != paths),
            InodeJournalLine::Cached(_) => {}
        }
    }

    /// Gives the directory with this inode number a new parent and name.
    pub(super) fn set_parent_and_name(&mut self, number: u64, place: &JournalParentAndName<'_>) {
        self.push(&InodeJournalLine::At(number, place.clone()).to_string(), number, place);
        self.add_to_hash_tables(self.end() - 1..self.end());
    }

    fn push(&mut self, line: &str, number: u64, place: &JournalParentAndName<'_>) {
        self.text.push_str(line);
        let word_bytes = place.word.len() as u32;
        self.entries.push(JournalDirectoryEntry {
            number,
            parent: place.parent,
            end: self.text.len(),
            word_bytes,
            is_current: true,
        });
        self.by_number.push(self.hasher.hash_one(number));
        self.by_place.push(self.hasher.hash_one((place.parent, &*place.word)));
    }

    /// Adds entries to both hash tables. Each supersedes the older entry with the same inode number, or parent and name.
    fn add_to_hash_tables(&mut self, new: Range<JournalEntryIndex>) {
        self.by_number.link_into_buckets(new.clone());
        self.by_place.link_into_buckets(new.clone());
        for at in new {
            let of_number =
                self.by_number.older_with_same_hash(at).find(|old| self.number(*old) == self.number(at));
            let of_place = self
                .by_place
                .older_with_same_hash(at)
                .find(|old| self.parent_and_name(*old) == self.parent_and_name(at));
            for old in [of_number, of_place].into_iter().flatten() {
                self.entries[old as usize].is_current = false;
            }
        }
    }

    /// The journal's entries with this inode number, the newest first.
    fn entries_with_number(&self, number: u64) -> impl Iterator<Item = JournalEntryIndex> {
        self.by_number.with_hash(self.hasher.hash_one(number)).filter(move |at| self.number(*at) == number)
    }

    /// The position after the last entry.
    pub(super) fn end(&self) -> JournalEntryIndex {
        self.entries.len() as JournalEntryIndex
    }

    /// Whether no later line has outdated an entry.
    pub(super) fn is_current(&self, at: JournalEntryIndex) -> bool {
        self.entries[at as usize].is_current
    }

    pub(super) fn find_by_inode_number(&self, number: u64) -> Option<JournalEntryIndex> {
        self.entries_with_number(number).next().filter(|at| self.is_current(*at))
    }

    pub(super) fn find_by_parent_and_name(&self, place: (u64, &str)) -> Option<JournalEntryIndex> {
        let found = self
            .by_place
            .with_hash(self.hasher.hash_one(place))
            .find(|at| self.parent_and_name(*at) == place);
        found.filter(|at| self.is_current(*at))
    }

    pub(super) fn number(&self, at: JournalEntryIndex) -> u64 {
        self.entries[at as usize].number
    }

    /// The parent's number, and the percent-encoded name.
    pub(super) fn parent_and_name(&self, at: JournalEntryIndex) -> (u64, &str) {
        self.entries[at as usize].parent_and_name(&self.text)
    }

    pub(super) fn line(&self, at: JournalEntryIndex) -> &str {
        let begin = at.checked_sub(1).map_or(0, |before| self.entries[before as usize].end);
        &self.text[begin..self.entries[at as usize].end]
    }
}

/// A hash table whose buckets are chains of positions, the newest first.
///
/// Filling it takes no branch that depends on a bucket, so the processor fetches many buckets at once.
/// An ordinary table waits for memory at each insertion.
#[derive(Debug, Default)]
struct JournalEntryHashTable {
    heads: Vec<JournalEntryIndex>,
    /// For each position, its hash and the next position of its chain.
    links: Vec<(u32, JournalEntryIndex)>,
}

tables!(JournalEntryHashTable { heads, links });

const CHAIN_END: JournalEntryIndex = JournalEntryIndex::MAX;

impl JournalEntryHashTable {
    fn push(&mut self, hash: u64) {
        self.links.push((hash as u32, CHAIN_END));
    }

    fn link_into_buckets(&mut self, new: Range<JournalEntryIndex>) {
        if self.heads.is_empty() {
            self.heads = vec![CHAIN_END; (2 * self.links.len()).next_power_of_two()];
        }
        let mask = self.heads.len() - 1;
        for at in new {
            let (hash, next) = &mut self.links[at as usize];
            *next = std::mem::replace(&mut self.heads[*hash as usize & mask], at);
        }
    }

    fn with_hash(&self, hash: u64) -> impl Iterator<Item = JournalEntryIndex> {
        let head = self.heads.get(hash as usize & self.heads.len().saturating_sub(1));
        self.walk_chain(head.copied().unwrap_or(CHAIN_END), hash as u32)
    }

    /// The older positions that have the hash of `at`.
    fn older_with_same_hash(&self, at: JournalEntryIndex) -> impl Iterator<Item = JournalEntryIndex> {
        let (hash, next) = self.links[at as usize];
        self.walk_chain(next, hash)
    }

    fn walk_chain(
        &self,
        mut next: JournalEntryIndex,
        wanted: u32,
    ) -> impl Iterator<Item = JournalEntryIndex> {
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
pub(in crate::fuse) fn check_journal_round_trip(text: &str) {
    for line in text.split_inclusive('\n').filter_map(InodeJournalLine::parse) {
        assert_eq!(InodeJournalLine::parse(&line.to_string()), Some(line));
    }
    let (places, _) = JournalDirectoryIndex::read(text);
    for at in (0..places.end()).filter(|at| places.is_current(*at)) {
        assert_eq!(places.find_by_inode_number(places.number(at)), Some(at));
        assert_eq!(places.find_by_parent_and_name(places.parent_and_name(at)), Some(at));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn current(text: &str) -> String {
        check_journal_round_trip(text);
        let (places, _) = JournalDirectoryIndex::read(text);
        (0..places.end()).filter(|at| places.is_current(*at)).map(|at| places.line(at)).collect()
    }

    #[test]
    fn the_last_word_counts() {
        assert_eq!(current("d 5 1 a\nx 5\n"), "");
        assert_eq!(current("d 5 1 a\nx 5\nd 5 1 b\n"), "d 5 1 b\n");
        // A directory that is made again displaces the old number, also if that is invalidated only later.
        assert_eq!(current("d 5 1 a\nd 6 1 a\n"), "d 6 1 a\n");
        assert_eq!(current("d 5 1 a\nd 6 1 a\nx 5\n"), "d 6 1 a\n");
        assert_eq!(current("d 5 1 a\nm 5 1 b\nd 5 1 b\nd 6 1 a\n"), "d 5 1 b\nd 6 1 a\n");
    }
}
