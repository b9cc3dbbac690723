//! OPEN with O_TRUNC of a key that exists: the new value goes to staging, and readers keep the old one until the close.
//!
//! The kernel takes an inode that is opened so for empty, and cuts its cache, its maps and copy_file_range(2) to that length. So a writer
//! gets an inode of its own. It is sent back to look its path up again, and finds the new value there; everybody else finds the old one.
//!
//! But locks belong to the inode. The writer of what may be a lock file shares it, with a handle of `FOPEN_DIRECT_IO`, so that its writes
//! come to the daemon. So does a writer that cannot be sent back. At publication a new node takes the name, and the close is answered when
//! the kernel has forgotten the old entry.

use std::fs::File;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::open::{OpenReply, OpenedFile, Outcome, Reserved};
use super::pending_write::PendingWrite;
use super::table::OpenInode;
use crate::error::Result;
use crate::format::legacy::Span;
use crate::fuse::Fs;
use crate::fuse::caller::Caller;
use crate::fuse::namespace::access::wants;
use crate::fuse::namespace::set_id;
use crate::fuse::reply::stale_entry;
use crate::fuse::writes::rules::{self, Overwrite, OverwriteVerdict, Via};
use crate::fuse::writes::state::{Event, InodeUse};
use crate::fuse::writes::ticket::Arrival;
use crate::fuse::writes::{EntryName, Flags};
use crate::key::RecordKind;
use crate::os::{self, Attr};
use crate::store::legacy::OpenValue;
use crate::store::{NodeId, Owner, Staged};

/// How long readers of an inode that is about to be emptied are waited for. On a busy host they may be without a processor for long.
const READERS_WAIT: Duration = Duration::from_secs(1);
const READERS_POLL: Duration = Duration::from_micros(200);

/// A value that is to be replaced: its node, the file that holds it, and where.
struct Old {
    node: NodeId,
    file: Arc<File>,
    attr: Attr,
    span: Option<Span>,
}

impl From<(NodeId, OpenValue)> for Old {
    fn from((node, OpenValue { file, attr, span }): (NodeId, OpenValue)) -> Old {
        Old { node, file: Arc::new(file), attr, span }
    }
}

impl Old {
    fn of(node: NodeId, file: &Arc<File>) -> Result<Old> {
        Ok(Old { node, attr: os::stat(&**file)?, file: Arc::clone(file), span: None })
    }
}

impl Fs {
    /// Where the key of a value stands, which may have been overwritten and renamed since it was found.
    fn place_of(&self, old: &Old) -> Result<EntryName> {
        self.store
            .last_place(self.store.overwritten_by(old.node).unwrap_or(old.node))
            .map_err(|_| stale_entry())
    }

    /// Makes a new value follow its key through renames. It is discarded if it has missed one, since it would replace another file.
    fn register(
        &self,
        who: Caller,
        old: &Old,
        new: &Arc<PendingWrite>,
        flags: i32,
        reply: &OpenReply,
    ) -> Result<()> {
        let register = || {
            let place = new.place();
            // A create holds the name already.
            let name = (!reply.makes_entry()).then(|| self.names.lock(&[(place.0, &place.1)], None));
            if self.place_of(old)? != place {
                return Err(stale_entry());
            }
            self.opens.add_write(new);
            drop(name);
            // The kernel has checked the old value only, so a file that was renamed over it meanwhile may refuse the writer.
            let is_another = |now: &NodeId| {
                *now != old.node
                    && self.store.overwritten_by(old.node) != Some(*now)
                    && !self.store.is_directory(*now)
            };
            let mut checked = None;
            while let Some(now) =
                self.store.child(place.0, &place.1).filter(|now| checked != Some(*now) && is_another(now))
            {
                if let Ok(Some(file)) = self.store.attribute_file(now) {
                    self.may_use(who, (now, &file), wants(flags))?;
                }
                checked = Some(now);
            }
            Ok(())
        };
        register().inspect_err(|_| self.discard(new))
    }

