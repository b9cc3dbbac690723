//! Hands each step of a job to the threads of its drive.
//!
//! A call first asks a key's preferred drive, or the one that last had it, and all others before it reports a
//! miss or writes. A prompt's order is kept only for keys on their preferred drive, or that were looked up
//! just before. A put that fails goes to the next drive, so a key can have two values. A prompt is usable
//! only up to its first block on a failed drive.
//!
//! - A stalled drive fails its keys at once, except those whose transfer has begun, until the hung call
//!   returns. A read or write may exceed the timeout while others of its kind keep finishing.
//! - An unreachable drive is still tried, and probed eight times in each timeout.
//! - A failing drive is ready again after a transfer, or a timeout without an error.

use std::io::Result;
use std::sync::Arc;

use crate::buffer::Buffer;
use crate::drive::Drive;
use crate::health::Condition;
use crate::job::{Dispatch, Key};
use crate::placement::{DriveSite, Hints, separate_copies};
use crate::plan::Step;
use crate::put::PutQueue;
use crate::{load, lookup, touch};

pub(crate) struct Drives<B> {
    all: Vec<(Arc<Drive>, PutQueue<B>)>,
    hints: Hints,
}

impl<B: Buffer> Drives<B> {
    pub(crate) fn new(drives: &[Arc<Drive>]) -> Result<Self> {
        let all = drives.iter().map(|drive| Ok((Arc::clone(drive), PutQueue::new(drive)?)));
        Ok(Drives { all: all.collect::<Result<_>>()?, hints: Hints::new(drives.len()) })
    }
}

impl<B: Buffer> Dispatch<B> for Drives<B> {
    fn sites(&self) -> Vec<DriveSite> {
        let mut sites: Vec<DriveSite> = self.all.iter().map(|(drive, _)| drive.site()).collect();
        separate_copies(&mut sites, |index| self.all[index].0.directory.path());
        sites
    }

    fn hints(&self) -> &Hints {
        &self.hints
    }

    fn dispatch(&self, index: usize, step: Step, keys: Vec<Key<B>>) {
        let (drive, puts) = &self.all[index];
        if drive.health.condition() == Condition::Stalled {
            return drive.refuse(&keys[0], drive.directory.no_answer());
        }
        match step {
            Step::Find => lookup::find(drive, keys),
            Step::Delete => lookup::delete(drive, keys),
            Step::Touch => touch::submit(drive, keys),
            Step::Retain(seconds) => crate::retain::submit(drive, keys, seconds),
            Step::Load => load::submit(drive, keys),
            Step::Put => {
                // With several drives, an earlier round has already looked the keys up.
                if self.all.len() == 1 {
                    lookup::look_ahead(drive, &keys);
                }
                puts.submit(keys);
            }
        }
    }
}
