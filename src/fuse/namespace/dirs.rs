//! The entries of a directory: making and removing them.
//!
//! # Names and directories (docs/reference/files.md)
//!
//! - On ext4 with blocks of 1 KiB, a key can have about 930 bytes, and with 2 KiB about 1,950.
//! - `stat -f -c %l DIR` prints the length of the longest name that can be created in DIR.
//! - In the mount's root, creating a file fails with EPERM, a rename of a file fails with EXDEV, and mkdir of an invalid
//!   tenant's name fails with EINVAL.

use super::DirectoryEditor;
use crate::error::{Error, Kind, Result};
use crate::fuse::access::entry::{ParentInodeAndName, ResolvedEntryName};
use crate::fuse::access::permissions::ModeAndUmask;
use crate::fuse::caller::Caller;
use crate::fuse::open_files::pending_write::PendingWrite;
use crate::fuse::reply::AttrWithTtl;
use crate::fuse::writes::EntryName;
use crate::fuse::writes::rules::StagedFileVisibility;
use crate::fuse::writes::state::{WriteEvent, WriteState};
use crate::fuse::writes::table::LockedNamesGuard;
use crate::key::RecordKind;
use crate::store::NodeId;
use crate::store::Writer;

/// What MKDIR, MKNOD and SYMLINK make.
pub(crate) enum EntryKindToCreate {
    Directory,
    /// An empty value. Devices, FIFOs and sockets are refused.
    Node,
    Symlink(Box<[u8]>),
}

impl DirectoryEditor {
    /// Serves MKDIR, MKNOD or SYMLINK. The answer counts as a lookup of the new entry.
    pub(crate) fn make_entry(
        &self,
        who: Caller,
        name: &ParentInodeAndName,
        what: &EntryKindToCreate,
        mode: ModeAndUmask,
    ) -> Result<AttrWithTtl> {
        let at = self.access.resolve_name_refusing_by_key(name)?;
        let owner = self.access.permissions_for_new_node(who, at.dir, mode)?;
        let names = [&at];
        // The kernel's lock on the directory is not enough, since the ioctl that links a batch does not take it.
        let _name = self.shared.writes.lock_names(&names, None);
        self.store.namespace.delete_entry_if_expired(at.dir, &at.name)?;
        self.view.require_name_free(&at)?;
        let id = match what {
            EntryKindToCreate::Directory => self.access.make_dir(&owner, who.tid, &at)?,
            EntryKindToCreate::Symlink(target) => {
                self.store.namespace.make_symlink(at.dir, &at.name, target, owner.owner)?
            }
            EntryKindToCreate::Node => {
                let mut staged = owner.stage_value_with_acl(|owner| {
                    self.store.writer.stage(at.dir, &at.name, RecordKind::File, owner)
                })?;
                self.store.writer.publish(&mut staged, Writer::Closed)?;
                self.publisher.note_temp_file_created_without_open(&at);
                staged.node()
            }
        };
        self.shared.cache.invalidate_listing(at.dir);
        self.shared.cache.uncount_negative_entry(at.dir, &at.name);
        self.view
            .count_lookup_and_get_attr(who, id)
            .map_err(|_| Error::new(Kind::Stale, "it was removed as soon as it was made"))
    }

    /// Locks names, and waits for publications that have begun under them. Afterwards only `own` can be published there.
    pub(super) fn lock_names_and_await_publications<'a>(
        &'a self,
        names: &'a [&'a EntryName],
        own: Option<NodeId>,
    ) -> LockedNamesGuard<'a, PendingWrite> {
        let guard = self.shared.writes.lock_names(names, own);
        names
            .iter()
            .flat_map(|at| self.shared.writes.staged_under_name(at.dir, &*at.name))
            .for_each(|writing| drop(writing.staged.lock()));
        guard
    }

    /// Serves UNLINK, and discards the name's staged values that the caller can know of. Gives ENOENT if it finds nothing.
    pub(crate) fn unlink(&self, who: Caller, name: &ParentInodeAndName) -> Result<()> {
        let ResolvedEntryName { at, by_key } = self.access.resolve_name_to_change(who, name)?;
        let names = [&at];
        let _name = self.lock_names_and_await_publications(&names, None);
        let written = self.shared.writes.staged_under_name(at.dir, &*at.name);
        // For a name in the directory `by-key`, the kernel checks the tenant directory's mode, not the real parent's.
        let is_unchecked =
            by_key && !self.store.node(self.store.tree.access_controlling_directory(at.dir)).is_tenant_dir;
        // Unlink the key before discarding the writes, so that a refusal leaves everything unchanged.
        if let Some(id) = self.store.child(at.dir, &at.name) {
            if is_unchecked {
                self.access.check_sticky(who, at.dir, self.view.attr_of(id, who)?.attr.uid)?;
            }
            self.store.namespace.unlink(at.dir, &at.name)?;
            self.shared.opens.open_inode_of(id).inspect(|open| self.publisher.journal_inode_gone(open));
            if by_key {
                // The key was unlinked through `by-key`, so the kernel may still cache it under its ordinary path.
                self.shared.cache.invalidate_attributes_and_entry(at.dir, at.name.clone(), id);
            }
        } else if written.iter().all(|writing| writing.visibility(who) == StagedFileVisibility::Hidden) {
            return Err(Error::no_key());
        } else if is_unchecked {
            self.access.check_sticky_for_staged_files(who, at.dir, &written)?;
        }
        for writing in &written {
            let is_known = writing.is_for_new_key()
                && writing.visibility(who) != StagedFileVisibility::Hidden
                || writing.state(WriteState::shows_name_while_held)
                || writing.is_opener(who)
                || writing.descends_from_opener(who);
            if is_known {
                self.publisher.discard(writing);
                self.shared
                    .opens
                    .open_inode_of(writing.node)
                    .inspect(|open| self.publisher.journal_inode_gone(open));
            } else {
                writing.apply_event(WriteEvent::KeyUnlinked);
            }
        }
        self.publisher.stop_tracking_temp_file(&at);
        self.shared.cache.invalidate_listing(at.dir);
        Ok(())
    }

    /// Serves RMDIR.
    pub(crate) fn rmdir(&self, name: &ParentInodeAndName) -> Result<()> {
        let at = self.access.resolve_name_refusing_by_key(name)?;
        self.shared.inodes.resolve_inherited_directory_name(at.dir, &at.name);
        let id = self.store.child(at.dir, &at.name);
        self.refuse_directory_with_staged_values(id)?;
        self.store.namespace.remove_dir(at.dir, &at.name)?;
        self.shared.inodes.journal_deleted_nodes(id.as_slice());
        self.shared.cache.drop_state_of_deleted_nodes(id.as_slice());
        self.shared.cache.invalidate_listing(at.dir);
        Ok(())
    }

    /// Fails with ENOTEMPTY if a value is staged in the directory, since its close needs the directory to publish it.
    pub(super) fn refuse_directory_with_staged_values(&self, dir: Option<NodeId>) -> Result<()> {
        // A published value no longer counts as staged, even if its close has not ended yet.
        if dir.is_some_and(|dir| {
            self.shared
                .writes
                .staged_under_name(dir, None)
                .iter()
                .any(|writing| self.store.node(writing.node).is_unpublished)
        }) {
            return Err(Error::new(Kind::NotEmpty, "a key is being created in the directory"));
        }
        Ok(())
    }
}