    /// O_TRUNC of an existing key. A caller that `may_reopen` a descriptor (`reopen.rs`) is retried in any case.
    pub(super) fn open_replacing(
        &self,
        who: Caller,
        id: NodeId,
        flags: i32,
        may_reopen: bool,
        reply: &OpenReply,
    ) -> Result<Outcome> {
        let by_descriptor = who.arrival == Arrival::ByDescriptor;
        let old = match (self.store.open_without_hit(id, None)?, self.found(who, id)) {
            (Some(value), _) => Old::from((id, value)),
            (None, Some(held)) => Old::of(id, &held.file)?,
            (None, None) if by_descriptor && self.nameless_file(id).is_some() => {
                return self.open_edited(who, id, true, flags, reply);
            }
            (None, None) if by_descriptor => Old::from(self.open_successor(who, id, flags)?),
            (None, None) => match self.successor_value(id) {
                Ok(successor) => Old::from(successor),
                Err(_) => return Ok(Outcome::Retry(None)),
            },
        };
        let verdict = rules::overwrite(Overwrite {
            flags: Flags(flags),
            arrival: who.arrival,
            via: match who.tid {
                _ if reply.makes_entry() => Via::Create,
                0 => Via::AnonymousOpen,
                _ => Via::Open,
            },
            old_bytes: old.attr.size_bytes,
            is_cached: match self.opens.node(id) {
                Some(open) => open.backing.is_none(),
                None => !self.is_passthrough() || old.span.is_some(),
            },
            is_only_read: self.opens.replacing(old.node).is_empty() && self.opens.is_read(old.node),
            is_replaced: old.node != id,
            may_reopen,
        });
        Ok(match verdict {
            OverwriteVerdict::OwnInode => Outcome::Opened(self.open_own(who, &old, flags, reply)?.claim()),
            // Open from now on: a daemon that is to let go of the mount waits for it.
            OverwriteVerdict::RetryToOwnInode => {
                Outcome::Retry(Some(self.open_own(who, &old, flags, reply)?))
            }
            OverwriteVerdict::Retry => Outcome::Retry(None),
            OverwriteVerdict::ShareInode | OverwriteVerdict::ShareInodeAfterReaders => {
                if verdict == OverwriteVerdict::ShareInodeAfterReaders {
                    self.outwait_cached_readers(id);
                }
                Outcome::Opened(self.open_shared(who, id, &old, flags, reply)?)
            }
        })
    }

    /// The kernel is about to empty an inode, since its writer cannot be sent back for one of its own. New readers bypass the page cache
    /// from now on. Those who read through it would get a short value, so they have a moment to finish.
    fn outwait_cached_readers(&self, id: NodeId) {
        self.cache.note_replaced(id);
        let (mut readers, until) = (self.opens.sharers_of(id), Instant::now() + READERS_WAIT);
        while !readers.is_empty() && Instant::now() < until {
            std::thread::sleep(READERS_POLL);
            readers.retain(|handle| self.opens.handle(*handle).is_some());
        }
    }

    /// O_TRUNC of an empty file that another process is creating. It may be a lock (`exec 9>lock`), which must be one inode for all, or
    /// a value, of which each process writes its own.
    pub(super) fn open_inode_of(
        &self,
        who: Caller,
        made: &Arc<OpenInode>,
        flags: i32,
        reply: &OpenReply,
    ) -> Result<OpenedFile> {
        let (old, _open) = (Old::of(made.node, &made.file)?, self.enter_again(made)?);
        if let Some(writing) = &made.writing {
            writing.step(Event::Contended);
        }
        if made.backing.is_none() {
            self.cache.note_replaced(made.node);
        }
        // Once it is published it may have readers, whose cache the kernel would empty.
        if !self.store.is_pending(made.node) {
            return Err(stale_entry());
        }
        self.open_shared(who, old.node, &old, flags, reply)
    }

