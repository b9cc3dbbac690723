//! What a removal deletes from the quarantine, what it moves there, and what it leaves.

use std::fs::File;
use std::sync::atomic::{AtomicU64, Ordering};

use super::Remover;
use crate::error::{Error, Kind, Result};
use crate::format::layout;
use crate::key::{Digest, Tenant};
use crate::ledger::UndeletedStoreFiles;
use crate::os::OpenFor;
use crate::os::{self, Dir, EntryType, RenameHow};
use crate::scope::Scope;
use crate::store::base::disk::record_attribute::record_of;
use crate::store::records::quarantine::OWNING_TENANT_XATTR;

/// An entry of the quarantine directory.
struct QuarantineEntry {
    name: Vec<u8>,
    /// The entry's path, relative to the store's directory.
    path: String,
    /// The tenant in whose directory it was found.
    found_under: Tenant,
    /// The tenant whose record it is proven to be.
    owner: Option<Tenant>,
}

/// Parses a quarantined file's name, `<tenant>.<digest>.<n>` or `<tenant>.stranger.<n>`. Returns the tenant in whose
/// directory it was found, and whether it is a foreign file (the second form) rather than a record.
fn parse_quarantined_name(name: &[u8]) -> Option<(Tenant, bool)> {
    let mut parts = name.rsplitn(3, |b| *b == b'.');
    let _serial = parts.next()?;
    let digest = parts.next()?;
    let tenant = parts.next()?;
    let is_foreign = digest == b"stranger";
    let tenant = Tenant::new(tenant).ok().filter(|_| is_foreign || Digest::parse(digest).is_some())?;
    Some((tenant, is_foreign))
}

/// Returns the tenant that a quarantined file belongs to: the one in its record metadata, or else the one that was
/// noted on the file when it was quarantined.
fn owner_of_quarantined(file: &File) -> Option<Tenant> {
    let noted = || Tenant::new(&os::xattr_get(file, OWNING_TENANT_XATTR, 256).ok()??).ok();
    record_of(file).map(|record| record.tenant).or_else(noted)
}

impl Remover {
    fn list_quarantine(&self) -> Result<Vec<QuarantineEntry>> {
        let mut found = Vec::new();
        for entry in self.base.disk.quarantine().entries()? {
            let Some((found_under, is_foreign)) = parse_quarantined_name(&entry.name) else { continue };
            let path = format!("{}/{}/{}", layout::DATA, layout::QUARANTINE, entry.name.escape_ascii());
            let owner = if is_foreign || entry.kind != EntryType::File {
                None
            } else {
                let opened = self
                    .base
                    .disk
                    .quarantine()
                    .open_file(&entry.name, OpenFor::Read)
                    .map_err(|e| e.context(&path))?;
                let Some(file) = opened else { continue };
                owner_of_quarantined(&file)
            };
            found.push(QuarantineEntry { name: entry.name, path, found_under, owner });
        }
        Ok(found)
    }

    /// Deletes the scope's quarantined records. Foreign files, and records of unknown ownership, are kept and
    /// reported.
    pub(super) fn delete_quarantined(&self, scope: &Scope, deleted: &AtomicU64) -> Result<()> {
        for QuarantineEntry { name, path, found_under, owner } in self.list_quarantine()? {
            match owner {
                Some(owner) if scope.includes_tenant(&owner) => {
                    step!("removal.aside");
                    if self.base.disk.quarantine().unlink(&name).map_err(|e| e.context(&path))? {
                        deleted.fetch_add(1, Ordering::Relaxed);
                        self.base.counters.removed_records.fetch_add(1, Ordering::Relaxed);
                    }
                }
                None if scope.includes_tenant(&found_under) => {
                    self.report_kept_file_of_unknown_owner(&path, &found_under)
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Counts the files that no removal deletes: quarantined ones of unknown owner, and invalid legacy files.
    pub(crate) fn count_files_no_removal_deletes(&self) -> Result<UndeletedStoreFiles> {
        let mut left = UndeletedStoreFiles::default();
        for file in self.list_quarantine()?.into_iter().filter(|file| file.owner.is_none()) {
            *left.quarantined.entry(file.found_under.to_string()).or_default() += 1;
        }
        left.attached =
            self.records.attached_legacy_dir().map(|attached| attached.rejected.load(Ordering::Relaxed));
        Ok(left)
    }

    /// Reports in the log and the status that a removal did not delete a file, since the file may still hold a
    /// value.
    fn report_kept_file_of_unknown_owner(&self, path: &str, tenant: &Tenant) {
        let left = format!("{path} is left in place: it is not proven to be a record of tenant {tenant}");
        log::warn!("{left}");
        self.base.errors.note_private_error(left);
    }

    /// Moves a foreign file that is in a removal's way to the quarantine, and reports it.
    pub(super) fn quarantine_foreign_file(
        &self,
        tenant: &Tenant,
        dir: &Dir,
        name: &[u8],
        at: &str,
        why: &str,
    ) -> Result<()> {
        let path = format!("{at}/{}", name.escape_ascii());
        if self.base.disk.is_quarantine_full()? {
            return Err(Error::new(
                Kind::NotEmpty,
                format!(
                    "{path} is not a record of tenant {tenant} ({why}), and data/.quarantine is full: \
                     empty it"
                ),
            ));
        }
        step!("removal.stranger");
        let kept = format!("{tenant}.stranger.{}", self.base.disk.next_file_name_serial());
        match self.base.disk.move_to_quarantine(dir, name, &kept, RenameHow::NoReplace) {
            Err(e) if e.kind() == Kind::NotFound => return Ok(()),
            done => done.map_err(|e| e.context(&path))?,
        }
        log::warn!(
            "{path} is not a record of tenant {tenant} ({why}); moved to data/{}/{kept}",
            layout::QUARANTINE
        );
        self.report_kept_file_of_unknown_owner(
            &format!("{}/{}/{kept}", layout::DATA, layout::QUARANTINE),
            tenant,
        );
        Ok(())
    }
}
