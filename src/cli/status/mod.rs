//! `fencefs status`: prints the mount's status, as tables for people or as JSON.
//!
//! # status (docs/reference/formats.md)
//!
//! `--json` prints the status object. Together with `--sizing`, it prints only that object's member `sizing`.
//! Together with `--check`, it prints the daemon's reply to the command `check`.

mod alive;
mod lines;
mod sizing;
#[cfg(test)]
mod tests;
mod watch;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use serde::Deserialize;
use serde_json::Value;

use super::shared::control_client::{self, ControlClient, deserialize_reply, parse_status};
use super::shared::daemon_progress::DaemonProgress;
use super::shared::patience::{DAEMON_ANSWER_TIMEOUT, HelperProcessTask};
use super::shared::refusals;
use super::shared::removal::{AppliedRemovalGenerations, FleetStoreEntry};
use super::shared::table::{
    align_columns, count_with_noun, format_tenant_hit_percent, format_time_ago, hit_percent, now_ms, or_dash,
    printable_line,
};
use super::{EarlyExit, print};
use crate::config::{TenantEviction, format_size};
use crate::control::status::{AttachedEntry, FleetHealth, Status, TenantEntry};
use crate::error::{Error, Kind, Result};
use crate::long_step::LongStepKind;
use crate::printable::escape_and_join_lines;
use crate::store::StandInCause;
use crate::store::status::STATE_DISK_FAILED;
use crate::workers::CpusKeptAwake;

/// How long `status --check` waits while the daemon's check makes no progress.
const CHECK_STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// The exit status if the store's disk has failed.
const DISK_FAILED_EXIT_STATUS: u8 = 4;

/// Show a mount's usage, hit ratio, evictions, errors and tenants
#[derive(Debug, Args)]
#[command(after_help = "The exit status is 4 while the store's disk has failed.")]
pub(super) struct StatusArgs {
    /// Where the filesystem is mounted, or the directory of a tenant in it
    mountpoint: PathBuf,
    /// Print the status as one JSON object
    #[arg(long)]
    json: bool,
    /// Verify the daemon's accounting, and print each mismatch. The exit status is 1 if there is a mismatch
    #[arg(long, conflicts_with = "watch")]
    check: bool,
    /// Refresh the status every second. On a terminal, the display has bars. Set the environment variable
    /// NO_COLOR to turn its colours off. In a pipe, each line has the traffic of one second
    #[arg(short, long)]
    watch: bool,
    /// Estimate what the hit ratio would be at half, twice, four and eight times the quota, from the traffic
    /// so far
    #[arg(long, conflicts_with_all = ["watch", "check"])]
    sizing: bool,
    /// Act as a liveness probe: print nothing, and succeed if the daemon answers or is making progress in
    /// opening or closing its store
    #[arg(long, conflicts_with_all = ["watch", "check", "sizing", "json"])]
    alive: bool,
}

/// The daemon's status, with the members that this command adds for a host of a fleet.
#[derive(Deserialize)]
struct StatusWithFleetDetails {
    #[serde(flatten)]
    status: Status,
    fleet: Option<Vec<FleetStoreEntry>>,
    fleet_error: Option<String>,
}

/// The reply to `check`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct CheckReply {
    keys: u64,
    faults: Option<Vec<String>>,
}

pub(super) fn run(args: &StatusArgs) -> Result<(), EarlyExit> {
    if args.check {
        return request_store_check(args);
    }
    if args.alive {
        return Ok(alive::probe(&args.mountpoint)?);
    }
    if args.sizing {
        let status = control_client::status(&args.mountpoint)?;
        control_client::warn_if_from_stand_in_store(&status);
        return Ok(print(sizing::render(&status, args.json)?)?);
    }
    if args.watch && !args.json {
        let run = if watch::terminal_supports_live_view() { watch::run } else { lines::run };
        return Ok(run(&args.mountpoint)?);
    }
    loop {
        let mut object: Value = control_client::status(&args.mountpoint)?;
        let Status { coordinator, state, .. } = deserialize_reply(&object)?;
        if coordinator.is_some_and(|name| name != "local") {
            match read_fleet_stores(args) {
                Ok(storages) => add_fleet_to_status(&mut object, storages)?,
                Err(e) => object["fleet_error"] = e.to_string().into(),
            }
        }
        print(if args.json {
            format!("{object}\n")
        } else {
            human_readable(&deserialize_reply(&object)?, now_ms())
        })?;
        if !args.watch {
            let has_failed = state.as_deref() == Some(STATE_DISK_FAILED);
            return if has_failed { Err(EarlyExit::Status(DISK_FAILED_EXIT_STATUS)) } else { Ok(()) };
        }
        std::thread::sleep(Duration::from_secs(1));
    }
}

