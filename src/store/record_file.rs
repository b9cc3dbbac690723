//! One record's file: found by digest, believed only after validation, moved into place by rename.

use std::borrow::Cow;
use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::Store;
use crate::error::{Error, Kind, Result};
use crate::format::layout::{self, Shards};
use crate::format::record::{self, Record};
use crate::key::{Digest, Epoch, Key, RecordKind, Tenant};
use crate::os::{self, Attr, Dir, RenameHow, XattrMode};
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
    pub fn new(home: &TenantEpoch, key: Key, kind: RecordKind) -> Self {
        let digest = Digest::of(&home.tenant, key.as_bytes(), kind);
        let name = match kind {
            RecordKind::Directory => Digest::of(&home.tenant, key.as_bytes(), RecordKind::File),
            RecordKind::File | RecordKind::Symlink => digest,
        };
        RecordPath { key, kind, digest, name, shards: home.shards, is_resolved: false }
    }

    /// Where the record of a locked key stands: here, or where it was before its directory was renamed.
    pub(super) fn standing(&self, home: &TenantEpoch) -> Cow<'_, RecordPath> {
        if !self.is_resolved
            && let Some(route) = home.relocation.route(self.digest, &self.key, self.kind)
        {
            return Cow::Owned(self.resolved(home, route.now, route.kind));
        }
        Cow::Borrowed(self)
    }

    /// The same record, under the same lock, at a key that it has on the disk while it follows its directory.
    pub(super) fn resolved(&self, home: &TenantEpoch, key: Key, kind: RecordKind) -> RecordPath {
        RecordPath { name: self.name, is_resolved: true, ..RecordPath::new(home, key, kind) }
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
const MISPLACED: &str = "its file name does not match its key";

/// Judges an open file: is it the record that its name says.
pub fn judge(file: File, home: &TenantEpoch, digest: Digest) -> Result<(RecordLookup, Option<Key>)> {
    let attr = os::stat(&file)?;
    judge_as(file, attr, home, digest)
}

/// [`judge`] with attributes that the caller has just read.
pub(super) fn judge_as(
    file: File,
    attr: Attr,
    home: &TenantEpoch,
    digest: Digest,
) -> Result<(RecordLookup, Option<Key>)> {
    Ok(match judge_file(&file, attr, &home.tenant, home.epoch, digest)? {
        Ok((attr, record, key)) => (RecordLookup::Record(file, attr, record), Some(key)),
        Err(why) => (RecordLookup::Invalid(why), None),
    })
}

/// The same of a file below a tenant's epoch directory: attributes, metadata and key, or why it is no record.
pub(super) fn judge_file(
    file: &File,
    attr: Attr,
    tenant: &Tenant,
    epoch: Epoch,
    digest: Digest,
) -> Result<Result<(Attr, Record, Key), &'static str>> {
    if !attr.is_file() {
        return Ok(Err("it is not a regular file"));
    }
    let packed = match os::xattr_get(file, record::XATTR, record::MAX_XATTR_BYTES + 64) {
        Ok(Some(packed)) => packed,
        Ok(None) => return Ok(Err("it has no record metadata")),
        Err(e) if e.kind() == Kind::Range => return Ok(Err("its record metadata is too long")),
        Err(e) => return Err(e),
    };
    let Ok(rec) = Record::decode(&packed) else {
        return Ok(Err("its record metadata cannot be read"));
    };
    if rec.tenant != *tenant {
        return Ok(Err("it belongs to another tenant"));
    }
    if rec.epoch != epoch {
        return Ok(Err("it was published in another epoch"));
    }
    if !rec.editing && rec.payload_bytes != attr.size_bytes {
        return Ok(Err("its length has changed since it was published"));
    }
    let Some(key) = rec.key_at(digest).cloned() else {
        return Ok(Err(MISPLACED));
    };
    Ok(Ok((attr, rec, key)))
}

impl Store {
    /// Opens and validates the record of a place, wherever it stands.
    pub(super) fn open_record(
        &self,
        home: &TenantEpoch,
        place: &RecordPath,
        write: bool,
    ) -> Result<RecordLookup> {
        if write && !place.is_resolved {
            self.delete_surplus(home, place)?;
        }
        let standing = place.standing(home);
        match self.open_record_at(home, &standing, write)? {
            RecordLookup::Absent if standing.digest != place.digest => {
                home.relocation.followed(place.digest);
                self.open_record_at(home, &place.standing(home), write)
            }
            found => Ok(found),
        }
    }

