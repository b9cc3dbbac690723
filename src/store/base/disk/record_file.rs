//! The path of a record's file, which is derived from its key's digest, and the validation of that file.

use std::borrow::Cow;
use std::fs::File;

use super::record_attribute::read_record_attribute;
use crate::error::{Error, Kind, Result};
use crate::format::layout::Shards;
use crate::format::record::Record;
use crate::key::{Digest, Epoch, Key, RecordKind, Tenant};
use crate::os::{self, Attr};
use crate::store::base::epoch::tenant_epoch::TenantEpoch;

/// The location of a key's record within a tenant's epoch directory.
#[derive(Debug, Clone)]
pub struct RecordPath {
    /// The key that the record holds.
    pub key: Key,
    /// The kind of the record: value, symbolic link or directory.
    pub kind: RecordKind,
    /// The digest of tenant, key and kind, which is the file's name.
    pub digest: Digest,
    /// Identifies the key's lock. It is the key's digest computed as for a value, whatever `kind` is, so that a value
    /// and a directory of the same name share one lock.
    pub name: Digest,
    /// The layout of the tenant's shard directories.
    pub shards: Shards,
    /// Whether `key` is already the key under which the file is stored on the disk. If false, a pending directory
    /// rename may still have the file under its old key, which `current_location_during_rename` finds.
    pub is_resolved: bool,
}

impl RecordPath {
    /// Computes the record path of `key` in a tenant's epoch.
    pub fn new(tenant_epoch: &TenantEpoch, key: Key, kind: RecordKind) -> Self {
        let digest = Digest::of(&tenant_epoch.tenant, key.as_bytes(), kind);
        let name = match kind {
            RecordKind::Directory => Digest::of(&tenant_epoch.tenant, key.as_bytes(), RecordKind::File),
            RecordKind::File | RecordKind::Symlink => digest,
        };
        RecordPath { key, kind, digest, name, shards: tenant_epoch.shards, is_resolved: false }
    }

    /// Returns where the record is on the disk right now: at this path, or at its old path if a pending directory
    /// rename has not moved it yet. The caller holds the key's lock.
    pub(in crate::store) fn current_location_during_rename(
        &self,
        tenant_epoch: &TenantEpoch,
    ) -> Cow<'_, RecordPath> {
        if !self.is_resolved
            && let Some(route) =
                tenant_epoch.relocation.unmoved_record_location(self.digest, &self.key, self.kind)
        {
            return Cow::Owned(self.under_stored_key(tenant_epoch, route.now, route.kind));
        }
        Cow::Borrowed(self)
    }

    /// During a directory rename, a record's file may be stored under another key than the one that clients see.
    /// Returns the record's path under that other `key`. The result still uses the same key lock as `self`.
    pub(in crate::store) fn under_stored_key(
        &self,
        tenant_epoch: &TenantEpoch,
        key: Key,
        kind: RecordKind,
    ) -> RecordPath {
        RecordPath { name: self.name, is_resolved: true, ..RecordPath::new(tenant_epoch, key, kind) }
    }

    /// Path below the epoch directory.
    pub fn path(&self) -> String {
        format!("{}/{}", self.shards.path(self.digest), self.digest)
    }
}

/// What was found at the path of a key's record.
#[derive(Debug)]
pub enum RecordLookup {
    /// The record of this key.
    Record(File, Attr, Record),
    /// No file is at the path.
    Absent,
    /// A valid record of another key with the same digest, so this key is absent.
    OtherKey,
    /// A file that is not a valid record, with the reason.
    Invalid(&'static str),
}

/// The reason given for a record that is invalid because it is stored under another key's digest.
pub(in crate::store) const WRONG_DIGEST_REASON: &str = "its file name does not match its key";
/// The reason given for a record whose file and attribute disagree on the value's length.
pub(in crate::store) const LENGTH_MISMATCH_REASON: &str = "its length has changed since it was published";

/// Validates an open file as the record named `digest`. If it is valid, also returns the key that it holds.
pub fn judge(file: File, tenant_epoch: &TenantEpoch, digest: Digest) -> Result<(RecordLookup, Option<Key>)> {
    let attr = os::stat(&file)?;
    Ok(match validate_record_file(&file, attr, &tenant_epoch.tenant, tenant_epoch.epoch, digest)? {
        RecordValidationResult::Valid { record, key } => {
            (RecordLookup::Record(file, attr, record), Some(key))
        }
        RecordValidationResult::Invalid(why) => (RecordLookup::Invalid(why), None),
    })
}

/// The result of validating a file as a record.
pub(in crate::store) enum RecordValidationResult {
    /// The record's metadata, and the key that matches the file's name.
    Valid { record: Record, key: Key },
    /// The reason why the file is not a valid record.
    Invalid(&'static str),
}

/// Validates an open file as the record named `digest` in a tenant's epoch.
pub(in crate::store) fn validate_record_file(
    file: &File,
    attr: Attr,
    tenant: &Tenant,
    epoch: Epoch,
    digest: Digest,
) -> Result<RecordValidationResult> {
    if !attr.is_file() {
        return Ok(RecordValidationResult::Invalid("it is not a regular file"));
    }
    let packed = match read_record_attribute(file) {
        Ok(Some(packed)) => packed,
        Ok(None) => return Ok(RecordValidationResult::Invalid("it has no record metadata")),
        Err(e) if e.kind() == Kind::Range => {
            return Ok(RecordValidationResult::Invalid("its record metadata is too long"));
        }
        Err(e) => return Err(e),
    };
    let Ok(rec) = Record::decode(&packed) else {
        return Ok(RecordValidationResult::Invalid("its record metadata cannot be read"));
    };
    if rec.tenant != *tenant {
        return Ok(RecordValidationResult::Invalid("it belongs to another tenant"));
    }
    if rec.epoch != epoch {
        return Ok(RecordValidationResult::Invalid("it was published in another epoch"));
    }
    if !rec.editing && rec.payload_bytes != attr.size_bytes {
        return Ok(RecordValidationResult::Invalid(LENGTH_MISMATCH_REASON));
    }
    let Some(key) = rec.key_at(digest).cloned() else {
        return Ok(RecordValidationResult::Invalid(WRONG_DIGEST_REASON));
    };
    Ok(RecordValidationResult::Valid { record: rec, key })
}

/// Returns whether an open failed because a link, a foreign mount or a special file is at a record's path.
pub(in crate::store) fn is_obstructed_path_error(e: &Error) -> bool {
    matches!(e.errno(), libc::ELOOP | libc::EXDEV | libc::ENXIO | libc::EISDIR | libc::ENOTDIR)
}

/// The error for a key that does not exist.
pub(in crate::store) fn key_not_found_error(key: &Key) -> Error {
    Error::new(Kind::NotFound, format!("no such key: {key}"))
}
