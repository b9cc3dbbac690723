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
//! A start misses a deleted file that was opened in the last two seconds before a crash, or longer before it if tens of
//! thousands of files are open. It cannot revoke an edit in place that began in that time, a file of an earlier mount, or a
//! completed file after a reload that had to scan.
//!
//! A new file whose tenant could not be written to its attribute counts for no tenant. The daemon cannot see which
//! descriptor of a file is closed, so an edit keeps its key from eviction until its readers have closed it too. The daemon
//! uses at most half of its descriptors for these files, and logs how many it does not track.
//!
//! # Files that stay open (docs/reference/operations.md)
//!
//! With passthrough, a program can go on writing a file that it opened before a crash or a reload.
//! The next daemon counts the file for its tenant, but needs `CAP_DAC_READ_SEARCH` and `CAP_LEASE` to find most such files.
//! It truncates an unfinished new file that nobody can read.
//! If it must discard another file for lack of room, writes fail with EPERM on ext4.
//! Once the space is needed, it *revokes* the file, and all calls on its descriptors fail with EIO.
//!
//! Some files cannot be revoked, such as those from an earlier mount or from just before a crash.
//! They keep their space, and on XFS and btrfs they can grow.
//! If `last_error` in the status reports that, restart the programs that write them.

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
