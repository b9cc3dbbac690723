//! OPEN for writing by way of a descriptor that writes (`/dev/stdout`, `/dev/fd/N`): it must write the same value.
//!
//! The request looks like an open by name, which would begin another value or edit the old one. Whatever the first descriptor writes
//! would be lost then, or replace it. So who may have such a descriptor is sent back, and has one if he returns without a look-up.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::open::{OpenReply, OpenedFile, Outcome};
use super::pending_write::PendingWrite;
use super::table::OpenInode;
use crate::error::Result;
use crate::fuse::Fs;
use crate::fuse::caller::Caller;
use crate::fuse::namespace::access::writes;
use crate::fuse::writes::Flags;
use crate::fuse::writes::state::{Phase, Write};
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
        let is_inherited = |writing: &Arc<PendingWrite>| {
            writing.state(Write::is_open)
                && (self.is_opener(who, writing) || self.descends_from_opener(who, writing))
        };
        let mut replacements = open.replacements();
        replacements.retain(|writing| writing.state(|write| write.phase != Phase::Discarded));
        // A background job has lost its parent, and nothing but its descriptor tells whose heir it is.
        let left =
            || replacements.first().filter(|only| replacements.len() == 1 && only.has_outlived_openers());
        if let Some(writing) = replacements.iter().rfind(|writing| is_inherited(writing)).or_else(left) {
            return Some(Written::Replacement(Arc::clone(&open), Arc::clone(writing)));
        }
        let is_written = || open.edits.load(Ordering::Relaxed) > 0 || open.writing.iter().any(is_inherited);
        (flags & libc::O_TRUNC != 0 && self.store.is_named(id) && is_written()).then_some(Written::InPlace)
    }

    /// Opens what a descriptor of `id` writes.
    pub(super) fn reopen(
        &self,
        who: Caller,
        id: NodeId,
        written: Written,
        flags: i32,
        reply: &OpenReply,
    ) -> Result<Outcome> {
        match written {
            Written::Replacement(open, writing) => {
                self.join_shared(who, &open, writing, flags).map(Outcome::Opened)
            }
            Written::InPlace => self.open_edited(who, id, true, flags, reply),
        }
    }

    /// One more open of a value that is written through the inode of the old one.
    pub(super) fn join_shared(
        &self,
        who: Caller,
        open: &Arc<OpenInode>,
        writing: Arc<PendingWrite>,
        flags: i32,
    ) -> Result<OpenedFile> {
        let (attr, _) = self.open_attr(open)?;
        let open = self.enter_again(open)?;
        // It may be published by now, and is emptied all the same.
        writing.join(self.opens.processes.of(who), Flags(flags & !libc::O_TRUNC))?;
        if flags & libc::O_TRUNC != 0 {
            if let Err(e) = self.store.resize(writing.node, &writing.file, 0, || writing.truncate(0)) {
                writing.integrity.fail(&e);
            }
            self.changed_behind(&writing);
        }
        Ok(self.add_writer(open, writing, attr, flags))
    }
}
