//! Names: look-ups, listings, renames, attributes, and who may use what they lead to.

pub(super) mod access;
mod batch_caller;
mod by_key;
pub(super) mod dirs;
pub(super) mod entry;
mod find;
mod group_directories;
mod lookup;
mod lost_parts;
pub(super) mod readdir;
mod rename;
mod retain;
pub(super) mod set_id;
pub(super) mod setattr;
pub(super) mod xattr;
