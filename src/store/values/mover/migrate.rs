//! Migration: a value that is served from a Mooncake directory is copied into a record of the store before it is changed.
//!
//! | step | what | when it fails, or the process dies |
//! |---|---|---|
//! | `migrate.stage` | copy value, owner, mode, times and attributes into staging | the legacy file is served; staging is emptied |
//! | `migrate.reserve` | reserve space for the copy, in addition to the legacy file's | the legacy file is served; without room the change fails |
//! | `migrate.rename` | rename into the shard, under the key's lock | the legacy file is served |
//! | `migrate.renamed` | the index switches to the record; both copies count as usage | the record is served |
//! | `retire.unlink` | unlink the validated legacy file | the record is served; the file stays counted, and the unlink is retried |
//! | `retire.unlinked` | stop counting the legacy file | the record is served |
//!
//! The key keeps its place in the eviction order, and neither copy is evicted meanwhile.

use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::RecordMover;
use super::copy::copy_span;
use crate::at_once::require_blocking_allowed;
use crate::error::{Error, Kind, Result};
use crate::format::record::{self, Record};
use crate::key::RecordKind;
use crate::os::{self, SetTime, XattrMode};
use crate::store::base::epoch::tenant_epoch::TenantEpoch;
use crate::store::base::index::NodeId;
use crate::store::mooncake::attached::AttachedMooncakeDir;
use crate::store::mooncake::entry::LegacyFile;
use crate::store::record_file::RecordPath;
use crate::store::records::place::RenameSourceFile;
use crate::store::space::quotas::reservation::SpaceRequest;

/// How often copying a value from Mooncake's files into the store is attempted, if changes to its key keep interrupting it.
const MAX_MOONCAKE_COPY_ATTEMPTS: u32 = 16;

/// One attempt to copy a value from the attached Mooncake directory into a record of the store.
#[derive(Clone, Copy)]
struct MooncakeValueCopyAttempt<'a> {
    id: NodeId,
    tenant_epoch: &'a Arc<TenantEpoch>,
    place: &'a RecordPath,
    /// The open Mooncake file, and the record found in it.
    source: &'a File,
    found: &'a LegacyFile,
    /// The new file in the staging directory, which receives the copy. `name` is its name there.
    staged: &'a File,
    name: &'a str,
}

impl RecordMover {
    /// Copies a value from the Mooncake directory that is served in place into a record of the store. Does nothing if the
    /// node is gone or its value is not in that directory.
    pub(crate) fn ensure_record(&self, id: NodeId) -> Result<()> {
        for _ in 0..MAX_MOONCAKE_COPY_ATTEMPTS {
            let Some(attached) = self.records.attached_legacy_dir().filter(|_| self.records.is_attached(id))
            else {
                return Ok(());
            };
            require_blocking_allowed("copying an attached value")?;
            if self.try_copy_mooncake_value(attached, id)? {
                return Ok(());
            }
        }
        Err(Error::new(Kind::Busy, "the legacy record changes faster than it can be copied"))
    }

    /// Makes one attempt to copy a value from the Mooncake directory into the store. Returns `false` if the key changed
    /// meanwhile and the caller should retry.
    fn try_copy_mooncake_value(&self, attached: &AttachedMooncakeDir, id: NodeId) -> Result<bool> {
        let Ok((tenant_epoch, place)) = self.records.tenant_epoch_and_record_path(id) else {
            return Ok(true);
        };
        let _lease = tenant_epoch.fence.enter(tenant_epoch.epoch)?;
        let _transaction = self.records.protect_from_eviction(Some(id));
        let Some((source, found)) = attached.tree.find(&tenant_epoch.tenant, &place.key)? else {
            // The Mooncake file is gone, so there is nothing to copy. The next open of the key drops its node.
            return Ok(true);
        };
        let name = format!("{}.{}", place.digest, self.base.disk.next_file_name_serial());
        step!("migrate.stage");
        let staged = self.allocator.run_with_evict_and_retry(tenant_epoch.number, || {
            self.base.disk.staging().create_file(&name, 0o600)
        })?;
        let migration = MooncakeValueCopyAttempt {
            id,
            tenant_epoch: &tenant_epoch,
            place: &place,
            source: &source,
            found: &found,
            staged: &staged,
            name: &name,
        };
        let done = self.write_and_publish_staged_copy(attached, migration);
        if !matches!(done, Ok(true)) {
            // Delete the staged copy. If the attempt failed after its rename, the name is already gone and this does
            // nothing.
            self.base.disk.staging().unlink(&name)?;
        }
        done
    }

