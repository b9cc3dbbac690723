//! The nodes of the index: directories, keys and staged values.

use std::hash::BuildHasher;
use std::time::Instant;

use xxhash_rust::xxh3::Xxh3DefaultBuilder;

use super::children::Children;
use super::tenant_entry::Usage;
use crate::key::RecordKind;
use crate::key::TenantNumber;
use crate::os::{Attr, FileHandle, Timespec};
use crate::store::base::policy::Slot;

pub use crate::store::base::policy::node_id::NodeId;

/// An ID that no node ever has.
pub const NOWHERE: NodeId = NodeId(0);
/// The root: the directory of tenants.
pub const ROOT: NodeId = NodeId(1);
pub(super) const ROOT_SLOT: Slot = 1;

/// The stage of a node's life.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeState {
    /// The slot is unused.
    Free,
    /// The node is listed in its parent directory.
    Linked,
    /// The node's value is being written, and is visible only to its writer.
    Pending,
    /// The node is unlinked or abandoned, but still has references or writers.
    Orphan,
}

/// Where a value is kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Source {
    /// In a record of the store.
    #[default]
    Record,
    /// In the attached directory, a legacy cache that is served in place. A change first copies the value into a record.
    Attached,
}

/// Flags about a value's content.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Content {
    /// The content must be checked against its checksum before its first use.
    pub unverified: bool,
    /// The content may change without a request to the daemon, so it has no checksum.
    pub unseen: bool,
    /// Whether the value is in a record of the store or in a file of the attached legacy directory.
    pub source: Source,
}

/// A hash of a file's inode number, length and change time. Any change of the file or its attributes gives another hash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::store) struct FileChangeHash(u32);

impl FileChangeHash {
    /// Stands in for the hash while the daemon has not opened the node's file yet.
    pub(in crate::store) const NONE: FileChangeHash = FileChangeHash(0);

    pub(in crate::store) fn of(attr: &Attr) -> FileChangeHash {
        let hash =
            Xxh3DefaultBuilder::new().hash_one((attr.ino, attr.size_bytes, attr.ctime.sec, attr.ctime.nsec));
        FileChangeHash((hash as u32).max(1))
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
    /// Last change of the entries or the attributes.
    pub ctime: Timespec,
}

impl DirAttr {
    /// Takes a directory's attributes from the stat of its record, or of a real directory.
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
    /// The entries by readdir cookie, in the order in which they were linked. A replacement inherits the old value's
    /// cookie, and a rename within the directory keeps the entry's cookie. Entries thus never move ahead of a listing in
    /// progress, so renames cannot make it endless.
    pub children: Children,
    pub(super) next_cookie: u64,
    /// Whether a client has listed the directory. The client may continue that listing at any later time.
    pub(in crate::store) was_listed: bool,
    /// Directories among the children.
    pub subdirs: u32,
    /// The directory's mode, owner and times.
    pub attr: DirAttr,
    /// The number of values that are being published into the directory. While it is above 0, the directory is not empty.
    pub(in crate::store) arrivals: u32,
    /// Whether the directory has a record on disk. Without one, it exists only through the keys below it.
    pub recorded: bool,
    /// Whether `attr` has timestamps that are not yet written to disk.
    pub dirty: bool,
    /// A removal has deleted the directory. Until its tenant reopens, it is invisible even to programs that have it open.
    pub(in crate::store) taken: bool,
    /// The current removal will link this directory again when it ends, if the node still has references then.
    pub(in crate::store) returns: bool,
    /// The directory is not reclaimed before this time, since a client may be about to create a file in it.
    pub(super) kept_until: Option<Instant>,
    /// Whether the kernel may still have the directory cached. Each look-up resets this to `Cached`.
    pub(in crate::store) in_kernel: KernelForgetStage,
}

/// The steps by which the kernel forgets a directory that is to be reclaimed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::store) enum KernelForgetStage {
    /// The kernel may have the directory's entry in its cache.
    Cached,
    /// The kernel was told to drop the entry. A process that uses the directory keeps its inode.
    Invalidated,
    /// The kernel has confirmed that the inode is gone.
    Dropped,
}

/// First cookie of a real entry; 1 and 2 stand for `.` and `..`.
pub const FIRST_COOKIE: u64 = 3;

impl Directory {
    pub fn recorded(attr: DirAttr) -> Self {
        Directory { recorded: true, ..Directory::implied(attr) }
    }

