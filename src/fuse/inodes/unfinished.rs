//! The puts whose temporary file no program has renamed or unlinked yet.
//!
//! If a program creates a temporary file that is on this list, fencefs must have dropped the old file. So removals,
//! evictions and crashes need not update the list. It has only name digests, and the journal passes it to the next daemon.

use std::collections::BTreeMap;
use std::ops::Bound;

use super::put_name::HashedKeyPath;

/// Beyond this many unfinished puts, the oldest is forgotten. A deleted file stays listed until its name is used again.
const MAX_TRACKED_PUTS: usize = 65_536;
/// The most path components of all listed names together. Only very deep directories reach this bound.
const MAX_TOTAL_PATH_COMPONENTS: usize = 16 * MAX_TRACKED_PUTS;

/// Whether a temporary file has lost some of the data that was written to it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::fuse) enum TempFileDataLoss {
    #[default]
    None,
    /// A call has failed. The file has a hole, unless its writer has written that part again.
    Possible,
    /// The daemon has dropped an earlier file of this name.
    Certain,
}

/// The state of a put whose temporary file is not renamed or unlinked yet.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(in crate::fuse) struct UnfinishedPutState {
    pub(in crate::fuse) loss: TempFileDataLoss,
    /// A close has succeeded after a write, so the writer relies on the file's content.
    was_closed: bool,
    /// The opens for writing that have not had their last close.
    writers: u32,
}

impl UnfinishedPutState {
    /// The state of a put whose temporary file has lost no data and has been closed by all its writers.
    pub(in crate::fuse) const WHOLE_AND_CLOSED: UnfinishedPutState =
        UnfinishedPutState { loss: TempFileDataLoss::None, was_closed: true, writers: 0 };

    /// The state after a create with the open(2) `flags`.
    pub(in crate::fuse) fn after_create(
        before: Option<UnfinishedPutState>,
        flags: i32,
    ) -> UnfinishedPutState {
        // O_TRUNC would have emptied the dropped file anyway. O_EXCL would have failed on it, if it was ever closed.
        let lacks_part = before.is_some_and(|put| {
            let was_relied_on = put.was_closed || put.loss == TempFileDataLoss::Certain;
            flags & libc::O_TRUNC == 0 && (flags & libc::O_EXCL == 0 || was_relied_on)
        });
        let loss = if lacks_part { TempFileDataLoss::Certain } else { TempFileDataLoss::None };
        UnfinishedPutState { loss, was_closed: false, writers: 1 }
    }

    pub(in crate::fuse) fn after_reopen(self) -> UnfinishedPutState {
        UnfinishedPutState { writers: self.writers.saturating_add(1), ..self }
    }

    /// The state after the last close of one open.
    pub(in crate::fuse) fn after_writers_last_close(self) -> UnfinishedPutState {
        UnfinishedPutState { writers: self.writers.saturating_sub(1), ..self }
    }

    /// The state after a successful close. The writer still counts, since it may have closed only a duplicate descriptor.
    pub(in crate::fuse) fn after_successful_close(self) -> UnfinishedPutState {
        UnfinishedPutState { was_closed: true, ..self }
    }

    /// The state after a writer's open file has become unusable, so that some of its writes may have failed.
    pub(in crate::fuse) fn after_writer_lost_its_file(self) -> UnfinishedPutState {
        UnfinishedPutState { loss: self.loss.max(TempFileDataLoss::Possible), ..self }
    }

    /// Combines two states into one that refuses a rename whenever either of them would.
    fn merged_pessimistically(self, other: Option<UnfinishedPutState>) -> UnfinishedPutState {
        let Some(other) = other else { return self };
        UnfinishedPutState {
            loss: self.loss.max(other.loss),
            was_closed: self.was_closed || other.was_closed,
            writers: self.writers.max(other.writers),
        }
    }

    /// Encodes the state as a number for the journal.
    pub(super) fn to_number(self) -> u64 {
        u64::from(self.writers) << 3 | u64::from(self.was_closed) << 2 | self.loss as u64
    }

    pub(super) fn of_number(number: u64) -> Option<UnfinishedPutState> {
        let loss = *[TempFileDataLoss::None, TempFileDataLoss::Possible, TempFileDataLoss::Certain]
            .get((number & 3) as usize)?;
        Some(UnfinishedPutState {
            loss,
            was_closed: number & 4 != 0,
            writers: (number >> 3).try_into().ok()?,
        })
    }
}

/// The hashed path of a put's temporary file, and the put's new state. `None` means that the put has ended.
pub(super) type PutPathAndNewState = (HashedKeyPath, Option<UnfinishedPutState>);

/// A directory's path before and after a rename.
pub(super) type OldAndNewDirectoryPath = (HashedKeyPath, HashedKeyPath);

