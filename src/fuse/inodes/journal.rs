//! The journal tells the next daemon which inode numbers the kernel has. It is always current, since a daemon may crash.
//!
//! It is a file in memory that the supervisor owns. Wherever a crash cuts it off, each number stands for the right
//! directory or for none. So a line is written before the kernel gets a number, before and after a directory moves, and
//! before a deletion is reported. A file is listed while it is open (`open_files.rs`).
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
use std::sync::Arc;
use std::sync::atomic::Ordering;

use parking_lot::{Mutex, MutexGuard};
use rustix::fs::{FallocateFlags, fallocate};

use super::InodeNumberMap;
use super::inherited::InheritedDirectoryState;
use super::lines::{self, InodeJournalLine, JournalParentAndName};
use super::open_files::OpenFileLines;
use super::places::JournalEntryIndex;
use super::postponed::{self, PostponedJournalLines};
use super::searches::LookupUsersByDirectory;
use crate::error::Result;
use crate::fuse::writes::EntryName;
use crate::long_step::{LongStep, LongStepKind};
use crate::store::{NOWHERE, NodeId, UserAndGroups};

/// The file begins with the offset of its text. So one small write replaces the text atomically.
const TEXT_OFFSET_HEADER_BYTES: u64 = 8;
/// The lowest offset of the journal's lines. Before it are the list of backing files and the page of postponed lines.
const MIN_JOURNAL_TEXT_OFFSET: u64 = postponed::JOURNAL_BUFFER_PAGE_END_OFFSET;
/// The journal is compacted once its line count exceeds twice the number of valid lines plus this margin.
const EXCESS_LINES_BEFORE_REWRITE: usize = 4096;
/// How many valid lines one step of the journal's compaction writes again. Look-ups wait meanwhile.
const LINES_PER_REWRITE_STEP: usize = 256;
/// A length that most of the journal's lines stay below. It is used to preallocate a buffer.
const USUAL_LINE_BYTES: usize = 128;

/// The in-memory file that tells the next daemon which inode numbers the kernel has, and the state of its text.
#[derive(Debug)]
pub(super) struct InodeNumberJournal {
    file: File,
    length: u64,
    lines: usize,
    postponed: PostponedJournalLines,
    /// The listed directories whose inode numbers this daemon gave out, as opposed to an earlier daemon.
    directories: BTreeSet<NodeId>,
    /// The nodes that the kernel may have cached. `None` if the kernel supports the FUSE epoch, and so needs no list.
    cached: Option<BTreeSet<NodeId>>,
    /// How many directories are being renamed. Compaction pauses meanwhile, since it might write a directory's old path.
    moving: usize,
    pub(super) searches: LookupUsersByDirectory,
    pub(super) open_files: OpenFileLines,
    rewrite: Option<JournalRewriteProgress>,
    /// The last line is written, so the background thread must add none.
    pub(super) has_ended: bool,
}

tables!(InodeNumberJournal { directories, cached, searches, open_files });

/// The progress of a compaction, which appends all valid lines again in steps, and then drops the text before them.
#[derive(Debug, Clone, Copy)]
struct JournalRewriteProgress {
    /// The offset of the new text. The old text stays valid until the new one is complete.
    begin: u64,
    /// The next entry to copy among the directories from earlier daemons. They are copied first, to keep the order of age.
    inherited: JournalEntryIndex,
    /// The last directory, and the last node of `InodeNumberJournal::cached`, whose line was written again.
    directory: NodeId,
    cached: NodeId,
    /// The sequence number of the last unfinished put whose line was written again.
    put: u64,
    /// The inode number of the last open file whose line was written again.
    open_file: u64,
}

/// Returns the next batch of nodes after `last`, and advances `last`.
fn next_node_batch_after(nodes: &BTreeSet<NodeId>, last: &mut NodeId) -> Vec<NodeId> {
    let after = nodes.range((Bound::Excluded(*last), Bound::Unbounded));
    after.take(LINES_PER_REWRITE_STEP).copied().inspect(|id| *last = *id).collect()
}

