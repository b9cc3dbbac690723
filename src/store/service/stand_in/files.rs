//! Copies files from the stand-in store to the real one. Each counts as an eviction of the stored value, followed by a put.

use std::fs::File;
use std::io::Write;

use super::StandInTransfer;
use super::directories::StandInDirToRealDirMap;
use crate::error::{Error, Kind, Result};
use crate::format::record;
use crate::key::{Epoch, Key, RecordKind, Tenant};
use crate::os::{self, Attr, SetTime, XattrMode};
use crate::store::Writer;
use crate::store::base::disk::owner::Owner;
use crate::store::base::disk::superseded::{KeysByTenant, StoreBeingOpened};
use crate::store::base::disk::user_attributes::STAGED_OPEN_FOR_READING_XATTR;
use crate::store::base::index::{NodeId, NodeState};
use crate::store::space::lifetimes::ttl::own_ttl;
use crate::store::space::meter::verdict::MAX_STAND_IN_STORE_FILE_BYTES;

/// The most files copied from the stand-in store to the real one. Each tenant that has written gets an equal share.
pub(super) const MAX_FILES_COPIED_FROM_STAND_IN: usize = 1024;

impl StandInTransfer {
    /// Evicts the values that this stand-in store took while the drive was missing. The real store never checked them.
    pub(in crate::store) fn evict_files_from_drive_outage(&self, opening: &StoreBeingOpened) -> Result<()> {
        for id in self.base.index.nodes_where(|node| node.state == NodeState::Linked && node.dir.is_none()) {
            let identity = self.tree.tenant_key_and_record_location(id)?;
            if !opening.is_listed_as_superseded(&identity.tenant, &identity.key) {
                let (dir, name) = self.tree.parent_and_name(id)?;
                self.namespace.unlink(dir, &name)?;
            }
        }
        Ok(())
    }

    /// Evicts the real store's values of the keys that were written or unlinked in the stand-in store.
    pub(in crate::store) fn evict_keys_changed_in_stand_in(&self, written: &KeysByTenant) -> Result<()> {
        let mut has_dropped = false;
        for (tenant, keys) in written {
            for id in keys.iter().filter_map(|key| self.value_of(tenant, key)) {
                if self.records.is_unevictable(id) {
                    log::warn!(
                        "a value of tenant {tenant} was replaced in the stand-in, but stays since it cannot be evicted"
                    );
                    continue;
                }
                let (dir, name) = self.tree.parent_and_name(id)?;
                self.namespace.unlink(dir, &name)?;
                has_dropped = true;
            }
        }
        if has_dropped { self.base.horizon.sync_filesystem_and_save_time() } else { Ok(()) }
    }

    /// Copies the `written` keys from the stand-in store into this store. A file that cannot be copied counts as evicted.
    pub(in crate::store) fn copy_files_from_stand_in(
        &self,
        stand_in: &StandInTransfer,
        written: &KeysByTenant,
        alike: &StandInDirToRealDirMap,
    ) {
        let share = MAX_FILES_COPIED_FROM_STAND_IN.div_ceil(written.len().max(1));
        for (tenant, keys) in written {
            for id in keys.iter().filter_map(|key| stand_in.value_of(tenant, key)).take(share) {
                if let Err(e) = self.copy_file_from_stand_in(stand_in, id, alike) {
                    log::info!("a file that tenant {tenant} wrote to the stand-in is evicted: {e}");
                }
            }
        }
    }

    fn value_of(&self, tenant: &Tenant, key: &Key) -> Option<NodeId> {
        let (dir, name) = self.tree.parent_and_name_of_key(tenant, key).ok()?;
        self.base.child(dir, &name).filter(|id| !self.base.node(*id).is_directory)
    }

    fn copy_file_from_stand_in(
        &self,
        stand_in: &StandInTransfer,
        id: NodeId,
        alike: &StandInDirToRealDirMap,
    ) -> Result<()> {
        let (parent, name) = stand_in.tree.parent_and_name(id)?;
        let Some(&dir) = alike.get(&parent) else {
            return Err(Error::new(Kind::AccessDenied, "its directory is not the same in the store"));
        };
        if self.base.child(dir, &name).is_some() {
            return Err(Error::new(Kind::Exists, "its name is taken in the store"));
        }
        let value = stand_in.reader.open_without_hit(id, None)?.ok_or_else(Error::no_key)?;
        let attr = value.attr;
        // A file with holes can be longer than the stand-in store's limit on file sizes.
        if attr.size_bytes > MAX_STAND_IN_STORE_FILE_BYTES {
            return Err(file_too_large_error());
        }
        let kind = stand_in.base.index.lock().get(id)?.kind;
        let epoch = stand_in.tree.epoch_shown_to_programs(&*stand_in.base.tenant_epoch_of(id)?);
        if stand_in.base.disk.has_acls() {
            self.base.disk.mark_store_as_having_acls();
        }
        self.put_copy((dir, &name), &value.file, &attr, kind, epoch)
    }

    /// Publishes a copy of another store's small file, with its attributes, if the tenant still has this `epoch`.
    pub(super) fn put_copy(
        &self,
        (dir, name): (NodeId, &[u8]),
        source: &File,
        attr: &Attr,
        kind: RecordKind,
        epoch: Epoch,
    ) -> Result<()> {
        let owner = Owner { mode: attr.mode & 0o7777, uid: attr.uid, gid: attr.gid };
        let mut staged = self.writer.stage(dir, name, kind, owner)?;
        staged.expect_epoch(epoch);
        let mut file = &**staged.file();
        file.write_all(&os::read_all(source)?).map_err(|e| Error::os("cannot copy it", e))?;
        copy_small_attributes(source, file)?;
        if let Some(seconds) = own_ttl(source)? {
            self.lifetimes.set_ttl_of_staged_or_unlinked(file, Some(seconds))?;
        }
        os::set_times(file, SetTime::At(attr.atime), SetTime::At(attr.mtime))?;
        self.writer.publish(&mut staged, Writer::Closed).map(drop)
    }
}

/// Copies a file's extended attributes. Fails if they are larger than a file in the stand-in store may be.
fn copy_small_attributes(from: &File, to: &File) -> Result<()> {
    let mut bytes = 0;
    for name in os::xattr_list(from)? {
        if !name.starts_with("user.")
            || [record::XATTR, STAGED_OPEN_FOR_READING_XATTR].contains(&name.as_str())
        {
            continue;
        }
        let value = os::xattr_get(from, &name, 1 << 16)?.unwrap_or_default();
        bytes += (name.len() + value.len()) as u64;
        if bytes > MAX_STAND_IN_STORE_FILE_BYTES {
            return Err(file_too_large_error());
        }
        os::xattr_set(to, &name, &value, XattrMode::Set)?;
    }
    Ok(())
}

fn file_too_large_error() -> Error {
    Error::new(Kind::NoSpace, "it is larger than a file of settings")
}
