//! Directories below a tenant: made, renamed with what is in them, and removed while they are empty.
//!
//! Whoever publishes into a directory derives the key from its name, and looks again with that key locked: what comes after a rename
//! has the new key. A removal takes the directory from the index first, in one step with the look whether it is empty.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::config::limits;
use crate::error::{Error, Kind, Result};
use crate::format::renamed_directory::{DirectoryRename, Target};
use crate::key::{Key, RecordKind};
use crate::os::Timespec;
use crate::store::Store;
use crate::store::index::grants::BLOCK_BYTES;
use crate::store::index::home::TenantEpoch;
use crate::store::index::relocation::Plan;
use crate::store::index::{DirAttr, Directory, Index, Node, NodeId, ROOT};
use crate::store::record_file::RecordPath;
use crate::store::writing::publish::Owner;

/// What the index has of an empty directory.
struct Empty {
    parent: NodeId,
    name: Box<[u8]>,
    attr: DirAttr,
    blocks: u64,
    recorded: bool,
}

impl Index {
    /// A linked node and everything below it. Refused if that is more than `most` entries.
    pub(super) fn subtree(&self, id: NodeId, most: usize) -> Result<Vec<NodeId>> {
        self.linked(id)?;
        let (mut nodes, mut next) = (Vec::new(), vec![id.slot()]);
        while let Some(slot) = next.pop() {
            if nodes.len() > most {
                let why = format!("cannot rename a directory with more than {most} entries below it");
                return Err(Error::new(Kind::Unsupported, why));
            }
            nodes.push(self.id_of(slot));
            next.extend(self.at(slot).dir.iter().flat_map(|dir| dir.children.slots()));
        }
        Ok(nodes)
    }

    /// The keys of the records of those nodes that are still linked. An implied directory has none.
    fn records_of(&self, nodes: &[NodeId]) -> Result<Vec<(Key, RecordKind)>> {
        let has_record = |node: &Node| node.dir.as_ref().is_none_or(|dir| dir.recorded);
        let recorded = nodes.iter().filter(|id| self.linked(**id).is_ok_and(has_record));
        recorded.map(|id| Ok((self.key_of(id.slot())?, self.at(id.slot()).kind))).collect()
    }

    /// Refuses a rename whose moves would meet a key that no path spells: the index has those outside the tree.
    fn refuse_unspelled(&self, number: u32, rename: &DirectoryRename) -> Result<()> {
        let unspelled = self.tenants[number as usize].unspelled.slot();
        let is_met = |key: &Key, is_directory| match is_directory {
            true => self.has_unspelled_in(number, key),
            false => self.entry(unspelled, key.as_bytes()).is_some(),
        };
        if rename
            .moves()?
            .iter()
            .any(|one| is_met(&one.from, one.is_directory) || is_met(&one.to, one.is_directory))
        {
            return Err(Error::new(
                Kind::CrossTenant,
                "cannot rename a directory that holds keys which are reachable only through by-key",
            ));
        }
        Ok(())
    }

    /// A linked directory, if it is empty.
    fn empty_dir(&self, id: NodeId) -> Result<Option<Empty>> {
        let (node, dir) = (self.linked(id)?, self.dir(id)?);
        let found = Empty {
            parent: self.parent_of(node),
            name: node.name.clone(),
            attr: dir.attr,
            blocks: node.blocks,
            recorded: dir.recorded,
        };
        Ok((dir.children.is_empty() && dir.arrivals == 0).then_some(found))
    }

    /// Counts a node with the blocks of its record, and with those of its surplus record if it has one.
    pub(in crate::store) fn set_record_blocks(&mut self, id: NodeId, mut blocks: u64) -> Result<()> {
        let node = self.linked(id)?;
        let home = &self.tenants[node.tenant as usize].home;
        if home.relocation.has_surplus() {
            let digest = RecordPath::new(home, self.key_of(id.slot())?, node.kind).digest;
            blocks += home.relocation.surplus(digest).map_or(0, |surplus| surplus.blocks);
        }
        if node.blocks == blocks { Ok(()) } else { self.set_blocks(id, blocks) }
    }

    /// Links a directory again whose record is where it was.
    fn restore_dir(&mut self, home: &TenantEpoch, was: Empty) {
        let dir = Directory::new(was.attr, true);
        let again = self.add_pending(was.parent, &was.name, home.number, RecordKind::Directory, Some(dir));
        if let Err(e) = self.link(again, was.blocks, Timespec::now()) {
            log::warn!(
                "cannot restore the empty directory {}; it reappears at the next start: {e}",
                was.name.escape_ascii()
            );
        }
    }
}

