//! `fencefs fsck`: checks a store that is not mounted, and repairs it on request.
//!
//! # fsck (docs/reference/formats.md)
//!
//! The command reports these errors:
//!
//! - `superblock`, `ledger`: The store's superblock or ledger is missing or damaged, belongs to another
//!   store, or is older than the data. `--repair` cannot repair this.
//! - `epoch`: A directory with a tenant's records from before a removal still exists. `--repair` deletes the
//!   directory, in the same way as `trash`.
//! - `rename`: A directory rename was left unfinished, and the tenant has been cleared since.
//!   `--repair` drops the unfinished rename.
//! - `staging`, `trash`: A crash left unfinished values behind (`staging`), or a removal left files that it
//!   had yet to delete (`trash`). `--repair` deletes them. Files in the trash that fencefs did not write are
//!   quarantined instead.
//! - `record`: A record has the wrong metadata, tenant, epoch, length or file name. `--repair` quarantines
//!   the record.
//! - `content`: A value does not match its checksum. `--repair` quarantines the record.
//! - `unsettled`: A value was being edited in place when the daemon died. `--repair` accepts the file's
//!   present length as the value's length, and drops the value's checksum.
//! - `unreadable`: The disk returned an error, or a directory that the store needs is missing or is not a
//!   directory. `--repair` cannot repair this.
//!
//! Warnings need no repair, and do not change the exit code:
//!
//! - `stranger`, `symlink`, `special`: A foreign file, a symbolic link or a special file is not part of the
//!   store. The command leaves it in place.
//! - `quarantine`: The file was moved to `data/.quarantine` at some earlier time.
//! - `duplicate`: The store has both a value and a directory under one key. The value can then be reached
//!   only through `.fencefs/by-key`.
//! - `pending`: An unfinished removal will delete this directory at the next mount.
//! - `missing`: Records that existed at the daemon's last clean stop are gone. The command can detect this
//!   only until the next mount or `--repair`.
//!
//! `fencefs fsck --json` prints one object with these members:
//!
//! - `store`, `repair`, `verify_data`: The store's path, and whether `--repair` and `--verify-data` were
//!   given.
//! - `clean`: True if no unrepaired error is left.
//! - `records`: The number of records, which are the files in the store that hold the values.
//! - `verified`, `unverifiable`: How many values were compared with their checksum, and how many have no
//!   checksum.
//! - `errors`, `repaired`, `left`: How many errors were found, how many of them were repaired, and how many
//!   remain.
//! - `warnings`: The number of warnings.
//! - `findings`: The errors and warnings, sorted by path.
//!
//! Each finding has these members:
//!
//! - `path`: The file's path below STORE. A byte that is not printable ASCII appears as `\xNN`.
//! - `tenant`, `key`, `key_hex`: The file's tenant and key, and the key in hexadecimal. `key` is null if the
//!   key cannot be read.
//! - `kind`: The name of the error or warning.
//! - `severity`: `error` or `warning`.
//! - `what`: A sentence that describes the finding.
//! - `repaired`: Whether this run repaired it.

use std::path::PathBuf;

use clap::Args;
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::shared::progress::Progress;
use super::shared::{closing, mountpoint};
use super::{EarlyExit, path, print};
use crate::error::Result;
use crate::format::layout;
use crate::store::service::recovery::fsck::{
    FsckFinding, FsckIssue, FsckOptions, FsckSummary, Report, check,
};

/// The exit status if errors were found, and all of them were repaired.
const REPAIRED_EXIT_STATUS: u8 = 4;

/// Check a store that is not mounted, and optionally repair it
#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub(super) struct FsckArgs {
    /// Directory that holds the store
    store: PathBuf,
    /// Delete leftover files, and move invalid values to the store's quarantine directory. It is safe to
    /// interrupt a repair
    #[arg(long)]
    repair: bool,
    /// Also read every value that has a checksum, and compare the value with its checksum
    #[arg(long)]
    verify_data: bool,
    /// Print the result as one JSON object
    #[arg(long)]
    json: bool,
}

const AFTER_HELP: &str = "\
Exit status: 0 if there are no errors, 1 if errors remain, 4 if all errors were repaired.
Warnings, such as foreign files or records quarantined earlier, need no repair and do not change the exit status.";

pub(super) fn run(args: &FsckArgs) -> Result<(), EarlyExit> {
    let options = FsckOptions { repair: args.repair, verify_data: args.verify_data };
    let found = Findings { progress: Mutex::new(Progress::new()), findings: Mutex::default() };
    let store = mountpoint::resolve_possibly_missing(&args.store)?;
    mountpoint::refuse_store_in_fencefs_mount(&store)?;
    let summary = closing::retry_while_store_closes(&store, || check(&args.store, options, &found))?;
    let Findings { progress, findings } = found;
    drop(progress);
    let mut findings = findings.into_inner();
    findings.sort_by(|a, b| a.path.cmp(&b.path));
    print(if args.json {
        format!("{}\n", to_json(&args.store.to_string_lossy(), options, &summary, &findings))
    } else {
        human_readable(options, &summary, &findings)
    })?;
    match (summary.unrepaired_error_count(), summary.repaired) {
        (0, 0) => Ok(()),
        (0, _) => Err(EarlyExit::Status(REPAIRED_EXIT_STATUS)),
        _ => Err(EarlyExit::Status(1)),
    }
}

