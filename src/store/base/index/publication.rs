//! Enters a published value in the index.

use super::expiry::KeyExpiryData;
use super::retentions::RetentionEndUnixSeconds;
use super::{Index, NodeId};
use crate::error::Result;
use crate::key::RecordKind;
use crate::os::Timespec;
use crate::store::base::policy::Opener;

/// A pending node whose record is now in place.
pub(in crate::store) struct Publication {
    pub(in crate::store) node: NodeId,
    pub(in crate::store) blocks: u64,
    pub(in crate::store) payload_bytes: u64,
    pub(in crate::store) opener: Option<Opener>,
    /// A close publishes the value, so a rename may follow. Otherwise a link or a rename has named it.
    pub(in crate::store) is_by_close: bool,
    /// The create has updated the directory's times, and a program may have set or seen them since.
    pub(in crate::store) keeps_directory_times: bool,
    /// The writer has opened the value that this one replaces.
    pub(in crate::store) is_overwrite: bool,
    pub(in crate::store) counts_as_put: bool,
    pub(in crate::store) still_open: bool,
    pub(in crate::store) pinned: bool,
    pub(in crate::store) retained_until: Option<RetentionEndUnixSeconds>,
    pub(in crate::store) life: Option<KeyExpiryData>,
}

/// What a publication has changed for others.
pub(in crate::store) struct Published {
    pub(in crate::store) parent: NodeId,
    pub(in crate::store) replaced: Option<NodeId>,
    /// No key expires before this one.
    pub(in crate::store) expires_next: bool,
}

impl Index {
    /// Links a staged value in place of its key's old one, and brings all totals and orders up to date.
    pub(in crate::store) fn publish(&mut self, value: Publication) -> Result<Published> {
        let id = value.node;
        let node = self.at(id.slot());
        let (parent, tenant, kind) = (self.parent_of(node), node.tenant, node.kind);
        let parent_attr = self.dir(parent)?.attr;
        let replaced = self.link_without_eviction_order(id, value.blocks, Timespec::now())?;
        if value.keeps_directory_times {
            self.dir_mut(parent)?.attr = parent_attr;
        }
        if let Some(old) = replaced.filter(|_| value.is_overwrite) {
            let is_referred_to = self.get(old).is_ok();
            self.overwritten.record_replacement(old, id, is_referred_to);
        }
        match value.is_by_close {
            true => self.record_close_in_eviction_order(id, value.opener),
            false => self.published(id, value.opener),
        }
        self.remeasure_later_if_overallocated(id, value.payload_bytes);
        if value.counts_as_put {
            self.traffic.count_put(tenant, id.slot(), value.payload_bytes);
        }
        if value.pinned {
            self.set_pinned(id, true)?;
        }
        if value.retained_until.is_some() {
            self.set_retained_until(id, value.retained_until)?;
        }
        if value.still_open {
            self.add_writers(id, 1)?;
        }
        if kind == RecordKind::Directory {
            self.dir_mut(id)?.recorded = true;
        }
        let expires_next = value.life.is_some_and(|life| self.note_life(id, life));
        Ok(Published { parent, replaced, expires_next })
    }
}
