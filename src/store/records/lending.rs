//! Prepares the store for lending descriptors of its records to clients.

use super::Records;
use crate::error::{Error, Kind, Result};
use crate::key::Tenant;
use crate::os::lending::LendingNamespace;
use crate::os::{self, Handles, XattrMode};

/// The attribute of the data directory that says that a record may have been lent.
const LENT_XATTR: &str = "user.fencefs.lent";

impl Records {
    /// Creates the mount through which records are lent to clients, and returns an opener for file handles on that mount.
    pub(crate) fn create_lending_mount(&self, users: &LendingNamespace) -> Result<Handles> {
        let why =
            "the daemon cannot open the store's files by their handles, which needs CAP_DAC_READ_SEARCH";
        let handles = self.handle_opener_for_mount(users.lending_mount(self.disk.data_dir())?);
        let handles = handles.ok_or_else(|| Error::new(Kind::Unsupported, why))?;
        os::lending::require_owner_cannot_lease(&handles, self.disk.staging()).map(|()| handles)
    }

    /// Marks the store as one that lends, for this daemon and all later ones. Call it before the first loan.
    pub(crate) fn mark_store_as_lending(&self) -> Result<()> {
        if !self.may_have_lent_descriptors() {
            // No descriptor outlives a power loss, so the mark needs no sync.
            os::xattr_set(self.disk.data_dir(), LENT_XATTR, b"1", XattrMode::Set)?;
            self.index.lock().loans.has_lent = true;
        }
        Ok(())
    }

    /// Reads, at a start, whether an earlier daemon has marked the store as one that lends descriptors.
    pub(in crate::store) fn load_lending_mark(&self) -> Result<()> {
        let has_lent = os::xattr_get(self.disk.data_dir(), LENT_XATTR, 8)?.is_some();
        self.index.lock().loans.has_lent = has_lent;
        Ok(())
    }

    /// Whether a client may hold a lent descriptor of any record.
    pub(crate) fn may_have_lent_descriptors(&self) -> bool {
        self.index.lock().loans.has_lent
    }

    /// The bytes of deleted records that are open only through lent descriptors: of one tenant, or for `None` of all.
    pub(crate) fn deleted_but_lent_bytes(&self, tenant: Option<&Tenant>) -> u64 {
        let kept_open = self.deleted_records_still_open().into_iter();
        kept_open
            .filter(|(_, of, _)| tenant.is_none() || of.as_ref() == tenant)
            .map(|(.., bytes)| bytes)
            .sum()
    }
}
