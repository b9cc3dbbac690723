//! Renaming and exchanging keys. `followers` has what a directory adds to that.
//!
//! A rename takes the lease and both key locks in ascending order, writes an attribute that has the new key and the old
//! one as its origin, renames the file, and links the node anew. Wherever a crash cuts that, the file is sound under
//! the name that it has. An origin that has cost the record a block is dropped after the move. A value that the caller still writes gets another target, and is published there.

use std::fs::File;
use std::sync::atomic::Ordering;

use crate::config::limits;
use crate::error::{Error, Kind, Result};
use crate::format::record::{MAX_XATTR_BYTES, Record};
use crate::key::RecordKind;
use crate::os::{self, Attr, RenameHow, Timespec};
use crate::store::Store;
use crate::store::evict::Opener;
use crate::store::index::grants::BLOCK_BYTES;
use crate::store::index::home::TenantEpoch;
use crate::store::index::{NodeId, ROOT};
use crate::store::record_file::{RecordLookup, RecordPath, absent};
use crate::store::writing::attributes::copy_attributes;

impl Store {
    /// Moves a linked node to another name of its tenant, a directory with what is in it; what stood there is replaced
    /// atomically and returned.
    pub fn rename(
        &self,
        from: (NodeId, &[u8]),
        to: (NodeId, &[u8]),
        how: RenameHow,
    ) -> Result<Option<NodeId>> {
        self.rename_by(from, to, how, None)
    }

    /// The same for a client. To the eviction order it is a publication of the key that it makes.
    pub fn rename_by(
        &self,
        from: (NodeId, &[u8]),
        to: (NodeId, &[u8]),
        how: RenameHow,
        opener: Option<Opener>,
    ) -> Result<Option<NodeId>> {
        let (mut from, mut to) = (from, to);
        loop {
            let id = self.child(from.0, from.1).ok_or_else(|| Error::new(Kind::NotFound, "no such key"))?;
            let (home, old) = self.place_of(id)?;
            let (target, new) = self.rename_target(&home, id, to, (old.kind, how))?;
            let is_dir = old.kind == RecordKind::Directory;
            if let Some(target) = target.filter(|_| how == RenameHow::Exchange) {
                if !is_dir && self.is_directory(target) {
                    // An exchange is symmetric, and is carried out from the directory's side.
                    (from, to) = (to, from);
                    continue;
                }
                self.migrate_subtree(target)?;
            }
            self.migrate_subtree(id)?;
            let _lease = home.fence.enter(home.epoch)?;
            if is_dir {
                // An implied one gets a record, which takes the place of the target's.
                self.directory_record(id)?;
            }
            // One directory after the other, and no record gets a name that another has yet to leave.
            let must_wait = || match is_dir {
                true => home.relocation.is_under_way(),
                false => [&old, &new].iter().any(|place| home.relocation.blocks(&place.key, place.kind)),
            };
            if must_wait() {
                self.have_followed(&home, usize::MAX)?;
            }
            let keys = self.keys.lock_renamed(&home, &old, &new);
            let is_unchanged = {
                let index = self.index.lock();
                index.child(from.0, from.1) == Some(id)
                    && index.child(to.0, to.1) == target
                    && index.key_of(id.slot())? == old.key
                    && index.key_in(to.0, to.1)? == new.key
            };
            // Else somebody was faster: look again.
            if is_unchanged && !must_wait() {
                let renamed = self.rename_locked(&home, (id, &old), (target, &new), to, (how, opener));
                drop(keys);
                match home.relocation.left().filter(|_| is_dir) {
                    Some(left) if left > limits::FOLLOWERS_AT_ONCE => self.capacity.wake_keeper(),
                    Some(left) => self.settle_relocation(&home, left),
                    None => {}
                }
                return renamed;
            }
        }
    }

