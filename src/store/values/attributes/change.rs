//! Changes a key's metadata: mode, owner, times, pin, retention, time to live and user attributes.

use std::collections::BTreeMap;
use std::fs::File;
use std::sync::Arc;

use super::AttributeWriter;
use crate::config::Writes;
use crate::error::{Error, Kind, Result};
use crate::format::record::{self, Record};
use crate::key::RecordKind;
use crate::os::OpenFor;
use crate::os::{self, Attr, SetTime, XattrMode};
use crate::store::base::disk::user_attributes::attributes_of;
use crate::store::base::index::{DirAttr, NodeId};
use crate::store::record_file::{RecordLookup, key_not_found_error};
use crate::store::records::denied_bits::denied_by;
use crate::store::records::lookup::LockedKey;
use crate::store::records::tenant_limits::{WRITES_XATTR, writes_from_xattr};
use crate::store::records::top_mode::{
    root_mode_for_group, set_root_or_tenant_dir_mode, shown_attr_of_root_or_tenant_dir,
};
use crate::store::removal::kept_directories::KEEP_DIRECTORIES_XATTR;
use crate::store::space::lifetimes::ttl::{own_ttl, write_per_key_ttl};
use crate::store::space::quotas::pins::CountedPins;

pub(crate) use crate::store::base::disk::user_attributes::CLIENT_PIN_XATTR;
/// Changes to a file's attributes. `None` or `SetTime::Keep` leaves an attribute as it is.
#[derive(Debug, Clone, Copy)]
pub struct SetAttr {
    /// Permission bits.
    pub mode: Option<u32>,
    /// Owner.
    pub uid: Option<u32>,
    /// Group.
    pub gid: Option<u32>,
    /// Last access.
    pub atime: SetTime,
    /// Last change of content.
    pub mtime: SetTime,
}

impl SetAttr {
    /// A change that sets the owner, group and permission bits to those of `attr`, and keeps the times.
    pub fn guard_of(attr: &Attr) -> SetAttr {
        let mode = Some(attr.mode & 0o7777);
        let uid = Some(attr.uid);
        let gid = Some(attr.gid);
        SetAttr { mode, uid, gid, atime: SetTime::Keep, mtime: SetTime::Keep }
    }
}

impl AttributeWriter {
    /// Changes the mode, owner or times of a key or directory that has not been unlinked.
    pub(crate) fn set_attr(&self, id: NodeId, set: &SetAttr) -> Result<()> {
        let is_dir = self.base.index.lock().linked(id)?.dir.is_some();
        if is_dir {
            return self.set_dir_attr(id, set);
        }
        self.mover.ensure_record(id)?;
        let (tenant_epoch, place) = self.records.tenant_epoch_and_record_path(id)?;
        let _lease = tenant_epoch.fence.enter(tenant_epoch.epoch)?;
        let locked = self.records.lock_key_to_change(id)?.ok_or_else(|| key_not_found_error(&place.key))?;
        let place = &locked.place;
        let opened = self.records.open_record_or_drop_key(&locked)?;
        let (file, _) = opened.ok_or_else(|| key_not_found_error(&place.key))?;
        if set.mode.or(set.uid).or(set.gid).is_some() {
            self.lifetimes.cache_read_permission(id, None);
        }
        apply(&file, set)?;
        if set.mtime == SetTime::Keep {
            Ok(())
        } else {
            self.lifetimes.update_deadline_after_change(id, &file)
        }
    }

    /// [`AttributeWriter::set_attr`] for a program's chmod or chown. No power loss opens a tenant again, and no failed drive
    /// a directory or a value.
    pub(crate) fn set_permissions_for_client(&self, id: NodeId, set: &SetAttr) -> Result<()> {
        if !self.base.node(id).is_tenant_dir && !self.may_drive_undo_permissions(id)? {
            return self.set_attr(id, set);
        }
        crate::at_once::require_blocking_allowed("a sync")?;
        self.set_attr(id, set)?;
        match self.open_record_for_attributes(id)? {
            Some(record) => os::sync_file(&record),
            None => self.base.tenant_epoch_of(id)?.top.with(|top| os::sync_file(top)),
        }
    }

