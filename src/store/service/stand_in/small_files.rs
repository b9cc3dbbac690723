//! While the store is being opened, its stand-in copies a small file at the first lookup, and so tells the truth about it.
//!
//! Programs keep their settings and stamps in such files. A script that missed the stamp of the old weights would write
//! the new one beside their values. The copy counts as a put, so the store later takes it in place of its own.

use std::fs::File;

use super::StandInTransfer;
use super::files::MAX_FILES_COPIED_FROM_STAND_IN;
use crate::error::Result;
use crate::format::layout;
use crate::key::{Digest, Key, RecordKind, Tenant, is_temporary_name};
use crate::os::OpenFor;
use crate::os::{self, Dir};
use crate::store::base::disk::checksum::read_sum;
use crate::store::base::disk::horizon::is_whole_before_recovery;
use crate::store::base::disk::record_attribute::record_of;
use crate::store::base::disk::record_file::{RecordValidationResult, validate_record_file};
use crate::store::base::disk::superseded::StoreBeingOpened;
use crate::store::base::index::NodeId;
use crate::store::removal::kept_directories::acls_in;
use crate::store::space::lifetimes::ttl::own_ttl;
use crate::store::space::meter::verdict::MAX_STAND_IN_STORE_FILE_BYTES;

impl StandInTransfer {
    /// Copies the real store's value of this name, if it is small and the store would serve it. The caller has checked
    /// that the value is not protected.
    pub(crate) fn copy_small_file_from_real_store(&self, dir: NodeId, name: &[u8]) -> Result<()> {
        let Some(opening) = self.base.disk.health().opening.get() else { return Ok(()) };
        if !opening.has_current_values || is_temporary_name(name) {
            return Ok(());
        }
        let tenant_epoch = self.base.tenant_epoch_of(dir)?;
        let tenant = &tenant_epoch.tenant;
        let key = self.key_below(dir, name)?;
        let Some(file) = self.open_real_store_record(dir, &key, RecordKind::File)? else { return Ok(()) };
        let attr = os::stat(&file)?;
        // A copy would begin its time to live anew.
        let expires = self.tree.tenant_limits(tenant)?.ttl_seconds.is_some() || own_ttl(&file)?.is_some();
        if attr.size_bytes > MAX_STAND_IN_STORE_FILE_BYTES || expires {
            return Ok(());
        }
        let _alone = opening.learning.lock();
        let is_outdated = opening.is_listed_as_superseded(tenant, &key)
            || self.was_told_absent(tenant, &key, RecordKind::File);
        if is_outdated || opening.superseded_count(tenant) >= MAX_FILES_COPIED_FROM_STAND_IN {
            return Ok(());
        }
        let Some(kind) = self.kind_of_sound_record(opening, dir, &key, &file)? else { return Ok(()) };
        if !acls_in(&file)?.is_empty() {
            self.base.disk.mark_store_as_having_acls();
        }
        let epoch = self.tree.epoch_shown_to_programs(&tenant_epoch);
        self.put_copy((dir, name), &file, &attr, kind, epoch)
    }

    /// The kind of a record, if it passes the checks that the store's scan will make.
    fn kind_of_sound_record(
        &self,
        opening: &StoreBeingOpened,
        dir: NodeId,
        key: &Key,
        file: &File,
    ) -> Result<Option<RecordKind>> {
        let tenant_epoch = self.base.tenant_epoch_of(dir)?;
        let digest = Digest::of(&tenant_epoch.tenant, key.as_bytes(), RecordKind::File);
        let judged =
            validate_record_file(file, os::stat(file)?, &tenant_epoch.tenant, tenant_epoch.epoch, digest)?;
        let RecordValidationResult::Valid { record, key: found } = judged else { return Ok(None) };
        let sum = read_sum(file)?.0;
        let is_intact =
            found == *key && !record.editing && record.checksum.is_none_or(|stored| stored == sum);
        let data = Dir::open_root(&opening.path.join(layout::DATA))?;
        // In this order, a closed value is either still staged or has taken the record's name away.
        let is_current =
            !has_closed_value(&data, &tenant_epoch.tenant, key)? && is_whole_before_recovery(&data, file)?;
        Ok((is_intact && is_current).then_some(record.kind))
    }
}

/// Whether a writer had closed a newer value of the key when the last daemon died. The store's start will finish it.
fn has_closed_value(data: &Dir, tenant: &Tenant, key: &Key) -> Result<bool> {
    let staging = data.open_dir(layout::STAGING)?;
    for entry in staging.entries()? {
        if layout::is_closed_or_held(&entry.name)
            && let Some(file) = staging.open_file(&entry.name, OpenFor::Read)?
            && record_of(&file).is_some_and(|record| record.tenant == *tenant && record.key == *key)
        {
            return Ok(true);
        }
    }
    Ok(false)
}
