//! Names: look-ups, listings, renames, attributes, and who may use what they lead to.

pub(super) mod dirs;
mod find;
mod lookup;
pub(super) mod readdir;
mod rename;
