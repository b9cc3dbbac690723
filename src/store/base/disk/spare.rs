//! Spare blocks, so that a full disk blocks neither a start nor an operation that frees space.
//!
//! XFS reserves blocks for every create and every change of an attribute, though it seldom uses them. btrfs needs a
//! new block for every write, even one that deletes a value from a legacy bucket (a file of many values). So the
//! file `STORE/spare` occupies a few blocks, which are released for one such operation and allocated again right
//! after it. ext4 needs them only when the quarantine's directory grows, or to copy a block of attributes that two files
//! share before it changes that block. On other filesystems the file is not created.

use std::fs::File;
use std::sync::Arc;

use crate::error::Result;
use crate::format::layout;
use crate::os::OpenFor;
use crate::os::{self, Dir};
use crate::sync::Mutex;

/// The size of the spare file: several times the most that XFS reserves for one operation (creating a file).
const SPARE_FILE_BYTES: u64 = 2 << 20;
/// The size of the spare file on ext4, which is enough for the directory of a full quarantine.
const EXT4_SPARE_FILE_BYTES: u64 = 128 << 10;

/// A few disk blocks that a store keeps allocated, and releases for an operation that must succeed on a full disk.
#[derive(Debug, Default, Clone)]
pub(in crate::store) struct SpareDiskBlocks(Option<Arc<Mutex<SpareFile>>>);

// This keeps the public type `legacy::Tree`, which contains a `SpareDiskBlocks`, unwind-safe. The state is still valid after
// a panic: at worst the spare blocks are not allocated again.
impl std::panic::UnwindSafe for SpareDiskBlocks {}

#[derive(Debug)]
struct SpareFile {
    file: File,
    /// The number of operations that are using the released blocks.
    users: usize,
    /// The spare file has all its blocks allocated.
    is_complete: bool,
    is_ext4: bool,
}

impl SpareDiskBlocks {
    /// Opens or creates the spare file, if the filesystem needs one. If the disk is too full for that, there
    /// are no spare blocks.
    pub(in crate::store) fn open(root: &Dir) -> Result<SpareDiskBlocks> {
        let is_ext4 = os::is_ext4(root);
        if !os::needs_spare_blocks(root) && !is_ext4 {
            return Ok(SpareDiskBlocks::default());
        }
        let file = match root.open_file(layout::RESERVED_BLOCKS_FILE, OpenFor::ReadWrite)? {
            Some(file) => file,
            None => match root.create_file(layout::RESERVED_BLOCKS_FILE, 0o600) {
                Err(e) if e.is_full_disk() => return Ok(SpareDiskBlocks::default()),
                created => created?,
            },
        };
        let state = SpareFile { file, users: 0, is_complete: false, is_ext4 };
        let spare = SpareDiskBlocks(Some(Arc::new(Mutex::new(state))));
        spare.refill();
        Ok(spare)
    }

    /// Runs an operation that frees space or needs none. If the operation fails because the disk is full, releases
    /// the spare blocks and runs it again.
    pub(in crate::store) fn release_and_retry_if_disk_full<T>(
        &self,
        run: impl FnMut() -> Result<T>,
    ) -> Result<T> {
        self.release_and_retry_if(|state| !state.is_ext4, run)
    }

    /// [`SpareDiskBlocks::release_and_retry_if_disk_full`] for the few operations that may use up ext4's spare blocks: a
    /// rename into the quarantine, and the release of a retention.
    pub(in crate::store) fn release_and_retry_also_on_ext4<T>(
        &self,
        run: impl FnMut() -> Result<T>,
    ) -> Result<T> {
        self.release_and_retry_if(|_| true, run)
    }

    fn release_and_retry_if<T>(
        &self,
        may_release: fn(&SpareFile) -> bool,
        mut run: impl FnMut() -> Result<T>,
    ) -> Result<T> {
        let first = run();
        let is_full = first.as_ref().is_err_and(|e| e.is_full_disk());
        let Some(shared) = self.0.as_ref().filter(|_| is_full) else { return first };
        {
            let mut state = shared.lock();
            if !may_release(&state) {
                return first;
            }
            state.is_complete = false;
            os::truncate(&state.file, 0)?;
            if state.is_ext4 {
                // ext4 reuses freed blocks only once its journal has committed.
                os::sync_file(&state.file)?;
            }
            state.users += 1;
        }
        let second = run();
        shared.lock().users -= 1;
        self.refill();
        second
    }

    /// Allocates the spare file's blocks again, unless an operation is using them.
    pub(in crate::store) fn refill(&self) {
        let Some(mut state) = self.0.as_deref().map(Mutex::lock) else { return };
        if state.users == 0 && !state.is_complete {
            let bytes = if state.is_ext4 { EXT4_SPARE_FILE_BYTES } else { SPARE_FILE_BYTES };
            state.is_complete = os::reserve_blocks(&state.file, bytes);
        }
    }
}