/// The unfinished puts of a mount. Each has a sequence number, which rises with every change.
#[derive(Debug, Default)]
pub(super) struct UnfinishedPuts {
    sequences: BTreeMap<HashedKeyPath, u64>,
    oldest_first: BTreeMap<u64, (HashedKeyPath, UnfinishedPutState)>,
    last_sequence: u64,
    components: usize,
    /// How many of the puts may have lost data.
    losses: usize,
}

tables!(UnfinishedPuts { sequences, oldest_first });

impl UnfinishedPuts {
    pub(super) fn get(&self, name: &HashedKeyPath) -> Option<UnfinishedPutState> {
        self.oldest_first.get(self.sequences.get(name)?).map(|(_, put)| *put)
    }

    /// Sets a put's state. `None` ends the put.
    pub(super) fn set(&mut self, name: HashedKeyPath, put: Option<UnfinishedPutState>) {
        self.remove(&name);
        let Some(put) = put else { return };
        while (self.count() >= MAX_TRACKED_PUTS || self.components >= MAX_TOTAL_PATH_COMPONENTS)
            && let Some((_, (oldest, _))) = self.oldest_first.first_key_value()
        {
            self.remove(&oldest.clone());
        }
        self.last_sequence += 1;
        self.components += name.depth();
        self.losses += usize::from(put.loss != TempFileDataLoss::None);
        self.sequences.insert(name.clone(), self.last_sequence);
        self.oldest_first.insert(self.last_sequence, (name, put));
    }

    fn remove(&mut self, name: &HashedKeyPath) {
        if let Some(sequence) = self.sequences.remove(name)
            && let Some((_, put)) = self.oldest_first.remove(&sequence)
        {
            self.components -= name.depth();
            self.losses -= usize::from(put.loss != TempFileDataLoss::None);
        }
    }

    /// Returns the updates that give unfinished puts their new paths, after the simultaneous directory renames `moves`.
    pub(super) fn plan_moves_for_directory_renames(
        &self,
        moves: &[OldAndNewDirectoryPath],
    ) -> Vec<PutPathAndNewState> {
        let mut outer_first: Vec<_> = moves.iter().collect();
        outer_first.sort_by_key(|(from, _)| from.depth());
        let mut moved = BTreeMap::new();
        for (from, to) in outer_first {
            moved.extend(
                self.puts_below_directory(from)
                    .map(|(name, put)| (name, (name.after_ancestor_rename(from, to), put))),
            );
        }
        let new: BTreeMap<_, _> = moved.values().map(|(name, put)| (name.clone(), Some(*put))).collect();
        let ended: Vec<_> = moved.into_keys().filter(|name| !new.contains_key(name)).cloned().collect();
        // The new names come first, since a crash may cut the journal's lines off.
        new.into_iter().chain(ended.into_iter().map(|name| (name, None))).collect()
    }

    /// The entries that also track the puts below `from` under `to`, for when it is unknown whether the directory moved.
    pub(super) fn plan_copy_to_renamed_path(
        &self,
        (from, to): &OldAndNewDirectoryPath,
    ) -> Vec<PutPathAndNewState> {
        let copies =
            self.puts_below_directory(from).map(|(name, put)| (name.after_ancestor_rename(from, to), put));
        copies.map(|(name, put)| (name.clone(), Some(put.merged_pessimistically(self.get(&name))))).collect()
    }

    /// Tracks each unfinished put under every path that it may have after directory renames that a crash interrupted.
    pub(super) fn copy_puts_for_interrupted_renames(&mut self, moves: &[OldAndNewDirectoryPath]) {
        // One of these directories may be inside another, and either may have moved first.
        for one in moves.iter().chain(moves) {
            self.plan_copy_to_renamed_path(one).into_iter().for_each(|(name, put)| self.set(name, put));
        }
    }