    /// A value that no sync has covered yet is left out, since rsync and tar set the mode of each new file.
    fn may_drive_undo_permissions(&self, id: NodeId) -> Result<bool> {
        if id == crate::store::base::index::ROOT || !self.base.horizon.may_lose_changes_with_drive() {
            return Ok(false);
        }
        let is_on_disk = |record: File| self.base.horizon.was_created_before_last_sync(&record);
        Ok(self.base.node(id).is_directory || self.open_record_for_attributes(id)?.is_some_and(is_on_disk))
    }

    /// Reads a short attribute that the mount keeps on the directory of a node's tenant.
    pub(crate) fn read_tenant_dir_xattr(&self, id: NodeId, name: &str) -> Result<Option<Vec<u8>>> {
        self.base.tenant_epoch_of(id)?.top.with(|top| os::xattr_get(top, name, 8))
    }

    /// Durably sets or removes an attribute that [`AttributeWriter::read_tenant_dir_xattr`] reads.
    pub(crate) fn set_tenant_dir_xattr(&self, id: NodeId, name: &str, value: Option<&[u8]>) -> Result<()> {
        crate::at_once::require_blocking_allowed("a sync")?;
        let tenant_epoch = self.base.tenant_epoch_of(id)?;
        tenant_epoch.top.with(|top| {
            match value {
                Some(value) => os::xattr_set(top, name, value, XattrMode::Set)?,
                None => drop(os::xattr_remove(top, name)?),
            }
            if name == WRITES_XATTR {
                self.base
                    .index
                    .lock()
                    .change_tenant(tenant_epoch.number, |tenant| tenant.writes = writes_from_xattr(value));
            }
            os::sync_file(top)
        })
    }

    /// Returns whether removals keep a tenant's directories and delete only its values.
    pub(crate) fn removals_keep_directories(&self, tenant_dir: NodeId) -> Result<bool> {
        Ok(self.read_tenant_dir_xattr(tenant_dir, KEEP_DIRECTORIES_XATTR)?.is_some())
    }

    /// Sets, durably, whether removals keep a tenant's directories.
    pub(crate) fn set_removals_keep_directories(&self, tenant_dir: NodeId, keeps: bool) -> Result<()> {
        if !self.base.node(tenant_dir).is_tenant_dir {
            let why = format!("only a tenant's directory has {KEEP_DIRECTORIES_XATTR}");
            return Err(Error::new(Kind::NotPermitted, why));
        }
        self.set_tenant_dir_xattr(tenant_dir, KEEP_DIRECTORIES_XATTR, keeps.then_some(b"1"))
    }

    /// Sets, durably, how a tenant's files are written from their next open on.
    pub(crate) fn set_writes(&self, tenant_dir: NodeId, writes: Writes) -> Result<()> {
        let value = (writes != Writes::Auto).then_some(writes.as_str().as_bytes());
        self.set_tenant_dir_xattr(tenant_dir, WRITES_XATTR, value)
    }

    fn set_dir_attr(&self, id: NodeId, set: &SetAttr) -> Result<()> {
        let mut attr = if id == crate::store::base::index::ROOT {
            let before = self.base.index.lock().dir(id)?.attr;
            let mode = set.mode.or_else(|| root_mode_for_group(&before, set.gid?));
            set_root_or_tenant_dir_attr(self.base.disk.tenants_dir(), &SetAttr { mode, ..*set })?
        } else if self.base.index.lock().is_tenant_dir(id.slot()) {
            self.base.tenant_epoch_of(id)?.top.with(|top| set_root_or_tenant_dir_attr(top, set))?
        } else {
            if set.mode.or(set.uid).or(set.gid).is_some() {
                self.mover.create_missing_subdirectory_records(id)?;
                self.records.note_denied_bits(id, self.bits_denied_after(id, set)?)?;
            }
            self.change_record_and_update_usage(id, |file| set_directory_record_attr(file, set))?
        };
        let mut index = self.base.index.lock();
        let dir = index.dir_mut(id)?;
        // The index has more recent times for a directory than its record on the disk has. So keep the index's times,
        // unless this call sets new ones.
        if set.atime == SetTime::Keep {
            attr.atime = dir.attr.atime;
        }
        if set.mtime == SetTime::Keep {
            attr.mtime = dir.attr.mtime;
        }
        dir.attr = attr;
        Ok(())
    }

