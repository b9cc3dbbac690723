//! LINK: gives an unnamed file its name, and so publishes it.

use std::sync::Arc;

use fuser::{INodeNo, ReplyEntry};

use super::DirectoryEditor;
use crate::error::{Error, Kind, Result};
use crate::fuse::access::entry::RequestName;
use crate::fuse::caller::Caller;
use crate::fuse::locked_dirs::LockedRequest;
use crate::fuse::open_files::pending_write::PendingWrite;
use crate::fuse::scheduler::schedule::{Plan, RunOn, send};
use crate::fuse::writes::EntryName;
use crate::fuse::writes::state::{Action, Event};
use crate::store::NodeId;

impl DirectoryEditor {
    /// The write of an inode that O_TMPFILE has made, and that was never linked.
    pub(super) fn unnamed_write(&self, id: NodeId) -> Option<Arc<PendingWrite>> {
        let writing = self.opens.node(id)?.writing.clone()?;
        (writing.state(|write| write.origin.is_some()) && !writing.integrity.is_published())
            .then_some(writing)
    }

    /// LINK. There are no hard links, so only an unnamed file can be linked.
    pub(crate) fn link(
        self: &Arc<Self>,
        locked: LockedRequest,
        ino: INodeNo,
        new: RequestName,
        reply: ReplyEntry,
    ) {
        let who = locked.who;
        let id = self.inodes.node_or_nowhere(ino);
        let Some(writing) = self.unnamed_write(id) else {
            // A link into another directory stands for a copy, which programs make on EXDEV. Within one directory they expect no
            // EXDEV, and fall back on EPERM (docs/clients.md names them).
            return reply.error(match (self.inodes.node(ino), self.inodes.node(new.parent)) {
                (Ok(id), Ok(dir)) if !self.tree.stands_in(id, dir) => fuser::Errno::EXDEV,
                _ => fuser::Errno::EPERM,
            });
        };
        // A link never waits for a removal under the directory's lock, since the removal has cancelled the file.
        let plan = Plan { on: RunOn::Pool, ..self.scheduler.plan_names(locked, &[&new]) };
        let run = move |editor: &Arc<Self>, _: &_| {
            editor.link_unnamed(who, &writing, &editor.access.named_by_path(&new)?)?;
            editor.view.entry_of(who, id)
        };
        self.scheduler.schedule(self, plan, reply, run, send);
    }

    /// Publishes an unnamed file under a name that is free. It stays unnamed if the name is refused, and is discarded if the
    /// publication fails, as at a close.
    pub(super) fn link_unnamed(&self, who: Caller, writing: &PendingWrite, to: &EntryName) -> Result<()> {
        let gone = || Error::new(Kind::NotFound, "the file is closed, linked or made with O_EXCL");
        writing.admitted()?;
        writing.integrity.check_whole()?;
        let _open = self.publisher.open_ref(writing.node, None).map_err(|_| gone())?;
        let names = [to];
        let _name = self.writes.lock(&names, Some(writing.node));
        self.namespace.give_way(to.dir, &to.name)?;
        self.view.refuse_taken(to)?;
        if writing.step(Event::LinkBegun(to.clone())) == Action::Refuse {
            return Err(gone());
        }
        let linked = self.publish_as(who, writing, to);
        if linked.is_ok() {
            self.publisher.note_put_moved(to);
            self.cache.note_made(to.dir, &to.name);
        }
        if writing.step(Event::LinkEnded) == Action::Finish {
            self.publisher.end_write(writing, None, self.publisher.publish(writing, false));
        }
        // A removal may have deleted the directory or discarded the value.
        linked.map_err(|e| writing.admitted().err().unwrap_or(e))
    }

    fn publish_as(&self, who: Caller, writing: &PendingWrite, to: &EntryName) -> Result<()> {
        let client = self.opens.processes.opener(who);
        self.writer.name(&mut writing.staged.lock(), to.dir, &to.name, client)?;
        // The stale entry that `publish` returns is ignored, since the caller tells the kernel of the new entry.
        if let Err(e) = self.publisher.publish(writing, true) {
            self.writer.unname(&writing.staged.lock());
            // If the value is published, only its sync has failed, yet the kernel takes the name to be still free.
            let stale = writing.integrity.is_published().then(|| to.clone());
            self.cache.after_forgetting(stale, || ());
            return Err(e);
        }
        writing.integrity.check_whole()?;
        writing.integrity.is_published().then_some(()).ok_or_else(Error::no_key)
    }
}
