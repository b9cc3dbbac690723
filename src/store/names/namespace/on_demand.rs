//! Directories that are made on demand, for the put that follows.
//!
//! vLLM makes a directory for nearly every value, and a record for each would take an inode and a block. So once a
//! tenant has many directories, those that are made on demand are *implied*: they have no record, and survive a
//! crash only if a key below them does. A mkdir counts as on demand if its thread alternates between making one
//! chain of nested directories and creating a value. A program that sets up a fixed set of directories makes
//! siblings in a row instead, and each of those gets a record. So does a directory with two levels of directories below
//! it, such as a model's: scripts delete those by name, and a stand-in knows only the directories with a record.

use std::sync::Arc;

use super::NamespaceEditor;
use crate::config::limits;
use crate::error::{Error, Kind, Result, Shortage};
use crate::key::RecordKind;
use crate::store::base::disk::owner::Owner;
use crate::store::base::index::grants::GRANT_BLOCK_BYTES;
use crate::store::base::index::load_row::add_directory_without_record;
use crate::store::base::index::{Index, NodeId};
use crate::store::record_file::RecordPath;
use crate::store::values::hits::client_threads::LastCreatedByThread;

impl NamespaceEditor {
    /// Records that a client's thread has created a value, so that its next mkdir is taken to be for another value.
    pub(crate) fn mark_thread_as_value_creator(&self, tid: u32) {
        self.hits.update_client_thread(tid, |thread| thread.made = Some(LastCreatedByThread::Value));
    }

    /// Makes a directory for a client's thread. A directory that the thread seems to make just for its next value may exist
    /// only in the index, without a record on the disk.
    pub(crate) fn make_dir_for_client_thread(
        &self,
        tid: u32,
        parent: NodeId,
        name: &[u8],
        owner: Owner,
    ) -> Result<NodeId> {
        let last = self.hits.update_client_thread(tid, |thread| thread.made.take());
        let is_on_demand = match last {
            Some(LastCreatedByThread::Path(last)) if last != parent => {
                // The thread put no value into its previous directory, so it may be setting up a fixed set of
                // directories. Give the previous directory a record.
                if let Err(e) = self.mover.create_record_if_directory_lacks_one(last) {
                    log::debug!("cannot write the record of a directory: {e}");
                }
                false
            }
            last => last.is_some(),
        };
        let is_implied =
            is_on_demand && self.may_omit_directory_record(&self.base.index.lock(), parent, owner);
        if is_implied && self.is_stand_in_store_at_dir_limit(parent) {
            self.mark_thread_as_value_creator(tid);
            let refusal = Error::new(Kind::NoSpace, "no value is stored while a stand-in serves");
            let refusal = refusal.for_lack_of(Shortage::StandIn);
            self.writer.count_if_refused(parent, &refusal);
            return Err(refusal);
        }
        let id = if is_implied {
            self.writer.admit_directory(parent).inspect_err(|e| self.writer.count_if_refused(parent, e))?;
            self.give_record_to_parent_of(parent);
            self.make_dir_without_record(parent, name)?
        } else {
            self.make_dir(parent, name, owner)?
        };
        self.base.index.lock().protect_new_directory_from_reclaim(id);
        if is_on_demand {
            self.hits.update_client_thread(tid, |thread| thread.made = Some(LastCreatedByThread::Path(id)));
        }
        Ok(id)
    }

    fn give_record_to_parent_of(&self, dir: NodeId) {
        let index = self.base.index.lock();
        let Ok(parent) = index.linked(dir).map(|node| index.parent_of(node)) else { return };
        drop(index);
        if let Err(e) = self.mover.create_record_if_directory_lacks_one(parent) {
            log::debug!("cannot write the record of a directory: {e}");
        }
    }

    /// Whether this is the temporary stand-in store, and the tenant has as many directories as the real one can adopt.
    fn is_stand_in_store_at_dir_limit(&self, id: NodeId) -> bool {
        if !self.base.disk.is_stand_in_store() {
            return false;
        }
        let index = self.base.index.lock();
        let tally = index.tenant_of(id).ok().and_then(|tenant| index.directories().get(&tenant.number()));
        tally.is_some_and(|tally| tally.count >= limits::MAX_STAND_IN_DIRECTORIES)
    }

    /// Returns whether a new directory may go without a record. The tenant must have many directories already, and
    /// the new one must have its parent's owner and mode, because a start after a crash would give it those.
    fn may_omit_directory_record(&self, index: &Index, parent: NodeId, owner: Owner) -> bool {
        let (Ok(tenant), Ok(above)) = (index.tenant_of(parent), index.dir(parent)) else { return false };
        let quota = tenant.quota_bytes.unwrap_or(u64::MAX).min(self.quotas.quota_bytes());
        // A stand-in store gives few directories a record, since clients wait while these are copied to the real store.
        let quota = if self.base.disk.health().is_stand_in_store() { 0 } else { quota };
        let many = (quota / 128 / GRANT_BLOCK_BYTES)
            .clamp(limits::MIN_DIRECTORY_RECORDS_PER_TENANT, limits::MIN_EMPTY_DIRECTORIES_KEPT as u64);
        index.directories().get(&tenant.number()).is_some_and(|tally| tally.count >= many)
            && !tenant.never_evicts()
            && !tenant.tenant_epoch.relocation.has_unfinished_directory_rename()
            && parent != tenant.node
            && owner.mode & tenant.denied_bits == 0
            && (owner.mode & 0o7777, owner.uid, owner.gid)
                == (above.attr.mode, above.attr.uid, above.attr.gid)
    }

    /// Makes a directory that has no record, with its parent's owner and mode.
    pub(crate) fn make_dir_without_record(&self, parent: NodeId, name: &[u8]) -> Result<NodeId> {
        let (tenant_epoch, key) = {
            let index = self.base.index.lock();
            self.records.refuse_long_key(&index, parent, name)?;
            (Arc::clone(&index.tenant_of(parent)?.tenant_epoch), index.key_of_entry(parent, name)?)
        };
        let _lease = tenant_epoch.fence.enter(tenant_epoch.epoch)?;
        let place = RecordPath::new(&tenant_epoch, key, RecordKind::Directory);
        let _key = self.records.key_locks().lock(&tenant_epoch, &place);
        let mut index = self.base.index.lock();
        if index.child(parent, name).is_some() {
            return Err(Error::new(Kind::Exists, "the name is taken"));
        }
        let id = add_directory_without_record(&mut index, parent, name)?;
        let now = index.dir(id)?.attr.mtime;
        index.dir_mut(parent)?.update_mtime_and_ctime(now);
        Ok(id)
    }
}
