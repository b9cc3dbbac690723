//! Makes symbolic links, unlinks values, and frees the name of an expired value.

use super::NamespaceEditor;
use crate::error::{Error, Kind, Result};
use crate::key::RecordKind;
use crate::os::Timespec;
use crate::store::Writer;
use crate::store::base::disk::owner::Owner;
use crate::store::base::index::NodeId;
use crate::store::record_file::key_not_found_error;

impl NamespaceEditor {
    /// Makes a symbolic link.
    pub(crate) fn make_symlink(
        &self,
        parent: NodeId,
        name: &[u8],
        target: &[u8],
        owner: Owner,
    ) -> Result<NodeId> {
        if self.base.child(parent, name).is_some() {
            return Err(Error::new(Kind::Exists, "the name is taken"));
        }
        let mut staged = self.writer.stage(parent, name, RecordKind::Symlink, owner)?;
        let written = std::io::Write::write_all(&mut &**staged.file(), target);
        written.map_err(|e| Error::os("cannot write a symbolic link", e))?;
        self.writer.publish(&mut staged, Writer::Closed)?;
        Ok(staged.node())
    }

    /// Removes a value or symlink.
    pub(crate) fn unlink(&self, parent: NodeId, name: &[u8]) -> Result<()> {
        let id = self.base.child(parent, name).ok_or_else(Error::no_key)?;
        let (tenant_epoch, place) = self.records.tenant_epoch_and_record_path(id)?;
        if place.kind == RecordKind::Directory {
            return Err(Error::new(Kind::IsDirectory, format!("{} is a directory", place.key)));
        }
        let _lease = tenant_epoch.fence.enter(tenant_epoch.epoch)?;
        let locked = self.records.lock_key(id)?.filter(|_| self.base.child(parent, name) == Some(id));
        let locked = locked.ok_or_else(|| key_not_found_error(&place.key))?;
        // A returning drive would keep such a value.
        let must_sync = self.base.horizon.plan_sync(|| self.records.is_kept(id))?;
        step!("unlink.record");
        self.base.disk.health().list_key_as_superseded(&tenant_epoch.tenant, &place.key)?;
        let deleted = self.records.delete_all_copies(&locked)?;
        self.base.index.lock().unlink(id, Timespec::now())?;
        self.base.sizing.record_unlink(locked.place.name);
        deleted.outcome?;
        if must_sync { self.records.sync_shard_of(&tenant_epoch, &locked.place) } else { Ok(()) }
    }

    /// Deletes the entry `name` of `parent` if it is an expired value, so that the name can be used again. Fails
    /// while the disk has failed, since the name may then belong to a value that is only hidden.
    pub(crate) fn delete_entry_if_expired(&self, parent: NodeId, name: &[u8]) -> Result<()> {
        self.base.disk.health().require_working()?;
        self.evictor.delete_entry_if_expired(parent, name)
    }
}
