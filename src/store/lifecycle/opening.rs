//! The first steps of a start, which come before the store's rooms are built.

use std::sync::Arc;

use crate::config::{DiskAmount, StoreSettings};
use crate::error::Result;
use crate::format::layout;
use crate::ledger::Pending;
use crate::os::Timespec;
use crate::store::base::BaseParts;
use crate::store::disk::Disk;
use crate::store::disk::horizon::Horizon;
use crate::store::evict;
use crate::store::index::Index;
use crate::store::index::check::Checked;
use crate::store::mooncake::attach::attach;
use crate::store::mooncake::attached::Attached;
use crate::store::open_writes::Writes;
use crate::store::records::top_mode::top_attr;
use crate::store::recovery::checkpoint::{Mark, take_mark};
use crate::store::root::run_state::RunState;
use crate::store::root::store_root::StoreRoot;
use crate::store::sizing::Sizing;

/// What a start has found on the disk.
pub(in crate::store) struct Opening {
    pub(in crate::store) attached: Option<Attached>,
    /// When the checkpoint was written.
    pub(in crate::store) stopped_at: Timespec,
    /// The mark of a clean stop.
    pub(in crate::store) stop: Option<Mark>,
    /// Whether the filesystem lets the store write before anything is evicted.
    pub(in crate::store) has_room: bool,
    pub(in crate::store) quota: DiskAmount,
    pub(in crate::store) disk_bytes: u64,
}

/// Marks the store as open, and builds its lowest parts.
pub(in crate::store) fn open_base(
    root: StoreRoot,
    settings: &StoreSettings,
    pending: &[Pending],
) -> Result<(BaseParts, Opening)> {
    let attached = attach(&root, settings.attach.as_ref(), pending)?;
    let data = root.data()?;
    let has_room = root.has_room_to_start(&data)?;
    root.note_closed(false);
    let stopped_at = root.dir.stat(layout::CHECKPOINT)?.map(|file| file.mtime).unwrap_or_default();
    let stop = if has_room {
        root.spare.retry(|| take_mark(&data))?
    } else {
        // There is no room to remove the mark yet, so delete the checkpoint before eviction makes it outdated.
        root.dir.unlink(layout::CHECKPOINT)?;
        root.dir.sync()?;
        None
    };
    let disk = Arc::new(Disk::open(data, root.spare.clone(), settings.durability)?);
    let space = disk.data().space()?;
    let quota = settings.quota.size_bytes.map_or(DiskAmount::DEFAULT_QUOTA, DiskAmount::Bytes);
    let root_attr = top_attr(disk.tenants())?;
    let policy = if settings.evicts { evict::new } else { evict::keeping_all };
    let order = evict::Order::new(policy(settings.policy, settings.evict));
    disk.headroom().note(&space);
    disk.look_for_hidden_quota();
    let run_state = RunState::open(disk.data(), stop.is_some())?;
    if has_room {
        root.spare.retry(|| run_state.mark_open(disk.data()))?;
    }
    let base = BaseParts {
        horizon: Arc::new(Horizon::of(&disk, run_state.was_unclean())?),
        disk,
        index: Arc::new(Checked::new(Index::new(order, root_attr))),
        writes: Arc::new(Writes::new()),
        events: Arc::default(),
        errors: Arc::default(),
        sizing: Arc::new(Sizing::new(settings)),
        run_state: Arc::new(run_state),
        counters: Arc::default(),
        settings: Arc::new(settings.clone()),
        root: Arc::new(root),
    };
    Ok((base, Opening { attached, stopped_at, stop, has_room, quota, disk_bytes: space.total_bytes }))
}
