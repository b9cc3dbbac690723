//! Changes the list of unfinished puts, and the journal with it.
//!
//! The store renames a directory without the list's lock. So each use of the list first reads the current paths of the
//! directories that are being renamed, and moves their puts to those paths.

use std::sync::atomic::Ordering;

use parking_lot::MutexGuard;

use crate::error::Result;
use crate::fuse::inodes::Inodes;
use crate::fuse::inodes::journal::Journal;
use crate::fuse::inodes::lines::Line;
use crate::fuse::inodes::put_name::PutName;
use crate::fuse::inodes::unfinished::{DirectoryMove, Loss, Put, PutChange, UnfinishedPuts};
use crate::fuse::writes::EntryName;
use crate::store::NodeId;
use crate::store::tree::KeyTree;

/// The list, and the directories that are being renamed, each with the path under which its puts are listed.
#[derive(Debug, Default)]
pub(super) struct Puts {
    pub(super) list: UnfinishedPuts,
    moving: Vec<(NodeId, PutName)>,
}

tables!(Puts { list, moving });

impl Puts {
    pub(super) fn new(list: UnfinishedPuts) -> Self {
        Puts { list, moving: Vec::new() }
    }

    pub(super) fn has_moving_directory(&self) -> bool {
        !self.moving.is_empty()
    }
}

/// The paths of the directories, all read at the same moment.
fn paths_of(tree: &KeyTree, dirs: impl Iterator<Item = NodeId>) -> Vec<Option<PutName>> {
    let keys = tree.keys_of_directories(dirs).into_iter();
    keys.map(|found| found.map(|(tenant, key)| PutName::new(tenant.as_str(), key.as_bytes()))).collect()
}

struct LockedPuts<'a> {
    tree: &'a KeyTree,
    puts: MutexGuard<'a, Puts>,
    journal: Option<MutexGuard<'a, Journal>>,
}

impl LockedPuts<'_> {
    /// The path of a directory, or `None` if it is gone. Also updates the list for renames up to that same moment.
    fn path_of(&mut self, dir: NodeId) -> Option<PutName> {
        let moving = self.puts.moving.iter().map(|(id, _)| *id);
        let mut paths = paths_of(self.tree, moving.chain([dir])).into_iter();
        let mut moves = Vec::new();
        for (_, listed) in &mut self.puts.moving {
            let now = paths.next().flatten().unwrap_or_else(|| listed.clone());
            moves.push((std::mem::replace(listed, now.clone()), now));
        }
        if moves.iter().any(|(from, to)| from != to) {
            self.apply(self.puts.list.follow(&moves));
        }
        paths.next().flatten()
    }

    fn name_of(&mut self, at: &EntryName) -> Option<PutName> {
        Some(self.path_of(at.dir)?.join(&at.name))
    }

    fn apply(&mut self, changes: Vec<PutChange>) {
        for (name, put) in &changes {
            self.puts.list.set(name.clone(), *put);
        }
        let lines: Vec<_> = changes.into_iter().map(|(name, put)| Line::Put(name, put)).collect();
        self.write(&lines);
    }

    fn write(&mut self, lines: &[Line<'_>]) {
        if let Some(journal) = &mut self.journal {
            journal.note_puts(lines);
        }
    }

    /// Notes that the directory `id` is about to be renamed to `to`. Returns both paths, or `None` if one cannot be found.
    fn begin_move(&mut self, id: NodeId, to: &EntryName) -> Option<DirectoryMove> {
        let to = self.name_of(to)?;
        let from = self.path_of(id)?;
        self.puts.moving.push((id, from.clone()));
        self.write(&[Line::PutsMoving((from.clone(), to.clone()))]);
        Some((from, to))
    }

    fn end_move(&mut self, id: NodeId, (from, to): DirectoryMove) {
        let is_removed = self.path_of(id).is_none();
        let listed = self.puts.moving.extract_if(.., |(other, _)| *other == id).next();
        if let Some((_, listed)) = listed.filter(|_| is_removed) {
            self.apply(self.puts.list.copy(&(listed, to.clone())));
        }
        self.write(&[Line::PutsSettled((from, to))]);
    }
}

impl Inodes {
    fn lock_puts(&self) -> LockedPuts<'_> {
        let journal = self.lock_journal();
        LockedPuts { tree: &self.tree, puts: self.puts.lock(), journal }
    }

    fn unlock_and_shorten(&self, locked: LockedPuts<'_>) {
        drop(locked.puts);
        if let Some(mut journal) = locked.journal {
            self.shorten(&mut journal);
        }
    }

    /// Locks the list, and returns an entry's name in it. The path is read first, since all puts would otherwise
    /// queue behind one that waits for the store's index.
    fn lock_put(&self, at: &EntryName) -> Option<(LockedPuts<'_>, PutName)> {
        let ended_moves = self.ended_moves.load(Ordering::Acquire);
        let name = paths_of(&self.tree, [at.dir].into_iter()).pop()??.join(&at.name);
        let mut locked = self.lock_puts();
        let may_have_moved =
            locked.puts.has_moving_directory() || self.ended_moves.load(Ordering::Acquire) != ended_moves;
        let name = if may_have_moved { locked.name_of(at)? } else { name };
        Some((locked, name))
    }

    /// Whether the temporary file with this name may have lost some of its data.
    pub(in crate::fuse) fn loss_of(&self, at: &EntryName) -> Loss {
        if !self.puts.lock().list.has_losses() {
            return Loss::None;
        }
        let put = self.lock_put(at).and_then(|(locked, name)| locked.puts.list.get(&name));
        put.unwrap_or_default().loss
    }

    /// Changes the state of a put. Call this before its writer gets the reply.
    pub(in crate::fuse) fn change_put(
        &self,
        at: &EntryName,
        change: impl FnOnce(Option<Put>) -> Option<Put>,
    ) {
        let Some((mut locked, name)) = self.lock_put(at) else { return };
        let before = locked.puts.list.get(&name);
        let after = change(before);
        if after == before {
            return;
        }
        locked.apply(vec![(name, after)]);
        self.unlock_and_shorten(locked);
    }

    /// Runs `rename`, which may move a node to `to`. The unfinished puts below the node move with it.
    pub(in crate::fuse) fn move_puts(
        &self,
        id: NodeId,
        to: &EntryName,
        rename: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let begun = self.records.is_directory(id).then(|| self.lock_puts().begin_move(id, to)).flatten();
        let renamed = rename();
        if let Some(begun) = begun {
            let mut locked = self.lock_puts();
            locked.end_move(id, begun);
            self.ended_moves.fetch_add(1, Ordering::Release);
            self.unlock_and_shorten(locked);
        }
        renamed
    }
}
