//! Names, directories and tenants, on the disk and in the index.

pub(crate) mod declared;
mod directories;
mod directory_settings;
pub(super) mod misfits;
pub mod names;
pub(super) mod noted_rename;
pub(super) mod on_demand;
pub(super) mod outline;
mod rename;
pub(super) mod stand_in;
pub mod tenant_limits;
pub mod tenants;
