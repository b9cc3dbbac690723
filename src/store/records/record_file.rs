//! One record's file: found by digest, believed only after validation, moved into place by rename.

use std::borrow::Cow;
use std::fs::File;

use crate::error::{Error, Kind, Result};
use crate::format::layout::Shards;
use crate::format::record::Record;
use crate::key::{Digest, Epoch, Key, RecordKind, Tenant};
use crate::os::{self, Attr};
use crate::store::disk::record_attribute::read_record_attribute;
use crate::store::index::home::TenantEpoch;

/// Where a record of a home stands.
#[derive(Debug, Clone)]
pub struct RecordPath {
    /// The key.
    pub key: Key,
    /// What is there.
    pub kind: RecordKind,
    /// The file's name.
    pub digest: Digest,
    /// The key's digest, whatever is there.
    pub name: Digest,
    /// Where records stand there.
    pub shards: Shards,
    /// The key is that of the file on the disk: no directory rename is left to be applied to it.
    pub is_resolved: bool,
}

impl RecordPath {
    /// The place of `key` in `home`.
    pub fn new(tenant_epoch: &TenantEpoch, key: Key, kind: RecordKind) -> Self {
        let digest = Digest::of(&tenant_epoch.tenant, key.as_bytes(), kind);
        let name = match kind {
            RecordKind::Directory => Digest::of(&tenant_epoch.tenant, key.as_bytes(), RecordKind::File),
            RecordKind::File | RecordKind::Symlink => digest,
        };
        RecordPath { key, kind, digest, name, shards: tenant_epoch.shards, is_resolved: false }
    }

    /// Where the record of a locked key stands: here, or where it was before its directory was renamed.
    pub(in crate::store) fn on_disk(&self, tenant_epoch: &TenantEpoch) -> Cow<'_, RecordPath> {
        if !self.is_resolved
            && let Some(route) = tenant_epoch.relocation.route(self.digest, &self.key, self.kind)
        {
            return Cow::Owned(self.resolved(tenant_epoch, route.now, route.kind));
        }
        Cow::Borrowed(self)
    }

    /// The same record, under the same lock, at a key that it has on the disk while it follows its directory.
    pub(super) fn resolved(&self, tenant_epoch: &TenantEpoch, key: Key, kind: RecordKind) -> RecordPath {
        RecordPath { name: self.name, is_resolved: true, ..RecordPath::new(tenant_epoch, key, kind) }
    }

    /// Path below the epoch directory.
    pub fn path(&self) -> String {
        format!("{}/{}", self.shards.path(self.digest), self.digest)
    }
}

/// What stands at a place.
#[derive(Debug)]
pub enum RecordLookup {
    /// The record of this key.
    Record(File, Attr, Record),
    /// Nothing.
    Absent,
    /// A sound record of another key whose digest is the same: this key is absent.
    OtherKey,
    /// Something that is no record; the reason.
    Invalid(&'static str),
}

/// Why a record of another key is none where it stands.
pub(super) const MISPLACED: &str = "its file name does not match its key";

/// Judges an open file: is it the record that its name says.
pub fn judge(file: File, tenant_epoch: &TenantEpoch, digest: Digest) -> Result<(RecordLookup, Option<Key>)> {
    let attr = os::stat(&file)?;
    judge_as(file, attr, tenant_epoch, digest)
}

/// [`judge`] with attributes that the caller has just read.
pub(in crate::store) fn judge_as(
    file: File,
    attr: Attr,
    tenant_epoch: &TenantEpoch,
    digest: Digest,
) -> Result<(RecordLookup, Option<Key>)> {
    Ok(match judge_file(&file, attr, &tenant_epoch.tenant, tenant_epoch.epoch, digest)? {
        Validation::Valid { record, key } => (RecordLookup::Record(file, attr, record), Some(key)),
        Validation::Invalid(why) => (RecordLookup::Invalid(why), None),
    })
}

/// Whether a file is a valid record.
pub(in crate::store) enum Validation {
    /// The record's metadata, and the key that matches the file's name.
    Valid { record: Record, key: Key },
    /// The reason why the file is not a valid record.
    Invalid(&'static str),
}

/// The same of a file below a tenant's epoch directory: attributes, metadata and key, or why it is no record.
pub(in crate::store) fn judge_file(
    file: &File,
    attr: Attr,
    tenant: &Tenant,
    epoch: Epoch,
    digest: Digest,
) -> Result<Validation> {
    if !attr.is_file() {
        return Ok(Validation::Invalid("it is not a regular file"));
    }
    let packed = match read_record_attribute(file) {
        Ok(Some(packed)) => packed,
        Ok(None) => return Ok(Validation::Invalid("it has no record metadata")),
        Err(e) if e.kind() == Kind::Range => {
            return Ok(Validation::Invalid("its record metadata is too long"));
        }
        Err(e) => return Err(e),
    };
    let Ok(rec) = Record::decode(&packed) else {
        return Ok(Validation::Invalid("its record metadata cannot be read"));
    };
    if rec.tenant != *tenant {
        return Ok(Validation::Invalid("it belongs to another tenant"));
    }
    if rec.epoch != epoch {
        return Ok(Validation::Invalid("it was published in another epoch"));
    }
    if !rec.editing && rec.payload_bytes != attr.size_bytes {
        return Ok(Validation::Invalid("its length has changed since it was published"));
    }
    let Some(key) = rec.key_at(digest).cloned() else {
        return Ok(Validation::Invalid(MISPLACED));
    };
    Ok(Validation::Valid { record: rec, key })
}

/// Whether opening met a link, a foreign mount or a special file where a record should be.
pub(in crate::store) fn is_obstacle(e: &Error) -> bool {
    matches!(e.errno(), libc::ELOOP | libc::EXDEV | libc::ENXIO | libc::EISDIR | libc::ENOTDIR)
}

/// The error of a key that is not there (any more).
pub(in crate::store) fn absent(key: &Key) -> Error {
    Error::new(Kind::NotFound, format!("no such key: {key}"))
}
