//! Every channel between the mount command, the supervisor, the daemon and the guard.
//!
//! These processes can be of different releases, so no byte that they exchange may change its meaning.
//! docs/dev/channels.md lists each channel's writer, its reader and its first release.

pub(crate) mod claim;
pub(crate) mod launch;
pub(crate) mod lock_file;
pub(crate) mod mailbox;
pub(crate) mod memory;
pub(crate) mod offer;
pub(crate) mod pipe;
pub(crate) mod signals;
pub(crate) mod stand_in;
pub(crate) mod threads;
