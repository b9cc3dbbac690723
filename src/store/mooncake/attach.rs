//! Attaches a Mooncake directory, to serve it in place: locks it, saves its path in the store, and scans it at every start.
//!
//! The store's own records take precedence: if a key has a record in the store, the key's legacy file is deleted before
//! the directory is indexed. Any error aborts the start and names the path; the next start repeats all steps.
//!
//! The legacy directory does not record which removals were applied to it, so a removal must finish with the same
//! directory that it began with. While a removal is pending, the attached directory cannot be added, changed or
//! dropped.
//!
//! # What an attached directory serves (docs/reference/migration.md)
//!
//! With `--attach-legacy DIR`, fencefs serves both the [buckets](../migration.md#buckets) in DIR and the
//! files in the *fsdir*, which is the subdirectory in which Mooncake keeps one file per key. If DIR is the
//! fsdir itself, fencefs serves only the files in the fsdir. If DIR has buckets but no fsdir, fencefs creates
//! an empty fsdir, so that it still recognises the directory after the last bucket is deleted.
//!
//! If there are several copies of a key, fencefs serves the first copy in this list:
//!
//! 1. The value in the fencefs store.
//! 2. A file in the canonical layout, which
//!    [Mooncake's RFC](../rfcs.md#collision-safe-file-per-key-paths-and-legacy-migration) defines.
//! 3. A file in Mooncake's older, legacy layout.
//! 4. The value in the newest bucket.
//!
//! The scan at the start of the daemon deletes the other copies, with one exception. A file that spells the
//! key in Mooncake's older way, without a tenant, is not deleted by the scan. That file counts as used space,
//! and is deleted when its key is deleted.
//!
//! If `fencefs status` shows `shadows` above 0, some keys still have an outdated copy in the attached
//! directory. Such a copy either uses Mooncake's older spelling of the key, or could not be unlinked. In the
//! second case `last_error` gives the reason, and each start of the daemon tries again to unlink the copy.
//!
//! At each start, fencefs deletes the writes that Mooncake did not finish. These are the contents of the
//! directory `.staging`, and buckets that have no index file.
//!
//! If an import or an attached directory creates a tenant, the tenant's directory gets the owner and mode of
//! the fsdir.
//!
//! Until a change [copies an attached value into the store](../migration.md#attach), its size in `du`
//! includes the bytes that Mooncake stores around the value. Until then, the attribute `user.fencefs.path`
//! gives the path that the value will have in the store.
//!
//! # Deleting attached values (docs/reference/migration.md)
//!
//! When a key gets a new value in the store, a disk error can keep fencefs from deleting the old value in the
//! attached directory. fencefs then tries again later. If a crash loses the new value before then, the old
//! one is served again.
//!
//! The attached directory may be on another filesystem than the store. In that case a full disk under the
//! store evicts nothing from the attached directory, because that would not free any space on the store's
//! disk.
//!
//! fencefs deletes evicted values from their buckets in batches of up to 8 MiB. If the daemon crashes during
//! a batch, the values of that batch are back after the restart. If a disk error interrupts a batch, the
//! field `last_error` of the status reports the error. The values of that batch then also come back at the
//! next restart, unless a later batch has succeeded before the restart.
//!
//! A global removal also deletes damaged buckets, and reports how many entries it has left in the directory.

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