    /// The permission bits that a directory will deny after a change of its mode or group.
    fn bits_denied_after(&self, id: NodeId, set: &SetAttr) -> Result<u32> {
        let index = self.base.index.lock();
        let own = index.dir(id)?.attr;
        let above = index.dir(index.parent_of(index.get(id)?))?.attr;
        Ok(denied_by(set.mode.unwrap_or(own.mode), set.gid.unwrap_or(own.gid) == above.gid))
    }

    /// Opens the file that stores a linked node's mode, owner, times and extended attributes. `None` for the root
    /// and for tenant directories.
    pub(crate) fn open_record_for_attributes(&self, id: NodeId) -> Result<Option<File>> {
        if id == crate::store::base::index::ROOT || self.base.index.lock().is_tenant_dir(id.slot()) {
            return Ok(None);
        }
        self.lock_key_and_open_record(id).map(|(_, file)| Some(file))
    }

    fn lock_key_and_open_record(&self, id: NodeId) -> Result<(LockedKey<'_>, File)> {
        let is_dir = self.base.index.lock().linked(id)?.dir.is_some();
        if is_dir {
            return self.mover.lock_directory_record(id);
        }
        let gone = || Error::new(Kind::NotFound, "no such key any more");
        let locked = self.records.lock_key(id)?.ok_or_else(gone)?;
        let opened = self.records.open_value_of_locked_key(&locked)?;
        let file = opened.ok_or_else(|| key_not_found_error(&locked.place.key))?.file;
        Ok((locked, file))
    }

    /// Runs `change` on the record of a key or subdirectory, and measures the record's space again. The key is locked
    /// meanwhile, so `change` must not evict. A value in a Mooncake directory must be copied into the store first.
    pub(crate) fn change_record_and_update_usage<T>(
        &self,
        id: NodeId,
        change: impl FnOnce(&File) -> Result<T>,
    ) -> Result<T> {
        let (locked, file) = self.lock_key_and_open_record(id)?;
        self.records.delete_rename_leftover_record(&locked.tenant_epoch, &locked.place)?;
        let done = change(&file).inspect_err(|_| self.base.index.lock().remeasure_later_after_error(id))?;
        self.meter.recount(id, &file)?;
        Ok(done)
    }

    /// Pins and syncs a value, with no deadline, or ends both its pin and any temporary protection from eviction.
    pub(crate) fn set_pinned(&self, id: NodeId, pinned: bool) -> Result<()> {
        let tenant_epoch = self.base.tenant_epoch_of(id)?;
        self.change_value_record_under_lock(
            id,
            "only values can be pinned, not directories",
            |file, mut record| {
                if pinned && !record.pinned {
                    // A value that is protected until a deadline already counts as protected, but not yet as pinned.
                    let is_retained = self.base.index.lock().retained_until(id).is_some();
                    let counted =
                        if is_retained { CountedPins::Pins } else { CountedPins::PinsAndRetentions };
                    let bytes = os::stat(file)?.allocated_bytes();
                    self.quotas.check_pin_limit(&tenant_epoch, file, bytes, counted)?;
                }
                if pinned {
                    record.synced = self.write_out_value(id, file)?;
                }
                // A drive that forgets an unpin would keep the value even after its deletion.
                let must_sync = pinned || record.pinned && self.base.horizon.may_lose_changes_with_drive();
                if must_sync {
                    crate::at_once::require_blocking_allowed("a sync")?;
                }
                if !pinned {
                    self.lifetimes.end_retention(id, file)?;
                }
                record.pinned = pinned;
                self.base.disk.update_record_xattr(file, &record)?;
                {
                    let mut index = self.base.index.lock();
                    if index.linked(id).is_ok() {
                        index.set_pinned(id, pinned)?;
                    }
                }
                self.lifetimes.update_deadline_after_change(id, file)?;
                if must_sync {
                    self.base.horizon.sync_record_or_mark_damaged(id.0, file, |file| os::sync_file(file))?;
                }
                Ok(())
            },
        )
    }