/// Asks for a check of the whole store.
fn request_store_check(args: &StatusArgs) -> Result<(), EarlyExit> {
    let mut control = ControlClient::open(&args.mountpoint, DAEMON_ANSWER_TIMEOUT)?;
    let mut progress = DaemonProgress::new(&args.mountpoint, &[LongStepKind::Checking], None);
    let reply = control.ask_while_progressing::<CheckReply>("check", CHECK_STALL_TIMEOUT, &mut || {
        progress.poll_has_advanced()
    })?;
    drop(progress);
    reply.stop_if_refused("cannot check the store", args.json)?;
    let (said, sound) = describe_check(&reply)?;
    print(if args.json { reply.json_line() } else { said })?;
    if sound { Ok(()) } else { Err(EarlyExit::Status(1)) }
}

/// Formats the result of a check for people. The flag is true if the check found no fault.
fn describe_check(checked: &CheckReply) -> Result<(String, bool)> {
    let faults = checked.faults.as_ref().ok_or_else(|| {
        Error::new(Kind::Corrupt, "the daemon's reply to `check` lacks the member `faults`")
    })?;
    if faults.is_empty() {
        return Ok((format!("{} keys checked: the accounting is correct\n", checked.keys), true));
    }
    let mut said: String = faults.iter().map(|fault| escape_and_join_lines(fault) + "\n").collect();
    said.push_str("the daemon's accounting is wrong: kill it and mount again, so that it rescans the disk, and report this bug\n");
    Ok((said, false))
}

/// Adds the fleet's stores to the status, and counts the present and absent ones anew, since the daemon's counts are older.
fn add_fleet_to_status(status: &mut Value, storages: Value) -> Result<()> {
    if let Some(storages) = deserialize_reply::<Option<Vec<FleetStoreEntry>>>(&storages)? {
        for (name, state) in [("storages_present", "present"), ("storages_absent", "absent")] {
            status[name] = storages.iter().filter(|storage| storage.state == state).count().into();
        }
    }
    status["fleet"] = storages;
    Ok(())
}

/// Reads the list of the fleet's stores, which is null in a `--tenant` mount. Fails if the coordinator cannot be asked.
fn read_fleet_stores(args: &StatusArgs) -> Result<Value> {
    let text = match control_client::read_virtual_file(&args.mountpoint, HelperProcessTask::Fleet) {
        Err(e) if e.kind() == Kind::NotFound => return Ok(Value::Null),
        text => text?,
    };
    text.lines().map(parse_status::<Value>).collect()
}

/// Formats the status for people. Members that the daemon did not send are left out.
fn human_readable(
    StatusWithFleetDetails { status, fleet, fleet_error }: &StatusWithFleetDetails,
    now_ms: u64,
) -> String {
    let mut tables = vec![align_columns(&summary(status, now_ms), 0..0)];
    tables.extend((!status.tenants.is_empty()).then(|| tenant_table(&status.tenants)));
    tables.extend((!status.tenants.is_empty()).then(|| traffic_table(status)));
    tables.extend(fleet.as_ref().map(|storages| fleet_table(storages, now_ms)));
    tables.extend(printable_line(fleet_error).map(|why| format!("the fleet cannot be shown: {why}\n")));
    tables.join("\n")
}

