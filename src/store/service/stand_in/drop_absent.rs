//! Before a store serves again, it evicts what programs were told is absent. It never evicts a pinned value.

use super::StandInTransfer;
use super::absent::{Absence, AbsentNames, TenantNames};
use super::outline::Outline;
use crate::error::{Error, Kind, Result};
use crate::key::{Key, Tenant};
use crate::long_step::{LongStep, LongStepKind};
use crate::store::base::index::{NodeId, NodeState, ROOT};

/// One pass over one tenant.
struct Dropper<'a> {
    store: &'a StandInTransfer,
    /// The stand-in, once it has stopped serving.
    stand_in: Option<&'a StandInTransfer>,
    tenant: &'a Tenant,
    top: NodeId,
    progress: LongStep,
    has_dropped: bool,
}

impl StandInTransfer {
    /// Evicts the values under `names`. It may run while the stand-in still serves, so that no client waits for it.
    /// `last` is the outline of the store that served before.
    pub(crate) fn drop_absent_values(&self, names: &AbsentNames, last: &Outline) -> Result<()> {
        self.drop_absent(names, last, None)
    }

    /// Like [`Self::drop_absent_values`]. With `stand_in`, it also removes the emptied directories which that lacks.
    pub(super) fn drop_absent(
        &self,
        names: &AbsentNames,
        last: &Outline,
        stand_in: Option<&StandInTransfer>,
    ) -> Result<()> {
        self.was_unused.get_or_init(|| self.has_no_keys_or_extra_tenants());
        // Nobody has kept track of what another store has told programs.
        let follows_another_store = last.is_of_another_store(&self.base.root);
        let mut has_dropped = false;
        for tenant in &self.base.tenant_names() {
            let top = self.tree.tenant_node(tenant)?;
            if self.tree.does_tenant_refuse_changes(top) {
                continue;
            }
            let progress = LongStep::begin(LongStepKind::Deleting);
            let mut dropper = Dropper { store: self, stand_in, tenant, top, progress, has_dropped: false };
            if let Some(names) = names.tenants.get(tenant).filter(|_| !self.records.is_kept(top)) {
                dropper.drop_names(names, last)?;
            }
            if follows_another_store {
                dropper.drop_what_another_store_has_replaced(last)?;
            }
            has_dropped |= dropper.has_dropped;
        }
        if has_dropped {
            self.base.horizon.sync_filesystem_and_save_time()?;
        }
        if follows_another_store { self.refuse_return_of_kept_values() } else { Ok(()) }
    }

    /// Fails if this store has a value that it may not evict. Another store has reported it as absent, or replaced it.
    fn refuse_return_of_kept_values(&self) -> Result<()> {
        let values =
            self.base.index.nodes_where(|node| node.state == NodeState::Linked && node.dir.is_none());
        let mut kept = values.filter(|id| self.records.is_kept(*id) && !self.records.is_attached(*id));
        if kept.all(|id| self.tree.does_tenant_refuse_changes(id)) {
            return Ok(());
        }
        let why = format!(
            "the store {} has pinned keys or files that are never evicted, but another store has served this mount \
             without them; unmount and mount again to use them, or empty the store",
            self.base.root.path.display()
        );
        Err(Error::new(Kind::Invalid, why))
    }
}

