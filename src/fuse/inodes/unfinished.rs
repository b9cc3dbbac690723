//! The puts whose temporary file no program has renamed or unlinked yet.
//!
//! If a program creates a temporary file that is on this list, fencefs must have dropped the old file. So removals,
//! evictions and crashes need not update the list. It has only name digests, and the journal passes it to the next daemon.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::{Duration, Instant};

use super::put_name::HashedKeyPath;

/// The most unfinished puts that are listed. A deleted file stays listed until its name is used again.
const MAX_TRACKED_PUTS: usize = 65_536;
/// A row weighs as much as its path has components, but at least this much.
const MIN_ROW_WEIGHT: usize = 16;
const MAX_TOTAL_WEIGHT: usize = MIN_ROW_WEIGHT * MAX_TRACKED_PUTS;
/// A put that has not changed for this long counts as abandoned, if the list is crowded or has missed it.
pub(in crate::fuse) const LONGEST_PAUSE: Duration = Duration::from_secs(600);

/// The state of a put whose temporary file is not renamed or unlinked yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::fuse) struct UnfinishedPutState {
    /// The daemon cannot vouch for everything that was written to the file.
    pub(in crate::fuse) may_lack_part: bool,
    /// The opens for writing that have not had their last close.
    writers: u32,
}

impl UnfinishedPutState {
    /// The state of a put whose temporary file has lost no data and has been closed by all its writers.
    pub(in crate::fuse) const WHOLE_AND_CLOSED: UnfinishedPutState =
        UnfinishedPutState { may_lack_part: false, writers: 0 };
    /// The state of a put of which the list has no record.
    pub(in crate::fuse) const UNKNOWN: UnfinishedPutState =
        UnfinishedPutState { may_lack_part: true, writers: 0 };

    /// The state after a create. If the name is listed, its file was dropped.
    pub(in crate::fuse) fn after_create(before: Option<UnfinishedPutState>) -> UnfinishedPutState {
        UnfinishedPutState { may_lack_part: before.is_some(), writers: 1 }
    }

    pub(in crate::fuse) fn after_reopen(self) -> UnfinishedPutState {
        UnfinishedPutState { writers: self.writers.saturating_add(1), ..self }
    }

    /// The state after the last close of one open.
    pub(in crate::fuse) fn after_writers_last_close(self) -> UnfinishedPutState {
        UnfinishedPutState { writers: self.writers.saturating_sub(1), ..self }
    }

    /// The state after a writer's open file has become unusable, so that some of its writes may have failed.
    pub(in crate::fuse) fn after_writer_lost_its_file(self) -> UnfinishedPutState {
        UnfinishedPutState { may_lack_part: true, ..self }
    }

    /// Combines two states into one that refuses a rename whenever either of them would.
    fn merged_pessimistically(self, other: Option<UnfinishedPutState>) -> UnfinishedPutState {
        let Some(other) = other else { return self };
        UnfinishedPutState {
            may_lack_part: self.may_lack_part || other.may_lack_part,
            writers: self.writers.max(other.writers),
        }
    }

    /// Encodes the state as a number for the journal. Release 0.8.0 also writes the bits 1 (a loss) and 4 (a close).
    pub(super) fn to_number(self) -> u64 {
        u64::from(self.writers) << 3 | u64::from(self.may_lack_part) << 1
    }

    pub(super) fn of_number(number: u64) -> Option<UnfinishedPutState> {
        Some(UnfinishedPutState { may_lack_part: number & 3 != 0, writers: (number >> 3).try_into().ok()? })
    }
}

/// The hashed path of a put's temporary file, and the put's new state. `None` means that the put has ended.
pub(super) type PutPathAndNewState = (HashedKeyPath, Option<UnfinishedPutState>);

/// A directory's path before and after a rename.
pub(super) type OldAndNewDirectoryPath = (HashedKeyPath, HashedKeyPath);

#[derive(Debug)]
struct Row {
    name: HashedKeyPath,
    put: UnfinishedPutState,
    /// When the row last changed, or when this daemon read it from the journal.
    changed: Instant,
}

impl Row {
    fn weight(&self) -> usize {
        self.name.depth().max(MIN_ROW_WEIGHT)
    }

    fn is_abandoned(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.changed) > LONGEST_PAUSE
    }
}

/// The unfinished puts of a mount. Each has a sequence number, which rises with every change.
///
/// A row under a tenant's own path says that the list has overflowed, and has forgotten a put of that tenant.
#[derive(Debug, Default)]
pub(super) struct UnfinishedPuts {
    sequences: BTreeMap<HashedKeyPath, u64>,
    oldest_first: BTreeMap<u64, Row>,
    /// The digest of each row's tenant, with the row's sequence number.
    by_tenant: BTreeSet<(u64, u64)>,
    tenant_weights: BTreeMap<u64, usize>,
    last_sequence: u64,
    weight: usize,
    /// How many of the puts may have lost data.
    losses: usize,
}

