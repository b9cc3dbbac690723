//! Survivors: files that programs opened under an earlier daemon and still have open. With passthrough their reads and writes
//! go on without a daemon.
//!
//! A start gives each such file a node (`find.rs`), so that it counts for its tenant like any other open file. If it is
//! written, its size is watched like that of an edit in place. Two things differ. The store must ask the disk's filesystem
//! whether the file is still open. And it can stop the descriptors only by revoking them, or else by making the file
//! immutable, which only ext4 applies to descriptors that are open already.
//!
//! `Survivors` owns the list of these files. It revokes descriptors through a callback to the mount's
//! `DescriptorRevoker`.
//!
//! # Files that stay open (docs/reference/operations.md)
//!
//! With passthrough, the kernel reads and writes an open file without the daemon.
//! So a program can go on writing a file that it opened before a crash or a reload of the daemon.
//! The next daemon counts such files for their tenant, by the usual rules for open files.
//!
//! A new file that was unfinished when the old daemon ended can never be completed.
//! If no descriptor can read that file, the next daemon truncates it to free its space.
//! If the daemon has to discard any other open file under those rules, it stops the file in two steps:
//!
//! 1. On ext4, writes to the file fail with EPERM at once.
//! 2. When the file's space is needed, the daemon *revokes* the file.
//!    All calls on its descriptors then fail with EIO.
//!
//! There are these exceptions:
//!
//! - The daemon cannot revoke a file that was opened through an earlier mount, or for an in-place edit
//!   just before a crash.
//!   If a reload had to scan all stored files, the daemon cannot revoke completed files that were open during
//!   that reload either.
//! - On ext4, writes to a file that cannot be revoked still fail.
//!   On XFS and btrfs, the file can grow until you restart the program that writes it.
//!   The file keeps its disk space until it is closed, and `last_error` in the status reports the problem.
//! - The next daemon does not find a deleted file that was opened just before a crash.
//!   In this list, *just before* means up to two seconds before, or longer if tens of thousands of files are
//!   open.
//! - A new file carries its tenant in an extended attribute.
//!   If the disk failed when that attribute was written, the next daemon counts the file for no tenant.
//! - The next daemon cannot see which descriptor of a file is closed.
//!   So an in-place edit keeps its key from eviction until the file's readers have closed it too.
//! - The daemon uses at most half of its file descriptors to track files from before its start.
//!   If there are more such files, the log says how many are not tracked.
//! - A daemon that lacks the capabilities `CAP_DAC_READ_SEARCH` and `CAP_LEASE` does not find most of the
//!   files from before its start.

mod adopted;
pub(crate) mod descriptors;
pub(in crate::store) mod find;
mod list;
mod puts;

use std::sync::Arc;

use hashbrown::HashMap;

use crate::error::Result;
use crate::store::base::Base;
use crate::store::base::policy::node_id::NodeId;
use crate::store::records::Records;
use crate::store::space::allocator::SpaceAllocator;
use crate::store::space::evictor::Evictor;
use crate::store::space::meter::SpaceMeter;
use crate::store::values::attributes::AttributeWriter;
use crate::store::values::editor::ValueEditor;
use crate::sync::Mutex;

/// Finds, counts and lists the open files that outlive a daemon. Once one is closed, it cleans up as the mount would.
pub(crate) struct Survivors {
    by_node: Mutex<HashMap<NodeId, Arc<adopted::Survivor>>>,
    mount: Mutex<Option<Arc<dyn descriptors::Descriptors>>>,
    listing: list::OpenFilePollState,
    puts: puts::PutSaver,
    /// The device of the data directory.
    device: u64,
    editor: Arc<ValueEditor>,
    attributes: Arc<AttributeWriter>,
    allocator: Arc<SpaceAllocator>,
    evictor: Arc<Evictor>,
    meter: Arc<SpaceMeter>,
    records: Arc<Records>,
    base: Arc<Base>,
}

tables!(Survivors { by_node, listing } except { editor, attributes, allocator, evictor, meter, records, base });

impl Survivors {
    pub(in crate::store) fn new(
        base: &Arc<Base>,
        records: &Arc<Records>,
        meter: &Arc<SpaceMeter>,
        evictor: &Arc<Evictor>,
        allocator: &Arc<SpaceAllocator>,
        attributes: &Arc<AttributeWriter>,
        editor: &Arc<ValueEditor>,
    ) -> Result<Self> {
        Ok(Survivors {
            by_node: Mutex::default(),
            mount: Mutex::default(),
            listing: list::OpenFilePollState::new(),
            puts: puts::PutSaver::new(),
            device: base.disk.data_dir().attr()?.dev,
            editor: Arc::clone(editor),
            attributes: Arc::clone(attributes),
            allocator: Arc::clone(allocator),
            evictor: Arc::clone(evictor),
            meter: Arc::clone(meter),
            records: Arc::clone(records),
            base: Arc::clone(base),
        })
    }
}
