//! The status object, metrics and requests, as the virtual files, the control file and the command line show them.
//!
//! # Removal requests (docs/reference/formats.md)
//!
//! A request must be carried out and acknowledged by a set of stores, its *targets*. It has these members:
//!
//! - `scope`, `tenant`: For a removal of all tenants, `scope` is `"global"` and `tenant` is null. For a
//!   removal of one tenant, `scope` is `"tenant"` and `tenant` is its name.
//! - `generation`: The request's sequence number.
//! - `mode`: `physical`, or `logical` for a removal that deletes the files only after its acknowledgement.
//! - `id`: The name that the caller gave the request.
//! - `targets`, `acked`, `retired`: The IDs of all targets, of the targets that have acknowledged the
//!   request, and of the targets that were retired with `fencefs forget`.
//! - `waits_for`: The targets whose acknowledgement is still missing, each with its ID in `storage`. In a
//!   fleet, `requests` and `query` also give each one's `host`, `state` and `last_contact_ms`.
//! - `last_error`, `last_error_ms`: Why the last failed attempt failed, and when. The time can be null.
//! - `failed_attempts`: How many attempts have failed.
//! - `submitted_ms`, `completed_ms`: When the request was made, and when it became complete.
//!
//! Its member `state` is one of these:
//!
//! - `pending`: The request is recorded, but no attempt to carry it out has ended yet.
//! - `removing`: The daemon is carrying out the request now.
//! - `applied`: This host has carried out the removal, and the result is on disk. But a target's
//!   acknowledgement is still missing, or this host does not yet accept writes to the cleared tenants again.
//! - `complete`: Every target has acknowledged the request or has been retired, and this host accepts writes
//!   to the cleared tenants again.
//! - `failed`: The last attempt failed. The daemon tries again after a pause, which grows from 0.1 s to 30 s
//!   as the failures repeat.
//!
//! # The stores of a fleet (docs/reference/formats.md)
//!
//! The file `.fencefs/fleet` has one JSON object for each store of the fleet, with these members:
//!
//! - `storage`, `host`, `registered_ms`: The store's ID, the name of its host, and the time at which it
//!   registered with the fleet.
//! - `state`: `"present"` if the store's daemon is running, `"absent"` if it is not, and `"retired"` if the
//!   store was dropped with `fencefs forget`.
//! - `replaced_by`: The ID of the store that an absent store's host now runs in its place. Other stores lack
//!   this member. `waits_for` has it too.
//! - `last_contact_ms`: When the store's daemon was last heard from. After a crash of that daemon, this time
//!   can be earlier than the crash by up to one heartbeat interval.
//! - `applied`: The sequence numbers (*generations*) of the latest removals that the store has acknowledged,
//!   as `{global, tenants: {NAME: generation}}`. `global` is for removals of all tenants, and `tenants` is
//!   for removals of single tenants, except [forgotten ones](removals.md#deleted-tenants). A retired store has
//!   acknowledged every request up to `global`, and `tenants` has only later ones.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use jiff::Timestamp;
use serde_json::{Map, Value, json};

use super::prometheus::Metrics;
use super::removals::Removals;
use super::status::{AttachedEntry, FleetHealth, ProgressByStep, Status, TenantEntry};
use crate::channels::lock_file;
use crate::config::Writes;
use crate::error::Result;
use crate::key::Tenant;
use crate::ledger::{FleetMemberStatus, Pending, Request, RequestState, StorageStatus, Submitted, Trouble};
use crate::long_step::{self, RecentlyAdvancedStep};
use crate::os::kernel;
use crate::scope::{Audience, HIDDEN_REMOVAL_ERROR};
use crate::store::counters::Reason;
use crate::store::mooncake::attach::AttachedStatus;
use crate::store::status::{BriefStatus, TenantCounts, TenantStatus};
use crate::store::{NodeId, Store};

