//! Opening a record with as few disk reads as a plain file takes.
//!
//! Two shard directories lead to a record, each as cold as the record itself. So the file is opened by its path only if the dentries are
//! cached, else by its file handle. A long key puts the record attribute into a block of its own. So the attribute is read only if the
//! file has changed since the daemon last wrote or validated it ([`Stamp`]).

use std::fs::File;
use std::os::fd::AsFd;
use std::time::Duration;

use super::Store;
use super::index::NodeId;
use super::index::home::TenantEpoch;
use super::index::node::Stamp;
use super::record_file::{RecordLookup, RecordPath, judge_as};
use crate::at_once::{at_once, may_wait};
use crate::error::Result;
use crate::os::{self, Attr, Dir, FileHandle, Handles, Pace, Timespec};

/// Less than a fast SSD takes for one read.
const BRIEF_OPEN: Duration = Duration::from_micros(40);

/// What opens files by their handles, and whether they were in memory lately.
pub(in crate::store) struct Nearby {
    handles: Handles,
    pub(in crate::store) pace: Pace,
    /// When the checkpoint was written. It vouches for the records that have not changed since.
    stopped_at: Timespec,
}

impl Nearby {
    pub(in crate::store) fn on(data: &Dir, stopped_at: Timespec) -> Nearby {
        Nearby { handles: Handles::on(data), pace: Pace::new(BRIEF_OPEN), stopped_at }
    }

    /// The handle of an open file or directory, where it has one that is of use.
    pub(in crate::store) fn handle_of(&self, file: impl AsFd) -> FileHandle {
        self.handles.of(file)
    }
}

impl Store {
    /// Whether a value is so large that deleting it takes milliseconds, since its cached pages are dropped one by one.
    pub(crate) fn is_large(&self, id: NodeId) -> bool {
        const LARGE_BYTES: u64 = 16 << 20;
        self.index.lock().get(id).is_ok_and(|node| node.blocks * 512 > LARGE_BYTES)
    }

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
            Ok(Some(file)) => self.validated(file, home, place, id),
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
            Some(file) => self.validated(file, home, place, id),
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

    /// Notes that a file with these attributes is the valid record of a node.
    pub(in crate::store) fn note_valid(&self, id: NodeId, attr: &Attr) {
        if let Ok(node) = self.index.lock().get_mut(id) {
            node.stamp = Stamp::of(attr);
        }
    }

    /// The file with its attributes, if it is the record of this node.
    fn validated(
        &self,
        file: File,
        home: &TenantEpoch,
        place: &RecordPath,
        id: NodeId,
    ) -> Result<Option<(File, Attr)>> {
        let attr = os::stat(&file)?;
        // A file that is still open elsewhere is found by its handle after it has lost its name.
        if !attr.named {
            return Ok(None);
        }
        if self.is_known_valid(id, &file, &attr)? {
            return Ok(Some((file, attr)));
        }
        Ok(match judge_as(file, attr, home, place.digest)? {
            (RecordLookup::Record(file, attr, record), Some(key))
                if key == place.key && record.kind == place.kind =>
            {
                self.note_valid(id, &attr);
                Some((file, attr))
            }
            _ => None,
        })
    }

    fn is_known_valid(&self, id: NodeId, file: &File, attr: &Attr) -> Result<bool> {
        let (stamp, handle) = self.index.lock().linked(id).map(|node| (node.stamp, node.handle))?;
        if stamp != Stamp::NONE {
            return Ok(stamp == Stamp::of(attr));
        }
        Ok(attr.ctime < self.nearby.stopped_at && handle.is_known() && handle == self.nearby.handle_of(file))
    }
}
