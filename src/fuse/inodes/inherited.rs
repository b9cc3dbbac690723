//! The inode numbers that an earlier daemon gave the kernel and that are still valid, read from its [`super::journal`].
//!
//! A directory keeps its number, so programs go on working in it. There may be millions, so each is *pending* until its
//! first use, or until a background thread reaches it. It is then *adopted* (tied to its node), or *struck* (made invalid)
//! if the store lacks it. A name is resolved before anything is created under it, so a new directory never gets the number
//! of a deleted one.
//!
//! A file that was open keeps its number too (`opener/inherited.rs`). One that a daemon of 0.8.0 had open only answers
//! GETATTR under it, since the journal of that release lacks the inode's backing file.
//!
//! The order of locks is: the journal, the states, the store's index.

use std::fmt;
use std::sync::Arc;

use hashbrown::{HashMap, HashSet};
use parking_lot::RwLock;

use crate::fuse::inodes::incarnation::Incarnation;
use crate::fuse::inodes::lines::{JournalParentAndName, parse_readdir_cookie_daemon};
use crate::fuse::inodes::open_files::OpenFileLines;
use crate::fuse::inodes::places::{JournalDirectoryIndex, JournalEntryIndex};
use crate::fuse::inodes::searches::LookupUsersByDirectory;
use crate::fuse::inodes::unfinished::UnfinishedPuts;
use crate::percent::{decode, encode};
use crate::store::base::Base;
use crate::store::removal::Remover;
use crate::store::service::stand_in::StandInTransfer;
use crate::store::values::tree::KeyTree;
use crate::store::{NodeId, ROOT};
use crate::tables::SplitMap;

/// A callback that may create an inherited directory which a request uses and the store lacks. It gets the parent and the
/// name. It runs on the request's thread with no lock held, perhaps on several threads at once.
pub(crate) struct MissingDirectoryCreator(pub(crate) Box<MakeDirectoryFn>);

type MakeDirectoryFn = dyn Fn(&StandInTransfer, NodeId, &[u8]) + Send + Sync;

// The public `Takeover` contains this type, and must stay unwind-safe. It does: a panic in the callback ends the daemon.
impl std::panic::UnwindSafe for MissingDirectoryCreator {}
impl std::panic::RefUnwindSafe for MissingDirectoryCreator {}

impl fmt::Debug for MissingDirectoryCreator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("MakeDirectory")
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum InheritedDirectoryState {
    Pending,
    Adopted(NodeId),
    /// The directory was found in the store and later deleted. Its inode number is not passed on to the next daemon.
    Deleted(NodeId),
    Struck,
}

impl InheritedDirectoryState {
    fn node(self) -> Option<NodeId> {
        match self {
            InheritedDirectoryState::Adopted(id) | InheritedDirectoryState::Deleted(id) => Some(id),
            InheritedDirectoryState::Pending | InheritedDirectoryState::Struck => None,
        }
    }
}

/// Why a directory is resolved. A missing directory may be created only when a request uses it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum InheritedDirLookupPurpose {
    Use,
    Check,
}

#[derive(Default)]
struct InheritedDirectoryStates {
    by_position: Vec<InheritedDirectoryState>,
    adopted: SplitMap<NodeId, JournalEntryIndex>,
    pending: usize,
    /// Inode numbers that have become invalid, but that the journal for the next daemon still lists.
    unwritten: Vec<u64>,
}

tables!(InheritedDirectoryStates { by_position, adopted, unwritten });

