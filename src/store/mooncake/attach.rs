//! Attaches a Mooncake directory, to serve it in place: locks it, saves its path in the store, and scans it at every start.
//!
//! The store's own records take precedence: if a key has a record in the store, the key's legacy file is deleted before
//! the directory is indexed. Any error aborts the start and names the path; the next start repeats all steps.
//!
//! The legacy directory does not record which removals were applied to it, so a removal must finish with the same
//! directory that it began with. While a removal is pending, the attached directory cannot be added, changed or
//! dropped.
//!
//! Of several copies of a key, the canonical layout precedes the legacy layout, and that the newest bucket. A file that
//! spells its key in Mooncake's older way, without a tenant, stays until the key is deleted, and counts as used space. A
//! directory with only buckets gets an empty fsdir, so that it is still recognised after the last bucket is deleted.
//!
//! Until an attached value is copied into the store, its size includes the bytes that Mooncake stores around it, and
//! `user.fencefs.path` gives the path that it will have there. Evicted values leave their buckets in batches of up to 8 MiB.
//!
//! # What an attached directory serves (docs/reference/migration.md)
//!
//! `--attach-legacy DIR` serves the [buckets](../migration.md#buckets) in DIR and the files in the *fsdir*, where
//! Mooncake keeps one file per key.
//! If DIR is the fsdir itself, it serves no buckets.
//!
//! - A value in the store takes precedence over a file, and a file over a bucket.
//!   Each start deletes most other copies, and `shadows` in the status counts the keys that still have one.
//! - Each start also deletes Mooncake's unfinished writes: the contents of `.staging`, and buckets without an index.
//! - A tenant that an import or an attached directory creates gets the owner and mode of the fsdir.
//!
//! # Deleting attached values (docs/reference/migration.md)
//!
//! - If a disk error keeps an old value in the attached directory, and a crash loses the new one, the
//!   old one is served again.
//! - The latest values that were evicted from buckets can return after a crash or a disk error.
//! - A full disk under the store evicts nothing from an attached directory on another filesystem.
//! - A global removal also deletes damaged buckets.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::atomic::AtomicU64;

use serde::Serialize;

use super::attached::AttachedMooncakeDir;
use super::deferred::DeferredBucketDeletions;
use super::entry::{Rejected, Why};
use super::take_out::Punch;
use super::tenant_map::{TenantMap, TenantRule};
use super::tree::Tree;
use crate::config::AttachLegacy;
use crate::config::Durability;
use crate::error::{Error, Kind, Result};
use crate::format::layout;
use crate::format::legacy::Pack;
use crate::ledger::Pending;
use crate::os;
use crate::store::base::root::root_file::{read_root_file, write_root_file};
use crate::store::base::root::store_root::StoreRoot;

/// The attached directory's part of the status.
#[derive(Debug, Serialize)]
pub struct AttachedStatus {
    /// The path of the directory that holds the legacy records.
    pub path: String,
    /// The number of values served from the directory.
    pub records: u64,
    /// Bytes allocated to the served values.
    pub bytes: u64,
    /// Entries that are invalid or belong to no tenant. They are never served.
    pub rejected: u64,
    /// Keys with an outdated legacy file that a newer record hides.
    pub shadows: u64,
    /// Bytes allocated to the outdated Mooncake files whose keys have a newer record in the store.
    pub shadow_bytes: u64,
    /// Values that were copied into records of the store since it was opened.
    pub migrated: u64,
    /// Failed attempts to unlink a file whose key has a newer record.
    pub failed_retirements: u64,
}

impl AttachedMooncakeDir {
    fn open(settings: &AttachLegacy, root: &StoreRoot) -> Result<AttachedMooncakeDir> {
        let rules =
            settings.tenants.iter().map(|word| TenantRule::parse(word)).collect::<Result<Vec<_>>>()?;
        let cannot = |e: Error| e.context(format!("cannot attach {}", settings.dir.display()));
        let mut tree =
            Tree::open_to_serve(&settings.dir, &settings.fsdir, TenantMap::new(rules)?).map_err(cannot)?;
        tree.set_spare_disk_blocks(&root.spare);
        let path = tree.path();
        let store = &root.path;
        let nested = if path.starts_with(store) {
            Some("it is inside the store")
        } else if store.starts_with(path) {
            Some("the store is inside it")
        } else {
            None
        };
        if let Some(why) = nested {
            return Err(cannot(Error::new(Kind::Invalid, format!("{why} (move one of the two)"))));
        }
        if !os::lock_exclusive(tree.fsdir()).map_err(cannot)? {
            return Err(Error::new(
                Kind::Locked,
                format!("cannot attach {}: another daemon has it (unmount that first)", path.display()),
            ));
        }
        Ok(AttachedMooncakeDir {
            tree,
            deferred: DeferredBucketDeletions::default(),
            rejected: AtomicU64::new(0),
            failed_retirements: AtomicU64::new(0),
            migrated: AtomicU64::new(0),
        })
    }