    fn rename_locked(
        &self,
        home: &TenantEpoch,
        (id, old): (NodeId, &RecordPath),
        (target, new): (Option<NodeId>, &RecordPath),
        to: (NodeId, &[u8]),
        (how, opener): (RenameHow, Option<Opener>),
    ) -> Result<Option<NodeId>> {
        if old.kind != RecordKind::Directory {
            self.follow(home, old)?;
            self.follow(home, new)?;
        }
        match (target, how) {
            (Some(_), RenameHow::NoReplace) => {
                return Err(Error::new(Kind::Exists, format!("{} exists", new.key)));
            }
            (Some(other), _) if other == id => return Ok(None),
            (None, RenameHow::Exchange) => return Err(absent(&new.key)),
            (Some(other), RenameHow::Exchange) if old.kind == RecordKind::Directory => {
                return self.exchange_dir(home, (id, old), (other, new)).map(|()| None);
            }
            (Some(other), RenameHow::Exchange) => {
                // A link and a value may change places: each record is of its own kind.
                let theirs = RecordPath { kind: self.index.lock().linked(other)?.kind, ..new.clone() };
                let one_grows = old.key.as_bytes().len() != new.key.as_bytes().len();
                let _reservation =
                    self.reserve_for_attributes(home.number, u64::from(one_grows) * BLOCK_BYTES)?;
                let (a, b, synced) = self.exchange_records(home, (id, old), (other, &theirs))?;
                self.index.lock().exchange(id, other, Timespec::now())?;
                self.recount(id, &a)?;
                self.recount(other, &b)?;
                return synced.map(|()| None);
            }
            _ => {}
        }
        if old.kind == RecordKind::Directory {
            return self.rename_dir(home, (id, old), (target, new), to);
        }
        // A longer key may no longer fit in the inode. The value that it replaces may free less than that block.
        let grows = new.key.as_bytes().len() > old.key.as_bytes().len();
        let freed = target.map_or(0, |target| self.index.lock().counted_bytes(target));
        let _reservation =
            self.reserve_for_attributes(home.number, (u64::from(grows) * BLOCK_BYTES).saturating_sub(freed))?;
        self.retire_first(home, &old.key)?;
        // What fails once the file has moved is told only when the index has followed it.
        let Moved { blocks, payload_bytes, left, synced } =
            self.move_record(home, (id, old), (target, new), false)?;
        let mut index = self.index.lock();
        if let Some(e) = left {
            index.link_copy(id, to.0, to.1, blocks.unwrap_or(0), Timespec::now())?;
            return Err(e);
        }
        if index.key_in(to.0, to.1).ok().as_ref() != Some(&new.key) {
            // Its new directory was moved or removed meanwhile. It was empty, so nothing was replaced.
            drop(index);
            let back = self.move_record(home, (id, new), (None, old), false);
            if back.is_err() {
                self.recovery.invalidate_checkpoint();
            }
            return back.and(Err(Error::new(
                Kind::NotFound,
                format!("the directory of {} was renamed meanwhile", new.key),
            )));
        }
        let replaced = index.relink(id, to.0, to.1, Timespec::now())?;
        if let Some(blocks) = blocks {
            index.set_blocks(id, blocks)?;
        }
        index.published(id, opener, payload_bytes);
        if self.over_high(&index, home.number) {
            self.capacity.wake_keeper();
        }
        self.sample_rename(&index, (old.name, new.name), id, replaced.is_some());
        drop(index);
        self.tell_moved(replaced, to.0);
        self.counters.renames.fetch_add(1, Ordering::Relaxed);
        synced?;
        self.retire(home, &new.key);
        Ok(replaced)
    }

    fn rename_target(
        &self,
        home: &TenantEpoch,
        id: NodeId,
        to: (NodeId, &[u8]),
        (kind, how): (RecordKind, RenameHow),
    ) -> Result<(Option<NodeId>, RecordPath)> {
        let index = self.index.lock();
        index.dir(to.0)?;
        if to.0 == ROOT || index.tenant_of(to.0)?.home.number != home.number {
            return Err(Error::new(Kind::CrossTenant, "a key cannot move to another tenant"));
        }
        let target = index.child(to.0, to.1);
        let there = || Ok((target, RecordPath::new(home, index.key_in(to.0, to.1)?, kind)));
        if target == Some(id) {
            return there();
        }
        self.refuse_long_key(&index, to.0, to.1)?;
        if let Some(target) = target.filter(|_| how != RenameHow::Exchange) {
            match (&index.at(target.slot()).dir, kind) {
                (Some(dir), RecordKind::Directory) if !dir.children.is_empty() => {
                    return Err(Error::new(Kind::NotEmpty, "the target directory is not empty"));
                }
                (Some(_), RecordKind::Directory) | (None, RecordKind::File | RecordKind::Symlink) => {}
                (Some(_), _) => return Err(Error::new(Kind::IsDirectory, "the target is a directory")),
                (None, _) => return Err(Error::new(Kind::NotDirectory, "the target is not a directory")),
            }
        }
        there()
    }

