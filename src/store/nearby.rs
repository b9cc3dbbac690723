//! Reading a record without walking to it.
//!
//! Two directories lead to a record, each as cold as the record itself. Where the kernel knows the path by heart, that is the way.
//! Otherwise the file is opened by its handle, and only without one by its path. Whichever way it came, it is judged as any.

use std::fs::File;
use std::os::fd::AsFd;
use std::time::Duration;

use super::Store;
use super::index::NodeId;
use super::index::home::TenantEpoch;
use super::record_file::{RecordLookup, RecordPath, judge};
use crate::at_once::{at_once, may_wait};
use crate::error::Result;
use crate::os::{Attr, Dir, FileHandle, Handles, Pace};

/// Less than a fast SSD takes for one read.
const BRIEF_OPEN: Duration = Duration::from_micros(40);

/// What opens files by their handles, and whether they were in memory lately.
pub(in crate::store) struct Nearby {
    handles: Handles,
    pub(in crate::store) pace: Pace,
}

impl Nearby {
    pub(in crate::store) fn on(data: &Dir) -> Nearby {
        Nearby { handles: Handles::on(data), pace: Pace::new(BRIEF_OPEN) }
    }

    /// The handle of an open file or directory, where it has one that is of use.
    pub(in crate::store) fn handle_of(&self, file: impl AsFd) -> FileHandle {
        self.handles.of(file)
    }
}

impl Store {
    /// Whether a change of this node is likely to wait: its record is not in memory, or another thread holds its key.
    pub fn is_cold(&self, id: NodeId) -> bool {
        {
            let index = self.index.lock();
            let is_value = index.linked(id).is_ok_and(|node| node.dir.is_none());
            // A value that was just written is in memory, and a put need not pay for the probe.
            if !is_value || index.is_in_use(id) || index.order.is_fresh(id.slot()) {
                return false;
            }
        }
        let probe = || match self.lock_place(id)? {
            Some((home, place, _key)) => Ok(home.dir.open_known(place.path())?.is_none()),
            None => Ok(false),
        };
        at_once(probe).unwrap_or(true)
    }

    /// Opens the record of a linked value whose name is locked; `None` where it has to be looked for by its path.
    pub(in crate::store) fn open_nearby(
        &self,
        home: &TenantEpoch,
        place: &RecordPath,
        id: NodeId,
    ) -> Result<Option<(File, Attr)>> {
        match home.dir.open_known(place.path()) {
            Ok(Some(file)) => judged(file, home, place),
            Ok(None) => self.open_by_handle(home, place, id),
            // What stands in its place is judged by whoever goes there.
            Err(_) => Ok(None),
        }
    }

    /// The same, where the kernel does not know the path by heart.
    pub(in crate::store) fn open_by_handle(
        &self,
        home: &TenantEpoch,
        place: &RecordPath,
        id: NodeId,
    ) -> Result<Option<(File, Attr)>> {
        let handle = self.index.lock().linked(id)?.handle;
        if !handle.is_known() || !self.nearby.pace.is_quick() {
            may_wait()?;
        }
        let found = self.nearby.pace.of(|| match self.nearby.handles.open(handle)? {
            Some(file) => judged(file, home, place),
            None => Ok(None),
        });
        if matches!(found, Ok(None)) {
            may_wait()?;
        }
        found
    }

    /// Has no key lead to a file any more.
    pub(in crate::store) fn forget_handle(&self, file: &File) {
        let handle = self.nearby.handle_of(file);
        self.index.lock().forget_handle(handle);
    }

    /// Notes the handle of a linked value's file.
    pub(in crate::store) fn note_handle(&self, id: NodeId, file: &File) {
        let handle = self.nearby.handle_of(file);
        if let Ok(node) = self.index.lock().get_mut(id) {
            node.handle = handle;
        }
    }
}

fn judged(file: File, home: &TenantEpoch, place: &RecordPath) -> Result<Option<(File, Attr)>> {
    Ok(match judge(file, home, place.digest)? {
        // One that is open still may have lost its name.
        (RecordLookup::Record(file, attr, record), Some(key))
            if key == place.key && record.kind == place.kind && attr.named =>
        {
            Some((file, attr))
        }
        _ => None,
    })
}
