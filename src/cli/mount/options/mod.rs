//! The ways to spell the options of `mount`, and what becomes of each option.

pub(in crate::cli) mod fstab;
pub(in crate::cli) mod kept;
pub(in crate::cli) mod preset;
pub(in crate::cli) mod spelled;
pub(super) mod table;
