//! Builds the attributes that the kernel is given for a node, and decides how long it may cache them.

use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use fuser::{FileAttr, FileType};

use super::NodeView;
use crate::error::{Error, Kind, Result};
use crate::fuse::caller::Caller;
use crate::fuse::kernel_cache::invalidate::Invalidation;
use crate::fuse::kernel_cache::ttl_if_kernel_can_invalidate;
use crate::fuse::open_files::pending_write::PendingWrite;
use crate::fuse::open_files::table::OpenInode;
use crate::fuse::reply::{AttrWithTtl, fuse_attr_without_overrides, fuse_file_type_of};
use crate::fuse::writes::state::WriteState;
use crate::fuse::{KERNEL_CLOCK_GRANULARITY, ZERO_TTL};
use crate::key::RecordKind;
use crate::os::kernel::FuseKernelFeature;
use crate::os::{self, Attr};
use crate::store::{NodeAttr, NodeId};

impl NodeView {
    /// The attributes of a node as the caller sees them, and how long the kernel may cache them.
    pub(crate) fn attr_of(&self, id: NodeId, who: Caller) -> Result<AttrWithTtl> {
        if let Some(open) = self.shared.opens.open_inode_of(id) {
            let Some(own) = self.callers_overwrite_on_old_inode(who, &open) else {
                return self.attr_of_open_inode(&open);
            };
            if !own.state(|write| write.is_read_write) && self.stat_open_value(&open)?.size_bytes > 0 {
                // The kernel must not cache the overwrite's length, since readers need the old value's. See `attr_of_open_inode`.
                self.shared.cache.invalidate_attributes(id);
            }
            return self.attr_of_pending_write(id, &own);
        }
        // The end of a removal may bring directories back. Check this first, since the removal may end at any moment.
        let may_change = self.shared.cache.is_being_removed(id);
        if let Some(attr) = self.store.tree.attr(id)? {
            let ttl = if may_change { ZERO_TTL } else { self.cache_ttl(id) };
            return Ok(AttrWithTtl { attr: self.file_attr(id, &attr), ttl });
        }
        let lost =
            match (self.shared.opens.open_inode_of(id), self.shared.retries.valid_value_kept_open(who, id)) {
                // Give ENOENT, not ESTALE: the kernel does not look a removed working directory up again.
                _ if self.store.node(id).is_directory => {
                    return Err(Error::new(Kind::NotFound, "no such directory any more"));
                }
                // The inode was opened just before it lost its key. Another value's length would cut or pad its page cache.
                (Some(open), _) => return self.attr_of_open_inode(&open),
                (None, Some(kept_open)) => {
                    NodeAttr { kind: kept_open.kind, attr: os::stat(&*kept_open.file)?, links: 1 }
                }
                (None, None) => {
                    let successor =
                        self.store.tree.replacing_node_of_same_kind(id).ok_or_else(Error::stale_inode)?;
                    self.store.tree.attr(successor)?.ok_or_else(Error::retryable_after_lost_race)?
                }
            };
        Ok(AttrWithTtl::uncached(self.file_attr(id, &lost)))
    }

    /// The new value that the caller writes through the old value's inode, until its last close. While the inode still has
    /// its key, only a staged value counts.
    fn callers_overwrite_on_old_inode(&self, who: Caller, open: &OpenInode) -> Option<Arc<PendingWrite>> {
        self.shared.writes.overwrites_of(open.node, WriteState::uses_old_values_inode).into_iter().rfind(
            |writing| {
                let process = self.shared.opens.processes.verified_process(who);
                let is_named = self.store.node(open.node).is_named;
                writing.state(|write| {
                    let is_writer = write.is_opener(process) || process.is_among(&write.inheriting_writers);
                    is_writer && (write.is_staged() || write.is_open() && !is_named)
                })
            },
        )
    }

    /// The open overwrite that shares the inode of an empty value. The inode must keep that writer's length in the kernel:
    /// a shorter one would drop the pages that it has changed through mmap.
    fn overwrite_sharing_empty_inode(&self, id: NodeId, size_bytes: u64) -> Option<Arc<PendingWrite>> {
        (size_bytes == 0 && self.shared.cache.supports_direct_io_mmap()).then(|| {
            self.shared.writes.overwrites_of(id, |w| w.uses_old_values_inode() && w.is_open()).pop()
        })?
    }

    /// Attributes for a SETATTR or CREATE reply, which the kernel always applies to its inode but returns to no program.
    /// They keep the file length that the inode's readers, or the mmap of a program that overwrites the value, depend on.
    pub(crate) fn attr_keeping_length_of_open_inode(
        &self,
        id: NodeId,
        attr: FileAttr,
        resized_to: Option<u64>,
    ) -> FileAttr {
        let read = self
            .shared
            .opens
            .open_inode_of(id)
            .filter(|open| open.has_readers())
            .and_then(|open| self.stat_open_value(&open).ok());
        let written = || {
            os::stat(
                &**self
                    .overwrite_sharing_empty_inode(id, attr.size)
                    .filter(|_| resized_to.is_none())?
                    .file
                    .file_after_write_blocking(),
            )
            .ok()
        };
        let kept = read.filter(|read| read.size_bytes > 0).or_else(written);
        FileAttr { size: kept.map_or(attr.size, |kept| kept.size_bytes), ..attr }
    }

    /// The attributes of a written file, as those of the inode `id`.
    pub(crate) fn attr_of_pending_write(&self, id: NodeId, writing: &PendingWrite) -> Result<AttrWithTtl> {
        writing.file.file_after_write_if_may_block()?;
        self.attr_of_write_without_waiting(id, writing)
    }

