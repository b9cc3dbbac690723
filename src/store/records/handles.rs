//! Opens a record with no more disk reads than opening an ordinary file would take.
//!
//! A record's path goes through two shard directories, and each is as unlikely to be cached as the record itself.
//! So the file is opened by path only if the dentries are cached, and otherwise by file handle. Reading the
//! record's metadata can cost another disk read, since a long key puts it into a block of its own. So the metadata
//! is read only if the file has changed since the daemon last wrote or validated it ([`FileChangeHash`]).
//!
//! The kernel may read the metadata's block anyway, to look for an ACL. It does so if the value's mode has group
//! permissions, and the value is either opened to pass its descriptor to a client or not owned by root. Formatting with
//! `mkfs.ext4 -I 512` makes the inodes large enough to avoid the extra block.

use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};

use super::Records;
use super::lookup::LockedKey;
use crate::at_once::require_waiting_allowed;
use crate::error::Result;
use crate::os::{self, Attr, FileHandle, Handles};
use crate::store::base::disk::record_file::{RecordPath, RecordValidationResult, validate_record_file};
use crate::store::base::epoch::tenant_epoch::TenantEpoch;
use crate::store::base::index::NodeId;
use crate::store::base::index::node::FileChangeHash;

impl Records {
    #[cfg(test)]
    pub(in crate::store) fn handle_open_speed_tracker(&self) -> &os::Pace {
        &self.pace
    }

    /// The file handle of an open file or directory; unknown if the daemon cannot open it by handle.
    pub(in crate::store) fn handle_of(&self, file: impl AsFd) -> FileHandle {
        self.handles.of(file)
    }

    /// Like [`Records::handle_of`], also on a filesystem whose handles are too long for the index.
    pub(in crate::store) fn any_length_file_handle_of(&self, file: impl AsFd) -> Option<Vec<u8>> {
        self.handles.full_handle_of(file)
    }

    /// Returns an opener for file handles on the mount of the descriptor `on`. `None` if the daemon cannot use handles.
    pub(in crate::store) fn handle_opener_for_mount(&self, on: OwnedFd) -> Option<Handles> {
        self.handles.with_mount_fd(on).filter(|handles| handles.of(self.base.disk.data_dir()).is_known())
    }

    /// The attributes of a file, whether or not it has a name. `None` if it is gone.
    pub(super) fn stat_by_handle(&self, handle: FileHandle) -> Result<Option<Attr>> {
        self.handles.stat(handle)
    }

    /// Opens a regular file for reading, whether or not it has a name. `None` if it is gone.
    pub(in crate::store) fn open_by_long_handle(&self, handle: &[u8]) -> Result<Option<File>> {
        let file = self.handles.open_full_handle(handle)?;
        Ok(file.filter(|file| os::stat(file).is_ok_and(|attr| attr.is_file())))
    }

    /// Opens the record of a locked key, by path if the kernel has the path cached and otherwise by file handle.
    /// `None` if a full lookup by path is needed.
    pub(super) fn open_by_cached_path_or_handle(
        &self,
        locked: &LockedKey<'_>,
    ) -> Result<Option<(File, Attr)>> {
        let &LockedKey { id, ref tenant_epoch, ref place, .. } = locked;
        let place = &place.current_location_during_rename(tenant_epoch);
        match tenant_epoch.dir.open_known(place.path()) {
            Ok(Some(file)) => self.file_if_valid_record(file, tenant_epoch, place, id),
            Ok(None) => self.open_by_handle(tenant_epoch, place, id),
            // The caller's full lookup by path deals with whatever caused the error.
            Err(_) => Ok(None),
        }
    }

    /// Opens the record of a locked key by its file handle, for when its path is not in the kernel's cache.
    /// `None` if a full lookup by path is needed.
    pub(in crate::store) fn open_by_handle(
        &self,
        tenant_epoch: &TenantEpoch,
        place: &RecordPath,
        id: NodeId,
    ) -> Result<Option<(File, Attr)>> {
        let handle = self.base.index.lock().linked(id)?.handle;
        if !handle.is_known() || !self.pace.is_quick() {
            require_waiting_allowed()?;
        }
        let found = self.pace.of(|| match self.handles.open(handle)? {
            Some(file) => self.file_if_valid_record(file, tenant_epoch, place, id),
            None => Ok(None),
        });
        if matches!(found, Ok(None)) {
            require_waiting_allowed()?;
        }
        found
    }

    /// Clears this file's handle from every node that has it, so that no key opens the file any more.
    pub(super) fn clear_file_handle_from_nodes(&self, file: &File) {
        let handle = self.handle_of(file);
        for id in self.base.index.nodes_where(|node| node.handle.is_known() && node.handle == handle) {
            if let Ok(node) = self.base.index.lock().get_mut(id) {
                node.handle = FileHandle::default();
            }
        }
    }

    /// Stores the file handle of a linked value's record in its node, and returns it.
    pub(in crate::store) fn save_file_handle_in_node(&self, id: NodeId, file: &File) -> FileHandle {
        let handle = self.handle_of(file);
        if let Ok(node) = self.base.index.lock().get_mut(id) {
            node.handle = handle;
        }
        handle
    }

    /// Notes that a file with these attributes is the valid record of a node, so that later opens can skip
    /// validation.
    pub(in crate::store) fn note_record_validated(&self, id: NodeId, attr: &Attr) {
        if let Ok(node) = self.base.index.lock().get_mut(id) {
            node.stamp = FileChangeHash::of(attr);
        }
    }

    /// Returns the file with its attributes if it is the valid record of this node.
    fn file_if_valid_record(
        &self,
        file: File,
        tenant_epoch: &TenantEpoch,
        place: &RecordPath,
        id: NodeId,
    ) -> Result<Option<(File, Attr)>> {
        let attr = os::stat(&file)?;
        // Reject a deleted file: opening by handle still succeeds while the file is open elsewhere.
        if !attr.named {
            return Ok(None);
        }
        if self.is_known_valid(id, &file, &attr)? {
            return Ok(Some((file, attr)));
        }
        Ok(match validate_record_file(&file, attr, &tenant_epoch.tenant, tenant_epoch.epoch, place.digest)? {
            RecordValidationResult::Valid { record, key }
                if key == place.key && record.kind == place.kind =>
            {
                self.note_record_validated(id, &attr);
                Some((file, attr))
            }
            _ => None,
        })
    }

    fn is_known_valid(&self, id: NodeId, file: &File, attr: &Attr) -> Result<bool> {
        let (stamp, handle) = self.base.index.lock().linked(id).map(|node| (node.stamp, node.handle))?;
        if stamp != FileChangeHash::NONE {
            return Ok(stamp == FileChangeHash::of(attr));
        }
        Ok(attr.ctime < self.stopped_at && handle.is_known() && handle == self.handle_of(file))
    }
}
