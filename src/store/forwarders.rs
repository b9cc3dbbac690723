//! The calls of this crate that still go through [`Store`].

use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::config::{DeclaredSettings, DiskAmount, TenantsFile};
use crate::error::{Error, Result};
use crate::format::checkpoint::Head;
use crate::format::record::Record;
use crate::key::{Digest, Epoch, Key, RecordKind, Tenant};
use crate::ledger::{Applied, Baseline, LedgerSummary};
use crate::os::access::Credentials;
use crate::os::{Attr, Handles, Timespec, XattrMode};
use crate::scope::Generation;
use crate::store::disk::checksum::{StreamingChecksum, Summed};
use crate::store::disk::health::DiskStatus;
use crate::store::disk::owner::Owner;
use crate::store::disk::superseded::{KeysByTenant, OpeningStore};
use crate::store::epoch::home::TenantEpoch;
use crate::store::evict::Opener;
use crate::store::evict::node_id::NodeId;
use crate::store::hits::client_threads::ClientThread;
use crate::store::hits::counting::NewName;
use crate::store::index::check::Guard;
use crate::store::mooncake::attach::AttachedStatus;
use crate::store::moving::backlog::Backlog;
use crate::store::namespace::rename::Rename;
use crate::store::open_writes::{CutOff, StagedState};
use crate::store::records::lookup::LockedKey;
use crate::store::records::open::OpenValue;
use crate::store::recovery::attached_scan::Scanned;
use crate::store::recovery::bulk_load::Batch;
use crate::store::recovery::checkpoint::{Mark, Restored};
use crate::store::recovery::order_file::{SavedOrder, SavedRank};
use crate::store::refused_loans::LoanRefusal;
use crate::store::removal::trash::Undeleted;
use crate::store::report::events::{FeedEvent, FeedSink};
use crate::store::report::sizing::SizingReport;
use crate::store::reporting::served::ServedReport;
use crate::store::reporting::status::{StoreStatus, TenantCounts, TenantStatus};
use crate::store::space::growth::Allocation;
use crate::store::stand_in::access::User;
use crate::store::stand_in::directories::Alike;
use crate::store::stand_in::directory_settings::Directory;
use crate::store::stand_in::outline::Outline;
use crate::store::survivors::find::Candidates;
use crate::store::tenants::tenant_limits::TenantLimits;
use crate::store::threads::turn::Turn;
use crate::store::tree::entry_name::EntryName;
use crate::store::writing::staged::Staged;
use crate::store::{MissingDrive, StandInCause, Store};

impl Store {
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

    pub(super) fn count_hit_locked(&self, index: Guard<'_>, id: NodeId, digest: Digest, size_bytes: u64) {
        self.hits.count_hit_locked(index, id, digest, size_bytes)
    }

    pub(crate) fn count_read_bytes(&self, id: NodeId, size_bytes: u64) {
        self.hits.count_read_bytes(id, size_bytes)
    }

    pub(super) fn with_thread<T>(&self, tid: u32, change: impl FnOnce(&mut ClientThread) -> T) -> T {
        self.hits.with_thread(tid, change)
    }

    pub(crate) fn note_missing(&self, tid: u32, dir: NodeId, name: &[u8]) -> bool {
        self.hits.note_missing(tid, dir, name)
    }

    pub(crate) fn count_batched_miss(&self, dir: NodeId, name: &[u8]) {
        self.hits.count_batched_miss(dir, name)
    }

    pub(crate) fn note_new_name(&self, tid: u32, dir: NodeId, name: &[u8], how: NewName) {
        self.hits.note_new_name(tid, dir, name, how)
    }

    pub(super) fn commit_misses(&self) {
        self.hits.commit_misses()
    }

    pub(super) fn note_read_write(&self, id: NodeId, modified: Timespec) {
        self.hits.note_read_write(id, modified)
    }

    pub(super) fn end_read_write(&self, id: NodeId, file: &File) {
        self.hits.end_read_write(id, file)
    }

