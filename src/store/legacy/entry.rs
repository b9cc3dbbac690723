//! What stands in a Mooncake directory: a value that counts, or something else, with its reason.

use std::fmt;

use crate::format::legacy::{self, Malformed, Pack, Part, Place, Span, StorageKey, Unowned, bucket};
use crate::key::{Key, Tenant};
use crate::os::Attr;

/// How records are named.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Layout {
    /// By digest, as Mooncake's RFC proposes. Counts before the other.
    Canonical,
    /// By sanitised storage key.
    Legacy,
    /// In a file with others. Counts behind a file of its own.
    Packed(Pack, Place),
}

impl Layout {
    /// Where in a file with others the value is.
    pub fn place(self) -> Option<Place> {
        if let Layout::Packed(_, place) = self { Some(place) } else { None }
    }

    /// Where a storage key's record stands below the fsdir, or the name of the file that it shares; `None` where no file
    /// can have the name.
    pub fn path(self, storage_key: &StorageKey) -> Option<Vec<u8>> {
        let bytes = storage_key.as_bytes();
        match self {
            Layout::Canonical => Some(legacy::canonical_path(bytes).into_bytes()),
            Layout::Legacy => legacy::fits(bytes).then(|| legacy::path(bytes)),
            Layout::Packed(pack, _) => Some(pack.name(Part::Values).into_bytes()),
        }
    }
}

/// A sound record of a key.
#[derive(Debug, Clone)]
pub struct LegacyFile {
    /// Where it stands: with the storage key, its path.
    pub layout: Layout,
    /// The key inside.
    pub storage_key: StorageKey,
    /// Whose it is here.
    pub tenant: Tenant,
    /// The key here.
    pub key: Key,
    /// Where the value is in the file.
    pub value: Span,
    /// The file's attributes; of one with others, the blocks that this value takes.
    pub attr: Attr,
}

/// Why an entry is no record that counts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Why {
    /// A symbolic link.
    Symlink,
    /// One in the place of a record, or of a directory of them, that leads to such.
    Linked,
    /// A device, socket or FIFO.
    Special,
    /// A directory that neither layout has. Nothing below it was looked at.
    Directory,
    /// The same where nothing of a layout is: as if this were another directory than Mooncake's. Values may be in it.
    Unlike,
    /// A file of a backend that is not read here.
    Unread(Pack, Part),
    /// Values without the index that says which they are.
    NoIndex(Pack),
    /// An index without the values that it is about.
    NoValues(Pack),
    /// Values whose index cannot be read.
    BadIndex(Pack, Malformed),
    /// A file whose path neither layout has.
    Stranger,
    /// Something that is mounted there. Nothing in it was looked at.
    Mount,
    /// Values that Mooncake was writing. Nothing in it was looked at.
    Staging,
    /// A file that is no record.
    Malformed(Malformed),
    /// A record whose key belongs elsewhere.
    Misplaced(StorageKey),
    /// A record whose key is nobody's here.
    Unowned(Unowned),
    /// A record of a key that has another one which counts before this.
    Shadow {
        /// Path of that one below the fsdir.
        by: Box<[u8]>,
    },
}

impl Why {
    /// A word for it, as listings spell it.
    pub fn as_str(&self) -> &'static str {
        match self {
            Why::Symlink | Why::Linked => "symlink",
            Why::Special => "special",
            Why::Directory | Why::Unlike | Why::Stranger => "stranger",
            Why::Unread(pack, _) | Why::NoIndex(pack) | Why::NoValues(pack) | Why::BadIndex(pack, _) => {
                pack.as_str()
            }
            Why::Mount => "mount",
            Why::Staging => "staging",
            Why::Malformed(_) => "malformed",
            Why::Misplaced(_) => "misplaced",
            Why::Unowned(Unowned::Tenant { .. }) => "tenant",
            Why::Unowned(Unowned::KeyTooLong { .. }) => "key-too-long",
            Why::Shadow { .. } => "shadow",
        }
    }

    /// Whether it holds a value that Mooncake would serve and nobody here reads, or may do so.
    pub fn leaves_a_value(&self) -> bool {
        match self {
            Why::Unread(_, part) => *part == Part::Values,
            Why::BadIndex(_, why) if bucket::unknown_field(*why).is_some() => true,
            // Mooncake itself deletes a bucket that it cannot read.
            Why::NoIndex(pack) | Why::BadIndex(pack, _) => *pack == Pack::Pool,
            Why::Linked | Why::Unlike | Why::Mount | Why::Unowned(_) => true,
            Why::Symlink
            | Why::Special
            | Why::Directory
            | Why::Stranger
            | Why::Staging
            | Why::NoValues(_)
            | Why::Malformed(_)
            | Why::Misplaced(_)
            | Why::Shadow { .. } => false,
        }
    }
}

