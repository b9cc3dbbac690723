//! Checks of what the daemon reports: its kernel, state, options and traffic, and of the files that its next start reads.

use std::path::Path;

use super::live::LiveMount;
use super::report::{Finding, ok, problem_finding, warning};
use crate::cli::shared::holders::read_proc_file;
use crate::cli::shared::table::{count_with_noun, counted_period, format_time_ago, now_ms};
use crate::cli::shared::{refusals, unit_file};
use crate::control::status::{Status, TenantEntry};
use crate::os::kernel::FuseKernelFeature;
use crate::os::privileges::{DOCKER_RUN_MOUNT_OPTIONS, can_supervise};
use crate::printable::shell_word;
use crate::store::StandInCause;
use crate::store::refused_loans::FdPassingRefusalReason;
use crate::store::status::STATE_OPENING;

/// A tenant with this many misses is taken to be in use by an engine, since a person causes fewer by hand.
const MIN_MISSES_IMPLYING_ENGINE: u64 = 20;
/// A refused put is reported for this long.
const RECENT_REFUSAL_MS: u64 = 10 * 60 * 1000;
const UPGRADE_ADVICE: &str = "systemctl reload fencefs@NAME; without the unit, fencefs reload MOUNTPOINT";

pub(super) fn check_kernel_features(live: &LiveMount) -> Finding {
    let lacking: String =
        live.status.missing_kernel_features().map(|it| format!("; no {}", it.describe())).collect();
    let slow = format!("the kernel has passthrough, but the daemon copies all data{lacking}");
    let is_defect =
        |feature| matches!(feature, FuseKernelFeature::MissInvalidation | FuseKernelFeature::Invalidation);
    if live.status.passthrough == Some(true) {
        let message = format!("passthrough is in use{lacking}");
        match live.status.missing_kernel_features().any(is_defect) {
            true => warning(message, "results are right, but slower; update the kernel"),
            false => ok(message),
        }
    } else if live.status.missing_kernel_features().any(|feature| feature == FuseKernelFeature::Passthrough) {
        warning(
            format!("the kernel is supported{lacking}"),
            "boot Linux 6.9 or newer, such as Ubuntu's HWE kernel",
        )
    } else if live.mount_option("--passthrough") == Some("off") {
        problem_finding(slow, "mount again without --passthrough off")
    } else {
        warning(slow, "mount as root; with --passthrough on, the mount says what is missing")
    }
}

/// Reports whether the daemon passes records' descriptors to the client library. If not, gets are only slower.
pub(super) fn check_descriptor_passing(live: &LiveMount) -> Vec<Finding> {
    let Some(serving) = &live.status.serving else { return Vec::new() };
    let mut found = Vec::new();
    for (_, tenant) in live.tenants() {
        found
            .extend(tenant.refused_loans.reasons().map(|why| refused_descriptors_finding(&tenant.name, why)));
    }
    let why = serving.lending_off_reason.as_deref().unwrap_or_default();
    match serving.lending {
        Some(true) if found.is_empty() => vec![ok("on, so the client library's gets bypass the daemon")],
        Some(false) => vec![ok(format!("off, so the client library's gets are slower: {why}"))],
        _ => found,
    }
}

fn refused_descriptors_finding(tenant: &str, why: FdPassingRefusalReason) -> Finding {
    let message = format!(
        "on, but gets of tenant {tenant} have gone without it since the daemon started: {}",
        why.describe()
    );
    match why {
        FdPassingRefusalReason::Private => warning(
            message,
            "restrict the mode of the tenant's directory instead, run the engine with umask 022, and chmod o+r the stored values; a new daemon clears this warning",
        ),
        FdPassingRefusalReason::Client => warning(
            message,
            "take those capabilities from the engine, and run the daemon in the host's PID namespace",
        ),
        FdPassingRefusalReason::Attached | FdPassingRefusalReason::Unverified => ok(message),
    }
}

fn stand_in_store_finding(live: &LiveMount, cause: StandInCause) -> Finding {
    let why = live.status.stand_in.as_deref().or(live.status.disk_error.as_deref()).unwrap_or_default();
    let message = format!("the mount serves {}: {why}", cause.message_phrase());
    match cause {
        StandInCause::Opening => warning(
            format!("a stand-in serves, since {why}"),
            "wait; until the store is open, gets miss, puts fail and removals wait",
        ),
        StandInCause::Drive => problem_finding(
            message,
            "mount the drive, after repairing or replacing it; the mount then uses it, and containers need no restart",
        )
        .with_advice_for_pod("see the log of the container `drive` in this node's pod fencefs-csi, and the node's kernel log; the mount uses the drive once it is back"),
        StandInCause::Store => problem_finding(
            message,
            "the drive works, so mend what the message names, and reload; only if a damaged store cannot be restored, delete it",
        ),
        StandInCause::Coordinator => problem_finding(
            message,
            "check etcd, and the mount's address, password and certificates; then reload, or wait a minute",
        ),
        StandInCause::Daemon => {
            problem_finding(message, "see the log with journalctl -t fencefs; mend the program or its options, and reload")
                .with_advice_for_pod("see this pod's log with kubectl logs, and check its memory limit")
        }
    }
}

