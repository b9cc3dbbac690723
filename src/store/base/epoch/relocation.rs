//! Tracks the records that are still stored under their directory's old name. Renaming a directory changes
//! only the index and one attribute; the records are then moved one by one (`store/records/relocation.rs`).
//!
//! INVARIANT: nothing is published under a key for which `Relocation::blocks_publication_of` is true.
//!
//! A rename consists of one or more *moves*, each of which takes records from one path to another. A record's *index key*
//! is the key that the index already has for it, and under which it will be stored after the last move.

use std::collections::BTreeMap;
use std::ops::Bound;

use crate::error::Result;
use crate::format::renamed_directory::{DirectoryRename, Move};
use crate::key::{Digest, Key, RecordKind, Tenant};
use crate::sync::Mutex;

/// Tracks a tenant's unfinished directory rename, if it has one. A rename is unfinished until all its records have been
/// moved to their new keys.
#[derive(Debug, Default)]
pub struct Relocation(Mutex<Option<DirectoryRenamePlan>>);

/// A directory rename in progress: its remaining steps (moves), and the records that each must still rename.
#[derive(Debug)]
pub(in crate::store) struct DirectoryRenamePlan {
    rename: DirectoryRename,
    /// The rename's remaining steps (moves), each with the records that it must move. The first is the *current* move.
    moves: Vec<(Move, UnmovedRecordsByFinalDigest)>,
    /// How many records the rename gives a longer key. Each may need one more block.
    lengthened: u64,
    /// The obsolete records that the rename's current step will overwrite, by the digest of the key that replaces each.
    surplus: BTreeMap<Digest, ObsoleteRecordAtRenameTarget>,
}

/// An obsolete record that lies where a directory rename has yet to move another record. It belongs to an empty directory
/// that the rename replaced, or is a copy left by an error.
#[derive(Debug, Clone)]
pub(in crate::store) struct ObsoleteRecordAtRenameTarget {
    /// The key under which the record is stored.
    pub key: Key,
    /// The record's size in 512-byte blocks.
    pub blocks: u64,
}

/// The records that one step of a directory rename has yet to move. Maps the digest of each record's final key to that
/// key and the record's kind.
type UnmovedRecordsByFinalDigest = BTreeMap<Digest, (Key, RecordKind)>;

/// Where a record is stored while a directory rename has not yet moved it to the key that the index has for it.
pub(in crate::store) struct UnmovedRecordLocation {
    /// The key under which the record is stored now.
    pub now: Key,
    /// The key to which the current step of the rename will move the record. `None` if that step has no move left to make
    /// for this record.
    pub next: Option<Key>,
    /// Whether the record is a file, a directory or a symlink.
    pub kind: RecordKind,
}

impl DirectoryRenamePlan {
    /// Creates the plan for `rename`, with no records yet.
    pub(in crate::store) fn new(rename: DirectoryRename) -> Result<DirectoryRenamePlan> {
        let moves =
            rename.moves()?.into_iter().map(|one| (one, UnmovedRecordsByFinalDigest::new())).collect();
        Ok(DirectoryRenamePlan { rename, moves, lengthened: 0, surplus: BTreeMap::new() })
    }

    /// How many records the rename gives a longer key. Each may need one more block.
    pub(in crate::store) fn records_getting_longer_key(&self) -> u64 {
        self.lengthened
    }

    /// Registers the record stored under `key` with each step of the rename that will move it. Returns the key that the
    /// record will have after the last step.
    pub(in crate::store) fn add_record_and_get_final_key(
        &mut self,
        tenant: &Tenant,
        mut key: Key,
        kind: RecordKind,
    ) -> Key {
        let mut taken_by = Vec::new();
        let old_bytes = key.as_bytes().len();
        for (one, followers) in &mut self.moves {
            if let Some(moved) = one.apply(&key, kind) {
                key = moved;
                taken_by.push(followers);
            }
        }
        for followers in taken_by {
            followers.insert(Digest::of(tenant, key.as_bytes(), kind), (key.clone(), kind));
        }
        self.lengthened += u64::from(key.as_bytes().len() > old_bytes);
        key
    }
}

impl Relocation {
    /// Starts tracking the moves of a directory rename.
    pub(in crate::store) fn begin_directory_rename(&self, plan: DirectoryRenamePlan) {
        *self.0.lock() = Some(plan);
    }

    /// Returns whether a directory rename is unfinished: records must still be moved, or the attribute that describes the
    /// rename must still be removed.
    pub(in crate::store) fn has_unfinished_directory_rename(&self) -> bool {
        self.0.lock().is_some()
    }

    /// Counts the record files that all remaining steps of a directory rename must move. `None` if none is in progress.
    pub(in crate::store) fn record_moves_left(&self) -> Option<usize> {
        Some(self.0.lock().as_ref()?.moves.iter().map(|(_, followers)| followers.len()).sum())
    }

    /// Returns an upper bound on the records that a directory rename has yet to move to a longer key.
    pub(in crate::store) fn records_yet_to_get_longer_key(&self) -> u64 {
        let left = self.record_moves_left().unwrap_or(0) as u64;
        self.0.lock().as_ref().map_or(0, |plan| plan.lengthened.min(left))
    }

