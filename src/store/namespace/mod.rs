//! Names, directories and tenants, on the disk and in the index.

pub(super) mod backlog;
mod directories;
mod followers;
mod longest_key;
pub(super) mod nameless;
pub mod names;
pub(super) mod noted_rename;
pub(super) mod on_demand;
mod rename;
pub mod tenant_limits;
pub mod tenants;
pub(super) mod top_mode;