    pub(crate) fn mark_used(&self, id: NodeId, opener: Option<Opener>) -> bool {
        self.hits.mark_used(id, opener)
    }

    pub(super) fn sample_miss(&self, index: Guard<'_>, tenant: &Tenant, dir: NodeId, name: &[u8]) {
        self.hits.sample_miss(index, tenant, dir, name)
    }

    pub(super) fn sample_hit(&self, index: Guard<'_>, id: NodeId, digest: Digest) {
        self.hits.sample_hit(index, id, digest)
    }

    pub(super) fn sample_put(&self, index: Guard<'_>, id: NodeId, digest: Digest, replaces: bool) {
        self.hits.sample_put(index, id, digest, replaces)
    }

    pub(super) fn sample_rename(
        &self,
        index: Guard<'_>,
        id: NodeId,
        from: Digest,
        to: Digest,
        replaces: bool,
    ) {
        self.hits.sample_rename(index, id, from, to, replaces)
    }

    pub(crate) fn sizing(&self, only: Option<&Tenant>) -> SizingReport {
        self.hits.sizing(only)
    }

    pub(crate) fn value_in(&self, dir: NodeId, name: &[u8]) -> Result<Option<NodeId>> {
        self.reader.value_in(dir, name)
    }

    pub(crate) fn lend_value(
        &self,
        id: NodeId,
        opener: Option<Opener>,
        through: &Handles,
        may_read: impl FnOnce(&File, Attr) -> Result<()>,
    ) -> Result<Option<File>> {
        self.reader.lend_value(id, opener, through, may_read)
    }

    pub(crate) fn count_refused_loan(&self, id: NodeId, why: LoanRefusal) {
        self.reader.count_refused_loan(id, why)
    }

    pub(crate) fn prepare_to_lend(&self, id: NodeId, through: &Handles) {
        self.reader.prepare_to_lend(id, through)
    }

    pub(crate) fn open_without_hit(&self, id: NodeId, opener: Option<Opener>) -> Result<Option<OpenValue>> {
        self.reader.open_without_hit(id, opener)
    }

    pub(super) fn open_checked(&self, id: NodeId) -> Result<Option<(LockedKey<'_>, OpenValue)>> {
        self.reader.open_checked(id)
    }

    pub(super) fn count_open(
        &self,
        locked: &LockedKey<'_>,
        value: &OpenValue,
        opener: Option<Opener>,
        is_hit: bool,
    ) {
        self.reader.count_open(locked, value, opener, is_hit)
    }

    pub(crate) fn is_large(&self, id: NodeId) -> bool {
        self.reader.is_large(id)
    }

    pub(super) fn sum_unlocked(&self, id: NodeId, file: &File) -> Option<Summed> {
        self.reader.sum_unlocked(id, file)
    }

    pub(super) fn still_holds(&self, id: NodeId, sum: Summed, size_bytes: u64) -> bool {
        self.reader.still_holds(id, sum, size_bytes)
    }

    pub(super) fn verify_first(&self, id: NodeId) -> Result<()> {
        self.reader.verify_first(id)
    }

    pub(super) fn new_checksum(&self) -> Option<Arc<StreamingChecksum>> {
        self.reader.new_checksum()
    }

    pub(crate) fn backlog_of_mkdir(&self, dir: NodeId, name: &[u8]) -> Option<Backlog> {
        self.mover.backlog_of_mkdir(dir, name)
    }

    pub(crate) fn backlog_of_rename(
        &self,
        from: EntryName<'_>,
        to: EntryName<'_>,
        exchanges: bool,
    ) -> Option<Backlog> {
        self.mover.backlog_of_rename(from, to, exchanges)
    }

    pub(crate) fn work_off(&self, backlog: &mut Backlog) -> Result<bool> {
        self.mover.work_off(backlog)
    }

    pub(super) fn attached_below(&self, id: NodeId) -> Result<Vec<NodeId>> {
        self.mover.attached_below(id)
    }

    pub(super) fn directory_record(&self, id: NodeId) -> Result<File> {
        self.mover.directory_record(id)
    }

