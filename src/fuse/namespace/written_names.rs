//! Names under which values are being written. All who write one at a time mean one file, as on ext4: each of their values goes where its
//! name goes, and is given up with it.

use std::sync::Arc;

use crate::error::{Error, Kind, Result};
use crate::fuse::Fs;
use crate::fuse::caller::Caller;
use crate::fuse::open_files::pending_write::PendingWrite;
use crate::os::RenameHow;
use crate::store::NodeId;

impl Fs {
    /// Refuses to make what has a name already, or is about to have it. A publication links the key before it ends the write, so the write is
    /// asked for first.
    pub(in crate::fuse) fn refuse_taken(&self, dir: NodeId, name: &[u8]) -> Result<()> {
        if !self.opens.writes_at(dir, name).is_empty() || self.store.child(dir, name).is_some() {
            return Err(Error::new(Kind::Exists, "the key exists, or somebody is writing it"));
        }
        Ok(())
    }

    /// Applies the sticky bit of `dir` to staged files, whose owner the kernel may not know.
    pub(super) fn check_sticky_staged(
        &self,
        who: Caller,
        dir: NodeId,
        staged: &[Arc<PendingWrite>],
    ) -> Result<()> {
        let Some(theirs) = staged.iter().find(|writing| !self.is_opener(who, writing)) else { return Ok(()) };
        self.check_sticky(who, dir, self.written_attr(theirs.node, theirs)?.0.uid)
    }

    fn retarget(&self, writing: &Arc<PendingWrite>, to: (NodeId, &[u8])) -> Result<()> {
        self.store.retarget(&writing.staged.lock(), to.0, to.1)?;
        self.opens.move_write(writing, (to.0, to.1.into()));
        Ok(())
    }

    /// A key was renamed: what is being written for it follows, and what was being written for the one that it replaced is given up.
    pub(super) fn move_writes(
        &self,
        from: (NodeId, &[u8]),
        to: (NodeId, &[u8]),
        how: RenameHow,
    ) -> Result<()> {
        let (moved, replaced) = (self.opens.writes_at(from.0, from.1), self.opens.writes_at(to.0, to.1));
        for writing in replaced {
            if how == RenameHow::Exchange { self.retarget(&writing, from)? } else { self.discard(&writing) }
        }
        moved.iter().try_for_each(|writing| self.retarget(writing, to))
    }

    /// Publishes a value that its writer renames.
    pub(super) fn rename_unpublished(
        &self,
        writing: &Arc<PendingWrite>,
        from: (NodeId, &[u8]),
        to: (NodeId, &[u8]),
        (how, who): (RenameHow, Caller),
    ) -> Result<()> {
        // Before anything is changed; while it is refused nothing has happened.
        crate::at_once::may_block("a publication by rename")?;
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
        if self.store.child(to.0, to.1) != Some(writing.node)
            && self.store.child(from.0, from.1) == Some(writing.node)
        {
            // Another thread's close published it under its old name meanwhile.
            self.store.rename_by(from, to, how, self.opener(who))?;
        }
        self.move_writes(from, to, how)
    }
}
