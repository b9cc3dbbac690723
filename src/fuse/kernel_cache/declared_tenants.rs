//! Applies the tenants file to a live mount, and invalidates the kernel's cache of the tenants that change.

use std::sync::Arc;
use std::time::Duration;

use crate::config::TenantsFile;
use crate::error::Result;
use crate::fuse::inodes::Inodes;
use crate::fuse::kernel_cache::KernelCache;
use crate::fuse::writes::EntryName;
use crate::key::Tenant;
use crate::store::ROOT;
use crate::store::tenants::Tenants;
use crate::store::tree::KeyTree;

/// How long a reload waits for its invalidations, which need the root directory's lock in the kernel.
const FORGET_WAIT: Duration = Duration::from_secs(5);

/// Changes a mount's tenants from any thread but an event loop.
pub(crate) struct TenantDeclarer {
    cache: Arc<KernelCache>,
    inodes: Arc<Inodes>,
    tenants: Arc<Tenants>,
    tree: Arc<KeyTree>,
}

impl TenantDeclarer {
    #[expect(clippy::disallowed_types, reason = "the store hands out the parts that are kept")]
    pub(in crate::fuse) fn new(
        store: &crate::store::Store,
        inodes: &Arc<Inodes>,
        cache: &Arc<KernelCache>,
    ) -> Self {
        TenantDeclarer {
            cache: Arc::clone(cache),
            inodes: Arc::clone(inodes),
            tenants: Arc::clone(store.tenants()),
            tree: Arc::clone(store.tree()),
        }
    }

    /// Returns once clients see the tenants as the file declares them.
    pub(crate) fn declare(&self, file: &TenantsFile) -> Result<()> {
        let TenantDeclarer { cache, inodes, .. } = self;
        let touched = |tenant: &Tenant, is_new: bool| {
            // The entry of a tenant that existed must stay, or its bind mounts would show as deleted.
            if is_new && inodes.top() == ROOT {
                cache.listing_changed(ROOT);
                cache.after_forgetting(Some(EntryName::new(ROOT, tenant.as_str().as_bytes())), || ());
            }
            self.tree.tenant_node(tenant).into_iter().for_each(|node| cache.forget_attributes(node));
        };
        let declared = self.tenants.declare_tenants(file, &touched);
        if !cache.is_settled_within(FORGET_WAIT) {
            log::warn!("gave up after {FORGET_WAIT:?} on a close that waits for a locked directory");
        }
        declared
    }
}