/// The facts for the status and the metrics that only the FUSE layer knows.
#[derive(Debug, Clone, Copy)]
pub struct MountFacts {
    /// Whether FUSE passthrough is in use, so that file data bypasses the daemon.
    pub passthrough: bool,
    /// Allocated bytes of the files that were deleted but are still open.
    pub unlinked_bytes: u64,
    /// Whether the daemon can tell which process makes a request, in whichever PID namespace that process runs.
    pub tells_clients_apart: bool,
}

/// Builds the status object, whose figures cover the tenants of `audience`.
///
/// # Errors
/// [`crate::error::Kind::UnknownTenant`] if the tenant no longer exists.
pub fn status(removals: &Removals, facts: MountFacts, audience: &Audience) -> Result<Map<String, Value>> {
    let store = removals.store();
    let of_store = store.reporter.status_for(audience)?;
    let counts = store.reporter.tenant_counts(&of_store);
    let disk = store.disk_check.disk_status();
    let steps = long_step::recently_advanced_steps();
    let (directories, directory_bytes) = directory_count_and_bytes(&counts);
    let names = of_store.tenants.iter().map(|tenant| tenant.name.as_str());
    let busy = names.filter(|name| steps.iter().any(|it| it.is_for_tenant(name)));
    let own_steps = |name: &str| {
        let own = steps.iter().filter(|step| step.is_for_tenant(name));
        (name.to_owned(), own.map(|step| (step.phase.name().to_owned(), Some(step.count))).collect())
    };
    // The lock must not be held while the rest is gathered.
    let serving = removals.serving.lock().clone();
    let status = Status {
        served: Some(store.reporter.hit_ratio_report(&of_store, &counts, !audience.is_store())),
        name: "fencefs".to_owned(),
        version: Some(env!("CARGO_PKG_VERSION").to_owned()),
        debug_build: cfg!(debug_assertions),
        storage_id: Some(of_store.storage_id),
        state: Some(of_store.state.to_owned()),
        last_error: of_store.last_error,
        last_error_ms: of_store.last_error_ms,
        quota_bytes: of_store.quota_bytes,
        min_free_bytes: of_store.min_free_bytes,
        used_bytes: Some(of_store.used_bytes),
        staged_bytes: Some(of_store.staged_bytes),
        pinned_bytes: of_store.pinned_bytes,
        unlinked_bytes: facts.unlinked_bytes,
        keys: Some(of_store.keys),
        longest_key_bytes: of_store.longest_key_bytes,
        directories,
        directory_bytes,
        attached: of_store.attached.map(attached_directory_entry),
        tenants: of_store
            .tenants
            .iter()
            .zip(&counts)
            .map(|(it, counts)| tenant_entry(store, it, counts))
            .collect(),
        counts_since_ms: Some(store.counters.since_ms.load(Ordering::Relaxed)),
        hits: Some(of_store.hits),
        misses: of_store.misses,
        sizing: Some(store.hits.hit_ratio_estimates(audience)),
        evict: Some(of_store.evict.to_owned()),
        evicted_keys: Some(of_store.evicted_keys),
        evictions: of_store.evictions.into_iter().map(|(reason, n)| (reason.to_owned(), n)).collect(),
        evictions_inline: of_store.evictions_inline,
        eviction_errors: of_store.eviction_errors,
        disk_error_ms: disk.failure.as_ref().map(|failure| failure.since_ms),
        disk_error: disk.failure.map(|failure| failure.cause),
        disk_failures: disk.failures,
        missing_drive: store.disk.missing_drive().map(|drive| drive.path.clone()),
        stand_in: stand_in_reason(store, audience.is_store()),
        stand_in_cause: store.disk.stand_in_cause().map(|cause| cause.name().to_owned()),
        lost_values: disk.lost_values,
        quarantined: Some(of_store.quarantined),
        options: Some(visible_options_in_force(removals, audience.own_tenant().is_some())),
        kernel: kernel::release_name(),
        kernel_lacks: kernel::missing_fuse_features()
            .into_iter()
            .map(|feature| feature.name().to_owned())
            .collect(),
        kernel_asks_for_root_acl: kernel::limits().asks_for_root_acl,
        passthrough: Some(facts.passthrough),
        tells_clients_apart: Some(facts.tells_clients_apart),
        serving,
        steps: long_step_progress_counts(&steps, audience),
        tenant_steps: Some(busy.map(own_steps).collect()),
        coordinator: Some(removals.coordinator()),
        // While the ledger does not answer, show the latest generation that this store has applied.
        generation: Some(
            generation_shown_to(removals, audience, of_store.generation).unwrap_or(of_store.generation),
        ),
        pending_requests: Some(removals.pending_count(audience) as u64),
        fleet_health: removals.is_shared().then(|| fleet_health(removals)),
    };
    Ok(into_json_map(json!(status)))
}

