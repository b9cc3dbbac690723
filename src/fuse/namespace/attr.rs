//! Attributes as the kernel wants them.

use std::time::Duration;

use fuser::{AccessFlags, FileAttr, FileType, INodeNo};

use crate::error::{Error, Kind, Result};
use crate::fuse::caller::Caller;
use crate::fuse::open_files::stale_retry::tries;
use crate::fuse::open_files::table::OpenInode;
use crate::fuse::reply::{kind_of, plain, stale_entry};
use crate::fuse::{CLOCK_TICK, FORGET, Fs, Inode, REMEMBER};
use crate::key::RecordKind;
use crate::os::{self};
use crate::store::{NodeAttr, NodeId};

impl Fs {
    /// Attributes of a node, as the thread `tid` sees them, and how long they hold.
    pub(in crate::fuse) fn attr_of(&self, id: NodeId, tid: u32) -> Result<(FileAttr, Duration)> {
        for writing in self.opens.replacing(id) {
            if writing.opened_by(tid) && (writing.node == id || !self.has_own_inode(&writing)) {
                let attr = os::stat(&*writing.file)?;
                return Ok((
                    self.file_attr(id, &NodeAttr { kind: RecordKind::File, attr, links: 1 }),
                    FORGET,
                ));
            }
        }
        if let Some(open) = self.opens.node(id) {
            return self.open_attr(&open);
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
                None => Ok((self.file_attr(id, &self.attr_of_lost(id, tid)?), FORGET)),
            },
        }
    }

    /// Attributes for who asks about an inode that has lost its key: those of the value that it found there, or of what
    /// stands there now.
    fn attr_of_lost(&self, id: NodeId, tid: u32) -> Result<NodeAttr> {
        if let Some((file, kind)) = self.found_by(tid, id) {
            return Ok(NodeAttr { kind, attr: os::stat(&*file)?, links: 1 });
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
        let node = open.writing.as_ref().map_or(open.node, |writing| writing.node);
        let links = u32::from(self.store.is_named(node));
        let is_written = open.is_written() || !self.opens.replacing(open.node).is_empty();
        let ttl = if is_written { FORGET } else { self.remembered(open.node) };
        Ok((self.file_attr(open.node, &NodeAttr { kind: RecordKind::File, attr, links }), ttl))
    }

    /// What access(2) asks for root, who may do anything but run a file that nobody may run.
    pub(in crate::fuse) fn root_may(&self, who: Caller, ino: INodeNo, mask: AccessFlags) -> Result<()> {
        let Inode::Node(id) = self.inode(ino) else { return Ok(()) };
        let (attr, _) = self.attr_of(id, who.tid)?;
        if mask.contains(AccessFlags::X_OK) && attr.kind == FileType::RegularFile && attr.perm & 0o111 == 0 {
            return Err(Error::new(Kind::AccessDenied, "nobody may run it"));
        }
        Ok(())
    }

    /// How long the kernel may remember a node: never past the end of its time.
    fn remembered(&self, id: NodeId) -> Duration {
        if self.cache.is_listed_early(id, || self.opens.is_creating_in(id)) {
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
