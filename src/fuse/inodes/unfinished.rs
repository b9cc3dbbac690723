//! The puts whose temporary file no program has renamed or unlinked yet.
//!
//! If a program creates a listed file again, fencefs must have dropped it. So the list need not be told of removals,
//! evictions or crashes. It has only digests of names, and passes to the next daemon in the journal.

use std::collections::BTreeMap;
use std::ops::Bound;

use super::put_name::PutName;

/// Beyond this many puts, the oldest is forgotten. A dropped file's put stays listed until its name is used again.
const MOST_PUTS: usize = 65_536;
/// The most path components of all listed names together. Only very deep directories reach this bound.
const MOST_COMPONENTS: usize = 16 * MOST_PUTS;

/// Whether a temporary file has lost some of the data that was written to it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::fuse) enum Loss {
    #[default]
    None,
    /// A call has failed. The file has a hole, unless its writer has written that part again.
    Possible,
    /// The file was dropped after a close had succeeded.
    Certain,
}

/// The state of an unfinished put.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(in crate::fuse) struct Put {
    pub(in crate::fuse) loss: Loss,
    /// A close has succeeded after a write, so the writer relies on the file's content.
    was_closed: bool,
    /// The opens for writing that have not had their last close.
    writers: u32,
}

impl Put {
    /// The put of a file that is whole and closed.
    pub(in crate::fuse) const CLOSED: Put = Put { loss: Loss::None, was_closed: true, writers: 0 };

    /// The state after a create with the open(2) `flags`.
    pub(in crate::fuse) fn created(before: Option<Put>, flags: i32) -> Put {
        let starts_anew = flags & (libc::O_TRUNC | libc::O_EXCL) != 0;
        let loss = match before.filter(|_| !starts_anew) {
            None => Loss::None,
            // An appender leaves no hole that would show the loss.
            Some(put) if put.was_closed || flags & libc::O_APPEND != 0 => Loss::Certain,
            Some(put) => put.loss.max(Loss::Possible),
        };
        Put { loss, was_closed: false, writers: 1 }
    }

    pub(in crate::fuse) fn reopened(self) -> Put {
        Put { writers: self.writers.saturating_add(1), ..self }
    }

    /// The state after the last close of one open.
    pub(in crate::fuse) fn left(self) -> Put {
        Put { writers: self.writers.saturating_sub(1), ..self }
    }

    /// The state after a successful close. That may be the close of a copy of the descriptor, so the writer still counts.
    pub(in crate::fuse) fn closed(self) -> Put {
        Put { was_closed: true, ..self }
    }

    /// The state after a writer has lost its open file.
    pub(in crate::fuse) fn interrupted(self) -> Put {
        Put { loss: self.loss.max(Loss::Possible), ..self }
    }

    /// Combines two states into one that refuses a rename whenever either of them would.
    fn merged(self, other: Option<Put>) -> Put {
        let Some(other) = other else { return self };
        Put {
            loss: self.loss.max(other.loss),
            was_closed: self.was_closed || other.was_closed,
            writers: self.writers.max(other.writers),
        }
    }

    /// Encodes the state as a number for the journal.
    pub(super) fn to_number(self) -> u64 {
        u64::from(self.writers) << 3 | u64::from(self.was_closed) << 2 | self.loss as u64
    }

    pub(super) fn of_number(number: u64) -> Option<Put> {
        let loss = *[Loss::None, Loss::Possible, Loss::Certain].get((number & 3) as usize)?;
        Some(Put { loss, was_closed: number & 4 != 0, writers: (number >> 3).try_into().ok()? })
    }
}

/// A put's new state. `None` says that it has ended.
pub(super) type PutChange = (PutName, Option<Put>);

/// A directory's path before and after a rename.
pub(super) type DirectoryMove = (PutName, PutName);

