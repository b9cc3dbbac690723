//! The file `open-files`: the files that programs have open, for the next daemon. It names each by its file handle, since a
//! deleted file has no other name.
//!
//! The list is a hint. It is rewritten in the background while files stay open, and at a stop. Only the list of a stop is complete,
//! and a checkpoint that holds values being edited is valid only with it.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fs::File;
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::Survivors;
use super::adopted::FuseInodesHoldingFileOpen;
use super::descriptors::OpenFile;
use super::puts::MountStage;
use crate::config::Durability;
use crate::error::Result;
use crate::format::layout;
use crate::os;
use crate::os::OpenFor;
use crate::store::base::index::NodeId;
use crate::store::base::root::root_file::write_root_file;
use crate::store::base::threads::chore::OccasionalBackgroundTask;
use crate::sync::Mutex;

/// The time between two polls of the mount's open files. A file is listed once two polls in a row have seen it.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// After a poll of the open files, the next waits at least this many times its duration. That matters with very many files.
const POLL_PAUSE_TO_DURATION_RATIO: u32 = 20;

/// The JSON content of the file `open-files`, which tells the next daemon what programs have open.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct OpenFileList {
    /// The handle of the data directory. In a copy of the store it differs, and the other handles are invalid.
    data: Vec<u8>,
    /// The ID of the clean stop that wrote the list; `None` if a running daemon wrote it.
    pub(super) stop: Option<u128>,
    pub(super) files: Vec<(Vec<u8>, FuseInodesHoldingFileOpen)>,
    /// The deleted records that clients keep open through passed descriptors: each one's file handle and its tenant's name.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) lent: BTreeSet<(Vec<u8>, String)>,
}

impl OpenFileList {
    fn is_empty(&self) -> bool {
        self.files.is_empty() && self.lent.is_empty()
    }
}

/// A file that the mount has open.
struct FileOpenInMount {
    id: NodeId,
    file: Arc<File>,
    holders: FuseInodesHoldingFileOpen,
}

/// The state of the background polls that keep `open-files` up to date.
pub(super) struct OpenFilePollState {
    chore: OccasionalBackgroundTask,
    last: Mutex<LastPoll>,
    /// What the mount had open when it ended.
    at_end: Mutex<Option<Arc<[FileOpenInMount]>>>,
}

tables!(OpenFilePollState { last } except { at_end });

#[derive(Default)]
struct LastPoll {
    seen: HashSet<NodeId>,
    /// The content of `open-files`, once this daemon has written or deleted that file.
    written: Option<OpenFileList>,
    rests_until: Option<Instant>,
    /// The store is being closed, so no further poll may start.
    is_final: bool,
}

tables!(LastPoll { seen } except { written });

impl OpenFilePollState {
    pub(super) fn new() -> OpenFilePollState {
        OpenFilePollState {
            chore: OccasionalBackgroundTask::new("fencefs-open"),
            last: Mutex::default(),
            at_end: Mutex::default(),
        }
    }
}

impl Survivors {
    /// Reads the list of open files that the last daemon left. An unusable one counts as empty.
    pub(super) fn read_open_file_list(&self) -> OpenFileList {
        let file = self.base.root.dir.open_file(layout::OPEN_FILES_HINT_FILE, OpenFor::Read).ok().flatten();
        let list =
            file.and_then(|file| serde_json::from_slice::<OpenFileList>(&os::read_all(&file).ok()?).ok());
        let data = self.records.any_length_file_handle_of(self.base.disk.data_dir());
        list.filter(|list| Some(&list.data) == data.as_ref()).unwrap_or_default()
    }

    /// Remembers the mount's open files and unfinished puts, before the mount ends and drops its tables of them.
    pub(crate) fn snapshot_open_files_at_mount_end(&self) {
        *self.listing.at_end.lock() = Some(self.files_open_in_mount());
        self.fetch_puts(MountStage::Ending);
    }

    fn files_open_in_mount(&self) -> Arc<[FileOpenInMount]> {
        let at_end = self.listing.at_end.lock().clone();
        let Some(mount) = self.open_files_of_fuse_mount().filter(|_| at_end.is_none()) else {
            return at_end.unwrap_or_default();
        };
        let open = |OpenFile { id, file, can_read }| FileOpenInMount {
            id,
            file,
            holders: FuseInodesHoldingFileOpen {
                can_read,
                ..FuseInodesHoldingFileOpen::single(mount.holder(id))
            },
        };
        mount.open_files().into_iter().map(open).collect()
    }

    /// Starts a poll of the open files on its own thread, unless the last one is recent or there is nothing to do.
    pub(in crate::store) fn poll_open_files_when_due(self: &Arc<Self>) {
        self.listing.chore.start_if_due(POLL_INTERVAL, || {
            let last = self.listing.last.lock();
            let is_resting = last.is_final || last.rests_until.is_some_and(|until| Instant::now() < until);
            let is_idle = || {
                last.written.as_ref().is_some_and(OpenFileList::is_empty)
                    && self.base.index.lock().loans.has_nothing_to_poll()
                    && self.is_empty()
                    && self.files_open_in_mount().is_empty()
            };
            let survivors = (!is_resting && !is_idle()).then(|| Arc::clone(self))?;
            Some(move || survivors.poll_open_files())
        });
    }

