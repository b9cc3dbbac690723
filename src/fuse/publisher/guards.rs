//! Counts an inode's opens. Dropping a guard ends its open, unless a handle has taken that open over.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::ValuePublisher;
use crate::error::{Error, Result};
use crate::fuse::open_files::table::OpenInode;
use crate::fuse::writes::state::WriteState;
use crate::store::NodeId;

/// One counted open of an inode, which ends when this is dropped.
#[must_use]
pub(crate) struct InodeOpenCountGuard<'a> {
    /// `None` once a handle has taken the open over.
    publisher: Option<&'a ValuePublisher>,
    open: Arc<OpenInode>,
}

impl InodeOpenCountGuard<'_> {
    /// Consumes the guard without lowering the inode's open count. The RELEASE of the new file handle lowers the count.
    pub(crate) fn pass_count_to_handle(mut self) -> Arc<OpenInode> {
        self.publisher = None;
        Arc::clone(&self.open)
    }
}

impl Deref for InodeOpenCountGuard<'_> {
    type Target = Arc<OpenInode>;

    fn deref(&self) -> &Arc<OpenInode> {
        &self.open
    }
}

impl Drop for InodeOpenCountGuard<'_> {
    fn drop(&mut self) {
        self.publisher.inspect(|publisher| publisher.end_inode_open(&self.open));
    }
}

impl ValuePublisher {
    /// Counts an open of a node. If the node is not open yet, `fresh` becomes its entry. Without `fresh`, that fails.
    pub(crate) fn count_inode_open(
        &self,
        id: NodeId,
        fresh: Option<&Arc<OpenInode>>,
    ) -> Result<InodeOpenCountGuard<'_>> {
        let open = self.shared.opens.count_open(id, fresh).ok_or_else(Error::retryable_after_lost_race)?;
        if fresh.is_some_and(|fresh| Arc::ptr_eq(fresh, &open)) {
            self.journal_opened_inode(&open);
        }
        Ok(InodeOpenCountGuard { publisher: Some(self), open })
    }

    /// Raises the inode's open count. Fails if `open` was closed meanwhile, as a later open of the node has another file.
    pub(crate) fn count_open_if_still_open(&self, open: &Arc<OpenInode>) -> Result<InodeOpenCountGuard<'_>> {
        Some(self.count_inode_open(open.node, None)?)
            .filter(|now| Arc::ptr_eq(now, open))
            .ok_or_else(Error::retryable_after_lost_race)
    }

    /// Protects an empty value from eviction until its inode's last close. Returns whether the value still has its key. The
    /// kernel does not tell the daemon which files are locked, so every empty value is treated as a lock file.
    pub(crate) fn protect_from_eviction(&self, open: &OpenInode) -> bool {
        let is_protected = open.uses.is_protected.swap(true, Ordering::AcqRel)
            || self.store.tree.protect_empty_value_from_eviction(open.node);
        open.uses.is_protected.fetch_and(is_protected, Ordering::AcqRel);
        is_protected
    }

    /// Ends one counted open. The last one lifts the protection from eviction, and discards an abandoned value.
    pub(crate) fn end_inode_open(&self, open: &OpenInode) {
        if !self.shared.opens.count_close(open) {
            return;
        }
        self.journal_inode_gone(open);
        if open.uses.is_protected.load(Ordering::Acquire) {
            self.store.tree.end_eviction_protection(open.node);
        }
        open.writing
            .iter()
            .filter(|made| made.state(WriteState::is_staged_without_writer))
            .for_each(|made| self.discard(made));
    }
}
