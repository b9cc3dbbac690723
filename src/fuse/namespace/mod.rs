//! Names: look-ups, listings, renames, attributes, and who may use what they lead to.

pub(super) mod access;
pub(super) mod attr;
pub(super) mod by_key;
mod dirs;
pub(super) mod entry;
mod lookup;
mod readdir;
mod rename;
pub(super) mod set_id;
pub(super) mod setattr;
mod written_names;
pub(super) mod xattr;