    /// Gives a record its new key, then its new name. An implied directory has no record. One that `follows` its directory is synced
    /// with the others.
    pub(super) fn move_record(
        &self,
        home: &TenantEpoch,
        (id, old): (NodeId, &RecordPath),
        (target, new): (Option<NodeId>, &RecordPath),
        follows: bool,
    ) -> Result<Moved> {
        let (file, before, mut record) = match self.open_record(home, old, false)? {
            RecordLookup::Record(file, attr, record) => (file, attr, record),
            RecordLookup::Absent if old.kind == RecordKind::Directory => {
                return Ok(Moved { blocks: None, payload_bytes: None, left: None, synced: Ok(()) });
            }
            _ => return Err(absent(&old.key)),
        };
        let from = self.shard(home, old.digest)?.ok_or_else(|| absent(&old.key))?;
        let to = self.ensure_shard(home, new.digest)?;
        (record.key, record.origin, record.epoch) = (new.key.clone(), Some(old.key.clone()), home.epoch);
        step!("rename.metadata");
        let written = self.write_record(&file, &record);
        if written.as_ref().is_err_and(|e| matches!(e.kind(), Kind::NameTooLong | Kind::AttributesFull)) {
            if self.index.lock().get(id).is_ok_and(|node| node.writers > 0) {
                // The copy would not see what the writer still writes.
                return Err(Error::new(
                    Kind::Locked,
                    format!(
                        "{} is open for writing, and its record has no room for both the old and the new \
                         key: rename it once it is closed",
                        old.key
                    ),
                ));
            }
            crate::at_once::may_block("a rename that copies its record")?;
            return self.copy_record(home, (&file, record), old, (target, new));
        }
        let moved = written.and_then(|()| {
            // The second key in its metadata may have taken a block. Asked before the file moves: the index must follow.
            let Attr { blocks, ino, .. } = os::stat(&file)?;
            step!("rename.move");
            if new.digest != old.digest {
                let known = self.has_record(target);
                self.put_in_place(&from, (&old.digest.to_string(), ino), (home, new, &to), known)?;
                home.known.take(old.digest, ino);
            }
            Ok(blocks)
        });
        let mut blocks = match moved {
            Ok(blocks) => blocks,
            Err(e) => {
                self.recount(id, &file)?;
                return Err(e);
            }
        };
        // A renamed entry otherwise keeps its origin: that saves a write, and a shorter name does not change its st_blocks.
        let is_inside = follows && home.relocation.current().is_some_and(|current| current.from != old.key);
        if is_inside || blocks > before.blocks {
            blocks = self.drop_origin(&file, &record).unwrap_or(blocks);
        }
        if let Ok(attr) = os::stat(&file) {
            self.note_valid(id, &attr);
        }
        let synced = (|| {
            step!("rename.moved");
            if self.durable() && !follows {
                os::sync_file(&file)?;
                to.sync()?;
                from.sync()?;
            }
            Ok(())
        })();
        let payload_bytes = Some(record.payload_bytes);
        Ok(Moved { blocks: Some(blocks), payload_bytes, left: None, synced })
    }

    /// Rewrites a moved record without its old key, and returns its blocks. If that fails the record stays valid.
    fn drop_origin(&self, file: &File, record: &Record) -> Option<u64> {
        let written = self.write_record(file, &Record { origin: None, ..record.clone() });
        let attr = written.and_then(|()| os::stat(file));
        attr.inspect_err(|e| {
            log::info!("cannot drop the old key from the record of {}, which stays valid: {e}", record.key)
        })
        .ok()
        .map(|attr| attr.blocks)
    }