    fn puts_below_directory<'a>(
        &'a self,
        directory: &'a HashedKeyPath,
    ) -> impl Iterator<Item = (&'a HashedKeyPath, UnfinishedPutState)> {
        let after = self.sequences.range((Bound::Excluded(directory), Bound::Unbounded));
        let names = after.map(|(name, _)| name).take_while(|name| name.is_below(directory));
        names.filter_map(|name| Some((name, self.get(name)?)))
    }

    /// Notes that the files which were open under the last daemon can no longer be written.
    pub(super) fn mark_earlier_daemons_writers_lost(&mut self) {
        for (_, put) in self.oldest_first.values_mut().filter(|(_, put)| put.writers > 0) {
            self.losses += usize::from(put.loss == TempFileDataLoss::None);
            *put = UnfinishedPutState { writers: 0, ..put.after_writer_lost_its_file() };
        }
    }

    pub(super) fn has_any_lost_data(&self) -> bool {
        self.losses > 0
    }

    pub(super) fn count(&self) -> usize {
        self.sequences.len()
    }

    /// Returns up to `most` puts after the sequence number `last`, and advances `last`.
    pub(super) fn next_batch_after(
        &self,
        last: &mut u64,
        most: usize,
    ) -> Vec<(HashedKeyPath, UnfinishedPutState)> {
        let after = self.oldest_first.range((Bound::Excluded(*last), Bound::Unbounded));
        after.take(most).inspect(|(sequence, _)| *last = **sequence).map(|(_, put)| put.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(path: &str) -> HashedKeyPath {
        HashedKeyPath::new("tenant", path.as_bytes())
    }

    #[test]
    fn a_full_list_forgets_the_put_that_changed_longest_ago() {
        let mut puts = UnfinishedPuts::default();
        (0..MAX_TRACKED_PUTS)
            .for_each(|n| puts.set(name(&n.to_string()), Some(UnfinishedPutState::default())));
        puts.set(name("0"), Some(UnfinishedPutState::WHOLE_AND_CLOSED));
        puts.set(name("new"), Some(UnfinishedPutState::default()));
        let found = ["0", "1", "2"].map(|path| puts.get(&name(path)));
        assert_eq!(
            found,
            [Some(UnfinishedPutState::WHOLE_AND_CLOSED), None, Some(UnfinishedPutState::default())]
        );
        assert_eq!(puts.count(), MAX_TRACKED_PUTS);
    }

    #[test]
    fn a_list_has_losses_exactly_while_one_of_its_puts_does() {
        let mut puts = UnfinishedPuts::default();
        puts.set(name("open"), Some(UnfinishedPutState::after_create(None, 0)));
        puts.set(name("closed"), Some(UnfinishedPutState::WHOLE_AND_CLOSED));
        assert!(!puts.has_any_lost_data());
        puts.mark_earlier_daemons_writers_lost();
        puts.set(
            name("closed"),
            Some(UnfinishedPutState::after_create(Some(UnfinishedPutState::WHOLE_AND_CLOSED), 0)),
        );
        puts.set(name("open"), None);
        assert!(puts.has_any_lost_data());
        (0..MAX_TRACKED_PUTS)
            .for_each(|n| puts.set(name(&n.to_string()), Some(UnfinishedPutState::WHOLE_AND_CLOSED)));
        assert!(!puts.has_any_lost_data());
    }

    #[test]
    fn deep_names_fill_the_list_sooner() {
        let mut puts = UnfinishedPuts::default();
        let directory = "d/".repeat(1022);
        (0..2000).for_each(|n| {
            puts.set(name(&format!("{directory}{n}")), Some(UnfinishedPutState::WHOLE_AND_CLOSED))
        });
        assert_eq!(puts.count(), MAX_TOTAL_PATH_COMPONENTS / 1024);
    }

    fn list_of(paths: [&str; 3]) -> UnfinishedPuts {
        let mut puts = UnfinishedPuts::default();
        for (path, loss) in paths.into_iter().zip([
            TempFileDataLoss::None,
            TempFileDataLoss::Possible,
            TempFileDataLoss::Certain,
        ]) {
            puts.set(name(path), Some(UnfinishedPutState { loss, ..UnfinishedPutState::default() }));
        }
        puts
    }

    fn losses<const N: usize>(puts: &UnfinishedPuts, paths: [&str; N]) -> [Option<TempFileDataLoss>; N] {
        paths.map(|path| puts.get(&name(path)).map(|put| put.loss))
    }

    #[test]
    fn a_put_follows_the_innermost_directory_that_has_moved() {
        let mut puts = list_of(["a/f", "a/d/f", "b/f"]);
        let moves = [("a/d", "c"), ("a", "b"), ("b", "a")].map(|(from, to)| (name(from), name(to)));
        puts.plan_moves_for_directory_renames(&moves).into_iter().for_each(|(name, put)| puts.set(name, put));
        assert_eq!(
            losses(&puts, ["b/f", "c/f", "a/f"]),
            [TempFileDataLoss::None, TempFileDataLoss::Possible, TempFileDataLoss::Certain].map(Some)
        );
        assert_eq!(puts.count(), 3);
    }

    #[test]
    fn after_a_crash_a_put_has_its_loss_under_every_possible_path() {
        let mut puts = list_of(["h/x/f", "gg/f", "g/x/f"]);
        puts.copy_puts_for_interrupted_renames(
            &[("g", "h"), ("g/x", "g/y")].map(|(from, to)| (name(from), name(to))),
        );
        assert_eq!(losses(&puts, ["g/x/f", "g/y/f", "h/x/f", "h/y/f"]), [Some(TempFileDataLoss::Certain); 4]);
        assert_eq!(puts.count(), 5);
    }
}