/// The labels and values that stand above the tables.
fn summary(status: &Status, now_ms: u64) -> Vec<[String; 2]> {
    let mut rows = Vec::new();
    let mut row = |label: &str, value: Option<String>| rows.extend(value.map(|it| [label.to_owned(), it]));
    let ago = |moment: Option<u64>| moment.map(|moment| format_time_ago(moment, now_ms));
    let if_any = |n: u64| (n > 0).then_some(n);
    row("state", printable_line(&status.state));
    let opening = printable_line(&status.stand_in).filter(|_| status.missing_drive.is_none());
    row("stand-in", opening.map(|why| format!("{why}; until then gets miss, puts fail and removals wait")));
    let failure = |cause| {
        let since = ago(status.disk_error_ms).unwrap_or_default();
        match status.stand_in_outage_cause() {
            Some(outage) if outage != StandInCause::Drive => format!(
                "unused for {since}, since the mount serves {}: {cause}; no value is stored, and removals fail. \
                 fencefs doctor names the cure",
                outage.message_phrase()
            ),
            Some(_) => format!(
                "missing for {since}: {cause}; no value is stored, and removals fail. The mount uses the drive once it is back"
            ),
            None => format!(
                "failed {since} ago: {cause}; values are misses and puts fail. If it does not recover, unmount, repair it \
                 and mount again. With --serve-without-drive, the drive is released by itself, or by a reload"
            ),
        }
    };
    row("disk", printable_line(&status.disk_error).map(failure));
    let when = ago(status.last_error_ms).map_or(String::new(), |ago| format!(" ({ago} ago)"));
    row("last error", printable_line(&status.last_error).map(|e| e + &when));
    row("used", status.used_bytes.map(|used| format_usage(used, status.quota_bytes)));
    row("kept free", if_any(status.min_free_bytes).map(format_size));
    row("keys", status.keys.map(|n| n.to_string()));
    let directories = |n| format!("{n} ({})", format_size(status.directory_bytes));
    row("directories", if_any(status.directories).map(directories));
    row("staged", status.staged_bytes.map(format_size));
    row("counting since", ago(status.counts_since_ms).map(|ago| format!("{ago} ago")));
    if let Some(served) = status.served.as_ref().map(|served| &served.whole) {
        let hits = format_hit_ratio(served.hits, served.puts);
        let puts = count_with_noun(served.puts, "put");
        row("hits", Some(format!("{hits} served, {puts}")));
        row("misses", Some(count_with_noun(status.misses, "look-up") + " of missing names"));
    }
    for tenant in &status.tenants {
        let refused = refusals::describe(tenant, now_ms);
        row("no room", refused.map(|it| escape_and_join_lines(&format!("tenant {}: {it}", tenant.name))));
    }
    let policy = printable_line(&status.evict).map_or(String::new(), |policy| format!(" ({policy})"));
    row(
        "evicted",
        status
            .evicted_keys
            .map(|n| count_with_noun(n, "key") + &policy + &format_eviction_reasons(&status.evictions)),
    );
    row("failed evictions", if_any(status.eviction_errors).map(|n| n.to_string()));
    row("quarantined", status.quarantined.map(|n| count_with_noun(n, "invalid record")));
    row("lost", if_any(status.lost_values).map(|n| count_with_noun(n, "possibly damaged value")));
    row("attached", status.attached.as_ref().map(format_attached_directory));
    row("passthrough", status.passthrough.map(|on| if on { "on" } else { "off" }.to_owned()));
    if let Some(serving) = &status.serving {
        let why_off = printable_line(&serving.lending_off_reason).unwrap_or_default();
        row(
            "lending",
            serving.lending.map(|on| if on { "on".to_owned() } else { format!("off: {why_off}") }),
        );
        for tenant in &status.tenants {
            for why in tenant.refused_loans.reasons() {
                row(
                    "not lent",
                    Some(format!("gets of {}: {}", escape_and_join_lines(&tenant.name), why.describe())),
                );
            }
        }
        let awake = match serving.keeps_awake {
            CpusKeptAwake::All => "; bursts keep all processors awake",
            CpusKeptAwake::EventLoop => "; one polls after a request",
            CpusKeptAwake::None => "",
        };
        row("event loops", Some(format!("{}{awake}", serving.event_loops)));
    }
    status.missing_kernel_features().for_each(|feature| row("kernel lacks", Some(feature.describe())));
    let blind = "not told apart outside the daemon's PID namespace; if there are any, run it with --pid host or hostPID: true";
    row("clients", (status.tells_clients_apart == Some(false)).then(|| blind.to_owned()));
    row("coordinator", printable_line(&status.coordinator));
    if let Some(fleet) = &status.fleet_health {
        let since = ago(fleet.coordinator_error_ms).unwrap_or_default();
        let trouble = printable_line(&fleet.coordinator_state).zip(printable_line(&fleet.coordinator_error));
        row("coordinator is", trouble.map(|(word, why)| format!("{word}, for {since}: {why}")));
        row("to do", printable_line(&fleet.coordinator_advice));
        row("fleet", format_store_presence(fleet));
    }
    row("generation", status.generation.map(|n| n.to_string()));
    row("removals pending", status.pending_requests.map(|n| n.to_string()));
    for (at, words) in option_lines(status).into_iter().enumerate() {
        row(if at == 0 { "options" } else { "" }, Some(words));
    }
    row("storage", printable_line(&status.storage_id));
    row("version", printable_line(&status.version));
    rows
}

/// The options in force, in lines that fit 80 columns beside the labels.
fn option_lines(status: &Status) -> Vec<String> {
    const MAX_OPTION_LINE_COLUMNS: usize = 62;
    let mut lines: Vec<String> = Vec::new();
    for option in status.options.iter().flatten().map(|option| escape_and_join_lines(option)) {
        match lines.last_mut().filter(|last| last.len() + option.len() < MAX_OPTION_LINE_COLUMNS) {
            Some(last) => last.extend([" ", &option]),
            None => lines.push(option),
        }
    }
    lines
}

/// `30 of 40 (75 %)`: the hits among all uses.
fn format_hit_ratio(hits: u64, other_uses: u64) -> String {
    let percent = hit_percent(hits, other_uses).unwrap_or(0);
    format!("{hits} of {} ({percent} %)", hits.saturating_add(other_uses))
}

