//! Keeps the store in service. From the lowest: `disk_check`, `stand_in`, `recovery`, `reporter` and `keeper`.

pub(crate) mod disk_check;
pub(crate) mod keeper;
pub(crate) mod recovery;
pub(crate) mod reporter;
pub(crate) mod stand_in;
