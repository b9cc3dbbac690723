//! The settings that the driver needs to create a published volume again after the store was lost.
//!
//! kubelet sends a volume's settings only when it publishes. For a pod that keeps running, the driver saves them in an
//! extended attribute of the target's parent, which kubelet deletes with the pod.

use std::collections::HashMap;
use std::path::Path;

use rustix::fs::XattrFlags;
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use tonic::Status;

use crate::cache::OpenedCacheMount;
use crate::driver::Driver;
use crate::error::{Result, no_such_volume};
use crate::group;
use crate::parameters::{KUBERNETES_PREFIX, VolumeParameters};
use crate::volume_id::VolumeId;

/// external-provisioner adds this attribute to every PersistentVolume.
const PROVISIONER_ATTRIBUTE: &str = "storage.kubernetes.io/csiProvisionerIdentity";
/// The size that one extended attribute can have on every usual filesystem.
const MAX_XATTR_BYTES: usize = 4096;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct PublishedVolumeSettings {
    /// The volume's attributes, without those that describe the pod.
    attributes: HashMap<String, String>,
    /// The pod's `fsGroup`, if it may write.
    group: Option<u32>,
}

impl PublishedVolumeSettings {
    pub(crate) fn new(mut context: HashMap<String, String>, group: Option<u32>) -> Self {
        context.retain(|key, _| !key.starts_with(KUBERNETES_PREFIX));
        Self { attributes: context, group }
    }

    /// Creates the volume's tenant if it is missing or unfinished. A volume whose store was lost thus starts again, empty.
    pub(crate) fn ensure_tenant(
        &self,
        driver: &Driver,
        cache: &OpenedCacheMount,
        id: &VolumeId,
    ) -> Result<()> {
        let tenant = cache.tenant(id);
        if tenant.is_some_and(|tenant| tenant.quota_bytes.is_some()) {
            return Ok(());
        }
        let most_inline = driver.max_inline_bytes.min(cache.status.quota_bytes);
        if id.is_inline() {
            let parameters = VolumeParameters::of_inline(&self.attributes)?;
            let quota = parameters.size_bytes.unwrap_or(most_inline);
            if quota > most_inline {
                return Err(Status::invalid_argument(format!(
                    "an inline volume holds at most {most_inline} bytes here: lower its size, or use a claim"
                )));
            }
            return cache.create_tenant(id, quota, &parameters);
        }
        let parameters = VolumeParameters::of_volume(&self.attributes)?;
        let quota = match parameters.size_bytes {
            // An operator has taken the quota away from a tenant in use.
            _ if tenant.is_some_and(|tenant| tenant.keys > 0) => return Ok(()),
            Some(quota) => quota,
            None if tenant.is_some() => return Ok(()),
            // Version 0.1 recorded no settings. The ID tells whether they were the defaults.
            None if self.attributes.contains_key(PROVISIONER_ATTRIBUTE)
                && id.has_parameters(&parameters.canonical_text_for_digest()) =>
            {
                most_inline
            }
            None => return Err(no_such_volume(id)),
        };
        if id.is_for_shared_claim() {
            // The attributes have the claim's first size, and it may have grown since.
            return cache
                .create_tenant(id, quota, &parameters)
                .inspect(|()| driver.shared_claims_due.notify());
        }
        log::warn!(
            "volume {id} is missing from the node's store, as after a wiped disk; creating it again, empty"
        );
        cache.create_tenant(id, quota, &parameters)
    }

    pub(crate) fn grant_group(&self, cache: &OpenedCacheMount, id: &VolumeId) -> Result<()> {
        self.group.map_or(Ok(()), |gid| group::grant_group_access(id, &cache.open_tenant_directory(id)?, gid))
    }

    /// Saves these settings on the parent of `target`. A failure is only logged, as only a later remount needs them.
    pub(crate) fn save_in_parent_xattr(&self, id: &VolumeId, target: &Path) {
        let noted = serde_json::to_vec(self).map_err(std::io::Error::from).and_then(|note| {
            Ok(rustix::fs::setxattr(parent(target), xattr_name(id), &note, XattrFlags::empty())?)
        });
        if let Err(e) = noted {
            log::warn!(
                "cannot save the mount options of {id} on the parent of {}: {e}; if the fencefs mount is replaced, restart the pod",
                target.display()
            );
        }
    }

    pub(crate) fn load_from_parent_xattr(id: &VolumeId, target: &Path) -> Option<Self> {
        let mut note = [0; MAX_XATTR_BYTES];
        let length = rustix::fs::getxattr(parent(target), xattr_name(id), &mut note[..]).ok()?;
        serde_json::from_slice(&note[..length]).ok()
    }

    pub(crate) fn remove_parent_xattr(id: &VolumeId, target: &Path) {
        match rustix::fs::removexattr(parent(target), xattr_name(id)) {
            Ok(()) | Err(Errno::NODATA | Errno::NOENT | Errno::NOTSUP) => {}
            Err(e) => log::warn!(
                "cannot remove the saved mount options of {id} from the parent of {}: {e}",
                target.display()
            ),
        }
    }
}

fn parent(target: &Path) -> &Path {
    target.parent().unwrap_or(target)
}

fn xattr_name(id: &VolumeId) -> String {
    format!("trusted.fencefs.{id}")
}
