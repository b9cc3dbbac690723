//! Imports Mooncake's storage directories, whether they hold a file per key or buckets, and exports the types that read them.

pub mod import;

pub use super::records::open::OpenValue;
pub use crate::store::mooncake::attach::AttachedStatus;
pub use crate::store::mooncake::entry::{Layout, LegacyFile, Rejected, TreeEntry, Why};
pub use crate::store::mooncake::tenant_map::{TenantMap, TenantRule};
pub use crate::store::mooncake::tree;
pub use crate::store::mooncake::tree::Tree;