/// The members of a tenant's status that the library needs for each put. `None` if it must read the whole status.
pub(crate) fn brief_status(removals: &Removals, tenant_dir: NodeId) -> Option<Value> {
    let BriefStatus { storage_id, quota_bytes, name, epoch, was_cleared } =
        removals.store().reporter.brief_status(tenant_dir)?;
    Some(json!({
        "storage_id": storage_id,
        "quota_bytes": quota_bytes,
        "coordinator": removals.coordinator(),
        "tenants": [{ "name": name, "state": "ready", "epoch": epoch, "was_cleared": was_cleared }],
    }))
}

/// The latest generation that `audience` may know. `applied` is that of its own tenants, which other tenants' removals
/// do not change. `None` while the ledger does not answer.
fn generation_shown_to(removals: &Removals, audience: &Audience, applied: u64) -> Option<u64> {
    removals.highest().map(|highest| if audience.is_store() { highest.0 } else { applied })
}

/// Why a temporary stand-in serves in place of the real store, if one does. A tenant is not told others' key counts.
pub(super) fn stand_in_reason(store: &Store, shows_counts: bool) -> Option<String> {
    let Some(opening) = store.disk.path_of_store_being_opened() else {
        return store
            .disk
            .missing_drive()
            .and(store.disk_check.disk_status().failure)
            .map(|failure| failure.cause);
    };
    let progress = lock_file::open_or_close_progress(opening).filter(|_| shows_counts);
    let progress = progress.map(|(phase, count)| format!(" ({phase}: {count})")).unwrap_or_default();
    Some(format!("the store is being opened{progress}"))
}

pub(super) fn into_json_map(object: Value) -> Map<String, Value> {
    if let Value::Object(members) = object { members } else { Map::new() }
}

fn tenant_entry(store: &Store, tenant: &TenantStatus, counts: &TenantCounts) -> TenantEntry {
    TenantEntry {
        name: tenant.name.clone(),
        state: tenant.state.to_owned(),
        epoch: tenant.epoch,
        was_cleared: counts.was_cleared,
        keys: tenant.keys,
        bytes: tenant.bytes,
        directories: counts.directories,
        directory_bytes: counts.directory_bytes,
        open_bytes: counts.open_bytes,
        retained_bytes: counts.retained_bytes,
        quota_bytes: tenant.quota_bytes,
        reserve_bytes: tenant.reserve_bytes,
        ttl_seconds: tenant.ttl_seconds,
        evict: tenant.evict.to_owned(),
        writes: if counts.is_plain { Writes::Plain } else { Writes::Atomic }.as_str().to_owned(),
        misfit: store.reporter.unapplied_limits_reason(tenant),
        hits: counts.hits,
        misses: counts.misses,
        read_bytes: Some(counts.traffic.read_bytes),
        written_bytes: counts.traffic.written_bytes,
        evicted_keys: counts.evicted_keys,
        evictions: Reason::WORDS.map(str::to_owned).into_iter().zip(counts.evictions).collect(),
        refused_puts: counts
            .refusals
            .by_cause()
            .into_iter()
            .map(|(cause, n)| (cause.to_owned(), n))
            .collect(),
        last_refusal: counts.refusals.last.map(|(_, cause)| cause.to_owned()),
        last_refusal_ms: counts.refusals.last.map(|(ms, _)| ms),
        evicted_bytes: counts.evicted_bytes,
        evicted_unread_bytes: counts.traffic.evicted_unread_bytes,
        eviction_age_seconds: counts.traffic.eviction_age_seconds.summary(),
        refused_retentions: counts.traffic.refused_retentions,
        refused_loans: counts.traffic.refused_loans,
    }
}

