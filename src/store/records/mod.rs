//! `Records` keeps each key's file consistent with its node in the index. It owns the key locks, the records' file
//! handles, and a Mooncake directory that is served in place.
//!
//! It calls no other component of the store. So it never evicts or reserves space, and may be called while a key's lock is held.

mod attached;
pub(super) mod denied_bits;
mod directories;
mod handles;
pub(super) mod key_locks;
pub(super) mod lending;
mod loans;
pub(super) mod lookup;
pub(super) mod lost;
pub(super) mod moves;
pub(super) mod open;
pub(super) mod place;
pub(super) mod quarantine;
mod relocation;
mod retire;
mod tenant_dirs;
pub(crate) mod tenant_limits;
pub(super) mod top_mode;

use std::sync::Arc;
use std::time::Duration;

use crate::os::{Handles, Pace, Timespec};
use crate::store::base::Base;
use crate::store::mooncake::attached::AttachedMooncakeDir;
use key_locks::{KeyLocks, ShardLocks};

/// An open that takes less than this was served from memory: even a fast SSD needs longer for one read.
const MAX_OPEN_DURATION_WITHOUT_DISK_IO: Duration = Duration::from_micros(40);

/// Opens, places, moves and deletes records.
pub(crate) struct Records {
    keys: KeyLocks,
    shards: ShardLocks,
    handles: Handles,
    /// Tracks whether recent opens by file handle were fast enough to have been served from memory.
    pace: Pace,
    /// The time of the checkpoint. Records that have not changed since then need no validation.
    stopped_at: Timespec,
    attached: Option<AttachedMooncakeDir>,
    base: Arc<Base>,
}

tables!(Records { keys, shards, attached } except { base });

impl Records {
    /// Creates the component. `stopped_at` is the time at which the last daemon wrote the checkpoint.
    pub(super) fn new(base: &Arc<Base>, stopped_at: Timespec, attached: Option<AttachedMooncakeDir>) -> Self {
        Records {
            keys: KeyLocks::default(),
            shards: ShardLocks::default(),
            handles: Handles::on(base.disk.data_dir()),
            pace: Pace::new(MAX_OPEN_DURATION_WITHOUT_DISK_IO),
            stopped_at,
            attached,
            base: Arc::clone(base),
        }
    }

    pub(super) fn key_locks(&self) -> &KeyLocks {
        &self.keys
    }
}
