//! The limits of a mount without `--size` on a filesystem that has other files.

use std::path::Path;

use super::args::{MountArgs, NO_SIZE};
use crate::config::BytesOrDiskPercent::{self, Bytes, Percent};
use crate::os::mountinfo::{self, MountEntry};
use crate::os::{Dir, FsSpace};
use crate::store::{MountSizeSettings, Store};
use crate::supervision::place::MountPaths;

/// The quota, as a share of the space that the other files leave.
const QUOTA_SHARE: BytesOrDiskPercent = Percent(80);
/// The share of that space that stays free, also if the other files grow.
const FREE_SHARE: BytesOrDiskPercent = Percent(10);
/// The least quota, as a share of the filesystem, which may be full only for a moment.
const LEAST_QUOTA: BytesOrDiskPercent = Percent(5);

/// Applies `sizes` to the store, or lower limits if they are only defaults and the filesystem is shared.
pub(super) fn set_sizes(args: &MountArgs, place: &MountPaths, store: &Store, mut sizes: MountSizeSettings) {
    let space = args.size().is_none().then(|| shared_space(&place.store, &place.mountpoint)).flatten();
    let Some(space) = space else { return store.quotas.set_mount_sizes(sizes) };
    let room = room_in(&space, store.quotas.usage(None).0);
    sizes.min_free = args.min_free.unwrap_or(Bytes(FREE_SHARE.bytes_of(room)));
    let kept_quota = sizes.kept_quota.or(Some(sizes.size));
    store.quotas.set_mount_sizes(MountSizeSettings { size: NO_SIZE, kept_quota, ..sizes });
    // A quota that is set at run time lasts as long as the mount, so only the first daemon chooses one.
    let quota = QUOTA_SHARE.bytes_of(room).max(LEAST_QUOTA.bytes_of(space.total_bytes));
    if sizes.kept_quota.is_none()
        && let Err(e) = store.tenants.set_quota_bytes(quota)
    {
        log::warn!(
            "the quota is not lowered for the other files on the store's filesystem (give --size): {e}"
        );
        store.quotas.set_mount_sizes(sizes);
    }
}

/// The `--min-free` of `mount` without `--size`, in whole MiB. `None` if its store has the filesystem to itself.
pub(super) fn default_min_free(mount: &MountEntry, used_bytes: u64) -> Option<String> {
    let space = shared_space(&mount.source, &mount.mountpoint)?;
    Some(format!("{}MiB", FREE_SHARE.bytes_of(room_in(&space, used_bytes)) >> 20))
}

/// The space that the other files leave to a store of `used_bytes`.
fn room_in(space: &FsSpace, used_bytes: u64) -> u64 {
    space.available_bytes.saturating_add(used_bytes).min(space.total_bytes)
}

fn shared_space(store: &Path, mountpoint: &Path) -> Option<FsSpace> {
    is_shared(store, mountpoint).then(|| Dir::open_root(store).and_then(|dir| dir.space()).ok()).flatten()
}

/// Whether the store's filesystem has anything but the store and its mountpoint, or may have out of sight.
fn is_shared(store: &Path, mountpoint: &Path) -> bool {
    let mounts = mountinfo::read().unwrap_or_default();
    let whole = mountinfo::containing(&mounts, store).filter(|drive| drive.root == Path::new("/"));
    let Some(drive) = whole else { return true };
    let is_ours = |path: &Path| store.starts_with(path) || path == mountpoint || path.ends_with("lost+found");
    let has_only_ours = |dir: &Path| {
        std::fs::read_dir(dir).is_ok_and(|mut all| all.all(|entry| entry.is_ok_and(|it| is_ours(&it.path()))))
    };
    !store.ancestors().skip(1).take_while(|dir| dir.starts_with(&drive.mountpoint)).all(has_only_ours)
}
