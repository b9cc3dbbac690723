//! The store's quota and `--min-free` in bytes, from settings that may be shares of the disk.
//!
//! A quota that is set at run time lasts as long as the mount. It is kept in an attribute of the data directory,
//! together with the `--size` that it overrides, where the next daemon of the same mount finds it.

use std::path::Path;
use std::sync::atomic::Ordering;

use super::Quotas;
use crate::config::{BytesOrDiskPercent, format_size, parse_disk_amount};
use crate::error::{Error, Kind, Result};
use crate::format::layout;
use crate::os::{self, Dir, XattrMode};

/// Holds `QUOTA SIZE`: the quota that was set at run time, and the mount's `--size`.
const RUNTIME_QUOTA_XATTR: &str = "user.fencefs.mount-quota";

/// The settings of a mount that may be shares of the disk.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MountSizeSettings {
    /// `--size`.
    pub(crate) size: BytesOrDiskPercent,
    /// The quota that was set at run time, under an earlier daemon of this mount.
    pub(crate) kept_quota: Option<BytesOrDiskPercent>,
    pub(crate) min_free: BytesOrDiskPercent,
    pub(crate) min_free_inodes_percent: u8,
}

impl MountSizeSettings {
    /// Sets `kept_quota` to the run-time quota that an earlier daemon saved, unless `--size` has changed since.
    pub(crate) fn with_saved_runtime_quota(self, store: &Path) -> MountSizeSettings {
        let read = || {
            let data = Dir::open_root(store).ok()?.open_dir(layout::DATA).ok()?;
            self.parse_quota_if_same_size_option(
                &String::from_utf8(os::xattr_get(&data, RUNTIME_QUOTA_XATTR, 64).ok()??).ok()?,
            )
        };
        MountSizeSettings { kept_quota: read(), ..self }
    }

    /// Adds the run-time quota from `text`, a result of [`Quotas::runtime_quota_xattr_text`], unless `kept_quota` is already set.
    pub(crate) fn or_runtime_quota_from_text(self, text: &str) -> MountSizeSettings {
        let quota = self.parse_quota_if_same_size_option(text).filter(|quota| *quota != self.size);
        MountSizeSettings { kept_quota: self.kept_quota.or(quota), ..self }
    }

    fn parse_quota_if_same_size_option(&self, text: &str) -> Option<BytesOrDiskPercent> {
        let (quota, size) = text.split_once(' ')?;
        let quota = parse_disk_amount(quota).ok().filter(|quota| *quota != BytesOrDiskPercent::Bytes(0))?;
        (parse_disk_amount(size).ok()? == self.size).then_some(quota)
    }
}

pub(super) struct QuotaAndMinFreeSettings {
    quota: BytesOrDiskPercent,
    min_free: BytesOrDiskPercent,
    /// The mount's `--size`; `None` if the store is not mounted.
    option: Option<BytesOrDiskPercent>,
    /// The size of the store's filesystem, to which a `quota` or `min_free` in percent refers.
    disk_bytes: u64,
}

impl QuotaAndMinFreeSettings {
    pub(super) fn new(quota: BytesOrDiskPercent, disk_bytes: u64) -> QuotaAndMinFreeSettings {
        QuotaAndMinFreeSettings { quota, min_free: BytesOrDiskPercent::Bytes(0), option: None, disk_bytes }
    }
}

impl Quotas {
    /// Applies a mount's settings. Without a `kept_quota`, it also deletes the run-time quota that an earlier mount saved.
    pub(crate) fn set_mount_sizes(&self, mount: MountSizeSettings) {
        if mount.kept_quota.is_none()
            && let Err(e) = self.base.disk.spare_blocks().release_and_retry_if_disk_full(|| {
                os::xattr_remove(self.base.disk.data_dir(), RUNTIME_QUOTA_XATTR)
            })
        {
            log::warn!("cannot forget the quota of an earlier mount, which may return after a crash: {e}");
        }
        let mut sizes = self.sizes.lock();
        (sizes.quota, sizes.option) = (mount.kept_quota.unwrap_or(mount.size), Some(mount.size));
        sizes.min_free = mount.min_free;
        self.base.disk.set_min_free_inodes_percent(mount.min_free_inodes_percent);
        self.apply_quota_and_min_free(&sizes);
        self.wake_background_eviction();
    }

