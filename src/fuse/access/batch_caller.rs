//! Reads a caller's credentials once for a whole batch ioctl, because reading them takes longer than serving a key.

use std::cell::Cell;
use std::sync::Arc;

use super::AccessControl;
use crate::error::{Error, Result};
use crate::fuse::caller::Caller;
use crate::key::{Key, Tenant};
use crate::os::access::{Credentials, SEARCH};
use crate::store::NodeId;

/// The caller of an ioctl about many keys, which is made on a file in a tenant's `.fencefs`.
pub(crate) struct BatchIoctlCaller {
    pub(crate) who: Caller,
    pub(crate) credentials: Arc<Credentials>,
    tenant: Tenant,
    /// The last directory that the caller was allowed to search.
    entered: Cell<Option<NodeId>>,
}

impl BatchIoctlCaller {
    pub(crate) fn new(who: Caller, tenant: Tenant) -> BatchIoctlCaller {
        BatchIoctlCaller { who, credentials: Arc::new(who.credentials()), tenant, entered: Cell::new(None) }
    }
}

impl AccessControl {
    /// The node of a key, if the caller may search the directories above it.
    pub(crate) fn look_up_key_if_dirs_searchable(
        &self,
        caller: &BatchIoctlCaller,
        key: &[u8],
    ) -> Result<NodeId> {
        let (dir, name) = self.store.tree.parent_and_name_of_key(&caller.tenant, &Key::new(key)?)?;
        if caller.entered.get() != Some(dir) {
            self.check_directory_and_ancestors(caller.who, dir, SEARCH)?;
            caller.entered.set(Some(dir));
        }
        self.store.child(dir, &name).ok_or_else(Error::no_key)
    }
}
