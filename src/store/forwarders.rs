//! The calls of this crate that still go through [`Store`].

use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::error::Result;
use crate::key::{Epoch, Key, Tenant};
use crate::store::epoch::home::TenantEpoch;
use crate::store::evict::node_id::NodeId;
use crate::store::report::events::{FeedEvent, FeedSink};
use crate::store::{MissingDrive, StandInCause, Store};

impl Store {
    pub(crate) fn survivors(&self) -> crate::store::survivors::Survivors<'_> {
        crate::store::survivors::Survivors::new(self)
    }

    #[cfg(all(test, feature = "failpoints"))]
    pub(crate) fn set_min_free_bytes(&self, bytes: u64) {
        self.quotas.set_min_free_bytes(bytes)
    }

    pub(crate) fn room_to_write_edited(&self, id: NodeId, file: &File, end: u64) -> Result<()> {
        self.capacity.room_to_write_edited(id, file, end)
    }

    pub(crate) fn is_stand_in(&self) -> bool {
        self.disk.is_stand_in()
    }

    pub(crate) fn stand_in_cause(&self) -> Option<StandInCause> {
        self.disk.stand_in_cause()
    }

    pub(crate) fn stand_in_for(&self, drive: MissingDrive) {
        self.disk.stand_in_for(drive)
    }

    pub(crate) fn missing_drive(&self) -> Option<&MissingDrive> {
        self.disk.missing_drive()
    }

    pub(crate) fn opening_store(&self) -> Option<&Path> {
        self.disk.opening_store()
    }

    pub(crate) fn is_disk_failed(&self) -> bool {
        self.disk.is_disk_failed()
    }

    pub(crate) fn set_feed(&self, sink: Option<FeedSink>) {
        self.events.set_feed(sink)
    }

    pub(crate) fn publish_event(&self, event: FeedEvent) {
        self.events.publish_event(event)
    }

    pub(crate) fn follows_crash(&self) -> bool {
        self.run_state.follows_crash()
    }

    pub(crate) fn uptime(&self) -> Duration {
        self.run_state.uptime()
    }

    pub(crate) fn tenant_names(&self) -> std::collections::BTreeSet<Tenant> {
        self.records.tenant_names()
    }

    pub(crate) fn on_opened(&self, callback: Arc<dyn Fn() + Send + Sync>) {
        self.removing.on_opened(callback)
    }

    pub(crate) fn will_restore_directories(&self, id: NodeId) -> bool {
        self.removing.will_restore_directories_at(id)
    }

    pub(crate) fn has_expiry(&self) -> bool {
        self.tree.has_expiry()
    }

    pub(crate) fn note_listed(&self, dir: NodeId) -> bool {
        self.tree.note_listed(dir)
    }

    pub(crate) fn keys_of_directories(
        &self,
        ids: impl Iterator<Item = NodeId>,
    ) -> Vec<Option<(Tenant, Key)>> {
        self.tree.keys_of_directories(ids)
    }

    pub(crate) fn note_directory_dropped(&self, id: NodeId) {
        self.tree.note_directory_dropped(id)
    }

    pub(crate) fn outlasts_removal(&self, id: NodeId) -> bool {
        self.tree.outlasts_removal(id)
    }

    #[cfg(test)]
    pub(crate) fn miscount(&self, tenant: crate::key::Tenant) {
        self.tree.miscount(tenant)
    }

    pub(crate) fn key_count(&self) -> u64 {
        self.tree.key_count()
    }

    pub(crate) fn shown_epoch(&self, home: &TenantEpoch) -> Epoch {
        self.tree.shown_epoch(home)
    }

    pub(crate) fn require_epoch(&self, home: &TenantEpoch, expected: Epoch) -> Result<()> {
        self.tree.require_epoch(home, expected)
    }

    pub(crate) fn is_fenced(&self, id: NodeId) -> bool {
        self.tree.is_fenced(id)
    }
}