/// As long as this is there, a directory does not go.
pub(in crate::store) struct Arrival<'a> {
    store: &'a Store,
    directory: NodeId,
}

impl Drop for Arrival<'_> {
    fn drop(&mut self) {
        // Only a removal takes a directory all the same.
        if let Ok(dir) = self.store.index.lock().dir_mut(self.directory) {
            dir.arrivals -= 1;
        }
    }
}

impl Store {
    /// Something is about to be published into the directory of a pending node.
    pub(in crate::store) fn arrive(&self, pending: NodeId) -> Result<Arrival<'_>> {
        let mut index = self.index.lock();
        let directory = index.parent_of(index.get(pending)?);
        index.dir_mut(directory)?.arrivals += 1;
        Ok(Arrival { store: self, directory })
    }

    /// Makes a directory below a tenant.
    pub fn make_dir(self: &Arc<Self>, parent: NodeId, name: &[u8], owner: Owner) -> Result<NodeId> {
        if parent == ROOT {
            return self.make_tenant(name, owner.mode, owner.uid, owner.gid);
        }
        if self.child(parent, name).is_some() {
            return Err(Error::new(Kind::Exists, "the name is taken"));
        }
        let mut staged = self.stage(parent, name, RecordKind::Directory, owner)?;
        self.publish(&mut staged, false)?;
        Ok(staged.node())
    }

    /// Removes an empty directory.
    pub fn remove_dir(&self, parent: NodeId, name: &[u8]) -> Result<()> {
        if parent == ROOT {
            return self.remove_tenant(name);
        }
        let id = self.child(parent, name).ok_or_else(|| Error::new(Kind::NotFound, "no such directory"))?;
        self.flush_evictions()?;
        let went = self.remove_dir_if(id, |index| index.child(parent, name) == Some(id))?;
        // Once more: its last key may have been evicted meanwhile.
        if went {
            self.flush_evictions()
        } else {
            Err(Error::new(Kind::NotFound, "no such directory any more"))
        }
    }

    /// Removes an empty directory if a condition holds at that moment; whether it did.
    pub(in crate::store) fn remove_dir_if(
        &self,
        id: NodeId,
        condition: impl Fn(&Index) -> bool,
    ) -> Result<bool> {
        let (home, _) = self.place_of(id)?;
        let _lease = home.fence.enter(home.epoch)?;
        let Some((_, place, _key)) = self.lock_place(id)? else { return Ok(false) };
        self.delete_surplus(&home, &place)?;
        let was = {
            let mut index = self.index.lock();
            if !condition(&index) {
                return Ok(false);
            }
            let not_empty = || Error::new(Kind::NotEmpty, format!("{} is not empty", place.key));
            let was = index.empty_dir(id)?.ok_or_else(not_empty)?;
            index.unlink(id, Timespec::now())?;
            was
        };
        if !was.recorded {
            return Ok(true);
        }
        let deleted = self.delete_record(&home, &place);
        deleted.inspect_err(|_| self.index.lock().restore_dir(&home, was)).flatten().map(|()| true)
    }

    /// The attached values of a subtree. A rename migrates them first: a legacy file cannot change its key.
    pub(super) fn attached_below(&self, id: NodeId) -> Result<Vec<NodeId>> {
        let mut nodes = {
            let index = self.index.lock();
            if index.outside.served.keys == 0 || index.linked(id).is_err() {
                return Ok(Vec::new());
            }
            index.subtree(id, limits::RENAMED_ENTRIES)?
        };
        nodes.retain(|id| !self.is_directory(*id) && self.is_attached(*id));
        Ok(nodes)
    }

    pub(super) fn migrate_subtree(&self, id: NodeId) -> Result<()> {
        self.attached_below(id)?.into_iter().try_for_each(|id| self.migrate(id))
    }

    /// Renames a directory with what is in it, all keys being locked, to a name that is free or an empty directory's; that one
    /// is returned. The records follow.
    pub(super) fn rename_dir(
        &self,
        home: &TenantEpoch,
        (id, old): (NodeId, &RecordPath),
        (target, new): (Option<NodeId>, &RecordPath),
        to: (NodeId, &[u8]),
    ) -> Result<Option<NodeId>> {
        let not_empty = || Error::new(Kind::NotEmpty, "the target directory is not empty");
        let replaced =
            target.map(|target| self.index.lock().empty_dir(target)?.ok_or_else(not_empty)).transpose()?;
        let synced = self.commit_rename(home, (id, &old.key), (None, &new.key))?;
        {
            let mut index = self.index.lock();
            index.relink(id, to.0, to.1, Timespec::now())?;
            if let Some(Empty { blocks, .. }) = replaced.filter(|replaced| replaced.recorded) {
                index.count_surplus(id, new, &new.key, blocks)?;
            }
        }
        // At once: it takes the place of the record that an empty directory had there.
        if let Err(e) = self.follow(home, new) {
            log::info!("cannot yet move the record of the renamed directory {}: {e}", new.key);
        }
        self.tell_moved(target, to.0);
        self.counters.renames.fetch_add(1, Ordering::Relaxed);
        synced.map(|()| target)
    }

    /// Exchanges a directory with another entry of any kind, all keys being locked. The records follow.
    pub(super) fn exchange_dir(
        &self,
        home: &TenantEpoch,
        (id, old): (NodeId, &RecordPath),
        (other, new): (NodeId, &RecordPath),
    ) -> Result<()> {
        let synced = self.commit_rename(home, (id, &old.key), (Some(other), &new.key))?;
        self.index.lock().exchange(id, other, Timespec::now())?;
        synced
    }

    /// Renames a directory on the disk, or refuses with nothing changed. The inner result says whether the rename is durable,
    /// if it must be: the index has to follow either way.
    fn commit_rename(
        &self,
        home: &TenantEpoch,
        (id, from): (NodeId, &Key),
        (exchanged, to): (Option<NodeId>, &Key),
    ) -> Result<Result<()>> {
        if to.behind(from).or(from.behind(to)).is_some() {
            return Err(Error::new(Kind::Invalid, "cannot move a directory into itself"));
        }
        let target = match exchanged {
            None => Target::Replaced,
            Some(other) if self.is_directory(other) => Target::ExchangedDirectory,
            Some(_) => Target::ExchangedValue,
        };
        let rename = DirectoryRename { from: from.clone(), to: to.clone(), target, moves_done: 0 };
        self.index.lock().refuse_unspelled(home.number, &rename)?;
        let mut plan = Plan::new(rename.clone())?;
        self.plan_subtree(home, &mut plan, id, (from, to))?;
        if let Some(other) = exchanged {
            self.plan_subtree(home, &mut plan, other, (to, from))?;
        }
        self.flush_evictions()?;
        // Once the plan has begun, `Index::promised_to` counts these blocks.
        let _reservation = self.reserve_for_attributes(home.number, plan.lengthened() * BLOCK_BYTES)?;
        step!("rename.directory");
        self.note_rename(home, &rename).map_err(|e| {
            if e.kind() != Kind::NoSpace || self.disk_is_full() {
                return e;
            }
            Error::new(
                Kind::CrossTenant,
                "the directory's old and new paths together are too long to record the rename",
            )
        })?;
        home.relocation.begin(plan);
        Ok(if self.durable() { home.dir.sync() } else { Ok(()) })
    }

    /// Adds the records of a subtree to a plan.
    fn plan_subtree(
        &self,
        home: &TenantEpoch,
        plan: &mut Plan,
        id: NodeId,
        (from, to): (&Key, &Key),
    ) -> Result<()> {
        let longest = self.longest_key(&home.tenant);
        let nodes = self.index.lock().subtree(id, limits::RENAMED_ENTRIES)?;
        self.each_record(&nodes, |key, kind| {
            if key.as_bytes().len() + to.as_bytes().len() > longest + from.as_bytes().len() {
                let why = format!("a key in it would be longer than {longest} bytes");
                return Err(Error::new(Kind::NameTooLong, why));
            }
            // An older copy in an attached directory would come back under the old name.
            self.retire_first(home, &key)?;
            plan.add(&home.tenant, key, kind);
            Ok(())
        })
    }

    /// Visits the records of nodes whose keys cannot change. Other tenants get the index between batches.
    pub(super) fn each_record(
        &self,
        nodes: &[NodeId],
        mut visit: impl FnMut(Key, RecordKind) -> Result<()>,
    ) -> Result<()> {
        const BATCH: usize = 512;
        for batch in nodes.chunks(BATCH) {
            let records = self.index.lock().records_of(batch)?;
            records.into_iter().try_for_each(|(key, kind)| visit(key, kind))?;
        }
        Ok(())
    }
}
