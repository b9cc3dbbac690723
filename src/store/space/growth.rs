//! Growth: what a value may come to after its publication or before it, where nothing is reserved for it.
//!
//! What the kernel writes is seen by the watch alone, afterwards. What a program asks the daemon for (an allocation, an
//! attribute, a write where the daemon copies) is judged first: nothing of it is taken where it could not be kept.

use std::fs::File;
use std::sync::Arc;

use super::quota::SpaceRequest;
use crate::error::{Error, Kind, Result};
use crate::format::record::{self, Record};
use crate::key::RecordKind;
use crate::os::{self, Attr, XattrMode};
use crate::store::Store;
use crate::store::counters::Reason;
use crate::store::index::{Index, NodeId};

/// A range that a program wants space for, by fallocate(2).
#[derive(Debug, Clone, Copy)]
pub struct Allocation {
    /// Raw mode bits.
    pub mode: i32,
    /// Where it begins.
    pub offset: u64,
    /// How long it is.
    pub length: u64,
}

impl Allocation {
    /// What a file has allocated afterwards, at most: some of the range may be there already.
    fn leaves(&self, attr: &Attr) -> u64 {
        let has = attr.allocated_bytes();
        let end = self.offset.saturating_add(self.length).max(attr.size_bytes);
        let behind = has.saturating_sub(attr.size_bytes);
        has.saturating_add(self.length).min(end.saturating_add(behind)).max(has)
    }
}

impl Index {
    /// What eviction can make room for in place of a linked value, on behalf of its tenant. `None` where it is not linked.
    fn room_in_place(&self, id: NodeId, quota_bytes: u64) -> Option<u64> {
        let node = self.linked(id).ok()?;
        let own = if node.pinned { node.blocks * 512 } else { 0 };
        Some(quota_bytes.saturating_sub(self.held_from(node.tenant) - own))
    }

    /// Most allocated bytes that a linked value may come to: that, and never less than it has, or a quota that was cut
    /// would cost what is pinned.
    pub(in crate::store) fn most_in_place(&self, id: NodeId, quota_bytes: u64) -> Option<u64> {
        let has = self.linked(id).ok()?.blocks * 512;
        self.room_in_place(id, quota_bytes).map(|room| room.max(has))
    }
}

impl Store {
    /// Most allocated bytes that a published value may come to.
    pub(in crate::store) fn most_in_place(&self, id: NodeId) -> u64 {
        let most = self.index.lock().most_in_place(id, self.quota_bytes());
        most.unwrap_or_else(|| self.largest_value_bytes())
    }

    /// Whether a linked value has more than eviction can make room for.
    pub(in crate::store) fn is_beyond_quota(&self, id: NodeId) -> bool {
        let index = self.index.lock();
        let has = index.linked(id).map_or(0, |n| n.blocks * 512);
        !index.is_never_evicted(id)
            && index.room_in_place(id, self.quota_bytes()).is_some_and(|room| has > room)
    }

    /// Room for a value that is being written to have so many bytes.
    pub fn room_to_stage(&self, bytes: u64) -> Result<()> {
        if bytes > self.largest_value_bytes() {
            Err(self.no_space("the value is larger than the quota"))
        } else {
            Ok(())
        }
    }

    /// Room for a value that is edited in place to end at `end`; where there is none it is lost, as what is evicted.
    pub fn room_to_edit(&self, id: NodeId, file: &File, end: u64) -> Result<()> {
        self.keeps_edit(id)?;
        let attr = os::stat(file)?;
        let grown = attr.allocated_bytes().saturating_add(end.saturating_sub(attr.size_bytes));
        if end <= attr.size_bytes {
            return Ok(());
        }
        if grown <= self.most_in_place(id) {
            return self.room_to_stay_pinned(id, attr.uid, grown);
        }
        self.writes.doom_edit(id);
        self.keeps_edit(id)?;
        Err(self.no_space("the value has outgrown the quota"))
    }

    /// Room for a value, if it is pinned, to have so many bytes and stay so. It does no I/O, so an error is always a refusal.
    fn room_to_stay_pinned(&self, id: NodeId, owner: u32, bytes: u64) -> Result<()> {
        let (home, pinned_bytes) = {
            let index = self.index.lock();
            let Some(node) = index.linked(id).ok().filter(|node| node.pinned) else { return Ok(()) };
            (Arc::clone(&index.tenants[node.tenant as usize].home), node.blocks * 512)
        };
        self.room_to_pin_for(&home, owner, bytes.saturating_sub(pinned_bytes))
    }

    /// Allocates for the value of a node, which is staged or edited in place.
    ///
    /// One call takes any amount at once, and the watch would come too late. So one is carried out after the other, and
    /// each counts what is being written by then. Where the disk is short, eviction makes room.
    pub fn allocate(
        self: &Arc<Self>,
        id: NodeId,
        file: &File,
        is_edited: bool,
        range: Allocation,
    ) -> Result<()> {
        let Allocation { mode, offset, length } = range;
        if mode & libc::FALLOC_FL_PUNCH_HOLE != 0 || self.grant(id, file, offset.saturating_add(length))? {
            return os::fallocate(file, mode, offset, length);
        }
        let _alone = self.capacity.allocations.lock();
        let attr = os::stat(file)?;
        let (has, leaves) = (attr.allocated_bytes(), range.leaves(&attr));
        let most = if is_edited { self.most_in_place(id) } else { self.largest_value_bytes() };
        if leaves > most {
            return Err(self.no_space("the value would be larger than the quota"));
        }
        if is_edited {
            self.room_to_stay_pinned(id, attr.uid, leaves)?;
        }
        let more = leaves - has;
        self.look_at_written();
        let written = self.writes.staged_bytes() + self.index.lock().nameless_bytes;
        if written.saturating_add(more) > self.quota_bytes() {
            return Err(self.no_space("the values being written would together exceed the quota"));
        }
        self.free_for(more)?;
        os::fallocate(file, mode, offset, length)
    }

