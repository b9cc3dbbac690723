//! SETATTR: length, owner, mode and times, of a key and of the values that are being written for it.

use std::sync::Arc;
use std::time::Duration;

use fuser::{Errno, FileAttr, FileHandle, INodeNo, ReplyAttr, TimeOrNow};

use crate::error::{Kind, Result};
use crate::fuse::caller::Caller;
use crate::fuse::change::{Change, FirstTry};
use crate::fuse::reply::errno;
use crate::fuse::{FORGET, Fs, Inode};
use crate::os::{SetTime, Timespec};
use crate::store::writing::attributes;
use crate::store::{NodeId, SetAttr};

impl Fs {
    /// SETATTR: length first, then owner, mode and times.
    pub(in crate::fuse) fn setattr(
        self: &Arc<Self>,
        who: Caller,
        ino: INodeNo,
        fh: Option<FileHandle>,
        size: Option<u64>,
        set: SetAttr,
        reply: ReplyAttr,
    ) {
        let id = match self.inode(ino) {
            Inode::Node(id) => id,
            Inode::Virtual(v) if size.is_some() && v.is_control() => {
                // `> control` truncates first; that means nothing to a stream.
                return reply.attr(&FORGET, &self.virtual_attr(v));
            }
            Inode::Virtual(_) => return reply.error(Errno::EPERM),
        };
        let run = move |fs: &Arc<Fs>, _: &ReplyAttr, []: [&[u8]; 0]| {
            // A time in the past may end the key's time to live: it was changed all the same.
            let before = if set.mtime == SetTime::Keep { None } else { fs.attr_of(id, who).ok() };
            if let Some(size) = size {
                fs.set_size(who, id, fh, size)?;
                fs.drop_set_id(who, id)?;
            }
            fs.change_key(who, id, |id| fs.set_attributes(who, id, &set))?;
            let changed = match (fs.attr_of(id, who), before) {
                (Err(e), Some((attr, _))) if matches!(e.kind(), Kind::NotFound | Kind::Stale) => {
                    Ok((attr, FORGET))
                }
                (found, _) => found,
            };
            Ok((changed?, fs.store.overwritten_by(id)))
        };
        type Changed = ((FileAttr, Duration), Option<NodeId>);
        let answer = move |fs: &Arc<Fs>, reply: ReplyAttr, done: Result<Changed>| match done {
            Ok(((attr, ttl), now)) => {
                fs.end_retry(who);
                fs.after_forgetting_key(now, Box::new(move || reply.attr(&ttl, &attr)));
            }
            Err(e) => reply.error(errno(&e)),
        };
        // A value that is cut may have to be read: all of it before, or what is left for its checksum. One that is being written
        // may be on its way into place.
        let reads = || {
            self.store.keeps_checksums()
                || self.store.verifies_first(id)
                || self.store.needs_grant(id)
                || self.store.is_large(id)
        };
        let cuts = size.is_some() && (reads() || (fh.is_none() && self.unpublished(who, id).is_some()));
        let place = FirstTry::beside_if(cuts || self.store.is_attached(id));
        self.change_node((who, id), [], Change { waits: true, place, reply, run, answer });
    }

    pub(in crate::fuse) fn set_size(
        &self,
        who: Caller,
        id: NodeId,
        fh: Option<FileHandle>,
        size: u64,
    ) -> Result<()> {
        if let Some(handle) = fh.and_then(|fh| self.opens.handle(fh.0)) {
            handle.admitted()?;
            let resized =
                self.store.resize(handle.written_node(), &handle.file, size, || match &handle.writing {
                    Some(writing) => writing.truncate(size),
                    None => crate::os::truncate(&*handle.file, size),
                });
            if let (Err(e), Some(writing)) = (&resized, &handle.writing) {
                writing.integrity.note_refusal(e);
            }
            return resized;
        }
        if let Some(writing) = self.unpublished(who, id) {
            // A publication notes the length, and whoever changes it by path has nothing open that would settle it later.
            let mut staged = writing.staged.lock();
            if !staged.is_published() {
                let resized = self.store.resize(writing.node, &writing.file, size, || writing.truncate(size));
                return resized.inspect_err(|e| staged.note_refusal(e));
            }
        }
        self.refuse_removed(who, id)?;
        match self.own_file(who, id) {
            // It was opened to be read.
            Some(file) => {
                self.store.flag_nameless(&file)?;
                crate::os::truncate(&crate::os::reopen_to_write(&file)?, size)
            }
            None => self.store.truncate(id, size),
        }
    }