    /// Protects a value from eviction and expiry for at least `seconds`. A later deadline stays, and so does a pin without
    /// a deadline. 0 ends this temporary protection (the retention).
    ///
    /// # Errors
    /// [`Kind::TenantQuota`] if the tenant's limit on protected values would be exceeded.
    pub(crate) fn set_retention(&self, id: NodeId, seconds: u64) -> Result<()> {
        if seconds > 0 {
            self.lifetimes.mark_store_as_having_retentions()?;
        }
        self.change_value_record_under_lock(id, "only values can be retained, not directories", |file, _| {
            self.lifetimes.protect_from_eviction_for(id, file, seconds)
        })
    }

    /// Extends a value's protection from eviction to at least `seconds` from now, if `permit` accepts its file, which is
    /// opened once and not read. Returns false if the key needs the slower [`AttributeWriter::set_retention`] instead.
    pub(crate) fn prolong_retention(
        &self,
        id: NodeId,
        seconds: u64,
        permit: impl FnOnce(&File, Attr) -> Result<()>,
    ) -> Result<bool> {
        if self.lifetimes.retention_seconds_left(id).is_none() || self.base.disk.health().is_failed() {
            return Ok(false);
        }
        let Ok(tenant_epoch) =
            self.base.index.lock().tenant_of(id).map(|tenant| Arc::clone(&tenant.tenant_epoch))
        else {
            return Ok(false);
        };
        let _lease = tenant_epoch.fence.enter(tenant_epoch.epoch)?;
        let Some(locked) = self.records.lock_key_to_change(id)? else { return Ok(false) };
        let Ok(Some(file)) =
            tenant_epoch.dir.open_known(locked.place.current_location_during_rename(&tenant_epoch).path())
        else {
            return Ok(false);
        };
        let attr = os::stat(&file)?;
        if self.base.horizon.may_be_damaged_by_known_write_error(id.0, &file, &attr)? {
            return Ok(false);
        }
        permit(&file, attr)?;
        self.lifetimes.prolong_existing_retention(id, &file, seconds)
    }

    /// Runs `change` on a value's record, while its key is locked and removals of its tenant have to wait. A directory is
    /// refused with the message `refusal`.
    pub(in crate::store) fn change_value_record_under_lock<T>(
        &self,
        id: NodeId,
        refusal: &'static str,
        change: impl FnOnce(&File, Record) -> Result<T>,
    ) -> Result<T> {
        self.mover.ensure_record(id)?;
        let (tenant_epoch, place) = self.records.tenant_epoch_and_record_path(id)?;
        if place.kind == RecordKind::Directory {
            return Err(Error::new(Kind::IsDirectory, refusal));
        }
        let _lease = tenant_epoch.fence.enter(tenant_epoch.epoch)?;
        let locked = self.records.lock_key_to_change(id)?.ok_or_else(|| key_not_found_error(&place.key))?;
        let place = &locked.place;
        match self.records.open_record(&tenant_epoch, place, OpenFor::Read)? {
            RecordLookup::Record(file, _, record) => {
                let done = change(&file, record)
                    .inspect_err(|_| self.base.index.lock().remeasure_later_after_error(id))?;
                // The changed metadata may take a block of its own.
                self.meter.recount(id, &file)?;
                Ok(done)
            }
            _ => Err(key_not_found_error(&place.key)),
        }
    }

    /// If a publication is replacing this node right now, waits until it has finished.
    pub(crate) fn wait_for_publication(&self, id: NodeId) {
        drop(self.records.lock_key(id));
    }

    /// Returns whether a time to live applies to a linked value: its tenant's or its own. A pin does not change the answer.
    pub(crate) fn has_ttl(&self, id: NodeId) -> Result<bool> {
        if self.base.index.lock().tenant_of(id)?.ttl_seconds.is_some() {
            return Ok(true);
        }
        if !self.lifetimes.ttl_tracking_state().is_any_ttl_in_use() {
            return Ok(false);
        }
        self.open_record_for_attributes(id)?.map_or(Ok(false), |file| Ok(own_ttl(&file)?.is_some()))
    }

