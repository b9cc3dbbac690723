//! Changing what a record says about its key: mode, owner, times, pin and user attributes.

use std::collections::BTreeMap;
use std::fs::File;
use std::sync::Arc;

use super::inherit::attributes_of;
use super::publish::Owner;
use crate::error::{Error, Kind, Result};
use crate::format::record::{self, Record};
use crate::key::RecordKind;
use crate::os::{self, Attr, RenameHow, SetTime};
use crate::store::Store;
use crate::store::index::home::TenantEpoch;
use crate::store::index::{DirAttr, NodeId, NodeState};
use crate::store::namespace::top_mode::{set_top_mode, top_attr};
use crate::store::record_file::{RecordLookup, RecordPath, absent};

pub(crate) use super::inherit::PIN;
pub use super::inherit::copy_attributes;

/// Changes of attributes; `None` leaves one as it is.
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
    /// The owner, group and permission bits that `attr` has.
    pub fn guard_of(attr: &Attr) -> SetAttr {
        let (mode, uid, gid) = (Some(attr.mode & 0o7777), Some(attr.uid), Some(attr.gid));
        SetAttr { mode, uid, gid, atime: SetTime::Keep, mtime: SetTime::Keep }
    }
}

impl Store {
    /// Changes attributes of a linked node.
    pub fn set_attr(&self, id: NodeId, set: &SetAttr) -> Result<()> {
        let is_dir = self.index.lock().linked(id)?.dir.is_some();
        if is_dir {
            return self.set_dir_attr(id, set);
        }
        self.migrate(id)?;
        let (home, place) = self.place_of(id)?;
        let _lease = home.fence.enter(home.epoch)?;
        let (_, place, _key) = self.lock_place(id)?.ok_or_else(|| absent(&place.key))?;
        let opened = self.open_or_forget(&home, &place, id, false)?;
        let (file, _) = opened.ok_or_else(|| absent(&place.key))?;
        apply(&file, set)?;
        if set.mtime == SetTime::Keep { Ok(()) } else { self.note_change(id, &file) }
    }

    fn set_dir_attr(&self, id: NodeId, set: &SetAttr) -> Result<()> {
        let mut attr = if id == crate::store::index::ROOT {
            set_top_attr(self.disk.tenants(), set)?
        } else if self.index.lock().is_tenant_dir(id.slot()) {
            let home = Arc::clone(&self.index.lock().tenant_of(id)?.home);
            home.top.with(|top| set_top_attr(top, set))?
        } else {
            if set.mode.or(set.uid).or(set.gid).is_some() {
                self.record_subdirectories(id)?;
            }
            let file = self.directory_record(id)?;
            // A change of owner takes the set-id bits from a file, as this record is, and leaves a directory its own.
            let changes_owner = set.uid.is_some() || set.gid.is_some();
            let kept = if changes_owner { Some(os::stat(&file)?.mode & 0o7777) } else { None };
            apply(&file, &SetAttr { mode: set.mode.or(kept), ..*set })?;
            DirAttr::of(&os::stat(&file)?)
        };
        let mut index = self.index.lock();
        let dir = index.dir_mut(id)?;
        // The disk's times are behind those in memory, unless they were set just now.
        if set.atime == SetTime::Keep {
            attr.atime = dir.attr.atime;
        }
        if set.mtime == SetTime::Keep {
            attr.mtime = dir.attr.mtime;
        }
        dir.attr = attr;
        Ok(())
    }

    /// The record file of a directory; an implied directory gets one.
    pub(in crate::store) fn directory_record(&self, id: NodeId) -> Result<File> {
        let (home, place) = self.place_of(id)?;
        let _lease = home.fence.enter(home.epoch)?;
        let (place, _key) = loop {
            let (_, place, key) = self.lock_place(id)?.ok_or_else(|| absent(&place.key))?;
            if let RecordLookup::Record(file, _, _) = self.open_record(&home, &place, false)? {
                return Ok(file);
            }
            if !home.relocation.blocks(&place.key, place.kind) {
                break (place, key);
            }
            drop(key);
            self.have_followed(&home, usize::MAX)?;
        };
        self.record_directory_at(id, &home, &place)
    }

    /// Gives an implied directory its record. Nothing else may change its key meanwhile.
    pub(in crate::store) fn record_directory_at(
        &self,
        id: NodeId,
        home: &TenantEpoch,
        place: &RecordPath,
    ) -> Result<File> {
        let name = format!("{}.{}", place.digest, self.disk.next_serial());
        let made = self.make_directory_record(id, (home, place), &name);
        if made.is_err() {
            // After the rename it has that name no more.
            self.disk.staging().unlink(&name)?;
        }
        made
    }