tables!(UnfinishedPuts { sequences, oldest_first, by_tenant, tenant_weights });

impl UnfinishedPuts {
    fn row(&self, name: &HashedKeyPath) -> Option<&Row> {
        self.oldest_first.get(self.sequences.get(name)?)
    }

    /// A put's state. After an overflow, every name of the tenant may be that of a forgotten put.
    pub(super) fn get(&self, name: &HashedKeyPath) -> Option<UnfinishedPutState> {
        let overflow = || self.has_any_lost_data().then(|| self.row(&name.tenant_path()))?;
        self.row(name).or_else(overflow).map(|row| row.put)
    }

    /// Sets a put's state. `None` ends the put.
    pub(super) fn set(&mut self, name: HashedKeyPath, put: Option<UnfinishedPutState>) {
        self.remove(&name);
        let Some(put) = put else { return };
        let row = Row { name, put, changed: Instant::now() };
        self.last_sequence += 1;
        self.weight += row.weight();
        *self.tenant_weights.entry(row.name.tenant()).or_default() += row.weight();
        self.losses += usize::from(put.may_lack_part);
        self.by_tenant.insert((row.name.tenant(), self.last_sequence));
        self.sequences.insert(row.name.clone(), self.last_sequence);
        self.oldest_first.insert(self.last_sequence, row);
    }

    fn remove(&mut self, name: &HashedKeyPath) {
        let Some(sequence) = self.sequences.remove(name) else { return };
        let Some(row) = self.oldest_first.remove(&sequence) else { return };
        self.by_tenant.remove(&(name.tenant(), sequence));
        self.weight -= row.weight();
        self.losses -= usize::from(row.put.may_lack_part);
        let tenant_weight = self.tenant_weights.entry(name.tenant()).or_default();
        *tenant_weight -= row.weight();
        if *tenant_weight == 0 {
            self.tenant_weights.remove(&name.tenant());
        }
    }

    /// Returns the update that ends an overflow of this name's tenant, once the forgotten puts count as abandoned.
    pub(super) fn plan_end_of_overflow(
        &self,
        name: &HashedKeyPath,
        now: Instant,
    ) -> Option<PutPathAndNewState> {
        let overflow = self.has_any_lost_data().then(|| self.row(&name.tenant_path()))??;
        overflow.is_abandoned(now).then(|| (overflow.name.clone(), None))
    }

    /// Returns the updates that forget the oldest put of the tenant that takes most of a crowded list. `None` if there is room.
    pub(super) fn plan_to_forget_one(&self, now: Instant) -> Option<Vec<PutPathAndNewState>> {
        // Abandoned puts go early, because the next daemon will not know their age.
        if self.weight <= MAX_TOTAL_WEIGHT / 2 {
            return None;
        }
        let (&tenant, _) = self.tenant_weights.iter().max_by_key(|(_, weight)| **weight)?;
        let sequences = self.by_tenant.range((tenant, 0)..=(tenant, u64::MAX));
        let mut rows = sequences.filter_map(|(_, sequence)| self.oldest_first.get(sequence));
        let oldest = rows.find(|row| row.name.depth() > 1 || row.is_abandoned(now))?;
        let forget = (oldest.name.clone(), None);
        if oldest.is_abandoned(now) {
            return Some(vec![forget]);
        }
        let overflow = (oldest.name.tenant_path(), Some(UnfinishedPutState::UNKNOWN));
        (self.weight > MAX_TOTAL_WEIGHT).then(|| vec![overflow, forget])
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
        for Row { put, .. } in self.oldest_first.values_mut().filter(|row| row.put.writers > 0) {
            self.losses += usize::from(!put.may_lack_part);
            *put = UnfinishedPutState { writers: 0, ..put.after_writer_lost_its_file() };
        }
    }

    fn has_any_lost_data(&self) -> bool {
        self.losses > 0
    }

    pub(super) fn has_row(&self, name: &HashedKeyPath) -> bool {
        self.sequences.contains_key(name)
    }

    pub(super) fn last_sequence(&self) -> u64 {
        self.last_sequence
    }

