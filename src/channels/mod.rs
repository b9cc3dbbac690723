//! Every channel between the mount command, the supervisor, the daemon and the guard.
//!
//! These processes can be of different releases, as long as they speak one [`protocol`].
//! docs/dev/channels.md lists each channel's writer and its reader.

pub(crate) mod claim;
pub(crate) mod launch;
pub(crate) mod lock_file;
pub(crate) mod mailbox;
pub(crate) mod memory;
pub(crate) mod offer;
pub(crate) mod pipe;
pub(crate) mod protocol;
pub(crate) mod signals;
pub(crate) mod stand_in;
pub(crate) mod threads;
