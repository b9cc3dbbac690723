//! Updates the list of puts whose temporary file is not renamed yet, and the journal that passes it to the next daemon.
//!
//! The store renames a directory without the list's lock. So each use of the list first reads the current paths of the
//! directories that are being renamed, and moves their puts to those paths.

use std::sync::atomic::Ordering;
use std::time::Instant;

use parking_lot::MutexGuard;

use crate::error::Result;
use crate::fuse::inodes::InodeNumberMap;
use crate::fuse::inodes::journal::InodeNumberJournal;
use crate::fuse::inodes::lines::InodeJournalLine;
use crate::fuse::inodes::put_name::HashedKeyPath;
use crate::fuse::inodes::saved_puts::SavedPuts;
use crate::fuse::inodes::unfinished::{
    OldAndNewDirectoryPath, PutPathAndNewState, UnfinishedPutState, UnfinishedPuts,
};
use crate::fuse::writes::EntryName;
use crate::store::NodeId;
use crate::store::values::tree::KeyTree;

/// The puts whose temporary file awaits its rename, and each directory being renamed with its puts' listed path.
#[derive(Debug, Default)]
pub(super) struct UnfinishedPutsAndRenames {
    pub(super) list: UnfinishedPuts,
    moving: Vec<(NodeId, HashedKeyPath)>,
    pub(super) saved: SavedPuts,
}

tables!(UnfinishedPutsAndRenames { list, moving });

impl UnfinishedPutsAndRenames {
    pub(super) fn new(list: UnfinishedPuts) -> Self {
        UnfinishedPutsAndRenames { list, ..Self::default() }
    }

    pub(super) fn has_moving_directory(&self) -> bool {
        !self.moving.is_empty()
    }
}

/// The paths of the directories, all read at the same moment.
fn hashed_paths_of_directories(
    tree: &KeyTree,
    dirs: impl Iterator<Item = NodeId>,
) -> Vec<Option<HashedKeyPath>> {
    let keys = tree.keys_of_directories(dirs).into_iter();
    keys.map(|found| found.map(|(tenant, key)| HashedKeyPath::new(tenant.as_str(), key.as_bytes()))).collect()
}

struct LockedUnfinishedPuts<'a> {
    tree: &'a KeyTree,
    puts: MutexGuard<'a, UnfinishedPutsAndRenames>,
    journal: Option<MutexGuard<'a, InodeNumberJournal>>,
}

impl LockedUnfinishedPuts<'_> {
    /// The hashed path of `dir`, or `None` if it is gone. Also updates the paths of unfinished puts in renamed directories.
    fn path_of(&mut self, dir: NodeId) -> Option<HashedKeyPath> {
        let moving = self.puts.moving.iter().map(|(id, _)| *id);
        let mut paths = hashed_paths_of_directories(self.tree, moving.chain([dir])).into_iter();
        let mut moves = Vec::new();
        for (_, listed) in &mut self.puts.moving {
            let now = paths.next().flatten().unwrap_or_else(|| listed.clone());
            moves.push((std::mem::replace(listed, now.clone()), now));
        }
        if moves.iter().any(|(from, to)| from != to) {
            self.apply(self.puts.list.plan_moves_for_directory_renames(&moves));
        }
        paths.next().flatten()
    }

    fn hashed_path_of_entry(&mut self, at: &EntryName) -> Option<HashedKeyPath> {
        Some(self.path_of(at.dir)?.join(&at.name))
    }

    fn state_of(&mut self, name: &HashedKeyPath) -> Option<UnfinishedPutState> {
        if let Some(change) = self.puts.list.plan_end_of_overflow(name, Instant::now()) {
            self.apply(vec![change]);
        }
        self.puts.list.get(name)
    }

    fn make_room(&mut self) {
        while let Some(changes) = self.puts.list.plan_to_forget_one(Instant::now()) {
            self.apply(changes);
        }
    }

    fn apply(&mut self, changes: Vec<PutPathAndNewState>) {
        for (name, put) in &changes {
            self.puts.list.set(name.clone(), *put);
        }
        let lines: Vec<_> = changes.into_iter().map(|(name, put)| InodeJournalLine::Put(name, put)).collect();
        self.write_journal_lines(&lines);
    }

    fn write_journal_lines(&mut self, lines: &[InodeJournalLine<'_>]) {
        if let Some(journal) = &mut self.journal {
            journal.write_postponed(lines);
        }
    }

    /// Notes that the directory `id` is about to be renamed to `to`. Returns both paths, or `None` if one cannot be found.
    fn begin_directory_rename(&mut self, id: NodeId, to: &EntryName) -> Option<OldAndNewDirectoryPath> {
        let to = self.hashed_path_of_entry(to)?;
        let from = self.path_of(id)?;
        self.puts.moving.push((id, from.clone()));
        self.write_journal_lines(&[InodeJournalLine::PutsMoving((from.clone(), to.clone()))]);
        Some((from, to))
    }

    fn end_directory_rename(&mut self, id: NodeId, (from, to): OldAndNewDirectoryPath) {
        let is_removed = self.path_of(id).is_none();
        let listed = self.puts.moving.extract_if(.., |(other, _)| *other == id).next();
        if let Some((_, listed)) = listed.filter(|_| is_removed) {
            self.apply(self.puts.list.plan_copy_to_renamed_path(&(listed, to.clone())));
        }
        self.write_journal_lines(&[InodeJournalLine::PutsSettled((from, to))]);
    }
}

