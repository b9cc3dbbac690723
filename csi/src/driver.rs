//! State shared by all calls: the settings, and which volumes have an operation in progress.

use std::collections::HashSet;
use std::path::PathBuf;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use tonic::Status;

use crate::error::Result;
use crate::messages::Topology;
use crate::volume_id::VolumeId;

pub(crate) struct Driver {
    pub(crate) name: String,
    pub(crate) node_id: String,
    pub(crate) mountpoint: PathBuf,
    pub(crate) max_inline_bytes: u64,
    pub(crate) locks: VolumeLocks,
    /// Notify it to have the shared claims checked now, rather than after the interval.
    pub(crate) shared_claims_due: WakeSignal,
}

impl Driver {
    /// Each node is a topology segment of its own.
    pub(crate) fn topology(&self) -> Topology {
        Topology { segments: [(format!("{}/node", self.name), self.node_id.clone())].into() }
    }

    pub(crate) fn is_in_topology(&self, topology: &Topology) -> bool {
        self.topology()
            .segments
            .iter()
            .all(|(key, node)| topology.segments.get(key).is_none_or(|named| named == node))
    }
}

#[derive(Default)]
pub(crate) struct VolumeLocks(Mutex<HashSet<String>>);

impl VolumeLocks {
    /// Fails with `ABORTED` while another operation has the volume locked, even one whose caller has given up.
    pub(crate) fn try_lock(&self, id: &VolumeId) -> Result<VolumeGuard<'_>> {
        let stem = id.without_parameter_digest().to_owned();
        if !self.0.lock().insert(stem.clone()) {
            return Err(Status::aborted(format!("another operation on {id} is in progress")));
        }
        Ok(VolumeGuard { locks: self, stem })
    }
}

pub(crate) struct VolumeGuard<'a> {
    locks: &'a VolumeLocks,
    stem: String,
}

impl Drop for VolumeGuard<'_> {
    fn drop(&mut self) {
        self.locks.0.lock().remove(&self.stem);
    }
}

/// Wakes a background thread.
#[derive(Default)]
pub(crate) struct WakeSignal {
    is_notified: Mutex<bool>,
    changed: Condvar,
}

impl WakeSignal {
    pub(crate) fn notify(&self) {
        *self.is_notified.lock() = true;
        self.changed.notify_one();
    }

    /// Waits at most `most` for a notification. Returns at once if one has come since the last call.
    pub(crate) fn wait(&self, most: Duration) {
        let mut is_notified = self.is_notified.lock();
        self.changed.wait_while_for(&mut is_notified, |is_notified| !*is_notified, most);
        *is_notified = false;
    }
}

/// Converts a count to the signed integer that CSI uses, saturating.
pub(crate) fn saturating_i64(count: u64) -> i64 {
    count.try_into().unwrap_or(i64::MAX)
}
