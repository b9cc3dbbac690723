//! Names, directories and tenants, on the disk and in the index.

pub(super) mod backlog;
mod directories;
mod directory_records;
mod longest_key;
pub(super) mod nameless;
pub mod names;
pub(super) mod noted_rename;
pub(super) mod on_demand;
mod relocation;
mod rename;
pub mod tenant_limits;
pub mod tenants;