    pub(super) fn lock_directory_record(&self, id: NodeId) -> Result<(LockedKey<'_>, File)> {
        self.mover.lock_directory_record(id)
    }

    pub(super) fn record_if_implied(&self, id: NodeId) -> Result<()> {
        self.mover.record_if_implied(id)
    }

    pub(super) fn record_subdirectories(&self, id: NodeId) -> Result<()> {
        self.mover.record_subdirectories(id)
    }

    pub(super) fn relocate_records(&self, tenant_epoch: &TenantEpoch, most: usize) -> Result<()> {
        self.mover.relocate_records(tenant_epoch, most)
    }

    pub(super) fn advance_relocation(&self, tenant_epoch: &TenantEpoch, most: usize, turn: Turn) {
        self.mover.advance_relocation(tenant_epoch, most, turn)
    }

    pub(super) fn advance_relocations(&self, most: usize, turn: Turn) {
        self.mover.advance_relocations(most, turn)
    }

    pub(super) fn recover_renames(&self, tenant_epochs: &[Arc<TenantEpoch>]) -> Result<()> {
        self.mover.recover_renames(tenant_epochs)
    }

    pub(super) fn resume_renames(&self, tenant_epochs: &[Arc<TenantEpoch>]) -> Result<()> {
        self.mover.resume_renames(tenant_epochs)
    }

    pub(crate) fn tenant_attribute(&self, id: NodeId, name: &str) -> Result<Option<Vec<u8>>> {
        self.attributes.tenant_attribute(id, name)
    }

    pub(crate) fn set_tenant_attribute(&self, id: NodeId, name: &str, value: Option<&[u8]>) -> Result<()> {
        self.attributes.set_tenant_attribute(id, name, value)
    }

    pub(crate) fn keeps_directories(&self, tenant_dir: NodeId) -> Result<bool> {
        self.attributes.keeps_directories(tenant_dir)
    }

    pub(crate) fn set_keeps_directories(&self, tenant_dir: NodeId, keeps: bool) -> Result<()> {
        self.attributes.set_keeps_directories(tenant_dir, keeps)
    }

    pub(crate) fn change_attributes<T>(
        &self,
        id: NodeId,
        change: impl FnOnce(&File) -> Result<T>,
    ) -> Result<T> {
        self.attributes.change_attributes(id, change)
    }

    pub(crate) fn set_retention(&self, id: NodeId, seconds: u64) -> Result<()> {
        self.attributes.set_retention(id, seconds)
    }

    pub(crate) fn prolong_retention(
        &self,
        id: NodeId,
        seconds: u64,
        permit: impl FnOnce(&File, Attr) -> Result<()>,
    ) -> Result<bool> {
        self.attributes.prolong_retention(id, seconds, permit)
    }

    pub(super) fn change_value<T>(
        &self,
        id: NodeId,
        refusal: &'static str,
        change: impl FnOnce(&File, Record) -> Result<T>,
    ) -> Result<T> {
        self.attributes.change_value(id, refusal, change)
    }

    pub(crate) fn wait_for_publication(&self, id: NodeId) {
        self.attributes.wait_for_publication(id)
    }

    pub(crate) fn has_ttl(&self, id: NodeId) -> Result<bool> {
        self.attributes.has_ttl(id)
    }

    pub(super) fn check_pin(&self, id: NodeId, file: &File) -> Result<()> {
        self.attributes.check_pin(id, file)
    }

    pub(crate) fn set_key_attribute(
        &self,
        id: NodeId,
        attribute: (&str, &[u8]),
        mode: XattrMode,
    ) -> Result<()> {
        self.attributes.set_key_attribute(id, attribute, mode)
    }

    pub(crate) fn begin_edit_by(
        &self,
        id: NodeId,
        opener: Option<Opener>,
        reads: bool,
    ) -> Result<Option<(Arc<File>, Attr)>> {
        self.editor.begin_edit_by(id, opener, reads)
    }

