//! Maps inode numbers to nodes and back, including the numbers that an earlier daemon gave the kernel.

pub(super) mod incarnation;
pub(super) mod inherited;
pub(super) mod journal;
pub(super) mod lines;
pub(super) mod open_files;
pub(super) mod places;
pub(super) mod postponed;
mod put_name;
mod puts;
mod saved_puts;
mod searches;
pub(super) mod unfinished;
pub(super) mod virtual_ino;

use std::collections::HashSet;
use std::fs::File;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use fuser::INodeNo;
use parking_lot::Mutex;

use crate::error::{Error, Kind, Result};
use crate::fuse::inodes::incarnation::{Incarnation, VIRTUAL_FILE_INODE_BIT, earlier_daemon_error};
use crate::fuse::inodes::inherited::{InheritedInodes, MissingDirectoryCreator};
use crate::fuse::inodes::journal::InodeNumberJournal;
use crate::fuse::inodes::open_files::AdoptedFiles;
use crate::fuse::inodes::puts::UnfinishedPutsAndRenames;
use crate::store::Store;
use crate::store::{NOWHERE, NodeId, ROOT};

/// The inode numbers of one mount.
pub(super) struct InodeNumberMap {
    store: Arc<Store>,
    top: NodeId,
    incarnation: Incarnation,
    /// The highest node slot in any inode number that this daemon issued. Higher slots are from 128 or more daemons ago.
    highest_slot: AtomicU32,
    /// The sequence number of the daemon, this or an earlier one, whose readdir offsets (cookies) are still valid.
    cookies: Incarnation,
    inherited: InheritedInodes,
    adopted_files: OnceLock<AdoptedFiles>,
    /// The journal for the next daemon. `None` if no other daemon can take the connection over.
    journal: Option<Mutex<InodeNumberJournal>>,
    /// The puts whose temporary file is not renamed yet. Lock this after the journal, and before the store's index.
    puts: Mutex<UnfinishedPutsAndRenames>,
    /// Whether the journal lists every inode. If it does not, a lookup need not take the journal's lock.
    journals_all: AtomicBool,
    /// How many renames of directories have ended. It changes under the lock of `puts`.
    ended_moves: AtomicU64,
}

tables!(InodeNumberMap { inherited, adopted_files, journal, puts } except { store });

impl InodeNumberMap {
    /// Creates the map for a connection that ends with this daemon, and so records no numbers for a successor.
    pub(super) fn new(store: &Arc<Store>, top: NodeId) -> Self {
        InodeNumberMap {
            store: Arc::clone(store),
            top,
            incarnation: Incarnation::default(),
            highest_slot: AtomicU32::new(u32::MAX),
            cookies: Incarnation::default(),
            inherited: InheritedInodes::from_journal_text(store, top, "", None),
            adopted_files: OnceLock::new(),
            journal: None,
            puts: Mutex::default(),
            journals_all: AtomicBool::new(false),
            ended_moves: AtomicU64::new(0),
        }
    }

    /// Creates the map for a supervised connection. Reads the last daemon's inode numbers from `file`, and appends its own.
    pub(super) fn from_previous_daemons_journal(
        store: &Arc<Store>,
        top: NodeId,
        incarnation: Incarnation,
        file: File,
        make_missing: Option<MissingDirectoryCreator>,
    ) -> Result<Self> {
        let text = journal::read(&file)
            .map_err(|e| Error::os("cannot read the previous daemon's list of open files", e))?;
        let mut inherited = InheritedInodes::from_journal_text(store, top, &text, make_missing);
        drop(text);
        // A stand-in for an opening store lists nothing, so keep the readdir cookies for the next daemon to continue.
        let keeps_cookies =
            store.tree.are_old_readdir_cookies_valid() || store.disk.path_of_store_being_opened().is_some();
        let cookies = inherited.cookies.filter(|_| keeps_cookies).unwrap_or(incarnation);
        let highest_slot =
            AtomicU32::new(if incarnation.is_before_first_wraparound() { u32::MAX } else { 0 });
        let mut journal = InodeNumberJournal::new(file);
        journal.searches = std::mem::take(&mut inherited.searches);
        journal.open_files = std::mem::take(&mut inherited.open_files);
        let journal = Some(Mutex::new(journal));
        inherited.puts.mark_earlier_daemons_writers_lost();
        let puts = Mutex::new(UnfinishedPutsAndRenames::new(std::mem::take(&mut inherited.puts)));
        let inodes = InodeNumberMap {
            store: Arc::clone(store),
            top,
            incarnation,
            highest_slot,
            cookies,
            inherited,
            adopted_files: OnceLock::new(),
            journal,
            puts,
            journals_all: AtomicBool::new(false),
            ended_moves: AtomicU64::new(0),
        };
        inodes.rewrite_journal_at_start();
        Ok(inodes)
    }

