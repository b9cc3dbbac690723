//! `fencefs import`: copies a Mooncake directory's values into a store that is not mounted.
//!
//! It carries out the store's unfinished removals, and validates every entry of the directory, before it copies anything.
//! The directories of SGLang's ranks follow one by one, and each is validated and checked for room in its turn.
//!
//! # Import (docs/reference/migration.md)
//!
//! - `fencefs import` copies nothing if an unfinished removal fails, or if it can tell beforehand that
//!   the values will not fit.
//!   Otherwise it stops before the high watermark of any limit.
//! - It imports the directories of SGLang's ranks too.
//!   If it finds Mooncake's files in another subdirectory, up to three levels deep, it reports the import as incomplete.
//! - Copied values stay even if the command fails, and are on the disk once it has printed its summary.
//!
//! # import (docs/reference/formats.md)
//!
//! `fencefs import --json` prints one object with these members:
//!
//! - `store`, `from`: The path of the store, and the path of Mooncake's data directory (its fsdir).
//! - `complete`: True if the store has every value of the source.
//! - `imported`, `imported_bytes`: The number of values that were copied, and their size.
//! - `replaced`: How many of the copied values replaced a different value in the store.
//! - `already_there`: How many values the store already had.
//! - `findings`: The entries that were skipped, sorted by path.
//! - `differing`: How many entries were skipped because the store has a different value for their key.
//! - `rejected`: How many entries were skipped for any other reason.
//! - `left`: How many of the skipped entries may hold a value that the store lacks.
//!
//! Each finding has these members:
//!
//! - `path`: The file's path below the fsdir. A byte that is not printable ASCII appears as `\xNN`.
//! - `offset`: The value's position in the file, if the file holds several values.
//! - `tenant`, `key`, `key_hex`: The entry's tenant and key, and the key in hexadecimal. They are null if the
//!   entry has no key.
//! - `kind`, `what`: The name of the finding, and a sentence that describes it.
//!
//! These findings mean that a value was not copied:
//!
//! - `differs`: The store already has a different value for the key, and keeps its own value. Import with
//!   `--replace` to take Mooncake's value.
//! - `tenant`: The name of the value's tenant is not valid in fencefs. Give the tenant another name, as in
//!   `--map-tenant 'team:1=team-1'`.
//! - `key-too-long`: The key is longer than the store allows.
//! - `changed`: The file appeared, changed or vanished during the import. Stop the program that writes the
//!   directory, and import again.
//! - `expired`: The value is older than the time to live of its tenant in the store. Give the tenant a longer
//!   time to live, and import again.
//! - `offset-allocator`: The index file `kv_cache.meta` is missing, is damaged, or comes from another version
//!   of Mooncake. Keep serving these values with the Mooncake that wrote them, or write them again through
//!   the mount.
//! - `mount`: Another filesystem is mounted at this path inside Mooncake's directory. Unmount that
//!   filesystem, copy its values into the directory, and import again.
//!
//! The following findings mean that no value is missing from the store:
//!
//! - `malformed`: The file is damaged or was not written by Mooncake. Mooncake would not serve it either.
//! - `misplaced`: The file holds one key but lies at the path of another key. Mooncake would not serve it
//!   either.
//! - `staging`: The entry holds writes that Mooncake did not finish. Mooncake would not serve them either.
//! - `shadow`: The directory has another copy of the same key, and that copy takes precedence.
//! - `special`: The entry is a device, a socket or a FIFO.
//!
//! The following findings mean a missing value only in some cases:
//!
//! - `bucket`: The index of a bucket is missing or cannot be read. Values may be missing if the index has a
//!   field that fencefs does not know. Otherwise the index is missing or damaged, and Mooncake would not
//!   serve the bucket either.
//! - `stranger`: The entry belongs to none of Mooncake's directory layouts. Values may be missing if nothing
//!   in Mooncake's data subdirectory (the *fsdir*) fits any layout. In that case, check the path that you
//!   gave and the option `--fsdir`. Values are also missing if the entry is a directory with Mooncake's
//!   files. Import that directory too.
//! - `symlink`: The entry is a symbolic link, which the import does not follow. Values may be missing if the
//!   link leads to Mooncake's files. Replace the link with its target.

use std::path::{Path, PathBuf};

use clap::Args;
use clap::builder::{OsStringValueParser, TypedValueParser};
use serde_json::{Value, json};

use super::mount::args::QuotaArgs;
use super::shared::coordinator::{self, CoordinatorParser};
use super::shared::progress::Progress;
use super::shared::values::NamedChoiceParser;
use super::shared::{closing, mountpoint};
use super::{EarlyExit, path, print};
use crate::config::{Checksum, CoordinatorWords, StoreSettings};
use crate::control::removals::Removals;
use crate::error::{Error, Kind, Result};
use crate::format::legacy::FSDIR;
use crate::store::importing::copying::{ImportFinding, ImportOptions, ImportSummary};
use crate::store::importing::ranks::ImportSourceDirs;
use crate::store::mooncake::tenant_map::{TenantMap, TenantRule};
use crate::store::mooncake::tree::Tree;