    fn write_and_publish_staged_copy(
        &self,
        attached: &AttachedMooncakeDir,
        migration: MooncakeValueCopyAttempt<'_>,
    ) -> Result<bool> {
        let MooncakeValueCopyAttempt { id, tenant_epoch, place, source, found, staged, name } = migration;
        let passing = self.reader.new_checksum();
        let copy = || {
            // This closure may run again after an eviction, so discard any bytes that an earlier attempt has copied.
            os::truncate(staged, 0)?;
            if let Some(passing) = &passing {
                passing.cut(0);
            }
            copy_span(source, found.value, staged, passing.as_deref())
        };
        if !self.allocator.run_with_evict_and_retry(tenant_epoch.number, copy)? {
            return Err(Error::new(
                Kind::Corrupt,
                "the legacy record was truncated while it was being copied",
            ));
        }
        let record = Record {
            payload_bytes: found.value.bytes,
            checksum: passing.and_then(|p| p.sum(found.value.bytes)),
            ..tenant_epoch.new_record_metadata(RecordKind::File, place.key.clone())
        };
        self.allocator.run_with_evict_and_retry(tenant_epoch.number, || {
            self.base.disk.write_record_xattr(staged, &record)
        })?;
        copy_attributes(source, found, staged)?;
        let shard = self.allocator.run_with_evict_and_retry(tenant_epoch.number, || {
            self.records.ensure_shard(tenant_epoch, place.digest)
        })?;
        step!("migrate.reserve");
        let needs = SpaceRequest { bytes: os::stat(staged)?.allocated_bytes(), key: false, is_content: true };
        let _reservation = self.allocator.reserve(tenant_epoch, needs, Some(id))?;
        if self.base.horizon.must_sync_before_publishing(staged)? {
            os::sync_file(staged)?;
        }
        let Some(locked) = self.records.lock_key(id)? else { return Ok(false) };
        let has_record = self.records.has_record_in_store(Some(id));
        let unchanged = !has_record && locked.place.digest == place.digest && {
            let again = attached.tree.find(&tenant_epoch.tenant, &place.key)?;
            again.is_some_and(|(_, again)| is_same_unchanged_file(&again, found))
        };
        if !unchanged {
            return Ok(false);
        }
        // Stat the file before the rename. A stat that failed after the rename would leave the record in place without
        // the index knowing of it.
        let os::Attr { blocks, ino, .. } = os::stat(staged)?;
        step!("migrate.rename");
        let source = RenameSourceFile { dir: self.base.disk.staging(), name, inode: ino, digest: None };
        self.records.rename_into_shard(source, tenant_epoch, place, &shard, has_record)?;
        {
            let mut index = self.base.index.lock();
            index.make_shadow(id)?;
            index.set_record_blocks(id, blocks)?;
        }
        attached.migrated.fetch_add(1, Ordering::Relaxed);
        step!("migrate.renamed");
        if self.base.disk.syncs_every_change() {
            // The new record must be durable before the copy in the Mooncake directory is deleted.
            shard.sync()?;
        }
        self.records.retire_old_value_or_retry_later(tenant_epoch, &place.key);
        Ok(true)
    }
}

fn is_same_unchanged_file(a: &LegacyFile, b: &LegacyFile) -> bool {
    let of = |f: &LegacyFile| (f.attr.dev, f.attr.ino, f.attr.size_bytes, f.attr.mtime, f.value);
    of(a) == of(b)
}

fn copy_attributes(source: &File, found: &LegacyFile, staged: &File) -> Result<()> {
    for name in os::xattr_list(source)?.iter().filter(|n| n.starts_with("user.") && *n != record::XATTR) {
        if let Some(value) = os::xattr_get(source, name, 64 * 1024)? {
            os::xattr_set(staged, name, &value, XattrMode::Set)?;
        }
    }
    let attr = &found.attr;
    os::chown(staged, Some(attr.uid), Some(attr.gid))?;
    os::chmod(staged, attr.mode)?;
    os::set_times(staged, SetTime::At(attr.atime), SetTime::At(attr.mtime))
}