pub(super) fn check_daemon_state(live: &LiveMount) -> Vec<Finding> {
    let status = live.status;
    let at = shell_word(&live.mount.mountpoint);
    let mut found = vec![match status.state.as_deref().unwrap_or("unknown") {
        "disk_failed" => match status.stand_in_outage_cause() {
            Some(cause) => stand_in_store_finding(live, cause),
            None => problem_finding(
                format!("the disk has failed: {}", status.disk_error.as_deref().unwrap_or("see the log")),
                "see the kernel's log; unmount, repair or replace the drive, and mount again",
            ),
        },
        STATE_OPENING => stand_in_store_finding(live, StandInCause::Opening),
        "failed" => problem_finding(
            "a removal has failed",
            format!("fencefs requests {at} says why; mend that, then fencefs retry {at}"),
        ),
        state => ok(state),
    }];
    if let Some(error) = status.fleet_health.as_ref().and_then(|it| it.coordinator_error.as_ref()) {
        let state = status.fleet_health.as_ref().and_then(|it| it.coordinator_state.as_deref());
        let cure = match state {
            Some("stale") => {
                "give a retired host an empty store; after a restore of etcd, see fencefs bump --help"
            }
            _ => "check etcd, and the network to it",
        };
        found.push(problem_finding(format!("the coordinator takes no removals: {error}"), cure));
    }
    // Skip a last error which says that a tenant's declared limits do not fit, since the check of the tenants reports that.
    let is_misfit = || live.tenants().iter().any(|(_, tenant)| tenant.misfit == status.last_error);
    if let Some(error) = status.last_error.as_deref().filter(|_| !is_misfit()) {
        let ago = format_time_ago(status.last_error_ms.unwrap_or(0), now_ms());
        let finding = warning(format!("an error {ago} ago: {error}"), "see the log: journalctl -t fencefs");
        found.push(finding.with_advice_for_pod("see this pod's log with kubectl logs"));
    }
    if status.tells_clients_apart == Some(false) {
        let message =
            "the daemon cannot see its clients' processes, so a killed writer's partial value is published";
        found.push(warning(message, "run its container with --pid host, or hostPID: true").with_advice_for_pod(
            "this pod has hostPID, so the node is itself a container, as in kind; engines that rename their files are not affected",
        ));
    }
    if let Some(version) = status.version.as_deref().filter(|version| *version != env!("CARGO_PKG_VERSION")) {
        let finding = warning(format!("the daemon runs version {version}"), UPGRADE_ADVICE);
        found.push(finding.with_advice_for_pod(
            "wait for the DaemonSet's rollout; if it has stopped, the new pod's log says why",
        ));
    }
    found
}

pub(super) fn check_mount_options(live: &LiveMount) -> Vec<Finding> {
    let given = live.status.options.as_deref().unwrap_or_default().join(" ");
    let mut found = vec![ok(if given.is_empty() { "the defaults" } else { &given })];
    if live.mount_option("--supervise").is_none() {
        let message = "no --supervise: a crash or an upgrade takes the mount from the engines";
        found.push(match can_supervise() {
            true => problem_finding(message, "mount again as root, without --no-supervise"),
            false => {
                warning(message, format!("mount again as root; for a container: {DOCKER_RUN_MOUNT_OPTIONS}"))
            }
        });
    } else if live.mount_option("--watchdog").is_none() {
        found.push(problem_finding(
            "no --watchdog: a frozen daemon hangs the engines",
            how_to_add(live, "--watchdog 20s"),
        ));
    }
    if live.mount_option("--direct-io") != Some("native") || live.mount_option("--defer-temp-files").is_none()
    {
        found.push(warning(
            "puts are slower without both --direct-io native and --defer-temp-files",
            how_to_add(live, "--direct-io native --defer-temp-files"),
        ));
    }
    if live.mount_option("--seal-mountpoint").is_none() {
        found.push(warning(
            "no --seal-mountpoint: while the mount is away, engines fill the disk below it",
            how_to_add(live, "--seal-mountpoint"),
        ));
    }
    found.extend(suggest_stand_in_store_options(live));
    if live.mount_option("--log-level") == Some("debug") {
        found.push(warning("--log-level debug logs every request, which is slow", "remove it"));
    }
    found
}

/// The way to give a mount more options. Only a supervised mount can be reloaded.
fn how_to_add(live: &LiveMount, options: &str) -> String {
    let at = shell_word(&live.mount.mountpoint);
    match live.mount_option("--supervise") {
        Some(_) => format!(
            "fencefs reload {at} {options}, and add that wherever the mount's options are written down"
        ),
        None => format!("mount again as root, with {options}"),
    }
}