/// The unfinished puts of a mount. Each has a sequence number, which rises with every change.
#[derive(Debug, Default)]
pub(super) struct UnfinishedPuts {
    sequences: BTreeMap<PutName, u64>,
    oldest_first: BTreeMap<u64, (PutName, Put)>,
    last_sequence: u64,
    components: usize,
    /// How many of the puts may have lost data.
    losses: usize,
}

tables!(UnfinishedPuts { sequences, oldest_first });

impl UnfinishedPuts {
    pub(super) fn get(&self, name: &PutName) -> Option<Put> {
        self.oldest_first.get(self.sequences.get(name)?).map(|(_, put)| *put)
    }

    /// Sets a put's state. `None` ends the put.
    pub(super) fn set(&mut self, name: PutName, put: Option<Put>) {
        self.remove(&name);
        let Some(put) = put else { return };
        while (self.count() >= MOST_PUTS || self.components >= MOST_COMPONENTS)
            && let Some((_, (oldest, _))) = self.oldest_first.first_key_value()
        {
            self.remove(&oldest.clone());
        }
        self.last_sequence += 1;
        self.components += name.depth();
        self.losses += usize::from(put.loss != Loss::None);
        self.sequences.insert(name.clone(), self.last_sequence);
        self.oldest_first.insert(self.last_sequence, (name, put));
    }

    fn remove(&mut self, name: &PutName) {
        if let Some(sequence) = self.sequences.remove(name)
            && let Some((_, put)) = self.oldest_first.remove(&sequence)
        {
            self.components -= name.depth();
            self.losses -= usize::from(put.loss != Loss::None);
        }
    }

    /// The changes that move the puts to their new paths, after their directories were renamed at the same time.
    pub(super) fn follow(&self, moves: &[DirectoryMove]) -> Vec<PutChange> {
        let mut outer_first: Vec<_> = moves.iter().collect();
        outer_first.sort_by_key(|(from, _)| from.depth());
        let mut moved = BTreeMap::new();
        for (from, to) in outer_first {
            moved.extend(self.below(from).map(|(name, put)| (name, (name.moved(from, to), put))));
        }
        let new: BTreeMap<_, _> = moved.values().map(|(name, put)| (name.clone(), Some(*put))).collect();
        let ended: Vec<_> = moved.into_keys().filter(|name| !new.contains_key(name)).cloned().collect();
        // The new names come first, since a crash may cut the journal's lines off.
        new.into_iter().chain(ended.into_iter().map(|name| (name, None))).collect()
    }

    /// The changes that list the puts under both paths, if it is unknown whether their directory has moved.
    pub(super) fn copy(&self, (from, to): &DirectoryMove) -> Vec<PutChange> {
        let copies = self.below(from).map(|(name, put)| (name.moved(from, to), put));
        copies.map(|(name, put)| (name.clone(), Some(put.merged(self.get(&name))))).collect()
    }

    /// Lists the puts under every path that they may have after the renames which a crash has interrupted.
    pub(super) fn copy_for_all(&mut self, moves: &[DirectoryMove]) {
        // One of these directories may be inside another, and either may have moved first.
        for one in moves.iter().chain(moves) {
            self.copy(one).into_iter().for_each(|(name, put)| self.set(name, put));
        }
    }

