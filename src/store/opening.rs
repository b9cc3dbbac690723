//! The first steps of a start, which come before the store's components are built.

use std::sync::Arc;

use crate::config::{BytesOrDiskPercent, StoreSettings};
use crate::error::Result;
use crate::format::layout;
use crate::ledger::Pending;
use crate::os::Timespec;
use crate::store::base::Base;
use crate::store::base::disk::Disk;
use crate::store::base::disk::horizon::Horizon;
use crate::store::base::index::Index;
use crate::store::base::index::check::CheckedIndexLock;
use crate::store::base::open_writes::OpenWriteTable;
use crate::store::base::policy;
use crate::store::base::root::run_state::StartupRecoveryState;
use crate::store::base::root::store_root::StoreRoot;
use crate::store::counters::Counters;
use crate::store::mooncake::attach::attach;
use crate::store::mooncake::attached::AttachedMooncakeDir;
use crate::store::records::top_mode::{drop_group_bits_of_root, shown_attr_of_root_or_tenant_dir};
use crate::store::service::recovery::checkpoint::{CleanStopMark, take_clean_stop_mark};
use crate::store::sizing::SharedHitRatioEstimator;

/// What a start has found on the disk.
pub(in crate::store) struct StartupDiskFindings {
    pub(in crate::store) attached: Option<AttachedMooncakeDir>,
    /// When the checkpoint was written.
    pub(in crate::store) stopped_at: Timespec,
    /// What the last daemon recorded if it stopped cleanly. It identifies the valid checkpoint.
    pub(in crate::store) stop: Option<CleanStopMark>,
    /// Whether the filesystem lets the store write before anything is evicted.
    pub(in crate::store) has_room: bool,
    pub(in crate::store) quota: BytesOrDiskPercent,
    pub(in crate::store) disk_bytes: u64,
}

/// Marks the store as open on disk, and builds the parts that all its components share, such as the disk and the index.
pub(in crate::store) fn mark_open_and_build_shared_parts(
    root: StoreRoot,
    settings: &StoreSettings,
    pending: &[Pending],
) -> Result<(Arc<Base>, StartupDiskFindings)> {
    let attached = attach(&root, settings.attach.as_ref(), pending)?;
    let data = root.open_or_create_data_dir()?;
    let has_room = root.has_room_to_start(&data)?;
    root.record_whether_closed_cleanly(false);
    let stopped_at = root.dir.stat(layout::CHECKPOINT)?.map(|file| file.mtime).unwrap_or_default();
    let stop = if has_room {
        root.spare.release_and_retry_if_disk_full(|| take_clean_stop_mark(&data))?
    } else {
        // There is no room to remove the clean-stop attribute yet, so delete the checkpoint before eviction outdates it.
        root.dir.unlink(layout::CHECKPOINT)?;
        root.dir.sync()?;
        None
    };
    let disk = Arc::new(Disk::open(data, root.spare.clone(), settings.durability)?);
    let space = disk.data_dir().space()?;
    let quota =
        settings.quota.size_bytes.map_or(BytesOrDiskPercent::DEFAULT_QUOTA, BytesOrDiskPercent::Bytes);
    if let Err(e) = drop_group_bits_of_root(disk.tenants_dir()) {
        log::info!("each path through the root of the mount costs its user a request: {e}");
    }
    let root_attr = shown_attr_of_root_or_tenant_dir(disk.tenants_dir())?;
    let new_policy = if settings.evicts { policy::new } else { policy::keeping_all };
    let order = policy::Order::new(new_policy(settings.policy, settings.evict));
    disk.free_space_samples().record_sample(&space);
    disk.detect_quota_hidden_from_statfs();
    let run_state = StartupRecoveryState::open(disk.data_dir(), stop.is_some())?;
    if has_room {
        root.spare.release_and_retry_if_disk_full(|| run_state.mark_store_open_on_disk(disk.data_dir()))?;
    }
    let base = Arc::new(Base {
        horizon: Horizon::load_from_disk(&disk, run_state.was_last_stop_unclean(), root.ended.clone())?,
        disk,
        index: Arc::new(CheckedIndexLock::new(Index::new(order, root_attr))),
        writes: Arc::new(OpenWriteTable::new()),
        events: Arc::default(),
        errors: Arc::default(),
        sizing: SharedHitRatioEstimator::new(settings),
        run_state,
        counters: Arc::new(Counters::starting_now()),
        settings: settings.clone(),
        on_directory_gone: Default::default(),
        root: Arc::new(root),
    });
    Ok((
        base,
        StartupDiskFindings { attached, stopped_at, stop, has_room, quota, disk_bytes: space.total_bytes },
    ))
}
