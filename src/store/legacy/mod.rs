//! Reads, imports and attaches Mooncake's storage directories, whether they hold a file per key or buckets.
//!
//! An attached directory is served in place. Its keys move into records of the store as they are rewritten,
//! and removals clear it too. The location of an attached value follows from its key ([`Tree::find`]), so
//! memory holds only its node, plus a digest and a position if it is in a bucket. Reads go through the
//! daemon, because passthrough cannot serve part of a file. After a value has migrated, handles opened
//! earlier read the new record.
//!
//! No checkpoint is written or loaded while a directory is attached, because changes to the directory cannot
//! be detected.
//!
//! An outdated value never reappears. A *shadow* is a legacy file hidden by a newer record of its key. The
//! record is visible before its shadow is deleted, and the shadow is deleted before the record is unlinked,
//! or the operation fails. Of several legacy files of one key, the one that takes precedence is deleted last.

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
