//! The journal tells the next daemon which inode numbers the kernel has. It is always current, since a daemon may crash.
//!
//! It is a file in memory that the supervisor owns. Wherever a crash cuts it off, each number stands for the right
//! directory or for none. So a line is written before the kernel gets a number, before and after a directory moves, and
//! before a deletion is reported. Open files are added at the end, in a clean hand-over.
//!
//! Without the FUSE epoch (before Linux 6.16), every inode is listed too, and the next daemon invalidates them one by one.
//!
//! When most lines are outdated, a *rewrite* appends the valid ones again, a few with each change. The text then begins at
//! the first repeated line.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::fs::File;
use std::ops::Bound;
use std::os::unix::fs::FileExt;
use std::sync::atomic::Ordering;

use parking_lot::{Mutex, MutexGuard};
use rustix::fs::{FallocateFlags, fallocate};

use super::Inodes;
use super::inherited::AdoptionState;
use super::lines::{self, JournalPlace, Line};
use super::places::Position;
use super::postponed::{self, Postponed};
use super::searches::Searches;
use crate::error::Result;
use crate::fuse::writes::EntryName;
use crate::long_step::{LongStep, Phase};
use crate::store::{NOWHERE, NodeId, User};

/// The file begins with the offset of its text. So one small write replaces the text atomically.
const HEAD_BYTES: u64 = 8;
/// Where the text begins at the earliest. Before it are the notes of `takeover/backing_notes.rs` and the page of `postponed.rs`.
const TEXT_START: u64 = postponed::PAGE_END;
/// A rewrite begins when the journal has this many lines more than twice its valid ones.
const MOST_IDLE_LINES: usize = 4096;
/// The lines that one step of a rewrite repeats. Look-ups wait meanwhile.
const REPEATED_AT_ONCE: usize = 256;
/// Most lines are shorter than this.
const USUAL_LINE_BYTES: usize = 128;

/// The journal's file, and the state of its text.
#[derive(Debug)]
pub(super) struct Journal {
    file: File,
    length: u64,
    lines: usize,
    postponed: Postponed,
    /// The directories that this daemon has added to the inherited ones.
    directories: BTreeSet<NodeId>,
    /// The nodes that the kernel may have cached. `None` if the kernel supports the FUSE epoch, and so needs no list.
    cached: Option<BTreeSet<NodeId>>,
    /// How many directories are being renamed. No line is repeated meanwhile, since it might name the old place.
    moving: usize,
    pub(super) searches: Searches,
    rewrite: Option<Rewrite>,
    /// The last line is written, so the background thread must add none.
    pub(super) has_ended: bool,
}

tables!(Journal { directories, cached, searches });

/// The progress of a rewrite.
#[derive(Debug, Clone, Copy)]
struct Rewrite {
    /// The offset of the new text. The old text stays valid until the new one is complete.
    begin: u64,
    /// The next inherited directory to repeat. These come first, so the oldest stay in front.
    inherited: Position,
    /// The last directory, and the last node of `Journal::cached`, whose line was repeated.
    directory: NodeId,
    cached: NodeId,
    /// The sequence number of the last unfinished put whose line was repeated.
    put: u64,
}

/// Returns the next batch of nodes after `last`, and advances `last`.
fn next_after(nodes: &BTreeSet<NodeId>, last: &mut NodeId) -> Vec<NodeId> {
    let after = nodes.range((Bound::Excluded(*last), Bound::Unbounded));
    after.take(REPEATED_AT_ONCE).copied().inspect(|id| *last = *id).collect()
}

