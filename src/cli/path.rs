//! `fencefs path`: where a key's record is, or would be. Touches nothing.
//!
//! # path (docs/reference/formats.md)
//!
//! If you give a mountpoint as STORE, the command uses the store behind it, or warns that it cannot read that
//! store.
//!
//! `--json` prints one object with these members:
//!
//! - `tenant`, `key`: The tenant and the key, as text. Bytes that are not valid UTF-8 are replaced.
//! - `key_hex`: The key's exact bytes, in hexadecimal.
//! - `digest`: The hash of the tenant and the key, after which the file in the store is named.
//! - `epoch`: The number of the tenant's epoch directory, which is part of that file's path.
//! - `canonical_path`: The path of that file, relative to STORE.
//! - `legacy_path`, `legacy_path_hex`: The path in Mooncake's layout, as text with invalid UTF-8 replaced,
//!   and exactly in hexadecimal.
//! - `legacy_fits`: Whether a file can have the name that Mooncake's layout gives this key.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use clap::Args;
use serde_json::json;

use super::shared::values;
use super::{os_error_mapper, print, print_to_stderr};
use crate::error::Result;
use crate::format::superblock::Superblock;
use crate::format::{layout, layout::Shards, legacy};
use crate::key::{Digest, Epoch, Key, RecordKind, Tenant};
use crate::os::mountinfo;

/// Show which file holds a key, in the store and in Mooncake's layout
#[derive(Debug, Args)]
pub(super) struct PathArgs {
    /// Directory that holds the store, or its mountpoint. It need not exist, and the command changes nothing in it
    store: PathBuf,
    /// The tenant that the key belongs to
    #[arg(long, value_name = "NAME", value_parser = values::parse_tenant)]
    tenant: Tenant,
    /// The key, which may contain any bytes
    key: OsString,
    /// Print the result as one JSON object
    #[arg(long)]
    json: bool,
}

pub(super) fn run(args: &PathArgs) -> Result<()> {
    let key = Key::new(args.key.clone().into_vec())?;
    let store = store_of_mount_containing(&args.store).unwrap_or_else(|| args.store.clone());
    let shards = read_shard_layout(&store)?;
    let places = RecordPaths::of(&args.tenant, &key, tenant_epoch_on_disk(&store, &args.tenant)?, shards);
    print(if args.json { places.json(&args.tenant, &key) } else { places.human_readable() })
}

/// The store of the fencefs mount that `path` is in, if this process can read that store.
fn store_of_mount_containing(path: &Path) -> Option<PathBuf> {
    let mounts = mountinfo::read().ok()?;
    let mount = mountinfo::containing(&mounts, &fs::canonicalize(path).ok()?).filter(|m| m.is_fencefs())?;
    let is_readable = fs::read_dir(mount.source.join("data/t")).is_ok();
    let consequence = if is_readable {
        "the canonical path is relative to that store"
    } else {
        "that store cannot be read from here, so the epoch and the canonical path may be wrong"
    };
    print_to_stderr(&format!(
        "{} is a mount of the store {}; {consequence}",
        path.display(),
        mount.source.display()
    ));
    is_readable.then(|| mount.source.clone())
}

/// The shard layout of the store, or that of a new store if none exists. Fails if this build cannot read the superblock.
pub(super) fn read_shard_layout(store: &Path) -> Result<Shards> {
    let path = store.join(layout::SUPERBLOCK);
    match fs::read_to_string(&path) {
        Ok(text) => Ok(Superblock::decode(&text).map_err(|e| e.context(path.display()))?.shards()),
        Err(e) if is_path_not_found_error(&e) => Ok(Superblock::new().shards()),
        Err(e) => Err(os_error_mapper("read", &path)(e)),
    }
}

