//! A store that stands in for one that cannot serve, and what the real store takes over from it.
//!
//! Engines do not start unless they can make directories and write small files of settings. A stand-in keeps those in memory, and
//! refuses anything as large as a value (`space/verdict.rs`). Programs go on using its directories, so the real store gets them too.

use std::io::Write;
use std::path::Path;
use std::sync::Arc;

use super::outline::Outline;
use crate::error::{Error, Kind, Result};
use crate::format::layout;
use crate::key::{Key, RecordKind, Tenant};
use crate::os;
use crate::os::access::{SEARCH, WRITE};
use crate::store::disk::superseded::{self, OpeningStore};
use crate::store::index::{NodeId, ROOT};
use crate::store::recovery::root_file::read_root_file;
use crate::store::writing::attributes::copy_attributes;
use crate::store::writing::publish::Owner;
use crate::store::{MissingDrive, Store};

/// The most files that the real store takes over, since clients wait meanwhile. The others count as evicted.
const MOST_FILES: usize = 1024;

impl Store {
    /// Makes this store the stand-in for a drive.
    pub(crate) fn stand_in_for(&self, drive: MissingDrive) {
        self.disk.health().missing_drive.get_or_init(|| drive);
    }

    /// The drive that this store stands in for, if it does.
    pub(crate) fn missing_drive(&self) -> Option<&MissingDrive> {
        self.disk.health().missing_drive.get()
    }

    /// Makes this store the stand-in for the one at `path`, which another process is opening.
    pub(crate) fn stand_in_while_opening(&self, path: &Path) {
        self.disk.health().opening.get_or_init(|| OpeningStore(path.to_owned()));
    }

    /// The store that is being opened, if this one stands in for it.
    pub(crate) fn opening_store(&self) -> Option<&Path> {
        self.disk.health().opening.get().map(OpeningStore::path)
    }

    /// Notes the unlink of a name that this stand-in lacks, and that the store which is being opened may have.
    pub(crate) fn supersede_name(&self, dir: NodeId, name: &[u8]) -> Result<()> {
        let Some(store) = self.disk.health().opening.get() else { return Ok(()) };
        let key = self.index.lock().key_in(dir, name)?;
        store.supersede(&self.home_of(dir)?.tenant, &key, false)
    }

    /// Makes the tenants and directories of the `last` store, which this one replaces.
    pub(crate) fn continue_outline(self: &Arc<Self>, last: &Outline) {
        let is_blank = {
            let index = self.index.lock();
            index.usage.keys == 0 && index.tenants.len() == 1
        };
        if !is_blank || self.copy_outline(last).is_err() {
            self.add_outline(last, |_, _| true);
        }
    }

    /// Makes the tenants and directories that programs have added to a stand-in, which began with the outline `first`.
    pub(crate) fn take_over_directories(self: &Arc<Self>, stand_in: &Store, first: &Outline) {
        let added = stand_in.outline(first, true).without(first);
        self.add_outline(&added, |dir, owner| self.lets_create(dir, owner));
    }

    /// Drops the values that a stand-in has superseded. If that is still there, its files take their places.
    pub(crate) fn replace_superseded(self: &Arc<Self>, stand_in: Option<&Store>) -> Result<()> {
        let Some(content) =
            read_root_file(&self.root.dir, layout::SUPERSEDED, "the list of superseded keys")?
        else {
            return Ok(());
        };
        let mut copied_files = 0;
        let mut had_values = false;
        for (tenant, key) in superseded::keys(&content) {
            let old = self.value_of(&tenant, &key);
            had_values |= old.is_some();
            if let Some(stand_in) = stand_in.filter(|_| copied_files < MOST_FILES)
                && let Some(new) = stand_in.value_of(&tenant, &key)
            {
                copied_files += 1;
                match self.copy_file(stand_in, new, old) {
                    Ok(()) => continue,
                    Err(e) => {
                        log::info!("{tenant}/{key}, which was written to the stand-in, is dropped: {e}")
                    }
                }
            }
            // The attempt to copy may have evicted the old value.
            if let Some(old) = self.value_of(&tenant, &key) {
                let (dir, name) = self.place(old)?;
                self.unlink(dir, &name)?;
            }
        }
        if had_values {
            self.sync_names()?;
        }
        self.root.dir.unlink(layout::SUPERSEDED).map(drop)
    }

    fn value_of(&self, tenant: &Tenant, key: &Key) -> Option<NodeId> {
        let (dir, name) = self.place_of_key(tenant, key).ok()?;
        self.child(dir, &name).filter(|id| !self.is_directory(*id))
    }

    /// Copies the stand-in's file `new` to its key, which has the value `old` here.
    fn copy_file(self: &Arc<Self>, stand_in: &Store, new: NodeId, old: Option<NodeId>) -> Result<()> {
        let identity = stand_in.identity(new)?;
        let kind = stand_in.index.lock().get(new)?.kind;
        let value = stand_in.open_without_hit(new, None)?.ok_or_else(Error::no_key)?;
        let owner = Owner { mode: value.attr.mode & 0o7777, uid: value.attr.uid, gid: value.attr.gid };
        let (dir, name) = self.place_of_key(&identity.tenant, &identity.key)?;
        let old = old.map(|id| self.attr(id)).transpose()?.flatten();
        let may_replace = old.is_none_or(|old| old.kind == kind && [0, old.attr.uid].contains(&owner.uid));
        if !may_replace || !self.lets_create(dir, owner) {
            return Err(Error::new(Kind::AccessDenied, "its owner may not write it in the store"));
        }
        let mut staged = self.stage(dir, &name, kind, owner)?;
        let mut file = &**staged.file();
        file.write_all(&os::read_all(&value.file)?).map_err(|e| Error::os("cannot copy it", e))?;
        if kind == RecordKind::File {
            if stand_in.has_acls() {
                self.note_acls();
            }
            copy_attributes(&value.file, file)?;
            staged.inherit_at_publication();
        }
        self.publish(&mut staged, false).map(drop)
    }

    /// Whether the modes of a directory, and of those above it, let `owner` make a name there. A stand-in has judged the tenant's
    /// own directory, but may not have known those below it.
    fn lets_create(&self, dir: NodeId, owner: Owner) -> bool {
        let mut at = self.governing(dir);
        let mut wanted = WRITE | SEARCH;
        let index = self.index.lock();
        while owner.uid != 0 && at != ROOT && !index.is_tenant_dir(at.slot()) {
            let (Ok(node), Ok(dir)) = (index.get(at), index.dir(at)) else { return false };
            let granted = match dir.attr {
                attr if attr.uid == owner.uid => attr.mode >> 6,
                attr if attr.gid == owner.gid => attr.mode >> 3,
                attr => attr.mode,
            };
            if granted & wanted != wanted {
                return false;
            }
            at = index.parent_of(node);
            wanted = SEARCH;
        }
        true
    }
}