    fn make_directory_record(
        &self,
        id: NodeId,
        (home, place): (&TenantEpoch, &RecordPath),
        name: &str,
    ) -> Result<File> {
        let attr = self.index.lock().dir(id)?.attr;
        let file = self.disk.staging().create_file(name, attr.mode)?;
        self.disk.own(&file, attr.uid, attr.gid)?;
        if attr.mode & 0o7000 != 0 {
            os::chmod(&file, attr.mode & 0o7777)?;
        }
        let record = home.record(RecordKind::Directory, place.key.clone());
        self.write_record(&file, &record)?;
        let shard = self.ensure_shard(home, place.digest)?;
        if self.durable() {
            os::sync_file(&file)?;
        }
        let Attr { blocks, ino, .. } = os::stat(&file)?;
        self.disk.staging().rename(name, &shard, place.digest.to_string(), RenameHow::Replace)?;
        home.known.add(place.digest, ino);
        {
            let mut index = self.index.lock();
            index.set_blocks(id, blocks)?;
            index.dir_mut(id)?.recorded = true;
        }
        if self.durable() {
            shard.sync()?;
        }
        Ok(file)
    }

    /// The file that keeps a linked node's attributes and user attributes; `None` for the root and tenant directories.
    pub fn attribute_file(&self, id: NodeId) -> Result<Option<File>> {
        {
            let index = self.index.lock();
            if id == crate::store::index::ROOT || index.is_tenant_dir(id.slot()) {
                return Ok(None);
            }
            if index.linked(id)?.dir.is_some() {
                drop(index);
                return self.directory_record(id).map(Some);
            }
        }
        let gone = || Error::new(Kind::NotFound, "no such key any more");
        let (home, place, _key) = self.lock_place(id)?.ok_or_else(gone)?;
        let opened = self.open_kept(&home, &place, id)?;
        Ok(Some(opened.ok_or_else(|| absent(&place.key))?.file))
    }

    /// Pins or unpins a linked value, durably.
    pub fn set_pinned(&self, id: NodeId, pinned: bool) -> Result<()> {
        let home = self.home_of(id)?;
        self.change_value(id, "only values can be pinned, not directories", |file, mut record| {
            if pinned && !record.pinned {
                self.room_to_pin(&home, file, os::stat(file)?.allocated_bytes())?;
            }
            record.pinned = pinned;
            self.update_record(file, &record)?;
            {
                let mut index = self.index.lock();
                if index.linked(id).is_ok() {
                    index.set_pinned(id, pinned)?;
                }
            }
            self.note_change(id, file)
        })
    }

    /// Changes what the record of a linked value says of it, admitted and under the key's lock; a directory is refused
    /// with this sentence.
    pub(in crate::store) fn change_value<T>(
        &self,
        id: NodeId,
        refusal: &'static str,
        change: impl FnOnce(&File, Record) -> Result<T>,
    ) -> Result<T> {
        self.migrate(id)?;
        let (home, place) = self.place_of(id)?;
        if place.kind == RecordKind::Directory {
            return Err(Error::new(Kind::IsDirectory, refusal));
        }
        let _lease = home.fence.enter(home.epoch)?;
        let (_, place, _key) = self.lock_place(id)?.ok_or_else(|| absent(&place.key))?;
        match self.open_record(&home, &place, false)? {
            RecordLookup::Record(file, _, record) => {
                let done = change(&file, record)?;
                // What the record says may take a block of its own.
                self.recount(id, &file)?;
                Ok(done)
            }
            _ => Err(absent(&place.key)),
        }
    }

    /// Waits for a publication that is replacing a node at this moment.
    pub(crate) fn wait_for_publication(&self, id: NodeId) {
        drop(self.lock_place(id));
    }

    /// Whether a linked node is pinned.
    pub fn is_pinned(&self, id: NodeId) -> bool {
        self.index.lock().get(id).is_ok_and(|n| n.pinned && n.state == NodeState::Linked)
    }
}

/// Whether programs have set the same attributes on two records.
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

/// The same for the root or a tenant; what it shows then.
fn set_top_attr(top: &os::Dir, set: &SetAttr) -> Result<DirAttr> {
    apply(top, &SetAttr { mode: None, ..*set })?;
    set.mode.map_or(Ok(()), |mode| set_top_mode(top, mode))?;
    top_attr(top)
}

impl From<&Attr> for Owner {
    fn from(a: &Attr) -> Self {
        Owner { mode: a.mode & 0o7777, uid: a.uid, gid: a.gid }
    }
}
