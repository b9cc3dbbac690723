//! Ends all faults and pending work, and checks that the store's counters then equal the disk, without any exception.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::Verdict;
use super::checks::require;
use super::disk::{bytes_below, is_count_right};
use super::skips::is_excused;
use super::steps::Op;
use super::world::{WRITERS, World};
use crate::store::Store;

/// Polls until no bytes count as being written, and returns the count. A background thread may briefly hold a closed file.
fn written_bytes_at_rest(store: &Arc<Store>) -> u64 {
    let deadline = Instant::now() + Duration::from_secs(10);
    loop {
        store.survivors.poll_open_files();
        store.watch.sample_writes();
        let bytes = store.writes.staged_bytes();
        if bytes == 0 || Instant::now() > deadline {
            return bytes;
        }
        std::thread::sleep(Duration::from_millis(1));
    }
}

impl World<'_> {
    /// Ends all faults, closes all files and finishes the background work, with every step checked as usual.
    pub(super) fn come_to_rest(&mut self) -> Verdict {
        self.step(&Op::RepairDisk.into())?;
        self.step(&Op::FreeDisk.into())?;
        for writer in 0..WRITERS {
            self.step(&Op::Close { writer }.into())?;
        }
        // The close of an edit can evict its key, so it must happen within a step.
        while self.is_editing(None) {
            self.step(&Op::LetGo.into())?;
        }
        self.open_files.close_all();
        for op in [Op::LetGo, Op::FinishRemovals, Op::CollectTrash, Op::Background] {
            self.step(&op.into())?;
        }
        self.check_rest()
    }

    fn check_rest(&self) -> Verdict {
        is_excused("the counters equal the disk at rest", &[]);
        let store = self.store();
        let attached: u64 = self.accounts.values().map(|account| account.attached_bytes).sum();
        let data = store.path().join("data");
        let on_disk = bytes_below(&data.join("t")) + bytes_below(&data.join(".trash"));
        let (bytes, keys, _) = store.quotas.usage(None);
        require!(
            is_count_right(&data.join("t"), bytes, on_disk + attached),
            "usage is wrong at rest: {bytes}, not {on_disk} and {attached}"
        );
        let served = self.model.tree.keys().filter(|path| !self.model.is_dir(path)).count();
        require!(keys == served as u64, "the number of keys is wrong at rest: {keys}, not {served}");
        let written_bytes = written_bytes_at_rest(store);
        let index = store.index.lock();
        let left = [
            ("reserved bytes", index.reserved().bytes),
            ("reserved keys", index.reserved().keys),
            ("bytes of waiting puts", index.waiting.total_usage_to_add(None).bytes),
            ("granted bytes", index.usage_promised_to_open_files().bytes),
            ("removed bytes", index.hidden().bytes),
            ("bytes of deleted files", index.unlinked_bytes()),
            ("bytes being written", written_bytes),
        ];
        for (what, count) in left {
            require!(count == 0, "something stays counted at rest: {count} {what}");
        }
        Ok(())
    }
}
