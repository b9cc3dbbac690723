//! Directory listings, returned in batches in the order of the entries' readdir cookies.

use super::NodeId;
use crate::key::RecordKind;

/// One entry of a listing.
#[derive(Debug, Clone, Copy)]
pub struct ListEntry<'a> {
    /// The cookie from which to continue the listing after this entry.
    pub cookie: u64,
    /// The node.
    pub node: NodeId,
    /// Whether the entry is a file, a directory or a symlink.
    pub kind: RecordKind,
    /// The name.
    pub name: &'a [u8],
    /// The key has outlived its time to live, so look-ups miss it.
    pub expired: bool,
}

/// A snapshot of consecutive entries of a directory. The names share one buffer, because allocating each of
/// them dominated the time of large listings.
#[derive(Debug, Default)]
pub struct Listing {
    pub(in crate::store) rows: Vec<ListedEntry>,
    pub(in crate::store) names: Vec<u8>,
}

#[derive(Debug)]
pub(in crate::store) struct ListedEntry {
    pub(in crate::store) cookie: u64,
    pub(in crate::store) node: NodeId,
    pub(in crate::store) kind: RecordKind,
    /// The end of the entry's name in `Listing::names`. It starts at the previous entry's end.
    pub(in crate::store) name_end: usize,
    pub(in crate::store) expired: bool,
}

impl Listing {
    /// Returns the number of entries.
    pub fn len(&self) -> usize {
        self.rows.len()
    }

    /// The entries in order.
    pub fn iter(&self) -> impl Iterator<Item = ListEntry<'_>> {
        let begins = std::iter::once(0).chain(self.rows.iter().map(|row| row.name_end));
        self.rows.iter().zip(begins).map(|(row, begin)| ListEntry {
            cookie: row.cookie,
            node: row.node,
            kind: row.kind,
            name: &self.names[begin..row.name_end],
            expired: row.expired,
        })
    }
}
