//! Mooncake's directories, of files or of buckets: what stands in one, whose it is here, and one that is attached: served in
//! place, copied into records of the store as its keys are rewritten, and cleared with its tenants.
//!
//! A node's source is one byte: a record of the store, or attached. Where an attached value stands follows from its key
//! (`Tree::find`), so nothing is kept for it but the node, and of a bucket a digest and a place. Reads of it go through the daemon, at the value's offset:
//! the kernel can back an inode by a file, not by a part of one. Once the value has moved, handles that were opened
//! before read the record.
//!
//! No checkpoint is written or believed while a directory is attached: nothing tells whether it has changed. Nothing
//! older comes back: a record is visible before the file behind it, its *shadow*, goes; and before a record loses its
//! name its shadow goes, or the operation fails. Of several files of a key the one that counts goes last.

mod attach;
mod attached;
mod clear;
mod copy;
mod deferred;
pub(super) mod entry;
pub mod import;
mod migrate;
mod packs;
mod recognise;
mod staging;
mod take_out;
mod tenant_map;
pub mod tree;

pub use super::records::open::OpenValue;
pub use attach::AttachedStatus;
pub(super) use attach::attach;
pub(super) use attached::Attached;
pub(super) use copy::copy_span;
pub use entry::{Layout, LegacyFile, Rejected, TreeEntry, Why};
pub use tenant_map::{TenantMap, TenantRule};
pub use tree::Tree;
