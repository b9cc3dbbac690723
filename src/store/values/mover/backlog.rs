//! Work that must be done before a name can change, split into short steps.
//!
//! A mkdir or a rename can do this work itself, but the kernel holds locks during those calls. So the mount does the
//! work ahead of the call, while the kernel holds no such lock, and the call does only what remains.

use std::sync::Arc;

use super::RecordMover;
use crate::config::limits;
use crate::error::Result;
use crate::key::RecordKind;
use crate::store::base::epoch::tenant_epoch::TenantEpoch;
use crate::store::base::index::NodeId;
use crate::store::values::tree::entry_name::EntryName;

/// The slow work that a mkdir or a rename needs done first.
pub(crate) struct WorkBeforeMkdirOrRename {
    /// Values to copy into the store from the attached Mooncake directory, and directories that may hold some.
    attached: Vec<NodeId>,
    /// The tenant whose pending directory rename must be completed, if any.
    relocating: Option<Arc<TenantEpoch>>,
}

impl RecordMover {
    /// The work that must be done before a mkdir of `name` in `dir`; `None` if there is none.
    pub(crate) fn work_needed_before_mkdir(
        &self,
        dir: NodeId,
        name: &[u8],
    ) -> Option<WorkBeforeMkdirOrRename> {
        let tenant_epoch = self.base.tenant_epoch_of(dir).ok().filter(|tenant_epoch| {
            self.is_blocked_by_directory_rename(tenant_epoch, EntryName { dir, name }, RecordKind::Directory)
        })?;
        Some(WorkBeforeMkdirOrRename { attached: Vec::new(), relocating: Some(tenant_epoch) })
    }

    /// The work that must be done before a rename or an exchange; `None` if there is none.
    pub(crate) fn work_needed_before_rename(
        &self,
        from: EntryName<'_>,
        to: EntryName<'_>,
        exchanges: bool,
    ) -> Option<WorkBeforeMkdirOrRename> {
        let tenant_epoch = self.base.tenant_epoch_of(from.dir).ok()?;
        let is_relocating = tenant_epoch.relocation.has_unfinished_directory_rename();
        if !is_relocating && self.records.attached_legacy_dir().is_none()
            || self.base.tenant_epoch_of(to.dir).ok()?.number != tenant_epoch.number
        {
            return None;
        }
        let moved =
            [self.base.child(from.dir, from.name), self.base.child(to.dir, to.name).filter(|_| exchanges)];
        let must_follow = is_relocating && moved.iter().flatten().any(|id| self.base.node(*id).is_directory)
            || [from, to]
                .into_iter()
                .any(|name| self.is_blocked_by_directory_rename(&tenant_epoch, name, RecordKind::File));
        let serves_attached = self.base.index.lock().attached.served.keys > 0;
        let may_be_attached = |id: &NodeId| {
            serves_attached && (self.base.node(*id).is_directory || self.records.is_attached(*id))
        };
        let attached: Vec<_> = moved.into_iter().flatten().filter(may_be_attached).collect();
        (must_follow || !attached.is_empty())
            .then(|| WorkBeforeMkdirOrRename { attached, relocating: must_follow.then_some(tenant_epoch) })
    }

    fn is_blocked_by_directory_rename(
        &self,
        tenant_epoch: &TenantEpoch,
        entry: EntryName<'_>,
        kind: RecordKind,
    ) -> bool {
        let key = || self.base.index.lock().key_of_entry(entry.dir, entry.name);
        tenant_epoch.relocation.has_unfinished_directory_rename()
            && key().is_ok_and(|key| tenant_epoch.relocation.blocks_publication_of(&key, kind))
    }

    /// Does one step of the work that a mkdir or a rename needs first: lists a directory's values that are still in
    /// Mooncake's files, copies one of them into the store, or moves one batch of a renamed directory's records. Returns
    /// whether all the work is done.
    pub(crate) fn do_step_before_mkdir_or_rename(
        &self,
        backlog: &mut WorkBeforeMkdirOrRename,
    ) -> Result<bool> {
        if let Some(id) = backlog.attached.pop() {
            match self.base.node(id).is_directory {
                true => backlog.attached.extend(self.mooncake_values_in_subtree(id)?),
                false => self.ensure_record(id)?,
            }
            return Ok(false);
        }
        let Some(tenant_epoch) = &backlog.relocating else { return Ok(true) };
        self.move_renamed_records(tenant_epoch, limits::FOLLOWERS_AT_ONCE)?;
        Ok(!tenant_epoch.relocation.has_unfinished_directory_rename())
    }

    /// Gives every value at or below `top` a record of its own, which a rename needs.
    pub(in crate::store) fn ensure_records_in_subtree(&self, top: NodeId) -> Result<()> {
        self.mooncake_values_in_subtree(top)?.into_iter().try_for_each(|id| self.ensure_record(id))
    }

    /// Lists the values in a subtree that are served in place from a Mooncake directory. A rename must first copy them into
    /// the store, because the key inside a Mooncake file cannot be changed.
    fn mooncake_values_in_subtree(&self, id: NodeId) -> Result<Vec<NodeId>> {
        let mut nodes = {
            let index = self.base.index.lock();
            if index.attached.served.keys == 0 || index.linked(id).is_err() {
                return Ok(Vec::new());
            }
            index.subtree(id, limits::RENAMED_ENTRIES)?
        };
        nodes.retain(|id| !self.base.node(*id).is_directory && self.records.is_attached(*id));
        Ok(nodes)
    }
}
