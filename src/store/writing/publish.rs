//! Staging and publication: a value is written in `.staging` and appears by rename, whole.
//!
//! Steps of a publication, in order: lease (same epoch), write the metadata, reserve the whole size (the metadata may
//! take a block), sync (with `--durability fsync`), rename into the shard, link in the index, sync the shard. Until the
//! rename nothing that exists is touched; after it nothing can fail but the sync. What a legacy directory still has of
//! the key is retired last.

use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::checksum::{self, StreamingChecksum, Summed};
use super::inherit::{self, Inheritance};
use super::staged_state::StagedState;
use crate::at_once::may_block;
use crate::error::{Error, Kind, Result};
use crate::format::record::Record;
use crate::key::{Digest, Epoch, Key, RecordKind};
use crate::os::{self, Attr, Timespec};
use crate::store::Store;
use crate::store::evict::Opener;
use crate::store::index::expiry::Life;
use crate::store::index::home::TenantEpoch;
use crate::store::index::{DirAttr, Directory, NodeId};
use crate::store::record_file::RecordPath;
use crate::store::space::growth::Allocation;
use crate::store::space::quota::SpaceRequest;

/// Owner and permission bits of something new.
#[derive(Debug, Clone, Copy)]
pub struct Owner {
    /// Permission bits.
    pub mode: u32,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PublishProgress {
    Staged,
    Published,
    Discarded,
}

/// A value being written. Dropped before publication, it leaves nothing behind.
#[derive(Debug)]
pub struct Staged {
    file: Arc<File>,
    name: String,
    home: Arc<TenantEpoch>,
    node: NodeId,
    kind: RecordKind,
    /// The epoch that its writer was told, where it named one.
    expected: Option<Epoch>,
    progress: PublishProgress,
    /// Set with `user.fencefs.pin` before publication.
    pub pinned: bool,
    store: Arc<Store>,
    /// What stands at its key when it is published is an earlier value of the same file: it keeps owner and mode, less these bits,
    /// which writing took away. `None`: it is a file of its own, and takes the place of another.
    pub overwrites: Option<u32>,
    inheritance: Inheritance,
    /// All that was written is on the disk before anything that is done now.
    written_out: bool,
    /// Whose run it belongs to, in the eviction order.
    pub opener: Option<Opener>,
    fate: Arc<StagedState>,
    /// Its checksum in the making, where it is to have one.
    passing: Option<Arc<StreamingChecksum>>,
    /// Edits of the node before there was any.
    edits: u64,
}

impl Staged {
    /// The open file: written in staging first, the canonical record after publication.
    pub fn file(&self) -> &Arc<File> {
        &self.file
    }

    /// The node that the value will be linked as.
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// Its checksum in the making, where it is to have one: told of every change of the file.
    pub fn passing(&self) -> Option<&Arc<StreamingChecksum>> {
        self.passing.as_ref()
    }

    fn passed(&self) -> Option<Summed> {
        let passing = self.passing.as_ref()?;
        let size_bytes = os::stat(&*self.file).ok()?.size_bytes;
        let value = passing.sum(size_bytes)?;
        Some(Summed { value, size_bytes, edits: self.edits })
    }

    /// Whether it has been published.
    pub fn is_published(&self) -> bool {
        self.progress == PublishProgress::Published
    }

    /// Whether it can still be published.
    pub fn is_staged(&self) -> bool {
        self.progress == PublishProgress::Staged
    }

    /// Whether it is to be a key that is not there yet.
    pub fn is_new(&self) -> bool {
        self.is_staged() && self.store.standing(self).is_ok_and(|(_, old)| old.is_none())
    }

    /// The epoch that the write was admitted under.
    pub fn epoch(&self) -> Epoch {
        self.expected.unwrap_or(self.home.epoch)
    }

    /// Publication is to happen under this epoch, or not at all.
    pub fn expect_epoch(&mut self, epoch: Epoch) {
        self.expected = Some(epoch);
    }

    /// The tenant's home that the write was admitted to.
    pub fn home(&self) -> &Arc<TenantEpoch> {
        &self.home
    }

    /// [`Kind::Stale`] once the value can never be published, since its generation is gone.
    pub fn admitted(&self) -> Result<()> {
        self.home.fence.admits(self.epoch())?;
        self.home.fence.admits(self.home.epoch)
    }

    /// The value has missed something and can never be published whole. Its later writes, syncs and closes fail with the errno of the
    /// first cause.
    pub fn doom(&mut self, cause: &Error) {
        self.fate.fail(cause);
    }

