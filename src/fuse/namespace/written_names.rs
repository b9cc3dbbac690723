//! Names under which values are being written. All who write one at a time mean one file, as on ext4: each of their values goes where its
//! name goes, and is given up with it.

use std::sync::Arc;

use super::access::guard;
use crate::error::{Error, Kind, Result};
use crate::fuse::Fs;
use crate::fuse::caller::Caller;
use crate::fuse::open_files::pending_write::PendingWrite;
use crate::fuse::open_files::table::OpenInode;
use crate::os::{self, RenameHow};
use crate::store::NodeId;

impl Fs {
    /// Refuses to make what has a name already, or is about to have it. A publication links the key before it ends the write, so the write is
    /// asked for first.
    pub(in crate::fuse) fn refuse_taken(&self, dir: NodeId, name: &[u8]) -> Result<()> {
        if !self.opens.writings_at(dir, name).is_empty() || self.store.child(dir, name).is_some() {
            return Err(Error::new(Kind::Exists, "the key exists, or somebody is writing it"));
        }
        Ok(())
    }

    /// Refuses to take a name in a sticky directory from another user who is creating the key: the kernel knows of none there.
    pub(super) fn refuse_anothers(&self, who: Caller, dir: NodeId, name: &[u8]) -> Result<()> {
        let creating = self.opens.creating(dir, name);
        let mut theirs =
            creating.iter().filter(|open| !open.unsettled().is_some_and(|w| w.opened_by(who.tid)));
        let Some(open) = theirs.next() else { return Ok(()) };
        let (above, owner) = (self.attr_of(dir, who.tid)?.0, os::stat(&*open.file)?.uid);
        if who.credentials().may_take(guard(&above, None), owner) {
            return Ok(());
        }
        Err(Error::new(Kind::NotPermitted, "the directory is sticky, and another user is creating the key"))
    }

    fn retarget(&self, writing: &Arc<PendingWrite>, to: (NodeId, &[u8])) -> Result<()> {
        self.store.retarget(&writing.staged.lock(), to.0, to.1)?;
        self.opens.move_writing(writing, (to.0, to.1.into()));
        Ok(())
    }

    /// A key was renamed: what is being written for it follows, and what was being written for the one that it replaced is given up.
    pub(super) fn move_writings(
        &self,
        from: (NodeId, &[u8]),
        to: (NodeId, &[u8]),
        how: RenameHow,
    ) -> Result<()> {
        let (moved, replaced) = (self.opens.writings_at(from.0, from.1), self.opens.writings_at(to.0, to.1));
        for writing in replaced {
            if how == RenameHow::Exchange { self.retarget(&writing, from)? } else { self.give_up(&writing) }
        }
        moved.iter().try_for_each(|writing| self.retarget(writing, to))
    }

    /// Publishes a value that its writer renames.
    pub(super) fn rename_unpublished(
        &self,
        open: &Arc<OpenInode>,
        writing: &Arc<PendingWrite>,
        from: (NodeId, &[u8]),
        to: (NodeId, &[u8]),
        (how, who): (RenameHow, Caller),
    ) -> Result<()> {
        // Before anything is changed; while it is refused nothing has happened.
        drop(writing.home.fence.commit(writing.home.epoch)?);
        let taken = self.store.child(to.0, to.1);
        match how {
            RenameHow::NoReplace if taken.is_some() => {
                return Err(Error::new(Kind::Exists, "the target exists"));
            }
            RenameHow::Exchange => {
                return Err(Error::new(
                    Kind::Invalid,
                    "a value that is still being written cannot be exchanged",
                ));
            }
            _ => {}
        }
        self.retarget(writing, to)?;
        writing.staged.lock().overwrites = None;
        // The kernel moves its entry by itself: nothing is stale.
        self.publish(writing, true)?;
        if self.store.child(to.0, to.1) != Some(open.node)
            && self.store.child(from.0, from.1) == Some(open.node)
        {
            // Another thread's close published it under its old name meanwhile.
            self.store.rename_by(from, to, how, self.opener(who))?;
        }
        self.move_writings(from, to, how)
    }
}
