//! Power losses, and syncs that fail. After a failed sync of the filesystem, the disk has lost all that was not synced. After a failed sync
//! of one file, only that value is lost.

use std::os::unix::fs::FileExt;

use super::Verdict;
use super::actions::node;
use super::checks::require;
use super::disk::Injector;
use super::model::{Entry, Model};
use super::steps::{AfterFailure, Path};
use super::world::World;
use crate::error::Result;
use crate::os::OpenFor;
use crate::os::{self, SetTime};
use crate::store::SyncScope;
use crate::store::base::disk::horizon::is_marked_synced;
use crate::store::record_file::RecordLookup;

impl World<'_> {
    /// Damages every value that is not known to be on the disk, and has the next sync fail. Returns their paths.
    pub(super) fn lose_writes(&self) -> Vec<Path> {
        let store = self.store();
        let damage = |path: &Path| -> Result<bool> {
            let id = node(store, path)?;
            let (tenant_epoch, place) = store.records.tenant_epoch_and_record_path(id)?;
            let RecordLookup::Record(file, attr, _) =
                store.records.open_record(&tenant_epoch, &place, OpenFor::ReadWrite)?
            else {
                return Ok(false);
            };
            let is_recent = !store.horizon.was_created_before_last_sync(&file)
                || !store.horizon.is_before_last_sync(attr.mtime);
            if store.records.is_attached(id) || !is_recent || is_marked_synced(&file)? {
                return Ok(false);
            }
            // Overwrite the first byte, and keep the mtime. On a full disk, a value that begins with a hole stays intact.
            if attr.size_bytes > 0 && file.write_all_at(b"?", 0).is_ok() {
                os::set_times(&file, SetTime::Keep, SetTime::At(attr.mtime))?;
            }
            Ok(true)
        };
        let values = self.model.tree.iter().filter(|(_, entry)| **entry != Entry::Dir).map(|(path, _)| path);
        let damaged = values.filter(|path| damage(path).unwrap()).cloned().collect();
        let _injector = Injector::start(None, Some(("syncfs", libc::EIO)));
        assert_eq!(store.horizon.sync_filesystem_and_save_time().unwrap_err().errno(), libc::EIO);
        damaged
    }

    /// Closes all files, and tears the new values that are not on the disk. Returns the paths of those that may go.
    pub(super) fn tear_unsynced_values(&mut self) -> std::result::Result<Vec<Path>, String> {
        self.writers.fill_with(|| None);
        self.open_files.close_all();
        let store = self.store();
        let mut torn = Vec::new();
        for path in self.model.tree.iter().filter(|(_, entry)| **entry != Entry::Dir).map(|(path, _)| path) {
            let Some(id) = node(store, path).ok().filter(|id| !store.records.is_attached(*id)) else {
                continue;
            };
            let (tenant_epoch, place) = store.records.tenant_epoch_and_record_path(id).unwrap();
            let Ok(RecordLookup::Record(file, attr, record)) =
                store.records.open_record(&tenant_epoch, &place, OpenFor::ReadWrite)
            else {
                continue;
            };
            // A plain tenant keeps its files as ext4 does, and a checksum is verified only at a later open.
            if store.horizon.was_created_before_last_sync(&file)
                || is_marked_synced(&file).unwrap()
                || store.node(id).is_plain
                || record.checksum.is_some()
            {
                continue;
            }
            require!(!store.node(id).is_pinned, "a pinned value is not on the disk: {path:?}");
            if attr.size_bytes > 0 && file.write_all_at(b"?", 0).is_ok() {
                os::set_times(&file, SetTime::Keep, SetTime::At(attr.mtime)).unwrap();
            }
            torn.push(path.clone());
        }
        Ok(torn)
    }

    /// Makes the next start find that the host has restarted since the last sync.
    pub(super) fn forget_page_cache(&self) {
        const HORIZON: &str = "user.fencefs.horizon";
        let data = std::fs::File::open(self.disk.store().join("data")).unwrap();
        let mut noted = os::xattr_get(&data, HORIZON, 256).unwrap().unwrap();
        // The length stays, since the disk may be full.
        *noted.last_mut().unwrap() = b'!';
        os::xattr_set(&data, HORIZON, &noted, os::XattrMode::Set).unwrap();
    }

    /// Whether an error has left an older copy of this key in the attached directory.
    pub(super) fn has_shadow(&self, path: &Path) -> bool {
        let store = self.store();
        let place = node(store, path).and_then(|id| store.records.tenant_epoch_and_record_path(id));
        place
            .is_ok_and(|(tenant_epoch, place)| store.index.lock().has_shadow(tenant_epoch.number, &place.key))
    }

    /// Expects the older attached copies of `paths` again, since a start that deletes a damaged record serves those.
    pub(super) fn expect_older_copies(&mut self, paths: &[Path], after: &mut Model) {
        let store = self.store().clone();
        for path in
            paths.iter().filter(|path| node(&store, path).is_ok_and(|id| store.records.is_attached(id)))
        {
            for tree in [&mut self.model.tree, &mut after.tree] {
                tree.extend(self.in_buckets.get(path).map(|entry| (path.clone(), entry.clone())));
            }
        }
    }

    /// Makes the sync of one value fail.
    pub(super) fn fail_file(&self, path: &Path) {
        let id = node(self.store(), path).unwrap();
        let file = self.store().attributes.open_record_for_attributes(id).unwrap().unwrap();
        let _injector = Injector::start(None, Some(("fsync", libc::EIO)));
        assert_eq!(
            self.store().attributes.sync_value(id, &file, SyncScope::All).unwrap_err().errno(),
            libc::EIO
        );
    }

    /// Lets the store delete the values whose own sync has failed, and removes them from the expected states.
    pub(super) fn drop_damaged(&mut self, after: &mut Model) -> Verdict {
        let store = self.store().clone();
        let damaged = store.disk.health().damaged_values();
        if damaged.is_empty() {
            return Ok(());
        }
        let is_damaged = |path: &&Path| node(&store, path).is_ok_and(|id| damaged.contains(&id.0));
        let paths: Vec<Path> =
            self.model.tree.keys().chain(after.tree.keys()).filter(is_damaged).cloned().collect();
        store.disk_check.check_disk(false);
        for path in paths {
            require!(node(&store, &path).is_err(), "a value whose sync has failed stays: {path:?}");
            self.model.tree.remove(&path);
            after.tree.remove(&path);
        }
        Ok(())
    }

    /// Performs the action `then` after a failed sync. A clean stop must fail, since it would declare every value intact.
    pub(super) fn go_on_after_failure(&mut self, then: AfterFailure) {
        assert_eq!(self.store().reporter.status().state, "disk_failed");
        if then == AfterFailure::Stop {
            self.writers.fill_with(|| None);
            self.open_files.let_go_of_all();
            assert!(self.store().close().is_err(), "a stop is clean although values are damaged");
        }
    }

    /// Lets the store find that its disk works again. Then removes from the expected states those of the `suspects`
    /// that the store has deleted.
    pub(super) fn recover_disk(&mut self, suspects: &[Path], after: &mut Model) -> Verdict {
        let store = self.store().clone();
        let health = store.disk.health();
        if health.is_failed() {
            store.disk_check.check_disk(false);
        }
        require!(
            !health.is_failed() && !health.has_unresolved_writeback_loss(),
            "a sound disk stays failed: {:?}",
            store.reporter.status().last_error
        );
        for path in suspects.iter().filter(|path| node(&store, path).is_err()) {
            self.model.tree.remove(path);
            after.tree.remove(path);
        }
        Ok(())
    }
}