    /// It could not be made longer. Its writer may go on with less, but one who leaves it empty has given up.
    pub fn note_refusal(&mut self, cause: &Error) {
        self.fate.note_refusal(cause);
    }

    /// Whether it is doomed, or was refused room.
    pub fn has_missed_anything(&self) -> bool {
        self.fate.has_failed_call()
    }

    /// Lets the kernel write it unseen, if the disk has ample room (`space/headroom.rs`).
    pub fn leave_to_kernel(&self) {
        self.fate.leave_to_kernel(&self.store.capacity.headroom);
    }

    /// Whether the kernel may write it unseen.
    pub fn is_left_to_kernel(&self) -> bool {
        self.fate.is_left_to_kernel()
    }

    /// Whether the value can never be published whole.
    pub fn is_doomed(&self) -> bool {
        self.fate.is_doomed()
    }

    /// An error where some of what was written is gone, so that nobody is told that it is safe.
    pub fn is_whole(&self) -> Result<()> {
        self.fate.check_whole()
    }

    /// Why a value that is doomed cannot be published.
    pub fn lost(&self) -> Error {
        self.fate.error()
    }

    /// Copies the attributes of the value that it overwrites, which had `attr` before. Later changes are merged at the publication.
    pub(crate) fn inherit_from(&mut self, old: &File, attr: &Attr) -> Result<()> {
        self.inheritance = Inheritance::Copied { ino: attr.ino, ctime: attr.ctime };
        self.store.root.spare.retry(|| inherit::copy_attributes(old, &self.file))
    }

    /// Makes a new key inherit from a value that another writer publishes first.
    pub(crate) fn inherit_at_publication(&mut self) {
        self.inheritance = Inheritance::Always;
    }

    /// The part of its state that can be used without access to the value.
    pub(crate) fn state(&self) -> &Arc<StagedState> {
        &self.fate
    }

    /// Writes the data to the disk, so that the record can say that it was synced. A failure loses the value.
    pub fn write_out(&mut self) -> Result<()> {
        if !self.store.root.notes_syncs {
            return self.sync_with(|file| os::sync_file(file));
        }
        self.sync_with(|file| os::write_out(file))?;
        self.written_out = true;
        Ok(())
    }

    /// Every sync of a staged file goes through here. Linux reports a writeback error once and marks the pages clean, so the next
    /// sync would succeed without the data.
    fn sync_with(&self, sync: impl FnOnce(&File) -> Result<()>) -> Result<()> {
        self.is_whole()?;
        let synced = || {
            step!("staged.sync");
            sync(&self.file)
        };
        synced().inspect_err(|e| self.fate.fail(e))
    }

    /// Gives the value up.
    pub fn discard(&mut self) {
        if self.progress == PublishProgress::Staged {
            self.progress = PublishProgress::Discarded;
            // Who has it open may go on writing: it is watched until then.
            if let Err(e) = self.store.disk.staging().unlink(&self.name) {
                log::warn!(
                    "cannot delete a discarded value; it stays in data/.staging until the next start: {e}"
                );
            }
            self.store.index.lock().abandon(self.node);
        }
    }
}

impl Drop for Staged {
    fn drop(&mut self) {
        self.discard();
        self.store.index.lock().end_grant(self.node);
        // Until now somebody may have gone on writing.
        if self.progress == PublishProgress::Discarded {
            self.store.writes.forget_staged(&self.name);
        }
    }
}

impl Store {
    /// Begins a value for the entry `name` of `parent`. The node that it will become is pending.
    pub fn stage(
        self: &Arc<Self>,
        parent: NodeId,
        name: &[u8],
        kind: RecordKind,
        owner: Owner,
    ) -> Result<Staged> {
        let (home, replaces) = {
            let index = self.index.lock();
            index.dir(parent)?;
            self.refuse_long_key(&index, parent, name)?;
            (Arc::clone(&index.tenant_of(parent)?.home), index.child(parent, name).is_some())
        };
        // Through the creation, so that a removal finds every file that it must give up.
        let _lease = home.fence.enter(home.epoch)?;
        let n = self.disk.next_serial();
        let staged_name = format!("{}.{n}", Digest::of(&home.tenant, name, kind));
        step!("stage.create");
        let create = || self.disk.staging().create_file(&staged_name, owner.mode & 0o7777);
        let file = self.with_room_to_replace(replaces, || self.disk.restoring(create))?;
        let made = (|| {
            self.disk.own(&file, owner.uid, owner.gid)?;
            // The owner change drops set-id bits, and the daemon's umask may have taken others.
            if owner.mode & 0o7000 != 0 {
                os::chmod(&file, owner.mode)?;
            }
            Ok(match kind {
                RecordKind::Directory => Some(Directory::new(DirAttr::of(&os::stat(&file)?), true)),
                RecordKind::File | RecordKind::Symlink => None,
            })
        })();
        let dir = match made {
            Ok(dir) => dir,
            Err(e) => {
                self.disk.staging().unlink(&staged_name)?;
                return Err(e);
            }
        };
        let node = self.index.lock().add_pending(parent, name, home.number, kind, dir);
        let (file, fate) = (Arc::new(file), Arc::new(StagedState::default()));
        if kind == RecordKind::File {
            self.writes.add_staged((&home, node), &staged_name, &file, &fate);
            self.wake_watch();
        }
        let staged = Staged {
            file,
            name: staged_name,
            home,
            node,
            kind,
            expected: None,
            progress: PublishProgress::Staged,
            pinned: false,
            overwrites: None,
            inheritance: Inheritance::Never,
            written_out: false,
            opener: None,
            store: Arc::clone(self),
            fate,
            passing: checksum::passing(self).filter(|_| kind == RecordKind::File),
            edits: self.writes.edits_of(node),
        };
        if kind == RecordKind::File {
            self.grant_new(node)?;
        }
        Ok(staged)
    }

