//! Copies tenants and directories from the stand-in store to the real one, since programs go on using them.

use std::collections::{HashMap, VecDeque};

use super::StandInTransfer;
use super::access::UserAndGroups;
use super::directory_settings::DirectorySettings;
use crate::config::limits;
use crate::error::{Error, Kind, Result};
use crate::store::base::index::{NodeId, ROOT};

/// The most directory records copied from the stand-in per tenant: half for those it started with, and half for new ones.
const MAX_COPIED_DIR_RECORDS_PER_TENANT: usize = 2 * limits::MIN_EMPTY_DIRECTORIES_KEPT;

/// Maps a directory's node in the stand-in store to its node in the real store, if its whole path has the same permissions
/// in both. Whatever the kernel has allowed in such a directory, it would also have allowed in the real store.
pub(in crate::store) type StandInDirToRealDirMap = HashMap<NodeId, NodeId>;

struct DirectoryCopier<'a> {
    stand_in: &'a StandInTransfer,
    store: &'a StandInTransfer,
    /// The real store is on a new drive or an outdated one, and has no settings that count.
    is_blank: bool,
    alike: StandInDirToRealDirMap,
    /// How many more directory records may be written for the tenant that is being copied.
    records_left: usize,
}

/// Copies the stand-in store's tenants and directories, and the changes to their settings, into the real `store`.
pub(super) fn copy_directories_from_stand_in(
    stand_in: &StandInTransfer,
    store: &StandInTransfer,
    is_blank: bool,
) -> StandInDirToRealDirMap {
    let alike = StandInDirToRealDirMap::from([(ROOT, ROOT)]);
    let mut carrier = DirectoryCopier { stand_in, store, is_blank, alike, records_left: 0 };
    if let Err(e) = carrier.apply_changed_settings_to_store(ROOT, ROOT) {
        log::warn!("the root of the mount does not keep the mode that it had in the stand-in: {e}");
    }
    for top in stand_in.base.index.subdirectories(ROOT) {
        if let Err(e) = carrier.copy_tenant_directories(top) {
            let tenant = stand_in
                .base
                .tenant_epoch_of(top)
                .map(|tenant_epoch| tenant_epoch.tenant.to_string())
                .unwrap_or_default();
            log::warn!("tenant {tenant} has lost a directory or a setting of the stand-in: {e}");
        }
    }
    carrier.alike
}

