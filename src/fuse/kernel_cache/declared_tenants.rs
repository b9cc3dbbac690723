//! Applies the tenants file to a live mount, and invalidates the kernel's cache of the tenants that change.

use std::sync::Arc;
use std::time::Duration;

use crate::config::TenantsFile;
use crate::error::Result;
use crate::fuse::kernel_cache::KernelCache;
use crate::fuse::writes::EntryName;
use crate::key::Tenant;
use crate::store::ROOT;
use crate::store::names::tenants::declared::Touched;

/// How long a reload waits for its invalidations, which need the root directory's lock in the kernel.
const RELOAD_INVALIDATION_TIMEOUT: Duration = Duration::from_secs(5);

/// Changes a mount's tenants from any thread but an event loop.
pub(crate) struct TenantsFileApplier {
    cache: Arc<KernelCache>,
}

impl TenantsFileApplier {
    pub(in crate::fuse) fn new(cache: &Arc<KernelCache>) -> Self {
        TenantsFileApplier { cache: Arc::clone(cache) }
    }

    /// Returns once clients see the tenants as the file declares them.
    pub(crate) fn apply_and_invalidate(&self, file: &TenantsFile) -> Result<()> {
        let cache = &self.cache;
        let touched = |tenant: &Tenant, what: Touched| {
            // The entry of a tenant that existed must stay, or its bind mounts would show as deleted.
            if what == Touched::Name && cache.inodes.mount_root_node() == ROOT {
                cache.invalidate_listing(ROOT);
                cache.run_after_entry_invalidated(
                    Some(EntryName::new(ROOT, tenant.as_str().as_bytes())),
                    || (),
                );
            }
            cache
                .store
                .tree
                .tenant_node(tenant)
                .into_iter()
                .for_each(|node| cache.invalidate_attributes(node));
        };
        let declared = cache.store.tenants.apply_tenants_file(file, &touched);
        if !cache.wait_for_request_blocking_invalidations(RELOAD_INVALIDATION_TIMEOUT) {
            log::warn!(
                "gave up after {RELOAD_INVALIDATION_TIMEOUT:?} on a close that waits for a locked directory"
            );
        }
        declared
    }
}
