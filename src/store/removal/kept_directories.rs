//! Removals that keep a tenant's directories, for programs that make theirs only once.
//!
//! The removal takes the directories like everything else. Their names, owners, modes and ACLs are remembered in memory, and they are
//! made again before the tenant opens. Directories without a record were made on demand, and are not kept.

use std::collections::{BTreeMap, HashMap};

use crate::error::{Error, Kind, Result};
use crate::key::{Key, RecordKind, Tenant};
use crate::os::{self, XattrMode};
use crate::store::Store;
use crate::store::index::grants::BLOCK_BYTES;
use crate::store::index::home::TenantEpoch;
use crate::store::index::{DirAttr, Index, NodeId};
use crate::store::record_file::{RecordLookup, RecordPath};
use crate::store::recovery::bulk_load::implied_dir;

/// The attribute of a tenant's directory, in the mount and on the disk.
pub(crate) const KEEP_DIRECTORIES: &str = "user.fencefs.keep_directories";
const ACLS: [&str; 2] = ["user.fencefs.acl", "user.fencefs.dacl"];

/// What removals under way will make again, by tenant and key, so each directory after its parent. An entry stays until its tenant opens,
/// because another removal may come first.
pub(super) type KeptDirectories = HashMap<Tenant, BTreeMap<Vec<u8>, KeptDirectory>>;

#[derive(Clone)]
pub(super) struct KeptDirectory {
    key: Key,
    attr: DirAttr,
    acls: Vec<(&'static str, Vec<u8>)>,
}

impl Store {
    /// Whether removals keep the directories of the tenant whose directory this is.
    pub(crate) fn keeps_directories(&self, tenant_dir: NodeId) -> Result<bool> {
        is_set(&*self.home_of(tenant_dir)?)
    }

    /// Sets that, durably.
    pub(crate) fn set_keeps_directories(&self, tenant_dir: NodeId, keeps: bool) -> Result<()> {
        if !self.is_tenant_dir(tenant_dir) {
            return Err(Error::new(
                Kind::NotPermitted,
                format!("only a tenant's directory has {KEEP_DIRECTORIES}"),
            ));
        }
        crate::at_once::may_block("a sync")?;
        self.home_of(tenant_dir)?.top.with(|top| {
            match keeps {
                true => os::xattr_set(top, KEEP_DIRECTORIES, b"1", XattrMode::Set)?,
                false => drop(os::xattr_remove(top, KEEP_DIRECTORIES)?),
            }
            os::sync_file(top)
        })
    }

    /// Remembers the directories of a tenant that keeps them, before they are hidden. No error of the disk holds the hiding up.
    pub(super) fn remember_directories(&self, home: &TenantEpoch) {
        if !self.index.lock().directories.contains_key(&home.number) || !is_set(home).unwrap_or(false) {
            return;
        }
        let mut kept = self.recorded_directories(home);
        if self.has_acls() {
            kept.retain_mut(|dir| self.acls_of(home, &dir.key).map(|acls| dir.acls = acls).is_ok());
        }
        let by_key = kept.into_iter().map(|dir| (dir.key.as_bytes().to_vec(), dir));
        self.removing.kept_directories.lock().entry(home.tenant.clone()).or_default().extend(by_key);
    }

    fn recorded_directories(&self, home: &TenantEpoch) -> Vec<KeptDirectory> {
        let (mut kept, mut below) = (Vec::new(), vec![self.index.lock().tenants[home.number as usize].node]);
        while let Some(id) = below.pop() {
            let index = self.index.lock();
            let Ok(dir) = index.dir(id) else { continue };
            let subdirectories = dir.children.slots().filter(|slot| index.at(*slot).dir.is_some());
            below.extend(subdirectories.take(dir.subdirs as usize).map(|slot| index.id_of(slot)));
            if dir.recorded
                && !index.is_tenant_dir(id.slot())
                && let Ok(key) = index.key_of(id.slot())
            {
                kept.push(KeptDirectory { key, attr: dir.attr, acls: Vec::new() });
            }
        }
        kept
    }

    fn acls_of(&self, home: &TenantEpoch, key: &Key) -> Result<Vec<(&'static str, Vec<u8>)>> {
        let place = RecordPath::new(home, key.clone(), RecordKind::Directory);
        let RecordLookup::Record(file, ..) = self.open_record(home, &place, false)? else {
            return Ok(Vec::new());
        };
        let read = |name| Ok(os::xattr_get(&file, name, BLOCK_BYTES as usize)?.map(|acl| (name, acl)));
        ACLS.into_iter().map(read).filter_map(Result::transpose).collect()
    }

    /// Makes the remembered directories again, while the fence is still closed. One that cannot have a record exists until the next crash.
    pub(super) fn restore_directories(&self, home: &TenantEpoch) {
        let kept = self.removing.kept_directories.lock().get(&home.tenant).cloned().unwrap_or_default();
        for dir in kept.values() {
            if let Err(e) = self.restore_directory(home, dir) {
                log::info!(
                    "cannot recreate the directory {} of tenant {} after a removal: {e}",
                    dir.key,
                    home.tenant
                );
            }
        }
    }

    fn restore_directory(&self, home: &TenantEpoch, dir: &KeptDirectory) -> Result<()> {
        let id = link(&mut self.index.lock(), home, dir)?;
        if !self.is_implied(id) {
            return Ok(());
        }
        let place = RecordPath::new(home, dir.key.clone(), RecordKind::Directory);
        let file = self.record_directory_at(id, home, &place)?;
        dir.acls.iter().try_for_each(|(name, acl)| os::xattr_set(&file, name, acl, XattrMode::Set))?;
        self.recount(id, &file)
    }
}

fn is_set(home: &TenantEpoch) -> Result<bool> {
    home.top.with(|top| Ok(os::xattr_get(top, KEEP_DIRECTORIES, 8)?.is_some()))
}

fn link(index: &mut Index, home: &TenantEpoch, dir: &KeptDirectory) -> Result<NodeId> {
    let mut at = index.tenants[home.number as usize].node;
    let now = os::Timespec::now();
    index.dir_mut(at)?.changes(now);
    for name in dir.key.as_bytes().split(|byte| *byte == b'/') {
        at = index.child(at, name).map_or_else(|| implied_dir(index, at, name), Ok)?;
    }
    index.dir_mut(at)?.attr = DirAttr { atime: now, mtime: now, ctime: now, ..dir.attr };
    index.note_new_directory(at);
    Ok(at)
}