    /// [`Store::with_room`] for a step of O_TRUNC, if `may_free` says that it can be one. That frees space, so it gets the spare blocks.
    fn with_room_to_replace<T>(&self, may_free: bool, run: impl Fn() -> Result<T>) -> Result<T> {
        self.with_room(|| if may_free { self.root.spare.retry(&run) } else { run() })
    }

    /// fallocate on a staged value. A refusal leaves the value as it was.
    pub(crate) fn allocate_staged(
        self: &Arc<Self>,
        id: NodeId,
        file: &File,
        state: &StagedState,
        range: Allocation,
    ) -> Result<()> {
        state.check_whole()?;
        let size_bytes = os::stat(file)?.size_bytes;
        let done = self.allocate(id, file, false, range);
        match &done {
            Ok(()) => state.note_allocation(range, size_bytes, &self.capacity.headroom),
            Err(e) if e.is_of_disk() && !e.is_full_disk() => state.fail(e),
            Err(e) => state.note_refusal(e),
        }
        done
    }

    /// Refuses a write to a staged file that would take it past the quota. A write into allocated space needs no room.
    pub(crate) fn room_to_write_staged(&self, file: &File, offset: u64, bytes: u64) -> Result<()> {
        let attr = os::stat(file)?;
        let (allocated, end) = (attr.allocated_bytes(), offset.saturating_add(bytes).max(attr.size_bytes));
        let needed = allocated.saturating_add(bytes).min(end);
        if needed <= allocated { Ok(()) } else { self.room_to_stage(needed) }
    }

    /// Makes a staged value the value of its key; the node that it replaced, if any. On an error nothing has changed
    /// for readers, and the value is still staged.
    ///
    /// With `still_open` the writer may go on: the record is flagged as being edited, and the caller ends that with
    /// [`Store::end_edit`].
    pub fn publish(&self, staged: &mut Staged, still_open: bool) -> Result<Option<NodeId>> {
        let mut replaced = None;
        while staged.progress == PublishProgress::Staged {
            // Once more if its directory was renamed meanwhile, or the pin that it inherits has changed.
            replaced = self.publish_once(staged, still_open).map_err(|e| match e.kind() {
                // A removal may have taken its directory meanwhile.
                Kind::NotFound => staged.admitted().err().unwrap_or(e),
                _ => e,
            })?;
        }
        Ok(replaced)
    }

