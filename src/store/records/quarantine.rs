//! Moves invalid records to `data/.quarantine`.

use std::sync::atomic::Ordering;

use super::Records;
use super::record_file::{MISPLACED, RecordPath};
use crate::error::Result;
use crate::format::layout;
use crate::key::Digest;
use crate::os::{self, RenameHow, XattrMode};
use crate::store::index::home::TenantEpoch;

/// The attribute that is set on a quarantined record to name the tenant that it belonged to.
pub(in crate::store) const OWNER_XATTR: &str = "user.fencefs.owner";

impl Records<'_> {
    /// Quarantines the record of a key, and marks it with its tenant, since its own metadata may be damaged.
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

    /// Moves an invalid record to the quarantine for inspection, or deletes it if the quarantine is full. It
    /// is no longer served or counted.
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
                // The file was stored under the wrong name. The key that it really belongs to could still open it
                // by file handle, so forget that handle.
                let aside = self.disk.quarantine().open_file(&name, false)?;
                aside.iter().for_each(|file| self.forget_handle(file));
            }
            log::warn!("{path}: {why}; moved to data/{}/{name}", layout::QUARANTINE);
        }
        tenant_epoch.known.take(digest, attr.ino);
        for counters in [self.counters, &*tenant_epoch.counters] {
            counters.quarantined.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    }
}
