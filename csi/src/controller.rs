//! The CSI Controller service. It runs on every node and manages that node's volumes.

use tonic::{Code, Status};

use crate::cache::OpenedCacheMount;
use crate::capability::{self, VolumeAccess};
use crate::driver::{Driver, saturating_i64};
use crate::error::{Result, no_such_volume, require_nonempty_field};
use crate::messages as csi;
use crate::mount_table::MountTable;
use crate::parameters::{SHARED_PARAMETER, VolumeParameters};
use crate::volume_id::VolumeId;

pub(crate) fn capabilities(_: &Driver, (): ()) -> Result<csi::Capabilities> {
    use csi::ControllerRpc::{CreateDeleteVolume, GetCapacity, ListVolumes, SingleNodeMultiWriter};
    Ok(csi::Capabilities::of([CreateDeleteVolume, ListVolumes, GetCapacity, SingleNodeMultiWriter]))
}

pub(crate) fn create(
    driver: &Driver,
    request: csi::CreateVolumeRequest,
) -> Result<csi::CreateVolumeResponse> {
    let name = require_nonempty_field("name", &request.name)?;
    let parameters = VolumeParameters::of_claim(&request.parameters)?;
    capability::check_all(&request.volume_capabilities, parameters.is_shared)
        .map_err(|e| Status::invalid_argument(e.message()))?;
    if request.volume_content_source.is_some() || !request.mutable_parameters.is_empty() {
        return Err(Status::invalid_argument(
            "a claim can have no dataSource and no volumeAttributesClassName",
        ));
    }
    let range = SizeRange::parse(&request.capacity_range.unwrap_or_default())?;
    let requisite = request.accessibility_requirements.unwrap_or_default().requisite;
    let is_reachable = parameters.is_shared
        || requisite.is_empty()
        || requisite.iter().any(|topology| driver.is_in_topology(topology));

    let id = VolumeId::for_persistent_volume_claim(
        name,
        &parameters.canonical_text_for_digest(),
        parameters.is_shared,
    );
    let _lock = driver.locks.try_lock(&id)?;
    let cache = OpenedCacheMount::open(&driver.mountpoint)?;
    let existing = cache
        .tenants_of_claims()
        .find(|(other, _)| other.without_parameter_digest() == id.without_parameter_digest());
    let conflict = |what: &str| Err(Status::already_exists(format!("volume {name} exists with {what}")));
    let quota = match existing.map(|(other, tenant)| (other == id, tenant.quota_bytes)) {
        Some((false, _)) => return conflict("other parameters"),
        Some(_) if !is_reachable => return conflict("another topology"),
        Some((_, Some(quota))) if (range.least..=range.most).contains(&quota) => quota,
        Some((_, Some(quota))) => return conflict(&format!("a size of {quota} bytes")),
        None if !is_reachable => {
            return Err(Status::resource_exhausted(format!(
                "this driver serves only node {}",
                driver.node_id
            )));
        }
        unfinished => {
            let quota = range.choose_quota_bytes(&parameters, cache.status.quota_bytes)?;
            let free = cache.unreserved_bytes();
            if unfinished.is_none() && parameters.reserved_bytes_for_quota(quota) > free {
                return Err(Status::resource_exhausted(format!(
                    "only {free} bytes of the node's store are left to reserve: ask for less, or delete other claims"
                )));
            }
            cache.create_tenant(&id, quota, &parameters)?;
            quota
        }
    };
    let volume = csi::Volume {
        volume_context: parameters.attributes(quota),
        ..build_volume_message(driver, &id, quota)
    };
    Ok(csi::CreateVolumeResponse { volume: Some(volume) })
}

pub(crate) fn delete(driver: &Driver, request: csi::DeleteVolumeRequest) -> Result<()> {
    if let Some(id) = VolumeId::parse_claim(require_nonempty_field("volume_id", &request.volume_id)?) {
        let _lock = driver.locks.try_lock(&id)?;
        if let Some(user) = MountTable::read()?.mount_using(id.as_str()) {
            return Err(Status::failed_precondition(format!("{id} is in use at {}", user.path.display())));
        }
        OpenedCacheMount::open(&driver.mountpoint)?.clear_and_delete_tenant(&id)?;
    }
    Ok(())
}

pub(crate) fn validate(
    driver: &Driver,
    request: csi::ValidateVolumeCapabilitiesRequest,
) -> Result<csi::ValidateVolumeCapabilitiesResponse> {
    let id = require_nonempty_field("volume_id", &request.volume_id)?;
    let is_shared = VolumeId::from_pvc_or_inline_volume_id(id).is_for_shared_claim();
    let (confirmed, message) = match capability::check_all(&request.volume_capabilities, is_shared) {
        Ok(()) => (
            Some(csi::ConfirmedVolumeCapabilities { volume_capabilities: request.volume_capabilities }),
            String::new(),
        ),
        Err(e) if e.code() == Code::InvalidArgument => return Err(e),
        Err(e) => (None, e.message().to_owned()),
    };
    // A shared claim has no tenant on a node that has not served it yet.
    if !is_shared {
        let cache = OpenedCacheMount::open(&driver.mountpoint)?;
        VolumeId::parse_claim(id).and_then(|id| cache.tenant(&id)).ok_or_else(|| no_such_volume(id))?;
    }
    Ok(csi::ValidateVolumeCapabilitiesResponse { confirmed, message })
}

