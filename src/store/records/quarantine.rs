//! Moves invalid records to `data/.quarantine`.

use std::sync::atomic::Ordering;

use super::Records;
use crate::error::Result;
use crate::format::layout;
use crate::key::Digest;
use crate::os::OpenFor;
use crate::os::{self, Dir, RenameHow, XattrMode};
use crate::store::base::disk::record_file::{RecordPath, WRONG_DIGEST_REASON};
use crate::store::base::epoch::tenant_epoch::TenantEpoch;

/// The attribute that is set on a quarantined record to name the tenant that it belonged to.
pub(in crate::store) const OWNING_TENANT_XATTR: &str = "user.fencefs.owner";

/// What becomes of an invalid record when the quarantine is full.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::store) enum FullQuarantineAction {
    Delete,
    Leave,
}

impl Records {
    /// Quarantines the record of a key, and marks it with its tenant, since its own metadata may be damaged.
    pub(in crate::store) fn quarantine_key(
        &self,
        tenant_epoch: &TenantEpoch,
        place: &RecordPath,
        why: &str,
    ) -> Result<()> {
        let place = place.current_location_during_rename(tenant_epoch);
        if let Ok(Some(file)) = tenant_epoch.dir.open_file(place.path(), OpenFor::ReadWrite)
            && let Err(e) = os::xattr_set(
                &file,
                OWNING_TENANT_XATTR,
                tenant_epoch.tenant.as_str().as_bytes(),
                XattrMode::Set,
            )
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
        self.try_quarantine_record(tenant_epoch, digest, why, FullQuarantineAction::Delete).map(drop)
    }

    /// Moves an invalid record to the quarantine. Returns false if it stays in its shard for lack of room.
    pub(in crate::store) fn try_quarantine_record(
        &self,
        tenant_epoch: &TenantEpoch,
        digest: Digest,
        why: &str,
        without_room: FullQuarantineAction,
    ) -> Result<bool> {
        let path = tenant_epoch.shards.canonical_path(&tenant_epoch.tenant, tenant_epoch.epoch, digest);
        let Some(shard) = self.base.disk.open_shard_dir(tenant_epoch, digest)? else { return Ok(true) };
        let Some(attr) = shard.stat(digest.to_string())? else { return Ok(true) };
        if !attr.is_file() {
            log::warn!("{path} is not a regular file; it is left where it is and not served");
            return Ok(true);
        }
        self.base.disk.recreate_deleted_directories()?;
        let name = format!("{}.{digest}.{}", tenant_epoch.tenant, self.base.disk.next_file_name_serial());
        if self.move_to_quarantine_if_room(&shard, digest, &name)? {
            if why == WRONG_DIGEST_REASON {
                // The file was stored under the wrong name. The key that it really belongs to could still open it
                // by file handle, so forget that handle.
                let aside = self.base.disk.quarantine().open_file(&name, OpenFor::Read)?;
                aside.iter().for_each(|file| self.clear_file_handle_from_nodes(file));
            }
            log::warn!("{path}: {why}; moved to data/{}/{name}", layout::QUARANTINE);
        } else if without_room == FullQuarantineAction::Delete {
            shard.unlink(digest.to_string())?;
            log::warn!("{path}: {why}; removed, since data/{} has no room", layout::QUARANTINE);
        } else {
            return Ok(false);
        }
        tenant_epoch.known.subtract_record(digest, attr.ino);
        for counters in [&*self.base.counters, &*tenant_epoch.counters] {
            counters.quarantined.fetch_add(1, Ordering::Relaxed);
        }
        Ok(true)
    }

    /// Returns false if the quarantine has reached its limit, or cannot grow on a full disk.
    fn move_to_quarantine_if_room(&self, shard: &Dir, digest: Digest, name: &str) -> Result<bool> {
        if self.base.disk.is_quarantine_full()? {
            return Ok(false);
        }
        match self.base.disk.move_to_quarantine(
            shard,
            digest.to_string().as_bytes(),
            name,
            RenameHow::Replace,
        ) {
            Err(e) if e.is_full_disk() => Ok(false),
            renamed => renamed.map(|()| true),
        }
    }
}