fn attached_directory_entry(attached: AttachedStatus) -> AttachedEntry {
    let AttachedStatus {
        path,
        records,
        bytes,
        rejected,
        shadows,
        shadow_bytes,
        migrated,
        failed_retirements,
    } = attached;
    AttachedEntry { path, records, bytes, rejected, shadows, shadow_bytes, migrated, failed_retirements }
}

/// The options in force. A tenant does not get those with the host's paths and addresses, or with other tenants' names.
fn visible_options_in_force(removals: &Removals, is_for_tenant: bool) -> Vec<String> {
    let options = removals.options.lock();
    let shown = options.iter().filter(|(is_public, _)| *is_public || !is_for_tenant);
    shown.map(|(_, word)| word.clone()).collect()
}

/// Maps each long task that is making progress to its count. A tenant gets no counts that may reveal other tenants' keys.
fn long_step_progress_counts(steps: &[RecentlyAdvancedStep], audience: &Audience) -> ProgressByStep {
    steps
        .iter()
        .map(|step| (step.phase.name().to_owned(), audience.is_store().then_some(step.count)))
        .collect()
}

/// The number of directories of these tenants, and the bytes of the directories' records.
fn directory_count_and_bytes(counts: &[TenantCounts]) -> (u64, u64) {
    (counts.iter().map(|c| c.directories).sum(), counts.iter().map(|c| c.directory_bytes).sum())
}

/// The coordinator's state and the numbers of present and absent stores, as last seen.
fn fleet_health(removals: &Removals) -> FleetHealth {
    let trouble = removals.trouble();
    let census = removals.census();
    FleetHealth {
        coordinator_state: Some(trouble.as_ref().map_or("ready", Trouble::word).to_owned()),
        coordinator_error_ms: trouble.as_ref().map(|trouble| trouble.since_ms),
        coordinator_error: trouble.map(|trouble| trouble.why),
        coordinator_advice: removals.advice(),
        storages_present: census.map(|census| census.present),
        storages_absent: census.map(|census| census.absent),
    }
}

/// A request as `audience` may see it, or `None` if it concerns only another tenant.
pub(crate) fn request_shown_to(mut request: Request, audience: &Audience) -> Option<Request> {
    if !audience.covers(&request.scope) {
        request.last_error = request.last_error.map(|_| HIDDEN_REMOVAL_ERROR.to_owned());
    }
    audience.may_see(&request.scope).then_some(request)
}

/// The kept requests, as `audience` may see them.
pub(crate) fn requests_shown_to(removals: &Removals, audience: &Audience) -> Result<Vec<Request>> {
    Ok(removals.requests()?.into_iter().filter_map(|request| request_shown_to(request, audience)).collect())
}

/// A removal request, as replies and listings show it.
pub fn request(request: &Request) -> Map<String, Value> {
    into_json_map(json!({
        "scope": request.scope.word(),
        "tenant": request.scope.tenant().map(Tenant::as_str),
        "generation": request.generation,
        "mode": request.mode,
        "id": request.id,
        "state": request.state,
        "targets": request.targets,
        "acked": request.acked,
        "retired": request.retired,
        "waits_for": Value::from_iter(request.awaited().iter().map(|id| json!({ "storage": id }))),
        "last_error": request.last_error,
        "last_error_ms": request.failed_ms,
        "failed_attempts": request.failed_attempts,
        "submitted_ms": request.submitted_ms,
        "completed_ms": request.completed_ms,
    }))
}

/// The reply to a submitted removal. If its id was used before, a `note` says that nothing was removed now.
pub fn submitted(submitted: &Submitted) -> Map<String, Value> {
    let mut object = request(&submitted.request);
    object.insert("repeated".into(), json!(!submitted.fresh));
    if !submitted.fresh {
        let Request { id, generation, submitted_ms, .. } = &submitted.request;
        let id = id.as_deref().unwrap_or_default();
        let note = format!(
            "request {id} was asked for before, at {} (generation {generation}), so nothing was removed now; \
             use another id for a new removal",
            format_utc(*submitted_ms)
        );
        object.insert("note".into(), json!(note));
    }
    object
}

