//! Serves LINK, which gives an O_TMPFILE file its name, and so publishes it.

use std::sync::Arc;

use fuser::{INodeNo, ReplyEntry};

use super::DirectoryEditor;
use crate::error::{Error, Kind, Result};
use crate::fuse::access::entry::ParentInodeAndName;
use crate::fuse::caller::{Caller, DirectoryLockingRequest};
use crate::fuse::open_files::pending_write::PendingWrite;
use crate::fuse::scheduler::schedule::{RunOn, SchedulingPlan, reply_with_result};
use crate::fuse::writes::EntryName;
use crate::fuse::writes::state::{WriteAction, WriteEvent};
use crate::store::NodeId;
use crate::store::Writer;

impl DirectoryEditor {
    /// The write of an inode that O_TMPFILE has made, and that was never linked.
    pub(super) fn tmpfile_write_awaiting_link(&self, id: NodeId) -> Option<Arc<PendingWrite>> {
        let writing = self.shared.opens.open_inode_of(id)?.writing.clone()?;
        (writing.state(|write| write.origin.is_some()) && !writing.integrity.is_published())
            .then_some(writing)
    }

    /// Serves LINK. There are no hard links, so only an O_TMPFILE file can be linked.
    pub(crate) fn link(
        self: &Arc<Self>,
        locked: DirectoryLockingRequest,
        ino: INodeNo,
        new: ParentInodeAndName,
        reply: ReplyEntry,
    ) {
        let who = locked.who;
        let id = self.shared.inodes.node_or_invalid_id(ino);
        let Some(writing) = self.tmpfile_write_awaiting_link(id) else {
            // Programs copy the file when a link into another directory gives EXDEV. Within one directory they expect no
            // EXDEV, and copy on EPERM (docs/clients.md names them).
            return reply.error(match (self.shared.inodes.node(ino), self.shared.inodes.node(new.parent)) {
                (Ok(id), Ok(dir)) if self.store.node(id).parent != Some(dir) => fuser::Errno::EXDEV,
                _ => fuser::Errno::EPERM,
            });
        };
        // A link never waits for a removal with the directory locked, since the removal cancels the file to be linked.
        let plan = SchedulingPlan {
            on: RunOn::Pool,
            ..self.scheduler.plan_change_after_pending_closes(locked, &[&new])
        };
        let run = move |editor: &Arc<Self>, _: &_| {
            editor.link_unnamed(who, &writing, &editor.access.resolve_name_refusing_by_key(&new)?)?;
            editor.view.count_lookup_and_get_attr(who, id)
        };
        self.scheduler.schedule(self, plan, reply, run, reply_with_result);
    }

    /// Publishes an unnamed file under a name that is free. It stays unnamed if the name is refused, and is discarded if the
    /// publication fails, as at a close.
    pub(super) fn link_unnamed(&self, who: Caller, writing: &PendingWrite, to: &EntryName) -> Result<()> {
        let gone = || Error::new(Kind::NotFound, "the file is closed, linked or made with O_EXCL");
        writing.check_not_cancelled_by_removal()?;
        writing.integrity.require_no_data_lost()?;
        let _open = self.publisher.count_inode_open(writing.node, None).map_err(|_| gone())?;
        let names = [to];
        let _name = self.shared.writes.lock_names(&names, Some(writing.node));
        self.store.namespace.delete_entry_if_expired(to.dir, &to.name)?;
        self.view.require_name_free(to)?;
        if writing.apply_event(WriteEvent::LinkBegun(to.clone())) == WriteAction::Refuse {
            return Err(gone());
        }
        let linked = self.publish_tmpfile_under_name(who, writing, to);
        if linked.is_ok() {
            self.publisher.note_temp_name_has_whole_file(to);
            self.shared.cache.uncount_negative_entry(to.dir, &to.name);
        }
        if writing.apply_event(WriteEvent::LinkEnded) == WriteAction::Finish {
            self.publisher.clean_up_after_last_close(
                writing,
                None,
                self.publisher.publish(writing, Writer::Closed),
            );
        }
        // A removal may have deleted the directory or discarded the value.
        linked.map_err(|e| writing.check_not_cancelled_by_removal().err().unwrap_or(e))
    }

    fn publish_tmpfile_under_name(&self, who: Caller, writing: &PendingWrite, to: &EntryName) -> Result<()> {
        let client = self.shared.opens.processes.opener_for_eviction_order(who);
        self.store.writer.name_unnamed_value(&mut writing.staged.lock(), to.dir, &to.name, client)?;
        // The stale entry that `publish` returns is ignored, since the caller tells the kernel of the new entry.
        if let Err(e) = self.publisher.publish(writing, Writer::StillOpen) {
            self.store.writer.remove_staged_name(&writing.staged.lock());
            // If the value is published, only its sync has failed, yet the kernel takes the name to be still free.
            let stale = writing.integrity.is_published().then(|| to.clone());
            self.shared.cache.run_after_entry_invalidated(stale, || ());
            return Err(e);
        }
        writing.integrity.require_no_data_lost()?;
        writing.integrity.is_published().then_some(()).ok_or_else(Error::no_key)
    }
}
