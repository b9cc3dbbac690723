//! The CSI Identity service.

use crate::cache::OpenedCacheMount;
use crate::driver::Driver;
use crate::error::Result;
use crate::messages as csi;

pub(crate) fn info(driver: &Driver, (): ()) -> Result<csi::GetPluginInfoResponse> {
    let vendor_version = env!("CARGO_PKG_VERSION").to_owned();
    Ok(csi::GetPluginInfoResponse { name: driver.name.clone(), vendor_version })
}

pub(crate) fn capabilities(_: &Driver, (): ()) -> Result<csi::Capabilities> {
    use csi::PluginService::{ControllerService, VolumeAccessibilityConstraints};
    Ok(csi::Capabilities::of([ControllerService, VolumeAccessibilityConstraints]))
}

/// A missing mount is "not ready" and no error: it may be starting, and restarting the driver would not help.
pub(crate) fn probe(driver: &Driver, (): ()) -> Result<csi::ProbeResponse> {
    let opened = OpenedCacheMount::open_allowing_stand_in_store(&driver.mountpoint)
        .inspect_err(|e| log::warn!("not ready: {}", e.message()));
    Ok(csi::ProbeResponse { ready: Some(opened.is_ok()) })
}