/// Copy the values of a Mooncake storage directory into a store that is not mounted
#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub(super) struct ImportArgs {
    /// Directory that holds the store. It is created if it is missing
    store: PathBuf,
    /// Mooncake's storage directory, or SGLang's ssd_offload_path with all its ranks. The command only reads it
    #[arg(long, value_name = "DIR")]
    from: PathBuf,
    /// Name of Mooncake's data directory inside DIR, which Mooncake calls the fsdir
    #[arg(long, value_name = "NAME", default_value = FSDIR)]
    fsdir: PathBuf,
    /// Import the keys of Mooncake's tenant OLD into the tenant NEW. You need this if OLD is not a valid
    /// tenant name in fencefs
    #[arg(long, value_name = "OLD=NEW", value_parser = OsStringValueParser::new().try_map(TenantRule::try_from))]
    map_tenant: Vec<TenantRule>,
    /// Overwrite keys that the store already has with different content
    #[arg(long)]
    replace: bool,
    #[command(flatten)]
    quota: QuotaArgs,
    /// Store a checksum with each value
    #[arg(long, value_name = "MODE", value_parser = NamedChoiceParser(&Checksum::NAMES), ignore_case = true, default_value = "off")]
    checksum: Checksum,
    /// If the store is part of a fleet, the fleet's etcd address, in the form that
    /// `fencefs mount --coordinator` takes
    #[arg(long, value_parser = CoordinatorParser, value_name = "LEDGER")]
    coordinator: Option<CoordinatorWords>,
    /// Read the etcd address and credentials from this file, which has the format that
    /// `fencefs mount --coordinator-file` takes
    #[arg(long, value_name = "FILE")]
    coordinator_file: Option<PathBuf>,
    /// Print the result as one JSON object
    #[arg(long)]
    json: bool,
}

const AFTER_HELP: &str = "\
Nothing is evicted to make room. If an import is interrupted, run it again: it skips the values that it has copied.
Exit status: 0 if the store has every value of DIR, otherwise 1.";

impl ImportArgs {
    /// Refuses combinations of options that are each valid alone, such as a low watermark above the high one.
    pub(super) fn refuse_conflicting_options(&self) -> Result<()> {
        self.quota.quota(&self.store)?;
        self.tenant_map().map(drop)
    }

    fn tenant_map(&self) -> Result<TenantMap> {
        TenantMap::new(self.map_tenant.iter().cloned())
    }

    fn settings(&self) -> Result<StoreSettings> {
        let quota = self.quota.quota(&self.store)?;
        Ok(StoreSettings { quota, checksum: self.checksum, evicts: false, ..StoreSettings::default() })
    }
}

pub(super) fn run(args: &ImportArgs) -> Result<(), EarlyExit> {
    let sources = ImportSourceDirs::open_with_sglang_rank_dirs(Tree::open(
        &args.from,
        &args.fsdir,
        args.tenant_map()?,
    )?)?;
    sources.paths().try_for_each(|fsdir| refuse_nested_store_and_source(&args.store, fsdir))?;
    // Clear the umask, so that the imported files keep the modes that they have in Mooncake's directory.
    rustix::process::umask(rustix::fs::Mode::empty());
    let mut shown = Progress::new();
    let update = &mut |phase: &str, count| shown.update(phase, count);
    let words = args.coordinator.clone().unwrap_or_default();
    let coordinator = coordinator::load_coordinator(words, args.coordinator_file.as_deref())?;
    let store = mountpoint::resolve_possibly_missing(&args.store)?;
    let settings = args.settings()?;
    let open = || Removals::open(&args.store, &settings, &coordinator, update);
    let removals = closing::retry_while_store_closes(&store, open)?;
    let opened = removals.wait_until_open(update);
    let update = &mut |phase: &str, count, total| shown.update_with_total(phase, count, total);
    let options = ImportOptions { replace: args.replace };
    let imported = opened.and_then(|()| sources.import(removals.store(), options, update));
    let closed = removals.close();
    drop(shown);
    let summary = imported?;
    closed?;
    print(if args.json {
        format!("{}\n", to_json(args, &sources.top, &summary))
    } else {
        human_readable(&summary)
    })?;
    if summary.left() == 0 { Ok(()) } else { Err(EarlyExit::Status(1)) }
}