    /// Opens the inode of the old value for its replacement.
    fn open_shared(
        &self,
        who: Caller,
        id: NodeId,
        old: &Old,
        flags: i32,
        reply: &OpenReply,
    ) -> Result<OpenedFile> {
        // A map would be of the backing file, which is the old value.
        let open = self.enter(id, (&old.file, old.span), reply, Flags(flags).is_read_write())?;
        let (staged, name) = self.stage_replacement(who, old)?;
        if old.attr.size_bytes == 0 && !self.hold(&open) {
            log::debug!("an empty value was evicted while it was opened");
        }
        let writing = self.opens.begin_write(who, staged, name, InodeUse::Shared { old: id }, flags);
        self.register(who, old, &writing, flags, reply)?;
        if open.backing.is_none() {
            self.cache.note_replaced(id);
        }
        open.add_replacement(&writing);
        // The kernel is about to take the inode for empty: whoever looks at it meanwhile asks.
        self.cache.forget_attributes(id);
        Ok(self.add_writer(open, writing, self.value_attr(id, old.attr, true), flags))
    }

    /// A second value for a key that another process is writing. It gets the owner and permissions of the first.
    pub(super) fn stage_beside(&self, who: Caller, first: &PendingWrite) -> Result<Staged> {
        Ok(self.stage_replacement(who, &Old::of(first.node, &first.file)?)?.0)
    }

    /// A new value for a key, with what it keeps of the old one.
    fn stage_replacement(&self, who: Caller, old: &Old) -> Result<(Staged, EntryName)> {
        let (parent, name) = self.place_of(old)?;
        let mode = set_id::changed_by(who, old.attr.mode, old.attr.gid);
        let owner = Owner { mode, ..Owner::from(&old.attr) };
        let mut staged = self.store.stage(parent, &name, RecordKind::File, owner)?;
        self.opens.spare_descriptors(who, staged.file())?;
        staged.inherit_from(&old.file, &old.attr)?;
        staged.pinned = self.store.is_pinned(old.node);
        staged.opener = self.opener(who);
        staged.overwrites = Some(old.attr.mode & 0o7777 & !mode);
        Ok((staged, (parent, name)))
    }

    /// Opens a new value on an inode of its own, which the caller will get whatever becomes of the key meanwhile.
    fn open_own(&self, who: Caller, old: &Old, flags: i32, reply: &OpenReply) -> Result<Reserved> {
        let (staged, name) = self.stage_replacement(who, old)?;
        let backing = self.back_staged(reply, &staged);
        let (node, attr) = (self.node_ref(staged.node())?, os::stat(&**staged.file())?);
        let writing = self.opens.begin_write(who, staged, name, InodeUse::Own { old: old.node }, flags);
        self.register(who, old, &writing, flags, reply)?;
        node.keep();
        let (open, attr) = (self.enter_new(&writing, backing), self.value_attr(writing.node, attr, true));
        Ok(Reserved { opened: self.add_writer(open, Arc::clone(&writing), attr, flags), writing })
    }

    /// Values that are being written for the key that a node is, or is to be; where it has lost that, for the one that it was when
    /// they were begun.
    pub(in crate::fuse) fn written_for(&self, id: NodeId) -> Vec<Arc<PendingWrite>> {
        if !self.opens.has_staged() {
            return Vec::new();
        }
        let place = if self.store.is_named(id) {
            self.store.last_place(id).ok()
        } else {
            self.opens.replacing(id).first().map(|writing| writing.place())
        };
        place.map(|(dir, name)| self.opens.writes_at(dir, &name)).unwrap_or_default()
    }

    /// Does to the values that will replace a key's what was just done to the key: they take its place with all that it has.
    pub(in crate::fuse) fn each_replacement(
        &self,
        id: NodeId,
        change: impl Fn(&PendingWrite) -> Result<()>,
    ) -> Result<()> {
        self.written_for(id).iter().filter(|writing| writing.node != id).try_for_each(|w| change(w))
    }
}
