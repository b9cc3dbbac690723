//! State shared by all calls: the settings, and which volumes have an operation in progress.

use std::collections::HashSet;
use std::path::PathBuf;

use bpfman_csi::v1::Topology;
use parking_lot::Mutex;
use tonic::Status;

use crate::error::Result;
use crate::volume_id::VolumeId;

pub(crate) struct Driver {
    pub(crate) name: String,
    pub(crate) node_id: String,
    pub(crate) mountpoint: PathBuf,
    pub(crate) max_inline_bytes: u64,
    pub(crate) locks: VolumeLocks,
}

impl Driver {
    /// Each node is a topology segment of its own.
    pub(crate) fn topology(&self) -> Topology {
        Topology { segments: [(format!("{}/node", self.name), self.node_id.clone())].into() }
    }

    pub(crate) fn is_in(&self, topology: &Topology) -> bool {
        self.topology()
            .segments
            .iter()
            .all(|(key, node)| topology.segments.get(key).is_none_or(|named| named == node))
    }
}

#[derive(Default)]
pub(crate) struct VolumeLocks(Mutex<HashSet<String>>);

impl VolumeLocks {
    /// `ABORTED` while another operation holds the volume, even one whose caller has given up.
    pub(crate) fn try_lock(&self, id: &VolumeId) -> Result<VolumeGuard<'_>> {
        let stem = id.stem().to_owned();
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

/// CSI counts in signed integers.
pub(crate) fn signed(count: u64) -> i64 {
    count.try_into().unwrap_or(i64::MAX)
}
