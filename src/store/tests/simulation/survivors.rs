//! Files that stay open through a reload or a crash. Checks that they count for their tenant, and that they do not force
//! the next start to scan the store.

use std::fs::File;
use std::os::unix::fs::{DirEntryExt, FileExt, MetadataExt};
use std::sync::Arc;

use super::Verdict;
use super::checks::{Outcome, require};
use super::isolation::GUARDED;
use super::model::TENANTS;
use super::open_files::is_intact;
use super::skips::is_excused;
use super::steps::{Data, Op};
use super::world::World;
use crate::os;
use crate::store::Store;
use crate::store::tests::tenant;
use crate::store::values::survivors::descriptors::{FuseConnectionAndInode, ReadableStagedFileXattr};

/// The dummy holder of every descriptor that the store passed to a client, since no FUSE inode stands for those.
pub(super) const BORROWER: FuseConnectionAndInode = FuseConnectionAndInode { connection: 0, inode: 0 };

/// A file that a program opened under an earlier daemon, or got as a passed descriptor, and still has open.
pub(super) struct Survivor {
    pub(super) file: Arc<File>,
    pub(super) tenant: &'static str,
    pub(super) holder: FuseConnectionAndInode,
    pub(super) edits: bool,
    /// The data that was first written, if the file is a staged one.
    pub(super) staged: Option<Data>,
    /// Whether the file must count as its tenant's usage: no error can have hidden it, and the tenant was never deleted.
    pub(super) must_count: bool,
}

impl Survivor {
    /// Whether a client holds this removed record open, and it is uncounted because removals still have files to delete.
    fn waits_for_trash(&self, store: &Store) -> bool {
        let handle = store.records.handle_of(&*self.file);
        let index = store.index.lock();
        let is_listed = (0..index.loans.removed.len()).any(|at| index.loans.removed[at].handle == handle);
        self.holder == BORROWER && is_listed && index.has_undeleted()
    }
}

impl World<'_> {
    /// Lets the open files outlive the store, which is about to stop or to crash.
    pub(super) fn keep_files_open(&mut self, is_clean: bool) {
        let store = Arc::clone(self.store());
        match is_clean {
            true => store.survivors.snapshot_open_files_at_mount_end(),
            false => (0..2).for_each(|_| store.survivors.poll_open_files()),
        }
        self.excuse_loans_of_unfinished_removals();
        let may_have_checkpoint = self.in_buckets_is_empty() && !self.is_full;
        let is_calm = !self.has_met_errors && !store.run_state.was_last_stop_unclean() && !self.is_moving();
        self.open_files.expects_checkpoint =
            is_clean && is_calm && may_have_checkpoint && self.pending.is_empty();
        // Skip the staged files of the tenant that must stay within its reserved bytes, which they would exceed.
        self.open_files.turn_into_survivors(self.writers.iter().flatten().filter(|it| it.tenant != GUARDED));
        self.excuse_unlabelled_files();
    }

    /// Stops requiring that a staged file counts, if an error kept the store from setting the xattr that names its tenant.
    fn excuse_unlabelled_files(&mut self) {
        for survivor in self.open_files.survivors.iter_mut().filter(|it| it.staged.is_some()) {
            survivor.must_count &=
                !self.has_met_errors || ReadableStagedFileXattr::read(&survivor.file).is_some();
        }
    }

    /// When the daemon stops during a removal, stops expecting usage to include removed records that clients have open.
    fn excuse_loans_of_unfinished_removals(&mut self) {
        let store = Arc::clone(self.store());
        let closed: Vec<_> = TENANTS.into_iter().filter(|name| self.is_closed(name)).collect();
        for survivor in self.open_files.survivors.iter_mut().filter(|it| it.holder == BORROWER) {
            survivor.must_count &= !(closed.contains(&survivor.tenant) || survivor.waits_for_trash(&store));
        }
    }

    /// Stops requiring that passed descriptors of quarantined records count, since the store does not track those.
    fn excuse_quarantined_loans(&mut self) {
        let Ok(entries) = std::fs::read_dir(self.disk.store().join("data/.quarantine")) else { return };
        let inodes: Vec<_> = entries.map(|entry| entry.unwrap().ino()).collect();
        for survivor in self.open_files.survivors.iter_mut().filter(|it| it.holder == BORROWER) {
            survivor.must_count &= !inodes.contains(&survivor.file.metadata().unwrap().ino());
        }
    }

    /// Appends `bytes` to each staged file that is open from an earlier daemon, and has the store check the files' sizes.
    pub(super) fn grow_survivors(&self, bytes: usize) {
        let files = &self.open_files;
        for survivor in files.survivors.iter().filter(|it| it.staged.is_some() && it.must_count) {
            let end = survivor.file.metadata().unwrap().len();
            if !files.is_revoked(survivor.holder) {
                // The store may have made the file immutable.
                drop(survivor.file.write_all_at(&vec![7; bytes], end));
            }
            // If the file is too large, the first check disables its descriptor, and the second truncates it.
            (0..2).for_each(|_| self.store().watch.sample_writes());
        }
    }

    pub(super) fn check_survivors(&mut self, outcome: &Outcome<'_>) -> Verdict {
        self.excuse_quarantined_loans();
        let is_faulted = outcome.is_faulted || self.open_files.has_crashed_unasked;
        if let Op::RemoveTenant(name) = outcome.op {
            self.open_files.excuse_files_of(name);
        }
        // The next daemon learns of deleted open files from a list, which cannot be written on a full or failed disk.
        let may_lack_list = is_faulted || self.is_full || outcome.has_disk_failed;
        for survivor in &mut self.open_files.survivors {
            survivor.must_count &= !(may_lack_list && outcome.restarts);
        }
        let store = Arc::clone(self.store());
        let files = &mut self.open_files;
        require!(
            !std::mem::take(&mut files.expects_checkpoint)
                || is_faulted
                || store.run_state.is_from_checkpoint(),
            "open files make a hand-over scan the store: {} of them",
            files.survivors.len()
        );
        for survivor in files.survivors.iter().filter(|it| !files.is_revoked(it.holder)) {
            let is_whole = survivor.staged.is_none_or(|data| is_intact(&survivor.file, data));
            require!(is_whole, "a survivor is emptied under its reader: {:?}", survivor.staged);
        }
        if !matches!(outcome.op, Op::Background) || is_faulted {
            return Ok(());
        }
        for name in TENANTS {
            let counted = files.survivors.iter().filter(|it| it.tenant == name).filter(|it| {
                let excuses = [
                    (!it.must_count, "a file that the store has lost sight of"),
                    (it.waits_for_trash(&store), "a removal's trash"),
                ];
                !is_excused("a held or lent file counts for its tenant", &excuses)
            });
            // Writeback can add a block for extents after the store has looked, so only the file's length is required.
            let inode = |it: &Survivor| {
                let attr = os::stat(&*it.file).unwrap();
                (attr.ino, os::unlinked_bytes(&*it.file).min(attr.size_bytes))
            };
            let held: u64 = counted.map(inode).collect::<std::collections::HashMap<_, _>>().values().sum();
            let open = store.tenant_epoch(&tenant(name)).map_or(0, |tenant_epoch| {
                store.index.lock().open_bytes.total_bytes_of_tenant(tenant_epoch.number)
            });
            require!(
                open >= held,
                "survivors escape their tenant: {name} holds {held} bytes, and {open} count"
            );
        }
        Ok(())
    }
}
