//! Builds the attributes that the kernel is given for a node, and decides how long it may cache them.

use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use fuser::{FileAttr, FileType};

use super::NodeView;
use crate::error::{Error, Kind, Result};
use crate::fuse::caller::Caller;
use crate::fuse::kernel_cache::invalidate::Invalidation;
use crate::fuse::kernel_cache::longest_ttl;
use crate::fuse::open_files::pending_write::PendingWrite;
use crate::fuse::open_files::table::OpenInode;
use crate::fuse::reply::{TimedAttr, kind_of, plain};
use crate::fuse::writes::state::Write;
use crate::fuse::{CLOCK_TICK, NO_CACHE};
use crate::key::RecordKind;
use crate::os::kernel::Feature;
use crate::os::{self, Attr};
use crate::store::{NodeAttr, NodeId};

impl NodeView {
    /// The attributes of a node as the caller sees them, and how long the kernel may cache them.
    pub(crate) fn attr_of(&self, id: NodeId, who: Caller) -> Result<TimedAttr> {
        if let Some(open) = self.opens.node(id) {
            let Some(own) = self.overwrite_through(who, &open) else { return self.open_attr(&open) };
            if !own.state(|write| write.is_read_write) && self.content_attr(&open)?.size_bytes > 0 {
                // The kernel must not cache the overwrite's length, since readers need the old value's. See `open_attr`.
                self.cache.forget_attributes(id);
            }
            return self.written_attr(id, &own);
        }
        // The end of a removal may bring directories back. Check this first, since the fence may open at any moment.
        let may_change = self.cache.is_being_removed(id);
        if let Some(attr) = self.tree.attr(id)? {
            let ttl = if may_change { NO_CACHE } else { self.cache_ttl(id) };
            return Ok(TimedAttr { attr: self.file_attr(id, &attr), ttl });
        }
        let lost = match (self.opens.node(id), self.retries.found(who, id)) {
            // A removed directory may be a process's working directory. No lookup would follow an ESTALE for it.
            _ if self.records.is_directory(id) => {
                return Err(Error::new(Kind::NotFound, "no such directory any more"));
            }
            // The inode was opened just before it lost its key. Another value's length would cut or pad its page cache.
            (Some(open), _) => return self.open_attr(&open),
            (None, Some(kept_open)) => {
                NodeAttr { kind: kept_open.kind, attr: os::stat(&*kept_open.file)?, links: 1 }
            }
            (None, None) => {
                let successor = self.tree.successor(id).ok_or_else(Error::lost_key)?;
                self.tree.attr(successor)?.ok_or_else(Error::raced)?
            }
        };
        Ok(TimedAttr::uncached(self.file_attr(id, &lost)))
    }

    /// The new value that the caller writes through the old value's inode, until its last close. While the inode still has
    /// its key, only a staged value counts.
    fn overwrite_through(&self, who: Caller, open: &OpenInode) -> Option<Arc<PendingWrite>> {
        self.writes.overwrites(open.node, Write::shares_inode).into_iter().rfind(|writing| {
            let process = self.opens.processes.of(who);
            let is_named = self.tree.is_named(open.node);
            writing.state(|write| {
                let is_writer = write.is_opener(process) || process.is_among(&write.heirs);
                is_writer && (write.is_staged() || write.is_open() && !is_named)
            })
        })
    }

    /// The open overwrite that shares the inode of an empty value. The inode must keep that writer's length in the kernel: a shorter one
    /// would drop the pages that it has changed through a map.
    fn overwrite_of_empty(&self, id: NodeId, size_bytes: u64) -> Option<Arc<PendingWrite>> {
        (size_bytes == 0 && self.cache.maps_uncached())
            .then(|| self.writes.overwrites(id, |w| w.shares_inode() && w.is_open()).pop())?
    }

    /// Attributes for the answer to a SETATTR or CREATE, which the kernel always applies and shows to no caller. They keep the length
    /// that the inode's readers or an overwriter's map depend on.
    pub(crate) fn attr_with_length_in_use(&self, id: NodeId, attr: FileAttr, is_resized: bool) -> FileAttr {
        let read =
            self.opens.node(id).filter(|open| open.is_read()).and_then(|open| self.content_attr(&open).ok());
        let written = || {
            os::stat(&**self.overwrite_of_empty(id, attr.size).filter(|_| !is_resized)?.file.awaited()).ok()
        };
        let kept = read.filter(|read| read.size_bytes > 0).or_else(written);
        FileAttr { size: kept.map_or(attr.size, |kept| kept.size_bytes), ..attr }
    }

    /// The attributes of a written file, as those of the inode `id`.
    pub(crate) fn written_attr(&self, id: NodeId, writing: &PendingWrite) -> Result<TimedAttr> {
        writing.file.settled()?;
        self.written_length(id, writing)
    }