/// Refuses a store inside Mooncake's directory or the reverse: the import would read the store's files as values, or would
/// write into its source. Also refuses a store path that lies in a fencefs mount.
fn refuse_nested_store_and_source(store: &Path, fsdir: &Path) -> Result<()> {
    let store = mountpoint::resolve_possibly_missing(store)?;
    mountpoint::refuse_store_in_fencefs_mount(&store)?;
    if !store.starts_with(fsdir) && !fsdir.starts_with(&store) {
        return Ok(());
    }
    let cure = "put the store outside the directory that is imported";
    let why = format!("the store {} and {} are one inside the other", store.display(), fsdir.display());
    Err(Error::new(Kind::Invalid, format!("{why}; {cure}")))
}

fn to_json(args: &ImportArgs, tree: &Tree, summary: &ImportSummary) -> Value {
    let entry = |f: &ImportFinding| {
        let key = f.owner.as_ref().map(|(_, key)| key.as_bytes());
        json!({
            "path": f.path.escape_ascii().to_string(),
            "offset": f.at,
            "tenant": f.owner.as_ref().map(|(tenant, _)| tenant.as_str()),
            "key": key.map(String::from_utf8_lossy),
            "key_hex": key.map(path::hex),
            "kind": f.what.as_str(),
            "what": f.what.to_string(),
        })
    };
    let left = summary.left();
    json!({
        "store": args.store.to_string_lossy(),
        "from": tree.path().to_string_lossy(),
        "complete": left == 0,
        "imported": summary.imported,
        "imported_bytes": summary.imported_bytes,
        "replaced": summary.replaced,
        "already_there": summary.already_there,
        "differing": summary.differing(),
        "rejected": summary.findings.len() - summary.differing(),
        "left": left,
        "findings": Value::from_iter(summary.findings.iter().map(entry)),
    })
}

fn human_readable(summary: &ImportSummary) -> String {
    let mut text = String::new();
    for ImportFinding { path, at, owner, what } in &summary.findings {
        let at = at.map_or(String::new(), |at| format!(" at byte {at}"));
        let whose = match owner {
            Some((tenant, key)) => format!(" (tenant {tenant}, key {key})"),
            None => String::new(),
        };
        let why = super::escape_and_join_lines(&what.to_string());
        text.push_str(&format!("{}: {}{at}{whose}: {why}\n", what.as_str(), path.escape_ascii()));
    }
    let ImportSummary { imported, imported_bytes, replaced, already_there, findings } = summary;
    let differing = summary.differing();
    text.push_str(&format!("{imported} imported ({imported_bytes} bytes)"));
    if *replaced > 0 {
        text.push_str(&format!(", {replaced} of them replaced a different value"));
    }
    let rejected = findings.len() - differing;
    text.push_str(&format!(", {already_there} already there, {differing} differing, {rejected} rejected\n"));
    if differing > 0 {
        text.push_str("add --replace to overwrite the store's differing values\n");
    }
    if summary.left() > 0 {
        text.push_str(&format!(
            "not complete: the values in {} of these entries were not imported\n",
            summary.left()
        ));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key::{Key, Tenant};
    use crate::store::importing::copying::ImportIssue;
    use crate::store::mooncake::entry::Why;

    #[test]
    fn what_was_not_copied_is_told_with_its_reason() {
        let owner = (Tenant::default_tenant(), Key::new(&b"a/\xffb"[..]).unwrap());
        let differs = ImportFinding {
            path: b"j/p/x"[..].into(),
            at: None,
            owner: Some(owner),
            what: ImportIssue::Differs,
        };
        let link = ImportFinding {
            path: b"line\n"[..].into(),
            at: None,
            owner: None,
            what: ImportIssue::Rejected(Why::Symlink),
        };
        let summary = ImportSummary {
            imported: 3,
            imported_bytes: 12,
            already_there: 2,
            findings: vec![differs, link],
            ..ImportSummary::default()
        };
        assert_eq!(
            human_readable(&summary),
            "differs: j/p/x (tenant default, key a/\\xffb): the store has a different value for its key, and keeps that\n\
             symlink: line\\n: it is a symbolic link\n\
             3 imported (12 bytes), 2 already there, 1 differing, 1 rejected\n\
             add --replace to overwrite the store's differing values\n\
             not complete: the values in 1 of these entries were not imported\n"
        );
    }

    #[test]
    fn a_store_and_a_directory_stand_apart() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().canonicalize().unwrap().join(name);
        std::fs::create_dir_all(at("m/fsdir")).unwrap();
        std::os::unix::fs::symlink(at("m"), at("link")).unwrap();
        for (store, ok) in [
            ("store", true),
            ("new/store", true),
            ("m/store", true),
            ("m/fsdirs", true),
            ("m/fsdir", false),
            ("m", false),
            ("", false),
            ("m/fsdir/new/store", false),
            ("link/fsdir/store", false),
        ] {
            assert_eq!(refuse_nested_store_and_source(&at(store), &at("m/fsdir")).is_ok(), ok, "{store}");
        }
    }
}
