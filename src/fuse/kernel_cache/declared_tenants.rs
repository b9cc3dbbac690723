//! Applies the tenants file while the mount is served, and has the kernel forget what that outdates.

use std::sync::Arc;
use std::time::Duration;

use super::KernelCache;
use crate::config::TenantsFile;
use crate::error::Result;
use crate::fuse::inodes::Inodes;
use crate::fuse::writes::EntryName;
use crate::key::Tenant;
use crate::store::{ROOT, Store};

/// How long a reload waits for the kernel, which needs the root directory's lock.
const FORGET_WAIT: Duration = Duration::from_secs(5);

/// Changes a mount's tenants from any thread but an event loop.
pub(crate) struct TenantDeclarer {
    cache: Arc<KernelCache>,
    inodes: Arc<Inodes>,
    store: Arc<Store>,
}

impl TenantDeclarer {
    pub(in crate::fuse) fn new(store: &Arc<Store>, inodes: &Arc<Inodes>, cache: &Arc<KernelCache>) -> Self {
        TenantDeclarer { cache: Arc::clone(cache), inodes: Arc::clone(inodes), store: Arc::clone(store) }
    }

    /// Returns once clients see the tenants as the file declares them.
    pub(crate) fn declare(&self, file: &TenantsFile) -> Result<()> {
        let TenantDeclarer { cache, inodes, store } = self;
        let touched = |tenant: &Tenant, is_new: bool| {
            // The entry of a tenant that existed must stay, or its bind mounts would show as deleted.
            if is_new && inodes.top() == ROOT {
                cache.listing_changed(ROOT);
                cache.after_forgetting(Some(EntryName::new(ROOT, tenant.as_str().as_bytes())), || ());
            }
            store.tree().tenant_node(tenant).into_iter().for_each(|node| cache.forget_attributes(node));
        };
        let declared = store.tenants().declare_tenants(file, &touched);
        if !cache.is_settled_within(FORGET_WAIT) {
            log::warn!("gave up after {FORGET_WAIT:?} on a close that waits for a locked directory");
        }
        declared
    }
}