    fn below<'a>(&'a self, directory: &'a PutName) -> impl Iterator<Item = (&'a PutName, Put)> {
        let after = self.sequences.range((Bound::Excluded(directory), Bound::Unbounded));
        let names = after.map(|(name, _)| name).take_while(|name| name.is_below(directory));
        names.filter_map(|name| Some((name, self.get(name)?)))
    }

    /// Notes that the files which were open under the last daemon can no longer be written.
    pub(super) fn interrupt_writers(&mut self) {
        for (_, put) in self.oldest_first.values_mut().filter(|(_, put)| put.writers > 0) {
            self.losses += usize::from(put.loss == Loss::None);
            *put = Put { writers: 0, ..put.interrupted() };
        }
    }

    pub(super) fn has_losses(&self) -> bool {
        self.losses > 0
    }

    pub(super) fn count(&self) -> usize {
        self.sequences.len()
    }

    /// Returns up to `most` puts after the sequence number `last`, and advances `last`.
    pub(super) fn next_after(&self, last: &mut u64, most: usize) -> Vec<(PutName, Put)> {
        let after = self.oldest_first.range((Bound::Excluded(*last), Bound::Unbounded));
        after.take(most).inspect(|(sequence, _)| *last = **sequence).map(|(_, put)| put.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(path: &str) -> PutName {
        PutName::new("tenant", path.as_bytes())
    }

    #[test]
    fn a_full_list_forgets_the_put_that_changed_longest_ago() {
        let mut puts = UnfinishedPuts::default();
        (0..MOST_PUTS).for_each(|n| puts.set(name(&n.to_string()), Some(Put::default())));
        puts.set(name("0"), Some(Put::CLOSED));
        puts.set(name("new"), Some(Put::default()));
        let found = ["0", "1", "2"].map(|path| puts.get(&name(path)));
        assert_eq!(found, [Some(Put::CLOSED), None, Some(Put::default())]);
        assert_eq!(puts.count(), MOST_PUTS);
    }

    #[test]
    fn a_list_has_losses_exactly_while_one_of_its_puts_does() {
        let mut puts = UnfinishedPuts::default();
        puts.set(name("open"), Some(Put::created(None, 0)));
        puts.set(name("closed"), Some(Put::CLOSED));
        assert!(!puts.has_losses());
        puts.interrupt_writers();
        puts.set(name("closed"), Some(Put::created(Some(Put::CLOSED), 0)));
        puts.set(name("open"), None);
        assert!(puts.has_losses());
        (0..MOST_PUTS).for_each(|n| puts.set(name(&n.to_string()), Some(Put::CLOSED)));
        assert!(!puts.has_losses());
    }

    #[test]
    fn deep_names_fill_the_list_sooner() {
        let mut puts = UnfinishedPuts::default();
        let directory = "d/".repeat(1022);
        (0..2000).for_each(|n| puts.set(name(&format!("{directory}{n}")), Some(Put::CLOSED)));
        assert_eq!(puts.count(), MOST_COMPONENTS / 1024);
    }

    fn list_of(paths: [&str; 3]) -> UnfinishedPuts {
        let mut puts = UnfinishedPuts::default();
        for (path, loss) in paths.into_iter().zip([Loss::None, Loss::Possible, Loss::Certain]) {
            puts.set(name(path), Some(Put { loss, ..Put::default() }));
        }
        puts
    }

    fn losses<const N: usize>(puts: &UnfinishedPuts, paths: [&str; N]) -> [Option<Loss>; N] {
        paths.map(|path| puts.get(&name(path)).map(|put| put.loss))
    }

    #[test]
    fn a_put_follows_the_innermost_directory_that_has_moved() {
        let mut puts = list_of(["a/f", "a/d/f", "b/f"]);
        let moves = [("a/d", "c"), ("a", "b"), ("b", "a")].map(|(from, to)| (name(from), name(to)));
        puts.follow(&moves).into_iter().for_each(|(name, put)| puts.set(name, put));
        assert_eq!(
            losses(&puts, ["b/f", "c/f", "a/f"]),
            [Loss::None, Loss::Possible, Loss::Certain].map(Some)
        );
        assert_eq!(puts.count(), 3);
    }

    #[test]
    fn after_a_crash_a_put_has_its_loss_under_every_possible_path() {
        let mut puts = list_of(["h/x/f", "gg/f", "g/x/f"]);
        puts.copy_for_all(&[("g", "h"), ("g/x", "g/y")].map(|(from, to)| (name(from), name(to))));
        assert_eq!(losses(&puts, ["g/x/f", "g/y/f", "h/x/f", "h/y/f"]), [Some(Loss::Certain); 4]);
        assert_eq!(puts.count(), 5);
    }
}