    pub(super) fn edit(&self, id: NodeId, opener: Option<Opener>) -> Result<Option<(Arc<File>, Attr)>> {
        self.editor.edit(id, opener)
    }

    pub(super) fn end_edit_with(&self, id: NodeId, file: &File, passed: Option<Summed>) -> Result<()> {
        self.editor.end_edit_with(id, file, passed)
    }

    pub(super) fn start_watch(self: &Arc<Self>) -> Result<()> {
        self.watch.start_watch()
    }

    pub(crate) fn on_discarded(&self, cut_off: CutOff) {
        self.watch.on_discarded(cut_off)
    }

    pub(crate) fn sample_writes(self: &Arc<Self>) {
        self.watch.sample_writes()
    }

    pub(crate) fn hold_room(&self, staged: &mut Staged, attr: &Attr) -> Result<bool> {
        self.writer.hold_room(staged, attr)
    }

    pub(crate) fn lack_of_room(
        &self,
        tenant_epoch: &TenantEpoch,
        id: NodeId,
        attr: &Attr,
        old: Option<NodeId>,
    ) -> Option<Error> {
        self.writer.lack_of_room(tenant_epoch, id, attr, old)
    }

    pub(crate) fn stage_temporary(
        self: &Arc<Self>,
        parent: NodeId,
        name: &[u8],
        owner: Owner,
    ) -> Result<Staged> {
        self.writer.stage_temporary(parent, name, owner)
    }

    pub(crate) fn prepare_next_temporary(&self) {
        self.writer.prepare_next_temporary()
    }

    pub(crate) fn allocate_staged(
        self: &Arc<Self>,
        id: NodeId,
        file: &File,
        state: &StagedState,
        range: Allocation,
    ) -> Result<()> {
        self.writer.allocate_staged(id, file, state, range)
    }

    pub(super) fn target_of(&self, staged: &Staged) -> Result<(Key, Option<NodeId>)> {
        self.writer.target_of(staged)
    }

    pub(crate) fn stage_unnamed(self: &Arc<Self>, dir: NodeId, owner: Owner) -> Result<Staged> {
        self.writer.stage_unnamed(dir, owner)
    }

    pub(crate) fn name(
        &self,
        staged: &mut Staged,
        dir: NodeId,
        name: &[u8],
        client: Option<Opener>,
    ) -> Result<()> {
        self.writer.name(staged, dir, name, client)
    }

    pub(crate) fn prepare_to_link(&self, staged: &mut Staged, dir: NodeId, name: &[u8]) -> Result<()> {
        self.writer.prepare_to_link(staged, dir, name)
    }

    pub(crate) fn unname(&self, staged: &Staged) {
        self.writer.unname(staged)
    }

    pub(crate) fn check_declared_reserves(&self, file: &TenantsFile) -> Result<()> {
        self.tenants.check_declared_reserves(file)
    }

    pub(crate) fn differs_from(&self, file: &TenantsFile) -> Result<bool> {
        self.tenants.differs_from(file)
    }

    pub(crate) fn declare_tenants(&self, file: &TenantsFile, touched: &dyn Fn(&Tenant, bool)) -> Result<()> {
        self.tenants.declare_tenants(file, touched)
    }

    pub(super) fn make_tenant_as_declared(&self, name: &[u8], owner: Owner) -> Result<NodeId> {
        self.tenants.make_tenant_as_declared(name, owner)
    }

    pub(crate) fn note_declared(&self, file: &TenantsFile) {
        self.tenants.note_declared(file)
    }

    pub(crate) fn declared_limits(&self, tenant: &Tenant, stored: TenantLimits) -> Option<TenantLimits> {
        self.tenants.declared_limits(tenant, stored)
    }

    pub(super) fn set_first_limits(&self, tenant: &Tenant, wanted: TenantLimits) -> Result<()> {
        self.tenants.set_first_limits(tenant, wanted)
    }

    pub(super) fn load_tenants(&self) -> Result<()> {
        self.tenants.load_tenants()
    }

    pub(super) fn is_marked_as_waiting(&self, tenant: &Tenant, declared: &DeclaredSettings) -> bool {
        self.tenants.is_marked_as_waiting(tenant, declared)
    }

