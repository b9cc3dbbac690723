//! TMPFILE and LINK: a staged value without a name, which only a link publishes.
//!
//! # Unnamed files (docs/reference/writing.md)
//!
//! If the link of a [file that was opened with O_TMPFILE](../semantics.md#unnamed-files) fails with an error
//! of a close, such as ENOSPC, fencefs discards the value. These errors only refuse the link, and leave the
//! file as it is:
//!
//! - EEXIST: The key exists, or somebody is writing it.
//! - EXDEV: The new name is in another tenant.
//! - EPERM: The new name is in the directory `by-key`.
//! - EPERM or EXDEV: The file has been linked before, or its only remaining descriptors were opened with
//!   O_PATH.
//! - ENOENT: The file was opened with O_EXCL, which forbids a link.
//!
//! These rules apply too:
//!
//! - After the link, writes through the descriptor edit the published value in place. Closing the descriptor
//!   reports no error, so call fsync to check those writes.
//! - The link fails with ESTALE if the tenant was cleared, or the daemon crashed, since the file was opened.
//! - A hand-over to a new daemon waits for an unnamed file in the same way as for any other file that is
//!   being written.
//! - For the limits on space, an unnamed file counts as a write in progress.
//! - An unnamed file does not prevent the removal of the directory in which it was opened.
//! - O_TMPFILE fails with EOPNOTSUPP before Linux 6.1, in the root of the mount, and in `.fencefs`.

use std::sync::Arc;
use std::time::Duration;

use fuser::{INodeNo, ReplyCreate, ReplyEntry};

use super::handles::{OpenReply, Opening};
use super::opened::OpenedFile;
use super::pending_write::PendingWrite;
use crate::error::{Error, Kind, Result};
use crate::fuse::access::entry::RequestName;
use crate::fuse::access::permissions::NewMode;
use crate::fuse::caller::Caller;
use crate::fuse::locked_dirs::Locked;
use crate::fuse::reply::Answer;
use crate::fuse::scheduler::schedule::{Plan, RunOn, send};
use crate::fuse::writes::state::{Action, Event, InodeUse, Origin};
use crate::fuse::writes::{EntryName, Flags};
use crate::fuse::{Fs, Inode};
use crate::store::{NodeId, ROOT};

/// How long the kernel may cache a new file's attributes: long enough for the permission check that ends its open.
const ATTR_TTL: Duration = Duration::from_millis(50);

impl Fs {
    /// TMPFILE. The kernel holds no lock for it.
    pub(in crate::fuse) fn tmpfile(
        self: &Arc<Self>,
        locked: Locked,
        mode: NewMode,
        flags: Flags,
        reply: ReplyCreate,
    ) {
        let (who, [dir, _], reply) = (locked.who, locked.dirs, OpenReply::Create(reply));
        if !matches!(self.inodes.inode(dir), Inode::Node(id) if id != ROOT) {
            // Programs fall back to a named file on this errno, and `by-key` takes one.
            return reply.answer(Err(Error::new(Kind::Unsupported, "this directory holds no unnamed files")));
        }
        let run = move |fs: &Arc<Fs>, reply: &_| fs.create_unnamed(Opening { who, flags, reply }, dir, mode);
        self.scheduler.schedule(self, self.scheduler.plan_locked(locked), reply, run, send);
    }

    fn create_unnamed(&self, op: Opening, dir: INodeNo, mode: NewMode) -> Result<OpenedFile> {
        let dir = self.inodes.node(dir)?;
        let staged =
            self.access.new_owner(op.who, dir, mode)?.stage(|owner| self.store.stage_unnamed(dir, owner))?;
        self.opens.spare_descriptors(op.who, staged.file())?;
        let writing = self.begin_write(op, staged, EntryName::none(), InodeUse::Created { by_key: false });
        writing.step(Event::Unnamed(Origin { dir, uid: op.who.uid }));
        let mut opened = self.open_new(op, &writing)?;
        opened.ttl = ATTR_TTL;
        Ok(opened)
    }

    /// The write of an inode that O_TMPFILE has made, and that was never linked.
    pub(super) fn unnamed(&self, id: NodeId) -> Option<Arc<PendingWrite>> {
        let writing = self.opens.node(id)?.writing.clone()?;
        (writing.state(|write| write.origin.is_some()) && !writing.integrity.is_published())
            .then_some(writing)
    }

    /// LINK. There are no hard links, so only an unnamed file can be linked.
    pub(in crate::fuse) fn link(
        self: &Arc<Self>,
        locked: Locked,
        ino: INodeNo,
        new: RequestName,
        reply: ReplyEntry,
    ) {
        let (who, id) = (locked.who, self.inodes.node_or_nowhere(ino));
        let Some(writing) = self.unnamed(id) else {
            // A link into another directory stands for a copy, which programs make on EXDEV. Within one directory they expect no
            // EXDEV, and fall back on EPERM (docs/clients.md names them).
            return reply.error(match (self.inodes.node(ino), self.inodes.node(new.parent)) {
                (Ok(id), Ok(dir)) if !self.store.stands_in(id, dir) => fuser::Errno::EXDEV,
                _ => fuser::Errno::EPERM,
            });
        };
        // No removal makes it wait under the directory's lock: one that has begun has cancelled the file.
        let plan = Plan { on: RunOn::Pool, ..self.scheduler.plan_names(locked, &[&new]) };
        let run = move |fs: &Arc<Fs>, _: &_| {
            fs.link_unnamed(who, &writing, &fs.access.named_by_path(&new)?)?;
            fs.view.entry_of(who, id)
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
        self.store.give_way(to.dir, &to.name)?;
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
        self.store.name(&mut writing.staged.lock(), to.dir, &to.name, client)?;
        // The caller tells the kernel of the entry.
        if let Err(e) = self.publisher.publish(writing, true) {
            self.store.unname(&writing.staged.lock());
            // Only the sync has failed, and the kernel takes the name for free.
            let stale = writing.integrity.is_published().then(|| to.clone());
            self.cache.after_forgetting(stale, || ());
            return Err(e);
        }
        writing.integrity.check_whole()?;
        writing.integrity.is_published().then_some(()).ok_or_else(Error::no_key)
    }
}