    /// The same of what stands at the place itself.
    pub(super) fn open_record_at(
        &self,
        home: &TenantEpoch,
        place: &RecordPath,
        write: bool,
    ) -> Result<RecordLookup> {
        let file = match home.dir.open_file(place.path(), write) {
            Ok(Some(file)) => file,
            Ok(None) => return Ok(RecordLookup::Absent),
            Err(e) if is_obstacle(&e) => return Ok(RecordLookup::Invalid("it is not a regular file")),
            Err(e) => return Err(e),
        };
        let (found, key) = judge(file, home, place.digest)?;
        match (&found, key) {
            (RecordLookup::Record(_, _, rec), Some(key)) if key != place.key || rec.kind != place.kind => {
                Ok(RecordLookup::OtherKey)
            }
            _ => Ok(found),
        }
    }

    /// The shard directory of a digest.
    pub(super) fn shard(&self, home: &TenantEpoch, digest: Digest) -> Result<Option<Arc<Dir>>> {
        let id = (home.number, home.epoch, home.shards.of(digest));
        if let Some(open) = self.disk.shards().get(id)? {
            return Ok(Some(open));
        }
        let path = home.shards.path(digest);
        if let Some(known) = home.dir.open_known_dir(&path)? {
            return Ok(Some(self.disk.shards().keep(id, known)));
        }
        self.read_shards_ahead(home);
        Ok(home.dir.open_dir_if_any(path)?.map(Arc::new))
    }

    /// The shard directory of a digest, made where it is missing.
    pub(super) fn ensure_shard(&self, home: &TenantEpoch, digest: Digest) -> Result<Arc<Dir>> {
        let number = home.shards.of(digest);
        if let Some(dir) = self.shard(home, digest)?
            && (!self.durable() || home.durable_shards.lock().contains(&number))
        {
            return Ok(dir);
        }
        let [upper, lower] = home.shards.levels(digest);
        let upper_dir = match home.dir.ensure_dir(&upper, 0o700) {
            Err(e) if e.kind() == Kind::NotFound => {
                self.remake_home(home)?;
                home.dir.ensure_dir(&upper, 0o700)?
            }
            made => made?,
        };
        let dir = upper_dir.ensure_dir(lower, 0o700)?;
        if self.durable() {
            home.dir.sync()?;
            upper_dir.sync()?;
            home.durable_shards.lock().insert(number);
        }
        Ok(Arc::new(dir))
    }

    /// Writes a record's metadata.
    pub(super) fn write_record(&self, file: &File, rec: &Record) -> Result<()> {
        self.write_attribute(file, (record::XATTR, &rec.encode()?), XattrMode::Set)
    }

    /// Rewrites the flags or the length in a record's metadata. That takes no space, so a full disk must not refuse it.
    pub(super) fn update_record(&self, file: &File, rec: &Record) -> Result<()> {
        self.root.spare.retry(|| self.write_record(file, rec))
    }

    /// [`Store::write_record`] of a value that is whole now: without its checksum where its attributes leave no room for that.
    pub(super) fn write_settled(&self, file: &File, rec: &Record) -> Result<()> {
        match self.write_record(file, rec) {
            Err(e) if e.kind() == Kind::AttributesFull && rec.checksum.is_some() => {
                self.write_record(file, &Record { checksum: None, ..rec.clone() })
            }
            written => written,
        }
    }