/// Formats milliseconds since 1970, as in `2026-12-22 15:04:05 UTC`.
fn format_utc(ms: u64) -> String {
    let time = i64::try_from(ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    time.unwrap_or(Timestamp::MAX).strftime("%Y-%m-%d %H:%M:%S UTC").to_string()
}

/// The JSON objects of requests, with the host, state and last contact of each store that they still wait for.
///
/// # Errors
/// The ledger's error, if it cannot list the fleet's stores.
pub fn named(removals: &Removals, requests: &[Request]) -> Result<Vec<Map<String, Value>>> {
    Ok(requests_json_with_awaited_hosts(removals, requests)?.collect())
}

/// Yields each removal request as JSON, with the hosts it awaits. It is lazy: an object takes ten times its text's memory.
pub(crate) fn requests_json_with_awaited_hosts<'a>(
    removals: &Removals,
    requests: &'a [Request],
) -> Result<impl Iterator<Item = Map<String, Value>> + use<'a>> {
    let is_any_open = requests.iter().any(|r| r.state != RequestState::Complete);
    let roster = match &removals.fleet {
        Some(fleet) if is_any_open => fleet.list_stores()?,
        _ => Vec::new(),
    };
    let storages: BTreeMap<_, _> = roster.into_iter().map(|s| (s.status.storage.to_string(), s)).collect();
    Ok(requests.iter().map(move |one| add_hosts_to_awaited_storages(request(one), &storages)))
}

fn add_hosts_to_awaited_storages(
    mut object: Map<String, Value>,
    storages: &BTreeMap<String, FleetMemberStatus>,
) -> Map<String, Value> {
    let waits = object.get_mut("waits_for").and_then(Value::as_array_mut);
    for awaited in waits.into_iter().flatten().filter_map(Value::as_object_mut) {
        let known = awaited.get("storage").and_then(Value::as_str).and_then(|id| storages.get(id));
        if let Some(FleetMemberStatus { status: known, replaced_by }) = known {
            awaited.insert("host".into(), json!(known.host));
            awaited.insert("state".into(), json!(known.presence.as_str()));
            awaited.insert("last_contact_ms".into(), json!(known.last_contact_ms));
            awaited.extend(replaced_by_json_field(*replaced_by));
        }
    }
    object
}

/// The lines of `.fencefs/fleet`.
pub(crate) fn fleet_file_lines(removals: &Removals, audience: &Audience) -> Result<Vec<Map<String, Value>>> {
    let Some(fleet) = &removals.fleet else { return Ok(Vec::new()) };
    let mut lines = Vec::new();
    for mut entry in fleet.list_stores_with_acks()? {
        entry.status.acked.tenants.retain(|tenant, _| audience.includes(tenant));
        let mut line = storage(&entry.status);
        line.extend(replaced_by_json_field(entry.replaced_by));
        lines.push(line);
    }
    Ok(lines)
}

/// The member `replaced_by`, which only a replaced store has.
fn replaced_by_json_field(replaced_by: Option<uuid::Uuid>) -> Option<(String, Value)> {
    replaced_by.map(|storage| ("replaced_by".to_owned(), json!(storage)))
}

/// The JSON object of one store of a fleet.
pub fn storage(storage: &StorageStatus) -> Map<String, Value> {
    let tenants: Map<String, Value> =
        storage.acked.tenants.iter().map(|(tenant, g)| (tenant.to_string(), json!(g))).collect();
    into_json_map(json!({
        "storage": storage.storage,
        "host": storage.host,
        "state": storage.presence.as_str(),
        "registered_ms": storage.registered_ms,
        "last_contact_ms": storage.last_contact_ms,
        "applied": { "global": storage.acked.global, "tenants": tenants },
    }))
}