fn text_of(lines: &[InodeJournalLine<'_>]) -> String {
    let mut text = String::with_capacity(lines.len() * USUAL_LINE_BYTES);
    for line in lines {
        let _never_fails = write!(text, "{line}");
    }
    text
}

/// Reads the inode journal that an earlier daemon has left, including the lines that it had buffered and not appended.
pub(in crate::fuse) fn read(file: &File) -> std::io::Result<String> {
    Ok(read_text_tail(file, u64::MAX)? + &postponed::read_earlier_daemons_unwritten_lines(file)?)
}

/// Whether the inode journal ends with the line that a daemon writes when it hands the mount over cleanly.
pub(in crate::fuse) fn has_clean_hand_over_line(file: &File) -> bool {
    read_text_tail(file, 128).is_ok_and(|text| lines::parse_readdir_cookie_daemon(&text).is_some())
}

/// Erases what is between the header and [`MIN_JOURNAL_TEXT_OFFSET`], where a daemon up to version 0.7 had its text. That includes
/// the page of buffered lines, so this must come before the first request.
pub(in crate::fuse) fn erase_old_format_journal_area(file: &File) -> std::io::Result<()> {
    erase(file, TEXT_OFFSET_HEADER_BYTES..MIN_JOURNAL_TEXT_OFFSET)
}

fn erase(file: &File, bytes: std::ops::Range<u64>) -> std::io::Result<()> {
    if bytes.is_empty() {
        return Ok(());
    }
    let unused = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    Ok(fallocate(file, unused, bytes.start, bytes.end - bytes.start)?)
}

fn read_text_tail(file: &File, most_bytes: u64) -> std::io::Result<String> {
    let length = file.metadata()?.len();
    if length < TEXT_OFFSET_HEADER_BYTES {
        return Ok(String::new());
    }
    let mut head = [0; TEXT_OFFSET_HEADER_BYTES as usize];
    file.read_exact_at(&mut head, 0)?;
    let begin = u64::from_le_bytes(head).clamp(length.saturating_sub(most_bytes), length);
    let mut text = vec![0; (length - begin) as usize];
    file.read_exact_at(&mut text, begin)?;
    Ok(String::from_utf8(text).unwrap_or_else(|e| String::from_utf8_lossy(e.as_bytes()).into_owned()))
}

impl InodeNumberJournal {
    pub(super) fn new(file: File) -> Self {
        let length = file.metadata().map_or(0, |meta| meta.len()).max(MIN_JOURNAL_TEXT_OFFSET);
        let unwritten = postponed::read_earlier_daemons_unwritten_lines(&file).unwrap_or_default();
        let mut journal = InodeNumberJournal {
            postponed: PostponedJournalLines::new(&file),
            file,
            length,
            lines: 0,
            directories: BTreeSet::new(),
            cached: None,
            moving: 0,
            searches: LookupUsersByDirectory::default(),
            open_files: OpenFileLines::new(),
            rewrite: None,
            has_ended: false,
        };
        journal.append(&unwritten);
        journal
    }

    fn write(&mut self, lines: &[InodeJournalLine<'_>]) {
        self.lines += lines.len();
        self.append(&text_of(lines));
    }

    /// Writes lines about open files and unfinished puts. They are buffered in a shared page if they fit.
    pub(super) fn write_postponed(&mut self, lines: &[InodeJournalLine<'_>]) {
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
    fn drop_text_before(&mut self, begin: u64) {
        let replaced = self.file.write_all_at(&begin.to_le_bytes(), 0);
        if let Err(e) = replaced.and_then(|()| erase(&self.file, MIN_JOURNAL_TEXT_OFFSET..begin)) {
            log::warn!("cannot update the list of open files for the next daemon ({e})");
        }
    }
}

impl InodeNumberMap {
    pub(super) fn lock_journal(&self) -> Option<MutexGuard<'_, InodeNumberJournal>> {
        self.journal.as_ref().map(Mutex::lock)
    }

    fn journal_line_for_directory(&self, id: NodeId) -> Option<InodeJournalLine<'static>> {
        let (parent, name) = self.store.tree.parent_and_name(id).ok()?;
        let place = JournalParentAndName::of_directory(self.number(parent).0, &name);
        Some(InodeJournalLine::At(self.number(id).0, place))
    }

    /// Writes the lines of the inherited directories at `positions` again, as part of the journal's compaction.
    fn rewrite_inherited_directory_lines(
        &self,
        journal: &mut InodeNumberJournal,
        positions: std::ops::Range<JournalEntryIndex>,
    ) {
        let places = &self.inherited.places;
        let mut text = String::new();
        let mut others = Vec::new();
        for at in positions {
            match self.inherited.state(at) {
                InheritedDirectoryState::Pending => {
                    text.push_str(places.line(at));
                    journal.lines += 1;
                }
                InheritedDirectoryState::Adopted(id) => others.extend(self.journal_line_for_directory(id)),
                InheritedDirectoryState::Deleted(_) => {}
                InheritedDirectoryState::Struck => continue,
            }
            if journal.cached.is_some() {
                others.push(InodeJournalLine::Cached(places.number(at)));
            }
        }
        journal.append(&text);
        journal.write(&others);
    }

    /// Begins or continues the journal's compaction, which appends the valid lines again and then drops the old text.
    fn advance_journal_rewrite(&self, journal: &mut InodeNumberJournal) {
        let mut rewrite = journal.rewrite.take().unwrap_or_else(|| {
            journal.lines = 0;
            JournalRewriteProgress {
                begin: journal.length,
                inherited: 0,
                directory: NOWHERE,
                cached: NOWHERE,
                put: 0,
                open_file: 0,
            }
        });
        let end =
            self.inherited.places.end().min(rewrite.inherited + LINES_PER_REWRITE_STEP as JournalEntryIndex);
        self.rewrite_inherited_directory_lines(journal, rewrite.inherited..end);
        rewrite.inherited = end;
        if end < self.inherited.places.end() {
            journal.rewrite = Some(rewrite);
            return;
        }
        let directories = next_node_batch_after(&journal.directories, &mut rewrite.directory);
        let mut lines: Vec<InodeJournalLine<'_>> =
            directories.iter().filter_map(|id| self.journal_line_for_directory(*id)).collect();
        let mut is_whole = directories.len() < LINES_PER_REWRITE_STEP;
        if let Some(cached) = &mut journal.cached {
            let nodes = next_node_batch_after(cached, &mut rewrite.cached);
            is_whole &= nodes.len() < LINES_PER_REWRITE_STEP;
            for id in nodes {
                match self.store.node(id).is_referenced {
                    true => lines.push(InodeJournalLine::Cached(self.number(id).0)),
                    // Drop the unreferenced node here: a failed request releases it without telling the journal.
                    false => _ = cached.remove(&id),
                }
            }
        }
        let puts = self.puts.lock().list.next_batch_after(&mut rewrite.put, LINES_PER_REWRITE_STEP);
        is_whole &= puts.len() < LINES_PER_REWRITE_STEP;
        lines.extend(puts.into_iter().map(|(name, put)| InodeJournalLine::Put(name, Some(put))));
        let open_files = journal.open_files.range((Bound::Excluded(rewrite.open_file), Bound::Unbounded));
        let open_files: Vec<_> =
            open_files.take(LINES_PER_REWRITE_STEP).map(|(_, file)| Arc::clone(file)).collect();
        rewrite.open_file = open_files.last().map_or(rewrite.open_file, |file| file.number);
        is_whole &= open_files.len() < LINES_PER_REWRITE_STEP;
        lines.extend(open_files.into_iter().map(InodeJournalLine::Open));
        if is_whole {
            lines.extend(
                journal.searches.iter().map(|(dir, user)| InodeJournalLine::Searched(dir, user.clone())),
            );
        }
        journal.write(&lines);
        match is_whole {
            true => journal.drop_text_before(rewrite.begin),
            false => journal.rewrite = Some(rewrite),
        }
    }

    /// Takes one step in compacting the journal, if most lines are outdated. Whatever outdates a line must call this.
    pub(super) fn compact_journal_if_outdated(&self, journal: &mut InodeNumberJournal) {
        let inherited = self.inherited.valid_directory_count();
        let cached = journal.cached.as_ref().map_or(0, |cached| cached.len() + inherited);
        let puts = self.puts.lock().list.count();
        let listed = journal.directories.len() + journal.searches.count() + journal.open_files.len();
        let current = listed + inherited + cached + puts;
        let is_due = journal.lines > 2 * current + EXCESS_LINES_BEFORE_REWRITE;
        let is_moving = || journal.moving > 0 || self.puts.lock().has_moving_directory();
        if (is_due || journal.rewrite.is_some()) && !journal.has_ended && !is_moving() {
            self.advance_journal_rewrite(journal);
        }
    }

    /// Rewrites the inode journal when the daemon starts, so that it lists only what was inherited from earlier daemons.
    pub(super) fn rewrite_journal_at_start(&self) {
        let Some(mut journal) = self.lock_journal() else { return };
        let step = LongStep::begin(LongStepKind::Inheriting);
        self.advance_journal_rewrite(&mut journal);
        while journal.rewrite.is_some() {
            step.advance(LINES_PER_REWRITE_STEP);
            self.advance_journal_rewrite(&mut journal);
        }
    }

    /// Makes the journal list every inode that the kernel gets from now on. Call this before the first request.
    pub(in crate::fuse) fn journal_all_inodes(&self) {
        let Some(mut journal) = self.lock_journal() else { return };
        journal.cached = Some(BTreeSet::new());
        self.journals_all.store(true, Ordering::Release);
        let step = LongStep::begin(LongStepKind::Inheriting);
        let mut lines = self.inherited.directory_numbers().map(InodeJournalLine::Cached).peekable();
        while lines.peek().is_some() {
            journal.write(&lines.by_ref().take(LINES_PER_REWRITE_STEP).collect::<Vec<_>>());
            step.advance(LINES_PER_REWRITE_STEP);
        }
    }

    /// Writes to the journal which inherited directory numbers have become invalid.
    pub(in crate::fuse) fn journal_invalidated_directories(&self) {
        let Some(mut journal) = self.lock_journal().filter(|journal| !journal.has_ended) else { return };
        // Write a quarter of a compaction step's lines at a time, so that the compaction catches up with them.
        for numbers in self.inherited.take_invalidated_numbers().chunks(LINES_PER_REWRITE_STEP / 4) {
            journal.write(&numbers.iter().copied().map(InodeJournalLine::Gone).collect::<Vec<_>>());
            self.compact_journal_if_outdated(&mut journal);
        }
    }

    /// Notes a node whose number the kernel is about to get. Its lookup count must have been raised already.
    pub(in crate::fuse) fn journal_inode_for_kernel(&self, id: NodeId) {
        if !self.journals_all.load(Ordering::Acquire) {
            return;
        }
        let Some(mut journal) = self.lock_journal() else { return };
        if journal.cached.as_mut().is_some_and(|cached| cached.insert(id)) {
            journal.write(&[InodeJournalLine::Cached(self.number(id).0)]);
        }
    }

    /// Notes that a thread's open is answered with ESTALE, so that its retry reaches the next daemon.
    pub(in crate::fuse) fn journal_open_refused_with_estale(&self, tid: u32, flags: i32) {
        if let Some(mut journal) = self.lock_journal() {
            journal.write(&[InodeJournalLine::Refused { tid, flags }]);
        }
    }

    /// Writes to the journal that a user searches `dir` in a stand-in store, so that the real store can check it later.
    pub(in crate::fuse) fn journal_lookup_by_user(&self, dir: NodeId, user: UserAndGroups) {
        let Some(mut journal) = self.lock_journal() else { return };
        let line = journal.searches.add(self.number(dir).0, user);
        journal.write(line.as_slice());
    }

    /// Notes a directory whose number the kernel is about to get.
    pub(in crate::fuse) fn journal_directory_for_kernel(&self, id: NodeId) {
        let Some(mut journal) = self.lock_journal() else { return };
        if id != self.top
            && !self.inherited.is_listed_by_inherited_number(id)
            && journal.directories.insert(id)
        {
            let line = self.journal_line_for_directory(id);
            journal.write(line.as_slice());
        }
    }

    /// Notes that nodes are deleted. Call this before other nodes can be created under their names.
    pub(in crate::fuse) fn journal_deleted_nodes(&self, nodes: &[NodeId]) {
        if let Some(mut journal) = self.lock_journal() {
            nodes.iter().for_each(|id| self.drop_directory_from_journal(&mut journal, *id));
            self.compact_journal_if_outdated(&mut journal);
        }
    }

    fn drop_directory_from_journal(&self, journal: &mut InodeNumberJournal, id: NodeId) {
        if journal.directories.remove(&id) || self.inherited.mark_directory_deleted_and_was_adopted(id) {
            let number = self.number(id).0;
            journal.searches.forget(number);
            journal.write(&[InodeJournalLine::Gone(number)]);
        }
    }

    /// Lowers a node's lookup count by `references`, and drops the node from the journal when none is left.
    pub(in crate::fuse) fn lower_lookup_count(&self, id: NodeId, references: u64) {
        let lists_node =
            |journal: &InodeNumberJournal| journal.cached.is_some() || journal.directories.contains(&id);
        let mut journal = self.lock_journal().filter(|journal| lists_node(journal));
        self.store.tree.release_references(id, references);
        if let Some(journal) = &mut journal
            && !self.store.node(id).is_referenced
        {
            self.drop_directory_from_journal(journal, id);
            if let Some(cached) = &mut journal.cached {
                cached.remove(&id);
            }
            self.compact_journal_if_outdated(journal);
        }
    }

    /// Runs `change`, which renames a node to `to`, and notes the move in the journal before and after.
    pub(in crate::fuse) fn rename_with_journal(
        &self,
        id: NodeId,
        to: &EntryName,
        change: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let place = || JournalParentAndName::of_directory(self.number(to.dir).0, &to.name);
        if self.inherited.has_unresolved_directories() {
            // The node has a number already, and must not get that of a directory which stood at its new place.
            self.inherited.invalidate_name_unless_in_store(self.number(to.dir).0, &to.name);
            self.journal_invalidated_directories();
        }
        self.journal_around_directory_move(id, |number| InodeJournalLine::Moving(number, place()), change)
    }

    /// Runs `change`, which exchanges two nodes. Both names exist before and after, so after a crash in between the next
    /// daemon could not tell which is which. The journal therefore lists both numbers as gone until the exchange has ended.
    pub(in crate::fuse) fn exchange_with_journal(
        &self,
        [a, b]: [NodeId; 2],
        change: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        self.journal_around_directory_move(a, InodeJournalLine::Gone, || {
            self.journal_around_directory_move(b, InodeJournalLine::Gone, change)
        })
    }

    /// Runs `change`, which moves a directory. If the journal lists it, writes `meanwhile` before and its new path after.
    fn journal_around_directory_move(
        &self,
        id: NodeId,
        meanwhile: impl FnOnce(u64) -> InodeJournalLine<'static>,
        change: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let is_inherited = self.inherited.is_listed_by_inherited_number(id);
        let Some(mut journal) =
            self.lock_journal().filter(|journal| is_inherited || journal.directories.contains(&id))
        else {
            return change();
        };
        journal.write(&[meanwhile(self.number(id).0)]);
        journal.moving += 1;
        let changed = MutexGuard::unlocked(&mut journal, change);
        journal.moving -= 1;
        let line = self.journal_line_for_directory(id);
        journal.write(line.as_slice());
        self.compact_journal_if_outdated(&mut journal);
        changed
    }

    /// Ends the journal at a clean hand-over, after adding the open files and the directories above them.
    pub(in crate::fuse) fn end_journal(&self, open: Vec<NodeId>) {
        let Some(journal) = &self.journal else { return };
        let own = open.into_iter().map(|id| (self.number(id).0, id));
        for (number, id) in own.chain(self.inherited.open_files()) {
            let mut above = id;
            while let Ok((parent, _)) = self.store.tree.parent_and_name(above)
                && parent != self.top
                && parent != above
            {
                self.journal_directory_for_kernel(parent);
                above = parent;
            }
            if let Ok((parent, name)) = self.store.tree.parent_and_name(id) {
                let place = JournalParentAndName::of_file(self.number(parent).0, &name);
                journal.lock().write(&[InodeJournalLine::At(number, place)]);
            }
        }
        self.journal_invalidated_directories();
        let mut journal = journal.lock();
        for (number, place) in &self.inherited.missing_files {
            journal.write(&[InodeJournalLine::At(*number, place.clone())]);
        }
        for (number, target) in &self.inherited.undecided_moves {
            journal.write(&[InodeJournalLine::Moving(*number, target.clone())]);
        }
        journal.append(&lines::journal_line_marking_clean_hand_over(self.cookies));
        journal.has_ended = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn postponed_lines_outlast_two_crashes_in_a_row() {
        let file = tempfile::tempfile().unwrap();
        let mut journal = InodeNumberJournal::new(file.try_clone().unwrap());
        journal.drop_text_before(journal.length);
        journal.write_postponed(&[InodeJournalLine::Gone(1)]);
        assert_eq!(
            (read(&file).unwrap().as_str(), file.metadata().unwrap().len()),
            ("x 1\n", MIN_JOURNAL_TEXT_OFFSET)
        );
        InodeNumberJournal::new(file.try_clone().unwrap()).write(&[InodeJournalLine::Gone(2)]);
        assert_eq!(read(&file).unwrap(), "x 1\nx 2\n");
    }

    #[test]
    fn a_text_is_replaced_whole() {
        let file = tempfile::tempfile().unwrap();
        assert_eq!(read(&file).unwrap(), "");
        for _ in 0..2 {
            let mut journal = InodeNumberJournal::new(file.try_clone().unwrap());
            for n in 0..3000 {
                let begin = journal.length;
                journal.write(&[InodeJournalLine::Gone(n), InodeJournalLine::Gone(7)]);
                journal.drop_text_before(begin);
                journal.write(&[InodeJournalLine::Gone(8)]);
                assert_eq!(read(&file).unwrap(), format!("x {n}\nx 7\nx 8\n"));
            }
            // The journal must cope with a last line that a crash has cut off.
            journal.append("x 1");
        }
        assert!(rustix::fs::fstat(&file).unwrap().st_blocks * 512 <= 3 * 4096, "it takes no room");
    }
}