impl InodeNumberMap {
    fn lock_unfinished_puts(&self) -> LockedUnfinishedPuts<'_> {
        let journal = self.lock_journal();
        LockedUnfinishedPuts { tree: &self.store.tree, puts: self.puts.lock(), journal }
    }

    fn unlock_puts_and_compact_journal(&self, locked: LockedUnfinishedPuts<'_>) {
        drop(locked.puts);
        if let Some(mut journal) = locked.journal {
            self.compact_journal_if_outdated(&mut journal);
        }
    }

    /// Locks the list of unfinished puts, and returns an entry's hashed path. The path is read first, since all puts would
    /// otherwise queue behind one that waits for the store's index.
    fn lock_puts_and_hash_path(&self, at: &EntryName) -> Option<(LockedUnfinishedPuts<'_>, HashedKeyPath)> {
        let ended_moves = self.ended_moves.load(Ordering::Acquire);
        let name = hashed_paths_of_directories(&self.store.tree, [at.dir].into_iter()).pop()??.join(&at.name);
        let mut locked = self.lock_unfinished_puts();
        let may_have_moved =
            locked.puts.has_moving_directory() || self.ended_moves.load(Ordering::Acquire) != ended_moves;
        let name = if may_have_moved { locked.hashed_path_of_entry(at)? } else { name };
        Some((locked, name))
    }

    /// Lists those of `puts` whose names are not listed yet.
    pub(super) fn add_missing_puts(&self, puts: Vec<(HashedKeyPath, UnfinishedPutState)>) {
        let mut locked = self.lock_unfinished_puts();
        let missing = puts.into_iter().filter(|(name, _)| !locked.puts.list.has_row(name));
        let changes = missing.map(|(name, put)| (name, Some(put))).collect();
        locked.apply(changes);
        locked.make_room();
    }

    /// The state of the put that has this temporary file, or `None` if it is not listed.
    pub(in crate::fuse) fn unfinished_put(&self, at: &EntryName) -> Option<UnfinishedPutState> {
        self.lock_puts_and_hash_path(at).and_then(|(mut locked, name)| locked.state_of(&name))
    }

    /// Changes the state of a put. Call this before its writer gets the reply.
    pub(in crate::fuse) fn update_unfinished_put(
        &self,
        at: &EntryName,
        change: impl FnOnce(Option<UnfinishedPutState>) -> Option<UnfinishedPutState>,
    ) {
        let Some((mut locked, name)) = self.lock_puts_and_hash_path(at) else { return };
        let before = locked.state_of(&name);
        let after = change(before);
        if after == before {
            return;
        }
        locked.apply(vec![(name, after)]);
        locked.make_room();
        self.unlock_puts_and_compact_journal(locked);
    }

    /// Runs `rename`, which may move a node to `to`. The unfinished puts below the node move with it.
    pub(in crate::fuse) fn rename_with_unfinished_puts(
        &self,
        id: NodeId,
        to: &EntryName,
        rename: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let begun = self
            .store
            .node(id)
            .is_directory
            .then(|| self.lock_unfinished_puts().begin_directory_rename(id, to))
            .flatten();
        let renamed = rename();
        if let Some(begun) = begun {
            let mut locked = self.lock_unfinished_puts();
            locked.end_directory_rename(id, begun);
            locked.make_room();
            self.ended_moves.fetch_add(1, Ordering::Release);
            self.unlock_puts_and_compact_journal(locked);
        }
        renamed
    }
}
