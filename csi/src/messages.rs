//! The messages of the Container Storage Interface, as far as the driver reads or writes them.
//!
//! The names, numbers and types of the fields are those of `csi.proto` in version 1.12 of the
//! [specification](https://github.com/container-storage-interface/spec). Protobuf skips the fields that are left out here, so a
//! request's secrets are never decoded. A message of which the driver uses no field is `()`.

use std::collections::HashMap;

use prost::{Enumeration, Message, Oneof};

/// The response of `GetPluginCapabilities`, `ControllerGetCapabilities` and `NodeGetCapabilities`, which are encoded alike.
#[derive(Message)]
pub(crate) struct Capabilities {
    #[prost(message, repeated, tag = "1")]
    capabilities: Vec<Capability>,
}

#[derive(Message)]
struct Capability {
    /// The specification calls this field `service` for the plugin, and `rpc` for the controller and the node.
    #[prost(message, optional, tag = "1")]
    offer: Option<CapabilityType>,
}

#[derive(Message)]
struct CapabilityType {
    #[prost(int32, tag = "1")]
    r#type: i32,
}

impl Capabilities {
    pub(crate) fn of(kinds: impl IntoIterator<Item: Into<i32>>) -> Self {
        let offers = kinds.into_iter().map(|kind| CapabilityType { r#type: kind.into() });
        Self { capabilities: offers.map(|offer| Capability { offer: Some(offer) }).collect() }
    }
}

/// `PluginCapability.Service.Type`.
#[derive(Debug, Clone, Copy, Enumeration)]
pub(crate) enum PluginService {
    ControllerService = 1,
    VolumeAccessibilityConstraints = 2,
}

/// `ControllerServiceCapability.RPC.Type`.
#[derive(Debug, Clone, Copy, Enumeration)]
pub(crate) enum ControllerRpc {
    CreateDeleteVolume = 1,
    ListVolumes = 3,
    GetCapacity = 4,
    SingleNodeMultiWriter = 13,
}

/// `NodeServiceCapability.RPC.Type`.
#[derive(Debug, Clone, Copy, Enumeration)]
pub(crate) enum NodeRpc {
    GetVolumeStats = 2,
    VolumeCondition = 4,
    SingleNodeMultiWriter = 5,
    VolumeMountGroup = 6,
}

#[derive(Message)]
pub(crate) struct Topology {
    #[prost(map = "string, string", tag = "1")]
    pub(crate) segments: HashMap<String, String>,
}

#[derive(Message)]
pub(crate) struct VolumeCapability {
    #[prost(oneof = "AccessType", tags = "1, 2")]
    pub(crate) access_type: Option<AccessType>,
    #[prost(message, optional, tag = "3")]
    pub(crate) access_mode: Option<AccessMode>,
}

#[derive(Oneof)]
pub(crate) enum AccessType {
    #[prost(message, tag = "1")]
    Block(()),
    #[prost(message, tag = "2")]
    Mount(MountVolume),
}

#[derive(Message)]
pub(crate) struct MountVolume {
    #[prost(string, tag = "1")]
    pub(crate) fs_type: String,
    #[prost(string, repeated, tag = "2")]
    pub(crate) mount_flags: Vec<String>,
    #[prost(string, tag = "3")]
    pub(crate) volume_mount_group: String,
}

#[derive(Message)]
pub(crate) struct AccessMode {
    #[prost(enumeration = "Mode", tag = "1")]
    pub(crate) mode: i32,
}

#[derive(Debug, Clone, Copy, Enumeration)]
pub(crate) enum Mode {
    Unknown = 0,
    SingleNodeWriter = 1,
    SingleNodeReaderOnly = 2,
    MultiNodeReaderOnly = 3,
    MultiNodeSingleWriter = 4,
    MultiNodeMultiWriter = 5,
    SingleNodeSingleWriter = 6,
    SingleNodeMultiWriter = 7,
}

// The Identity service.

#[derive(Message)]
pub(crate) struct GetPluginInfoResponse {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    #[prost(string, tag = "2")]
    pub(crate) vendor_version: String,
}

#[derive(Message)]
pub(crate) struct ProbeResponse {
    #[prost(message, optional, tag = "1")]
    pub(crate) ready: Option<bool>,
}

// The Controller service.

#[derive(Message)]
pub(crate) struct CreateVolumeRequest {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    #[prost(message, optional, tag = "2")]
    pub(crate) capacity_range: Option<CapacityRange>,
    #[prost(message, repeated, tag = "3")]
    pub(crate) volume_capabilities: Vec<VolumeCapability>,
    #[prost(map = "string, string", tag = "4")]
    pub(crate) parameters: HashMap<String, String>,
    #[prost(message, optional, tag = "6")]
    pub(crate) volume_content_source: Option<()>,
    #[prost(message, optional, tag = "7")]
    pub(crate) accessibility_requirements: Option<TopologyRequirement>,
    #[prost(map = "string, string", tag = "8")]
    pub(crate) mutable_parameters: HashMap<String, String>,
}

#[derive(Message)]
pub(crate) struct CapacityRange {
    #[prost(int64, tag = "1")]
    pub(crate) required_bytes: i64,
    #[prost(int64, tag = "2")]
    pub(crate) limit_bytes: i64,
}

#[derive(Message)]
pub(crate) struct TopologyRequirement {
    #[prost(message, repeated, tag = "1")]
    pub(crate) requisite: Vec<Topology>,
}

#[derive(Message)]
pub(crate) struct CreateVolumeResponse {
    #[prost(message, optional, tag = "1")]
    pub(crate) volume: Option<Volume>,
}

#[derive(Message)]
pub(crate) struct Volume {
    #[prost(int64, tag = "1")]
    pub(crate) capacity_bytes: i64,
    #[prost(string, tag = "2")]
    pub(crate) volume_id: String,
    #[prost(map = "string, string", tag = "3")]
    pub(crate) volume_context: HashMap<String, String>,
    #[prost(message, repeated, tag = "5")]
    pub(crate) accessible_topology: Vec<Topology>,
}

#[derive(Message)]
pub(crate) struct DeleteVolumeRequest {
    #[prost(string, tag = "1")]
    pub(crate) volume_id: String,
}

#[derive(Message)]
pub(crate) struct ValidateVolumeCapabilitiesRequest {
    #[prost(string, tag = "1")]
    pub(crate) volume_id: String,
    #[prost(message, repeated, tag = "3")]
    pub(crate) volume_capabilities: Vec<VolumeCapability>,
}

#[derive(Message)]
pub(crate) struct ValidateVolumeCapabilitiesResponse {
    #[prost(message, optional, tag = "1")]
    pub(crate) confirmed: Option<ConfirmedVolumeCapabilities>,
    #[prost(string, tag = "2")]
    pub(crate) message: String,
}

#[derive(Message)]
pub(crate) struct ConfirmedVolumeCapabilities {
    #[prost(message, repeated, tag = "2")]
    pub(crate) volume_capabilities: Vec<VolumeCapability>,
}

#[derive(Message)]
pub(crate) struct ListVolumesRequest {
    #[prost(int32, tag = "1")]
    pub(crate) max_entries: i32,
    #[prost(string, tag = "2")]
    pub(crate) starting_token: String,
}

#[derive(Message)]
pub(crate) struct ListVolumesResponse {
    #[prost(message, repeated, tag = "1")]
    pub(crate) entries: Vec<ListVolumesEntry>,
    #[prost(string, tag = "2")]
    pub(crate) next_token: String,
}

#[derive(Message)]
pub(crate) struct ListVolumesEntry {
    #[prost(message, optional, tag = "1")]
    pub(crate) volume: Option<Volume>,
}

#[derive(Message)]
pub(crate) struct GetCapacityRequest {
    #[prost(message, repeated, tag = "1")]
    pub(crate) volume_capabilities: Vec<VolumeCapability>,
    #[prost(map = "string, string", tag = "2")]
    pub(crate) parameters: HashMap<String, String>,
    #[prost(message, optional, tag = "3")]
    pub(crate) accessible_topology: Option<Topology>,
}

#[derive(Message)]
pub(crate) struct GetCapacityResponse {
    #[prost(int64, tag = "1")]
    pub(crate) available_capacity: i64,
}

// The Node service.

#[derive(Message)]
pub(crate) struct NodeGetInfoResponse {
    #[prost(string, tag = "1")]
    pub(crate) node_id: String,
    #[prost(message, optional, tag = "3")]
    pub(crate) accessible_topology: Option<Topology>,
}

#[derive(Message)]
pub(crate) struct NodePublishVolumeRequest {
    #[prost(string, tag = "1")]
    pub(crate) volume_id: String,
    #[prost(string, tag = "4")]
    pub(crate) target_path: String,
    #[prost(message, optional, tag = "5")]
    pub(crate) volume_capability: Option<VolumeCapability>,
    #[prost(bool, tag = "6")]
    pub(crate) readonly: bool,
    #[prost(map = "string, string", tag = "8")]
    pub(crate) volume_context: HashMap<String, String>,
}

#[derive(Message)]
pub(crate) struct NodeUnpublishVolumeRequest {
    #[prost(string, tag = "1")]
    pub(crate) volume_id: String,
    #[prost(string, tag = "2")]
    pub(crate) target_path: String,
}

#[derive(Message)]
pub(crate) struct NodeGetVolumeStatsRequest {
    #[prost(string, tag = "1")]
    pub(crate) volume_id: String,
    #[prost(string, tag = "2")]
    pub(crate) volume_path: String,
}

#[derive(Message)]
pub(crate) struct NodeGetVolumeStatsResponse {
    #[prost(message, repeated, tag = "1")]
    pub(crate) usage: Vec<VolumeUsage>,
    #[prost(message, optional, tag = "2")]
    pub(crate) volume_condition: Option<VolumeCondition>,
}

#[derive(Message)]
pub(crate) struct VolumeUsage {
    #[prost(int64, tag = "1")]
    pub(crate) available: i64,
    #[prost(int64, tag = "2")]
    pub(crate) total: i64,
    #[prost(int64, tag = "3")]
    pub(crate) used: i64,
    #[prost(enumeration = "VolumeUsageUnit", tag = "4")]
    pub(crate) unit: i32,
}

#[derive(Debug, Clone, Copy, Enumeration)]
pub(crate) enum VolumeUsageUnit {
    Unknown = 0,
    Bytes = 1,
    Inodes = 2,
}

#[derive(Message)]
pub(crate) struct VolumeCondition {
    #[prost(bool, tag = "1")]
    pub(crate) abnormal: bool,
    #[prost(string, tag = "2")]
    pub(crate) message: String,
}