    /// All puts with their sequence numbers, in rising order.
    pub(super) fn rows(&self) -> impl Iterator<Item = (u64, &HashedKeyPath, UnfinishedPutState)> {
        self.oldest_first.iter().map(|(sequence, row)| (*sequence, &row.name, row.put))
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
        let batch = after.take(most).inspect(|(sequence, _)| *last = **sequence);
        batch.map(|(_, row)| (row.name.clone(), row.put)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(path: &str) -> HashedKeyPath {
        HashedKeyPath::new("tenant", path.as_bytes())
    }

    const WHOLE: Option<UnfinishedPutState> = Some(UnfinishedPutState::WHOLE_AND_CLOSED);
    const UNKNOWN: Option<UnfinishedPutState> = Some(UnfinishedPutState::UNKNOWN);

    fn make_room(puts: &mut UnfinishedPuts, now: Instant) {
        while let Some(changes) = puts.plan_to_forget_one(now) {
            changes.into_iter().for_each(|(name, put)| puts.set(name, put));
        }
    }

    fn abandon(puts: &mut UnfinishedPuts, prefix: &str, count: usize) {
        (0..count).for_each(|n| puts.set(name(&format!("{prefix}{n}")), WHOLE));
    }

    #[test]
    fn an_overflow_costs_only_the_largest_tenant_and_only_for_a_while() {
        let now = Instant::now();
        let mut puts = UnfinishedPuts::default();
        let neighbours = ["listed", "new"].map(|key| HashedKeyPath::new("neighbour", key.as_bytes()));
        puts.set(neighbours[0].clone(), WHOLE);
        abandon(&mut puts, "", MAX_TRACKED_PUTS - 1);
        make_room(&mut puts, now);
        assert_eq!(["0", "new"].map(|path| puts.get(&name(path))), [WHOLE, None]);

        abandon(&mut puts, "more", 10);
        make_room(&mut puts, now);
        assert_eq!(puts.count(), MAX_TRACKED_PUTS);
        assert_eq!(["0", "new", "more0"].map(|path| puts.get(&name(path))), [UNKNOWN, UNKNOWN, WHOLE]);
        assert_eq!(neighbours.map(|name| puts.get(&name)), [WHOLE, None]);

        assert_eq!(puts.plan_end_of_overflow(&name("new"), now), None);
        let (tenant, put) =
            puts.plan_end_of_overflow(&name("new"), Instant::now() + 2 * LONGEST_PAUSE).unwrap();
        puts.set(tenant, put);
        assert_eq!(puts.get(&name("new")), None);
    }

    #[test]
    fn abandoned_puts_leave_a_crowded_list_without_an_overflow() {
        let mut puts = UnfinishedPuts::default();
        abandon(&mut puts, "", MAX_TRACKED_PUTS / 2 + 1);
        make_room(&mut puts, Instant::now() + 2 * LONGEST_PAUSE);
        assert_eq!(["0", "1"].map(|path| puts.get(&name(path))), [None, WHOLE]);
    }

    #[test]
    fn a_list_has_losses_exactly_while_one_of_its_puts_does() {
        let mut puts = UnfinishedPuts::default();
        puts.set(name("open"), Some(UnfinishedPutState::after_create(None)));
        puts.set(name("closed"), WHOLE);
        assert!(!puts.has_any_lost_data());
        puts.mark_earlier_daemons_writers_lost();
        puts.set(name("closed"), Some(UnfinishedPutState::after_create(WHOLE)));
        puts.set(name("open"), None);
        assert!(puts.has_any_lost_data());
        puts.set(name("closed"), None);
        assert!(!puts.has_any_lost_data() && puts.tenant_weights.is_empty() && puts.by_tenant.is_empty());
    }

    #[test]
    fn deep_names_fill_the_list_sooner() {
        let now = Instant::now();
        let mut puts = UnfinishedPuts::default();
        abandon(&mut puts, &"d/".repeat(1022), 2000);
        make_room(&mut puts, now);
        assert_eq!(puts.count(), MAX_TOTAL_WEIGHT / 1024);
    }

    /// The puts differ in their numbers of writers, and the last may lack a part.
    fn list_of(paths: [&str; 3]) -> UnfinishedPuts {
        let mut puts = UnfinishedPuts::default();
        for (path, writers) in paths.into_iter().zip(0..) {
            puts.set(name(path), Some(UnfinishedPutState { may_lack_part: writers == 2, writers }));
        }
        puts
    }

    #[test]
    fn a_put_follows_the_innermost_directory_that_has_moved() {
        let mut puts = list_of(["a/f", "a/d/f", "b/f"]);
        let moves = [("a/d", "c"), ("a", "b"), ("b", "a")].map(|(from, to)| (name(from), name(to)));
        puts.plan_moves_for_directory_renames(&moves).into_iter().for_each(|(name, put)| puts.set(name, put));
        let writers = ["b/f", "c/f", "a/f"].map(|path| puts.get(&name(path)).map(|put| put.writers));
        assert_eq!(writers, [0, 1, 2].map(Some));
        assert_eq!(puts.count(), 3);
    }

    #[test]
    fn after_a_crash_a_put_has_its_loss_under_every_possible_path() {
        let mut puts = list_of(["h/x/f", "gg/f", "g/x/f"]);
        puts.copy_puts_for_interrupted_renames(
            &[("g", "h"), ("g/x", "g/y")].map(|(from, to)| (name(from), name(to))),
        );
        for path in ["g/x/f", "g/y/f", "h/x/f", "h/y/f"] {
            assert!(puts.get(&name(path)).unwrap().may_lack_part, "{path}");
        }
        assert_eq!(puts.count(), 5);
    }
}
