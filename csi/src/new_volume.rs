//! Checks a shared claim, and describes its PersistentVolume.
//!
//! The name and the handle are those that a node's external-provisioner gives, so both may serve one claim.

use std::collections::{BTreeMap, HashMap};

use k8s_openapi::api::core::v1::{
    CSIPersistentVolumeSource, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, PersistentVolume,
    PersistentVolumeClaim, PersistentVolumeClaimSpec, PersistentVolumeSpec, TopologySelectorTerm,
    VolumeNodeAffinity,
};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::ObjectMeta;
use kube::{Resource, ResourceExt};
use tonic::Status;

use crate::capability::VolumeAccess;
use crate::error::{Result, missing_field_error};
use crate::messages::{AccessMode, AccessType, Mode, MountVolume, VolumeCapability};
use crate::objects::{STORAGE_RESOURCE_NAME, quantity_to_bytes};
use crate::parameters::VolumeParameters;
use crate::volume_id::VolumeId;

/// Tells Kubernetes to leave the volume's deletion to the named driver.
const PROVISIONED_BY_ANNOTATION: &str = "pv.kubernetes.io/provisioned-by";
const FS_TYPE_PARAMETER: &str = "csi.storage.k8s.io/fstype";

pub(crate) fn volume_name_for_claim(claim: &PersistentVolumeClaim) -> String {
    format!("pvc-{}", claim.uid().unwrap_or_default())
}

pub(crate) fn build_persistent_volume(
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
) -> Result<PersistentVolume> {
    let spec = claim.spec.clone().unwrap_or_default();
    let given: HashMap<_, _> = class.parameters.clone().into_iter().flatten().collect();
    let parameters = VolumeParameters::of_claim(&given)?;
    parameters.check_ttl()?;
    let mount = MountVolume {
        fs_type: given.get(FS_TYPE_PARAMETER).cloned().unwrap_or_default(),
        mount_flags: class.mount_options.clone().unwrap_or_default(),
        ..Default::default()
    };
    require_mountable_empty_volume(&spec, mount)?;
    let request = spec.resources.and_then(|resources| resources.requests?.remove(STORAGE_RESOURCE_NAME));
    let request = request.ok_or_else(|| missing_field_error("resources.requests.storage"))?;
    let quota = quantity_to_bytes(Some(&request));
    if quota < parameters.reserve_bytes.unwrap_or(1) {
        return Err(Status::out_of_range(format!(
            "a size of {} is out of range, or below the volume's reserve",
            request.0
        )));
    }
    let name = volume_name_for_claim(claim);
    let csi = CSIPersistentVolumeSource {
        driver: class.provisioner.clone(),
        volume_handle: VolumeId::for_persistent_volume_claim(
            &name,
            &parameters.canonical_text_for_digest(),
            true,
        )
        .to_string(),
        volume_attributes: Some(parameters.attributes(quota).into_iter().collect()),
        ..Default::default()
    };
    let annotations = BTreeMap::from([(PROVISIONED_BY_ANNOTATION.to_owned(), class.provisioner.clone())]);
    Ok(PersistentVolume {
        metadata: ObjectMeta { name: Some(name), annotations: Some(annotations), ..Default::default() },
        spec: Some(PersistentVolumeSpec {
            access_modes: spec.access_modes,
            capacity: Some(BTreeMap::from([(STORAGE_RESOURCE_NAME.to_owned(), request)])),
            claim_ref: Some(claim.object_ref(&())),
            csi: Some(csi),
            mount_options: class.mount_options.clone(),
            node_affinity: node_affinity(class),
            persistent_volume_reclaim_policy: class.reclaim_policy.clone(),
            storage_class_name: class.metadata.name.clone(),
            ..Default::default()
        }),
        status: None,
    })
}

/// Keeps a volume's pods within its class's `allowedTopologies`. `None` if the class allows all nodes.
pub(crate) fn node_affinity(class: &StorageClass) -> Option<VolumeNodeAffinity> {
    let topologies = class.allowed_topologies.as_ref().filter(|topologies| !topologies.is_empty())?;
    let node_selector_terms = topologies.iter().map(node_selector_for_topology).collect();
    Some(VolumeNodeAffinity { required: Some(NodeSelector { node_selector_terms }) })
}

fn node_selector_for_topology(topology: &TopologySelectorTerm) -> NodeSelectorTerm {
    let rules = topology.match_label_expressions.iter().flatten().map(|label| NodeSelectorRequirement {
        key: label.key.clone(),
        operator: "In".into(),
        values: Some(label.values.clone()),
    });
    NodeSelectorTerm { match_expressions: Some(rules.collect()), match_fields: None }
}

/// Fails if the claim asks for anything but an empty directory that nodes can mount.
fn require_mountable_empty_volume(spec: &PersistentVolumeClaimSpec, mount: MountVolume) -> Result<()> {
    let has_source = spec.data_source.is_some() || spec.data_source_ref.is_some();
    let has_attributes = spec.volume_attributes_class_name.as_ref().is_some_and(|name| !name.is_empty());
    if has_source || has_attributes || spec.selector.is_some() {
        return Err(Status::invalid_argument(
            "a claim can have no dataSource, no volumeAttributesClassName and no selector",
        ));
    }
    let access_type = match spec.volume_mode.as_deref() {
        Some("Block") => AccessType::Block(()),
        _ => AccessType::Mount(mount),
    };
    // A shared claim supports every access mode.
    let access_mode = Some(AccessMode { mode: Mode::MultiNodeMultiWriter.into() });
    VolumeAccess::parse(&VolumeCapability { access_type: Some(access_type), access_mode }, true).map(drop)
}