    fn publish_once(&self, staged: &mut Staged, still_open: bool) -> Result<Option<NodeId>> {
        let home = Arc::clone(&staged.home);
        staged.admitted()?;
        let sum = if still_open { None } else { self.sum_of_staged(staged)? };
        let _lease = home.fence.commit(home.epoch)?;
        let _arrival = self.arrive(staged.node)?;
        let (key, old) = self.standing(staged)?;
        self.inherit_pin(staged, old);
        let _transaction = self.transaction(old);
        let place = RecordPath::new(&home, key, staged.kind);
        if home.relocation.blocks(&place.key, place.kind) {
            self.have_followed(&home, usize::MAX)?;
        }
        let claim = staged.fate.claim().ok_or_else(|| staged.lost())?;
        let payload_bytes = os::stat(&*staged.file)?.size_bytes;
        if payload_bytes == 0 && staged.has_missed_anything() {
            return Err(staged.lost());
        }
        let record = Record {
            editing: still_open,
            pinned: staged.pinned,
            synced: staged.written_out,
            payload_bytes,
            checksum: sum.filter(|s| s.size_bytes == payload_bytes).map(|s| s.value),
            ..home.record(staged.kind, place.key.clone())
        };
        step!("publish.metadata");
        let empties = old.is_some() && payload_bytes == 0;
        self.with_room_to_replace(empties, || self.write_settled(&staged.file, &record))?;
        let shard = self.with_room(|| self.ensure_shard(&home, place.digest))?;
        let mut attr = os::stat(&*staged.file)?;
        let needs = SpaceRequest { bytes: attr.allocated_bytes(), key: staged.kind != RecordKind::Directory };
        let is_granted = self.publishes_on_grant(staged.node, payload_bytes);
        if staged.kind == RecordKind::File && !is_granted {
            if staged.pinned {
                self.room_to_pin(&home, &staged.file, needs.bytes.saturating_sub(self.pinned_bytes_of(old)))?;
            }
            self.keep_free(needs.bytes)?;
            if staged.fate.may_have_met_full_disk(payload_bytes, &self.capacity.headroom) {
                return Err(self.no_disk_space(
                    "the store's filesystem was nearly full, so the value may be incomplete",
                ));
            }
        }
        let _reservation = if is_granted { None } else { Some(self.reserve(&home, needs, old)?) };
        let is_on_disk = staged.written_out || staged.kind == RecordKind::Directory;
        if self.durable() || !is_on_disk && self.syncs(&staged.file)? {
            may_block("a sync")?;
            step!("publish.sync");
            staged.sync_with(|file| os::sync_file(file))?;
            // Placing the content may have taken blocks.
            attr = os::stat(&*staged.file)?;
        }
        let _key = self.keys.lock(&home, &place);
        // Somebody may have been faster.
        let (key, old) = self.standing(staged)?;
        if key != place.key || home.relocation.blocks(&key, place.kind) || self.inherit_pin(staged, old) {
            return Ok(None);
        }
        self.follow(&home, &place)?;
        if let Some(lost_bits) = staged.overwrites
            && self.has_record(old)
            && let Some(standing) = shard.stat(place.digest.to_string())?
        {
            inherit::keep_owner(&staged.file, &standing, lost_bits)?;
            if staged.inheritance.is_outdated(&standing)
                && let Some(standing) = shard.open_file(place.digest.to_string(), false)?
            {
                self.root.spare.retry(|| inherit::merge_attributes(&standing, &staged.file, &staged.fate))?;
                attr = os::stat(&*staged.file)?;
            }
        }
        // All that is asked of the disk for the index: once the old value is gone, nothing may fail that the new one needs.
        let now = (attr.blocks, self.life_of(&staged.file, &attr)?);
        step!("publish.rename");
        let file = (&*staged.name, attr.ino);
        self.put_in_place(self.disk.staging(), file, (&home, &place, &shard), self.has_record(old))?;
        staged.progress = PublishProgress::Published;
        claim.published();
        self.writes.forget_staged(&staged.name);
        stall!("publish.link");
        let linked = self.link_published(staged, &place, (payload_bytes, still_open), now);
        // Only now that usage counts it: the watch would take all of it for growth, and might empty it.
        if still_open {
            self.watch_edited(staged.node, &staged.file);
        }
        if linked.is_err() {
            // Its directory was removed meanwhile: the value has no place.
            self.index.lock().abandon(staged.node);
            if let Err(e) = self.delete_record(&home, &place).flatten() {
                self.recovery.invalidate_checkpoint();
                return Err(e);
            }
        }
        let replaced = linked?;
        self.note_handle(staged.node, &staged.file);
        if !still_open && let Ok(attr) = os::stat(&*staged.file) {
            self.note_valid(staged.node, &attr);
        }
        self.counters.publications.fetch_add(u64::from(needs.key), Ordering::Relaxed);
        self.counters.published_bytes.fetch_add(needs.bytes, Ordering::Relaxed);
        step!("publish.renamed");
        if self.durable() {
            shard.sync()?;
        }
        self.retire(&home, &place.key);
        Ok(replaced)
    }

