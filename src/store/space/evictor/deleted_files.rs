//! Makes a tenant pay with its own keys for its files that are deleted but still open.
//!
//! Such a file cannot be discarded, and evicting an open key only makes another one, so closed keys go. Only a put
//! evicts for them, since most readers close their files soon. `meter/holdings.rs` refuses a tenant that cannot pay.

use super::Evictor;
use super::victim::AwaitedBy;
use crate::at_once::require_blocking_allowed;
use crate::error::Result;
use crate::store::base::counting::counters::Reason;
use crate::store::base::index::victims::{Search, VictimSearchExclusions};
use crate::store::space::meter::tally::PutNeedingSpace;

impl Evictor {
    /// Evicts closed keys of a put's tenant until its deleted open files fit into its quota too, or until more than
    /// twice the `reserved_bytes` of the put are freed. It fails only if it may not block.
    pub(in crate::store) fn evict_for_deleted_open_files(
        &self,
        put: PutNeedingSpace,
        reserved_bytes: u64,
    ) -> Result<()> {
        let except = VictimSearchExclusions { protect: put.replaces, frees_disk: true, ..Default::default() };
        let mut index = self.base.index.lock();
        let deleted_before = index.open_bytes.unlinked_bytes_of_tenant(put.tenant);
        let mut evicted_bytes = 0_u64;
        while deleted_before > 0
            && index
                .exceeds_quota_with_deleted_files(put.tenant, index.bytes_against_tenant_quota(put.tenant))
        {
            // A victim that was lent to a client turns out to be open only after its eviction.
            let unfreed =
                index.open_bytes.unlinked_bytes_of_tenant(put.tenant).saturating_sub(deleted_before);
            if evicted_bytes.saturating_sub(unfreed) > reserved_bytes.saturating_mul(2) {
                break;
            }
            let victim = match index.find_victim_excluding(Some(put.tenant), except) {
                Search::Found(id) => Some((id, index.counted_bytes(id))),
                Search::Again => None,
                Search::Nothing => break,
            };
            drop(index);
            require_blocking_allowed("an eviction")?;
            if let Some((id, bytes)) = victim {
                // The status reports a key that cannot be deleted.
                let Ok(is_gone) = self.evict_and_update_counters(id, Reason::TenantQuota, AwaitedBy::Client)
                else {
                    break;
                };
                evicted_bytes += if is_gone { bytes } else { 0 };
            }
            index = self.base.index.lock();
        }
        Ok(())
    }
}