impl DirectoryCopier<'_> {
    /// Copies one tenant's directories to the real store, breadth first. Goes on after an error, and returns the first one.
    fn copy_tenant_directories(&mut self, top: NodeId) -> Result<()> {
        self.records_left = MAX_COPIED_DIR_RECORDS_PER_TENANT;
        let mut outcome = Ok(());
        // Queues of (stand-in directory, its parent in the real store). Directories without a record are copied last.
        let mut recorded = VecDeque::from([(top, ROOT)]);
        let mut implied = VecDeque::new();
        for _ in 0..limits::MAX_STAND_IN_DIRECTORIES {
            let Some((id, parent)) = recorded.pop_front().or_else(|| implied.pop_front()) else { break };
            let stored = match self.find_or_make_store_directory(id, parent) {
                Ok(stored) => stored,
                Err(e) => {
                    outcome = outcome.and(Err(e));
                    continue;
                }
            };
            outcome = outcome.and(self.apply_changed_settings_to_store(id, stored));
            outcome = outcome.and(self.map_dir_if_same_permissions(id, stored));
            if self.store.tree.does_tenant_refuse_changes(stored) {
                return outcome.and(self.keep_directories_through_removal(top, stored));
            }
            for child in self.stand_in.base.index.subdirectories(id) {
                let queue = if self.stand_in.base.node(child).is_implied_directory {
                    &mut implied
                } else {
                    &mut recorded
                };
                queue.push_back((child, stored));
            }
        }
        if !recorded.is_empty() {
            let why = format!("it has used more than {} directories", limits::MAX_STAND_IN_DIRECTORIES);
            return outcome.and(Err(Error::new(Kind::NoSpace, why)));
        }
        outcome
    }

    /// Finds or creates, in the real store's directory `parent`, the counterpart of the stand-in store's directory `id`.
    fn find_or_make_store_directory(&mut self, id: NodeId, parent: NodeId) -> Result<NodeId> {
        let name = self.stand_in.tree.parent_and_name(id)?.1;
        let stored = self.store.base.child(parent, &name);
        if let Some(stored) = stored.filter(|it| self.store.base.node(*it).is_directory) {
            return Ok(stored);
        }
        let directory = self.stand_in.read_directory_settings(id)?;
        self.require_creator_may_mkdir(id, &directory, parent)?;
        // The mkdir has told its caller that no value has this name.
        if stored.is_some_and(|value| !self.store.records.is_kept(value)) {
            self.store.namespace.unlink(parent, &name)?;
        }
        if self.stand_in.base.node(id).is_implied_directory
            && directory.owner() == self.store.read_directory_settings(parent)?.owner()
        {
            return self.store.namespace.make_dir_without_record(parent, &name);
        }
        self.spend_directory_record_budget()?;
        self.store.make_directory_with_settings(parent, &name, &directory)
    }

    fn spend_directory_record_budget(&mut self) -> Result<()> {
        let too_many = || {
            Error::new(
                Kind::NoSpace,
                format!("it has made more than {MAX_COPIED_DIR_RECORDS_PER_TENANT} directories"),
            )
        };
        self.records_left = self.records_left.checked_sub(1).ok_or_else(too_many)?;
        Ok(())
    }

    /// Fails unless the user who made the stand-in store's directory `id` may also make it in the real store's `parent`.
    fn require_creator_may_mkdir(
        &self,
        id: NodeId,
        directory: &DirectorySettings,
        parent: NodeId,
    ) -> Result<()> {
        let above = self.stand_in.tree.parent(id)?;
        let attr = self.stand_in.base.index.lock().dir(above)?.attr;
        let was_made_by_root = attr.uid == 0 && attr.mode & 0o022 == 0;
        let owner = UserAndGroups { uid: directory.owner().uid, groups: vec![directory.owner().gid] };
        if self.alike.contains_key(&above) || was_made_by_root || self.store.may_create(&owner, parent) {
            return Ok(());
        }
        Err(Error::new(Kind::AccessDenied, format!("user {} may not make it in the store", owner.uid)))
    }

    /// Copies a directory's changed permissions and limits to the real store, if that still has the initial ones.
    fn apply_changed_settings_to_store(&self, id: NodeId, stored_id: NodeId) -> Result<()> {
        let now = self.stand_in.read_directory_settings(id)?;
        if self.is_blank {
            return self.store.apply_directory_settings(stored_id, &now);
        }
        let stored = self.store.read_directory_settings(stored_id)?;
        let Some(origin) = self.stand_in.read_initial_directory_settings(id) else {
            // A directory without a record was missing in the stand-in store, so its owner may have created it again there.
            let is_made_anew = id != ROOT
                && self.store.base.node(stored_id).is_implied_directory
                && !self.stand_in.base.node(id).is_implied_directory;
            let is_owners = now.owner().uid == stored.owner().uid;
            return if is_made_anew && is_owners {
                self.store.apply_directory_permissions(stored_id, &now)
            } else {
                Ok(())
            };
        };
        if !now.has_same_permissions_as(&origin) && stored.has_same_permissions_as(&origin) {
            self.store
                .apply_directory_permissions(stored_id, &now.clone().with_group_access_xattr_reset())?;
        }
        match now.tenant_limits() {
            Some(limits)
                if Some(limits) != origin.tenant_limits()
                    && stored.tenant_limits() == origin.tenant_limits() =>
            {
                self.store
                    .tenants
                    .change_tenant_limits(&self.store.base.tenant_epoch_of(stored_id)?.tenant, |it| {
                        *it = limits
                    })
            }
            _ => Ok(()),
        }
    }

    fn map_dir_if_same_permissions(&mut self, id: NodeId, stored: NodeId) -> Result<()> {
        let own = self.stand_in.read_directory_settings(id)?;
        if self.alike.contains_key(&self.stand_in.tree.parent(id)?)
            && own.has_same_permissions_as(&self.store.read_directory_settings(stored)?)
        {
            self.alike.insert(id, stored);
        }
        Ok(())
    }

    /// Makes a tenant's pending removal recreate the stand-in store's directories, since they may postdate the removal.
    fn keep_directories_through_removal(&mut self, top: NodeId, stored: NodeId) -> Result<()> {
        let tenant = self.store.base.tenant_epoch_of(stored)?.tenant.clone();
        let mut pending = VecDeque::from(self.stand_in.base.index.subdirectories(top));
        while let Some(id) = pending.pop_front() {
            let directory = self.stand_in.read_directory_settings(id)?;
            let is_topmost = self.stand_in.tree.parent(id)? == top;
            if is_topmost && self.require_creator_may_mkdir(id, &directory, stored).is_err() {
                continue;
            }
            pending.extend(self.stand_in.base.index.subdirectories(id));
            // A directory without a record may be a working directory, so copy it unless few more records may be made.
            if self.stand_in.base.node(id).is_implied_directory
                && self.records_left <= limits::MIN_EMPTY_DIRECTORIES_KEPT
            {
                continue;
            }
            self.spend_directory_record_budget()?;
            if self.stand_in.base.disk.has_acls() {
                self.store.base.disk.mark_store_as_having_acls();
            }
            let kept = self.stand_in.remover.snapshot_directory_to_restore(id)?;
            self.store.remover.add_directory_to_restore(&tenant, kept);
        }
        Ok(())
    }
}