    /// Gives a staged value the pin of the node that it replaces, unless its writer has set one; whether that changed it.
    fn inherit_pin(&self, staged: &mut Staged, old: Option<NodeId>) -> bool {
        let inherits = staged.overwrites.is_some()
            && staged.inheritance != Inheritance::Never
            && !staged.fate.is_own_attribute(inherit::PIN);
        let pinned = old.filter(|_| inherits).map_or(staged.pinned, |old| self.is_pinned(old));
        std::mem::replace(&mut staged.pinned, pinned) != pinned
    }

    fn pinned_bytes_of(&self, old: Option<NodeId>) -> u64 {
        let index = self.index.lock();
        old.and_then(|id| index.linked(id).ok()).filter(|n| n.pinned).map_or(0, |n| n.blocks * 512)
    }

    /// The checksum of a value whose writers are gone: as it passed, or else read back.
    fn sum_of_staged(&self, staged: &Staged) -> Result<Option<Summed>> {
        if !self.keeps_checksums() || staged.kind == RecordKind::Directory {
            return Ok(None);
        }
        if let Some(sum) = staged.passed() {
            return Ok(Some(sum));
        }
        let (value, size_bytes) = checksum::read_sum(&staged.file)?;
        Ok(Some(Summed { value, size_bytes, edits: staged.edits }))
    }

    /// The last writer of a published value is gone.
    pub fn end_writing(&self, staged: &Staged) -> Result<()> {
        self.end_edit_with(staged.node, &staged.file, staged.passed())
    }

    /// The key that a staged value will have, and what stands there now; an error where that cannot be replaced.
    fn standing(&self, staged: &Staged) -> Result<(Key, Option<NodeId>)> {
        let index = self.index.lock();
        let node = index.get(staged.node)?;
        let parent = index.parent_of(node);
        index.dir(parent)?;
        let key = index.key_of(staged.node.slot())?;
        let old = index.child(parent, &node.name);
        match (staged.kind, old.map(|old| index.at(old.slot()).kind)) {
            (RecordKind::Directory, Some(_)) => Err(Error::new(Kind::Exists, format!("{key} exists"))),
            (_, Some(RecordKind::Directory)) => {
                Err(Error::new(Kind::IsDirectory, format!("{key} is a directory")))
            }
            _ => Ok((key, old)),
        }
    }

    fn link_published(
        &self,
        staged: &Staged,
        place: &RecordPath,
        (payload_bytes, still_open): (u64, bool),
        (blocks, life): (u64, Option<Life>),
    ) -> Result<Option<NodeId>> {
        let mut index = self.index.lock();
        if index.key_of(staged.node.slot())? != place.key {
            return Err(Error::new(
                Kind::NotFound,
                format!("the directory of {} was renamed meanwhile", place.key),
            ));
        }
        let replaced = index.join(staged.node, blocks, Timespec::now())?;
        if let Some(old) = replaced.filter(|_| staged.overwrites.is_some()) {
            let is_referred_to = index.get(old).is_ok();
            index.overwritten.note(old, staged.node, is_referred_to);
        }
        index.finished(staged.node, staged.opener, Some(payload_bytes));
        self.sample_put(&index, staged.node, place.name, replaced.is_some());
        if staged.pinned {
            index.set_pinned(staged.node, true)?;
        }
        if still_open {
            index.add_writers(staged.node, 1)?;
        }
        if place.kind == RecordKind::Directory {
            index.dir_mut(staged.node)?.recorded = true;
        }
        let is_next = life.is_some_and(|life| index.note_life(staged.node, life));
        let over = is_next || self.over_high(&index, staged.home.number);
        let parent = index.parent_of(index.at(staged.node.slot()));
        drop(index);
        self.tell_moved(replaced, parent);
        if over {
            self.capacity.wake_keeper();
        }
        Ok(replaced)
    }

    /// Moves a staged value to the entry `name` of `parent` before it is published.
    pub fn retarget(&self, staged: &Staged, parent: NodeId, name: &[u8]) -> Result<()> {
        let mut index = self.index.lock();
        index.dir(parent)?;
        if index.tenant_of(parent)?.home.number != staged.home.number {
            return Err(Error::new(Kind::CrossTenant, "a key cannot move to another tenant"));
        }
        self.refuse_long_key(&index, parent, name)?;
        index.retarget(staged.node, parent, name);
        Ok(())
    }
}
