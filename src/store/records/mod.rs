//! Manages the records: keeps each key's file consistent with its node in the index. Nothing here evicts or
//! reserves space, so these methods may be called while a key's lock is held.

mod attached;
mod directories;
mod handles;
pub(super) mod key_locks;
mod lending;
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
pub(super) mod tenant_limits;
pub(super) mod top_mode;

use std::time::Duration;

use super::Shared;
use super::counters::Counters;
use super::disk::Disk;
use super::disk::horizon::Horizon;
use super::index::check::Checked;
use super::report::errors::Errors;
use super::report::events::Events;
use crate::os::{Dir, Handles, Pace, Timespec};
use crate::store::mooncake::attached::Attached;
use key_locks::{KeyLocks, ShardLocks};

/// An open that takes less than this was served from memory: even a fast SSD needs longer for one read.
const BRIEF_OPEN: Duration = Duration::from_micros(40);

/// The state that only [`Records`] uses.
pub(super) struct RecordsState {
    keys: KeyLocks,
    shards: ShardLocks,
    handles: Handles,
    /// Tracks whether recent opens by file handle were fast enough to have been served from memory.
    pace: Pace,
    /// The time of the checkpoint. Records that have not changed since then need no validation.
    stopped_at: Timespec,
    attached: Option<Attached>,
}

tables!(RecordsState { keys, shards, attached });

impl RecordsState {
    /// `stopped_at` is when the checkpoint was written.
    pub(super) fn new(data: &Dir, stopped_at: Timespec, attached: Option<Attached>) -> Self {
        let (handles, pace) = (Handles::on(data), Pace::new(BRIEF_OPEN));
        RecordsState {
            keys: KeyLocks::default(),
            shards: ShardLocks::default(),
            handles,
            pace,
            stopped_at,
            attached,
        }
    }
}

/// Opens, places, moves and deletes records.
#[derive(Clone, Copy)]
pub(crate) struct Records<'a> {
    state: &'a RecordsState,
    disk: &'a Disk,
    horizon: &'a Horizon,
    index: &'a Checked,
    events: &'a Events,
    errors: &'a Errors,
    counters: &'a Counters,
}

impl<'a> Records<'a> {
    pub(super) fn new(state: &'a RecordsState, shared: Shared<'a>) -> Self {
        let Shared { disk, horizon, index, events, errors, counters, .. } = shared;
        Records { state, disk, horizon, index, events, errors, counters }
    }

    /// The locks of all keys.
    pub(super) fn key_locks(&self) -> &'a KeyLocks {
        &self.state.keys
    }

    /// The legacy directory that is served in place, if there is one.
    pub(super) fn attached(&self) -> Option<&'a Attached> {
        self.state.attached.as_ref()
    }
}
