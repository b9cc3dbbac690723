//! A name in a directory: what a look-up found there, and what a change is about.

use std::time::Duration;

use fuser::{FileAttr, INodeNo};

use crate::fuse::writes::EntryName;

/// A name that was looked up.
pub(crate) enum LookupResult {
    /// The node, its attributes, and how long the kernel may remember them.
    Node(FileAttr, Duration),
    /// Nothing, and how long that may be remembered.
    Absent(Duration),
}

/// A name as the kernel sends it.
#[derive(Clone, Copy)]
pub(crate) struct RequestName<'a> {
    pub(crate) parent: INodeNo,
    pub(crate) name: &'a [u8],
}

/// The entry that a request is about.
pub(crate) struct NamedEntry {
    pub(crate) at: EntryName,
    /// The request said it by its key.
    pub(crate) by_key: bool,
}
