//! A value's file. Its users first wait for any write that was acknowledged early (`file_io/write_behind.rs`).

use std::fs::File;
use std::ops::Range;
use std::sync::Arc;

use parking_lot::{Condvar, Mutex};

use super::parts::overlap;
use crate::at_once::require_waiting_allowed;
use crate::error::Result;
use crate::os::{self, Attr};

/// The file of a value. All clones wait for the same write, if one was acknowledged before it reached the file.
#[derive(Clone)]
pub(crate) struct ValueFile {
    file: Arc<File>,
    /// `None` for a file whose writes are never acknowledged before they reach it.
    behind: Option<Arc<WriteBehindTracker>>,
}

/// Tracks the one write of a value that was answered to the kernel but has not reached the file yet.
#[derive(Default)]
struct WriteBehindTracker {
    change: Mutex<Option<ChangedByteRange>>,
    ended: Condvar,
}

/// The bytes that a write changes, with the hole that it leaves after the file's old end.
type ChangedByteRange = Range<u64>;

/// A write that was acknowledged to the kernel and is still under way. Dropping this marks it as done.
pub(crate) struct WriteBehindGuard<'a>(&'a WriteBehindTracker);

impl Drop for WriteBehindGuard<'_> {
    fn drop(&mut self) {
        let mut change = self.0.change.lock();
        *change = None;
        // Notify with the lock held. Otherwise this could wake a thread that already waits for a later write.
        self.0.ended.notify_all();
    }
}

impl From<Arc<File>> for ValueFile {
    fn from(file: Arc<File>) -> ValueFile {
        ValueFile { file, behind: None }
    }
}

impl ValueFile {
    /// The file of a staged value, whose writes may be acknowledged to the kernel before they reach the file.
    pub(super) fn staged(file: Arc<File>) -> ValueFile {
        ValueFile { file, behind: Some(Arc::default()) }
    }

    /// Wraps another descriptor of the same value. Its users wait for the same write-behind as this one's.
    pub(crate) fn with_other_descriptor(&self, file: Arc<File>) -> ValueFile {
        ValueFile { file, behind: self.behind.clone() }
    }

    /// Begins a write that is acknowledged before it is done. `None` if one is under way already, or the file allows none.
    pub(crate) fn begin_write_behind(&self, written: Range<u64>) -> Option<WriteBehindGuard<'_>> {
        let behind = self.behind.as_deref()?;
        let size_bytes = os::stat(&*self.file).ok()?.size_bytes;
        let mut change = behind.change.lock();
        if change.is_some() {
            return None;
        }
        *change = Some(written.start.min(size_bytes)..written.end);
        Some(WriteBehindGuard(behind))
    }

    /// Whether a write was acknowledged to the kernel but has not reached the file yet.
    pub(crate) fn has_write_in_flight(&self) -> bool {
        self.has_matching_write_in_flight(|_| true)
    }

    /// Returns the file once it has all writes that were acknowledged to the kernel. This blocks even on the event loop.
    pub(crate) fn file_after_write_blocking(&self) -> &Arc<File> {
        self.wait_for_matching_write(|_| true);
        &self.file
    }

    /// Returns the file once all acknowledged writes have reached it. An event loop does not wait, but fails for a retry.
    pub(crate) fn file_after_write_if_may_block(&self) -> Result<&Arc<File>> {
        self.file_after_matching_write(|_| true)
    }

    /// Like [`Self::file_after_write_if_may_block`], but waits only for a write that overlaps `range`.
    pub(crate) fn file_after_overlapping_write(&self, range: &Range<u64>) -> Result<&Arc<File>> {
        self.file_after_matching_write(|change| !overlap(change, range).is_empty())
    }

    /// Returns the file's attributes at once. Of a write that was answered but is unfinished, only the length shows.
    pub(crate) fn attr_without_waiting(&self) -> Result<Attr> {
        let written_end = self.behind.as_ref().and_then(|behind| Some(behind.change.lock().as_ref()?.end));
        let attr = os::stat(&*self.file)?;
        Ok(Attr { size_bytes: attr.size_bytes.max(written_end.unwrap_or(0)), ..attr })
    }

    /// Returns the file without waiting for pending writes. Use it only for the file's identity, owner, mode or xattrs.
    pub(crate) fn file_without_waiting(&self) -> &Arc<File> {
        &self.file
    }

    fn file_after_matching_write(&self, matters: impl Fn(&ChangedByteRange) -> bool) -> Result<&Arc<File>> {
        if self.has_matching_write_in_flight(&matters) {
            require_waiting_allowed()?;
            self.wait_for_matching_write(matters);
        }
        Ok(&self.file)
    }

    fn has_matching_write_in_flight(&self, matters: impl Fn(&ChangedByteRange) -> bool) -> bool {
        self.behind.as_ref().is_some_and(|behind| behind.change.lock().as_ref().is_some_and(matters))
    }

    /// Waits for the write-behind that is under way now. The caller's request need not see one that begins later.
    fn wait_for_matching_write(&self, matters: impl Fn(&ChangedByteRange) -> bool) {
        let Some(behind) = &self.behind else { return };
        let mut change = behind.change.lock();
        if change.as_ref().is_some_and(matters) {
            behind.ended.wait(&mut change);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::at_once::run_without_blocking;

    /// During a write of `written` to a file of 100 bytes: the file's length, and which reads of `ranges` must wait.
    fn waits<const N: usize>(written: Range<u64>, ranges: [Range<u64>; N]) -> (u64, [bool; N]) {
        let file = ValueFile::staged(Arc::new(tempfile::tempfile().unwrap()));
        file.file_after_write_blocking().set_len(100).unwrap();
        let _write = file.begin_write_behind(written).unwrap();
        assert!(
            run_without_blocking(|| file.file_after_write_if_may_block()).is_err()
                && file.begin_write_behind(0..1).is_none()
        );
        let reads =
            ranges.map(|range| run_without_blocking(|| file.file_after_overlapping_write(&range)).is_err());
        (file.attr_without_waiting().unwrap().size_bytes, reads)
    }

    #[test]
    fn a_use_waits_only_for_a_write_that_changes_its_result() {
        assert_eq!(waits(40..60, [0..40, 39..41, 59..200, 60..200]), (100, [false, true, true, false]));
        assert_eq!(waits(140..160, [0..100, 99..101, 120..130, 160..200]), (160, [false, true, true, false]));
    }
}