    /// The node at the root of the mount: the root of the store, or one tenant.
    pub(super) fn mount_root_node(&self) -> NodeId {
        self.top
    }

    pub(super) fn daemon_sequence_number(&self) -> Incarnation {
        self.incarnation
    }

    pub(super) fn follows_another_daemon(&self) -> bool {
        self.incarnation != Incarnation::default()
    }

    /// The number under which programs opened a file before this daemon started.
    pub(super) fn adopted_file_number(&self, id: NodeId) -> Option<u64> {
        self.adopted_files.get()?.numbers.get(&id).copied()
    }

    pub(super) fn inherited(&self) -> &InheritedInodes {
        &self.inherited
    }

    /// Gives the directory of this name its earlier daemon's inode number, if any. Call it before a request uses the name.
    pub(super) fn resolve_inherited_directory_name(&self, dir: NodeId, name: &[u8]) {
        if self.inherited.has_unresolved_directories() {
            self.inherited.resolve_directory_by_name(self.number(dir).0, name);
            self.journal_invalidated_directories();
        }
    }

    /// Invalidates the earlier daemons' numbers of unresolved directories that a removal has deleted from these tenants.
    pub(super) fn invalidate_earlier_daemons_removed_dirs(&self, tenants: impl Iterator<Item = NodeId>) {
        if self.inherited.has_unresolved_directories() {
            let emptied = tenants.filter(|dir| !self.store.remover.will_restore_directories_at(*dir));
            let numbers: HashSet<u64> = emptied.map(|dir| self.number(dir).0).collect();
            self.inherited.invalidate_unresolved_children(|parent| numbers.contains(&parent));
        }
        self.journal_invalidated_directories();
    }

    /// The sequence number of the daemon whose readdir cookies are valid in a directory.
    pub(super) fn daemon_of_readdir_cookies(&self, dir: NodeId) -> Incarnation {
        if dir == ROOT { self.incarnation } else { self.cookies }
    }

    /// The number that the kernel knows a node by.
    pub(super) fn number(&self, id: NodeId) -> INodeNo {
        if id == self.top {
            return INodeNo(ROOT.0);
        }
        if id.slot() > self.highest_slot.load(Ordering::Relaxed) {
            self.highest_slot.fetch_max(id.slot(), Ordering::Relaxed);
        }
        INodeNo(
            self.inherited
                .inherited_number_of(id)
                .or_else(|| self.adopted_file_number(id))
                .unwrap_or_else(|| self.incarnation.tag_inode_or_handle_number(id.0)),
        )
    }

    /// The node of an inode number. Fails with EPERM for a virtual file, and ESTALE for an earlier daemon's invalid number.
    pub(super) fn node(&self, ino: INodeNo) -> Result<NodeId> {
        if self.untagged_virtual_file_number(ino).is_some() {
            return Err(Error::new(Kind::NotPermitted, "this operation is not permitted inside .fencefs"));
        }
        Some(self.node_or_invalid_id(ino)).filter(|id| *id != NOWHERE).ok_or_else(earlier_daemon_error)
    }

    /// The node of an inode number that is not a virtual file's, or [`NOWHERE`] if the number is no longer valid.
    pub(super) fn node_or_invalid_id(&self, ino: INodeNo) -> NodeId {
        if ino.0 == ROOT.0 {
            return self.top;
        }
        let own = self.incarnation.untag_node_number(ino.0).map(NodeId);
        let own = own.filter(|id| id.slot() <= self.highest_slot.load(Ordering::Relaxed));
        own.or_else(|| self.inherited.directory_for_request(ino.0))
            .or_else(|| self.adopted_files.get()?.nodes.get(&ino.0).copied())
            .unwrap_or(NOWHERE)
    }

    /// The directory that had this inode number under an earlier daemon, if the store has it.
    pub(super) fn existing_directory(&self, number: u64) -> Option<NodeId> {
        if number == ROOT.0 { Some(self.top) } else { self.inherited.resolve_without_creating(number) }
    }

    /// If `ino` belongs to a file in `.fencefs`, returns it without the bits that identify this daemon.
    pub(super) fn untagged_virtual_file_number(&self, ino: INodeNo) -> Option<u64> {
        self.incarnation.untag_own_number(ino.0).filter(|number| number & VIRTUAL_FILE_INODE_BIT != 0)
    }