/// Collects the findings of the checking threads, so that they can be printed sorted by path at the end.
struct Findings {
    progress: Mutex<Progress>,
    findings: Mutex<Vec<FsckFinding>>,
}

impl Report for Findings {
    fn found(&self, finding: FsckFinding) {
        self.findings.lock().push(finding);
    }

    fn progress(&self, phase: &str, count: u64) {
        // Skip this update if another thread is showing its own progress right now.
        if let Some(mut progress) = self.progress.try_lock() {
            progress.update(phase, count);
        }
    }
}

fn severity(finding: &FsckFinding) -> &'static str {
    if finding.what.is_error() { "error" } else { "warning" }
}

fn to_json(store: &str, options: FsckOptions, summary: &FsckSummary, findings: &[FsckFinding]) -> Value {
    let entry = |f: &FsckFinding| {
        let key = f.key.as_ref().map(|k| k.as_bytes());
        json!({
            "path": f.path,
            "tenant": f.tenant.as_ref().map(|t| t.as_str()),
            "key": key.map(String::from_utf8_lossy),
            "key_hex": key.map(path::hex),
            "kind": f.what.as_str(),
            "severity": severity(f),
            "what": f.why,
            "repaired": f.repaired,
        })
    };
    json!({
        "store": store,
        "repair": options.repair,
        "verify_data": options.verify_data,
        "clean": summary.unrepaired_error_count() == 0,
        "records": summary.records,
        "verified": summary.verified,
        "unverifiable": summary.unverifiable,
        "errors": summary.errors,
        "repaired": summary.repaired,
        "left": summary.unrepaired_error_count(),
        "warnings": summary.warnings,
        "findings": Value::from_iter(findings.iter().map(entry)),
    })
}

fn human_readable(options: FsckOptions, summary: &FsckSummary, findings: &[FsckFinding]) -> String {
    let mut text = String::new();
    for f in findings {
        let owner = f.tenant.as_ref().zip(f.key.as_ref());
        let whose = owner.map_or(String::new(), |(tenant, key)| format!(" (tenant {tenant}, key {key})"));
        let repaired = if f.repaired { "; repaired" } else { "" };
        let why = super::escape_and_join_lines(&f.why);
        text.push_str(&format!("{}: {}: {}{whose}: {why}{repaired}\n", severity(f), f.what.as_str(), f.path));
    }
    let FsckSummary { records, verified, unverifiable, errors, repaired, warnings } = *summary;
    text.push_str(&format!(
        "{records} records, {errors} errors, {repaired} repaired, {} left, {warnings} warnings\n",
        summary.unrepaired_error_count()
    ));
    if options.verify_data {
        text.push_str(&format!("{verified} contents verified, {unverifiable} without a checksum\n"));
    }
    // Do not suggest `--repair` if the ledger is faulty, since nothing can be repaired without it.
    let is_known = !findings.iter().any(|f| f.what == FsckIssue::Ledger && f.path == layout::LEDGER);
    if !options.repair && is_known && findings.iter().any(|f| f.what.can_be_repaired()) {
        text.push_str("repair with --repair\n");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key::{Key, Tenant};

    #[test]
    fn findings_as_text_and_as_json() {
        let finding = FsckFinding {
            path: "data/t/default/0/ab/cd/x".into(),
            tenant: Some(Tenant::default_tenant()),
            key: Some(Key::new(&b"a/\xffb"[..]).unwrap()),
            what: FsckIssue::Record,
            why: "its length is not\nwhat was published".into(),
            repaired: true,
        };
        let unread = FsckFinding { what: FsckIssue::Unreadable, repaired: false, ..finding.clone() };
        let summary = FsckSummary { records: 3, errors: 2, repaired: 1, ..FsckSummary::default() };
        let options = FsckOptions { repair: false, verify_data: true };
        let text = human_readable(options, &summary, std::slice::from_ref(&finding));
        assert!(text.starts_with(
            "error: record: data/t/default/0/ab/cd/x (tenant default, key a/\\xffb): its length is not; what was \
             published; repaired\n3 records, 2 errors, 1 repaired, 1 left, 0 warnings\n"
        ), "{text}");
        assert!(text.ends_with("repair with --repair\n"));
        let text = human_readable(options, &summary, &[unread]);
        assert!(!text.contains("--repair"), "nothing repairs what cannot be read: {text}");
        let json = to_json("/s", options, &summary, &[finding]);
        assert_eq!((json["clean"].as_bool(), json["left"].as_u64()), (Some(false), Some(1)));
        assert_eq!(json["findings"][0]["kind"], "record");
        assert_eq!(json["findings"][0]["key_hex"], "612fff62");
    }
}
