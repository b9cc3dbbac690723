//! What `fencefs doctor` knows of the machine when it runs in a container, such as the DaemonSet's pod.

use std::path::Path;

use crate::os::mountinfo::{self, MountEntry};

/// The machine, as the mounts of process 1 show it. A container sees that process only with the host's PID namespace.
pub(super) struct HostMachine {
    /// The device of the machine's root disk.
    pub(super) root_device: Option<(u32, u32)>,
    /// Whether this process has another root than the machine. Each volume is then a mount, even without a drive.
    pub(super) has_own_root: bool,
}

impl HostMachine {
    pub(super) fn detect(own: &[MountEntry]) -> Self {
        let root_of = |mounts: &[MountEntry]| {
            mountinfo::topmost(mounts, Path::new("/")).map(|root| (root.device, root.root.clone()))
        };
        let of_first =
            std::fs::read("/proc/1/mountinfo").ok().and_then(|text| root_of(&mountinfo::parse(&text)));
        let own = root_of(own);
        let root = of_first.or_else(|| own.clone());
        HostMachine { has_own_root: root != own, root_device: root.map(|(device, _)| device) }
    }
}

/// Whether the doctor runs in a Kubernetes pod beside the daemon, where there is no systemd and no shell.
pub(super) fn runs_in_daemon_set_pod(own: &[MountEntry]) -> bool {
    std::env::var_os("KUBERNETES_SERVICE_HOST").is_some() && HostMachine::detect(own).has_own_root
}

/// Whether a tenant's directory is a volume of the Kubernetes driver.
pub(super) fn is_kubernetes_volume(dir: &Path) -> bool {
    let name = dir.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    ["csi.", "csi-inline.", "csi-shared."].iter().any(|prefix| name.starts_with(prefix))
}