/// The inode numbers of earlier daemons, and the nodes that they stand for now.
pub(in crate::fuse) struct InheritedInodes {
    stand_in: Arc<StandInTransfer>,
    tree: Arc<KeyTree>,
    remover: Arc<Remover>,
    base: Arc<Base>,
    top: NodeId,
    pub(super) places: JournalDirectoryIndex,
    states: RwLock<InheritedDirectoryStates>,
    /// If this is set, a directory that the store lacks stays unresolved, and its number is passed on to the next daemon.
    make_missing: Option<MissingDirectoryCreator>,
    files: HashMap<u64, NodeId>,
    /// Files open under the last daemon that this store lacks. If `make_missing` is set, the next daemon gets the list.
    pub(super) missing_files: Vec<(u64, JournalParentAndName<'static>)>,
    /// The targets of renames that a crash interrupted, where only the next daemon's store can tell whether they happened.
    pub(super) undecided_moves: Vec<(u64, JournalParentAndName<'static>)>,
    /// Which daemon tagged the kernel's readdir cookies. `None` unless the last daemon handed over cleanly.
    pub(in crate::fuse) cookies: Option<Incarnation>,
    /// The old parents and names of renamed directories, if now unused. The kernel may have missed the last rename.
    pub(in crate::fuse) vacated: Vec<(NodeId, Box<[u8]>)>,
    /// The thread and the flags of each open that the earlier daemon answered with ESTALE, so that the kernel retries it.
    pub(in crate::fuse) refused_opens: Vec<(u32, i32)>,
    /// Which users searched each directory. A stand-in store passes this on, since only the real one knows the permissions.
    pub(super) searches: LookupUsersByDirectory,
    pub(super) puts: UnfinishedPuts,
    pub(super) open_files: OpenFileLines,
}

tables!(InheritedInodes {
    places, states, files, missing_files, undecided_moves, vacated, refused_opens
} except { stand_in, tree, remover, base, searches, puts, open_files });

/// The node that now stands at `place`, which is a parent's inode number and an encoded name.
fn find_node_by_parent_and_name(
    base: &Base,
    top: NodeId,
    places: &JournalDirectoryIndex,
    place: (u64, &str),
) -> Option<NodeId> {
    path_to(places, place)?.iter().try_fold(top, |dir, name| base.child(dir, name))
}

/// The names that lead from the root of the mount to an entry, given as its parent's inode number and its encoded name.
fn path_to(places: &JournalDirectoryIndex, (mut parent, word): (u64, &str)) -> Option<Vec<Vec<u8>>> {
    let mut words = vec![word];
    while parent != ROOT.0 {
        // A damaged journal may contain a cycle of parents.
        let at = places.find_by_inode_number(parent).filter(|_| words.len() <= places.end() as usize)?;
        let (above, word) = places.parent_and_name(at);
        words.push(word);
        parent = above;
    }
    words.iter().rev().map(|word| decode(word.as_bytes())).collect()
}

impl InheritedInodes {
    /// Reads `text`, an earlier daemon's list of the inode numbers that the kernel has. `top` is the root of the mount.
    pub(in crate::fuse) fn from_journal_text(
        store: &crate::store::Store,
        top: NodeId,
        text: &str,
        make_missing: Option<MissingDirectoryCreator>,
    ) -> Self {
        let (mut places, notes) = JournalDirectoryIndex::read(text);
        let mut undecided_moves = Vec::new();
        for (number, target) in notes.moving {
            let Some(at) = places.find_by_inode_number(number) else { continue };
            // The daemon died during a rename. The rename has taken place if the old name is free.
            match find_node_by_parent_and_name(store, top, &places, places.parent_and_name(at)) {
                Some(_) => {}
                None if make_missing.is_some() => undecided_moves.push((number, target.into_owned())),
                None => places.set_parent_and_name(number, &target),
            }
        }
        let first_state = |at| {
            if places.is_current(at) {
                InheritedDirectoryState::Pending
            } else {
                InheritedDirectoryState::Struck
            }
        };
        let by_position: Vec<InheritedDirectoryState> = (0..places.end()).map(first_state).collect();
        let pending = by_position.iter().filter(|state| **state == InheritedDirectoryState::Pending).count();
        let mut known = InheritedInodes {
            stand_in: Arc::clone(&store.stand_in),
            tree: Arc::clone(&store.tree),
            remover: Arc::clone(&store.remover),
            base: Arc::clone(&store.base),
            top,
            places,
            states: RwLock::new(InheritedDirectoryStates {
                by_position,
                pending,
                ..InheritedDirectoryStates::default()
            }),
            make_missing,
            files: HashMap::new(),
            missing_files: Vec::new(),
            undecided_moves,
            cookies: parse_readdir_cookie_daemon(text),
            vacated: Vec::new(),
            refused_opens: notes.refused_opens,
            searches: LookupUsersByDirectory::default(),
            puts: notes.puts,
            open_files: notes.open_files,
        };
        let mut closed = HashSet::new();
        if store.disk.is_stand_in_store() {
            known.searches = notes.searches;
        } else if notes.searches.count() > 0 {
            closed = known.directories_searched_without_permission(&notes.searches);
            known.invalidate_unresolved_children(|parent| closed.contains(&parent));
            known.open_files.retain(|_, file| !closed.contains(&file.place.parent));
        }
        for (number, place) in notes.files {
            let is_struck =
                || place.parent != ROOT.0 && known.resolve_without_creating(place.parent).is_none();
            if closed.contains(&place.parent) || !closed.is_empty() && is_struck() {
                continue;
            }
            match find_node_by_parent_and_name(store, top, &known.places, (place.parent, &place.word)) {
                Some(id) => _ = known.files.insert(number, id),
                None if known.make_missing.is_some() => {
                    known.missing_files.push((number, place.into_owned()))
                }
                None => {}
            }
        }
        known.vacated =
            notes.origins.into_iter().filter_map(|at| known.parent_and_name_if_vacant(at)).collect();
        known
    }

    /// The directories that a user could search under the stand-in store, although the real store's permissions deny it.
    fn directories_searched_without_permission(&self, searches: &LookupUsersByDirectory) -> HashSet<u64> {
        let stored = |number| {
            if number == ROOT.0 {
                return Some(self.top);
            }
            let path = path_to(
                &self.places,
                self.places.parent_and_name(self.places.find_by_inode_number(number)?),
            )?;
            path.iter().try_fold(self.top, |dir, name| self.stand_in.child_even_if_hidden(dir, name))
        };
        let mut closed = HashSet::new();
        for (number, user) in searches.iter() {
            if stored(number).is_some_and(|dir| !self.stand_in.may_search(user, dir)) {
                closed.insert(number);
            }
        }
        if !closed.is_empty() {
            log::warn!(
                "the stand-in has admitted users to directories that the store closes to them, so working directories and \
                 volumes below those now fail with ESTALE (restart their programs)"
            );
        }
        closed
    }

    fn parent_and_name_if_vacant(&self, at: JournalEntryIndex) -> Option<(NodeId, Box<[u8]>)> {
        let (parent, word) = self.places.parent_and_name(at);
        let dir = if parent == ROOT.0 { self.top } else { self.resolve_without_creating(parent)? };
        let name = decode(word.as_bytes())?;
        self.base.child(dir, &name).is_none().then(|| (dir, name.into()))
    }

    pub(super) fn state(&self, at: JournalEntryIndex) -> InheritedDirectoryState {
        self.states.read().by_position[at as usize]
    }

    /// Finds the nodes of an inherited directory and of its ancestors. No other function ties an old number to a node.
    fn resolve_directory_and_ancestors(
        &self,
        at: JournalEntryIndex,
        cause: InheritedDirLookupPurpose,
    ) -> InheritedDirectoryState {
        let mut chain = Vec::new();
        let mut next = at;
        let mut above = loop {
            match self.state(next) {
                InheritedDirectoryState::Pending => chain.push(next),
                settled => break settled,
            }
            let (parent, _) = self.places.parent_and_name(next);
            if parent == ROOT.0 {
                break InheritedDirectoryState::Adopted(self.top);
            }
            match self.places.find_by_inode_number(parent) {
                // A damaged journal may contain a cycle of parents.
                Some(parent) if chain.len() <= self.places.end() as usize => next = parent,
                _ => break InheritedDirectoryState::Struck,
            }
        };
        for at in chain.into_iter().rev() {
            let found = match above {
                InheritedDirectoryState::Adopted(parent) => self.find_in_store(parent, at, cause),
                InheritedDirectoryState::Pending => InheritedDirectoryState::Pending,
                InheritedDirectoryState::Deleted(_) | InheritedDirectoryState::Struck => {
                    InheritedDirectoryState::Struck
                }
            };
            above = self.set_state_if_unresolved(at, found);
        }
        above
    }

    /// Looks up in the store an inherited directory that is still unresolved, and whose parent is known.
    fn find_in_store(
        &self,
        parent: NodeId,
        at: JournalEntryIndex,
        cause: InheritedDirLookupPurpose,
    ) -> InheritedDirectoryState {
        let Some(name) = decode(self.places.parent_and_name(at).1.as_bytes()) else {
            return InheritedDirectoryState::Struck;
        };
        let find = || self.base.child(parent, &name).filter(|id| self.base.node(*id).is_directory);
        if let Some(id) = find() {
            return InheritedDirectoryState::Adopted(id);
        }
        let missing = match &self.make_missing {
            _ if self.remover.will_restore_directories_at(parent) => InheritedDirectoryState::Pending,
            Some(MissingDirectoryCreator(make)) if parent == self.top || self.base.node(parent).is_named => {
                if cause == InheritedDirLookupPurpose::Use {
                    make(&self.stand_in, parent, &name);
                }
                InheritedDirectoryState::Pending
            }
            _ => InheritedDirectoryState::Struck,
        };
        // The directory may have been made just now, or restored by a removal that has ended meanwhile.
        find().map_or(missing, InheritedDirectoryState::Adopted)
    }

    /// Ties an unresolved directory to its node or invalidates it, unless another thread was first. Returns its state.
    fn set_state_if_unresolved(
        &self,
        at: JournalEntryIndex,
        found: InheritedDirectoryState,
    ) -> InheritedDirectoryState {
        let mut states = self.states.write();
        let before = states.by_position[at as usize];
        if before != InheritedDirectoryState::Pending || found == InheritedDirectoryState::Pending {
            return before;
        }
        let is_free = |id: &NodeId| states.adopted.get(id).is_none();
        let adopted =
            found.node().filter(is_free).filter(|id| self.tree.add_permanent_references(*id).is_ok());
        match adopted {
            Some(id) => states.adopted.insert(id, at),
            None => states.unwritten.push(self.places.number(at)),
        }
        let state = adopted.map_or(InheritedDirectoryState::Struck, InheritedDirectoryState::Adopted);
        states.by_position[at as usize] = state;
        states.pending -= 1;
        state
    }

    /// The inherited directory that a request names by this inode number.
    pub(in crate::fuse) fn directory_for_request(&self, number: u64) -> Option<NodeId> {
        self.resolve_directory_and_ancestors(
            self.places.find_by_inode_number(number)?,
            InheritedDirLookupPurpose::Use,
        )
        .node()
    }

    /// Resolves an inherited directory's number before any request uses it. This never creates the directory.
    pub(in crate::fuse) fn resolve_without_creating(&self, number: u64) -> Option<NodeId> {
        self.resolve_directory_and_ancestors(
            self.places.find_by_inode_number(number)?,
            InheritedDirLookupPurpose::Check,
        )
        .node()
    }

    /// Resolves the inherited directory with this parent and name, if the journal lists one.
    pub(super) fn resolve_directory_by_name(&self, parent: u64, name: &[u8]) {
        if let Some(at) = self.places.find_by_parent_and_name((parent, &encode(name))) {
            self.resolve_directory_and_ancestors(at, InheritedDirLookupPurpose::Use);
        }
    }

    pub(super) fn has_unresolved_directories(&self) -> bool {
        self.places.end() > 0 && self.states.read().pending > 0
    }

    pub(in crate::fuse) fn is_unresolved(&self, number: u64) -> bool {
        self.places
            .find_by_inode_number(number)
            .is_some_and(|at| self.state(at) == InheritedDirectoryState::Pending)
    }

    /// The inode number that an earlier daemon gave this directory, if any.
    pub(in crate::fuse) fn inherited_number_of(&self, id: NodeId) -> Option<u64> {
        if self.has_unresolved_directories() && self.base.node(id).is_directory {
            self.resolve_entry_with_path_of(id);
        }
        self.journal_index_of(id).map(|at| self.places.number(at))
    }

    fn journal_index_of(&self, id: NodeId) -> Option<JournalEntryIndex> {
        if self.places.end() == 0 { None } else { self.states.read().adopted.get(&id).copied() }
    }

    /// Resolves the journal's entry that has the path of the directory `id`, if there is one.
    fn resolve_entry_with_path_of(&self, mut id: NodeId) -> Option<NodeId> {
        let mut names = Vec::new();
        let mut number = ROOT.0;
        while id != self.top {
            if let Some(at) = self.journal_index_of(id) {
                number = self.places.number(at);
                break;
            }
            let (parent, name) = self.tree.parent_and_name(id).ok().filter(|_| id != ROOT)?;
            names.push(name);
            id = parent;
        }
        for name in names.iter().rev() {
            number = self.places.number(self.places.find_by_parent_and_name((number, &encode(name)))?);
        }
        self.resolve_without_creating(number)
    }

    /// The numbers of all directories that the earlier daemon has passed on, the oldest first.
    pub(in crate::fuse) fn directory_numbers(&self) -> impl Iterator<Item = u64> {
        (0..self.places.end()).filter(|at| self.places.is_current(*at)).map(|at| self.places.number(at))
    }

    /// How many inherited directory numbers are still valid, resolved or not.
    pub(super) fn valid_directory_count(&self) -> usize {
        let states = self.states.read();
        states.pending + states.adopted.len()
    }

    /// Whether the inode journal lists a node under the number that an earlier daemon gave it.
    pub(super) fn is_listed_by_inherited_number(&self, id: NodeId) -> bool {
        let at = self.inherited_number_of(id).and_then(|number| self.places.find_by_inode_number(number));
        at.is_some_and(|at| self.state(at) == InheritedDirectoryState::Adopted(id))
    }

    /// Notes that an inherited directory is deleted. Returns whether the journal listed it by its old number until now.
    pub(super) fn mark_directory_deleted_and_was_adopted(&self, id: NodeId) -> bool {
        let Some(at) = self.journal_index_of(id) else { return false };
        let state = &mut self.states.write().by_position[at as usize];
        std::mem::replace(state, InheritedDirectoryState::Deleted(id)) == InheritedDirectoryState::Adopted(id)
    }

    /// Invalidates an inherited inode number, unless it has been resolved to a node already.
    pub(in crate::fuse) fn invalidate_if_unresolved(&self, number: u64) {
        if let Some(at) = self.places.find_by_inode_number(number) {
            self.set_state_if_unresolved(at, InheritedDirectoryState::Struck);
        }
    }

    /// Invalidates the number of the inherited directory with this parent and name, unless the store still has it there.
    pub(super) fn invalidate_name_unless_in_store(&self, parent: u64, name: &[u8]) {
        if let Some(at) = self.places.find_by_parent_and_name((parent, &encode(name))) {
            self.resolve_directory_and_ancestors(at, InheritedDirLookupPurpose::Check);
            self.set_state_if_unresolved(at, InheritedDirectoryState::Struck);
        }
    }

    /// Invalidates the unresolved directories whose parent's number `is_parent` accepts, and thus their descendants.
    pub(super) fn invalidate_unresolved_children(&self, is_parent: impl Fn(u64) -> bool) {
        for at in (0..self.places.end()).filter(|at| is_parent(self.places.parent_and_name(*at).0)) {
            self.set_state_if_unresolved(at, InheritedDirectoryState::Struck);
        }
    }

    /// Takes the inherited inode numbers that were invalidated since the last call.
    pub(super) fn take_invalidated_numbers(&self) -> Vec<u64> {
        std::mem::take(&mut self.states.write().unwritten)
    }

    /// The node of a file that was open under this inode number when the earlier daemon left.
    pub(in crate::fuse) fn node_of_open_file(&self, number: u64) -> Option<NodeId> {
        self.files.get(&number).copied()
    }

    /// The number of the directory of an open file that the store lacks.
    pub(in crate::fuse) fn parent_of_missing_open_file(&self, number: u64) -> Option<u64> {
        self.missing_files.iter().find(|(missing, _)| *missing == number).map(|(_, place)| place.parent)
    }

    /// The files that were open when the earlier daemon released the mount, with their inode numbers.
    pub(super) fn open_files(&self) -> impl Iterator<Item = (u64, NodeId)> {
        self.files.iter().map(|(number, id)| (*number, *id))
    }
}
