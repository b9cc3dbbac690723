//! Passes the counts of the status from daemon to daemon, in the supervisor's memory.
//!
//! A daemon empties the file once it serves, so the counts start at 0 after a crash, and never go back to older values.

use std::fs::File;
use std::os::unix::fs::FileExt;

use crate::channels::memory;
use crate::os;
use crate::store::sizing::saved::SavedEstimator;
use crate::store::{CarriedCounts, Store};
use crate::supervision::supervised;

pub(super) struct CountsFile {
    file: File,
    is_stand_in: bool,
    /// The store's estimator, which a stand-in passes on unchanged.
    sizing_of_store: Option<SavedEstimator>,
}

impl CountsFile {
    /// Has `store` continue from the last daemon's counts. `None` under a supervisor of 0.8.0, which keeps none.
    pub(super) fn continue_in(store: &Store, is_stand_in: bool) -> Option<CountsFile> {
        let file = supervised::supervisor_memfd(memory::COUNTS_MEMFD)?;
        let mut sizing_of_store = None;
        if let Ok(mut saved) =
            serde_json::from_slice::<CarriedCounts>(&os::read_all(&file).unwrap_or_default())
        {
            sizing_of_store = saved.sizing.take_if(|_| is_stand_in);
            store.hits.continue_counts(&saved);
        }
        Some(CountsFile { file, is_stand_in, sizing_of_store })
    }

    pub(super) fn empty(&self) {
        self.write(&[]);
    }

    /// Leaves the counts of `store` for the next daemon.
    pub(super) fn save(mut self, store: &Store) {
        let mut counts = store.hits.save_counts();
        if self.is_stand_in {
            counts.sizing = self.sizing_of_store.take();
        }
        self.write(&serde_json::to_vec(&counts).unwrap_or_default());
    }

    fn write(&self, text: &[u8]) {
        if let Err(e) = self.file.set_len(0).and_then(|()| self.file.write_all_at(text, 0)) {
            log::warn!("cannot pass the counts on to the next daemon: {e}");
        }
    }
}
