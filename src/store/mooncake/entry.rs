//! The entries of a Mooncake directory: valid records, and rejected entries with their reasons.

use std::fmt;

use crate::format::legacy::{self, Malformed, Pack, Part, Place, Span, StorageKey, Unowned, bucket};
use crate::key::{Key, Tenant};
use crate::os::Attr;

/// How Mooncake stored a value. If a key is stored in several ways, the earlier variant takes precedence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Layout {
    /// In a file named by the key's digest, as Mooncake's RFC proposes.
    Canonical,
    /// The value has its own file, whose name is Mooncake's storage key in sanitised form.
    Legacy,
    /// In a pack: a file that holds many values.
    Packed(Pack, Place),
}

impl Layout {
    /// Returns the value's position, if it is in a file that holds many values.
    pub fn place(self) -> Option<Place> {
        if let Layout::Packed(_, place) = self { Some(place) } else { None }
    }

    /// Returns the path of the file that holds `storage_key` in this layout, relative to Mooncake's directory of records.
    /// For a file of many values it is only the name. Returns `None` if the key is not usable as a file name.
    pub fn path(self, storage_key: &StorageKey) -> Option<Vec<u8>> {
        let bytes = storage_key.as_bytes();
        match self {
            Layout::Canonical => Some(legacy::canonical_path(bytes).into_bytes()),
            Layout::Legacy => legacy::fits(bytes).then(|| legacy::path(bytes)),
            Layout::Packed(pack, _) => Some(pack.name(Part::Values).into_bytes()),
        }
    }
}

/// A valid record in a Mooncake directory.
#[derive(Debug, Clone)]
pub struct LegacyFile {
    /// How the record is stored. The layout and the storage key determine its path.
    pub layout: Layout,
    /// Mooncake's key, as stored in the record.
    pub storage_key: StorageKey,
    /// The fencefs tenant that the storage key maps to.
    pub tenant: Tenant,
    /// The fencefs key that the storage key maps to.
    pub key: Key,
    /// Where the value is in the file.
    pub value: Span,
    /// The file's attributes. If the file holds many values, `blocks` covers only this one.
    pub attr: Attr,
}

/// Why an entry of a Mooncake directory was rejected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Why {
    /// A symbolic link.
    Symlink,
    /// A symbolic link where Mooncake expects a record or a directory of records, so there may be values behind it.
    Linked,
    /// A device, socket or FIFO.
    Special,
    /// A directory that belongs to no layout. Its contents were not read.
    Directory,
    /// An entry that may hold values, and was not read. Either it has Mooncake's files, or nothing in the tree
    /// resembles a Mooncake layout, so that the user may have given the wrong path.
    Unlike,
    /// A multi-value file or its index that fencefs does not read. For example, a mount does not read `kv_cache.data`.
    Unread(Pack, Part),
    /// A file of many values whose index file is missing.
    NoIndex(Pack),
    /// An index file whose file of values is missing.
    NoValues(Pack),
    /// A file of many values whose index file cannot be read.
    BadIndex(Pack, Malformed),
    /// A foreign file, whose path belongs to none of Mooncake's layouts.
    Stranger,
    /// A mount point. Its contents were not read.
    Mount,
    /// Mooncake's staging directory, which holds unpublished values. Its contents were not read.
    Staging,
    /// A file or packed value that does not parse as a record.
    Malformed(Malformed),
    /// A record whose key does not match its path.
    Misplaced(StorageKey),
    /// A record whose storage key maps to no valid tenant and key.
    Unowned(Unowned),
    /// A record hidden by another record of the same key that takes precedence.
    Shadow {
        /// The path of the record that takes precedence, relative to Mooncake's directory of records.
        by: Box<[u8]>,
    },
}

impl Why {
    /// Returns the one-word name of the reason, as listings print it.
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

    /// Returns whether the entry may hold a value that Mooncake would serve but fencefs does not read.
    pub fn leaves_a_value(&self) -> bool {
        match self {
            Why::Unread(_, part) => *part == Part::Values,
            Why::BadIndex(_, why) if bucket::unknown_protobuf_field_number(*why).is_some() => true,
            // A pool without a usable index may still hold values. A bucket without one does not count, because
            // Mooncake would delete that bucket instead of serving it.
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
                "this may hold values of Mooncake, but is not read (to copy them, give fencefs \
                 import their storage directory and its fsdir)",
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
            Why::BadIndex(pack, why) => match bucket::unknown_protobuf_field_number(*why) {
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

/// An entry of a Mooncake directory that is neither served nor imported.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rejected {
    /// The entry's path, relative to Mooncake's directory of per-key files (the fsdir).
    pub path: Box<[u8]>,
    /// The value's offset, if it is in a file that holds many values.
    pub at: Option<u64>,
    /// The reason for the rejection.
    pub why: Why,
}

/// An entry found by a walk of a Mooncake directory.
#[derive(Debug)]
pub enum TreeEntry {
    /// A valid Mooncake record that is not superseded by another one with the same key.
    Record(LegacyFile),
    /// An entry that is invalid, or is superseded by another file with the same key.
    Rejected(Rejected),
}