    /// Like [`Self::written_attr`], for a caller that needs only the length, and so waits for no write.
    pub(crate) fn written_length(&self, id: NodeId, writing: &PendingWrite) -> Result<TimedAttr> {
        let attr =
            self.value_attr(id, writing.file.attr_without_waiting()?, self.tree.is_named(writing.node));
        Ok(TimedAttr::uncached(attr))
    }

    /// Attributes of an open inode, from its file.
    pub(crate) fn open_attr(&self, open: &OpenInode) -> Result<TimedAttr> {
        let attr = self.content_attr(open)?;
        if self.overwrite_of_empty(open.node, attr.size_bytes).is_some() {
            // After this invalidation the kernel still passes the answer to the caller, but does not apply it to the inode.
            self.cache.forget_attributes(open.node);
        }
        let is_overwritten =
            !self.writes.overwrites(open.node, |w| w.is_staged() || w.shares_inode()).is_empty();
        let ttl = if open.is_written() || is_overwritten { NO_CACHE } else { self.cache_ttl(open.node) };
        Ok(TimedAttr { attr: self.value_attr(open.node, attr, self.tree.is_named(open.node)), ttl })
    }

    pub(crate) fn value_attr(&self, id: NodeId, attr: os::Attr, is_named: bool) -> FileAttr {
        self.file_attr(id, &NodeAttr { kind: RecordKind::File, attr, links: is_named.into() })
    }

    /// Whether a directory was listed while a key is being created in it.
    pub(crate) fn is_listed_early(&self, dir: NodeId) -> bool {
        self.cache.is_listed_early(dir, || !self.writes.creating(dir, None).is_empty())
    }

    /// How long the kernel may cache a node, which is never past the node's expiry.
    fn cache_ttl(&self, id: NodeId) -> Duration {
        if self.is_stand_in || self.is_listed_early(id) || self.locked.expects_retry_in(&self.inodes, id) {
            return NO_CACHE;
        }
        let longest = longest_ttl(Feature::Invalidation);
        self.lifetimes.time_left(id).map_or(longest, |left| left.saturating_sub(CLOCK_TICK).min(longest))
    }

    pub(crate) fn file_attr(&self, id: NodeId, node: &NodeAttr) -> FileAttr {
        let kind = kind_of(node.kind);
        let mut attr = plain(self.inodes.number(id), kind, &node.attr);
        attr.nlink = node.links;
        let s = &self.settings;
        attr.uid = s.uid.unwrap_or(attr.uid);
        attr.gid = s.gid.unwrap_or(attr.gid);
        let forced = match kind {
            FileType::Directory => s.dir_mode,
            FileType::RegularFile => s.file_mode,
            _ => Some(0o777),
        };
        attr.perm = forced.map_or(attr.perm, |m| m as u16 & 0o7777);
        attr
    }

    /// The attributes of the value in an open inode's file, with the length of its span if it has one.
    pub(crate) fn content_attr(&self, open: &OpenInode) -> Result<Attr> {
        let file = open.file.settled()?;
        let Some(span) = open.span else { return os::stat(&**file) };
        match self.moved_record(open)? {
            Some(moved) => os::stat(&**moved),
            None => {
                let attr = os::stat(&**file)?;
                // The file holds other values too, so count at most the blocks that this value can occupy.
                let blocks = attr.blocks.min(span.bytes.div_ceil(4096) * 8 + 8);
                Ok(Attr { size_bytes: span.bytes, blocks, ..attr })
            }
        }
    }

    /// The record that an attached value was copied into since its open. Readers switch to it, so they see edits in place.
    pub(crate) fn moved_record<'a>(&self, open: &'a OpenInode) -> Result<Option<&'a Arc<File>>> {
        if open.moved.get().is_none()
            && !self.records.is_attached(open.node)
            && self.tree.is_named(open.node)
            && let Some(value) = self.reader.open_without_hit(open.node, None)?.filter(|v| v.span.is_none())
        {
            open.moved.get_or_init(|| Arc::new(value.file));
        }
        Ok(open.moved.get())
    }

    /// Invalidates the inode of a value that was changed through the inode that it has replaced.
    pub(crate) fn invalidate_new_inode(&self, writing: &PendingWrite) {
        self.cache.forget_attributes(writing.node);
        // Do not wait for this invalidation: the kernel holds the writer's inode lock, which an earlier one may need.
        let ino = self.inodes.number(writing.node);
        self.cache.invalidate(Invalidation::Inode { ino });
    }

    pub(crate) fn staged_entry(&self, writing: &PendingWrite) -> Result<TimedAttr> {
        self.lookups.with_lookup(writing.node, || self.written_attr(writing.node, writing))
    }

    /// The attributes of a node for an entry reply, which counts as a lookup of the node.
    pub(crate) fn entry_of(&self, who: Caller, id: NodeId) -> Result<TimedAttr> {
        let found = self.lookups.with_lookup(id, || self.attr_of(id, who))?;
        if found.attr.kind == FileType::Directory {
            self.inodes.note_directory(id);
        }
        Ok(found)
    }
}
