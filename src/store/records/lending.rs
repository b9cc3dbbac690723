//! Prepares the store for passing ("lending") open descriptors of its records to clients.

use super::Records;
use crate::error::{Error, Kind, Result};
use crate::key::Tenant;
use crate::os::lending::IdmapUserNamespace;
use crate::os::{self, Handles, XattrMode};

/// The data directory's attribute that says that a descriptor of some record may have been passed to a client.
const DESCRIPTORS_PASSED_XATTR: &str = "user.fencefs.lent";

impl Records {
    /// Creates the private read-only mount for the descriptors passed to clients, and returns its file handle opener.
    pub(crate) fn create_mount_for_client_fds(&self, users: &IdmapUserNamespace) -> Result<Handles> {
        let why =
            "the daemon cannot open the store's files by their handles, which needs CAP_DAC_READ_SEARCH";
        let handles = self.handle_opener_for_mount(users.open_in_idmapped_mount(self.base.disk.data_dir())?);
        let handles = handles.ok_or_else(|| Error::new(Kind::Unsupported, why))?;
        os::lending::require_idmap_blocks_file_leases(&handles, self.base.disk.staging()).map(|()| handles)
    }

    /// Records, for this and all later daemons, that descriptors are passed to clients. Call it before passing the first.
    pub(crate) fn save_descriptors_passed_flag(&self) -> Result<()> {
        if !self.may_have_passed_fds_to_clients() {
            // No descriptor outlives a power loss, so the mark needs no sync.
            os::xattr_set(self.base.disk.data_dir(), DESCRIPTORS_PASSED_XATTR, b"1", XattrMode::Set)?;
            self.base.index.lock().loans.has_lent = true;
        }
        Ok(())
    }

    /// Reads, at a start, whether an earlier daemon may have passed descriptors of records to clients.
    pub(in crate::store) fn load_descriptors_passed_flag(&self) -> Result<()> {
        let has_lent = os::xattr_get(self.base.disk.data_dir(), DESCRIPTORS_PASSED_XATTR, 8)?.is_some();
        self.base.index.lock().loans.has_lent = has_lent;
        Ok(())
    }

    /// Whether this or an earlier daemon may have passed a descriptor of any record to a client.
    pub(crate) fn may_have_passed_fds_to_clients(&self) -> bool {
        self.base.index.lock().loans.has_lent
    }

    /// The bytes of deleted records that only descriptors passed to clients keep open: of one tenant, or for `None` of all.
    pub(crate) fn deleted_bytes_open_in_clients(&self, tenant: Option<&Tenant>) -> u64 {
        let kept_open = self.deleted_records_still_open().into_iter();
        kept_open
            .filter(|(_, of, _)| tenant.is_none() || of.as_ref() == tenant)
            .map(|(.., bytes)| bytes)
            .sum()
    }
}
