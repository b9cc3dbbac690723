//! Names, directories and tenants, on the disk and in the index.

pub(super) mod backlog;
pub(crate) mod declared;
mod directories;
mod directory_records;
mod directory_settings;
pub(super) mod misfits;
pub mod names;
pub(super) mod noted_rename;
pub(super) mod on_demand;
pub(super) mod outline;
mod relocation;
mod rename;
pub(super) mod stand_in;
pub mod tenant_limits;
pub mod tenants;
pub(super) mod unlinked;

use super::index::NodeId;

/// A name in a directory. The entry need not exist.
#[derive(Debug, Clone, Copy)]
pub(crate) struct EntryName<'a> {
    dir: NodeId,
    name: &'a [u8],
}

impl<'a> From<(NodeId, &'a [u8])> for EntryName<'a> {
    fn from((dir, name): (NodeId, &'a [u8])) -> Self {
        EntryName { dir, name }
    }
}