    pub(super) fn mark_as_waiting(&self, tenant: &Tenant, declared: Option<&DeclaredSettings>) {
        self.tenants.mark_as_waiting(tenant, declared)
    }

    pub(super) fn retry_misfits(&self) {
        self.tenants.retry_misfits()
    }

    pub(super) fn check_tenant_limits(&self, tenant: &Tenant, limits: TenantLimits) -> Result<()> {
        self.tenants.check_tenant_limits(tenant, limits)
    }

    pub(crate) fn set_quota(&self, quota: DiskAmount) -> Result<()> {
        self.tenants.set_quota(quota)
    }

    pub(super) fn rename_dir(&self, rename: &Rename<'_>) -> Result<Option<NodeId>> {
        self.namespace.rename_dir(rename)
    }

    pub(super) fn exchange_dir(&self, rename: &Rename<'_>, other: NodeId) -> Result<()> {
        self.namespace.exchange_dir(rename, other)
    }

    pub(crate) fn note_value_created(&self, tid: u32) {
        self.namespace.note_value_created(tid)
    }

    pub(crate) fn make_dir_for(
        self: &Arc<Self>,
        tid: u32,
        parent: NodeId,
        name: &[u8],
        owner: Owner,
    ) -> Result<NodeId> {
        self.namespace.make_dir_for(tid, parent, name, owner)
    }

    pub(crate) fn make_implied(&self, parent: NodeId, name: &[u8]) -> Result<NodeId> {
        self.namespace.make_implied(parent, name)
    }

    pub(super) fn is_ahead_of_clock(&self) -> bool {
        self.disk_check.is_ahead_of_clock()
    }

    pub(super) fn follow_clock(&self) -> Result<()> {
        self.disk_check.follow_clock()
    }

    pub(super) fn start_disk_check(self: &Arc<Self>) -> Result<()> {
        self.disk_check.start_disk_check()
    }

    pub(super) fn check_disk(&self, syncs: bool) {
        self.disk_check.check_disk(syncs)
    }

    pub(crate) fn await_probe(&self) -> bool {
        self.disk_check.await_probe()
    }

    pub(crate) fn require_parts(&self) -> Result<()> {
        self.disk_check.require_parts()
    }

    pub(super) fn drop_damaged_values(&self) -> Result<()> {
        self.disk_check.drop_damaged_values()
    }

    pub(crate) fn disk_status(&self) -> DiskStatus {
        self.disk_check.disk_status()
    }

    pub(crate) fn note_disk_error(&self, error: &Error) {
        self.disk_check.note_disk_error(error)
    }

    pub(crate) fn disk_errors(&self) -> Vec<(i32, u64)> {
        self.disk_check.disk_errors()
    }

    pub(crate) fn child_even_if_hidden(&self, parent: NodeId, name: &[u8]) -> Option<NodeId> {
        self.stand_in_state.child_even_if_hidden(parent, name)
    }

    pub(crate) fn may_search(&self, user: &User, dir: NodeId) -> bool {
        self.stand_in_state.may_search(user, dir)
    }

    pub(super) fn may_create(&self, user: &User, dir: NodeId) -> bool {
        self.stand_in_state.may_create(user, dir)
    }

    pub(crate) fn change_back(self: &Arc<Self>, stand_in: Option<&Store>, last: &Outline) -> Result<()> {
        self.stand_in_state.change_back(stand_in.map(|it| &*it.stand_in_state), last)
    }

    pub(super) fn describe(
        &self,
        id: NodeId,
        last: Option<&Directory>,
        reads_disk: bool,
    ) -> Result<Directory> {
        self.stand_in_state.describe(id, last, reads_disk)
    }

    pub(super) fn make_described(
        self: &Arc<Self>,
        parent: NodeId,
        name: &[u8],
        directory: &Directory,
    ) -> Result<NodeId> {
        self.stand_in_state.make_described(parent, name, directory)
    }

