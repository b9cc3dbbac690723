//! A store that stands in for one that cannot serve, and what the real store takes over from it.
//!
//! Engines do not start unless they can make directories and write small files of settings. A stand-in keeps those in memory, and
//! refuses anything as large as a value (`space/verdict.rs`). Programs go on using its directories, so the real store gets them too.

use std::collections::HashMap;
use std::io::Write;
use std::path::Path;
use std::sync::Arc;

use super::outline::Outline;
use crate::error::{Error, Kind, Result};
use crate::format::layout;
use crate::key::{Key, RecordKind, Tenant};
use crate::os;
use crate::os::access::{Credentials, Guard, SEARCH, WRITE};
use crate::os::acl::Acl;
use crate::store::disk::superseded::{self, OpeningStore, Superseded, Writer};
use crate::store::index::{NodeId, ROOT};
use crate::store::recovery::root_file::read_root_file;
use crate::store::removal::kept_directories::ACCESS_ACL;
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
        self.disk.health().opening.get_or_init(|| OpeningStore::new(path));
    }

    /// The store that is being opened, if this one stands in for it.
    pub(crate) fn opening_store(&self) -> Option<&Path> {
        self.disk.health().opening.get().map(OpeningStore::path)
    }

    /// Notes who is about to make, replace or unlink a name, if this store stands in for one that is being opened.
    pub(crate) fn expect_change(&self, dir: NodeId, name: &[u8], writer: Writer) {
        let key = self.index.lock().key_in(dir, name);
        if let (Some(store), Ok(home), Ok(key)) = (self.disk.health().opening.get(), self.home_of(dir), key) {
            store.expect(&home.tenant, &key, writer);
        }
    }

    /// Notes the unlink of a name that this stand-in lacks, and that the store which is being opened may have.
    pub(crate) fn supersede_name(&self, dir: NodeId, name: &[u8]) -> Result<()> {
        let Some(store) = self.disk.health().opening.get() else { return Ok(()) };
        let key = self.index.lock().key_in(dir, name)?;
        store.supersede(&self.home_of(dir)?.tenant, &key, Writer::UNKNOWN, false)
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
        let listed = self.read_superseded().ok().flatten().unwrap_or_default();
        let writers = listed.iter().flat_map(|it| &it.writers);
        let groups: HashMap<_, _> = writers.map(|writer| (writer.uid, &writer.groups[..])).collect();
        self.add_outline(&stand_in.additions_to(first), |dir, owner| {
            let groups = groups.get(&owner.uid).copied().unwrap_or(std::slice::from_ref(&owner.gid));
            self.permits(&Credentials::with_groups(owner.uid, groups), dir, None)
        });
    }

    fn read_superseded(&self) -> Result<Option<Vec<Superseded>>> {
        let content = read_root_file(&self.root.dir, layout::SUPERSEDED, "the list of superseded keys")?;
        Ok(content.map(|content| superseded::keys(&content)))
    }

    /// Drops the values that a stand-in has superseded. If that is still there, its files take their places.
    pub(crate) fn replace_superseded(self: &Arc<Self>, stand_in: Option<&Store>) -> Result<()> {
        let Some(listed) = self.read_superseded()? else { return Ok(()) };
        let mut copied_files = 0;
        let mut had_values = false;
        for superseded in &listed {
            let Superseded { tenant, key, .. } = superseded;
            let source = stand_in.filter(|_| copied_files < MOST_FILES);
            let new = source.and_then(|stand_in| Some((stand_in, stand_in.value_of(tenant, key)?)));
            let has_value = self.value_of(tenant, key).is_some();
            if has_value || new.is_some() {
                self.replace_value(superseded, new)?;
            }
            had_values |= has_value;
            copied_files += usize::from(new.is_some());
        }
        if had_values {
            self.sync_names()?;
        }
        self.root.dir.unlink(layout::SUPERSEDED).map(drop)
    }

    /// A change that this store would have refused to its writer is void.
    fn replace_value(self: &Arc<Self>, superseded: &Superseded, new: Option<(&Store, NodeId)>) -> Result<()> {
        let Superseded { tenant, key, writers } = superseded;
        let Ok((dir, name)) = self.place_of_key(tenant, key) else { return Ok(()) };
        let old = self.value_of(tenant, key);
        let is_permitted =
            |it: &&Writer| self.permits(&Credentials::with_groups(it.uid, &it.groups), dir, old);
        let permitted = writers.iter().filter(is_permitted).count();
        if permitted < writers.len() {
            log::warn!(
                "{tenant}/{key} was changed in the stand-in by a user who may not change it in the store"
            );
        } else if let Some((stand_in, new)) = new {
            match self.copy_file(stand_in, new, dir, &name) {
                Ok(()) => return Ok(()),
                Err(e) => log::info!("{tenant}/{key}, which was written to the stand-in, is dropped: {e}"),
            }
        }
        // The attempt to copy may have evicted the old value.
        if permitted > 0 && self.value_of(tenant, key).is_some() { self.unlink(dir, &name) } else { Ok(()) }
    }

    fn value_of(&self, tenant: &Tenant, key: &Key) -> Option<NodeId> {
        let (dir, name) = self.place_of_key(tenant, key).ok()?;
        self.child(dir, &name).filter(|id| !self.is_directory(*id))
    }

    /// Copies the stand-in's file `new`. It inherits from the old value, as in any overwrite.
    fn copy_file(self: &Arc<Self>, stand_in: &Store, new: NodeId, dir: NodeId, name: &[u8]) -> Result<()> {
        let kind = stand_in.index.lock().get(new)?.kind;
        let value = stand_in.open_without_hit(new, None)?.ok_or_else(Error::no_key)?;
        let owner = Owner { mode: value.attr.mode & 0o7777, uid: value.attr.uid, gid: value.attr.gid };
        let old = self.child(dir, name).map(|id| self.attr(id)).transpose()?.flatten();
        // Inheriting would put one user's content under another user's name.
        if old.is_some_and(|old| old.kind != kind || ![0, old.attr.uid].contains(&owner.uid)) {
            return Err(Error::new(Kind::Exists, "the stored file has another type or owner"));
        }
        let mut staged = self.stage(dir, name, kind, owner)?;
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

    /// Whether a user may make a name in `dir`, or write or replace the value `old` there. The stand-in has judged the
    /// tenant's own directory.
    fn permits(&self, user: &Credentials, dir: NodeId, old: Option<NodeId>) -> bool {
        if user.uid == 0 || dir == ROOT {
            return true;
        }
        let dir = self.governing(dir);
        let is_below_tenant = |id: &NodeId| *id != ROOT && !self.is_tenant_dir(*id);
        let mut path =
            std::iter::successors(Some(dir), |id| self.parent(*id).ok()).take_while(is_below_tenant);
        let attr_of = |id| self.attr(id).ok().flatten().map(|node| node.attr);
        let is_own = |id| attr_of(id).is_some_and(|attr| attr.uid == user.uid);
        // A user's volume may be a bind mount of a directory whose parents are closed to that user.
        if !is_own(dir) && !old.is_some_and(is_own) && !path.all(|id| self.grants(user, id, SEARCH)) {
            return false;
        }
        let may_create = self.is_tenant_dir(dir) || self.grants(user, dir, WRITE);
        let Some(old) = old else { return may_create };
        let is_sticky = attr_of(dir).is_none_or(|attr| attr.mode & libc::S_ISVTX != 0);
        may_create && (!is_sticky || is_own(dir)) || is_own(old) || self.grants(user, old, WRITE)
    }

    fn grants(&self, user: &Credentials, id: NodeId, wants: u32) -> bool {
        let (Ok(Some(node)), Ok(acl)) = (self.attr(id), self.access_acl(id)) else { return false };
        let os::Attr { mode, uid, gid, .. } = node.attr;
        user.may(wants, Guard { mode, uid, gid, acl: acl.as_ref() })
    }

    fn access_acl(&self, id: NodeId) -> Result<Option<Acl>> {
        let file = if self.has_acls() && !self.is_implied(id) { self.attribute_file(id)? } else { None };
        let Some(file) = file else { return Ok(None) };
        os::xattr_get(&file, ACCESS_ACL, 1 << 16)?.map(|value| Acl::parse(&value)).transpose()
    }
}
