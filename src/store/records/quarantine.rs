//! Moves invalid records to `data/.quarantine`.

use std::sync::atomic::Ordering;

use super::Records;
use super::record_file::{MISPLACED, RecordPath};
use crate::error::Result;
use crate::format::layout;
use crate::key::Digest;
use crate::os::{self, RenameHow, XattrMode};
use crate::store::index::home::TenantEpoch;

/// On a record that was set aside: the tenant whose key had it.
pub(in crate::store) const OWNER_XATTR: &str = "user.fencefs.owner";

impl Records<'_> {
    /// Sets a record aside that a key had, and notes on it whose that was: what it says itself may be what is damaged.
    pub(in crate::store) fn quarantine_key(
        &self,
        tenant_epoch: &TenantEpoch,
        place: &RecordPath,
        why: &str,
    ) -> Result<()> {
        let place = place.on_disk(tenant_epoch);
        if let Ok(Some(file)) = tenant_epoch.dir.open_file(place.path(), true)
            && let Err(e) =
                os::xattr_set(&file, OWNER_XATTR, tenant_epoch.tenant.as_str().as_bytes(), XattrMode::Set)
        {
            log::info!("cannot mark the record of {} with its tenant: {e}", place.key);
        }
        self.quarantine(tenant_epoch, place.digest, why)
    }

    /// Keeps an invalid record aside for inspection: never served, never counted.
    pub(in crate::store) fn quarantine(
        &self,
        tenant_epoch: &TenantEpoch,
        digest: Digest,
        why: &str,
    ) -> Result<()> {
        let path = tenant_epoch.shards.canonical_path(&tenant_epoch.tenant, tenant_epoch.epoch, digest);
        let Some(shard) = self.disk.shard(tenant_epoch, digest)? else { return Ok(()) };
        let Some(attr) = shard.stat(digest.to_string())? else { return Ok(()) };
        if !attr.is_file() {
            log::warn!("{path} is not a regular file; it is left where it is and not served");
            return Ok(());
        }
        self.disk.restore()?;
        let kept = self.disk.quarantine().entries()?.len();
        if kept >= crate::config::limits::QUARANTINED_RECORDS {
            shard.unlink(digest.to_string())?;
            log::warn!("{path}: {why}; removed, since .quarantine already holds {kept} records");
        } else {
            let n = self.disk.next_serial();
            let name = format!("{}.{digest}.{n}", tenant_epoch.tenant);
            shard.rename(digest.to_string(), self.disk.quarantine(), &name, RenameHow::Replace)?;
            if why == MISPLACED {
                // The key that it belongs to may still lead there.
                let aside = self.disk.quarantine().open_file(&name, false)?;
                aside.iter().for_each(|file| self.forget_handle(file));
            }
            log::warn!("{path}: {why}; moved to data/{}/{name}", layout::QUARANTINE);
        }
        tenant_epoch.known.take(digest, attr.ino);
        for counters in [&self.counters, &*tenant_epoch.counters] {
            counters.quarantined.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    }
}
