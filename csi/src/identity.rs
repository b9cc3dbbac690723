//! The CSI Identity service.

use bpfman_csi::v1 as csi;
use csi::plugin_capability::{Service, Type, service};

use crate::cache::Cache;
use crate::driver::Driver;
use crate::error::Result;

pub(crate) fn info(driver: &Driver, _: csi::GetPluginInfoRequest) -> Result<csi::GetPluginInfoResponse> {
    let vendor_version = env!("CARGO_PKG_VERSION").to_owned();
    Ok(csi::GetPluginInfoResponse { name: driver.name.clone(), vendor_version, ..Default::default() })
}

pub(crate) fn capabilities(
    _: &Driver,
    _: csi::GetPluginCapabilitiesRequest,
) -> Result<csi::GetPluginCapabilitiesResponse> {
    let capabilities = [service::Type::ControllerService, service::Type::VolumeAccessibilityConstraints]
        .map(|kind| csi::PluginCapability { r#type: Some(Type::Service(Service { r#type: kind.into() })) });
    Ok(csi::GetPluginCapabilitiesResponse { capabilities: capabilities.into() })
}

/// A missing mount is "not ready" and no error: it may be starting, and restarting the driver would not help.
pub(crate) fn probe(driver: &Driver, _: csi::ProbeRequest) -> Result<csi::ProbeResponse> {
    let opened = Cache::open(&driver.mountpoint).inspect_err(|e| log::warn!("not ready: {}", e.message()));
    Ok(csi::ProbeResponse { ready: Some(opened.is_ok()) })
}