    /// Returns the current step of an unfinished directory rename, which takes records from one path to another.
    pub(in crate::store) fn current_rename_step(&self) -> Option<Move> {
        Some(self.0.lock().as_ref()?.moves.first()?.0.clone())
    }

    /// Returns a copy of the directory rename's description, with the current step counted as done. `None` if that step
    /// still has records to move, or if no rename is in progress.
    pub(in crate::store) fn rename_with_current_step_done(&self) -> Option<DirectoryRename> {
        let plan = self.0.lock();
        let DirectoryRenamePlan { rename, moves, .. } = plan.as_ref()?;
        let is_done = moves.first()?.1.is_empty();
        is_done.then(|| DirectoryRename { moves_done: rename.moves_done + 1, ..rename.clone() })
    }

    /// Begins the next step of a directory rename, or ends the rename after the last.
    pub(in crate::store) fn advance_to_next_rename_step(&self) {
        match &mut *self.0.lock() {
            Some(DirectoryRenamePlan { rename, moves, .. }) if moves.len() > 1 => {
                moves.remove(0);
                rename.moves_done += 1;
            }
            plan => *plan = None,
        }
    }

    /// Returns the next record that the current step of the rename must move, in digest order. If `behind` is given,
    /// starts after that digest.
    pub(in crate::store) fn next_record_to_move(
        &self,
        behind: Option<Digest>,
    ) -> Option<(Digest, Key, RecordKind)> {
        let behind = behind.map_or(Bound::Unbounded, Bound::Excluded);
        let plan = self.0.lock();
        let (digest, (key, kind)) =
            plan.as_ref()?.moves.first()?.1.range((behind, Bound::Unbounded)).next()?;
        Some((*digest, key.clone(), *kind))
    }

    /// Returns where the record of `key` is, or would be, stored during a directory rename. `None` if the record is
    /// stored under `key` itself, as usual.
    pub(in crate::store) fn unmoved_record_location(
        &self,
        digest: Digest,
        key: &Key,
        kind: RecordKind,
    ) -> Option<UnmovedRecordLocation> {
        let plan = self.0.lock();
        let ((current, followers), later) = plan.as_ref()?.moves.split_first()?;
        let moved = later.iter().rfold(key.clone(), |key, (one, _)| one.undo(&key, kind).unwrap_or(key));
        match followers.get(&digest) {
            Some(&(_, kind)) => {
                Some(UnmovedRecordLocation { now: current.undo(&moved, kind)?, next: Some(moved), kind })
            }
            None => (moved != *key).then_some(UnmovedRecordLocation { now: moved, next: None, kind }),
        }
    }

    /// Returns whether publishing under `key` must wait for the directory rename to finish. It must if a remaining step
    /// of the rename would move the new record by mistake, or if a step after the current one moves records onto `key`.
    pub(in crate::store) fn blocks_publication_of(&self, key: &Key, kind: RecordKind) -> bool {
        let plan = self.0.lock();
        let mut moves = plan.iter().flat_map(|plan| &plan.moves).enumerate();
        moves.any(|(n, (one, _))| one.apply(key, kind).is_some() || n > 0 && one.undo(key, kind).is_some())
    }

    /// Adds a record found by the recovery scan to the rename in progress, if any, and returns its final key.
    pub(in crate::store) fn add_scanned_record(&self, tenant: &Tenant, key: Key, kind: RecordKind) -> Key {
        match &mut *self.0.lock() {
            Some(plan) => plan.add_record_and_get_final_key(tenant, key, kind),
            None => key,
        }
    }

    /// Sets or clears the note that an obsolete record lies at a key's new path. The note is set only if the current step
    /// of the directory rename has yet to move the key's real record, which will then overwrite the obsolete one.
    pub(in crate::store) fn set_obsolete_record_at_target(
        &self,
        digest: Digest,
        record: Option<ObsoleteRecordAtRenameTarget>,
    ) {
        if let Some(DirectoryRenamePlan { moves, surplus, .. }) = self.0.lock().as_mut() {
            let has_to_follow = moves.first().is_some_and(|(_, followers)| followers.contains_key(&digest));
            surplus.remove(&digest);
            surplus.extend(record.filter(|_| has_to_follow).map(|record| (digest, record)));
        }
    }

    /// Returns the obsolete record at a key's new path, if a directory rename has yet to move the key's record over it.
    pub(in crate::store) fn obsolete_record_at_target(
        &self,
        digest: Digest,
    ) -> Option<ObsoleteRecordAtRenameTarget> {
        self.0.lock().as_ref()?.surplus.get(&digest).cloned()
    }

    /// Whether an obsolete record lies anywhere that the directory rename has yet to move another record to.
    pub(in crate::store) fn has_obsolete_records(&self) -> bool {
        self.0.lock().as_ref().is_some_and(|plan| !plan.surplus.is_empty())
    }

    /// Takes the record `digest` off the list of those that the pending directory rename has yet to move, because it was moved
    /// or no longer exists.
    pub(in crate::store) fn mark_record_moved(&self, digest: Digest) {
        if let Some(DirectoryRenamePlan { moves, surplus, .. }) = self.0.lock().as_mut()
            && let Some((_, followers)) = moves.first_mut()
        {
            followers.remove(&digest);
            surplus.remove(&digest);
        }
    }
}
