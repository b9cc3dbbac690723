//! The CSI Node service: publishing volumes to pods, and reporting their usage.

use std::path::{Path, PathBuf};

use tonic::Status;

use crate::bind::{self, BindOptions};
use crate::cache::{OpenedCacheMount, Tenant};
use crate::capability::VolumeAccess;
use crate::driver::{Driver, saturating_i64};
use crate::error::{Result, missing_field_error, no_such_volume, require_nonempty_field};
use crate::messages::{self as csi, VolumeUsageUnit};
use crate::mount_table::{self, MountTable};
use crate::parameters::KUBERNETES_PREFIX;
use crate::publication::PublishedVolumeSettings;
use crate::volume_id::VolumeId;

/// kubelet sets this to "true" for an inline volume, if the CSIDriver object has `podInfoOnMount`.
const EPHEMERAL_CONTEXT_KEY: &str = "csi.storage.k8s.io/ephemeral";
/// The least space that a value takes. Dividing the free bytes by it gives the number of keys that still fit.
const MIN_BYTES_PER_VALUE: u64 = 4096;

pub(crate) fn info(driver: &Driver, (): ()) -> Result<csi::NodeGetInfoResponse> {
    let accessible_topology = Some(driver.topology());
    Ok(csi::NodeGetInfoResponse { node_id: driver.node_id.clone(), accessible_topology })
}

pub(crate) fn capabilities(_: &Driver, (): ()) -> Result<csi::Capabilities> {
    use csi::NodeRpc::{GetVolumeStats, SingleNodeMultiWriter, VolumeCondition, VolumeMountGroup};
    Ok(csi::Capabilities::of([GetVolumeStats, VolumeCondition, SingleNodeMultiWriter, VolumeMountGroup]))
}

pub(crate) fn publish(driver: &Driver, request: csi::NodePublishVolumeRequest) -> Result<()> {
    let handle = require_nonempty_field("volume_id", &request.volume_id)?;
    let target = validate_target_path(&request.target_path)?;
    let id = VolumeId::from_pvc_or_inline_volume_id(handle);
    let capability = request.volume_capability.ok_or_else(|| missing_field_error("volume_capability"))?;
    let mut access = VolumeAccess::parse(&capability, id.is_for_shared_claim())?;
    access.options.read_only |= request.readonly;
    match (
        id.is_inline(),
        request.volume_context.get(EPHEMERAL_CONTEXT_KEY).is_some_and(|value| value == "true"),
    ) {
        (true, false) => return Err(no_such_volume(handle)),
        (false, true) => {
            return Err(Status::invalid_argument(format!("{id} names a claim, not an inline volume")));
        }
        _ => {}
    }

    let _lock = driver.locks.try_lock(&id)?;
    let mut cache = OpenedCacheMount::open_allowing_stand_in_store(&driver.mountpoint)?;
    if cache.tenant(&id).is_none_or(|tenant| tenant.quota_bytes.is_none()) {
        cache = cache.wait_for_store()?;
    }
    if is_published(&cache, &id, &target, &access)? {
        return Ok(());
    }
    let of_pod = |what| {
        request.volume_context.get(&format!("{KUBERNETES_PREFIX}pod.{what}")).map_or("-", String::as_str)
    };
    let pod = format!("{}/{}", of_pod("namespace"), of_pod("name"));
    let publication = PublishedVolumeSettings::new(
        request.volume_context,
        access.group.filter(|_| !access.options.read_only),
    );
    publication.ensure_tenant(driver, &cache, &id)?;
    let attached = attach(&cache, &id, &target, &access, &publication);
    match attached {
        Ok(()) => log::info!("published {id} to pod {} at {}", pod.escape_debug(), target.display()),
        // kubelet does not unpublish after a final error, so delete an inline volume here.
        Err(_) => delete_inline_volume_if_unmounted(driver, &id)?,
    }
    attached
}

/// Whether the volume is already mounted at `target` as requested. Fails if an existing mount conflicts with the request.
fn is_published(
    cache: &OpenedCacheMount,
    id: &VolumeId,
    target: &Path,
    access: &VolumeAccess,
) -> Result<bool> {
    let table = MountTable::read()?;
    if let Some(mount) = table.at(target) {
        if !mount.is_of_tenant(id.as_str())
            || BindOptions::of(mount) != access.options.with_restrictions_of(&cache.mount)
        {
            let target = target.display();
            return Err(Status::already_exists(format!(
                "{target} is mounted with another volume or other options"
            )));
        }
        return Ok(!mount.is_superseded_by(&cache.mount));
    }
    match table.mount_using(id.as_str()) {
        Some(user) if !access.shared => Err(Status::failed_precondition(format!(
            "{id} is in use at {}, and its access mode allows one pod",
            user.path.display()
        ))),
        _ => Ok(false),
    }
}