    /// Sets the quota for the rest of the mount. Refuses one below the reserved or the pinned bytes.
    pub(in crate::store) fn set_quota(&self, quota: BytesOrDiskPercent) -> Result<()> {
        self.update_limits_for_disk_size();
        let (bytes, option) = {
            let sizes = self.sizes.lock();
            (quota.bytes_of(sizes.disk_bytes), sizes.option)
        };
        self.require_quota_covers_reserves(bytes)?;
        let pinned = self.base.index.lock().pinned_bytes();
        if pinned > bytes {
            let sentence =
                format!("{pinned} bytes are pinned, more than a quota of {bytes} bytes; unpin some first");
            return Err(Error::new(Kind::Invalid, sentence));
        }
        if let Some(size) = option {
            let text = format!("{quota} {size}");
            let keep = || {
                os::xattr_set(self.base.disk.data_dir(), RUNTIME_QUOTA_XATTR, text.as_bytes(), XattrMode::Set)
            };
            self.base.disk.spare_blocks().release_and_retry_if_disk_full(keep)?;
        }
        {
            let mut sizes = self.sizes.lock();
            sizes.quota = quota;
            self.apply_quota_and_min_free(&sizes);
        }
        self.warn_of_small_disk();
        self.wake_background_eviction();
        Ok(())
    }

    /// The quota as it was given, and the size of the filesystem that a share refers to.
    pub(crate) fn quota_setting(&self) -> (BytesOrDiskPercent, u64) {
        let sizes = self.sizes.lock();
        (sizes.quota, sizes.disk_bytes)
    }

    /// The quota and `--size` as the text that [`RUNTIME_QUOTA_XATTR`] holds. `None` if the store is not mounted.
    pub(in crate::store) fn runtime_quota_xattr_text(&self) -> Option<String> {
        let sizes = self.sizes.lock();
        sizes.option.map(|size| format!("{} {size}", sizes.quota))
    }

    /// Brings the quota and `--min-free` up to date with the size of the filesystem and with the reserves.
    pub(in crate::store) fn update_limits_for_disk_size(&self) {
        let total = self.base.disk.data_dir().space().map_or(0, |space| space.total_bytes);
        let mut sizes = self.sizes.lock();
        // A ZFS dataset's size varies with its pool's use, and each change of the quota resets the hit-ratio estimates.
        if total > 0 && total.abs_diff(sizes.disk_bytes) > sizes.disk_bytes / 100 {
            sizes.disk_bytes = total;
        }
        self.apply_quota_and_min_free(&sizes);
    }

    /// Sets the quota and `--min-free` in bytes. The quota is never less than the sum of the tenants' reserves.
    fn apply_quota_and_min_free(&self, sizes: &QuotaAndMinFreeSettings) {
        let wanted = sizes.quota.bytes_of(sizes.disk_bytes);
        let reserved = self.base.index.lock().guaranteed_bytes_except(None);
        let quota = wanted.max(reserved);
        self.base.disk.set_min_free_bytes(sizes.min_free.bytes_of(sizes.disk_bytes));
        if self.quota.swap(quota, Ordering::Relaxed) == quota {
            return;
        }
        self.base.sizing.reset_counts_after_quota_change(None);
        if quota > wanted {
            let message = format!(
                "the store's quota is {} instead of {}, because its tenants reserve that much; lower their reserves \
                 with fencefs quota, or raise --size",
                format_size(quota),
                format_size(wanted)
            );
            log::warn!("{message}");
            self.base.errors.note_error(message);
        }
    }

    /// Sets how many bytes of the backing filesystem the store leaves free for other programs.
    #[cfg(all(test, feature = "failpoints"))]
    pub(crate) fn set_min_free_bytes(&self, bytes: u64) {
        let size = self.quota_setting().0;
        let min_free = BytesOrDiskPercent::Bytes(bytes);
        self.set_mount_sizes(MountSizeSettings {
            size,
            kept_quota: None,
            min_free,
            min_free_inodes_percent: 0,
        })
    }
}
