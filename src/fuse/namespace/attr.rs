//! Attributes as the kernel wants them.

use std::sync::Arc;
use std::time::Duration;

use fuser::{AccessFlags, FileAttr, FileType, INodeNo};

use crate::error::{Error, Kind, Result};
use crate::fuse::caller::Caller;
use crate::fuse::open_files::pending_write::PendingWrite;
use crate::fuse::open_files::stale_retry::tries;
use crate::fuse::open_files::table::OpenInode;
use crate::fuse::reply::{kind_of, plain, stale_entry};
use crate::fuse::{CLOCK_TICK, FORGET, Fs, Inode, REMEMBER};
use crate::key::RecordKind;
use crate::os::{self};
use crate::store::{NodeAttr, NodeId};

impl Fs {
    /// The attributes of a node as the caller sees them, and how long they hold.
    pub(in crate::fuse) fn attr_of(&self, id: NodeId, who: Caller) -> Result<(FileAttr, Duration)> {
        if let Some(open) = self.opens.node(id) {
            return match self.overwrite_through(who, &open) {
                Some(writing) => self.written_attr(id, &writing),
                None => self.open_attr(&open),
            };
        }
        match self.store.attr(id)? {
            Some(attr) => Ok((self.file_attr(id, &attr), self.remembered(id))),
            // The kernel asks while a process works in it, and would answer ESTALE with no look-up of it.
            None if self.store.is_directory(id) => {
                Err(Error::new(Kind::NotFound, "no such directory any more"))
            }
            // Who has opened it since, while it had its key, reads through the page cache: another value's length would cut or pad that.
            None => match self.opens.node(id) {
                Some(open) => self.open_attr(&open),
                None => Ok((self.file_attr(id, &self.attr_of_lost(id, who)?), FORGET)),
            },
        }
    }

    /// The new value that the caller writes through the inode of the old one, until its last close. While a path leads to the inode, only
    /// a staged value counts.
    fn overwrite_through(&self, who: Caller, open: &OpenInode) -> Option<Arc<PendingWrite>> {
        open.replacements().into_iter().rfind(|writing| {
            let (process, is_named) = (self.opens.processes.of(who), self.store.is_named(open.node));
            writing.state(|write| {
                let is_writer = write.is_opener(process) || process.is_among(&write.heirs);
                is_writer && (write.is_staged() || write.is_open() && !is_named)
            })
        })
    }

    /// The attributes of a written file, as those of the inode `id`.
    pub(super) fn written_attr(&self, id: NodeId, writing: &PendingWrite) -> Result<(FileAttr, Duration)> {
        Ok((self.value_attr(id, os::stat(&*writing.file)?, self.store.is_named(writing.node)), FORGET))
    }

    /// Attributes for who asks about an inode that has lost its key: those of the value that it found there, or of what
    /// stands there now.
    fn attr_of_lost(&self, id: NodeId, who: Caller) -> Result<NodeAttr> {
        if let Some(held) = self.found(who, id) {
            return Ok(NodeAttr { kind: held.kind, attr: os::stat(&*held.file)?, links: 1 });
        }
        for _ in tries() {
            let next = self.store.successor(id).ok_or_else(stale_entry)?;
            if let Some(attr) = self.store.attr(next)? {
                return Ok(attr);
            }
        }
        Err(stale_entry())
    }

    /// Attributes of an open inode, from its file.
    pub(in crate::fuse) fn open_attr(&self, open: &OpenInode) -> Result<(FileAttr, Duration)> {
        let attr = self.content_attr(open)?;
        let is_overwritten = !self.opens.replacing(open.node).is_empty() || !open.replacements().is_empty();
        let ttl = if open.is_written() || is_overwritten { FORGET } else { self.remembered(open.node) };
        Ok((self.value_attr(open.node, attr, self.store.is_named(open.node)), ttl))
    }

    pub(in crate::fuse) fn value_attr(&self, id: NodeId, attr: os::Attr, is_named: bool) -> FileAttr {
        self.file_attr(id, &NodeAttr { kind: RecordKind::File, attr, links: is_named.into() })
    }

    /// What access(2) asks for root, who may do anything but run a file that nobody may run.
    pub(in crate::fuse) fn root_may(&self, who: Caller, ino: INodeNo, mask: AccessFlags) -> Result<()> {
        let Inode::Node(id) = self.inode(ino) else { return Ok(()) };
        let (attr, _) = self.attr_of(id, who)?;
        if mask.contains(AccessFlags::X_OK) && attr.kind == FileType::RegularFile && attr.perm & 0o111 == 0 {
            return Err(Error::new(Kind::AccessDenied, "nobody may run it"));
        }
        Ok(())
    }

    /// How long the kernel may remember a node: never past the end of its time.
    fn remembered(&self, id: NodeId) -> Duration {
        if self.cache.is_listed_early(id, || self.opens.is_creating_in(id)) || self.expects_retry_in(id) {
            return FORGET;
        }
        self.store.time_left(id).map_or(REMEMBER, |left| left.saturating_sub(CLOCK_TICK).min(REMEMBER))
    }

    pub(in crate::fuse) fn file_attr(&self, id: NodeId, node: &NodeAttr) -> FileAttr {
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
}