    /// Renames a file to the place of a key. What stands there although the key is not `known` is a record of another
    /// key with the same digest, whose node then goes, or nothing that is served: either gives way.
    pub(super) fn put_in_place(
        &self,
        from: &Dir,
        (name, inode): (&str, u64),
        (home, place, shard): (&TenantEpoch, &RecordPath, &Dir),
        known: bool,
    ) -> Result<()> {
        let canonical = place.digest.to_string();
        if !known {
            match from.rename(name, shard, &canonical, RenameHow::NoReplace) {
                Err(e) if e.kind() == Kind::Exists => self.displace(home, place, shard)?,
                Err(e) if e.kind() == Kind::NotFound => {}
                Err(e) => return Err(e),
                Ok(()) => {
                    home.known.add(place.digest, inode);
                    return Ok(());
                }
            }
        }
        let old = shard.stat(&canonical)?;
        match from.rename(name, shard, &canonical, RenameHow::Replace) {
            // The shard was empty, and was pruned to make room: it is made again.
            Err(e) if e.kind() == Kind::NotFound => {
                from.rename(name, &*self.ensure_shard(home, place.digest)?, canonical, RenameHow::Replace)?;
            }
            done => done?,
        }
        old.into_iter().for_each(|old| home.known.take(place.digest, old.ino));
        home.known.add(place.digest, inode);
        Ok(())
    }

    fn displace(&self, home: &TenantEpoch, place: &RecordPath, shard: &Dir) -> Result<()> {
        let canonical = place.digest.to_string();
        if shard.stat(&canonical)?.is_some_and(|a| a.is_dir()) {
            // No rename replaces a directory by a file. It is kept, like anything that stands in a record's place.
            let name = format!("{}.{canonical}.{}", home.tenant, self.disk.next_serial());
            log::warn!(
                "a directory was where the record of {} belongs; moved to .quarantine/{name}",
                place.key
            );
            return shard.rename(&canonical, self.disk.quarantine(), name, RenameHow::NoReplace);
        }
        let Ok(Some(file)) = home.dir.open_file(place.path(), false) else { return Ok(()) };
        if let (RecordLookup::Record(_, _, record), Some(key)) = judge(file, home, place.digest)?
            && key != place.key
            && let Some(id) = self.find_key(&home.tenant, &key)?
            && self.index.lock().linked(id).is_ok_and(|n| n.kind == record.kind)
        {
            log::warn!(
                "the keys {key} and {} of tenant {} have the same digest; the first is a miss now",
                place.key,
                home.tenant
            );
            self.forget_linked(id);
        }
        Ok(())
    }

    /// Removes the record at a place; a record of another key is left, an invalid one is quarantined. Where it is gone the
    /// inner result says whether that is durable, if it must be: the index follows whatever that is.
    pub(super) fn delete_record(&self, home: &TenantEpoch, place: &RecordPath) -> Result<Result<()>> {
        match self.open_record(home, place, false)? {
            RecordLookup::Record(_, attr, _) => {
                let place = place.standing(home);
                let Some(shard) = self.shard(home, place.digest)? else { return Ok(Ok(())) };
                if shard.unlink(place.digest.to_string())? {
                    home.known.take(place.digest, attr.ino);
                }
                Ok(if self.durable() { shard.sync() } else { Ok(()) })
            }
            RecordLookup::Invalid(why) => self.set_aside(home, place, why).map(Ok),
            RecordLookup::Absent | RecordLookup::OtherKey => Ok(Ok(())),
        }
    }

    /// Keeps an invalid record aside for inspection: never served, never counted.
    pub(super) fn quarantine(&self, home: &TenantEpoch, digest: Digest, why: &str) -> Result<()> {
        let path = home.shards.canonical_path(&home.tenant, home.epoch, digest);
        let Some(shard) = self.shard(home, digest)? else { return Ok(()) };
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
            let name = format!("{}.{digest}.{n}", home.tenant);
            shard.rename(digest.to_string(), self.disk.quarantine(), &name, RenameHow::Replace)?;
            if why == MISPLACED {
                // The key that it belongs to may still lead there.
                let aside = self.disk.quarantine().open_file(&name, false)?;
                aside.iter().for_each(|file| self.forget_handle(file));
            }
            log::warn!("{path}: {why}; moved to data/{}/{name}", layout::QUARANTINE);
        }
        home.known.take(digest, attr.ino);
        for counters in [&self.counters, &*home.counters] {
            counters.quarantined.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    }
}

/// Whether opening met a link, a foreign mount or a special file where a record should be.
pub(super) fn is_obstacle(e: &Error) -> bool {
    matches!(e.errno(), libc::ELOOP | libc::EXDEV | libc::ENXIO | libc::EISDIR | libc::ENOTDIR)
}

/// The error of a key that is not there (any more).
pub(super) fn absent(key: &Key) -> Error {
    Error::new(Kind::NotFound, format!("no such key: {key}"))
}