/// The JSON object of a removal that a store has yet to acknowledge.
pub fn pending(pending: &Pending) -> Map<String, Value> {
    let Pending { scope, generation, mode } = pending;
    let tenant = scope.tenant().map(Tenant::as_str);
    into_json_map(json!({ "scope": scope.word(), "tenant": tenant, "generation": generation, "mode": mode }))
}

/// The metrics in the Prometheus text format, with a series for each tenant of `audience`, and the sums for `totals`.
///
/// # Errors
/// [`crate::error::Kind::UnknownTenant`] if the audience's own tenant no longer exists.
pub fn metrics(
    removals: &Removals,
    facts: MountFacts,
    audience: &Audience,
    totals: &Audience,
) -> Result<String> {
    let mut status = removals.store().reporter.status_for(totals)?;
    let counts = removals.store().reporter.tenant_counts(&status);
    let (directories, directory_bytes) = directory_count_and_bytes(&counts);
    let puts = removals.store().reporter.hit_ratio_report(&status, &counts, !totals.is_store()).whole.puts;
    status.tenants.retain(|it| Tenant::new(it.name.as_bytes()).is_ok_and(|name| audience.includes(&name)));
    let mut m = Metrics::default();
    m.gauge("fencefs_quota_bytes", "Quota of the store.", status.quota_bytes);
    m.gauge("fencefs_used_bytes", "Allocated bytes of all records.", status.used_bytes);
    m.gauge(
        "fencefs_staged_bytes",
        "Allocated bytes of values being written or edited in place, not yet counted as used.",
        status.staged_bytes,
    );
    let help = "Allocated bytes of deleted files that are still open.";
    m.gauge("fencefs_unlinked_bytes", help, facts.unlinked_bytes);
    m.gauge("fencefs_pinned_bytes", "Bytes of pinned values, which are never evicted.", status.pinned_bytes);
    m.gauge("fencefs_keys", "Keys in the store.", status.keys);
    m.gauge("fencefs_directories", "Directories below the tenants.", directories);
    m.gauge("fencefs_directory_bytes", "Allocated bytes of directory records.", directory_bytes);
    m.gauge(
        "fencefs_passthrough",
        "Whether the kernel reads and writes values directly (passthrough).",
        facts.passthrough,
    );
    m.counter("fencefs_hits_total", "Values opened for reading.", status.hits);
    m.counter(
        "fencefs_misses_total",
        "Look-ups of missing keys, except those that belong to a create or a rename.",
        status.misses,
    );
    let publications = match totals.is_store() {
        true => removals.store().counters.publications.load(Ordering::Relaxed),
        false => counts.iter().map(|counts| counts.publications).sum(),
    };
    m.counter("fencefs_publications_total", "Values published.", publications);
    m.counter("fencefs_puts_total", "Values published, or refused for lack of room.", puts);
    let mut evictions = m.counters("fencefs_evictions_total", "Keys evicted, by reason.");
    for (&reason, &n) in &status.evictions {
        evictions.sample(&[("reason", reason)], n);
    }
    let help = "Evictions that an operation waited for.";
    m.counter("fencefs_evictions_inline_total", help, status.evictions_inline);
    let help = "Keys chosen for eviction that could not be deleted.";
    m.counter("fencefs_eviction_errors_total", help, status.eviction_errors);
    m.counter("fencefs_quarantined_total", "Records that failed validation.", status.quarantined);
    if let Some(attached) = &status.attached {
        m.gauge("fencefs_attached_records", "Values served from the legacy directory.", attached.records);
        let help = "Allocated bytes of the files in the legacy directory.";
        m.gauge("fencefs_attached_bytes", help, attached.bytes);
        let help = "Entries of the legacy directory that are not served.";
        m.gauge("fencefs_attached_rejected", help, attached.rejected);
        let help = "Keys that also have older copies in the legacy directory.";
        m.gauge("fencefs_attached_shadows", help, attached.shadows);
        let help = "Allocated bytes of older copies of keys in the legacy directory.";
        m.gauge("fencefs_attached_shadow_bytes", help, attached.shadow_bytes);
        let help = "Legacy values copied into records of the store.";
        m.counter("fencefs_attached_migrated_total", help, attached.migrated);
        let help = "Older legacy copies that could not be deleted.";
        m.counter("fencefs_attached_retire_errors_total", help, attached.failed_retirements);
    }
    // The gauge is left out while the ledger does not answer, because a missing number is better than a wrong one.
    if let Some(generation) = generation_shown_to(removals, totals, status.generation) {
        m.gauge("fencefs_generation", "Generation of the newest removal request.", generation);
    }
    if removals.is_shared() {
        let help = "Whether the coordinator answered when it was last asked.";
        m.gauge("fencefs_coordinator_up", help, u64::from(removals.highest().is_some()));
        let help =
            "Whether the coordinator accepts writes: 0 also if it is full or lets this host only read.";
        m.gauge("fencefs_coordinator_writable", help, removals.is_recorded());
        if let Some(census) = removals.census() {
            let help = "Members of the fleet, by whether their daemon runs, as last counted.";
            m.gauges("fencefs_fleet_storages", help)
                .sample(&[("state", "present")], census.present as u64)
                .sample(&[("state", "absent")], census.absent as u64);
        }
    }
    super::daemon_metrics::add_daemon_metrics(&mut m, removals.store());
    super::tenant_metrics::add_tenant_metrics(&mut m, removals.store(), &status);
    super::sizing_metrics::add_sizing_metrics(&mut m, removals.store(), audience, totals);
    if totals.is_store() {
        add_metrics_of_whole_store(&mut m, removals);
    }
    Ok(m.finish())
}

