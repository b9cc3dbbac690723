//! Counts that an open takes on its way. Each is given back on drop, unless the answer passes it to the kernel.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::table::OpenInode;
use crate::error::Result;
use crate::fuse::Fs;
use crate::fuse::reply::stale_entry;
use crate::store::{NodeId, Store};

/// One lookup count of a node.
#[must_use]
pub(in crate::fuse) struct NodeRef<'a> {
    store: &'a Store,
    id: NodeId,
}

impl NodeRef<'_> {
    /// Passes the count to the kernel, which returns it with FORGET.
    pub(in crate::fuse) fn keep(self) {
        std::mem::forget(self);
    }
}

impl Drop for NodeRef<'_> {
    fn drop(&mut self) {
        self.store.release(self.id, 1);
    }
}

/// One open of an inode.
#[must_use]
pub(super) struct OpenRef<'a> {
    /// `None` once a handle has the count.
    fs: Option<&'a Fs>,
    open: Arc<OpenInode>,
}

impl OpenRef<'_> {
    /// Passes the count to a handle, whose RELEASE returns it.
    pub(super) fn keep(mut self) -> Arc<OpenInode> {
        self.fs = None;
        Arc::clone(&self.open)
    }
}

impl Deref for OpenRef<'_> {
    type Target = Arc<OpenInode>;

    fn deref(&self) -> &Arc<OpenInode> {
        &self.open
    }
}

impl Drop for OpenRef<'_> {
    fn drop(&mut self) {
        self.fs.inspect(|fs| fs.leave(&self.open));
    }
}

impl Fs {
    pub(in crate::fuse) fn node_ref(&self, id: NodeId) -> Result<NodeRef<'_>> {
        self.store.retain(id).map(|()| NodeRef { store: &self.store, id })
    }

    /// Counts an open of `fresh`'s node, through `fresh` unless the node is open already.
    pub(super) fn open_ref(&self, fresh: Arc<OpenInode>) -> OpenRef<'_> {
        OpenRef { fs: Some(self), open: self.opens.enter(fresh) }
    }

    pub(super) fn enter_if_open(&self, id: NodeId) -> Option<OpenRef<'_>> {
        self.opens.enter_if_open(id).map(|open| OpenRef { fs: Some(self), open })
    }

    /// Counts one more open of `open`. Fails if it was closed since: a later open of the node has another file.
    pub(super) fn enter_again(&self, open: &Arc<OpenInode>) -> Result<OpenRef<'_>> {
        self.enter_if_open(open.node).filter(|now| Arc::ptr_eq(now, open)).ok_or_else(stale_entry)
    }

    /// Returns the count of a handle.
    pub(super) fn leave(&self, open: &Arc<OpenInode>) {
        if self.opens.leave(open) && open.held.load(Ordering::Acquire) {
            self.store.let_go(open.node);
        }
    }
}