fn text_of(lines: &[Line<'_>]) -> String {
    let mut text = String::with_capacity(lines.len() * USUAL_LINE_BYTES);
    for line in lines {
        let _never_fails = write!(text, "{line}");
    }
    text
}

/// Reads the journal that an earlier daemon has left, including its postponed lines.
pub(in crate::fuse) fn read(file: &File) -> std::io::Result<String> {
    Ok(read_last(file, u64::MAX)? + &postponed::unwritten(file)?)
}

/// Whether the last daemon has ended its journal, as it does in a clean hand-over.
pub(in crate::fuse) fn has_ended(file: &File) -> bool {
    read_last(file, 128).is_ok_and(|text| lines::cookies_of(&text).is_some())
}

/// Erases what is between the head and [`TEXT_START`], where a daemon up to version 0.7 had its text.
/// That includes the page of postponed lines, so this must come before the first request.
pub(in crate::fuse) fn erase_before_text(file: &File) -> std::io::Result<()> {
    erase(file, HEAD_BYTES..TEXT_START)
}

fn erase(file: &File, bytes: std::ops::Range<u64>) -> std::io::Result<()> {
    if bytes.is_empty() {
        return Ok(());
    }
    let unused = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    Ok(fallocate(file, unused, bytes.start, bytes.end - bytes.start)?)
}

fn read_last(file: &File, most_bytes: u64) -> std::io::Result<String> {
    let length = file.metadata()?.len();
    if length < HEAD_BYTES {
        return Ok(String::new());
    }
    let mut head = [0; HEAD_BYTES as usize];
    file.read_exact_at(&mut head, 0)?;
    let begin = u64::from_le_bytes(head).clamp(length.saturating_sub(most_bytes), length);
    let mut text = vec![0; (length - begin) as usize];
    file.read_exact_at(&mut text, begin)?;
    Ok(String::from_utf8(text).unwrap_or_else(|e| String::from_utf8_lossy(e.as_bytes()).into_owned()))
}

impl Journal {
    pub(super) fn new(file: File) -> Self {
        let length = file.metadata().map_or(0, |meta| meta.len()).max(TEXT_START);
        let unwritten = postponed::unwritten(&file).unwrap_or_default();
        let mut journal = Journal {
            postponed: Postponed::new(&file),
            file,
            length,
            lines: 0,
            directories: BTreeSet::new(),
            cached: None,
            moving: 0,
            searches: Searches::default(),
            rewrite: None,
            has_ended: false,
        };
        journal.append(&unwritten);
        journal
    }

    fn write(&mut self, lines: &[Line<'_>]) {
        self.lines += lines.len();
        self.append(&text_of(lines));
    }

    /// Notes changes of the unfinished puts.
    pub(super) fn note_puts(&mut self, lines: &[Line<'_>]) {
        if self.has_ended {
            return;
        }
        let text = text_of(lines);
        self.lines += lines.len();
        if !self.postponed.push(self.length, &text) {
            self.append(&text);
        }
    }

    fn append(&mut self, text: &str) {
        let text = self.postponed.take() + text;
        if let Err(e) = self.file.write_all_at(text.as_bytes(), self.length) {
            log::warn!(
                "cannot record an open file for the next daemon ({e}): after a hand-over, programs may \
                 have to reopen their files"
            );
        }
        self.length += text.len() as u64;
    }

    /// Drops the text before `begin`.
    fn begin_at(&mut self, begin: u64) {
        let replaced = self.file.write_all_at(&begin.to_le_bytes(), 0);
        if let Err(e) = replaced.and_then(|()| erase(&self.file, TEXT_START..begin)) {
            log::warn!("cannot update the list of open files for the next daemon ({e})");
        }
    }
}

impl Inodes {
    pub(super) fn lock_journal(&self) -> Option<MutexGuard<'_, Journal>> {
        self.journal.as_ref().map(Mutex::lock)
    }

    fn place_of(&self, id: NodeId, is_directory: bool) -> Option<JournalPlace<'static>> {
        let (parent, name) = self.tree.place(id).ok()?;
        Some(JournalPlace::new(is_directory, self.number(parent).0, &name))
    }

    fn line_of_directory(&self, id: NodeId) -> Option<Line<'static>> {
        self.place_of(id, true).map(|place| Line::At(self.number(id).0, place))
    }

    /// Writes the lines of the inherited directories at `positions` again, as part of a rewrite.
    fn repeat_inherited(&self, journal: &mut Journal, positions: std::ops::Range<Position>) {
        let places = &self.inherited.places;
        let mut text = String::new();
        let mut others = Vec::new();
        for at in positions {
            match self.inherited.state(at) {
                AdoptionState::Pending => {
                    text.push_str(places.line(at));
                    journal.lines += 1;
                }
                AdoptionState::Adopted(id) => others.extend(self.line_of_directory(id)),
                AdoptionState::Deleted(_) => {}
                AdoptionState::Struck => continue,
            }
            if journal.cached.is_some() {
                others.push(Line::Cached(places.number(at)));
            }
        }
        journal.append(&text);
        journal.write(&others);
    }

    /// Begins a rewrite, or takes its next step.
    fn rewrite_some(&self, journal: &mut Journal) {
        let mut rewrite = journal.rewrite.take().unwrap_or_else(|| {
            journal.lines = 0;
            Rewrite { begin: journal.length, inherited: 0, directory: NOWHERE, cached: NOWHERE, put: 0 }
        });
        let end = self.inherited.places.end().min(rewrite.inherited + REPEATED_AT_ONCE as Position);
        self.repeat_inherited(journal, rewrite.inherited..end);
        rewrite.inherited = end;
        if end < self.inherited.places.end() {
            journal.rewrite = Some(rewrite);
            return;
        }
        let directories = next_after(&journal.directories, &mut rewrite.directory);
        let mut lines: Vec<Line<'_>> =
            directories.iter().filter_map(|id| self.line_of_directory(*id)).collect();
        let mut is_whole = directories.len() < REPEATED_AT_ONCE;
        if let Some(cached) = &mut journal.cached {
            let nodes = next_after(cached, &mut rewrite.cached);
            is_whole &= nodes.len() < REPEATED_AT_ONCE;
            for id in nodes {
                match self.tree.is_referred_to(id) {
                    true => lines.push(Line::Cached(self.number(id).0)),
                    // A failed request releases its reference without telling the journal, so the node is dropped here.
                    false => _ = cached.remove(&id),
                }
            }
        }
        let puts = self.puts.lock().list.next_after(&mut rewrite.put, REPEATED_AT_ONCE);
        is_whole &= puts.len() < REPEATED_AT_ONCE;
        lines.extend(puts.into_iter().map(|(name, put)| Line::Put(name, Some(put))));
        if is_whole {
            lines.extend(journal.searches.iter().map(|(dir, user)| Line::Searched(dir, user.clone())));
        }
        journal.write(&lines);
        match is_whole {
            true => journal.begin_at(rewrite.begin),
            false => journal.rewrite = Some(rewrite),
        }
    }

    /// Takes one step of a rewrite, if most lines are outdated. Every function that outdates a line must call this.
    pub(super) fn shorten(&self, journal: &mut Journal) {
        let inherited = self.inherited.count();
        let cached = journal.cached.as_ref().map_or(0, |cached| cached.len() + inherited);
        let puts = self.puts.lock().list.count();
        let current = journal.directories.len() + journal.searches.count() + inherited + cached + puts;
        let is_due = journal.lines > 2 * current + MOST_IDLE_LINES;
        let is_moving = || journal.moving > 0 || self.puts.lock().has_moving_directory();
        if (is_due || journal.rewrite.is_some()) && !journal.has_ended && !is_moving() {
            self.rewrite_some(journal);
        }
    }

    /// Rewrites the whole journal at the start, so that it holds only what this daemon has inherited.
    pub(super) fn begin_journal(&self) {
        let Some(mut journal) = self.lock_journal() else { return };
        let step = LongStep::begin(Phase::Inheriting);
        self.rewrite_some(&mut journal);
        while journal.rewrite.is_some() {
            step.advance(REPEATED_AT_ONCE);
            self.rewrite_some(&mut journal);
        }
    }

    /// Makes the journal list every inode that the kernel gets from now on. Call this before the first request.
    pub(in crate::fuse) fn journal_all_inodes(&self) {
        let Some(mut journal) = self.lock_journal() else { return };
        journal.cached = Some(BTreeSet::new());
        self.journals_all.store(true, Ordering::Release);
        let step = LongStep::begin(Phase::Inheriting);
        let mut lines = self.inherited.numbers().map(Line::Cached).peekable();
        while lines.peek().is_some() {
            journal.write(&lines.by_ref().take(REPEATED_AT_ONCE).collect::<Vec<_>>());
            step.advance(REPEATED_AT_ONCE);
        }
    }

    /// Notes the inherited directories that were struck.
    pub(in crate::fuse) fn write_struck(&self) {
        let Some(mut journal) = self.lock_journal().filter(|journal| !journal.has_ended) else { return };
        // A rewrite takes several steps for each 256 lines here, so that it catches up with them.
        for numbers in self.inherited.take_struck().chunks(REPEATED_AT_ONCE / 4) {
            journal.write(&numbers.iter().copied().map(Line::Gone).collect::<Vec<_>>());
            self.shorten(&mut journal);
        }
    }

    /// Notes a node whose number the kernel is about to get. Its lookup count must have been raised already.
    pub(in crate::fuse) fn note_inode(&self, id: NodeId) {
        if !self.journals_all.load(Ordering::Acquire) {
            return;
        }
        let Some(mut journal) = self.lock_journal() else { return };
        if journal.cached.as_mut().is_some_and(|cached| cached.insert(id)) {
            journal.write(&[Line::Cached(self.number(id).0)]);
        }
    }

    /// Notes that a thread's open is answered with ESTALE, so that its retry reaches the next daemon.
    pub(in crate::fuse) fn note_refused_open(&self, tid: u32, flags: i32) {
        if let Some(mut journal) = self.lock_journal() {
            journal.write(&[Line::Refused { tid, flags }]);
        }
    }

    /// Notes that a stand-in is about to look up a name in `dir` for a user.
    pub(in crate::fuse) fn note_search(&self, dir: NodeId, user: User) {
        let Some(mut journal) = self.lock_journal() else { return };
        let line = journal.searches.add(self.number(dir).0, user);
        journal.write(line.as_slice());
    }

    /// Notes a directory whose number the kernel is about to get.
    pub(in crate::fuse) fn note_directory(&self, id: NodeId) {
        let Some(mut journal) = self.lock_journal() else { return };
        if id != self.top && !self.inherited.is_passed_on(id) && journal.directories.insert(id) {
            let line = self.line_of_directory(id);
            journal.write(line.as_slice());
        }
    }

    /// Notes that nodes are deleted. Call this before other nodes can be created under their names.
    pub(in crate::fuse) fn note_gone(&self, nodes: &[NodeId]) {
        if let Some(mut journal) = self.lock_journal() {
            nodes.iter().for_each(|id| self.strike(&mut journal, *id));
            self.shorten(&mut journal);
        }
    }

    fn strike(&self, journal: &mut Journal, id: NodeId) {
        if journal.directories.remove(&id) || self.inherited.note_deleted(id) {
            let number = self.number(id).0;
            journal.searches.forget(number);
            journal.write(&[Line::Gone(number)]);
        }
    }

    /// Lowers a node's lookup count by `references`, and drops the node from the journal when none is left.
    pub(in crate::fuse) fn release(&self, id: NodeId, references: u64) {
        let lists_node = |journal: &Journal| journal.cached.is_some() || journal.directories.contains(&id);
        let mut journal = self.lock_journal().filter(|journal| lists_node(journal));
        self.tree.release(id, references);
        if let Some(journal) = &mut journal
            && !self.tree.is_referred_to(id)
        {
            self.strike(journal, id);
            if let Some(cached) = &mut journal.cached {
                cached.remove(&id);
            }
            self.shorten(journal);
        }
    }

    /// Runs `change`, which renames a node to `to`, and notes the move in the journal before and after.
    pub(in crate::fuse) fn move_node(
        &self,
        id: NodeId,
        to: &EntryName,
        change: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let place = || JournalPlace::new(true, self.number(to.dir).0, &to.name);
        if self.inherited.has_pending() {
            // The node has a number already, and must not get that of a directory which stood at its new place.
            self.inherited.strike_name(self.number(to.dir).0, &to.name);
            self.write_struck();
        }
        self.change_place(id, |number| Line::Moving(number, place()), change)
    }

    /// Runs `change`, which exchanges two nodes. Both names exist before and after, so after a crash in between the next
    /// daemon could not tell which is which. The journal therefore lists both numbers as gone until the exchange has ended.
    pub(in crate::fuse) fn exchange_nodes(
        &self,
        [a, b]: [NodeId; 2],
        change: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        self.change_place(a, Line::Gone, || self.change_place(b, Line::Gone, change))
    }

    /// Writes the line `meanwhile` for a listed directory, runs `change`, and then writes the directory's new place.
    fn change_place(
        &self,
        id: NodeId,
        meanwhile: impl FnOnce(u64) -> Line<'static>,
        change: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let is_inherited = self.inherited.is_passed_on(id);
        let Some(mut journal) =
            self.lock_journal().filter(|journal| is_inherited || journal.directories.contains(&id))
        else {
            return change();
        };
        journal.write(&[meanwhile(self.number(id).0)]);
        journal.moving += 1;
        let changed = MutexGuard::unlocked(&mut journal, change);
        journal.moving -= 1;
        let line = self.line_of_directory(id);
        journal.write(line.as_slice());
        self.shorten(&mut journal);
        changed
    }

    /// Ends the journal at a clean hand-over, after adding the open files and the directories above them.
    pub(in crate::fuse) fn end_journal(&self, open: Vec<NodeId>) {
        let Some(journal) = &self.journal else { return };
        let own = open.into_iter().map(|id| (self.number(id).0, id));
        for (number, id) in own.chain(self.inherited.files()) {
            let mut above = id;
            while let Ok((parent, _)) = self.tree.place(above)
                && parent != self.top
                && parent != above
            {
                self.note_directory(parent);
                above = parent;
            }
            if let Some(place) = self.place_of(id, false) {
                journal.lock().write(&[Line::At(number, place)]);
            }
        }
        self.write_struck();
        let mut journal = journal.lock();
        for (number, place) in &self.inherited.missing_files {
            journal.write(&[Line::At(*number, place.clone())]);
        }
        for (number, target) in &self.inherited.undecided_moves {
            journal.write(&[Line::Moving(*number, target.clone())]);
        }
        journal.append(&lines::end(self.cookies));
        journal.has_ended = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn postponed_lines_outlast_two_crashes_in_a_row() {
        let file = tempfile::tempfile().unwrap();
        let mut journal = Journal::new(file.try_clone().unwrap());
        journal.begin_at(journal.length);
        journal.note_puts(&[Line::Gone(1)]);
        assert_eq!((read(&file).unwrap().as_str(), file.metadata().unwrap().len()), ("x 1\n", TEXT_START));
        Journal::new(file.try_clone().unwrap()).write(&[Line::Gone(2)]);
        assert_eq!(read(&file).unwrap(), "x 1\nx 2\n");
    }

    #[test]
    fn a_text_is_replaced_whole() {
        let file = tempfile::tempfile().unwrap();
        assert_eq!(read(&file).unwrap(), "");
        for _ in 0..2 {
            let mut journal = Journal::new(file.try_clone().unwrap());
            for n in 0..3000 {
                let begin = journal.length;
                journal.write(&[Line::Gone(n), Line::Gone(7)]);
                journal.begin_at(begin);
                journal.write(&[Line::Gone(8)]);
                assert_eq!(read(&file).unwrap(), format!("x {n}\nx 7\nx 8\n"));
            }
            // The journal must cope with a last line that a crash has cut off.
            journal.append("x 1");
        }
        assert!(rustix::fs::fstat(&file).unwrap().st_blocks * 512 <= 3 * 4096, "it takes no room");
    }
}