/// Adds the metrics that are not counted by tenant, and so would tell of other tenants.
fn add_metrics_of_whole_store(m: &mut Metrics, removals: &Removals) {
    let counters = &removals.store().counters;
    let load = |n: &AtomicU64| n.load(Ordering::Relaxed);
    m.counter("fencefs_abandoned_total", "Staged values that were discarded.", load(&counters.abandoned));
    let help = "Allocated bytes of published values.";
    m.counter("fencefs_published_bytes_total", help, load(&counters.published_bytes));
    m.counter("fencefs_read_bytes_total", "Bytes read through the daemon.", load(&counters.read_bytes));
    let help = "Bytes written through the daemon.";
    m.counter("fencefs_written_bytes_total", help, load(&counters.written_bytes));
    let help = "Allocated bytes of evicted values.";
    m.counter("fencefs_evicted_bytes_total", help, load(&counters.evicted_bytes));
    let help = "Records that removals deleted.";
    m.counter("fencefs_removed_records_total", help, load(&counters.removed_records));
    m.counter("fencefs_removal_failures_total", "Failed removal attempts.", load(&counters.removal_failures));
    let help = "Bytes promised to open files of tenants that never evict, not yet counted as used.";
    m.gauge("fencefs_granted_bytes", help, removals.store().reporter.bytes_promised_to_open_files());
    m.counter("fencefs_renames_total", "Renames.", load(&counters.renames));
    if let Ok(counts) = removals.counts() {
        let mut family = m.gauges("fencefs_removal_requests", "Removal requests that are kept, by state.");
        for (state, n) in counts {
            family.sample(&[("state", state.as_str())], n);
        }
    }
    removals.request_times.add_to(m);
    let help = "Containers that still hold a dead mount of this store, and so have no cache until they are restarted.";
    m.gauge("fencefs_dead_mount_holders", help, removals.dead_mounts.get().map_or(0, |dead| dead.holders()));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_written_as_people_do() {
        for (seconds, text) in [
            (0, "1970-01-01 00:00:00 UTC"),
            (951_782_399, "2000-02-28 23:59:59 UTC"),
            (951_782_400, "2000-02-29 00:00:00 UTC"),
            (1_704_067_199, "2023-12-31 23:59:59 UTC"),
            (1_798_729_445, "2026-12-31 15:04:05 UTC"),
            (4_107_542_400, "2100-03-01 00:00:00 UTC"),
        ] {
            assert_eq!(format_utc(seconds * 1000 + 999), text);
        }
    }
}
