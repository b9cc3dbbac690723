//! A node of the index: a directory, a key, or a value on its way. Plain values.

use std::hash::BuildHasher;
use std::time::Instant;

use xxhash_rust::xxh3::Xxh3DefaultBuilder;

use super::children::Children;
use crate::key::RecordKind;
use crate::os::{Attr, FileHandle, Timespec};
use crate::store::evict::Slot;

/// A node for as long as anyone may ask for it: slot number and the slot's generation. The uppermost eight bits are
/// always 0, for who has something to add.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct NodeId(pub u64);

/// Generations of a slot: so many that nobody still asks for the node that had the same one before.
const GENERATIONS: u32 = 1 << 24;

/// No node, ever.
pub const NOWHERE: NodeId = NodeId(0);
/// The root: the directory of tenants.
pub const ROOT: NodeId = NodeId(1);
pub(super) const ROOT_SLOT: Slot = 1;

impl NodeId {
    pub(super) fn new(slot: Slot, generation: u32) -> Self {
        NodeId(u64::from(generation) << 32 | u64::from(slot))
    }

    /// The slot in the index.
    pub fn slot(self) -> Slot {
        self.0 as Slot
    }

    pub(super) fn generation(self) -> u32 {
        (self.0 >> 32) as u32
    }

    /// The generation that a slot has next.
    pub(super) fn after(generation: u32) -> u32 {
        (generation + 1) % GENERATIONS
    }
}

/// Where a node stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeState {
    /// The slot is unused.
    Free,
    /// Its parent lists it.
    Linked,
    /// Its value is being written; only its writer knows it.
    Pending,
    /// Its name is gone.
    Orphan,
}

/// Where a value is kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Source {
    /// In a record of the store.
    #[default]
    Record,
    /// In the attached directory: it is copied into a record before anything of it changes.
    Attached,
}

/// What is known of a value's content.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Content {
    /// Its checksum is to be compared before its first use.
    pub unverified: bool,
    /// It may change without a request: it has no checksum.
    pub unseen: bool,
    /// Where it is kept.
    pub source: Source,
}

/// A hash of a file's inode number, length and change time. Any change of the file or of its attributes gives another stamp.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::store) struct Stamp(u32);

impl Stamp {
    /// The stamp of a node whose file the daemon has not opened yet.
    pub(in crate::store) const NONE: Stamp = Stamp(0);

    pub(in crate::store) fn of(attr: &Attr) -> Stamp {
        let hash =
            Xxh3DefaultBuilder::new().hash_one((attr.ino, attr.size_bytes, attr.ctime.sec, attr.ctime.nsec));
        Stamp((hash as u32).max(1))
    }
}

/// A directory's own attributes, kept in memory so that creating a file writes none of them.
#[derive(Debug, Clone, Copy)]
pub struct DirAttr {
    /// Permission bits.
    pub mode: u32,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Last access.
    pub atime: Timespec,
    /// Last change of the entries.
    pub mtime: Timespec,
    /// Last change of anything.
    pub ctime: Timespec,
}

impl DirAttr {
    /// Those of its record, or of the directory itself.
    pub fn of(a: &Attr) -> DirAttr {
        DirAttr {
            mode: a.mode & 0o7777,
            uid: a.uid,
            gid: a.gid,
            atime: a.atime,
            mtime: a.mtime,
            ctime: a.ctime,
        }
    }
}

/// The part of a node that only directories have.
#[derive(Debug)]
pub struct Directory {
    /// Entries by their readdir cookie, in order of linking. It belongs to the name: what replaces a value has its cookie, and
    /// what gets another name in its directory keeps its own. So a listing ends, whatever is renamed meanwhile.
    pub children: Children,
    pub(super) next_cookie: u64,
    /// Directories among the children.
    pub subdirs: u32,
    /// Attributes.
    pub attr: DirAttr,
    /// Values that are being published into it: until they stand it is as good as not empty.
    pub(in crate::store) arrivals: u32,
    /// Whether a record on disk keeps this directory; an implied one lives only by its keys.
    pub recorded: bool,
    /// Whether `attr` has times that the disk does not.
    pub dirty: bool,
    /// A removal took it: there is nothing to be seen of it, not even by whoever has it open.
    pub(in crate::store) taken: bool,
    /// It is not reclaimed before this time, since a client may be about to create a file in it.
    pub(super) kept_until: Option<Instant>,
    /// The kernel was told to forget it, and has not looked it up since.
    pub(in crate::store) is_invalidated: bool,
}

/// First cookie of a real entry; 1 and 2 stand for `.` and `..`.
pub const FIRST_COOKIE: u64 = 3;

impl Directory {
    /// An empty directory.
    pub fn new(attr: DirAttr, recorded: bool) -> Self {
        Directory {
            children: Children::default(),
            next_cookie: FIRST_COOKIE,
            subdirs: 0,
            arrivals: 0,
            attr,
            recorded,
            dirty: false,
            taken: false,
            kept_until: None,
            is_invalidated: false,
        }
    }

    /// Whether no client has used it lately, as far as the daemon sees.
    pub(in crate::store) fn is_idle(&self, now: Instant) -> bool {
        self.kept_until.is_none_or(|until| until <= now)
    }

    /// Its entries changed.
    pub(in crate::store) fn changes(&mut self, now: Timespec) {
        (self.attr.mtime, self.attr.ctime, self.dirty) = (now, now, true);
    }
}

/// One directory, key or pending value.
#[derive(Debug)]
pub struct Node {
    pub(super) generation: u32,
    /// The directory that lists it (or would).
    pub parent: Slot,
    pub(super) parent_generation: u32,
    /// Its number among the tenants; meaningless for the root.
    pub tenant: u32,
    /// References handed out.
    pub(in crate::store) refs: u32,
    /// Handles that may change the content in place.
    pub writers: u32,
    /// Where it stands.
    pub state: NodeState,
    /// What it is.
    pub kind: RecordKind,
    /// Out of eviction's reach.
    pub pinned: bool,
    /// What is known of its content.
    pub content: Content,
    /// Of its file, where that is known.
    pub handle: FileHandle,
    /// Its file when that was last known to be its valid record.
    pub(in crate::store) stamp: Stamp,
    /// Allocated blocks of 512 bytes that usage counts for it.
    pub blocks: u64,
    pub(in crate::store) cookie: u64,
    /// Its name in `parent`.
    pub name: Box<[u8]>,
    /// What only directories have.
    pub dir: Option<Box<Directory>>,
}

/// References that stand for an unknown number, held under an earlier daemon.
pub(in crate::store) const INHERITED_REFS: u32 = u32::MAX / 2;

impl Node {
    /// Whether the kernel may have a directory in its cache. Inherited references are never given back, so an invalidation ends them.
    pub(in crate::store) fn is_cached_directory(&self) -> bool {
        let is_forgotten =
            self.refs >= INHERITED_REFS / 2 && self.dir.as_ref().is_some_and(|dir| dir.is_invalidated);
        self.is_referred_to() && !is_forgotten
    }

    /// Whether anybody knows of it: then it may be remembered.
    pub(in crate::store) fn is_referred_to(&self) -> bool {
        self.refs > 0
    }
}
