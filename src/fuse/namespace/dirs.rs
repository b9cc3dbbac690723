//! The entries of a directory: making and removing them, and the room that is left for more.

use std::time::Duration;

use fuser::{FileAttr, INodeNo, ReplyStatfs};

use super::entry::{NamedEntry, absent};
use crate::error::{Error, Kind, Result};
use crate::fuse::Fs;
use crate::fuse::caller::Caller;
use crate::fuse::writes::rules::Visibility;
use crate::key::RecordKind;
use crate::os::kernel::longest_fuse_name;
use crate::store::NodeId;
use crate::store::status::SpaceReport;

impl Fs {
    /// The entry of something that was made just now, counted as referred to. If a removal was so quick as to take it
    /// already, the kernel is told to come again.
    fn made(&self, who: Caller, dir: NodeId, id: NodeId) -> Result<(FileAttr, Duration)> {
        self.cache.listing_changed(dir);
        let taken = |_| Error::new(Kind::Stale, "it was removed as soon as it was made");
        self.store.retain(id).map_err(taken)?;
        let attr = self.attr_of(id, who).inspect_err(|_| self.store.release(id, 1)).map_err(taken);
        attr.inspect(|(attr, _)| self.note(id, attr))
    }

    /// MKDIR.
    pub(in crate::fuse) fn mkdir(
        &self,
        who: Caller,
        parent: INodeNo,
        name: &[u8],
        mode: u32,
        umask: u32,
    ) -> Result<(FileAttr, Duration)> {
        let dir = self.inodes.node(parent)?;
        self.unreserved(dir, name)?;
        let owner = self.new_owner(who, dir, mode & 0o7777, umask)?;
        let owner = owner.for_directory();
        self.store.give_way(dir, name)?;
        self.refuse_taken(dir, name)?;
        let id = self.store.make_dir_for(who.tid, dir, name, owner.owner)?;
        step!("mkdir.unnoted");
        owner.store_dir_acl(&self.store, id)?;
        self.made(who, dir, id)
    }

    /// MKNOD: an empty value; devices, FIFOs and sockets are no values.
    pub(in crate::fuse) fn mknod(
        &self,
        who: Caller,
        parent: INodeNo,
        name: &[u8],
        mode: u32,
        umask: u32,
    ) -> Result<(FileAttr, Duration)> {
        let dir = self.inodes.node(parent)?;
        self.unreserved(dir, name)?;
        if mode & libc::S_IFMT != libc::S_IFREG && mode & libc::S_IFMT != 0 {
            return Err(Error::new(
                Kind::NotPermitted,
                "only values, symbolic links and directories are kept",
            ));
        }
        self.store.give_way(dir, name)?;
        self.refuse_taken(dir, name)?;
        let owner = self.new_owner(who, dir, mode & 0o7777, umask)?;
        let mut staged = self.store.stage(dir, name, RecordKind::File, owner.owner)?;
        owner.store_acl(staged.file())?;
        self.store.publish(&mut staged, false)?;
        self.made(who, dir, staged.node())
    }

    /// SYMLINK.
    pub(in crate::fuse) fn symlink(
        &self,
        who: Caller,
        parent: INodeNo,
        name: &[u8],
        target: &[u8],
    ) -> Result<(FileAttr, Duration)> {
        let dir = self.inodes.node(parent)?;
        self.unreserved(dir, name)?;
        let owner = self.new_owner(who, dir, 0o777, 0)?;
        self.store.give_way(dir, name)?;
        self.refuse_taken(dir, name)?;
        let id = self.store.make_symlink(dir, name, target, owner.owner)?;
        self.made(who, dir, id)
    }

    /// UNLINK. What is being written under the name is given up with it. A value that nobody has published yet is there for those alone
    /// who see it.
    pub(in crate::fuse) fn unlink(&self, who: Caller, parent: INodeNo, name: &[u8]) -> Result<()> {
        let NamedEntry { dir, name, by_key } = &self.named(who, parent, name)?;
        let (dir, name) = (*dir, &**name);
        let _name = self.names.lock(&[(dir, name)], None);
        // `by-key` has the mode of the tenant's directory, and the kernel has seen no other.
        let is_unchecked = *by_key && !self.store.is_tenant_dir(self.store.governing(dir));
        loop {
            let mut written = self.opens.writes_at(dir, name);
            // First, since nothing has happened yet when it is refused.
            if let Some(id) = self.store.child(dir, name) {
                if is_unchecked {
                    self.check_sticky(who, dir, self.attr_of(id, who)?.0.uid)?;
                }
                self.store.unlink(dir, name)?;
                if *by_key {
                    self.entry_vanished(dir, name, id);
                }
                written = self.opens.writes_at(dir, name);
            } else if !written.iter().any(|writing| self.visibility(who, writing) != Visibility::Hidden) {
                return Err(absent());
            } else if is_unchecked {
                self.check_sticky_staged(who, dir, &written)?;
            }
            for writing in &written {
                self.discard(writing);
            }
            // A last close may have been faster than this: then its value is an entry by now, and goes as one.
            if !self.store.child(dir, name).is_some_and(|id| written.iter().any(|w| w.node == id)) {
                break;
            }
        }
        self.cache.listing_changed(dir);
        Ok(())
    }

    /// RMDIR.
    pub(in crate::fuse) fn rmdir(&self, who: Caller, parent: INodeNo, name: &[u8]) -> Result<()> {
        let dir = self.inodes.node(parent)?;
        self.unreserved(dir, name)?;
        let id = self.store.child(dir, name);
        self.discard_hidden(who, id);
        self.refuse_unfinished(id)?;
        self.store.remove_dir(dir, name)?;
        self.inodes.note_gone(id.as_slice());
        self.cache.listing_changed(dir);
        Ok(())
    }

    /// Whether a directory stands under a name.
    pub(in crate::fuse) fn is_directory_at(&self, parent: INodeNo, name: &[u8]) -> bool {
        self.entry_at(parent, name).is_some_and(|id| self.store.is_directory(id))
    }

    /// Whether changing the entry of this name is likely to wait for the disk.
    pub(in crate::fuse) fn is_cold_at(&self, parent: INodeNo, name: &[u8]) -> bool {
        self.entry_at(parent, name).is_some_and(|id| self.store.is_large(id) || self.store.is_cold(id))
    }

    fn entry_at(&self, parent: INodeNo, name: &[u8]) -> Option<NodeId> {
        self.store.child(self.inodes.node(parent).ok()?, name)
    }

    /// STATFS: of the disk itself only how much it has left. The longest name is that of this directory.
    pub(in crate::fuse) fn statfs(&self, ino: INodeNo, reply: ReplyStatfs) {
        const BLOCK: u64 = 4096;
        let node = self.inodes.node(ino).unwrap_or(self.inodes.top());
        let SpaceReport { quota_bytes, used_bytes, available_bytes, keys } =
            self.store.space_report(node, self.settings.tenant.is_some());
        let blocks = quota_bytes / BLOCK;
        let free = blocks.saturating_sub(used_bytes.div_ceil(BLOCK));
        let most_keys = self.store.settings().quota.max_keys.unwrap_or_else(|| (keys + free).max(1));
        let available = free.min(available_bytes / BLOCK);
        let longest = self.store.longest_name(node).min(longest_fuse_name());
        reply.statfs(
            blocks,
            free,
            available,
            most_keys,
            most_keys.saturating_sub(keys),
            BLOCK as u32,
            longest as u32,
            BLOCK as u32,
        );
    }
}