/// Serves `ListVolumes`. The page token is the ID at which the next page starts, so it survives deletions between pages.
pub(crate) fn list(driver: &Driver, request: csi::ListVolumesRequest) -> Result<csi::ListVolumesResponse> {
    let page_size = match usize::try_from(request.max_entries) {
        Ok(0) => usize::MAX,
        Ok(entries) => entries,
        Err(_) => return Err(Status::invalid_argument("max_entries is negative")),
    };
    let start = request.starting_token.as_str();
    if !start.is_empty() && VolumeId::parse_claim(start).is_none() {
        return Err(Status::aborted("starting_token is invalid: list again without one"));
    }
    let cache = OpenedCacheMount::open(&driver.mountpoint)?;
    let mut volumes = cache
        .tenants_of_claims()
        .filter(|(id, _)| id.as_str() >= start)
        .map(|(id, tenant)| build_volume_message(driver, &id, tenant.quota_bytes.unwrap_or(0)));
    let entry = |volume| csi::ListVolumesEntry { volume: Some(volume) };
    let entries = volumes.by_ref().take(page_size).map(entry).collect();
    let next_token = volumes.next().map(|volume| volume.volume_id).unwrap_or_default();
    Ok(csi::ListVolumesResponse { entries, next_token })
}

/// Serves `GetCapacity`. Quotas may add up to more than the store, because it evicts. Only reserves take capacity away.
pub(crate) fn capacity(
    driver: &Driver,
    request: csi::GetCapacityRequest,
) -> Result<csi::GetCapacityResponse> {
    // An error here would look like a full disk to the scheduler. `create` reports bad parameters, in the claim's events.
    if request.parameters.get(SHARED_PARAMETER).is_some_and(|value| value != "false") {
        // Report unlimited capacity: a shared claim may exceed a node's store, and provisioners would silently skip it.
        OpenedCacheMount::open(&driver.mountpoint)?;
        return Ok(csi::GetCapacityResponse { available_capacity: i64::MAX });
    }
    let reserve =
        VolumeParameters::of_claim(&request.parameters).unwrap_or_default().reserve_bytes.unwrap_or(0);
    // An incomplete capability rules nothing out.
    let is_unsupported = |capability| {
        VolumeAccess::parse(capability, false).is_err_and(|e| e.code() == Code::FailedPrecondition)
    };
    let free = OpenedCacheMount::open(&driver.mountpoint)?.unreserved_bytes();
    let fits = reserve <= free
        && !request.volume_capabilities.iter().any(is_unsupported)
        && request.accessible_topology.is_none_or(|topology| driver.is_in_topology(&topology));
    Ok(csi::GetCapacityResponse { available_capacity: if fits { saturating_i64(free) } else { 0 } })
}

fn build_volume_message(driver: &Driver, id: &VolumeId, quota_bytes: u64) -> csi::Volume {
    csi::Volume {
        capacity_bytes: saturating_i64(quota_bytes),
        volume_id: id.to_string(),
        accessible_topology: if id.is_for_shared_claim() { Vec::new() } else { vec![driver.topology()] },
        ..Default::default()
    }
}

/// The sizes that a caller accepts, in bytes.
struct SizeRange {
    least: u64,
    most: u64,
}

impl SizeRange {
    fn parse(range: &csi::CapacityRange) -> Result<Self> {
        match (range.required_bytes.try_into(), range.limit_bytes.try_into()) {
            (Ok(least), Ok(0)) => Ok(Self { least, most: u64::MAX }),
            (Ok(least), Ok(most)) if least <= most => Ok(Self { least, most }),
            _ => Err(Status::invalid_argument(
                "capacity_range is negative, or its limit is below the required size",
            )),
        }
    }

    /// The requested minimum size, or else the largest allowed. A multi-node claim may exceed `store`, this node's quota.
    fn choose_quota_bytes(&self, parameters: &VolumeParameters, store: u64) -> Result<u64> {
        let reserve = parameters.reserve_bytes.unwrap_or(0);
        let quota = if self.least == 0 { self.most.min(store) } else { self.least };
        if reserve <= quota && (quota <= store || parameters.is_shared) {
            return Ok(quota);
        }
        Err(Status::out_of_range(format!(
            "a size of {quota} bytes is not between the volume's reserve ({reserve}) and the store's quota ({store})"
        )))
    }
}