    /// Whether an inode number comes from an earlier daemon, and is no longer valid.
    pub(super) fn is_stale_from_earlier_daemon(&self, ino: INodeNo) -> bool {
        self.untagged_virtual_file_number(ino).is_none() && self.node_or_invalid_id(ino) == NOWHERE
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fuse::tests::quiet;
    use crate::store::Owner;

    #[test]
    fn the_next_daemon_knows_the_numbers_of_directories_that_the_kernel_has() {
        let (_dir, fs) = quiet();
        let store = &fs.store;
        let top = fs.shared.inodes.mount_root_node();
        let file = tempfile::tempfile().unwrap();
        let daemon = |n| {
            InodeNumberMap::from_previous_daemons_journal(
                store,
                top,
                Incarnation::new(n).unwrap(),
                file.try_clone().unwrap(),
                None,
            )
            .unwrap()
        };
        let owner = Owner { mode: 0o755, uid: 0, gid: 0 };
        let [kept, gone] = [b"a", b"b"].map(|name| store.namespace.make_dir(top, name, owner).unwrap());
        let first = daemon(0);
        first.journal_directory_for_kernel(kept);
        first.journal_directory_for_kernel(gone);
        first.journal_deleted_nodes(&[gone]);
        let second = daemon(1);
        assert_eq!(second.node(first.number(top)).unwrap(), top);
        assert_eq!(second.node(first.number(kept)).unwrap(), kept);
        assert_eq!(second.node(first.number(gone)).unwrap_err().kind(), Kind::Stale);
        assert_eq!(second.node(second.number(gone)).unwrap(), gone);
        assert_eq!(daemon(2).number(kept), first.number(kept), "and so does the one after it");
        assert_eq!(first.node(INodeNo(VIRTUAL_FILE_INODE_BIT | 1)).unwrap_err().kind(), Kind::NotPermitted);
    }

    const OWNER: Owner = Owner { mode: 0o755, uid: 0, gid: 0 };

    /// The inode journal of a daemon that has given the kernel inode numbers for the directories a, a/b, c and c/d.
    fn journal_of_four() -> File {
        let mut file = tempfile::tempfile().unwrap();
        let text = b"d 11 1 a\nd 12 11 b\nd 13 1 c\nd 14 13 d\nf 15 11 open\nm 14 13 e\n";
        std::io::Write::write_all(&mut file, &[&8_u64.to_le_bytes()[..], text].concat()).unwrap();
        file
    }

    fn follow(
        fs: &crate::fuse::mount::TestFs,
        file: &File,
        make: Option<MissingDirectoryCreator>,
    ) -> InodeNumberMap {
        InodeNumberMap::from_previous_daemons_journal(
            &fs.store,
            fs.shared.inodes.mount_root_node(),
            Incarnation(1),
            file.try_clone().unwrap(),
            make,
        )
        .unwrap()
    }

    #[test]
    fn what_a_stand_in_lacks_is_passed_on_intact() {
        let (_dir, fs) = quiet();
        let file = journal_of_four();
        let before = journal::read(&file).unwrap();
        let stand_in = follow(&fs, &file, Some(MissingDirectoryCreator(Box::new(|_, _, _| {}))));
        assert!((11..15).all(|number| stand_in.is_stale_from_earlier_daemon(INodeNo(number))));
        stand_in.end_journal(Vec::new());
        assert_eq!(journal::read(&file).unwrap(), before + "in order, listings 1\n");
        assert!(journal::has_clean_hand_over_line(&file));
    }

    #[test]
    fn a_missing_directory_is_made_at_its_first_use_unless_it_was_removed() {
        let (_dir, fs) = quiet();
        let top = fs.shared.inodes.mount_root_node();
        let file = journal_of_four();
        let make = || {
            let namespace = Arc::clone(&fs.store.namespace);
            MissingDirectoryCreator(Box::new(move |_, dir, name| _ = namespace.make_dir(dir, name, OWNER)))
        };
        let inodes = follow(&fs, &file, Some(make()));
        assert_eq!(inodes.inherited().resolve_without_creating(12), None);
        let b = inodes.node(INodeNo(12)).unwrap();
        assert_eq!(fs.store.tree.parent(b).ok(), fs.store.child(top, b"a"));
        inodes.journal_deleted_nodes(&[b]);
        inodes.invalidate_earlier_daemons_removed_dirs([top].into_iter());
        assert!(inodes.is_stale_from_earlier_daemon(INodeNo(14)));
        let next = follow(&fs, &file, Some(make()));
        assert!((12..15).all(|number| next.is_stale_from_earlier_daemon(INodeNo(number))));
    }

    #[test]
    fn a_new_directory_does_not_get_the_number_of_a_lost_one() {
        let (_dir, fs) = quiet();
        let top = fs.shared.inodes.mount_root_node();
        let kept = fs.store.namespace.make_dir(top, b"c", OWNER).unwrap();
        let inodes = follow(&fs, &journal_of_four(), None);
        inodes.resolve_inherited_directory_name(top, b"a");
        let new = fs.store.namespace.make_dir(top, b"a", OWNER).unwrap();
        assert_ne!(inodes.number(new), INodeNo(11));
        assert_eq!(inodes.number(kept), INodeNo(13));
    }

    #[test]
    fn a_number_is_not_mistaken_a_lap_later() {
        let (_dir, fs) = quiet();
        let store = &fs.store;
        let top = fs.shared.inodes.mount_root_node();
        let file = tempfile::tempfile().unwrap();
        let daemon = |n| {
            InodeNumberMap::from_previous_daemons_journal(
                store,
                top,
                Incarnation(n),
                file.try_clone().unwrap(),
                None,
            )
            .unwrap()
        };
        let owner = Owner { mode: 0o755, uid: 0, gid: 0 };
        let [kept, other] = [b"a", b"b"].map(|name| store.namespace.make_dir(top, name, owner).unwrap());
        let first = daemon(0);
        first.journal_directory_for_kernel(kept);
        for later in [128, 256, 384, 1 << 15].map(daemon) {
            assert_eq!(later.node(later.number(other)).unwrap(), other);
            assert_eq!(later.node(first.number(kept)).unwrap(), kept);
            assert!(later.is_stale_from_earlier_daemon(first.number(other)));
        }
        assert!(daemon(128).is_stale_from_earlier_daemon(INodeNo(VIRTUAL_FILE_INODE_BIT | 1)));
    }

    #[test]
    fn deleted_and_moved_directories_leave_the_journal() {
        let (_dir, fs) = quiet();
        let store = &fs.store;
        let top = fs.shared.inodes.mount_root_node();
        let file = tempfile::tempfile().unwrap();
        let inodes = follow(&fs, &file, None);
        let dir = store.namespace.make_dir(top, b"d", OWNER).unwrap();
        let place = crate::fuse::writes::EntryName::new(top, &b"d"[..]);
        let changes: [&dyn Fn(); 2] = [&|| inodes.journal_deleted_nodes(&[dir]), &|| {
            inodes.rename_with_journal(dir, &place, || Ok(())).unwrap()
        }];
        for change in changes {
            for _ in 0..5000 {
                inodes.journal_directory_for_kernel(dir);
                change();
            }
            assert!(journal::read(&file).unwrap().lines().count() < 5000);
        }
        assert_eq!(follow(&fs, &file, None).node(inodes.number(dir)).unwrap(), dir);
    }

    #[test]
    fn the_journal_is_written_anew_in_steps_and_is_whole_after_each() {
        let (_dir, fs) = quiet();
        let store = &fs.store;
        let top = fs.shared.inodes.mount_root_node();
        let file = tempfile::tempfile().unwrap();
        let inodes = InodeNumberMap::from_previous_daemons_journal(
            store,
            top,
            Incarnation::default(),
            file.try_clone().unwrap(),
            None,
        )
        .unwrap();
        let owner = Owner { mode: 0o755, uid: 0, gid: 0 };
        let make = |n: usize| store.namespace.make_dir(top, format!("d{n}").as_bytes(), owner).unwrap();
        let (kept, passing): (Vec<_>, _) = ((1..600).map(make).collect(), make(0));
        kept.iter().for_each(|id| inodes.journal_directory_for_kernel(*id));
        let look_up_and_forget = || {
            store.tree.add_reference(passing).unwrap();
            inodes.journal_directory_for_kernel(passing);
            inodes.lower_lookup_count(passing, 1);
        };
        // Grow the journal until it is a few lines short of being compacted.
        (0..2340).for_each(|_| look_up_and_forget());
        let mut lengths = Vec::new();
        for _ in 0..20 {
            look_up_and_forget();
            let text = journal::read(&file).unwrap();
            let inherited = InheritedInodes::from_journal_text(store, top, &text, None);
            assert!(kept.iter().all(|id| inherited.directory_for_request(inodes.number(*id).0) == Some(*id)));
            lengths.push(text.lines().count());
        }
        let growth: Vec<_> = lengths.windows(2).map(|pair| pair[1].saturating_sub(pair[0])).collect();
        assert_eq!(growth.iter().filter(|lines| **lines > 2).collect::<Vec<_>>(), [&258; 2], "{lengths:?}");
        assert!(lengths[19] < 700, "{lengths:?}");
    }
}