fn is_path_not_found_error(e: &io::Error) -> bool {
    matches!(e.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
}

struct RecordPaths {
    digest: Digest,
    epoch: Epoch,
    canonical: String,
    legacy: Vec<u8>,
    legacy_fits: bool,
}

impl RecordPaths {
    fn of(tenant: &Tenant, key: &Key, epoch: Epoch, shards: Shards) -> Self {
        let digest = Digest::of(tenant, key.as_bytes(), RecordKind::File);
        let storage_key = [tenant.as_str().as_bytes(), &[0], key.as_bytes()].concat();
        RecordPaths {
            digest,
            epoch,
            canonical: shards.canonical_path(tenant, epoch, digest),
            legacy: legacy::path(&storage_key),
            legacy_fits: legacy::fits(&storage_key),
        }
    }

    fn human_readable(&self) -> String {
        let note = if self.legacy_fits { "" } else { "  (too long: no file can have this name)" };
        let legacy = printable(&self.legacy);
        format!(
            "digest     {}\nepoch      {}\ncanonical  {}\nlegacy     {legacy}{note}\n",
            self.digest, self.epoch, self.canonical
        )
    }

    fn json(&self, tenant: &Tenant, key: &Key) -> String {
        let object = json!({
            "tenant": tenant.as_str(),
            "key": String::from_utf8_lossy(key.as_bytes()),
            "key_hex": hex(key.as_bytes()),
            "digest": self.digest.to_string(),
            "epoch": self.epoch.0,
            "canonical_path": self.canonical,
            "legacy_path": String::from_utf8_lossy(&self.legacy),
            "legacy_path_hex": hex(&self.legacy),
            "legacy_fits": self.legacy_fits,
        });
        format!("{object}\n")
    }
}

/// The tenant's epoch on the disk: the highest number among its directories; 0 where there is none.
pub(super) fn tenant_epoch_on_disk(store: &Path, tenant: &Tenant) -> Result<Epoch> {
    let dir = store.join("data/t").join(tenant.as_str());
    let failed = os_error_mapper("read", &dir);
    let entries = match fs::read_dir(&dir) {
        Err(e) if is_path_not_found_error(&e) => return Ok(Epoch(0)),
        entries => entries.map_err(failed)?,
    };
    let mut highest = 0;
    for entry in entries {
        let name = entry.map_err(failed)?.file_name();
        let canonical =
            name.to_str().and_then(|name| name.parse::<u64>().ok().filter(|n| n.to_string() == name));
        highest = highest.max(canonical.unwrap_or(0));
    }
    Ok(Epoch(highest))
}

/// Makes bytes safe for a terminal, by writing control characters and invalid UTF-8 as `\xNN`.
fn printable(bytes: &[u8]) -> String {
    let mut out = String::new();
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            if c.is_control() {
                out.extend(c.to_string().bytes().map(|b| format!("\\x{b:02x}")));
            } else {
                out.push(c);
            }
        }
        out.extend(chunk.invalid().iter().map(|b| format!("\\x{b:02x}")));
    }
    out
}

pub(super) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|b| format!("{b:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn places(tenant: &str, key: &[u8], epoch: u64) -> RecordPaths {
        let tenant = Tenant::new(tenant.as_bytes()).unwrap();
        let key = Key::new(key).unwrap();
        RecordPaths::of(&tenant, &key, Epoch(epoch), Shards::MANY)
    }

    #[test]
    fn paths_of_known_keys() {
        let p = places("default", b"a/b", 0);
        assert_eq!(p.canonical, "data/t/default/0/64/c7/64c719bce58a6a9d621f9888577b399c");
        assert_eq!(p.legacy, b"j/p/default_a_b");
        let p = places(
            "default",
            "unicode-\u{43a}\u{43b}\u{44e}\u{447}-\u{65e5}\u{672c}\u{8a9e}-\u{1f980}".as_bytes(),
            7,
        );
        assert_eq!(p.canonical, "data/t/default/7/2b/2e/2b2e3678f6ce446b5c0d5c50d099cc63");
        assert!(p.legacy.starts_with(b"h/g/default_unicode-"));
        assert!(!places("default", &[b'k'; 248], 0).legacy_fits);
    }

    /// The vectors are the paths at which a released Mooncake stored these keys, so this output must never change.
    #[test]
    fn paths_are_those_that_mooncake_stored() {
        let vectors = include_str!("../../mount-tests/fixtures/path_vectors.json");
        let vectors: Vec<serde_json::Value> = serde_json::from_str(vectors).unwrap();
        assert_eq!(vectors.len(), 28);
        for vector in vectors {
            let text = |name: &str| vector[name].as_str().unwrap().to_owned();
            let tenant = text("tenant");
            let key = text("key");
            let places = places(&tenant, key.as_bytes(), 3);
            let tenant = Tenant::new(tenant.as_bytes()).unwrap();
            let json = places.json(&tenant, &Key::new(key.as_bytes()).unwrap());
            let printed: serde_json::Value = serde_json::from_str(&json).unwrap();
            assert_eq!(printed["legacy_path"], vector["legacy_path"]);
            assert_eq!(printed["legacy_path_hex"], hex(text("legacy_path").as_bytes()));
            assert_eq!(printed["legacy_fits"], vector["written"]);
            let canonical = format!("data/t/{tenant}/3/{}", text("canonical_path"));
            assert_eq!(printed["canonical_path"], canonical);
        }
    }

    #[test]
    fn the_highest_epoch_counts() {
        let dir = tempfile::tempdir().unwrap();
        let tenant = Tenant::new(b"a").unwrap();
        assert_eq!(tenant_epoch_on_disk(dir.path(), &tenant).unwrap(), Epoch(0));
        for name in ["0", "9", "10", "011", "x", "-3", "+99"] {
            fs::create_dir_all(dir.path().join("data/t/a").join(name)).unwrap();
        }
        assert_eq!(tenant_epoch_on_disk(dir.path(), &tenant).unwrap(), Epoch(10));
    }

    #[test]
    fn any_bytes_can_be_shown() {
        assert_eq!(printable("a\n\u{e9}".as_bytes()), "a\\x0a\u{e9}");
        assert_eq!(printable(b"\xff/"), "\\xff/");
        let p = places("default", b"\xff", 0);
        let tenant = Tenant::default_tenant();
        let object: serde_json::Value =
            serde_json::from_str(&p.json(&tenant, &Key::new(&b"\xff"[..]).unwrap())).unwrap();
        assert_eq!(object["key_hex"], "ff");
    }
}
