//! Checks that a waiting put never loses room to a later one. Whenever a put deletes a victim, a later put asks for
//! one block without evicting.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::Verdict;
use super::checks::require;
use super::skips::is_excused;
use crate::at_once::run_without_slow_work;
use crate::store::Store;
use crate::store::base::epoch::tenant_epoch::TenantEpoch;
use crate::store::base::index::grants::GRANT_BLOCK_BYTES;
use crate::store::space::quotas::reservation::SpaceRequest;
use crate::store::tests::tenant;

/// Competing one-block puts, one of which is tried whenever a step's put evicts a key. They end when this is dropped.
pub(super) struct LaterPuts {
    has_taken_room: Arc<AtomicBool>,
}

impl LaterPuts {
    /// Starts the competing puts. `None` if the tenant is missing or a quota is exceeded, which a put need not fix.
    pub(super) fn start(store: &Arc<Store>, name: &str) -> Option<LaterPuts> {
        let tenant_epoch = store.tenant_epoch(&tenant(name)).ok()?;
        free_bytes(store, &tenant_epoch)?;
        let has_taken_room = Arc::new(AtomicBool::new(false));
        let taken = Arc::clone(&has_taken_room);
        let store = Arc::clone(store);
        let at_victim = move || _ = taken.fetch_or(takes_room(&store, &tenant_epoch), Ordering::Relaxed);
        fail::cfg_callback("evict.record", at_victim).unwrap();
        Some(LaterPuts { has_taken_room })
    }

    pub(super) fn end(self) -> Verdict {
        require!(!self.has_taken_room.load(Ordering::Relaxed), "a waiting put loses its room to a later one");
        Ok(())
    }
}

impl Drop for LaterPuts {
    fn drop(&mut self) {
        fail::remove("evict.record");
    }
}

/// The room under both the store's quota and the tenant's. `None` if one of them is exceeded.
fn free_bytes(store: &Store, tenant_epoch: &TenantEpoch) -> Option<u64> {
    let index = store.index.lock();
    let in_store = store.quotas.quota_bytes().checked_sub(index.usage_against_store_quota().bytes)?;
    let quota = index.tenant(tenant_epoch.number).quota_bytes.unwrap_or(u64::MAX);
    let in_tenant = quota.checked_sub(index.bytes_against_tenant_quota(tenant_epoch.number))?;
    Some(in_store.min(in_tenant))
}

/// Returns whether a later put of one block gets free space that a waiting, larger put is still collecting.
fn takes_room(store: &Store, tenant_epoch: &TenantEpoch) -> bool {
    let wanted = store.index.lock().waiting.total_usage_to_add(Some(tenant_epoch.number)).bytes;
    let is_due =
        free_bytes(store, tenant_epoch).is_some_and(|free| (GRANT_BLOCK_BYTES..wanted).contains(&free));
    if !is_due || is_excused("a waiting put keeps its room", &[]) {
        return false;
    }
    // Suspend fault injection, since the step's fault is meant for the waiting put's calls alone.
    let injector = crate::step::at_calls(None);
    let needs = SpaceRequest { bytes: GRANT_BLOCK_BYTES, key: false, is_content: false };
    let is_admitted = run_without_slow_work(|| store.allocator.reserve(tenant_epoch, needs, None)).is_ok();
    crate::step::at_calls(injector);
    is_admitted
}