    pub(super) fn configure(&self, id: NodeId, directory: &Directory) -> Result<()> {
        self.stand_in_state.configure(id, directory)
    }

    pub(super) fn configure_permissions(&self, id: NodeId, directory: &Directory) -> Result<()> {
        self.stand_in_state.configure_permissions(id, directory)
    }

    pub(super) fn configure_limits(&self, id: NodeId, limits: TenantLimits) -> Result<()> {
        self.stand_in_state.configure_limits(id, limits)
    }

    pub(crate) fn raise_epochs(
        &self,
        removed: &Applied,
        baseline: &Baseline,
        heard: Generation,
    ) -> Result<()> {
        self.stand_in_state.raise_epochs(removed, baseline, heard)
    }

    pub(super) fn evict_unlisted(&self, opening: &OpeningStore) -> Result<()> {
        self.stand_in_state.evict_unlisted(opening)
    }

    pub(super) fn drop_superseded(&self, written: &KeysByTenant) -> Result<()> {
        self.stand_in_state.drop_superseded(written)
    }

    pub(super) fn carry_files(self: &Arc<Self>, stand_in: &Store, written: &KeysByTenant, alike: &Alike) {
        self.stand_in_state.carry_files(&stand_in.stand_in_state, written, alike)
    }

    pub(super) fn is_unevictable(&self, id: NodeId) -> bool {
        self.stand_in_state.is_unevictable(id)
    }

    pub(crate) fn stand_in_while_opening(
        &self,
        path: &Path,
        ledger: &LedgerSummary,
        has_attached: bool,
    ) -> Result<()> {
        self.stand_in_state.stand_in_while_opening(path, ledger, has_attached)
    }

    pub(crate) fn adopt_tenants(self: &Arc<Self>, outline: &Outline, is_new: bool) -> Result<()> {
        self.stand_in_state.adopt_tenants(outline, is_new)
    }

    pub(crate) fn adopt_outline(self: &Arc<Self>, outline: &Outline, is_new: bool) -> Result<()> {
        self.stand_in_state.adopt_outline(outline, is_new)
    }

    pub(super) fn note_origin(&self, id: NodeId) -> Result<()> {
        self.stand_in_state.note_origin(id)
    }

    pub(super) fn origin(&self, id: NodeId) -> Option<Directory> {
        self.stand_in_state.origin(id)
    }

    pub(crate) fn outline(&self, last: &Outline, reads_disk: bool) -> Outline {
        self.stand_in_state.outline(last, reads_disk)
    }

    pub(crate) fn save_outline(&self, outline: Option<&Outline>) -> Result<()> {
        self.stand_in_state.save_outline(outline)
    }

    pub(crate) fn clear_saved_outline(&self) -> Result<()> {
        self.stand_in_state.clear_saved_outline()
    }

    pub(super) fn continue_outline(self: &Arc<Self>, last: &Outline, is_blank: bool) {
        self.stand_in_state.continue_outline(last, is_blank)
    }

    pub(super) fn node_of_path(&self, path: &str) -> Option<NodeId> {
        self.stand_in_state.node_of_path(path)
    }

    pub(super) fn place_of_path(&self, path: &str) -> Option<(NodeId, Vec<u8>)> {
        self.stand_in_state.place_of_path(path)
    }

    pub(crate) fn learn_directory(self: &Arc<Self>, parent: NodeId, name: &[u8]) -> Result<()> {
        self.stand_in_state.learn_directory(parent, name)
    }

    pub(crate) fn recall_directory(self: &Arc<Self>, parent: NodeId, name: &[u8]) -> Result<()> {
        self.stand_in_state.recall_directory(parent, name)
    }

    pub(crate) fn protects(
        &self,
        dir: NodeId,
        name: &[u8],
        kind: RecordKind,
        who: impl FnOnce() -> Credentials,
    ) -> bool {
        self.stand_in_state.protects(dir, name, kind, who)
    }

    pub(crate) fn supersede_name(&self, dir: NodeId, name: &[u8]) -> Result<()> {
        self.stand_in_state.supersede_name(dir, name)
    }

