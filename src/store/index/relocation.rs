//! Which records still stand under the name that their directory had. Renaming a directory changes the index and one attribute,
//! however much is in it; the records follow one by one (`store/namespace/followers.rs`).
//!
//! INVARIANT: nothing is published under a key that `Relocation::blocks`.

use std::collections::BTreeMap;
use std::ops::Bound;

use crate::error::Result;
use crate::format::renamed_directory::{DirectoryRename, Move};
use crate::key::{Digest, Key, RecordKind, Tenant};
use crate::sync::Mutex;

/// The last directory rename of a tenant, until all records have followed it.
#[derive(Debug, Default)]
pub struct Relocation(Mutex<Option<Plan>>);

/// A rename and the records that each of its remaining moves has yet to take.
#[derive(Debug)]
pub(in crate::store) struct Plan {
    rename: DirectoryRename,
    /// The first is the *current* move.
    moves: Vec<(Move, Followers)>,
    /// How many records get a longer key.
    lengthened: u64,
    /// By the digest of a key in the index whose record the current move has yet to take.
    surplus: BTreeMap<Digest, Surplus>,
}

/// A record that stands where a key's own record has yet to go: that of a replaced empty directory, or a copy that an error has left.
#[derive(Debug, Clone)]
pub(in crate::store) struct Surplus {
    /// Its key on the disk.
    pub key: Key,
    /// What it occupies.
    pub blocks: u64,
}

/// Records by the digest of their key in the index, with that key.
type Followers = BTreeMap<Digest, (Key, RecordKind)>;

/// The keys on the disk of a record that does not stand under its key in the index.
pub(in crate::store) struct Route {
    /// Where it stands.
    pub now: Key,
    /// Where the current move has yet to take it.
    pub next: Option<Key>,
    /// What it is.
    pub kind: RecordKind,
}

impl Plan {
    /// A plan without records.
    pub(in crate::store) fn new(rename: DirectoryRename) -> Result<Plan> {
        let moves = rename.moves()?.into_iter().map(|one| (one, Followers::new())).collect();
        Ok(Plan { rename, moves, lengthened: 0, surplus: BTreeMap::new() })
    }

    /// How many records get a longer key.
    pub(in crate::store) fn lengthened(&self) -> u64 {
        self.lengthened
    }

    /// Adds the record that stands under `key` to the moves that take it, and returns the key that it has after them.
    pub(in crate::store) fn add(&mut self, tenant: &Tenant, mut key: Key, kind: RecordKind) -> Key {
        let (mut taken_by, old_bytes) = (Vec::new(), key.as_bytes().len());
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
    /// A directory was renamed.
    pub(in crate::store) fn begin(&self, plan: Plan) {
        *self.0.lock() = Some(plan);
    }

    /// Whether records have yet to follow, or the attribute has yet to go.
    pub(in crate::store) fn is_under_way(&self) -> bool {
        self.0.lock().is_some()
    }

    /// How many record files have yet to be renamed, in all moves; `None` where no rename is under way.
    pub(in crate::store) fn left(&self) -> Option<usize> {
        Some(self.0.lock().as_ref()?.moves.iter().map(|(_, followers)| followers.len()).sum())
    }

    /// At most so many records have yet to get a longer key.
    pub(in crate::store) fn lengthened_left(&self) -> u64 {
        let left = self.left().unwrap_or(0) as u64;
        self.0.lock().as_ref().map_or(0, |plan| plan.lengthened.min(left))
    }

    /// The current move.
    pub(in crate::store) fn current(&self) -> Option<Move> {
        Some(self.0.lock().as_ref()?.moves.first()?.0.clone())
    }

    /// The rename with its current move counted as done; `None` unless that move has taken all its records.
    pub(in crate::store) fn advanced(&self) -> Option<DirectoryRename> {
        let plan = self.0.lock();
        let Plan { rename, moves, .. } = plan.as_ref()?;
        let is_done = moves.first()?.1.is_empty();
        is_done.then(|| DirectoryRename { moves_done: rename.moves_done + 1, ..rename.clone() })
    }

    /// Begins the next move, or ends the rename after the last.
    pub(in crate::store) fn advance(&self) {
        match &mut *self.0.lock() {
            Some(Plan { rename, moves, .. }) if moves.len() > 1 => {
                moves.remove(0);
                rename.moves_done += 1;
            }
            plan => *plan = None,
        }
    }

    /// The first record of the current move behind this one.
    pub(in crate::store) fn next(&self, behind: Option<Digest>) -> Option<(Digest, Key, RecordKind)> {
        let behind = behind.map_or(Bound::Unbounded, Bound::Excluded);
        let plan = self.0.lock();
        let (digest, (key, kind)) =
            plan.as_ref()?.moves.first()?.1.range((behind, Bound::Unbounded)).next()?;
        Some((*digest, key.clone(), *kind))
    }

    /// Where the record of a key of the index is, or would be; `None` where that is under the key itself.
    pub(in crate::store) fn route(&self, digest: Digest, key: &Key, kind: RecordKind) -> Option<Route> {
        let plan = self.0.lock();
        let ((current, followers), later) = plan.as_ref()?.moves.split_first()?;
        let moved = later.iter().rfold(key.clone(), |key, (one, _)| one.undo(&key, kind).unwrap_or(key));
        match followers.get(&digest) {
            Some(&(_, kind)) => Some(Route { now: current.undo(&moved, kind)?, next: Some(moved), kind }),
            None => (moved != *key).then_some(Route { now: moved, next: None, kind }),
        }
    }

    /// Whether no record may be put under this key yet: a move would take it away, or a later move leads there.
    pub(in crate::store) fn blocks(&self, key: &Key, kind: RecordKind) -> bool {
        let plan = self.0.lock();
        let mut moves = plan.iter().flat_map(|plan| &plan.moves).enumerate();
        moves.any(|(n, (one, _))| one.apply(key, kind).is_some() || n > 0 && one.undo(key, kind).is_some())
    }

    /// [`Plan::add`], for a record that a start finds.
    pub(in crate::store) fn add(&self, tenant: &Tenant, key: Key, kind: RecordKind) -> Key {
        match &mut *self.0.lock() {
            Some(plan) => plan.add(tenant, key, kind),
            None => key,
        }
    }

    /// Sets or clears the surplus record of a key that the current move has yet to take.
    pub(in crate::store) fn set_surplus(&self, digest: Digest, record: Option<Surplus>) {
        if let Some(Plan { moves, surplus, .. }) = self.0.lock().as_mut() {
            let has_to_follow = moves.first().is_some_and(|(_, followers)| followers.contains_key(&digest));
            surplus.remove(&digest);
            surplus.extend(record.filter(|_| has_to_follow).map(|record| (digest, record)));
        }
    }

    /// The surplus record of a key, until the key's own record takes its place.
    pub(in crate::store) fn surplus(&self, digest: Digest) -> Option<Surplus> {
        self.0.lock().as_ref()?.surplus.get(&digest).cloned()
    }

    /// Whether any key has a surplus record.
    pub(in crate::store) fn has_surplus(&self) -> bool {
        self.0.lock().as_ref().is_some_and(|plan| !plan.surplus.is_empty())
    }

    /// The current move has taken the record of this digest, or found it gone.
    pub(in crate::store) fn followed(&self, digest: Digest) {
        if let Some(Plan { moves, surplus, .. }) = self.0.lock().as_mut()
            && let Some((_, followers)) = moves.first_mut()
        {
            followers.remove(&digest);
            surplus.remove(&digest);
        }
    }
}