/// Why keys were evicted: `: free space 1, quota 2`.
fn format_eviction_reasons(evictions: &BTreeMap<String, u64>) -> String {
    let counts = evictions.iter().filter(|(_, n)| **n > 0);
    let reasons: Vec<_> = counts.map(|(reason, n)| format!("{} {n}", reason.replace('_', " "))).collect();
    if reasons.is_empty() { String::new() } else { format!(": {}", reasons.join(", ")) }
}

/// Says how many of the fleet's stores are present, and how many are absent.
fn format_store_presence(fleet: &FleetHealth) -> Option<String> {
    Some(match (fleet.storages_present?, fleet.storages_absent?) {
        (present, 0) => format!("{present} present"),
        (present, absent) => format!("{present} present, {absent} absent: removals wait for them"),
    })
}

/// Describes the attached Mooncake directory: its path, and the records that it still serves.
fn format_attached_directory(AttachedEntry { path, records, bytes, rejected, .. }: &AttachedEntry) -> String {
    let rejected = if *rejected > 0 { format!(", {rejected} rejected") } else { String::new() };
    format!("{} ({records} records, {}{rejected})", escape_and_join_lines(path), format_size(*bytes))
}

fn fleet_table(storages: &[FleetStoreEntry], now_ms: u64) -> String {
    let mut rows = vec![["STORAGE", "HOST", "CONTACT", "APPLIED"].map(str::to_owned)];
    rows.extend(storages.iter().map(|it| {
        [
            escape_and_join_lines(&it.storage),
            or_dash(printable_line(&it.host)),
            it.describe_last_contact(now_ms),
            format_applied_generations(&it.applied),
        ]
    }));
    align_columns(&rows, 0..0)
}

/// Formats the generations that a store has applied, globally and for each tenant, as in `global 7, a 9`.
fn format_applied_generations(applied: &AppliedRemovalGenerations) -> String {
    let tenants = applied.tenants.iter().map(|(tenant, generation)| format!(", {tenant} {generation}"));
    format!("global {}{}", applied.global, tenants.collect::<String>())
}

fn tenant_table(tenants: &[TenantEntry]) -> String {
    let mut rows = vec![["TENANT", "STATE", "EPOCH", "KEYS", "USED", "QUOTA", ""].map(str::to_owned)];
    rows.extend(tenants.iter().map(|t| {
        let notes = [
            (t.evict == TenantEviction::Never.as_str()).then(|| "never evicts".to_owned()),
            t.reserve_bytes.map(|bytes| format!("reserve {}", format_size(bytes))),
            t.ttl_seconds.map(|seconds| format!("time to live {seconds} s")),
            (t.open_bytes > 0).then(|| format!("{} in open files", format_size(t.open_bytes))),
            (t.retained_bytes > 0).then(|| format!("{} retained", format_size(t.retained_bytes))),
            (t.refused_retentions > 0)
                .then(|| count_with_noun(t.refused_retentions, "retention") + " refused"),
            t.evictions
                .values()
                .any(|n| *n > 0)
                .then(|| format!("evicted{}", format_eviction_reasons(&t.evictions))),
        ];
        let notes = notes.into_iter().flatten().collect::<Vec<_>>().join("  ");
        let used = format_size(t.bytes);
        let quota = or_dash(t.quota_bytes.map(format_size));
        [
            escape_and_join_lines(&t.name),
            escape_and_join_lines(&t.state),
            t.epoch.to_string(),
            t.keys.to_string(),
            used,
            quota,
            notes,
        ]
    }));
    align_columns(&rows, 2..6)
}

/// Formats one row per tenant: its hits, bytes read and written, evictions, and the ratio hits / (hits + puts).
fn traffic_table(status: &Status) -> String {
    let head =
        ["TENANT", "HITS", "READ", "WRITTEN", "EVICTIONS", "EVICTED", "NEVER READ", "MEAN AGE", "SERVED"];
    let mut rows = vec![head.map(str::to_owned)];
    rows.extend(status.tenants.iter().map(|t| {
        [
            escape_and_join_lines(&t.name),
            t.hits.to_string(),
            or_dash(t.read_bytes.map(format_size)),
            format_size(t.written_bytes),
            t.evicted_keys.to_string(),
            format_size(t.evicted_bytes),
            format_size(t.evicted_unread_bytes),
            or_dash(t.eviction_age_seconds.map(|age| format_time_ago(0, age.mean.saturating_mul(1000)))),
            or_dash(format_tenant_hit_percent(status, &t.name)),
        ]
    }));
    align_columns(&rows, 1..9)
}

fn format_usage(used_bytes: u64, quota_bytes: u64) -> String {
    let used = format_size(used_bytes);
    match (u128::from(used_bytes) * 100).checked_div(quota_bytes.into()) {
        Some(percent) => format!("{used} of {} ({percent} %)", format_size(quota_bytes)),
        None => used,
    }
}
