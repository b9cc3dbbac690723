//! A get: from a node of the index to its open, validated record.
//!
//! [`Store::open_value`] has the steps: refuse a key that a removal hides, verify the checksum once after an unclean stop, lock the key,
//! open the record, check its time to live, and count the use. A record that is missing or invalid is a miss, and leaves the index.

use std::fs::File;
use std::sync::Arc;

use crate::error::Result;
use crate::format::legacy::Span;
use crate::os::{self, Attr};
use crate::store::Store;
use crate::store::evict::Opener;
use crate::store::index::NodeId;
use crate::store::index::home::TenantEpoch;
use crate::store::key_locks::KeyGuard;
use crate::store::record_file::{RecordLookup, RecordPath};

/// Where a value stands, and what keeps it there.
pub(in crate::store) type LockedPlace<'a> = (Arc<TenantEpoch>, RecordPath, KeyGuard<'a>);

/// A value that was opened to be read.
#[derive(Debug)]
pub struct OpenValue {
    /// The file that holds it.
    pub file: File,
    /// Attributes; the size is the value's.
    pub attr: Attr,
    /// Where in the file it is, where that is not all of it.
    pub span: Option<Span>,
}

impl From<(File, Attr)> for OpenValue {
    fn from((file, attr): (File, Attr)) -> OpenValue {
        OpenValue { file, attr, span: None }
    }
}

impl Store {
    /// Opens a value for reading: validated, and counted as a touch. `None` when the key is gone, or its time is over.
    pub fn open_value(&self, id: NodeId, opener: Option<Opener>) -> Result<Option<OpenValue>> {
        self.open_and_count(id, opener, true)
    }

    /// Opens a value for another purpose than a get, such as an overwrite. That is a use of the key, and no hit.
    pub(crate) fn open_without_hit(&self, id: NodeId, opener: Option<Opener>) -> Result<Option<OpenValue>> {
        self.open_and_count(id, opener, false)
    }

    fn open_and_count(&self, id: NodeId, opener: Option<Opener>, is_hit: bool) -> Result<Option<OpenValue>> {
        if self.is_hidden(id) {
            return Ok(None);
        }
        self.verify_first(id)?;
        let Some((home, place, _key)) = self.lock_place(id)? else { return Ok(None) };
        let opened = self.open_kept(&home, &place, id)?;
        if let Some(OpenValue { file, attr, span: None }) = &opened
            && self.is_over(id, file, attr)?
        {
            return Ok(None);
        }
        if let Some(value) = &opened {
            let mut index = self.index.lock();
            index.opened(id, opener, Some(value.attr.size_bytes));
            if is_hit {
                self.count_hit_locked(&index, id, place.name);
            }
        }
        Ok(opened)
    }

    /// The home and place of a linked node with its name locked: neither the name nor its file moves meanwhile.
    /// `None` when the node is gone.
    pub(in crate::store) fn lock_place(&self, id: NodeId) -> Result<Option<LockedPlace<'_>>> {
        loop {
            let Ok((home, place)) = self.place_of(id) else { return Ok(None) };
            let lock = self.keys.lock_now(&home, &place)?;
            let index = self.index.lock();
            if index.linked(id).is_err() {
                return Ok(None);
            }
            // A rename that was faster took the file to another name.
            if index.key_of(id.slot()).is_ok_and(|k| k == place.key) {
                return Ok(Some((home, place, lock)));
            }
        }
    }

    /// The home and place of a linked node below a tenant directory.
    pub(in crate::store) fn place_of(&self, id: NodeId) -> Result<(Arc<TenantEpoch>, RecordPath)> {
        let index = self.index.lock();
        let node = index.linked(id)?;
        let home = Arc::clone(&index.tenant_of(id)?.home);
        let key = index.key_of(id.slot())?;
        Ok((Arc::clone(&home), RecordPath::new(&home, key, node.kind)))
    }

    /// Opens a linked value whose name is locked, from its record or from the attached directory.
    pub(in crate::store) fn open_kept(
        &self,
        home: &TenantEpoch,
        place: &RecordPath,
        id: NodeId,
    ) -> Result<Option<OpenValue>> {
        if self.is_attached(id) {
            return self.open_attached(home, place, id);
        }
        Ok(self.open_or_forget(home, place, id, false)?.map(OpenValue::from))
    }

    /// Opens the record of a linked node; a key whose record is gone or invalid leaves the index: it is a miss.
    pub(in crate::store) fn open_or_forget(
        &self,
        home: &TenantEpoch,
        place: &RecordPath,
        id: NodeId,
        write: bool,
    ) -> Result<Option<(File, Attr)>> {
        if !write && let Some(found) = self.open_nearby(home, &place.standing(home), id)? {
            return Ok(Some(found));
        }
        match self.open_record(home, place, write)? {
            RecordLookup::Record(file, attr, _) => {
                self.note_handle(id, &file);
                self.note_valid(id, &attr);
                return Ok(Some((file, attr)));
            }
            RecordLookup::Invalid(why) => self.set_aside(home, place, why)?,
            RecordLookup::Absent => {
                log::warn!("the record of {} vanished from the store; it is a miss now", place.key)
            }
            RecordLookup::OtherKey => {}
        }
        self.forget_linked(id);
        Ok(None)
    }

    /// A key that has no record any more leaves the index, and whoever caches it is told.
    pub(in crate::store) fn forget_linked(&self, id: NodeId) {
        let gone = {
            let mut index = self.index.lock();
            let gone = index.linked(id).ok().map(|n| (n.parent, n.name.clone()));
            gone.map(|(parent, name)| (index.id_of(parent), name, index.unlink(id, os::Timespec::now())))
        };
        if let Some((parent, name, _)) = gone {
            self.events.gone(parent, &name, id);
        }
    }
}