impl fmt::Display for Why {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Why::Symlink => f.write_str("it is a symbolic link"),
            Why::Linked => f.write_str(
                "it is a symbolic link, which is not followed and may lead to values (replace it with its \
                 target, and try again)",
            ),
            Why::Special => f.write_str("it is a device, socket or FIFO"),
            Why::Directory => {
                f.write_str("this directory is not part of any Mooncake layout; nothing below it is read")
            }
            Why::Unlike => f.write_str(
                "neither this directory nor anything beside it matches a Mooncake layout: if it holds \
                 values, give Mooncake's storage directory and its fsdir",
            ),
            Why::Unread(pack, Part::Values) => write!(
                f,
                "it holds values of Mooncake's {}, which are not served in place (copy them into a store with fencefs import)",
                pack.descriptor()
            ),
            Why::Unread(pack, Part::Index) => write!(f, "it is an index of Mooncake's {}", pack.descriptor()),
            Why::NoIndex(Pack::Pool) => write!(
                f,
                "it holds values of Mooncake's {}, but kv_cache.meta, which lists the live ones, is \
                 missing (serve them with the Mooncake that wrote them, or write them again through a \
                 mount; Mooncake writes that file with MOONCAKE_OFFSET_PERSIST_MODE=strict)",
                Pack::Pool.descriptor()
            ),
            Why::NoIndex(pack) => write!(
                f,
                "its index {} is missing: Mooncake stopped while writing it, and does not serve it either \
                 (delete it)",
                pack.name(Part::Index)
            ),
            Why::NoValues(pack) => {
                write!(f, "it is the index of {}, which is missing (delete it)", pack.name(Part::Values))
            }
            Why::BadIndex(Pack::Pool, why) => write!(
                f,
                "it holds values of Mooncake's {}, but their index cannot be read: {why} (serve them with \
                 the Mooncake that wrote them, or write them again through a mount)",
                Pack::Pool.descriptor()
            ),
            Why::BadIndex(pack, why) => match bucket::unknown_field(*why) {
                Some(field) => write!(
                    f,
                    "its index {} may come from a newer Mooncake: it has an unknown field, number {field} (serve the values with that Mooncake, \
                 or write them again through a mount)",
                    pack.name(Part::Index)
                ),
                None => write!(
                    f,
                    "its index {} cannot be used: {why}; Mooncake does not serve it either (delete both files)",
                    pack.name(Part::Index)
                ),
            },
            Why::Stranger => f.write_str("this path is not part of any Mooncake layout"),
            Why::Mount => f.write_str(
                "another filesystem is mounted here, and is not read (umount it, copy any values that it \
                 holds into the directory, and try again)",
            ),
            Why::Staging => f.write_str("it holds values that were never published"),
            Why::Malformed(why) => write!(f, "it is not a complete record: {why}"),
            Why::Misplaced(key) => write!(f, "its key {key:?} does not match its path"),
            Why::Unowned(why) => write!(f, "{why}"),
            Why::Shadow { by } => write!(f, "{} has the same key and takes precedence", by.escape_ascii()),
        }
    }
}

/// An entry that is no record that counts. It is left where it is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rejected {
    /// Its path below the fsdir.
    pub path: Box<[u8]>,
    /// Where in the file it is, of a value that stands with others.
    pub at: Option<u64>,
    /// Why.
    pub why: Why,
}

/// What a walk meets.
#[derive(Debug)]
pub enum TreeEntry {
    /// A sound record, the only one of its key.
    Record(LegacyFile),
    /// Anything else.
    Rejected(Rejected),
}
