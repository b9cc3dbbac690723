//! Removal requests and the stores of a fleet, as the commands read them. A missing JSON member gets its default.

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use serde::Deserialize;

use super::patience::{DAEMON_ANSWER_TIMEOUT, HelperProcessTask, run_task_while_store_progresses};
use super::table::{count_with_noun, format_time_ago};
use crate::os::mountinfo;
use crate::printable::{escape_and_join_lines, shell_word};

/// The most stores that are listed by name for one request. Any further ones are only counted.
pub(in crate::cli) const MAX_STORES_PER_MESSAGE: usize = 8;

/// A line of `.fencefs/requests`, or a reply about a request.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(in crate::cli) struct RemovalRequest {
    pub(in crate::cli) generation: u64,
    pub(in crate::cli) id: Option<String>,
    pub(in crate::cli) tenant: Option<String>,
    pub(in crate::cli) mode: String,
    pub(in crate::cli) state: String,
    pub(in crate::cli) targets: Vec<String>,
    pub(in crate::cli) acked: Vec<String>,
    pub(in crate::cli) retired: Vec<String>,
    waits_for: Vec<FleetStoreEntry>,
    pub(in crate::cli) last_error: Option<String>,
    pub(in crate::cli) note: Option<String>,
    pub(in crate::cli) deleted_records: Option<u64>,
    pub(in crate::cli) left_alone: u64,
    quarantined: Vec<QuarantinedFileReport>,
}

/// The files that a removal has left in one store's quarantine.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct QuarantinedFileReport {
    host: Option<String>,
    files: u64,
    path: String,
}

/// A store of the fleet, as a line of `.fencefs/fleet` or a request's list of awaited stores describes it.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(in crate::cli) struct FleetStoreEntry {
    pub(in crate::cli) storage: String,
    pub(in crate::cli) host: Option<String>,
    pub(in crate::cli) state: String,
    last_contact_ms: u64,
    replaced_by: Option<String>,
    pub(in crate::cli) applied: AppliedRemovalGenerations,
}

/// The highest generations of removal requests that a store has applied, globally and for each tenant.
#[derive(Debug, Clone, Default, Deserialize)]
pub(in crate::cli) struct AppliedRemovalGenerations {
    pub(in crate::cli) global: u64,
    pub(in crate::cli) tenants: BTreeMap<String, u64>,
}

impl RemovalRequest {
    /// What the removal has left in quarantines, a line for each store.
    pub(in crate::cli) fn quarantine_lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for QuarantinedFileReport { host, files, path } in
            self.quarantined.iter().take(MAX_STORES_PER_MESSAGE)
        {
            let host = host.as_ref().map_or(String::new(), |host| format!(" on host {host}"));
            lines.push(escape_and_join_lines(&format!(
                "left in the quarantine{host}: {} that may hold values; check and delete {path} in the store",
                count_with_noun(*files, "file")
            )));
        }
        if self.quarantined.len() > MAX_STORES_PER_MESSAGE {
            lines.push(format!(
                "and on {} more hosts, which --json lists",
                self.quarantined.len() - MAX_STORES_PER_MESSAGE
            ));
        }
        lines
    }

    /// The hosts that the request waits for, a line each. A store outside a fleet has none.
    pub(in crate::cli) fn awaited_host_lines(&self, now_ms: u64) -> Vec<String> {
        let stores = self.awaited_fleet_stores();
        let mut lines = Vec::new();
        for store in stores.iter().take(MAX_STORES_PER_MESSAGE) {
            lines.push(format!("waits for {}", store.describe_with_host_and_contact(now_ms)));
        }
        if stores.len() > MAX_STORES_PER_MESSAGE {
            lines.push(format!("and for {} more", stores.len() - MAX_STORES_PER_MESSAGE));
        }
        lines
    }

    /// Advice for each absent store that the removal's message lists. `root` is lazy, since finding it queries the mount.
    pub(in crate::cli) fn advice_for_absent_stores(
        &self,
        root: &LazyCell<String, impl FnOnce() -> String>,
    ) -> Vec<String> {
        let named = self.awaited_fleet_stores().into_iter().take(MAX_STORES_PER_MESSAGE);
        named.filter(|store| store.is_absent()).map(|store| store.advice_for_absence(root)).collect()
    }

    fn awaited_fleet_stores(&self) -> Vec<&FleetStoreEntry> {
        let mut stores: Vec<_> = self.waits_for.iter().filter(|store| store.host.is_some()).collect();
        stores.sort_by_key(|store| store.urgency_sort_key());
        stores
    }
}

/// The root of the mount that holds `place`, as a word of a `forget` command. A tenant's directory refuses that
/// command, so a container that has only such a directory gets a placeholder.
pub(in crate::cli) fn mount_root_for_forget_advice(place: &Path) -> String {
    find_whole_store_mountpoint(place)
        .map_or_else(|| "MOUNTPOINT".to_owned(), |root| shell_word(&root).to_string())
}

fn find_whole_store_mountpoint(place: &Path) -> Option<PathBuf> {
    let resolved =
        run_task_while_store_progresses::<OsString>(HelperProcessTask::Resolve, place, DAEMON_ANSWER_TIMEOUT)
            .ok()?
            .ok()?;
    let mounts = mountinfo::read().ok()?;
    let own = mountinfo::containing(&mounts, Path::new(&resolved))?;
    let mut candidates = [own].into_iter().chain(&mounts);
    let whole = candidates.find(|mount| mount.device == own.device && mount.root == Path::new("/"))?;
    Some(whole.mountpoint.clone())
}

impl FleetStoreEntry {
    pub(in crate::cli) fn is_absent(&self) -> bool {
        self.state == "absent"
    }

    /// A sort key that puts the stores which need an operator first: the replaced ones, then the other absent ones.
    pub(in crate::cli) fn urgency_sort_key(&self) -> (bool, bool) {
        (self.replaced_by.is_none(), !self.is_absent())
    }

    /// The store's identity, its host and its last contact.
    pub(in crate::cli) fn describe_with_host_and_contact(&self, now_ms: u64) -> String {
        format!(
            "{}, host {}: {}",
            escape_and_join_lines(&self.storage),
            self.host_name(),
            self.describe_last_contact(now_ms)
        )
    }

    /// Advice on how to end the wait for this absent store. `root` is from [`mount_root_for_forget_advice`].
    pub(in crate::cli) fn advice_for_absence(&self, root: &str) -> String {
        let host = self.host_name();
        let forget = format!("fencefs forget {root} --storage {}", escape_and_join_lines(&self.storage));
        match &self.replaced_by {
            Some(new) => format!(
                "host {host} now runs another store, {}; if its old drive was erased or is gone for good, run: {forget}",
                escape_and_join_lines(new)
            ),
            None => format!(
                "start the daemon on host {host}, or run fencefs doctor there if a stand-in serves or etcd is out of reach; only if its store will never return, run: {forget}"
            ),
        }
    }

    fn host_name(&self) -> String {
        escape_and_join_lines(self.host.as_deref().unwrap_or_default())
    }

    /// Says whether the store is present in the fleet, or else when it was last heard of.
    pub(in crate::cli) fn describe_last_contact(&self, now_ms: u64) -> String {
        match self.state.as_str() {
            "present" => "present".to_owned(),
            state => format!(
                "{}, last contact {} ago",
                escape_and_join_lines(state),
                format_time_ago(self.last_contact_ms, now_ms)
            ),
        }
    }
}