/// Suggests `--max-wait` and `--serve-without-drive`, with which a stand-in store serves while the real one cannot.
fn suggest_stand_in_store_options(live: &LiveMount) -> Vec<Finding> {
    let mut found = Vec::new();
    if live.mount_option("--supervise").is_none() {
        return found;
    }
    if live.mount_option("--max-wait").is_none() {
        let finding = warning(
            "no --max-wait: after a crash, engines wait for the scan of the whole store",
            how_to_add(live, "--max-wait 1s"),
        );
        found.push(finding.with_advice_for_pod("set the chart's daemon.maxWait to 1s"));
    }
    if live.requires_drive() && live.mount_option("--serve-without-drive").is_none() {
        found.push(warning(
            "no --serve-without-drive: engines cannot start while the drive is dead",
            how_to_add(live, "--serve-without-drive"),
        ));
    }
    found
}

/// Checks the systemd unit's configuration file, which the next start will read. Finds nothing if there is no unit.
pub(super) fn check_unit_config_file(live: &LiveMount, daemon: u32) -> Vec<Finding> {
    let environment = read_proc_file(daemon, "environ");
    let file = unit_file::conf_path_of_process(&environment);
    // Trust the path only from a root daemon, or another user could make this command read any file as root.
    let Some(file) = file.filter(|_| crate::os::process::is_of_root(daemon)) else { return Vec::new() };
    let mistakes = unit_file::check(Path::new(&file), live.status.options.as_deref().unwrap_or_default());
    if mistakes.is_empty() {
        return vec![ok(format!("systemd reads {file} as it is written"))];
    }
    mistakes
        .into_iter()
        .map(|m| if m.is_fatal { problem_finding(m.message, m.cure) } else { warning(m.message, m.cure) })
        .collect()
}

/// Names the cause if one of the tenant's puts was refused lately. The check of the daemon's state reports a stand-in.
fn recent_refusal_finding(tenant: &TenantEntry) -> Option<Finding> {
    let now = now_ms();
    let is_recent = now.saturating_sub(tenant.last_refusal_ms?) < RECENT_REFUSAL_MS;
    let cause = tenant.last_refusal.as_deref().filter(|cause| is_recent && *cause != "stand_in")?;
    let message = format!("tenant {} has had {}", tenant.name, refusals::describe(tenant, now)?);
    Some(warning(message, refusals::explain(cause).1))
}

/// The finding for a tenant that has hardly any hits, because most of its values go before they are read.
fn early_eviction_finding(tenant: &TenantEntry, status: &Status) -> Option<Finding> {
    let has_few_hits = tenant.misses >= MIN_MISSES_IMPLYING_ENGINE && tenant.hits < tenant.misses / 10;
    if !has_few_hits || tenant.evicted_unread_bytes <= tenant.written_bytes / 2 {
        return None;
    }
    let reason = tenant.evictions.iter().max_by_key(|(_, count)| **count)?.0.as_str();
    let (cause, cure) = match reason {
        "expired" => ("a time to live", "raise it with fencefs quota --ttl"),
        "tenant_quota" => refusals::explain("tenant_quota"),
        "quota" => (
            "the store's quota",
            "raise --size, lower other tenants' reserves, or give this tenant a reserve",
        ),
        "free_space" => refusals::explain("disk"),
        _ => return None,
    };
    let hits = count_with_noun(tenant.hits, "hit");
    let mut message = format!(
        "tenant {} has had {hits} and {} misses, since {cause} evicts most of its values unread",
        tenant.name, tenant.misses
    );
    let others = status.tenants.iter().filter(|other| other.name != tenant.name);
    let largest = others.filter_map(|other| Some((other.reserve_bytes?, &other.name))).max();
    if let Some((bytes, name)) = largest.filter(|_| reason == "quota") {
        let [reserve, quota] = [bytes, status.quota_bytes].map(crate::config::format_size);
        message += &format!("; tenant {name} reserves {reserve} of its {quota}");
    }
    Some(warning(message, cure))
}

pub(super) fn check_tenant_traffic(live: &LiveMount) -> Vec<Finding> {
    let mut found = Vec::new();
    let mut totals = [0; 3];
    for (dir, tenant) in live.tenants() {
        let counts = [tenant.hits, tenant.misses, tenant.written_bytes];
        totals = std::array::from_fn(|at| counts[at].saturating_add(totals[at]));
        if let Some(finding) =
            recent_refusal_finding(tenant).or_else(|| early_eviction_finding(tenant, live.status))
        {
            found.push(finding);
        } else if let [hits, misses @ (MIN_MISSES_IMPLYING_ENGINE..), 0] = counts {
            let message = format!("{} had {misses} misses, but nothing was written to it", dir.display());
            let cure = format!(
                "see that the engine's volume is not read-only, and run fencefs doctor {} --user USER",
                shell_word(&dir)
            );
            found.push(if hits == 0 { problem_finding(message, cure) } else { warning(message, cure) });
        }
    }
    if found.is_empty() {
        let hits = count_with_noun(totals[0], "hit");
        let written = crate::config::format_size(totals[2]);
        found.push(ok(format!(
            "{hits}, {} missed and {written} written {}",
            totals[1],
            counted_period(live.status)
        )));
    }
    found
}