    /// Stops tracking the inherited files that were closed, and saves the list of open files for the next daemon.
    pub(in crate::store) fn poll_open_files(&self) {
        // This is slow only once, after a large removal, so it is not timed: it must not lengthen the pause between polls.
        self.records.account_for_open_removed_records();
        let begin = Instant::now();
        self.release_closed_and_count_unlinked();
        let open = self.files_open_in_mount();
        let mut last = self.listing.last.lock();
        let seen = std::mem::replace(&mut last.seen, open.iter().map(|it| it.id).collect());
        let (list, _) = self.build_open_file_list(open.iter().filter(|it| seen.contains(&it.id)), None);
        last.rests_until = Some(Instant::now() + begin.elapsed() * POLL_PAUSE_TO_DURATION_RATIO);
        if last.written.as_ref() == Some(&list) {
            return;
        }
        match self.write_open_file_list(&list) {
            Ok(()) => last.written = Some(list),
            // The last daemon's list lacks this daemon's FUSE inodes, so delete it: the next daemon must not trust it.
            Err(_)
                if last.written.is_none()
                    && self.base.root.dir.unlink(layout::OPEN_FILES_HINT_FILE).is_ok() =>
            {
                last.written = Some(OpenFileList::default())
            }
            Err(e) => log::debug!("cannot list the open files: {e}"),
        }
    }

    /// Ends the polls of open files: waits for the one under way, and stops tracking the inherited files that were closed.
    pub(in crate::store) fn stop_polling_open_files(&self) {
        self.listing.last.lock().is_final = true;
        self.listing.chore.join();
        self.release_closed_and_count_unlinked();
    }

    /// Saves the list of open files for the clean stop with this ID. Returns the values being edited that it names.
    pub(in crate::store) fn save_open_files_at_stop(&self, stop: u128) -> HashSet<NodeId> {
        let edits = self.base.writes.all().into_iter().filter(|write| write.staged_by.is_none());
        let edits: Vec<_> = edits
            .map(|it| FileOpenInMount {
                id: it.node,
                file: it.file,
                holders: FuseInodesHoldingFileOpen::default(),
            })
            .collect();
        let (list, listed) =
            self.build_open_file_list(self.files_open_in_mount().iter().chain(&edits), Some(stop));
        if let Err(e) = self.write_open_file_list(&list) {
            log::warn!(
                "cannot list the open files, so the next daemon does not count those that are deleted: {e}"
            );
            return HashSet::new();
        }
        let is_found = |edit: &&FileOpenInMount| {
            listed.contains(&edit.id) && self.linked_node_of_record(&edit.file) == Some(edit.id)
        };
        edits.iter().filter(is_found).map(|edit| edit.id).collect()
    }

    /// Lists the `open` files and those inherited from an earlier daemon. Also returns the listed nodes among `open`.
    fn build_open_file_list<'a>(
        &self,
        open: impl Iterator<Item = &'a FileOpenInMount>,
        stop: Option<u128>,
    ) -> (OpenFileList, HashSet<NodeId>) {
        let mut files = BTreeMap::<_, FuseInodesHoldingFileOpen>::new();
        let mut listed = HashSet::new();
        for FileOpenInMount { id, file, holders } in open {
            // A file of the legacy directory may be on another filesystem, where a handle means something else.
            let is_own = os::stat(&**file).is_ok_and(|attr| attr.dev == self.device);
            let Some(handle) = self.records.any_length_file_handle_of(&**file).filter(|_| is_own) else {
                continue;
            };
            files.entry(handle).or_default().add(holders);
            listed.insert(*id);
        }
        let mount = self.open_files_of_fuse_mount();
        for (id, survivor) in self.all() {
            let Some(handle) = self.records.any_length_file_handle_of(&*survivor.file) else { continue };
            let holders = files.entry(handle).or_default();
            holders.add(&survivor.holders);
            // A program may reopen the key just before a crash, so list this daemon's FUSE inode for it as open already.
            if stop.is_none() && self.base.index.lock().linked(id).is_ok() {
                holders.add(&FuseInodesHoldingFileOpen::single(
                    mount.as_ref().and_then(|mount| mount.holder(id)),
                ));
            }
        }
        let data = self.records.any_length_file_handle_of(self.base.disk.data_dir()).unwrap_or_default();
        let held = self.records.deleted_records_still_open().into_iter();
        let lent = held.filter_map(|(loan, tenant, _)| Some((loan.handle.to_bytes(), tenant?.to_string())));
        (OpenFileList { data, stop, files: files.into_iter().collect(), lent: lent.collect() }, listed)
    }

    fn write_open_file_list(&self, list: &OpenFileList) -> Result<()> {
        if list.is_empty() {
            return self.base.root.dir.unlink(layout::OPEN_FILES_HINT_FILE).map(drop);
        }
        // No sync: no file stays open through a power loss, and a start without the last stop's list scans the store.
        write_root_file(
            &self.base.root.dir,
            layout::OPEN_FILES_HINT_FILE,
            &serde_json::to_vec(list).unwrap_or_default(),
            Durability::Rename,
        )
    }
}
