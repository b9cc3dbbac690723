//! Remembers whether descriptors of the records were ever passed ("lent") to clients.

use super::Records;
use crate::error::Result;
use crate::os;

/// The data directory's attribute that says that a descriptor of some record may have been passed to a client.
pub(in crate::store) const DESCRIPTORS_PASSED_XATTR: &str = "user.fencefs.lent";

impl Records {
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
}
