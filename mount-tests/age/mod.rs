//! Memory and time depend on what exists, and never on what has happened.

mod kernel_names;
mod passthrough_files;
pub(crate) mod tables;