fn attach(
    cache: &OpenedCacheMount,
    id: &VolumeId,
    target: &Path,
    access: &VolumeAccess,
    publication: &PublishedVolumeSettings,
) -> Result<()> {
    publication.grant_group(cache, id)?;
    publication.save_in_parent_xattr(id, target);
    bind::attach(id, &cache.open_tenant_directory(id)?, target, access.options)
}

/// Unmounts a volume from a pod. For a PVC no daemon is asked, so pods can be deleted while the daemon is dead or hung.
pub(crate) fn unpublish(driver: &Driver, request: csi::NodeUnpublishVolumeRequest) -> Result<()> {
    let id = VolumeId::from_pvc_or_inline_volume_id(require_nonempty_field("volume_id", &request.volume_id)?);
    let target = validate_target_path(&request.target_path)?;
    let _lock = driver.locks.try_lock(&id)?;
    bind::detach(&id, &target)?;
    PublishedVolumeSettings::remove_parent_xattr(&id, &target);
    delete_inline_volume_if_unmounted(driver, &id)?;
    Ok(())
}

fn delete_inline_volume_if_unmounted(driver: &Driver, id: &VolumeId) -> Result<()> {
    if id.is_inline() && MountTable::read()?.mount_using(id.as_str()).is_none() {
        OpenedCacheMount::open(&driver.mountpoint)?.clear_and_delete_tenant(id)?;
    }
    Ok(())
}

pub(crate) fn stats(
    driver: &Driver,
    request: csi::NodeGetVolumeStatsRequest,
) -> Result<csi::NodeGetVolumeStatsResponse> {
    let id = VolumeId::from_pvc_or_inline_volume_id(require_nonempty_field("volume_id", &request.volume_id)?);
    let path = mount_table::resolve_parent_directory(
        require_nonempty_field("volume_path", &request.volume_path)?.as_ref(),
    )?;
    let table = MountTable::read()?;
    let Some(mount) = table.at(&path).filter(|mount| mount.is_of_tenant(id.as_str())) else {
        return Err(Status::not_found(format!(
            "{} is not published at {}",
            request.volume_id,
            path.display()
        )));
    };
    let (usage, fault) = match OpenedCacheMount::open(&driver.mountpoint) {
        Ok(cache) => {
            let tenant = cache.tenant(&id).ok_or_else(|| no_such_volume(&id))?;
            let dead = mount.is_superseded_by(&cache.mount).then(|| {
                "the node's fencefs mount was replaced, and the volume is not mounted again yet".to_owned()
            });
            (
                usage(tenant, cache.status.quota_bytes),
                dead.or_else(|| cache.status.disk_failure_message())
                    .or_else(|| tenant.failing_removal_message()),
            )
        }
        // kubelet discards a response that has no usage, and the condition with it.
        Err(e) => (vec![volume_usage(VolumeUsageUnit::Bytes, 0, 0)], Some(e.message().to_owned())),
    };
    let condition = csi::VolumeCondition {
        // Kubernetes 1.37 no longer reads this.
        abnormal: fault.is_some(),
        message: fault.unwrap_or_else(|| "ready".to_owned()),
    };
    Ok(csi::NodeGetVolumeStatsResponse { usage, volume_condition: Some(condition) })
}

fn usage(tenant: &Tenant, store_bytes: u64) -> Vec<csi::VolumeUsage> {
    let quota = tenant.quota_bytes.unwrap_or(store_bytes);
    let most_keys = tenant.keys.saturating_add(quota.saturating_sub(tenant.bytes) / MIN_BYTES_PER_VALUE);
    vec![
        volume_usage(VolumeUsageUnit::Bytes, tenant.bytes, quota),
        volume_usage(VolumeUsageUnit::Inodes, tenant.keys, most_keys),
    ]
}

fn volume_usage(unit: VolumeUsageUnit, used: u64, total: u64) -> csi::VolumeUsage {
    let available = saturating_i64(total.saturating_sub(used));
    csi::VolumeUsage {
        available,
        total: saturating_i64(total),
        used: saturating_i64(used),
        unit: unit.into(),
    }
}

fn validate_target_path(given: &str) -> Result<PathBuf> {
    let path = Path::new(require_nonempty_field("target_path", given)?);
    if !path.is_absolute() || path.file_name().is_none() || given.contains('\0') {
        return Err(Status::invalid_argument(format!(
            "target_path {given:?} is not an absolute path that ends in a name"
        )));
    }
    mount_table::resolve_parent_directory(path)
}