    /// A rename of a record that has no room for both keys: by a copy, so that no step loses the value.
    fn copy_record(
        &self,
        home: &TenantEpoch,
        source: (&File, Record),
        old: &RecordPath,
        (target, new): (Option<NodeId>, &RecordPath),
    ) -> Result<Moved> {
        let (file, mut record) = source;
        record.origin = None;
        debug_assert!(new.key.as_bytes().len() < MAX_XATTR_BYTES);
        let attr = os::stat(file)?;
        let name = format!("{}.{}", new.digest, self.disk.next_serial());
        let copy = self.disk.staging().create_file(&name, attr.mode)?;
        let done = (|| {
            os::truncate(&copy, attr.size_bytes)?;
            let mut at = 0;
            while at < attr.size_bytes {
                match os::copy_range(file, at, &copy, at, (attr.size_bytes - at).min(1 << 30) as usize)? {
                    0 => break,
                    n => at += n as u64,
                }
            }
            copy_attributes(file, &copy)?;
            self.write_record(&copy, &record)?;
            os::chown(&copy, Some(attr.uid), Some(attr.gid))?;
            os::chmod(&copy, attr.mode)?;
            os::set_times(&copy, os::SetTime::At(attr.atime), os::SetTime::At(attr.mtime))?;
            if self.syncs(&copy)? {
                os::sync_file(&copy)?;
            }
            let to = self.ensure_shard(home, new.digest)?;
            let Attr { blocks, ino, .. } = os::stat(&copy)?;
            let known = self.has_record(target) || new.digest == old.digest;
            self.put_in_place(self.disk.staging(), (&name, ino), (home, new, &to), known)?;
            Ok((to, blocks))
        })();
        let (to, blocks) = match done {
            Ok(done) => done,
            Err(e) => {
                self.disk.staging().unlink(&name)?;
                return Err(e);
            }
        };
        let synced = if self.durable() { to.sync() } else { Ok(()) };
        let (left, synced) = match self.delete_record(home, old) {
            Ok(deleted) => (None, synced.and(deleted)),
            Err(e) => (Some(e), synced),
        };
        Ok(Moved { blocks: Some(blocks), payload_bytes: Some(attr.size_bytes), left, synced })
    }

    /// Exchanges two records; their files, and whether that is durable.
    fn exchange_records(
        &self,
        home: &TenantEpoch,
        (a_id, a): (NodeId, &RecordPath),
        (b_id, b): (NodeId, &RecordPath),
    ) -> Result<(File, File, Result<()>)> {
        let open = |place: &RecordPath| match self.open_record(home, place, false)? {
            RecordLookup::Record(file, attr, record) => Ok((file, attr, record)),
            _ => Err(absent(&place.key)),
        };
        let ((a_file, a_attr, mut a_rec), (b_file, b_attr, mut b_rec)) = (open(a)?, open(b)?);
        (a_rec.key, a_rec.origin) = (b.key.clone(), Some(a.key.clone()));
        (b_rec.key, b_rec.origin) = (a.key.clone(), Some(b.key.clone()));
        let (a_shard, b_shard) = (self.ensure_shard(home, a.digest)?, self.ensure_shard(home, b.digest)?);
        let exchanged = (|| {
            self.write_record(&a_file, &a_rec)?;
            self.write_record(&b_file, &b_rec)?;
            a_shard.rename(a.digest.to_string(), &b_shard, b.digest.to_string(), RenameHow::Exchange)
        })();
        if let Err(e) = exchanged {
            self.recount(a_id, &a_file)?;
            self.recount(b_id, &b_file)?;
            return Err(e);
        }
        for (digest, was, is) in [(a.digest, a_attr.ino, b_attr.ino), (b.digest, b_attr.ino, a_attr.ino)] {
            home.known.take(digest, was);
            home.known.add(digest, is);
        }
        for (file, before, record) in [(&a_file, a_attr, &a_rec), (&b_file, b_attr, &b_rec)] {
            if !os::stat(file).is_ok_and(|attr| attr.blocks <= before.blocks) {
                self.drop_origin(file, record);
            }
        }
        let synced = (|| {
            if self.durable() {
                os::sync_file(&a_file)?;
                os::sync_file(&b_file)?;
                a_shard.sync()?;
                b_shard.sync()?;
            }
            Ok(())
        })();
        Ok((a_file, b_file, synced))
    }
}

/// A record that stands at its new place.
pub(super) struct Moved {
    /// What it occupies there.
    pub(super) blocks: Option<u64>,
    /// The length of its value, where it has one.
    payload_bytes: Option<u64>,
    /// It was copied, and why the old one could not be removed.
    pub(super) left: Option<Error>,
    /// Whether the move is durable, where it must be.
    pub(super) synced: Result<()>,
}
