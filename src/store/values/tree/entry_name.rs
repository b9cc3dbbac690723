//! [`EntryName`]: a directory and a name in it.

use crate::store::base::index::NodeId;

/// A name in a directory. The entry need not exist.
#[derive(Debug, Clone, Copy)]
pub(crate) struct EntryName<'a> {
    pub(in crate::store) dir: NodeId,
    pub(in crate::store) name: &'a [u8],
}

impl<'a> From<(NodeId, &'a [u8])> for EntryName<'a> {
    fn from((dir, name): (NodeId, &'a [u8])) -> Self {
        EntryName { dir, name }
    }
}
