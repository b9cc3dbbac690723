//! OPEN for writing by way of a descriptor that writes (`/dev/stdout`, `/dev/fd/N`): it must write the same value.
//!
//! The request looks like an open by name, which would begin another value or edit the old one. Whatever the first descriptor writes
//! would be lost then, or replace it. So who may have such a descriptor is sent back, and has one if he returns without a look-up.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use fuser::FopenFlags;

use super::open::{OpenReply, OpenedFile};
use super::pending_write::PendingWrite;
use super::table::{Handle, OpenInode};
use crate::error::Result;
use crate::fuse::Fs;
use crate::fuse::caller::Caller;
use crate::fuse::namespace::access::writes;
use crate::os::process;
use crate::store::NodeId;

/// What a descriptor of an inode writes.
pub(super) enum Written {
    /// A value that replaces the inode's own.
    Replacement(Arc<OpenInode>, Arc<PendingWrite>),
    /// The published value of the inode, which is to be emptied.
    InPlace,
}

impl Fs {
    /// What a caller's descriptor of this inode writes, if he has one, and if an open by name would not write that.
    pub(super) fn written_through(&self, who: Caller, id: NodeId, flags: i32) -> Option<Written> {
        if who.tid == 0 || !writes(flags) {
            return None;
        }
        let open = self.opens.node(id).filter(|open| !open.is_cancelled())?;
        let lineage = std::cell::LazyCell::new(|| process::lineage(who.tid));
        let is_inherited = |writing: &Arc<PendingWrite>| {
            writing.handles.load(Ordering::Acquire) > 0 && writing.is_opened_by_any(&lineage)
        };
        let mut replacements = open.replacements();
        replacements.retain(|writing| !writing.is_given_up());
        // A background job has lost its parent, and nothing but its descriptor tells whose heir it is.
        let left =
            || replacements.first().filter(|only| replacements.len() == 1 && only.has_outlived_openers());
        if let Some(writing) = replacements.iter().rfind(|writing| is_inherited(writing)).or_else(left) {
            return Some(Written::Replacement(Arc::clone(&open), Arc::clone(writing)));
        }
        let is_written = || open.edits.load(Ordering::Relaxed) > 0 || open.writing.iter().any(is_inherited);
        (flags & libc::O_TRUNC != 0 && self.store.is_named(id) && is_written()).then_some(Written::InPlace)
    }

    /// Opens it for who has come back without a look-up.
    pub(super) fn reopen(
        self: &Arc<Self>,
        who: Caller,
        (id, written): (NodeId, Written),
        flags: i32,
        reply: &OpenReply,
    ) -> Result<OpenedFile> {
        let Written::Replacement(open, writing) = written else {
            return self.open_emptied(who, id, flags, reply);
        };
        let (attr, _) = self.open_attr(&open)?;
        self.enter_again(&open)?;
        // It may be published by now, and is emptied all the same.
        writing.join(who.tid, flags & !libc::O_TRUNC).inspect_err(|_| self.leave(&open))?;
        let file = Arc::clone(&writing.file);
        let handle =
            Handle { writing: Some(Arc::clone(&writing)), replaces: true, ..Handle::new(&open, file) };
        if flags & libc::O_TRUNC != 0 {
            if let Err(e) = self.store.resize(writing.node, &writing.file, 0, || writing.truncate(0)) {
                writing.staged.lock().doom(&e);
            }
            self.changed_behind(&handle);
        }
        Ok(OpenedFile {
            attr,
            handle: self.opens.add_handle(handle),
            flags: FopenFlags::FOPEN_DIRECT_IO,
            open,
        })
    }
}
