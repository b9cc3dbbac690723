//! A name in a directory: what a look-up found there, and what a change is about.

use std::borrow::Cow;
use std::time::Duration;

use fuser::{FileAttr, FileType, INodeNo};

use crate::error::{Error, Kind, Result};
use crate::fuse::FORGET;
use crate::fuse::reply::negative;
use crate::store::NodeId;
use crate::store::index::FIRST_COOKIE;

/// A name that was looked up.
pub(in crate::fuse) enum LookupResult {
    /// The node, its attributes, and how long the kernel may remember them.
    Node(FileAttr, Duration),
    /// Nothing, and how long that may be remembered.
    Absent(Duration),
}

/// The entry that a request is about.
pub(in crate::fuse) struct NamedEntry<'a> {
    /// Its directory.
    pub(in crate::fuse) dir: NodeId,
    /// Its name there.
    pub(in crate::fuse) name: Cow<'a, [u8]>,
    /// The request said it by its key.
    pub(in crate::fuse) by_key: bool,
}

/// Of the first two entries of a listing, what is told without a look-up: no reference, and no attributes.
pub(in crate::fuse) fn bare(at: u64, ino: INodeNo, kind: FileType) -> Option<Result<LookupResult>> {
    (at < FIRST_COOKIE).then(|| Ok(LookupResult::Node(FileAttr { ino, kind, ..negative() }, FORGET)))
}

pub(super) fn absent() -> Error {
    Error::new(Kind::NotFound, "no such key")
}
