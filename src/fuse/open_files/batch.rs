//! The files with O_DIRECT that a thread has opened and not read yet.
//!
//! A program that uses AIO or io_uring opens a batch of files, and submits their reads together. The kernel sends
//! those reads one after another. So the first read makes the daemon read the batch's later files (`file_io/read_ahead.rs`).
//! An open alone reads nothing.

use crate::key::TenantNumber;
use std::collections::BTreeSet;
use std::ops::Bound;

use parking_lot::Mutex;

/// An O_DIRECT file among those that one thread has opened in a row. The order is by tenant, thread and time of opening.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ReadAheadBatchMember {
    pub(super) tenant: TenantNumber,
    pub(super) thread: u32,
    /// The handle's number, which rises with each open.
    pub(crate) handle: u64,
}

/// The open O_DIRECT files that await their first read. A file is taken off the set when it is read, read ahead or closed.
#[derive(Default)]
pub(crate) struct UnreadDirectIoFiles(Mutex<BTreeSet<ReadAheadBatchMember>>);

tables!(UnreadDirectIoFiles { 0 });

impl UnreadDirectIoFiles {
    pub(crate) fn add(&self, member: ReadAheadBatchMember) {
        self.0.lock().insert(member);
    }

    pub(crate) fn remove(&self, member: ReadAheadBatchMember) {
        self.0.lock().remove(&member);
    }

    /// The first unread file that the same thread has opened after `member`.
    pub(crate) fn next_opened_by_same_thread(
        &self,
        member: ReadAheadBatchMember,
    ) -> Option<ReadAheadBatchMember> {
        let last = ReadAheadBatchMember { handle: u64::MAX, ..member };
        self.0.lock().range((Bound::Excluded(member), Bound::Included(last))).next().copied()
    }
}