    /// The unpublished file that a thread's process writes through this inode, or the one of an inode without a name that is
    /// open, or that the thread has just found.
    pub(super) fn own_file(&self, who: Caller, id: NodeId) -> Option<Arc<std::fs::File>> {
        if let Some(w) = self.unpublished(who, id) {
            return Some(Arc::clone(&w.file));
        }
        let Some(open) = self.opens.node(id) else {
            return if self.store.is_named(id) { None } else { self.found(who, id).map(|held| held.file) };
        };
        // What was attached is not this mount's to change, not even without its name.
        let own = !self.store.is_named(id) && open.span.is_none();
        own.then(|| Arc::clone(&open.file))
    }

    /// [`crate::Kind::Stale`] where a removal took what a thread would change through a descriptor: the value that it
    /// writes, or an open inode that has no name any more.
    pub(super) fn refuse_removed(&self, who: Caller, id: NodeId) -> Result<()> {
        if let Some(w) = self.unpublished(who, id) {
            return w.home.fence.admits(w.home.epoch);
        }
        match self.opens.node(id) {
            Some(open) if !self.store.is_named(id) => open.home().fence.admits(open.home().epoch),
            _ => Ok(()),
        }
    }

    /// Sets attributes of a key, and whose it is of the values that will replace it as well: one may be published, or begun, at this
    /// moment, so these are told before and after.
    pub(super) fn set_for_all(&self, who: Caller, id: NodeId, set: &SetAttr) -> Result<()> {
        let owner = SetAttr { atime: SetTime::Keep, mtime: SetTime::Keep, ..*set };
        let is_owner = owner.mode.is_some() || owner.uid.is_some() || owner.gid.is_some();
        let tell = || match is_owner {
            true => self.each_replacement(id, |writing| attributes::apply(&*writing.file, &owner)),
            false => Ok(()),
        };
        tell()?;
        match self.own_file(who, id) {
            Some(file) => attributes::apply(&*file, set)?,
            None => self.store.set_attr(id, set)?,
        }
        tell()
    }

    pub(super) fn set_attributes(&self, who: Caller, id: NodeId, set: &SetAttr) -> Result<()> {
        let only_times = set.mode.is_none() && set.uid.is_none() && set.gid.is_none();
        if only_times && (set.atime, set.mtime) == (SetTime::Keep, SetTime::Keep) {
            return Ok(());
        }
        self.refuse_removed(who, id)?;
        let set = &self.with_set_id(who, id, set)?;
        self.set_for_all(who, id, set)?;
        if only_times && set.mtime == SetTime::Keep {
            // Some clients mark a key as used by its access time alone.
            self.store.mark_used(id, self.opener(who));
        }
        if let Some(mode) = set.mode {
            self.acl_follows_mode(who, id, mode)?;
        }
        if only_times { Ok(()) } else { self.old_value_follows(who, id) }
    }
}

/// A time of SETATTR.
pub(in crate::fuse) fn set_time(t: Option<TimeOrNow>) -> SetTime {
    match t {
        None => SetTime::Keep,
        Some(TimeOrNow::Now) => SetTime::Now,
        Some(TimeOrNow::SpecificTime(t)) => SetTime::At(Timespec::from_system_time(t)),
    }
}