impl Dropper<'_> {
    fn drop_names(&mut self, names: &TenantNames, last: &Outline) -> Result<()> {
        if names.has_all_values() {
            self.drop_all_values(|_| true)?;
        }
        for absence in Absence::ALL {
            for key in names.keys(absence) {
                let Some(id) = self.find(&key) else { continue };
                match absence {
                    Absence::Listed => self.drop_unlisted_entries(id, &key, last)?,
                    _ if id == self.top => {}
                    // An engine looks for such a directory before each put, and has asked for no key in it.
                    Absence::Missed if self.store.base.node(id).is_implied_directory => {}
                    Absence::Missed | Absence::Deleted => self.drop_tree(id)?,
                }
            }
        }
        Ok(())
    }

    /// Drops the tenant's values, and the directories that were deleted in that store, which may include the tenant's own.
    fn drop_what_another_store_has_replaced(&mut self, last: &Outline) -> Result<()> {
        let store = self.store;
        // An attached directory has served beside the other store too.
        let directories = self.drop_all_values(|id| !store.records.is_attached(id))?;
        let Some(stand_in) = self.stand_in.filter(|_| last.descends_from(&store.base.root)) else {
            return Ok(());
        };
        for dir in directories.into_iter().skip(1).rev() {
            self.drop_directory(dir)?;
        }
        if stand_in.tree.tenant_node(self.tenant).is_err()
            && let Err(e) = store.namespace.remove_dir(ROOT, self.tenant.as_str().as_bytes())
        {
            log::info!("tenant {} returns with its drive: {e}", self.tenant);
        }
        Ok(())
    }

    /// The node of a key, or the value or symbolic link at which its path ends.
    fn find(&self, key: &Key) -> Option<NodeId> {
        if key.as_bytes().is_empty() {
            return Some(self.top);
        }
        if let Ok(Some(id)) = self.store.records.find_key(self.tenant, key) {
            return Some(id);
        }
        let mut at = self.top;
        for name in key.path()? {
            at = self.store.base.child(at, name)?;
            if !self.store.base.node(at).is_directory {
                break;
            }
        }
        Some(at)
    }

    /// Drops the entries of a directory, except the directories that the stand-in has shown in it.
    fn drop_unlisted_entries(&mut self, dir: NodeId, key: &Key, last: &Outline) -> Result<()> {
        let store = self.store;
        if dir == self.top {
            self.drop_values_below(store.tree.pathless_dir(self.tenant)?, &|_| true)?;
        }
        for id in store.base.index.entries(dir) {
            let name = store.tree.parent_and_name(id)?.1;
            if !(store.base.node(id).is_directory && last.has_directory(self.tenant, key, &name)) {
                self.drop_tree(id)?;
            }
        }
        Ok(())
    }

    /// Drops the tenant's values, and returns its directories. Those stay, since programs make theirs only once.
    fn drop_all_values(&mut self, select: impl Fn(NodeId) -> bool) -> Result<Vec<NodeId>> {
        self.drop_values_below(self.store.tree.pathless_dir(self.tenant)?, &select)?;
        self.drop_values_below(self.top, &select)
    }

    fn drop_tree(&mut self, id: NodeId) -> Result<()> {
        if !self.store.base.node(id).is_directory {
            return self.drop_value(id);
        }
        for dir in self.drop_values_below(id, &|_| true)?.into_iter().rev() {
            self.drop_directory(dir)?;
        }
        Ok(())
    }

    /// Returns `top` and the directories below it, parents first.
    fn drop_values_below(&mut self, top: NodeId, select: &dyn Fn(NodeId) -> bool) -> Result<Vec<NodeId>> {
        let store = self.store;
        let mut directories = vec![top];
        let mut next = 0;
        while let Some(&dir) = directories.get(next) {
            next += 1;
            for id in store.base.index.entries(dir) {
                self.progress.advance(1);
                if store.base.node(id).is_directory {
                    directories.push(id);
                } else if select(id) {
                    self.drop_value(id)?;
                }
            }
        }
        Ok(directories)
    }

    fn drop_value(&mut self, id: NodeId) -> Result<()> {
        if self.store.records.is_kept(id) {
            return Ok(());
        }
        let (dir, name) = self.store.tree.parent_and_name(id)?;
        self.has_dropped = true;
        self.progress.advance(1);
        self.store.namespace.unlink(dir, &name)
    }

    /// Removes a directory if it is empty. One that a program has made again keeps its stored owner and mode.
    fn drop_directory(&mut self, id: NodeId) -> Result<()> {
        let key = self.store.base.index.lock().key_of(id.slot())?;
        let stays = match self.stand_in {
            Some(stand_in) => stand_in.records.find_key(self.tenant, &key).is_ok_and(|found| found.is_some()),
            None => !self.store.base.node(id).is_implied_directory,
        };
        if stays {
            return Ok(());
        }
        let (parent, name) = self.store.tree.parent_and_name(id)?;
        match self.store.namespace.remove_dir(parent, &name) {
            Err(e) if e.kind() == Kind::NotEmpty => Ok(()),
            removed => {
                self.has_dropped = true;
                removed
            }
        }
    }
}