    pub(super) fn scan_attached(
        &self,
        saved_rank: &(dyn Fn(Digest) -> SavedRank + Sync),
        progress: &mut dyn FnMut(&str, u64),
    ) -> Result<Scanned> {
        self.recovery.scan_attached(saved_rank, progress)
    }

    pub(super) fn count_scanned(&self, found: Scanned) -> Result<()> {
        self.recovery.count_scanned(found)
    }

    pub(super) fn attached_status(&self) -> Option<AttachedStatus> {
        self.recovery.attached_status()
    }

    pub(super) fn fill(&self, batches: Vec<Batch>) -> Result<()> {
        self.recovery.fill(batches)
    }

    pub(super) fn restore(
        &self,
        stop: Option<u128>,
        left: &mut Option<u64>,
        progress: &mut dyn FnMut(&str, u64),
    ) -> Option<Restored> {
        self.recovery.restore(stop, left, progress)
    }

    pub(super) fn head(&self, stop: u128) -> Head {
        self.recovery.head(stop)
    }

    pub(super) fn write_evidence(&self) -> Result<()> {
        self.recovery.write_evidence()
    }

    pub(super) fn read_evidence(&self) {
        self.recovery.read_evidence()
    }

    pub(super) fn resume_horizon(&self) -> Result<()> {
        self.recovery.resume_horizon()
    }

    pub(super) fn accept_file_length(&self, file: &File) -> Result<()> {
        self.recovery.accept_file_length(file)
    }

    pub(super) fn note_clean(&self) -> Result<()> {
        self.recovery.note_clean()
    }

    pub(super) fn read_order(&self) -> SavedOrder {
        self.recovery.read_order()
    }

    pub(super) fn write_order(&self) -> Result<()> {
        self.recovery.write_order()
    }

    pub(super) fn save_order_when_due(self: &Arc<Self>) {
        self.recovery.save_order_when_due()
    }

    pub(super) fn join_order_writer(&self) {
        self.recovery.join_order_writer()
    }

    pub(super) fn recover(
        &self,
        mark: Option<Mark>,
        progress: &mut dyn FnMut(&str, u64),
    ) -> Result<(Option<Undeleted>, Candidates)> {
        self.recovery.recover(mark, progress)
    }

    pub(crate) fn prepare_hand_over(&self) {
        self.recovery.prepare_hand_over()
    }

    pub(crate) fn note_hand_over(&self) {
        self.recovery.note_hand_over()
    }

    pub(super) fn write_stop(&self) -> Result<()> {
        self.recovery.write_stop()
    }

    pub(crate) fn check_against_disk(&self) -> Result<Vec<String>> {
        self.reporter.check_against_disk()
    }

    pub(crate) fn served(
        &self,
        status: &StoreStatus,
        counts: &[TenantCounts],
        is_of_tenant: bool,
    ) -> ServedReport {
        self.reporter.served(status, counts, is_of_tenant)
    }

    pub(crate) fn tenant_counts(&self, status: &StoreStatus) -> Vec<TenantCounts> {
        self.reporter.tenant_counts(status)
    }

    pub(crate) fn granted_bytes(&self) -> u64 {
        self.reporter.granted_bytes()
    }

    pub(crate) fn misfit_of(&self, line: &TenantStatus) -> Option<String> {
        self.reporter.misfit_of(line)
    }

    pub(crate) fn start_keeper(self: &Arc<Self>) -> Result<()> {
        self.keeper.start_keeper()
    }

    #[cfg(feature = "failpoints")]
    pub(crate) fn hasten_keeper(&self) {
        self.keeper.hasten_keeper()
    }

    pub(super) fn start(
        self: &Arc<Self>,
        stop: Option<Mark>,
        has_room: bool,
        progress: &mut dyn FnMut(&str, u64),
    ) -> Result<()> {
        self.lifecycle.start(stop, has_room, progress)
    }

    pub(crate) fn stop_keeper(&self) {
        self.lifecycle.stop_keeper()
    }
}
