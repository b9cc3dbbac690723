//! The volume capabilities that a tenant supports: a filesystem, on one node unless the claim is shared.

use tonic::Status;

use crate::bind::BindOptions;
use crate::error::{Result, missing_field_error};
use crate::messages::{AccessType, Mode, VolumeCapability};
use crate::parameters::parse_id;

/// How a pod asks to use a volume.
pub(crate) struct VolumeAccess {
    pub(crate) options: BindOptions,
    /// The volume may be published at other targets too.
    pub(crate) shared: bool,
    /// The pod's `fsGroup`.
    pub(crate) group: Option<u32>,
}

impl VolumeAccess {
    /// `INVALID_ARGUMENT` for a malformed capability, `FAILED_PRECONDITION` for an unsupported one.
    pub(crate) fn parse(capability: &VolumeCapability, is_shared_claim: bool) -> Result<Self> {
        let unsupported = |why: String| Err(Status::failed_precondition(why));
        let mode = capability.access_mode.as_ref().map_or(Mode::Unknown, |access| access.mode());
        match mode {
            Mode::Unknown => return Err(missing_field_error("access_mode")),
            Mode::MultiNodeReaderOnly | Mode::MultiNodeSingleWriter | Mode::MultiNodeMultiWriter
                if !is_shared_claim =>
            {
                return unsupported(
                    "a volume of this class exists on one node: use the accessModes ReadWriteOnce or ReadWriteOncePod, or the class fencefs-shared".into(),
                );
            }
            _ => {}
        }
        let AccessType::Mount(mount) =
            capability.access_type.as_ref().ok_or_else(|| missing_field_error("access_type"))?
        else {
            return unsupported("a volume is a directory: use volumeMode Filesystem".into());
        };
        if !["", "fencefs", "fuse.fencefs"].contains(&mount.fs_type.as_str()) {
            return unsupported(format!("a volume cannot have fsType {:?}: leave it out", mount.fs_type));
        }
        let read_only = matches!(mode, Mode::SingleNodeReaderOnly | Mode::MultiNodeReaderOnly);
        let mut options = BindOptions { read_only, no_exec: false };
        for flag in mount.mount_flags.iter().flat_map(|flags| flags.split(',')) {
            match flag {
                "ro" => options.read_only = true,
                "noexec" => options.no_exec = true,
                "rw" | "nosuid" | "nodev" | "defaults" => {}
                // The specification allows secrets in mount flags, so the flag is not quoted.
                _ => return unsupported("the only mountOptions are ro, rw, noexec, nosuid and nodev".into()),
            }
        }
        let group = Some(mount.volume_mount_group.as_str()).filter(|group| !group.is_empty()).map(parse_id);
        let group = group
            .transpose()
            .map_err(|why| Status::invalid_argument(format!("volume_mount_group: {why}")))?;
        let is_for_one = matches!(
            mode,
            Mode::SingleNodeWriter | Mode::SingleNodeReaderOnly | Mode::SingleNodeSingleWriter
        );
        Ok(Self { options, shared: !is_for_one, group })
    }
}

/// Fails as [`VolumeAccess::parse`] does, or if the list is empty.
pub(crate) fn check_all(capabilities: &[VolumeCapability], is_shared_claim: bool) -> Result<()> {
    if capabilities.is_empty() {
        return Err(missing_field_error("volume_capabilities"));
    }
    capabilities.iter().try_for_each(|capability| VolumeAccess::parse(capability, is_shared_claim).map(drop))
}