    /// Deletes the values in `gone` (key offsets, by bucket) from their buckets, and frees the space of values that
    /// earlier daemons deleted. Also deletes buckets that lack one of their two files, as Mooncake would.
    pub(in crate::store) fn delete_values_and_clean_buckets(
        &self,
        gone: &BTreeMap<Pack, BTreeSet<u64>>,
    ) -> Result<()> {
        let packs = self.tree.packs();
        let tidy = || {
            let (whole, others) = packs.list_usable_and_rejected_packs()?;
            for pack in whole {
                step!("attach.retire");
                let gone = gone.get(&pack);
                packs.delete_selected_values(pack, Punch::AllUnused, &|value| {
                    gone.is_some_and(|gone| gone.contains(&value.place.key_at))
                })?;
            }
            for Rejected { why, .. } in others {
                if let Why::NoIndex(pack) | Why::NoValues(pack) = why {
                    packs.unlink(pack)?;
                }
            }
            Ok(())
        };
        tidy().map_err(|e: Error| e.context(self.tree.path().display()))
    }
}

/// Opens the Mooncake directory that `settings` names, if any, to serve it in place. Saves its path and its rules for
/// renaming tenants in the store, so that a later start can tell whether they have changed.
///
/// # Errors
/// [`Kind::Busy`] if pending removals were requested with different attach settings.
pub(in crate::store) fn attach(
    root: &StoreRoot,
    settings: Option<&AttachLegacy>,
    pending: &[Pending],
) -> Result<Option<AttachedMooncakeDir>> {
    let attached = settings.map(|s| AttachedMooncakeDir::open(s, root)).transpose()?;
    let noted = read_saved_mooncake_dir_settings(root)?;
    let note =
        attached.as_ref().zip(settings).map(|(a, s)| encode_mooncake_dir_settings(a.tree.path(), &s.tenants));
    if noted == note {
        return Ok(attached);
    }
    if !pending.is_empty() {
        let what = match &noted {
            Some(noted) => format!(
                "removals are pending that cover a legacy directory too: mount with {}, as before, until \
                 they are complete",
                format_attach_legacy_options(noted)
            ),
            None => {
                "pending removals were requested without the legacy directory: mount without it until they \
                 are complete, then attach it"
                    .to_owned()
            }
        };
        return Err(Error::new(Kind::Busy, what));
    }
    step!("attach.note");
    match note {
        Some(note) => write_root_file(&root.dir, layout::ATTACHED, &note, Durability::Fsync)?,
        None => {
            root.dir.unlink(layout::ATTACHED)?;
            root.dir.sync()?;
        }
    }
    Ok(attached)
}

/// Encodes which Mooncake directory is served with the store: its path and the sorted `--map-tenant` rules, joined by NUL.
fn encode_mooncake_dir_settings(path: &Path, tenants: &[OsString]) -> Vec<u8> {
    let mut words: Vec<&[u8]> = tenants.iter().map(|word| word.as_bytes()).collect();
    words.sort_unstable();
    words.dedup();
    words.insert(0, path.as_os_str().as_bytes());
    words.join(&0)
}

/// Formats the saved path and tenant rules of a Mooncake directory as the mount options that would attach it.
fn format_attach_legacy_options(note: &[u8]) -> String {
    let mut words = note.split(|b| *b == 0).map(|word| word.escape_ascii());
    let path = words.next().map(|path| format!("--attach-legacy {path}")).unwrap_or_default();
    words.fold(path, |all, word| format!("{all} --map-tenant {word}"))
}

fn read_saved_mooncake_dir_settings(root: &StoreRoot) -> Result<Option<Vec<u8>>> {
    read_root_file(&root.dir, layout::ATTACHED, layout::ATTACHED)
}
