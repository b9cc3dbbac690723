//! The few fields of PersistentVolumes and claims that the driver keeps in memory.

use k8s_openapi::api::core::v1::{ObjectReference, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::ResourceExt;

use crate::parameters::parse_size;
use crate::volume_id::VolumeId;

pub(crate) const STORAGE_RESOURCE_NAME: &str = "storage";

/// An object's namespace, which may be empty, and its name.
pub(crate) type NamespacedName = (String, String);

pub(crate) fn name_of(object: &impl ResourceExt) -> NamespacedName {
    (object.namespace().unwrap_or_default(), object.name_any())
}

/// The PersistentVolume of a shared claim.
pub(crate) struct SharedClaimVolume {
    pub(crate) name: String,
    pub(crate) version: Option<String>,
    pub(crate) driver: String,
    pub(crate) id: VolumeId,
    pub(crate) capacity_bytes: u64,
    pub(crate) claim: Option<ObjectReference>,
    pub(crate) class: String,
    pub(crate) has_node_affinity: bool,
    /// Whether the volume's claim is gone.
    pub(crate) is_released: bool,
    /// Whether the reclaim policy is `Delete`.
    pub(crate) goes_with_claim: bool,
    /// The finalizers that delay the volume's deletion. `None` until it is deleted.
    pub(crate) pending_finalizers: Option<Vec<String>>,
}

impl SharedClaimVolume {
    /// Returns `None` unless `volume` belongs to a shared claim, which has a tenant on each node that serves it.
    pub(crate) fn of(volume: PersistentVolume) -> Option<Self> {
        let metadata = volume.metadata;
        let spec = volume.spec?;
        let csi = spec.csi?;
        Some(Self {
            name: metadata.name?,
            version: metadata.resource_version,
            driver: csi.driver,
            id: VolumeId::parse(&csi.volume_handle).filter(VolumeId::is_for_shared_claim)?,
            capacity_bytes: quantity_to_bytes(spec.capacity.unwrap_or_default().get(STORAGE_RESOURCE_NAME)),
            claim: spec.claim_ref,
            class: spec.storage_class_name.unwrap_or_default(),
            has_node_affinity: spec.node_affinity.is_some(),
            is_released: volume.status.is_some_and(|status| status.phase.as_deref() == Some("Released")),
            goes_with_claim: spec.persistent_volume_reclaim_policy.as_deref() == Some("Delete"),
            pending_finalizers: metadata.deletion_timestamp.map(|_| metadata.finalizers.unwrap_or_default()),
        })
    }
}

/// The sizes of a bound claim. Each node keeps these for all claims of the cluster.
pub(crate) struct BoundClaim {
    pub(crate) name: NamespacedName,
    pub(crate) version: Option<String>,
    /// The name of the claim's PersistentVolume.
    pub(crate) volume: String,
    pub(crate) request: Quantity,
    pub(crate) capacity_bytes: u64,
}

impl BoundClaim {
    pub(crate) fn of(claim: PersistentVolumeClaim) -> Option<Self> {
        let name = name_of(&claim);
        let status = claim.status.filter(|status| status.phase.as_deref() == Some("Bound"))?;
        let spec = claim.spec?;
        Some(Self {
            name,
            version: claim.metadata.resource_version,
            volume: spec.volume_name?,
            request: spec.resources?.requests?.remove(STORAGE_RESOURCE_NAME)?,
            capacity_bytes: quantity_to_bytes(status.capacity.unwrap_or_default().get(STORAGE_RESOURCE_NAME)),
        })
    }

    pub(crate) fn requested_bytes(&self) -> u64 {
        quantity_to_bytes(Some(&self.request))
    }
}

/// Parses a size; 0 if it is missing or invalid. The API server writes a fraction such as `1.2Gi` in thousandths of a byte.
pub(crate) fn quantity_to_bytes(quantity: Option<&Quantity>) -> u64 {
    let Some(Quantity(text)) = quantity else { return 0 };
    match text.strip_suffix('m') {
        Some(thousandths) => thousandths.parse::<u64>().map_or(0, |number| number.div_ceil(1000)),
        None => parse_size(text).unwrap_or(0),
    }
}
