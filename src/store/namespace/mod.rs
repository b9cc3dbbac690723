//! Names, directories and tenants, on the disk and in the index.

mod directories;
mod directory_settings;
pub mod names;
pub(super) mod noted_rename;
pub(super) mod on_demand;
pub(super) mod outline;
mod rename;
pub(super) mod stand_in;