    /// Sets an attribute on the record of a linked node. It takes space of its own, which is made room for, and counted.
    pub fn set_attribute(
        &self,
        id: NodeId,
        file: &File,
        attribute: (&str, &[u8]),
        mode: XattrMode,
    ) -> Result<()> {
        let needs = SpaceRequest { bytes: (attribute.1.len() as u64).next_multiple_of(4096), key: false };
        let _reservation = self.reserve(&*self.home_of(id)?, needs, Some(id))?;
        self.write_attribute(file, attribute, mode)?;
        self.recount(id, file)
    }

    /// Gives what the record of a value will say its place before the attributes of who writes it: they would leave none.
    pub fn hold_room_for_record(&self, id: NodeId, file: &File) -> Result<()> {
        let (home, key) = {
            let index = self.index.lock();
            // One that is gone is published no more.
            let Ok(node) = index.get(id) else { return Ok(()) };
            let Ok(key) = index.key_of(id.slot()) else { return Ok(()) };
            (Arc::clone(&index.tenants[node.tenant as usize].home), key)
        };
        let record = Record { checksum: Some(0), ..home.record(RecordKind::File, key) };
        match self.write_attribute(file, (record::XATTR, &record.encode()?), XattrMode::Create) {
            Err(e) if e.kind() != Kind::Exists => Err(e),
            _ => Ok(()),
        }
    }

    /// Writes an attribute that nobody counts yet. [`Kind::AttributesFull`] where there is no room for it and the disk has some.
    pub fn write_attribute(&self, file: &File, (name, value): (&str, &[u8]), mode: XattrMode) -> Result<()> {
        let written = os::xattr_set(file, name, value, mode);
        if !written.as_ref().is_err_and(|e| e.kind() == Kind::NoSpace) || self.disk_is_full() {
            return written;
        }
        Err(Error::new(
            Kind::AttributesFull,
            "the key's extended attributes do not fit: the store's filesystem gives them one block",
        ))
    }

    /// What the close of a value that was edited in place is told: [`Kind::NoSpace`] or [`Kind::TenantQuota`] where it has
    /// outgrown a quota, and is gone now or at its last close.
    pub fn closes_edit(&self, id: NodeId, file: &File) -> Result<()> {
        self.keeps_edit(id)?;
        self.overgrown(id, os::stat(file)?.allocated_bytes())?;
        self.keeps_pin(id, file)
    }

    /// Takes the pin of a value away that has grown in place past what its tenant's users may pin: [`Kind::TenantQuota`]. The
    /// value stays, as any other.
    pub(in crate::store) fn keeps_pin(&self, id: NodeId, file: &File) -> Result<()> {
        self.has_pin(id)?;
        // Filesystems allocate ahead of a writer.
        let attr = os::stat(file)?;
        let bytes = attr.allocated_bytes().min(attr.size_bytes.next_multiple_of(4096));
        let Err(e) = self.room_to_stay_pinned(id, attr.uid, bytes) else { return Ok(()) };
        log::warn!("a pinned value grew in place and was unpinned: {e}");
        self.writes.lose_pin(id);
        self.set_pinned(id, false)?;
        Err(e.context("the value is kept, but no longer pinned"))
    }

    /// [`Kind::NoSpace`] where a value that is edited in place has outgrown the quota: then it is gone.
    pub fn keeps_edit(&self, id: NodeId) -> Result<()> {
        if self.writes.is_edit_lost(id) {
            self.evict_edited(id);
            return Err(self.no_space("the value has outgrown the quota in place and is evicted"));
        }
        Ok(())
    }

    /// [`Kind::TenantQuota`] or [`Kind::NoSpace`] where a published value has more than its tenant or the store may hold.
    fn overgrown(&self, id: NodeId, bytes: u64) -> Result<()> {
        let of_tenant = {
            let index = self.index.lock();
            if index.is_never_evicted(id) {
                return Ok(());
            }
            let unpinned = index.linked(id).is_ok_and(|n| !n.pinned);
            index.tenant_of(id).ok().filter(|_| unpinned).map(|t| (t.quota_bytes, Arc::clone(&t.home)))
        };
        match of_tenant {
            Some((Some(quota), home)) if bytes > quota => Err(Error::new(
                Kind::TenantQuota,
                format!("the value has outgrown the quota of {quota} bytes of tenant {}", home.tenant),
            )),
            _ if bytes > self.most_in_place(id) => Err(self.no_space("the value has outgrown the quota")),
            _ => Ok(()),
        }
    }

    /// Evicts a value that has grown in place past what its tenant or the store may hold, before that counts: nobody
    /// else pays for it. A pin holds it against its tenant's quota, not against the store's. Whether it went.
    pub(in crate::store) fn evict_overgrown(&self, id: NodeId, bytes: u64) -> bool {
        if self.overgrown(id, bytes).is_ok() {
            return false;
        }
        log::warn!("a value of {bytes} bytes grew in place past its quota and is evicted");
        self.evict(id, Reason::Overgrown).is_ok_and(|went| went)
    }
}