    /// Like [`Self::attr_of_pending_write`], for a caller that needs only the length, and so waits for no write.
    pub(crate) fn attr_of_write_without_waiting(
        &self,
        id: NodeId,
        writing: &PendingWrite,
    ) -> Result<AttrWithTtl> {
        let attr =
            self.value_attr(id, writing.file.attr_without_waiting()?, self.store.node(writing.node).is_named);
        Ok(AttrWithTtl::uncached(attr))
    }

    /// Attributes of an open inode, from its file.
    pub(crate) fn attr_of_open_inode(&self, open: &OpenInode) -> Result<AttrWithTtl> {
        let attr = self.stat_open_value(open)?;
        if self.overwrite_sharing_empty_inode(open.node, attr.size_bytes).is_some() {
            // After this invalidation the kernel still passes the answer to the caller, but does not apply it to the inode.
            self.shared.cache.invalidate_attributes(open.node);
        }
        let is_overwritten = !self
            .shared
            .writes
            .overwrites_of(open.node, |w| w.is_staged() || w.uses_old_values_inode())
            .is_empty();
        let ttl = if open.has_writers() || is_overwritten { ZERO_TTL } else { self.cache_ttl(open.node) };
        Ok(AttrWithTtl { attr: self.value_attr(open.node, attr, self.store.node(open.node).is_named), ttl })
    }

    pub(crate) fn named_value_attr(&self, id: NodeId, attr: os::Attr) -> FileAttr {
        self.file_attr(id, &NodeAttr { kind: RecordKind::File, attr, links: 1 })
    }

    pub(crate) fn value_attr(&self, id: NodeId, attr: os::Attr, is_named: bool) -> FileAttr {
        self.file_attr(id, &NodeAttr { kind: RecordKind::File, attr, links: is_named.into() })
    }

    /// Whether a directory was listed while a key is being created in it.
    pub(crate) fn is_listed_during_create(&self, dir: NodeId) -> bool {
        self.shared.cache.is_listed_during_create(dir, || {
            !self.shared.writes.writes_creating_new_key(dir, None).is_empty()
        })
    }

    /// How long the kernel may cache a node, which is never past the node's expiry.
    fn cache_ttl(&self, id: NodeId) -> Duration {
        if self.is_stand_in
            || self.is_listed_during_create(id)
            || self.shared.locked.expects_retry_in(&self.shared.inodes, id)
        {
            return ZERO_TTL;
        }
        let longest = ttl_if_kernel_can_invalidate(FuseKernelFeature::Invalidation);
        self.store
            .lifetimes
            .time_until_expiry(id)
            .map_or(longest, |left| left.saturating_sub(KERNEL_CLOCK_GRANULARITY).min(longest))
    }

    pub(crate) fn file_attr(&self, id: NodeId, node: &NodeAttr) -> FileAttr {
        let kind = fuse_file_type_of(node.kind);
        let mut attr = fuse_attr_without_overrides(self.shared.inodes.number(id), kind, &node.attr);
        attr.nlink = node.links;
        let s = &self.shared.settings;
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

    /// The attributes of an open inode's value. If the value is only a part of its file, the length is that of the part.
    pub(crate) fn stat_open_value(&self, open: &OpenInode) -> Result<Attr> {
        let file = open.file.file_after_write_if_may_block()?;
        let Some(span) = open.span else { return os::stat(&**file) };
        match self.record_copied_from_mooncake_value(open)? {
            Some(moved) => os::stat(&**moved),
            None => {
                let attr = os::stat(&**file)?;
                // The file holds other values too, so count at most the blocks that this value can occupy.
                let blocks = attr.blocks.min(span.bytes.div_ceil(4096) * 8 + 8);
                Ok(Attr { size_bytes: span.bytes, blocks, ..attr })
            }
        }
    }

    /// The record into which a Mooncake value was copied since its open. Readers switch to it, so they see edits in place.
    pub(crate) fn record_copied_from_mooncake_value<'a>(
        &self,
        open: &'a OpenInode,
    ) -> Result<Option<&'a Arc<File>>> {
        if open.moved.get().is_none()
            && let node = self.store.node(open.node)
            && !node.is_attached
            && node.is_named
            && let Some(value) =
                self.store.reader.open_without_hit(open.node, None)?.filter(|v| v.span.is_none())
        {
            open.moved.get_or_init(|| Arc::new(value.file));
        }
        Ok(open.moved.get())
    }

    /// Invalidates the new inode of an overwritten key, after its writer has changed the value through the old inode.
    pub(crate) fn invalidate_new_inode(&self, writing: &PendingWrite) {
        self.shared.cache.invalidate_attributes(writing.node);
        // Only queue this invalidation: the kernel holds the writer's inode lock, which earlier invalidations may need.
        let ino = self.shared.inodes.number(writing.node);
        self.shared.cache.queue_awaited_invalidation(Invalidation::Inode { ino });
    }

    pub(crate) fn count_lookup_and_get_staged_attr(&self, writing: &PendingWrite) -> Result<AttrWithTtl> {
        self.lookups.with_raised_count(writing.node, || self.attr_of_pending_write(writing.node, writing))
    }

    /// The attributes of a node for an entry reply, which counts as a lookup of the node.
    pub(crate) fn count_lookup_and_get_attr(&self, who: Caller, id: NodeId) -> Result<AttrWithTtl> {
        let found = self.lookups.with_raised_count(id, || self.attr_of(id, who))?;
        if found.attr.kind == FileType::Directory {
            self.shared.inodes.journal_directory_for_kernel(id);
        }
        Ok(found)
    }
}
