//! Records follow their directory to its new name, one by one. Until then they are found where they stand, and whoever needs one of the
//! names that they have yet to leave has all of them follow first.
//!
//! The epoch directory says which directory it is. A start that finds that goes on where the last daemon ended.

use std::borrow::Cow;
use std::sync::Arc;

use super::names::Moved;
use crate::error::Result;
use crate::format::renamed_directory::{MAX_BYTES, XATTR, decode};
use crate::key::{Key, RecordKind};
use crate::os;
use crate::store::Store;
use crate::store::index::home::TenantEpoch;
use crate::store::index::{NOWHERE, NodeId};
use crate::store::record_file::{RecordLookup, RecordPath};

impl Store {
    /// Has the record of a locked key stand under the name that it is to have.
    pub(in crate::store) fn follow(&self, home: &TenantEpoch, place: &RecordPath) -> Result<()> {
        let Cow::Owned(old) = place.standing(home) else { return Ok(()) };
        step!("rename.follow");
        if !matches!(self.open_record_at(home, &old, false)?, RecordLookup::Record(..)) {
            // It was deleted. What is no record is left for the next start to set aside.
            home.relocation.followed(place.digest);
            return Ok(());
        }
        let place = RecordPath { kind: old.kind, ..place.clone() };
        let id = self.node_at(home, &place);
        let Moved { blocks, left, .. } = self.move_record(home, (id, &old), (None, &place), true)?;
        if let Some(e) = left {
            // It was copied and cannot be deleted: the copy goes again, or it would count twice.
            let (shard, name) = (self.ensure_shard(home, place.digest)?, place.digest.to_string());
            if let Some(copy) = shard.stat(&name)?
                && shard.unlink(&name)?
            {
                home.known.take(place.digest, copy.ino);
            }
            return Err(e);
        }
        home.relocation.followed(place.digest);
        let mut index = self.index.lock();
        match blocks.filter(|_| index.linked(id).is_ok()) {
            Some(blocks) => index.set_blocks(id, blocks),
            None => Ok(()),
        }
    }

    /// The node of a record; [`NOWHERE`] where there is none.
    fn node_at(&self, home: &TenantEpoch, place: &RecordPath) -> NodeId {
        let index = self.index.lock();
        let Some(tenant) = index.tenants.get(home.number as usize) else { return NOWHERE };
        let entry = |at: NodeId, name: &[u8]| index.entry(at.slot(), name);
        let spelled = place.key.path().and_then(|mut path| path.try_fold(tenant.node, entry));
        let found = [spelled, entry(tenant.unspelled, place.key.as_bytes())];
        let is_it = |id: &NodeId| index.at(id.slot()).kind == place.kind;
        found.into_iter().flatten().find(is_it).unwrap_or(NOWHERE)
    }

    /// Has up to `most` records of a tenant follow. The last one ends the rename.
    pub(in crate::store) fn have_followed(&self, home: &TenantEpoch, most: usize) -> Result<()> {
        let (mut behind, mut failed) = (None, None);
        for _ in 0..most {
            let Some((digest, key, kind)) = home.relocation.next(behind) else { break };
            let _lease = home.fence.enter(home.epoch)?;
            let place = RecordPath::new(home, key, kind);
            let followed = self.with_room(|| {
                let _key = self.keys.lock(&place);
                self.follow(home, &place)
            });
            failed = failed.or(followed.err());
            behind = Some(digest);
        }
        if let Some(e) = failed {
            return Err(e);
        }
        if home.relocation.left() != Some(0) {
            return Ok(());
        }
        if self.durable() {
            self.disk.data().sync_filesystem()?;
        }
        let _key = self.keys.exclude_directory_renames();
        if home.relocation.left() == Some(0) {
            step!("rename.followed");
            home.dir.with(|dir| os::xattr_remove(dir, XATTR))?;
            home.relocation.end();
        }
        Ok(())
    }

    /// The same where nobody waits for it; what is left over is the keeper's.
    pub(super) fn settle_relocation(&self, home: &TenantEpoch, most: usize) {
        match self.have_followed(home, most) {
            Ok(()) if home.relocation.is_under_way() => self.wake_keeper(),
            Ok(()) => {}
            Err(e) => log::info!("records of tenant {} have yet to follow their directory: {e}", home.tenant),
        }
    }

    /// The same for every tenant.
    pub(in crate::store) fn settle_relocations(&self, most: usize) {
        let homes: Vec<_> = {
            let index = self.index.lock();
            let moving = index.tenants.iter().filter(|t| t.home.relocation.is_under_way());
            moving.map(|t| Arc::clone(&t.home)).collect()
        };
        homes.iter().for_each(|home| self.settle_relocation(home, most));
    }

    /// Takes up, before the walk of a start, the renames that the last daemon did not end.
    pub(in crate::store) fn take_up_renamed(&self, homes: &[Arc<TenantEpoch>]) -> Result<()> {
        for home in homes {
            let Some(said) = home.dir.with(|dir| os::xattr_get(dir, XATTR, MAX_BYTES))? else { continue };
            let (from, to) = match decode(&said) {
                Ok(keys) => keys,
                Err(e) => {
                    log::warn!("a directory of tenant {} may have its old name: {e}", home.tenant);
                    continue;
                }
            };
            log::info!(
                "the directory {from} of tenant {} was renamed to {to}: its records follow",
                home.tenant
            );
            let own = RecordPath::new(home, to.clone(), RecordKind::Directory);
            home.relocation.begin(from, to.clone(), [(own.digest, (own.key.clone(), own.kind))].into());
            // The directory's own record first: an empty directory may have stood there.
            if let Err(e) = self.follow(home, &own) {
                log::warn!("the directory {to} of tenant {} has the attributes of another: {e}", home.tenant);
            }
        }
        Ok(())
    }

    /// A checkpoint tells every name: whatever an epoch directory says of a rename is older.
    pub(in crate::store) fn forget_renamed(&self, homes: &[Arc<TenantEpoch>]) -> Result<()> {
        homes.iter().try_for_each(|home| home.dir.with(|dir| os::xattr_remove(dir, XATTR)).map(drop))
    }

    /// The key that a record has by now which a walk found under `key`; `None` where a copy of it has followed already.
    pub(in crate::store) fn key_by_now(
        &self,
        home: &TenantEpoch,
        key: Key,
        kind: RecordKind,
    ) -> Result<Option<Key>> {
        let Some(new) = home.relocation.new_key(&key, kind) else { return Ok(Some(key)) };
        let place = RecordPath::new(home, new, kind);
        if let RecordLookup::Record(..) = self.open_record_at(home, &place, false)? {
            return Ok(None);
        }
        home.relocation.add(place.digest, place.key.clone(), kind);
        Ok(Some(place.key))
    }
}
