//! What the fallback store (stand-in) reads from the real store while that is being opened.
//!
//! A record's path follows from its key, so the stand-in can find a single record without the store's index. It copies each
//! directory from the store at its first use, so that the kernel checks the true permissions.

use std::fs::File;

use super::StandInTransfer;
use super::directory_settings::DirectorySettings;
use crate::error::{Error, Kind, Result};
use crate::format::layout::{self, Shards};
use crate::format::record::Record;
use crate::format::renamed_directory;
use crate::key::{Digest, Key, RecordKind};
use crate::os::OpenFor;
use crate::os::access::{Credentials, Guard};
use crate::os::{self, Dir};
use crate::store::base::disk::record_attribute::read_record_attribute;
use crate::store::base::index::{NodeId, ROOT};
use crate::store::space::lifetimes::retention::unexpired_retention_end;

impl StandInTransfer {
    /// Makes a directory that this stand-in store lacks, if the real store has its record.
    pub(crate) fn make_directory_if_in_real_store(&self, parent: NodeId, name: &[u8]) -> Result<()> {
        let is_missing = || self.base.child(parent, name).is_none();
        let Some(opening) = self.base.disk.health().opening.get().filter(|_| is_missing()) else {
            return Ok(());
        };
        if parent == ROOT {
            return Ok(());
        }
        let key = self.key_below(parent, name)?;
        if self.was_told_absent(&self.base.tenant_epoch_of(parent)?.tenant, &key, RecordKind::Directory) {
            return Ok(());
        }
        let Some(record) = self.open_real_store_record(parent, &key, RecordKind::Directory)? else {
            return Ok(());
        };
        let directory = DirectorySettings::of_record(&record)?;
        let _alone = opening.learning.lock();
        if !is_missing() {
            return Ok(());
        }
        // Use another thread: the caller may be an event loop, which must not sync. These syncs reach only a tmpfs.
        let make =
            || self.save_initial_settings(self.make_directory_with_settings(parent, name, &directory)?);
        std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().spawn_scoped(scope, make);
            let thread = thread.map_err(|e| Error::os("cannot start a thread", e))?;
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    /// Recreates a missing directory that is still in use. If the real store lacks it, it gets its parent's owner and mode.
    pub(crate) fn recreate_directory_still_in_use(&self, parent: NodeId, name: &[u8]) -> Result<()> {
        self.make_directory_if_in_real_store(parent, name)?;
        match self.base.child(parent, name) {
            Some(_) => Ok(()),
            None => self.namespace.make_dir_without_record(parent, name).map(drop),
        }
    }

    /// Whether the real store may have an entry with this name that the user `who` must not replace by one of `kind`.
    pub(crate) fn real_store_may_forbid_replacing(
        &self,
        dir: NodeId,
        name: &[u8],
        kind: RecordKind,
        who: impl FnOnce() -> Credentials,
    ) -> bool {
        let judge = || -> Result<bool> {
            let key = self.key_below(dir, name)?;
            if self.has_pending_rename_in_real_store(dir)?
                || self.open_real_store_record(dir, &key, RecordKind::Directory)?.is_some()
            {
                return Ok(true);
            }
            let Some(file) = self.open_real_store_record(dir, &key, RecordKind::File)? else {
                return Ok(false);
            };
            // When the real store takes over, it evicts a value only for another value, and never a protected one.
            if kind == RecordKind::Directory || is_pinned_or_retained(&file)? {
                return Ok(true);
            }
            let dir = self.tree.access_controlling_directory(dir);
            let attr = self.base.index.lock().dir(dir)?.attr;
            let guard = Guard { mode: attr.mode, uid: attr.uid, gid: attr.gid, acl: None };
            Ok(!who().may_take(guard, os::stat(&file)?.uid) || !self.has_real_stores_permissions(dir)?)
        };
        // Only a disk error counts as protected. An invalid name is left for the request itself to report.
        judge().unwrap_or_else(|e| e.is_of_disk())
    }

    /// Whether the real store has a pinned or retained value of this key. `dir` is any node of the tenant.
    pub(super) fn is_protected_in_real_store(&self, dir: NodeId, key: &Key) -> Result<bool> {
        match self.open_real_store_record(dir, key, RecordKind::File)? {
            Some(file) => is_pinned_or_retained(&file),
            None => Ok(false),
        }
    }

    /// Makes the unlink of a stored value durable, so that it holds even if the mount ends before the store is open.
    pub(crate) fn supersede_stored_value(&self, dir: NodeId, key: &Key) -> Result<()> {
        let Some(opening) = self.base.disk.health().opening.get() else { return Ok(()) };
        if self.open_real_store_record(dir, key, RecordKind::File)?.is_none() {
            return Ok(());
        }
        match opening.list_key_as_superseded(&self.base.tenant_epoch_of(dir)?.tenant, key) {
            // The list of absent names still holds for as long as the mount lives.
            Err(e) if e.kind() == Kind::NoSpace => Ok(()),
            listed => listed,
        }
    }

    /// Whether a directory and its ancestors have the real store's permissions. Those made during a drive outage may not.
    fn has_real_stores_permissions(&self, mut dir: NodeId) -> Result<bool> {
        while dir != ROOT {
            let (parent, name) = self.tree.parent_and_name(dir)?;
            let stored = match parent {
                ROOT => self
                    .open_real_store_tenant_dir(dir)?
                    .map(|top| DirectorySettings::read_root_or_tenant_permissions(&top)),
                _ => self
                    .open_real_store_record(parent, &self.key_below(parent, &name)?, RecordKind::Directory)?
                    .map(|it| DirectorySettings::of_record(&it)),
            };
            let own = self.read_directory_settings(dir)?;
            if stored.transpose()?.is_some_and(|stored| !stored.has_same_permissions_as(&own)) {
                return Ok(false);
            }
            dir = parent;
        }
        Ok(true)
    }

    /// Whether the rename of a directory has left some records of a node's tenant under their old keys.
    fn has_pending_rename_in_real_store(&self, id: NodeId) -> Result<bool> {
        let Some((epoch, _)) = self.open_real_store_epoch_dir(id)? else { return Ok(false) };
        Ok(os::xattr_list(&epoch)?.iter().any(|name| name == renamed_directory::XATTR))
    }

    /// Opens the real store's record of a key. `dir` is any node of the tenant.
    pub(super) fn open_real_store_record(
        &self,
        dir: NodeId,
        key: &Key,
        kind: RecordKind,
    ) -> Result<Option<File>> {
        let Some((epoch, shards)) = self.open_real_store_epoch_dir(dir)? else { return Ok(None) };
        let digest = Digest::of(&self.base.tenant_epoch_of(dir)?.tenant, key.as_bytes(), kind);
        epoch.open_file(format!("{}/{digest}", shards.path(digest)), OpenFor::Read)
    }

    /// Opens the real store's epoch directory for a node's tenant, and returns it with its shard layout.
    fn open_real_store_epoch_dir(&self, id: NodeId) -> Result<Option<(Dir, Shards)>> {
        let layout = self.base.disk.health().opening.get().and_then(|opening| opening.layout.as_ref());
        let Some(((shards, removed), top)) = layout.zip(self.open_real_store_tenant_dir(id)?) else {
            return Ok(None);
        };
        let epoch = removed.epoch_of(&self.base.tenant_epoch_of(id)?.tenant);
        Ok(top.open_dir_if_any(epoch.to_string())?.map(|dir| (dir, *shards)))
    }

    /// Opens the real store's directory of a node's tenant.
    fn open_real_store_tenant_dir(&self, id: NodeId) -> Result<Option<Dir>> {
        let Some(opening) = self.base.disk.health().opening.get().filter(|_| id != ROOT) else {
            return Ok(None);
        };
        let tenants = opening.path.join(layout::DATA).join(layout::TENANTS);
        match Dir::open_root(&tenants.join(self.base.tenant_epoch_of(id)?.tenant.as_str())) {
            Err(e) if e.kind() == Kind::NotFound => Ok(None),
            opened => opened.map(Some),
        }
    }
}

fn is_pinned_or_retained(file: &File) -> Result<bool> {
    let record = read_record_attribute(file)?.and_then(|packed| Record::decode(&packed).ok());
    Ok(record.is_some_and(|record| record.pinned) || unexpired_retention_end(file)?.is_some())
}
