//! Retiring: files of the attached directory whose key has a record that counts before them, or is removed, are
//! unlinked, each validated just before.
//!
//! A record of the store is visible before its shadow goes, and a shadow goes before its record does: whatever is cut
//! short, an older value never comes back. A shadow that cannot be unlinked goes on being counted; a rewrite, an
//! eviction, a removal or the next start tries again.

use std::sync::atomic::Ordering;

use super::attach::Attached;
use super::entry::{Layout, LegacyFile};

use crate::error::{Error, Result};
use crate::key::{Key, Tenant};
use crate::store::Store;
use crate::store::index::NodeId;
use crate::store::index::home::TenantEpoch;
use crate::store::record_file::RecordPath;

/// A node whose copies a transaction exchanges: eviction leaves it alone until this is dropped.
pub(in crate::store) struct Transaction<'a> {
    store: &'a Store,
    node: Option<NodeId>,
}

impl Drop for Transaction<'_> {
    fn drop(&mut self) {
        if let Some(node) = self.node {
            self.store.index.lock().end_transaction(node);
        }
    }
}

impl Store {
    /// Protects what a transaction is about to replace. Without an attached directory there is nothing that two
    /// copies could come of.
    pub(in crate::store) fn transaction(&self, node: Option<NodeId>) -> Transaction<'_> {
        let node = node.filter(|_| self.attached.is_some());
        if let Some(node) = node {
            self.index.lock().begin_transaction(node);
        }
        Transaction { store: self, node }
    }

    /// Unlinks one file that was found, if it is still that one. After an inner error it is gone all the same.
    pub(super) fn unlink_found(&self, attached: &Attached, found: &LegacyFile) -> Result<Result<bool>> {
        let path = || attached.tree.display_path(&attached.tree.path_of(found.layout, &found.storage_key));
        let named = |e: Error| e.context(path());
        self.unlink_in_steps(attached, found).map(|finished| finished.map_err(named)).map_err(named)
    }

    /// The same for a walk, which says itself of which file an error is.
    pub(super) fn unlink_walked(&self, attached: &Attached, found: &LegacyFile) -> Result<bool> {
        self.unlink_in_steps(attached, found).flatten()
    }

    fn unlink_in_steps(&self, attached: &Attached, found: &LegacyFile) -> Result<Result<bool>> {
        if let Layout::Packed(pack, place) = found.layout {
            step!("retire.unlink");
            let taken =
                attached.tree.packs().take_out_in_steps(pack, false, &|value| value.place == place)?;
            step!("retire.unlinked");
            return Ok(taken.map(|taken| taken.values > 0));
        }
        let Some(path) = found.layout.path(&found.storage_key) else { return Ok(Ok(false)) };
        let at = path.iter().rposition(|b| *b == b'/').unwrap_or(0);
        step!("retire.unlink");
        let Some(dir) = attached.tree.fsdir().open_dir_if_any(&path[..at])? else { return Ok(Ok(false)) };
        let name = &path[at + 1..];
        // Something else by now: it is judged anew, when somebody asks for it.
        if dir.stat(name)?.is_none_or(|a| (a.dev, a.ino) != (found.attr.dev, found.attr.ino)) {
            return Ok(Ok(false));
        }
        let gone = dir.unlink(name)?;
        step!("retire.unlinked");
        Ok(if self.durable() { dir.sync().map(|()| gone) } else { Ok(gone) })
    }

    /// Unlinks every file of a key in the attached directory, in both layouts and each spelling of the key.
    pub(super) fn unlink_attached(&self, tenant: &Tenant, key: &Key) -> Result<()> {
        self.delete_attached(tenant, key).flatten()
    }

    /// [`Store::unlink_attached`], where an inner error means that the key is gone all the same.
    fn delete_attached(&self, tenant: &Tenant, key: &Key) -> Result<Result<()>> {
        let Some(attached) = &self.attached else { return Ok(Ok(())) };
        let mut files = Vec::new();
        // What counts least goes first: what is cut short brings no older value up.
        for storage_key in attached.tree.tenants().spellings(tenant, key).iter().rev() {
            for layout in attached.tree.layouts(storage_key).rev() {
                files.extend(attached.tree.open_record(layout, storage_key)?.map(|(_, found)| found));
            }
        }
        let mut finished = Ok(());
        for found in &files {
            finished?;
            finished = self.unlink_found(attached, found)?.map(drop);
        }
        Ok(finished)
    }

    /// Retires what stands behind the record of a key, if anything does. The record counts whatever comes of it: a
    /// failure is told, and tried again later.
    pub(in crate::store) fn retire(&self, home: &TenantEpoch, key: &Key) {
        if let Err(e) = self.retire_first(home, key) {
            if let Some(attached) = &self.attached {
                attached.failed_retirements.fetch_add(1, Ordering::Relaxed);
            }
            log::warn!("cannot yet delete the older legacy copy of {key} of tenant {}: {e}", home.tenant);
            self.note_error(format!("cannot yet delete an older legacy copy: {e}"));
        }
    }

    /// The same, of a record that is about to lose its name: it keeps it when this fails.
    pub(in crate::store) fn retire_first(&self, home: &TenantEpoch, key: &Key) -> Result<()> {
        let Some(attached) = &self.attached else { return Ok(()) };
        attached.flush_key(&home.tenant, key)?;
        if !self.index.lock().has_shadow(home.number, key) {
            return Ok(());
        }
        step!("retire.begin");
        self.unlink_attached(&home.tenant, key)?;
        self.index.lock().forget_shadow(home.number, key);
        Ok(())
    }

    /// Removes whatever holds a linked value whose name is locked: the shadow first, then the record. As
    /// [`Store::delete_record`].
    pub(in crate::store) fn delete_copies(
        &self,
        id: NodeId,
        home: &TenantEpoch,
        place: &RecordPath,
    ) -> Result<Result<()>> {
        self.retire_first(home, &place.key)?;
        self.delete_surplus(home, place)?;
        match self.attached.as_ref().filter(|_| self.is_attached(id)) {
            Some(attached) if attached.defer(&home.tenant, &place.key)? => Ok(Ok(())),
            Some(_) => self.delete_attached(&home.tenant, &place.key),
            None => self.delete_record(home, place),
        }
    }
}
