//! RENAME, and the entries that the kernel must forget after it.

use fuser::{INodeNo, RenameFlags};

use super::entry::absent;
use crate::error::{Error, Kind, Result};
use crate::fuse::caller::Caller;
use crate::fuse::open_files::stale_retry::tries;
use crate::fuse::writes::rules::Visibility;
use crate::fuse::{Fs, Inode};
use crate::os::RenameHow;

impl Fs {
    /// RENAME. A value that the caller's process is still writing, or was handed, is published under its new name.
    pub(in crate::fuse) fn rename(
        &self,
        who: Caller,
        from: (INodeNo, &[u8]),
        to: (INodeNo, &[u8]),
        flags: RenameFlags,
    ) -> Result<()> {
        let (from, to) = (self.named(who, from.0, from.1)?, self.named(who, to.0, to.1)?);
        self.movable_by_key(&from, &to)?;
        let (from, to) = ((from.dir, &*from.name), (to.dir, &*to.name));
        let how = rename_how(flags)?;
        self.store.give_way(to.0, to.1)?;
        let creating = self.opens.all_creating(from.0, from.1);
        let own = creating.into_iter().rfind(|writing| self.visibility(who, writing) == Visibility::Readable);
        let _names = self.names.lock(&[from, to], own.as_ref().map(|writing| writing.node));
        for writing in [from, to].into_iter().flat_map(|(dir, name)| self.opens.writes_at(dir, name)) {
            // A publication that has begun holds this. It must not replace the renamed file.
            drop(writing.staged.lock());
        }
        if how != RenameHow::Exchange {
            self.refuse_unfinished(self.store.child(to.0, to.1))?;
            self.check_sticky_staged(who, to.0, &self.opens.creating(to.0, to.1))?;
        }
        if how == RenameHow::NoReplace {
            self.refuse_taken(to.0, to.1)?;
        }
        let is_directory = || self.store.child(from.0, from.1).is_some_and(|id| self.store.is_directory(id));
        if how == RenameHow::Replace && !self.opens.writes_at(to.0, to.1).is_empty() && is_directory() {
            return Err(Error::new(Kind::NotDirectory, "somebody is writing a file under that name"));
        }
        let id = match (self.store.child(from.0, from.1), &own) {
            (Some(id), _) => id,
            (None, Some(writing)) => {
                return self.rename_unpublished(writing, from, to, (how, who));
            }
            (None, None) => return Err(absent()),
        };
        let rename = || {
            let mut tries = tries();
            // A file that must be copied may only seem open: its last close does not hold close(2) up, and another thread may be at it.
            while let Err(e) = self.store.rename_by(from, to, how, self.opener(who)) {
                if e.kind() != Kind::Locked || tries.next().is_none() {
                    return Err(e);
                }
            }
            step!("rename.unnoted");
            Ok(())
        };
        let exchanged = if how == RenameHow::Exchange { self.store.child(to.0, to.1) } else { None };
        match exchanged {
            Some(other) => self.inodes.exchange_nodes([id, other], rename)?,
            None => self.inodes.move_node(id, to, rename)?,
        }
        self.move_writes(from, to, how)?;
        if let Some(writing) = own {
            // Somebody else has published another value under the old name.
            self.publish(&writing, true)?;
        }
        self.cache.listing_changed(from.0);
        self.cache.listing_changed(to.0);
        step!("rename.answer");
        Ok(())
    }

    /// Whether the kernel moves an entry that it should have forgotten: it may be of a value that was replaced.
    pub(in crate::fuse) fn moved_stale_entry(&self, from: (INodeNo, &[u8]), to: (INodeNo, &[u8])) -> bool {
        let stale = |at: (INodeNo, &[u8])| match self.inode(at.0) {
            Inode::Node(dir) => self.cache.is_stale(dir, at.1),
            // Nothing below `by-key` is remembered, but what was moved there was.
            Inode::Virtual(_) => true,
        };
        stale(from) || stale(to)
    }

    /// Has the kernel forget an entry at its new name, and below `by-key` also what was exchanged for it, once whatever
    /// it is doing there is done.
    pub(in crate::fuse) fn forget_moved(&self, from: (INodeNo, &[u8]), to: (INodeNo, &[u8])) {
        let exchanged = Some(from).filter(|at| matches!(self.inode(at.0), Inode::Virtual(_)));
        for (parent, name) in exchanged.into_iter().chain([to]) {
            self.cache.invalidate(crate::fuse::kernel_cache::invalidate::Invalidation::Entry {
                parent,
                name: name.into(),
                then: None,
            });
        }
    }
}

fn rename_how(flags: RenameFlags) -> Result<RenameHow> {
    if flags.is_empty() {
        Ok(RenameHow::Replace)
    } else if flags == RenameFlags::RENAME_NOREPLACE {
        Ok(RenameHow::NoReplace)
    } else if flags == RenameFlags::RENAME_EXCHANGE {
        Ok(RenameHow::Exchange)
    } else {
        Err(Error::new(Kind::Invalid, "no such way of renaming"))
    }
}