    /// Durably sets the time to live of a linked value. With `None`, the tenant's time to live applies to it.
    /// Returns whether the value had a time to live of its own before.
    pub(crate) fn set_ttl(&self, id: NodeId, seconds: Option<u64>) -> Result<bool> {
        self.change_value_record_under_lock(
            id,
            "only values can have a time to live, not directories",
            |file, _| {
                let old = own_ttl(file)?;
                let before = os::stat(file)?.allocated_bytes();
                let set = || self.lifetimes.set_ttl_of_staged_or_unlinked(file, seconds).map(drop);
                // A returning drive keeps such a value even if it has expired since.
                if self.records.is_kept(id) { self.base.horizon.change_lastingly(file, set) } else { set() }?;
                // Space is reserved after the write, because only the write shows whether the attribute fits in the
                // inode or takes a block. If the space is refused, the old time to live is restored.
                let grown = os::stat(file)?.allocated_bytes().saturating_sub(before);
                let reserved =
                    self.quotas.reserve_for_attributes(self.base.tenant_epoch_of(id)?.number, grown);
                let _reservation =
                    reserved.or_else(|refusal| write_per_key_ttl(file, old).and(Err(refusal)))?;
                self.meter.recount(id, file)?;
                self.lifetimes.update_deadline_after_change(id, file)?;
                Ok(old.is_some())
            },
        )
    }

    /// Checks that a pinned value has not grown in place beyond the limit on pinned bytes. If it has, unpins the value,
    /// which is kept, and fails with [`Kind::TenantQuota`]. A protection with a deadline that no longer fits ends silently.
    pub(in crate::store) fn unpin_and_fail_if_over_pin_limit(&self, id: NodeId, file: &File) -> Result<()> {
        self.quotas.fail_if_growth_cost_value_its_pin(id)?;
        // Filesystems allocate blocks ahead of a writer, so count no more than the file's length rounded up to a
        // block.
        let attr = os::stat(file)?;
        let bytes = attr.allocated_bytes().min(attr.size_bytes.next_multiple_of(4096));
        self.lifetimes.end_retention_if_growth_over_limit(id, file, bytes)?;
        let Err(e) = self.quotas.check_pin_limit_for_growth(id, attr.uid, bytes) else { return Ok(()) };
        log::warn!("a pinned value grew in place and was unpinned: {e}");
        self.base.writes.note_unpinned_for_growth(id);
        self.set_pinned(id, false)?;
        Err(e.context("the value is kept, but no longer pinned"))
    }
}

/// Returns whether two records have the same `user.` extended attributes, ignoring the one that holds the record
/// metadata.
pub fn have_same_attributes(one: &File, other: &File) -> Result<bool> {
    let set_on = |file| -> Result<BTreeMap<_, _>> {
        Ok(attributes_of(file)?.into_iter().filter(|(name, _)| name != record::XATTR).collect())
    };
    Ok(set_on(one)? == set_on(other)?)
}

/// Applies attribute changes to an open file or directory. Owner first: changing it drops set-id bits.
pub fn apply(fd: impl std::os::fd::AsFd, set: &SetAttr) -> Result<()> {
    if set.uid.is_some() || set.gid.is_some() {
        os::chown(&fd, set.uid, set.gid)?;
    }
    if let Some(mode) = set.mode {
        os::chmod(&fd, mode)?;
    }
    if set.atime != SetTime::Keep || set.mtime != SetTime::Keep {
        os::set_times(&fd, set.atime, set.mtime)?;
    }
    Ok(())
}

/// Applies attribute changes to the record of a directory. Returns the attributes that it then has.
fn set_directory_record_attr(record: &File, set: &SetAttr) -> Result<DirAttr> {
    // chown clears the set-id bits of a file, but not of a directory. A directory's record is a file, so set
    // the mode again after changing the owner.
    let changes_owner = set.uid.is_some() || set.gid.is_some();
    let kept = if changes_owner { Some(os::stat(record)?.mode & 0o7777) } else { None };
    apply(record, &SetAttr { mode: set.mode.or(kept), ..*set })?;
    Ok(DirAttr::of(&os::stat(record)?))
}

/// Applies attribute changes to the mount's root or a tenant's directory. Returns the attributes that the
/// mount then shows.
fn set_root_or_tenant_dir_attr(top: &os::Dir, set: &SetAttr) -> Result<DirAttr> {
    apply(top, &SetAttr { mode: None, ..*set })?;
    set.mode.map_or(Ok(()), |mode| set_root_or_tenant_dir_mode(top, mode))?;
    shown_attr_of_root_or_tenant_dir(top)
}
