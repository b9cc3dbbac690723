//! Checks that systemd starts the mount before the services that start containers.

use std::process::Command;

use super::report::{Finding, warning};

/// The services that start containers at boot.
const CONTAINER_START_SERVICES: [&str; 2] = ["docker.service", "podman-restart.service"];

/// Warns of each enabled container service that does not wait for the unit of `daemon`. Finds nothing without systemd.
pub(super) fn check_start_order(daemon: u32) -> Vec<Finding> {
    let cgroups = std::fs::read_to_string(format!("/proc/{daemon}/cgroup")).unwrap_or_default();
    // A daemon that was started by hand has no unit. Nor has one in a container, which Docker or podman itself starts.
    let is_unit = |group: &&str| group.ends_with(".mount") || group.ends_with(".service");
    let Some(unit) = cgroups.lines().filter_map(|line| line.rsplit('/').next()).find(is_unit) else {
        return Vec::new();
    };
    let before = systemd_unit_property(unit, "Before");
    let waits =
        |starter| before.split_whitespace().any(|later| later == starter || later == "local-fs.target");
    let early = CONTAINER_START_SERVICES
        .into_iter()
        .filter(|it| !waits(*it) && systemd_unit_property(it, "UnitFileState").trim() == "enabled");
    let warn = |starter| {
        warning(
            format!(
                "{starter} may start before the mount at boot, and its containers then lack their volume"
            ),
            format!("systemctl edit {unit}, and add Before={starter} below [Unit]"),
        )
    };
    early.map(warn).collect()
}

/// A property of a unit; empty if systemd does not answer.
fn systemd_unit_property(unit: &str, name: &str) -> String {
    let shown = Command::new("systemctl").args(["show", "--value", "--property", name, "--", unit]).output();
    String::from_utf8_lossy(&shown.map(|output| output.stdout).unwrap_or_default()).into_owned()
}
