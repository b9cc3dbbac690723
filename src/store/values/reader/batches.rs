//! The store's part in batched requests: look-ups in the index, and opening records to pass their descriptors to clients.

use std::fs::File;

use super::ValueReader;
use super::get::ReadFrom;
use crate::error::{Error, Kind, Result};
use crate::key::RecordKind;
use crate::os::lending::{IdmapUserNamespace, ONLY_IDMAPPED_UID};
use crate::os::{self, Attr, Handles, XattrMode};
use crate::store::base::index::NodeId;
use crate::store::base::policy::Opener;
use crate::store::records::lending::DESCRIPTORS_PASSED_XATTR;
use crate::store::refused_loans::FdPassingRefusalReason;

impl ValueReader {
    /// Finds the value `name` in `dir`, without a read of the disk unless the index may be wrong about it. Fails for a
    /// directory, a symbolic link, or a key that is no valid path.
    pub(crate) fn find_value_in_directory(&self, dir: NodeId, name: &[u8]) -> Result<Option<NodeId>> {
        let index = self.base.index.lock();
        let Some(id) = index.child(dir, name).filter(|id| !index.is_hidden_by_removal(*id)) else {
            return Ok(None);
        };
        let node = index.at(id.slot());
        if node.kind != RecordKind::File || index.parent_of(node) != dir {
            return Err(Error::new(Kind::Unsupported, "the name must be looked up by its path"));
        }
        drop(index);
        let is_in_doubt = self.base.disk.health().may_have_lost_value(id.0);
        let is_there = match is_in_doubt || self.lifetimes.ttl_tracking_state().has_unread_deadlines() {
            true => self.tree.attr(id)?.is_some(),
            false => !self.lifetimes.has_expired(id),
        };
        Ok(is_there.then_some(id))
    }

    /// Opens a value's record on the private read-only mount `through`, to pass its descriptor to a client. Fails if
    /// `may_read` refuses. Only a success counts as a hit.
    pub(crate) fn open_value_to_pass_to_client(
        &self,
        id: NodeId,
        opener: Option<Opener>,
        through: &Handles,
        client_verifies: bool,
        may_read: impl FnOnce(&File, Attr) -> Result<()>,
    ) -> Result<Option<File>> {
        let refused = || Error::new(Kind::Unsupported, "the value must be opened by its path");
        // Do not verify checksums here: a batch would take so long that its client would consider the drive stalled.
        if !client_verifies && self.verifies_at_open(id) {
            self.count_refused_descriptor_request(id, FdPassingRefusalReason::Unverified);
            return Err(refused());
        }
        // A borrower can set O_DIRECT on its descriptor.
        let from = if client_verifies { ReadFrom::DiskAndVerifies } else { ReadFrom::Disk };
        let Some((locked, value)) = self.open_unverified_and_locked(id, from)? else {
            return Ok(None);
        };
        if !value.is_record() {
            self.count_refused_descriptor_request(id, FdPassingRefusalReason::Attached);
            return Err(refused());
        }
        if value.attr.uid == *ONLY_IDMAPPED_UID || self.base.index.lock().linked(id)?.writers > 0 {
            return Err(refused());
        }
        may_read(&value.file, value.attr)?;
        // Once the record is deleted, only its file handle can tell whether a client still has it open.
        let handle = self.records.save_file_handle_in_node(id, &value.file);
        let opened = through.open(handle);
        // On the private idmapped mount for clients' descriptors, the daemon has only the permissions of "others".
        if opened.as_ref().is_err_and(|e| e.errno() == libc::EACCES) {
            self.count_refused_descriptor_request(id, FdPassingRefusalReason::Private);
        }
        let lent = opened?.ok_or_else(refused)?;
        self.count_use_and_hit(&locked, &value, opener);
        Ok(Some(lent))
    }

    /// Counts a refusal to pass a record's descriptor to a client, for the tenant of a value or directory.
    pub(crate) fn count_refused_descriptor_request(&self, id: NodeId, why: FdPassingRefusalReason) {
        if let Ok(tenant_epoch) = self.base.tenant_epoch_of(id) {
            self.base.index.lock().traffic.count_refused_fd_passing(tenant_epoch.number, why);
        }
    }

    /// Reads a record's inode and ACL block into the kernel's cache, so that opening it for a client need not wait.
    pub(crate) fn prefetch_record_inode_and_acl(&self, id: NodeId, through: &Handles) {
        let handle = || self.base.index.lock().get(id).map(|node| node.handle).unwrap_or_default();
        // Reading the attributes stores the file handle as a side effect, if the record's path is not cached.
        if !handle().is_known() {
            drop(self.tree.attr(id));
        }
        drop(through.open(handle()));
    }

    /// Creates the private read-only mount for the descriptors passed to clients, and returns its file handle opener.
    pub(crate) fn create_mount_for_client_fds(&self, users: &IdmapUserNamespace) -> Result<Handles> {
        let why =
            "the daemon cannot open the store's files by their handles, which needs CAP_DAC_READ_SEARCH";
        let handles =
            self.records.handle_opener_for_mount(users.open_in_idmapped_mount(self.base.disk.data_dir())?);
        let handles = handles.ok_or_else(|| Error::new(Kind::Unsupported, why))?;
        os::lending::require_idmap_blocks_file_leases(&handles, self.base.disk.staging()).map(|()| handles)
    }

    /// Records, for this and all later daemons, that descriptors are passed to clients. Call it before passing the first.
    pub(crate) fn save_descriptors_passed_flag(&self) -> Result<()> {
        if !self.records.may_have_passed_fds_to_clients() {
            // No descriptor outlives a power loss, so the mark needs no sync.
            os::xattr_set(self.base.disk.data_dir(), DESCRIPTORS_PASSED_XATTR, b"1", XattrMode::Set)?;
            self.base.index.lock().loans.has_lent = true;
        }
        Ok(())
    }
}
