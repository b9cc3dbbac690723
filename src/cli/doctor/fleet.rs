//! Checks for the stores of a fleet that keep its removals from completing.

use super::live::{ANSWER_TIMEOUT, LiveMount};
use super::report::{Finding, ok, warning};
use crate::cli::shared::patience::{HelperProcessTask, run_task_in_helper_process};
use crate::cli::shared::removal::{FleetStoreEntry, MAX_STORES_PER_MESSAGE, mount_root_for_forget_advice};
use crate::cli::shared::table::{count_with_noun, now_ms};
use crate::printable::shell_word;

/// Warns of absent stores that removals wait for. Skipped outside a fleet, for one tenant, or if the coordinator fails.
pub(super) fn check_absent_stores(live: &LiveMount) -> Vec<Finding> {
    let has_coordinator = live.status.fleet_health.as_ref().is_some_and(|it| it.coordinator_error.is_none());
    if !has_coordinator || live.shows_single_tenant() {
        return Vec::new();
    }
    let see_status = format!("fencefs status {} lists the stores", shell_word(&live.mount.mountpoint));
    let mut absent = match read_fleet_stores(live) {
        Ok(stores) => stores,
        Err(why) => return vec![warning(format!("the fleet was not checked: {why}"), see_status)],
    };
    absent.retain(FleetStoreEntry::is_absent);
    if absent.is_empty() {
        return vec![ok("no store is absent")];
    }
    absent.sort_by_key(FleetStoreEntry::urgency_sort_key);
    let root = mount_root_for_forget_advice(&live.mount.mountpoint);
    let mut found = Vec::new();
    for store in absent.iter().take(MAX_STORES_PER_MESSAGE) {
        let message =
            format!("every new removal waits for {}", store.describe_with_host_and_contact(now_ms()));
        found.push(warning(message, store.advice_for_absence(&root)));
    }
    if absent.len() > MAX_STORES_PER_MESSAGE {
        let more = count_with_noun((absent.len() - MAX_STORES_PER_MESSAGE) as u64, "more absent store");
        found.push(warning(format!("removals wait for {more}"), see_status));
    }
    found
}

fn read_fleet_stores(live: &LiveMount) -> Result<Vec<FleetStoreEntry>, Box<dyn std::error::Error>> {
    let text = run_task_in_helper_process::<String>(
        HelperProcessTask::Fleet,
        &live.mount.mountpoint,
        ANSWER_TIMEOUT,
    )??;
    Ok(text.lines().map(serde_json::from_str).collect::<Result<_, _>>()?)
}