    /// An empty directory without a record.
    pub fn implied(attr: DirAttr) -> Self {
        Directory {
            children: Children::default(),
            next_cookie: FIRST_COOKIE,
            was_listed: false,
            subdirs: 0,
            arrivals: 0,
            attr,
            recorded: false,
            dirty: false,
            taken: false,
            returns: false,
            kept_until: None,
            in_kernel: KernelForgetStage::Cached,
        }
    }

    /// Returns whether no client has used the directory lately, as far as the daemon sees.
    pub(in crate::store) fn is_idle(&self, now: Instant) -> bool {
        self.kept_until.is_none_or(|until| until <= now)
    }

    /// Updates the directory's mtime and ctime after its entries changed.
    pub(in crate::store) fn update_mtime_and_ctime(&mut self, now: Timespec) {
        (self.attr.mtime, self.attr.ctime, self.dirty) = (now, now, true);
    }
}

/// One directory, key or pending value.
#[derive(Debug)]
pub struct Node {
    pub(super) generation: u32,
    /// The directory that lists the node, or will once it is linked.
    pub parent: Slot,
    pub(super) parent_generation: u32,
    /// The number of the node's tenant. Meaningless for the root.
    pub tenant: TenantNumber,
    /// The number of references that the mount holds.
    pub(in crate::store) refs: u32,
    /// The number of open handles that may change the content in place.
    pub writers: u32,
    /// Whether the node is linked, pending, an orphan or free.
    pub state: NodeState,
    /// Whether the node is a file, a directory or a symlink.
    pub kind: RecordKind,
    /// Whether the value is exempt from eviction, for ever or until a deadline.
    pub pinned: bool,
    /// Flags about the value's content.
    pub content: Content,
    /// The kernel's file handle for the node's record, if known.
    pub handle: FileHandle,
    /// A hash of the file's inode number, length and change time when the file was last validated as this node's record.
    pub(in crate::store) stamp: FileChangeHash,
    /// The 512-byte blocks that usage counts for the node.
    pub(super) blocks: u64,
    pub(in crate::store) cookie: u64,
    /// The node's name in `parent`.
    pub name: Box<[u8]>,
    /// The entries and attributes, if the node is a directory.
    pub dir: Option<Box<Directory>>,
}

/// The reference count of a node that the kernel got from an earlier daemon. The true count is unknown, so this one is
/// large enough never to drop to 0.
pub(in crate::store) const INHERITED_NODE_REFCOUNT: u32 = u32::MAX / 2;

impl Node {
    /// The bytes that usage counts for the node itself.
    pub(in crate::store) fn bytes(&self) -> u64 {
        self.blocks * 512
    }

    /// What the node adds to its tenant's usage while it is linked.
    pub(super) fn usage(&self) -> Usage {
        Usage { bytes: self.bytes(), keys: self.dir.is_none().into() }
    }

    /// The blocks of 512 bytes that the node's files take on the disk.
    pub(in crate::store) fn blocks(&self) -> u64 {
        self.blocks
    }

    /// A pending node without references, in the first generation of its slot.
    pub(super) fn new(
        parent: NodeId,
        name: &[u8],
        tenant: TenantNumber,
        kind: RecordKind,
        dir: Option<Directory>,
    ) -> Node {
        Node {
            generation: 0,
            parent: parent.slot(),
            parent_generation: parent.generation(),
            tenant,
            refs: 0,
            writers: 0,
            state: NodeState::Pending,
            kind,
            pinned: false,
            content: Content::default(),
            handle: FileHandle::default(),
            stamp: FileChangeHash::NONE,
            blocks: 0,
            cookie: 0,
            name: name.into(),
            dir: dir.map(Box::new),
        }
    }

    /// Returns whether the kernel may have this directory in its cache. References inherited from an earlier daemon are
    /// never released, so they are ignored once the kernel has dropped the directory's inode.
    pub(in crate::store) fn may_be_directory_in_kernel_cache(&self) -> bool {
        let is_forgotten = self.refs >= INHERITED_NODE_REFCOUNT / 2
            && self.dir.as_ref().is_some_and(|dir| dir.in_kernel == KernelForgetStage::Dropped);
        self.is_referred_to() && !is_forgotten
    }

    /// Returns whether the node has references, and so may be in the kernel's cache.
    pub(in crate::store) fn is_referred_to(&self) -> bool {
        self.refs > 0
    }
}
