//! Hands each step of a job to the threads of its drive.
//!
//! A call first asks a key's preferred drive, or the one that last had it, and all others before it reports a miss or
//! writes. The daemon sees a prompt's keys in order only if they are on their preferred drive, or were looked up just
//! before. A put that fails goes to the next drive, so a key can have two values, until a put that replaces them reaches
//! both drives. A prompt is usable only up to its first block on a failed drive.
//!
//! - A stalled drive fails its keys at once, except those whose transfer has begun, until the hung call
//!   returns. A read or write may exceed the timeout while others of its kind keep finishing.
//! - An unreachable drive is still tried, and probed eight times in each timeout.
//! - A failing drive is ready again after a transfer, or a timeout without an error.

use std::io::Result;
use std::sync::Arc;

use crate::buffer::Buffer;
use crate::drive::Drive;
use crate::health::DriveCondition;
use crate::job::{Dispatch, JobKeyOnDrive};
use crate::placement::{DrivePlacementInfo, KeyDriveHints, make_drive_identities_distinct};
use crate::plan::RoundOperation;
use crate::put::PutQueue;
use crate::{load, lookup, touch};

pub(crate) struct DriveDispatcher<B> {
    all: Vec<(Arc<Drive>, PutQueue<B>)>,
    hints: KeyDriveHints,
}

impl<B: Buffer> DriveDispatcher<B> {
    pub(crate) fn new(drives: &[Arc<Drive>]) -> Result<Self> {
        let all = drives.iter().map(|drive| Ok((Arc::clone(drive), PutQueue::new(drive)?)));
        Ok(DriveDispatcher { all: all.collect::<Result<_>>()?, hints: KeyDriveHints::new(drives.len()) })
    }
}

impl<B: Buffer> Dispatch<B> for DriveDispatcher<B> {
    fn sites(&self) -> Vec<DrivePlacementInfo> {
        let mut sites: Vec<DrivePlacementInfo> =
            self.all.iter().map(|(drive, _)| drive.placement_info()).collect();
        make_drive_identities_distinct(&mut sites, |index| self.all[index].0.directory.path());
        sites
    }

    fn hints(&self) -> &KeyDriveHints {
        &self.hints
    }

    fn dispatch(&self, index: usize, step: RoundOperation, keys: Vec<JobKeyOnDrive<B>>) {
        let (drive, puts) = &self.all[index];
        if drive.health.condition() == DriveCondition::Stalled {
            return drive.fail_keys_of_job(&keys[0], drive.directory.no_answer_error());
        }
        match step {
            RoundOperation::Find => lookup::find(drive, keys),
            RoundOperation::Delete => lookup::delete(drive, keys),
            RoundOperation::Touch => touch::submit(drive, keys),
            RoundOperation::Retain(seconds) => crate::retain::submit(drive, keys, seconds),
            RoundOperation::Load => load::submit(drive, keys),
            RoundOperation::Put => {
                // With several drives, an earlier round has already looked the keys up.
                if self.all.len() == 1 {
                    lookup::prefetch_inodes(drive, &keys);
                }
                puts.submit(keys);
            }
        }
    }
}
