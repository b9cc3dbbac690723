//! [`Store`], the facade of the engine. It builds the components, hands them out, and forwards the exported calls.

use std::fs::File;
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use crate::config::StoreSettings;
use crate::error::{Error, Result};
use crate::key::{Key, RecordKind, Tenant};
use crate::ledger::{Pending, StorageFile};
use crate::os::{Attr, RenameHow, Timespec, XattrMode};
use crate::scope::{Generation, Scope};
use crate::store::attributes::AttributeWriter;
use crate::store::attributes::change::SetAttr;
use crate::store::counters::Counters;
use crate::store::counting::shared::{HasCounters, SharedCounters};
use crate::store::disk::Disk;
use crate::store::disk::horizon::LastSyncTracker;
use crate::store::disk::owner::Owner;
use crate::store::disk_check::DiskCheck;
use crate::store::editing::ValueEditor;
use crate::store::epoch::home::TenantEpoch;
use crate::store::evict::Opener;
use crate::store::eviction::Evictor;
use crate::store::hits::HitCounter;
use crate::store::importing::Importer;
use crate::store::index::NodeId;
use crate::store::index::check::CheckedIndexLock;
use crate::store::index::listing::Listing;
use crate::store::index::open_nodes::OpenGuard;
use crate::store::keeper::BackgroundKeeper;
use crate::store::lifecycle::Lifecycle;
use crate::store::lifecycle::opening::mark_open_and_build_shared_parts;
use crate::store::lifetimes::KeyLifetimes;
use crate::store::metering::SpaceMeter;
use crate::store::moving::RecordMover;
use crate::store::namespace::NamespaceEditor;
use crate::store::open_writes::OpenWriteTable;
use crate::store::quotas::Quotas;
use crate::store::reading::ValueReader;
use crate::store::records::Records;
use crate::store::records::open::OpenValue;
use crate::store::records::tenant_limits::TenantLimits;
use crate::store::recovery::Recovery;
use crate::store::removal::Removing;
use crate::store::removal::remove::{ForgetNames, Removal, ScopeState};
use crate::store::report::errors::BackgroundErrorLog;
use crate::store::report::events::StoreEventChannels;
use crate::store::report::sizing::SharedHitRatioEstimator;
use crate::store::reporting::StatusReporter;
use crate::store::reporting::status::{SpaceReport, StoreStatus};
use crate::store::root::run_state::StartupRecoveryState;
use crate::store::root::store_root::StoreRoot;
use crate::store::space::SpaceAllocator;
use crate::store::space::growth::Allocation;
use crate::store::stand_in::StandInTransfer;
use crate::store::survivors::InheritedOpenFileTracker;
use crate::store::tenants::TenantEditor;
use crate::store::tree::KeyTree;
use crate::store::tree::nodes::{NodeAttr, NodeKeyAndRecordLocation};
use crate::store::write_watch::WriteWatch;
use crate::store::writing::ValueWriter;
use crate::store::writing::staged::Staged;
use crate::store::{Event, StoreDirectoryOutline};

/// An open store. Dropping it stops its threads, and the lock is released once they and every [`Staged`] have ended.
pub struct Store {
    lifecycle: Arc<Lifecycle>,
    keeper: Arc<BackgroundKeeper>,
    reporter: Arc<StatusReporter>,
    importer: Arc<Importer>,
    recovery: Arc<Recovery>,
    stand_in_state: Arc<StandInTransfer>,
    disk_check: Arc<DiskCheck>,
    namespace: Arc<NamespaceEditor>,
    tenants: Arc<TenantEditor>,
    writer: Arc<ValueWriter>,
    watch: Arc<WriteWatch>,
    survivors: Arc<InheritedOpenFileTracker>,
    editor: Arc<ValueEditor>,
    attributes: Arc<AttributeWriter>,
    mover: Arc<RecordMover>,
    reader: Arc<ValueReader>,
    hits: Arc<HitCounter>,
    tree: Arc<KeyTree>,
    removing: Arc<Removing>,
    capacity: Arc<SpaceAllocator>,
    evicting: Arc<Evictor>,
    lifetimes: Arc<KeyLifetimes>,
    meter: Arc<SpaceMeter>,
    quotas: Arc<Quotas>,
    records: Arc<Records>,
    disk: Arc<Disk>,
    horizon: Arc<LastSyncTracker>,
    #[cfg_attr(not(feature = "failpoints"), allow(dead_code, reason = "for tests and their census"))]
    index: Arc<CheckedIndexLock>,
    #[cfg_attr(not(feature = "failpoints"), allow(dead_code, reason = "for tests and their census"))]
    writes: Arc<OpenWriteTable>,
    events: Arc<StoreEventChannels>,
    errors: Arc<BackgroundErrorLog>,
    #[cfg_attr(not(feature = "failpoints"), allow(dead_code, reason = "for tests and their census"))]
    sizing: Arc<SharedHitRatioEstimator>,
    run_state: Arc<StartupRecoveryState>,
    settings: Arc<StoreSettings>,
    shared_counters: Arc<SharedCounters>,
    /// Counters since the store was opened.
    pub counters: Counters,
    /// The store's directory and its lock. Fields are dropped in order, so this one is last, to release the lock last.
    root: Arc<StoreRoot>,
}

tables!(Store { tenants, survivors, hits, removing, evicting, lifetimes, quotas, records, disk, index, writes, errors, sizing } except { lifecycle, keeper, reporter, importer, recovery, stand_in_state, disk_check, namespace, writer, watch, editor, attributes, mover, reader, tree, capacity, meter, horizon, settings, root });

impl std::fmt::Debug for Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Store({})", self.root.path.display())
    }
}

impl HasCounters for Store {
    fn counters(&self) -> &Counters {
        &self.counters
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        self.lifecycle.stop_periodic_threads();
        self.disk.join_read_ahead_thread();
    }
}

impl Store {
    /// Opens and recovers a store. The tenants in the scope of a `pending` removal are not scanned, and stay closed to
    /// clients until [`Store::open_scope`]. `progress` is called with a phase and a count.
    pub fn open(
        root: StoreRoot,
        settings: &StoreSettings,
        pending: &[Pending],
        progress: &mut dyn FnMut(&str, u64),
    ) -> Result<Arc<Store>> {
        let store = Store::open_without_background_work(root, settings, pending, progress)?;
        store.stand_in_state.take_over_from_stand_in_store(None, &StoreDirectoryOutline::default())?;
        store.removing.count_trash_bytes_from_before_start();
        store.keeper.start_keeper()?;
        Ok(store)
    }

    /// Like [`Store::open`], but nothing expires or is evicted in the background until `BackgroundKeeper::start_keeper`.
    /// After a crash, the trash is not counted until [`Store::collect_trash`].
    pub(crate) fn open_without_background_work(
        root: StoreRoot,
        settings: &StoreSettings,
        pending: &[Pending],
        progress: &mut dyn FnMut(&str, u64),
    ) -> Result<Arc<Store>> {
        let (base, opening) = mark_open_and_build_shared_parts(root, settings, pending)?;
        // Each component is given only components that were built before it.
        let records = Arc::new(Records::new(&base, opening.stopped_at, opening.attached));
        let quotas = Arc::new(Quotas::new(&base, &records, opening.quota, opening.disk_bytes));
        let meter = Arc::new(SpaceMeter::new(&base, &records, &quotas));
        let lifetimes = Arc::new(KeyLifetimes::new(&base, &records, &quotas, &meter)?);
        let evicting = Arc::new(Evictor::new(&base, &records, &quotas, &meter, &lifetimes));
        let capacity = Arc::new(SpaceAllocator::new(&base, &records, &quotas, &meter, &evicting));
        let removing = Arc::new(Removing::new(&base, &records, &quotas, &meter, pending));
        let tree = Arc::new(KeyTree::new(&base, &records, &lifetimes));
        let hits = Arc::new(HitCounter::new(&base, &quotas));
        let reader = Arc::new(ValueReader::new(&base, &records, &lifetimes, &tree, &hits));
        let mover = Arc::new(RecordMover::new(&base, &records, &quotas, &capacity, &removing, &reader));
        let attributes =
            Arc::new(AttributeWriter::new(&base, &records, &quotas, &meter, &lifetimes, &capacity, &mover));
        let editor = Arc::new(ValueEditor::new(
            &base,
            &records,
            &meter,
            &lifetimes,
            &capacity,
            &hits,
            &reader,
            &mover,
            &attributes,
        ));
        let survivors = Arc::new(InheritedOpenFileTracker::new(
            &base,
            &records,
            &meter,
            &evicting,
            &capacity,
            &attributes,
            &editor,
        )?);
        let watch = Arc::new(WriteWatch::new(&base, &quotas, &meter, &capacity, &attributes, &survivors));
        let writer = Arc::new(ValueWriter::new(
            &base, &records, &quotas, &meter, &lifetimes, &evicting, &capacity, &tree, &hits, &reader,
            &mover, &editor, &survivors, &watch,
        ));
        let tenants = Arc::new(TenantEditor::new(
            &base,
            &records,
            &quotas,
            &lifetimes,
            &evicting,
            &removing,
            &tree,
            &attributes,
        ));
        let namespace = Arc::new(NamespaceEditor::new(
            &base,
            &records,
            &quotas,
            &meter,
            &evicting,
            &hits,
            &mover,
            &attributes,
            &writer,
            &tenants,
        ));
        let disk_check = Arc::new(DiskCheck::new(&base, &records, &capacity, &removing, &tree, &attributes));
        let stand_in_state = Arc::new(StandInTransfer::new(
            &base,
            &records,
            &quotas,
            &lifetimes,
            &removing,
            &tree,
            &reader,
            &attributes,
            &writer,
            &tenants,
            &namespace,
            &disk_check,
        ));
        let recovery =
            Arc::new(Recovery::new(&base, &records, &lifetimes, &removing, &mover, &survivors, &tenants));
        let importer =
            Arc::new(Importer::new(&base, &records, &quotas, &removing, &tree, &reader, &writer, &tenants));
        let reporter = Arc::new(StatusReporter::new(
            &base,
            &records,
            &quotas,
            &meter,
            &removing,
            &hits,
            &watch,
            &disk_check,
            &recovery,
        ));
        let keeper = Arc::new(BackgroundKeeper::new(
            &base, &records, &quotas, &meter, &lifetimes, &evicting, &removing, &mover, &survivors, &tenants,
            &recovery,
        ));
        let lifecycle = Arc::new(Lifecycle::new(
            &base,
            &records,
            &quotas,
            &meter,
            &lifetimes,
            &capacity,
            &removing,
            &mover,
            &survivors,
            &watch,
            &tenants,
            &disk_check,
            &recovery,
        ));
        let store = Arc::new(Store {
            lifecycle,
            keeper,
            reporter,
            importer,
            recovery,
            stand_in_state,
            disk_check,
            namespace,
            tenants,
            writer,
            watch,
            survivors,
            editor,
            attributes,
            mover,
            reader,
            hits,
            tree,
            removing,
            capacity,
            evicting,
            lifetimes,
            meter,
            quotas,
            records,
            disk: base.disk,
            horizon: base.horizon,
            index: base.index,
            writes: base.writes,
            events: base.events,
            errors: base.errors,
            sizing: base.sizing,
            run_state: base.run_state,
            settings: base.settings,
            shared_counters: base.counters,
            counters: Counters::starting_now(),
            root: base.root,
        });
        store.shared_counters.set_owner(&store);
        store.lifecycle.start(opening.stop, opening.has_room, progress)?;
        Ok(store)
    }
}

/// Accessors for the store's components, for the code of this crate.
impl Store {
    pub(crate) fn records(&self) -> &Arc<Records> {
        &self.records
    }

    pub(crate) fn quotas(&self) -> &Arc<Quotas> {
        &self.quotas
    }

    #[cfg(test)]
    pub(crate) fn meter(&self) -> &Arc<SpaceMeter> {
        &self.meter
    }

    pub(crate) fn lifetimes(&self) -> &Arc<KeyLifetimes> {
        &self.lifetimes
    }

    pub(crate) fn evictor(&self) -> &Arc<Evictor> {
        &self.evicting
    }

    pub(crate) fn space_allocator(&self) -> &Arc<SpaceAllocator> {
        &self.capacity
    }

    pub(crate) fn removal_component(&self) -> &Arc<Removing> {
        &self.removing
    }

    pub(crate) fn tree(&self) -> &Arc<KeyTree> {
        &self.tree
    }

    pub(crate) fn hits(&self) -> &Arc<HitCounter> {
        &self.hits
    }

    pub(crate) fn reader(&self) -> &Arc<ValueReader> {
        &self.reader
    }

    pub(crate) fn mover(&self) -> &Arc<RecordMover> {
        &self.mover
    }

    pub(crate) fn attributes(&self) -> &Arc<AttributeWriter> {
        &self.attributes
    }

    pub(crate) fn editor(&self) -> &Arc<ValueEditor> {
        &self.editor
    }

    pub(crate) fn survivors(&self) -> &Arc<InheritedOpenFileTracker> {
        &self.survivors
    }

    pub(crate) fn write_watch(&self) -> &Arc<WriteWatch> {
        &self.watch
    }

    pub(crate) fn writer(&self) -> &Arc<ValueWriter> {
        &self.writer
    }

    pub(crate) fn tenants(&self) -> &Arc<TenantEditor> {
        &self.tenants
    }

    pub(crate) fn namespace(&self) -> &Arc<NamespaceEditor> {
        &self.namespace
    }

    pub(crate) fn disk_check(&self) -> &Arc<DiskCheck> {
        &self.disk_check
    }

    pub(crate) fn stand_in_transfer(&self) -> &Arc<StandInTransfer> {
        &self.stand_in_state
    }

    pub(crate) fn recovery(&self) -> &Arc<Recovery> {
        &self.recovery
    }

    pub(crate) fn importer(&self) -> &Arc<Importer> {
        &self.importer
    }

    pub(crate) fn reporter(&self) -> &Arc<StatusReporter> {
        &self.reporter
    }

    pub(crate) fn periodic_task_runner(&self) -> &Arc<BackgroundKeeper> {
        &self.keeper
    }

    pub(crate) fn lifecycle(&self) -> &Arc<Lifecycle> {
        &self.lifecycle
    }

    pub(crate) fn disk(&self) -> &Arc<Disk> {
        &self.disk
    }

    pub(crate) fn last_sync_tracker(&self) -> &Arc<LastSyncTracker> {
        &self.horizon
    }

    #[cfg(test)]
    pub(crate) fn index(&self) -> &Arc<CheckedIndexLock> {
        &self.index
    }

    #[cfg(test)]
    pub(crate) fn writes(&self) -> &Arc<OpenWriteTable> {
        &self.writes
    }

    pub(crate) fn events(&self) -> &Arc<StoreEventChannels> {
        &self.events
    }

    pub(crate) fn errors(&self) -> &Arc<BackgroundErrorLog> {
        &self.errors
    }

    pub(crate) fn run_state(&self) -> &Arc<StartupRecoveryState> {
        &self.run_state
    }

    pub(crate) fn shared_counters(&self) -> &Arc<SharedCounters> {
        &self.shared_counters
    }

    pub(crate) fn shared_settings(&self) -> &Arc<StoreSettings> {
        &self.settings
    }

    pub(crate) fn root(&self) -> &Arc<StoreRoot> {
        &self.root
    }
}

/// The exported calls. Each forwards to one of the store's components.
impl Store {
    /// The store's directory.
    pub fn path(&self) -> &Path {
        &self.root.path
    }

    /// Returns whether the store's filesystem may be stacked on another one, as overlayfs is.
    pub fn is_stacked(&self) -> bool {
        self.disk.may_be_on_stacked_filesystem()
    }

    /// The store's file of its persistent identity and of the removals that it has applied.
    pub fn storage(&self) -> &Arc<StorageFile> {
        &self.root.storage
    }

    /// The settings that the store was opened with.
    pub fn settings(&self) -> &StoreSettings {
        &self.settings
    }

    /// Subscribes to the store's future events, with which the mount invalidates the kernel's caches.
    pub fn subscribe(&self) -> mpsc::Receiver<Event> {
        self.events.subscribe()
    }

    /// Checks, before a removal, that everything below a tenant's directory belongs to that tenant.
    ///
    /// A removal of all tenants needs no proof of ownership, and like any removal it deletes only records. For that
    /// scope, this checks only that every place known to hold values has a format that fencefs can clear.
    ///
    /// # Errors
    /// [`UnprovenOwnership`](crate::error::Kind::UnprovenOwnership) or
    /// [`UnsupportedCleanup`](crate::error::Kind::UnsupportedCleanup), with the path;
    /// [`UnknownTenant`](crate::error::Kind::UnknownTenant).
    pub fn prove_ownership(&self, scope: &Scope) -> Result<()> {
        self.removing.prove_scope_ownership(scope)
    }

    /// Accepts a removal: hides every key in its scope, both at its path and in `by-key`, and makes changes in the scope
    /// wait until the removal ends. Nothing is deleted yet.
    ///
    /// The keys are hidden by a flag on each tenant (`Index::is_hidden_by_removal`), so the call cannot fail.
    /// It visits every key of the scope, unless the kernel can drop all its cached names at once.
    pub fn accept_removal(&self, removal: &Removal) {
        self.removing.accept_removal(removal)
    }

    /// Returns whether this removal, or a later one of its scope, is accepted and unfinished.
    pub fn has_accepted(&self, removal: &Removal) -> bool {
        self.removing.has_accepted(removal)
    }

    /// Sets the callback that invalidates cached names when a removal is accepted.
    pub fn on_accepted(&self, forget_names: ForgetNames) {
        self.removing.set_removal_accepted_callback(forget_names)
    }

    /// Makes one attempt to carry out a removal. The call may be repeated, even after a restart. The removal's tenants
    /// stay closed to clients until [`Store::open_scope`].
    ///
    /// # Errors
    /// Any disk error, with the path; the scope then stays closed and its usage counted.
    /// [`Busy`](crate::error::Kind::Busy) if the store is being closed.
    pub fn remove(&self, removal: &Removal) -> Result<()> {
        self.removing.remove(removal)
    }

    /// Lets clients use a scope's tenants again, under their new epoch. Call it once the removal is acknowledged. The
    /// scope stays closed if a later removal of it is unfinished.
    pub fn open_scope(&self, scope: &Scope, generation: Generation) -> Result<()> {
        self.removing.open_scope(scope, generation)
    }

    /// Records in the status that an attempt at a removal failed. The scope counts as closed until the removal succeeds,
    /// even if the attempt failed before it closed the scope to clients.
    pub fn note_removal_failed(&self, scope: &Scope, generation: Generation, error: &Error) {
        self.removing.note_removal_failed(scope, generation, error)
    }

    /// The scopes that unfinished removals keep closed, each with its state.
    pub fn closed_scopes(&self) -> Vec<(Scope, ScopeState)> {
        self.removing.closed_scopes()
    }

    /// The state of a scope that a removal keeps closed; `None` if the scope is open.
    pub fn scope_state(&self, scope: &Scope) -> Option<ScopeState> {
        self.removing.scope_state(scope)
    }

    /// The number of records that the removal of this scope and generation has deleted so far.
    pub fn removed_records(&self, scope: &Scope, generation: Generation) -> u64 {
        self.removing.deleted_record_count(scope, generation)
    }

    /// Deletes the files in the trash, and returns whether there were any. Removals that were interrupted, or that only
    /// hide their keys, leave such files. The trash of an unfinished removal is skipped, because that removal deletes it.
    pub fn collect_trash(&self) -> Result<bool> {
        self.removing.empty_trash()
    }

    /// Makes removals and other long walks stop early, because the store is about to be closed.
    pub fn stop_removals(&self) {
        self.removing.stop_removals()
    }

    /// Returns whether [`Store::stop_removals`] was called.
    pub fn is_stopping(&self) -> bool {
        self.removing.are_long_walks_told_to_stop()
    }

    /// Evicts until usage is at most `percent` of the quota, for the control file's `evict`. Returns the
    /// number of evicted keys.
    pub fn evict_to_percent(&self, percent: u8) -> u64 {
        self.evicting.evict_to_percent(percent)
    }

    /// Checks that there is room for a staged value to grow to `bytes`.
    #[deprecated(note = "the store checks the room for a staged value itself")]
    pub fn room_to_stage(&self, bytes: u64) -> Result<()> {
        self.capacity.check_staged_size_publishable(bytes)
    }

    /// Checks that there is room for a value that is edited in place to grow to offset `end`. If there is no room, the
    /// call fails, and a value that would outgrow the quota is evicted.
    pub fn room_to_edit(&self, id: NodeId, file: &File, end: u64) -> Result<()> {
        self.capacity.check_edit_growth_or_evict_value(id, file, 0..end, false)
    }

    /// Checks that a value has survived being edited in place. If an edit made the value outgrow the quota, evicts the
    /// value and fails with [`NoSpace`](crate::error::Kind::NoSpace).
    pub fn keeps_edit(&self, id: NodeId) -> Result<()> {
        self.capacity.require_edited_value_within_quota(id)
    }

    /// Returns whether a node's tenant never evicts, so that [`Store::grant`] must reserve space before its file grows.
    pub fn needs_grant(&self, id: NodeId) -> bool {
        self.capacity.must_reserve_before_growth(id)
    }

    /// Promises disk space to a file that is open for writing: enough to reach offset `end`, or the file's current length
    /// if that is more. Returns whether a grant was made: only tenants that never evict need grants.
    ///
    /// # Errors
    /// [`TenantQuota`](crate::error::Kind::TenantQuota); [`NoSpace`](crate::error::Kind::NoSpace) if the
    /// store or its disk has no room.
    pub fn grant(&self, id: NodeId, file: &File, end: u64) -> Result<bool> {
        self.capacity.grant_space_up_to_offset(id, file, end)
    }

    /// Calls `truncate` to set the length of a file that is open for writing. In a tenant that never evicts, also adjusts
    /// the space that is reserved for the file.
    pub fn resize(
        &self,
        id: NodeId,
        file: &File,
        size_bytes: u64,
        truncate: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        self.capacity.truncate_and_adjust_space_grant(id, file, size_bytes, truncate)
    }

    /// The store's quota in bytes.
    pub fn quota_bytes(&self) -> u64 {
        self.quotas.quota_bytes()
    }

    /// The most bytes that one value may allocate, which is as much as eviction can free.
    #[deprecated(note = "the store refuses a larger value itself; see `Store::quota_bytes`")]
    pub fn largest_value_bytes(&self) -> u64 {
        self.meter.max_allowed_value_bytes()
    }

    /// Returns whether keys would have to be evicted before another `bytes` can be published.
    pub fn must_evict_for(&self, bytes: u64) -> bool {
        self.quotas.must_evict_for(bytes)
    }

    /// Updates usage with the blocks that a published value occupies now.
    pub fn recount(&self, id: NodeId, file: &File) -> Result<()> {
        self.meter.recount(id, file)
    }

    /// The time at which a linked value expires; `None` if it has no time to live.
    pub fn deadline(&self, id: NodeId) -> Option<Timespec> {
        self.lifetimes.expiry_deadline(id)
    }

    /// The time until a linked value expires; `None` if it has no time to live.
    pub fn time_left(&self, id: NodeId) -> Option<Duration> {
        self.lifetimes.time_until_expiry(id)
    }

    /// Returns whether a linked value has expired. Lookups miss such a value until a background thread deletes it.
    pub fn has_expired(&self, id: NodeId) -> bool {
        self.lifetimes.has_expired(id)
    }

    /// Sets or clears the time to live on a file that is staged or already unlinked. Returns whether the file had its own
    /// time to live before.
    pub fn set_ttl_of(&self, file: &File, seconds: Option<u64>) -> Result<bool> {
        self.lifetimes.set_ttl_of_staged_or_unlinked(file, seconds)
    }

    /// Returns the allocated bytes, the number of keys and the quota of one tenant, or of the whole store for
    /// `None`.
    pub fn usage(&self, tenant: Option<&Tenant>) -> (u64, u64, u64) {
        self.quotas.usage(tenant)
    }

    /// Finds the node of a key: a value, or the directory with that path.
    pub fn find_key(&self, tenant: &Tenant, key: &Key) -> Result<Option<NodeId>> {
        self.records.find_key(tenant, key)
    }

    /// Returns whether a linked value is served from the attached legacy directory, and not from a record of the store.
    pub fn is_attached(&self, id: NodeId) -> bool {
        self.records.is_in_legacy_directory(id)
    }

    /// Finds the entry `name` of a directory, without counting a reference to it.
    pub fn child(&self, parent: NodeId, name: &[u8]) -> Option<NodeId> {
        self.records.child(parent, name)
    }

    /// A node's parent directory and name; for an unlinked node, the last ones that it had.
    pub fn last_place(&self, id: NodeId) -> Result<(NodeId, Box<[u8]>)> {
        self.records.last_parent_and_name(id)
    }

    /// Returns whether a node, linked or not, is a directory.
    pub fn is_directory(&self, id: NodeId) -> bool {
        self.records.is_directory(id)
    }

    /// Returns whether a node is the top directory of a tenant.
    pub fn is_tenant_dir(&self, id: NodeId) -> bool {
        self.records.is_tenant_dir(id)
    }

    /// The current epoch of a tenant, with its directory and the fence that blocks changes during a removal.
    pub fn home(&self, tenant: &Tenant) -> Result<Arc<TenantEpoch>> {
        self.records.tenant_epoch(tenant)
    }

    /// The current epoch of a node's tenant, with its directory and the fence that blocks changes during a removal.
    pub fn home_of(&self, id: NodeId) -> Result<Arc<TenantEpoch>> {
        self.records.tenant_epoch_of(id)
    }

    /// Returns whether a linked node is pinned against eviction with no deadline.
    pub fn is_pinned(&self, id: NodeId) -> bool {
        self.records.is_pinned(id)
    }

    /// Returns whether a completely written value must be synced before it is published.
    pub fn syncs(&self, file: &File) -> Result<bool> {
        self.horizon.must_sync_before_publishing(file)
    }

    /// Returns whether a file created at about the time `created` would have to be synced before it is published. This
    /// predicts [`Store::syncs`] without a system call.
    pub fn is_behind_horizon(&self, created: Timespec) -> bool {
        self.horizon.predicts_sync_before_publishing(created)
    }

    /// Syncs the store's filesystem and records the time of that sync, for an fsync of a directory. Callers that arrive
    /// during a sync share the next one.
    pub fn sync_names(&self) -> Result<()> {
        self.horizon.sync_filesystem_and_save_time()
    }

    /// The longest key that a tenant can have here, in bytes.
    #[deprecated(note = "use `Store::longest_name`")]
    pub fn longest_key(&self, tenant: &Tenant) -> usize {
        self.disk.max_key_bytes(tenant)
    }

    /// Returns whether any record of the store may have an ACL. If not, permission checks need not read ACLs.
    pub fn has_acls(&self) -> bool {
        self.disk.has_acls()
    }

    /// Notes that records of the store may have ACLs from now on. The note persists across restarts.
    pub fn note_acls(&self) {
        self.disk.mark_store_as_having_acls();
    }

    /// Records a background error, which the status shows as the last error.
    pub fn note_error(&self, sentence: String) {
        self.errors.note_error(sentence)
    }

    /// Records the result of a recurring task. The status shows a failure until the task next succeeds.
    /// `what` begins the message, as in "cannot ...".
    pub fn note_work<T>(&self, what: &'static str, done: &Result<T>) {
        self.errors.note_task_outcome(what, done)
    }

    /// Returns whether readdir cookies given out before the store's last stop are still valid, which is so if the index
    /// was loaded from a checkpoint. The root directory's cookies never survive a stop.
    pub fn keeps_cookies(&self) -> bool {
        self.tree.are_old_readdir_cookies_valid()
    }

    /// Returns a value's readdir cookie. A staged value is assigned the cookie that it will have once published.
    pub fn place_in_listing(&self, id: NodeId) -> Result<u64> {
        self.tree.readdir_cookie_of(id)
    }

    /// Lists up to `max` entries of `dir` after `cookie`.
    pub fn list(&self, dir: NodeId, cookie: u64, max: usize) -> Result<Listing> {
        self.tree.list(dir, cookie, max)
    }

    /// The longest name that can be created in a directory, in bytes. For the root, the longest key of the
    /// default tenant.
    pub fn longest_name(&self, dir: NodeId) -> usize {
        self.tree.max_name_bytes_in_directory(dir)
    }

    /// The attributes of a linked node, or of a deleted directory that is still open. `None` if the node is
    /// gone or has expired.
    pub fn attr(&self, id: NodeId) -> Result<Option<NodeAttr>> {
        self.tree.attr(id)
    }

    /// The parent directory and name of a linked node.
    pub fn place(&self, id: NodeId) -> Result<(NodeId, Box<[u8]>)> {
        self.tree.parent_and_name(id)
    }

    /// Finds the node that has replaced the unlinked node `id`. A replacement of another kind is ignored, because
    /// the kernel treats an inode whose file type changes as bad.
    pub fn successor(&self, id: NodeId) -> Option<NodeId> {
        self.tree.replacing_node_of_same_kind(id)
    }

    /// Finds the value that has overwritten this one, which clients see as the same file. `None` if there is
    /// none, or it is unlinked too.
    pub fn overwritten_by(&self, id: NodeId) -> Option<NodeId> {
        self.tree.value_that_overwrote(id)
    }

    /// Returns whether a node is still in the index, because it has a name or is still referenced.
    pub fn exists(&self, id: NodeId) -> bool {
        self.tree.exists(id)
    }

    /// Protects an open, empty value from eviction until a matching [`Store::let_go`]. Returns whether the
    /// value still has its name.
    pub fn hold(&self, id: NodeId) -> bool {
        self.tree.protect_empty_value_from_eviction(id)
    }

    /// Ends one [`Store::hold`].
    pub fn let_go(&self, id: NodeId) {
        self.tree.end_eviction_protection(id)
    }

    /// Returns whether a node still has its name.
    pub fn is_named(&self, id: NodeId) -> bool {
        self.tree.is_visible_or_staged_in_directory(id)
    }

    /// Returns whether a node is a value that has not been published.
    pub fn is_pending(&self, id: NodeId) -> bool {
        self.tree.is_unpublished_value(id)
    }

    /// Updates a directory's times when a value is created in it. This cannot wait for the publication: the kernel
    /// rereads the times after the create, but not after the publication.
    pub fn note_create(&self, dir: NodeId) {
        self.tree.update_dir_times_for_create(dir)
    }

    /// The tenant and key of a node, and the location of its record.
    pub fn identity(&self, id: NodeId) -> Result<NodeKeyAndRecordLocation> {
        self.tree.tenant_key_and_record_location(id)
    }

    /// Counts a reference to a node, to be given back with [`Store::release`].
    pub fn retain(&self, id: NodeId) -> Result<()> {
        self.tree.add_reference(id)
    }

    /// Adds so many references to a node that it is never freed. Used when the kernel's real count is
    /// unknown.
    pub fn retain_for_good(&self, id: NodeId) -> Result<()> {
        self.tree.add_permanent_references(id)
    }

    /// Returns whether there are references to a node.
    pub fn is_referred_to(&self, id: NodeId) -> bool {
        self.tree.has_nonzero_refcount(id)
    }

    /// Releases `n` references to a node.
    pub fn release(&self, id: NodeId, n: u64) {
        self.tree.release_references(id, n)
    }

    /// Returns whether `dir` is the parent directory of a node.
    pub fn stands_in(&self, id: NodeId, dir: NodeId) -> bool {
        self.tree.is_entry_of(id, dir)
    }

    /// A linked node's parent directory.
    pub fn parent(&self, id: NodeId) -> Result<NodeId> {
        self.tree.parent(id)
    }

    /// Returns whether a name that a lookup did not find is really absent, rather than expired or hidden by a removal.
    /// An expired or hidden name can reappear without the kernel being told, so the kernel must not cache it as
    /// missing.
    pub fn is_absent(&self, parent: NodeId, name: &[u8]) -> bool {
        self.tree.is_absent_rather_than_hidden(parent, name)
    }

    /// The directory and name that a key has, or would have if it existed.
    pub fn place_of_key(&self, tenant: &Tenant, key: &Key) -> Result<(NodeId, Box<[u8]>)> {
        self.tree.parent_and_name_of_key(tenant, key)
    }

    /// The directory node that holds those keys of a tenant that no path can name.
    pub fn unspelled(&self, tenant: &Tenant) -> Result<NodeId> {
        self.tree.directory_for_non_path_keys(tenant)
    }

    /// The directory whose owner and mode control access to `dir`. That is `dir` itself, except for the directory of the
    /// keys that no path can name, where it is the tenant's directory.
    pub fn governing(&self, dir: NodeId) -> NodeId {
        self.tree.access_controlling_directory(dir)
    }

    /// Returns whether a node still exists but is hidden by a removal.
    pub fn is_hidden(&self, id: NodeId) -> bool {
        self.tree.is_hidden_by_removal(id)
    }

    /// Checks the index's totals and links, and returns a sentence for each inconsistency. Other operations go
    /// on meanwhile.
    pub fn check(&self) -> Vec<String> {
        self.tree.check_index_consistency()
    }

    /// Counts a node's file as open until the returned guard is dropped.
    pub fn keep_open(self: &Arc<Self>, id: NodeId) -> OpenGuard {
        self.tree.count_as_open(id)
    }

    /// The directory node of a tenant.
    pub fn tenant_node(&self, tenant: &Tenant) -> Result<NodeId> {
        self.tree.tenant_node(tenant)
    }

    /// Finds the tenant whose directory node has this slot of the index.
    pub fn tenant_in_slot(&self, slot: u32) -> Result<Tenant> {
        self.tree.tenant_of_directory_slot(slot)
    }

    /// Finds the directory node of a tenant by its slot in the index.
    pub fn node_in_slot(&self, slot: u32) -> Result<NodeId> {
        self.tree.tenant_node_in_slot(slot)
    }

    /// A tenant's own limits.
    pub fn tenant_limits(&self, tenant: &Tenant) -> Result<TenantLimits> {
        self.tree.tenant_limits(tenant)
    }

    /// Counts a miss for the tenant of a directory. A missing name in the root is a tenant, not a key, and is
    /// not counted.
    #[deprecated(note = "the mount counts misses itself")]
    pub fn count_miss(&self, dir: NodeId) {
        self.hits.count_miss(dir)
    }

    /// Records a use of a linked value in the eviction order, and counts a hit. Adds nothing to the tenant's bytes
    /// read.
    pub fn touch(&self, id: NodeId, opener: Option<Opener>) {
        self.hits.record_use_and_count_hit(id, opener)
    }

    /// Opens and validates a value for reading, and counts a use and a hit. `None` if the key is gone or has
    /// expired.
    pub fn open_value(&self, id: NodeId, opener: Option<Opener>) -> Result<Option<OpenValue>> {
        self.reader.open_value(id, opener)
    }

    /// Returns whether changing this node is likely to block, because its record is not in the kernel's cache or
    /// another thread holds its key's lock.
    pub fn is_cold(&self, id: NodeId) -> bool {
        self.reader.is_change_likely_to_block(id)
    }

    /// Returns whether the next open of a value must first read all of it: to verify its checksum or, for a writer, to copy
    /// it out of the attached legacy directory.
    pub fn prepares_first(&self, id: NodeId, writes: bool) -> bool {
        self.reader.must_read_whole_value_before_open(id, writes)
    }

    /// The target of a symbolic link.
    pub fn read_link(&self, id: NodeId) -> Result<Vec<u8>> {
        self.reader.read_link(id)
    }

    /// Lists all values below the directory `at`, starting with the one that would be evicted last. If `at` is a
    /// value, lists only that value.
    pub fn hottest(&self, at: NodeId) -> Vec<NodeId> {
        self.reader.values_hottest_first(at)
    }

    /// Opens a value without counting a hit or a use. `None` if it is gone.
    pub fn open_uncounted(&self, id: NodeId) -> Result<Option<OpenValue>> {
        self.reader.open_uncounted(id)
    }

    /// Returns whether records get a checksum.
    pub fn keeps_checksums(&self) -> bool {
        self.reader.keeps_checksums()
    }

    /// Notes that a value may change without the daemon's knowledge, as through a writable mapping. Its
    /// record never gets a checksum.
    pub fn note_unseen(&self, id: NodeId) {
        self.reader.disable_checksum_for_value(id)
    }

    /// Returns whether the next use of a value must first verify its checksum, which reads all of it and may
    /// take long.
    pub fn verifies_first(&self, id: NodeId) -> bool {
        self.reader.needs_verification_before_use(id)
    }

    /// Copies a value from the attached legacy directory into a record of the store. Does nothing if the node is gone
    /// or its value is not in that directory.
    pub fn migrate(&self, id: NodeId) -> Result<()> {
        self.mover.copy_mooncake_value_into_store(id)
    }

    /// Changes attributes of a linked node.
    pub fn set_attr(&self, id: NodeId, set: &SetAttr) -> Result<()> {
        self.attributes.set_attr(id, set)
    }

    /// Opens the file that stores a linked node's mode, owner, times and extended attributes. `None` for the root
    /// and for tenant directories.
    pub fn attribute_file(&self, id: NodeId) -> Result<Option<File>> {
        self.attributes.open_record_for_attributes(id)
    }

    /// Durably pins a linked value against eviction with no deadline, or ends both its pin and any timed protection.
    pub fn set_pinned(&self, id: NodeId, pinned: bool) -> Result<()> {
        self.attributes.set_pinned(id, pinned)
    }

    /// Durably sets the time to live of a linked value. With `None`, the tenant's time to live applies to it.
    /// Returns whether the value had a time to live of its own before.
    pub fn set_ttl(&self, id: NodeId, seconds: Option<u64>) -> Result<bool> {
        self.attributes.set_ttl(id, seconds)
    }

    /// Sets an extended attribute on the record of a linked node. Reserves space for it first, and counts
    /// that space afterwards.
    pub fn set_attribute(
        &self,
        id: NodeId,
        file: &File,
        attribute: (&str, &[u8]),
        mode: XattrMode,
    ) -> Result<()> {
        self.attributes.set_xattr_on_open_record(id, file, attribute, mode)
    }

    /// Writes an extended attribute to a file, without updating the store's usage. Fails with
    /// [`AttributesFull`](crate::error::Kind::AttributesFull) if the disk has room but the file cannot hold any more
    /// attribute data.
    pub fn write_attribute(&self, file: &File, attribute: (&str, &[u8]), mode: XattrMode) -> Result<()> {
        self.attributes.write_xattr_without_accounting(file, attribute, mode)
    }

    /// fsync of a published value, or fdatasync with `data_only`. The value then survives a power loss, and
    /// the next start trusts it.
    pub fn sync_value(&self, id: NodeId, file: &File, data_only: bool) -> Result<()> {
        self.attributes.sync_value(id, file, data_only)
    }

    /// Opens a value to edit it in place; `None` when the key is gone. Ends with [`Store::end_edit`].
    pub fn begin_edit(&self, id: NodeId) -> Result<Option<(Arc<File>, Attr)>> {
        self.editor.begin_edit(id)
    }

    /// Ends one edit in place. When the last editor finishes, the record's length and checksum are stored and usage
    /// is updated, unless the key is gone.
    pub fn end_edit(&self, id: NodeId, file: &File) -> Result<()> {
        self.editor.end_edit(id, file)
    }

    /// Truncates or extends a linked value that the caller has not opened, as truncate(2) does. Begins and ends an
    /// edit in place for this.
    pub fn truncate(&self, id: NodeId, size_bytes: u64) -> Result<()> {
        self.editor.truncate(id, size_bytes)
    }

    /// Checks the limits when a value that was edited in place is closed. Fails with [`NoSpace`](crate::error::Kind::NoSpace) or
    /// [`TenantQuota`](crate::error::Kind::TenantQuota) if the value has outgrown a quota. Such a value is deleted, now or
    /// at its last close.
    pub fn closes_edit(&self, id: NodeId, file: &File) -> Result<()> {
        self.editor.enforce_limits_at_edit_close(id, file)
    }

    /// Flags an unlinked value as being edited before its length changes, so that [`is_sound`](super::is_sound) does not take
    /// the change for damage.
    pub fn flag_nameless(&self, file: &File) -> Result<()> {
        self.editor.flag_unlinked_value_as_edited(file)
    }

    /// Begins an edit in place of an unlinked value, whose growth is then watched like that of any edited value. End it
    /// with [`Store::end_edit`].
    pub fn begin_nameless_edit(&self, id: NodeId, file: &Arc<File>) -> Result<()> {
        self.editor.begin_edit_of_unlinked_value(id, file)
    }

    /// Runs fallocate(2) on a value that is staged or edited in place, and evicts if the disk is short of
    /// space.
    ///
    /// One call can take any amount of space, faster than the periodic check of open files' sizes could react. So the calls
    /// run one at a time, and each first checks the quotas against all open files.
    pub fn allocate(
        self: &Arc<Self>,
        id: NodeId,
        file: &File,
        is_edited: bool,
        range: Allocation,
    ) -> Result<()> {
        self.writer.allocate(id, file, is_edited, range)
    }

    /// Writes placeholder metadata to a staged file, so that the writer's own extended attributes cannot use
    /// up the room that the record's metadata needs.
    pub fn hold_room_for_record(&self, id: NodeId, file: &File) -> Result<()> {
        self.writer.reserve_xattr_space_for_metadata(id, file)
    }

    /// Makes a staged value the value of its key, and returns the node that it replaced, if any. On an error
    /// nothing has changed for readers, and the value is still staged.
    ///
    /// With `still_open` the writer may continue: the record is flagged as being edited, and the caller ends
    /// that with [`Store::end_edit`].
    pub fn publish(&self, staged: &mut Staged, still_open: bool) -> Result<Option<NodeId>> {
        self.writer.publish(staged, still_open)
    }

    /// Creates a staged value for the entry `name` of `parent`, with a pending node that gets the name at
    /// publication.
    pub fn stage(
        self: &Arc<Self>,
        parent: NodeId,
        name: &[u8],
        kind: RecordKind,
        owner: Owner,
    ) -> Result<Staged> {
        self.writer.stage(parent, name, kind, owner)
    }

    /// Ends the edit of a value that was published while still open, once its last writer has closed it.
    pub fn end_writing(&self, staged: &Staged) -> Result<()> {
        self.writer.end_edit_of_published(staged)
    }

    /// Moves a staged value to the entry `name` of `parent` before it is published.
    pub fn retarget(&self, staged: &Staged, parent: NodeId, name: &[u8]) -> Result<()> {
        self.writer.move_staged_to_entry(staged, parent, name)
    }

    /// Creates an unlinked file on the store's filesystem, for probing what that filesystem supports.
    pub fn probe_file(&self) -> Result<std::fs::File> {
        self.writer.create_unlinked_probe_file()
    }

    /// Makes a tenant, with its directory's mode and owner. A failure removes the directories again.
    pub fn make_tenant(&self, name: &[u8], mode: u32, uid: u32, gid: u32) -> Result<NodeId> {
        self.tenants.make_tenant(name, mode, uid, gid)
    }

    /// Removes an empty tenant.
    pub fn remove_tenant(&self, name: &[u8]) -> Result<()> {
        self.tenants.remove_tenant(name)
    }

    /// Changes a tenant's limits, durably. Refuses a new quota below the tenant's pinned bytes, and a reserve
    /// above the tenant's quota or above what the other tenants' reserves leave of the store's quota.
    pub fn change_tenant_limits(
        &self,
        tenant: &Tenant,
        change: impl FnOnce(&mut TenantLimits),
    ) -> Result<()> {
        self.tenants.change_tenant_limits(tenant, change)
    }

    /// Sets the store's quota until the store is next opened. Refuses a quota below the reserved or the
    /// pinned bytes.
    pub fn set_quota_bytes(&self, bytes: u64) -> Result<()> {
        self.tenants.set_quota_bytes(bytes)
    }

    /// Makes a directory below a tenant.
    pub fn make_dir(self: &Arc<Self>, parent: NodeId, name: &[u8], owner: Owner) -> Result<NodeId> {
        self.namespace.make_dir(parent, name, owner)
    }

    /// Removes an empty directory.
    pub fn remove_dir(&self, parent: NodeId, name: &[u8]) -> Result<()> {
        self.namespace.remove_dir(parent, name)
    }

    /// Makes a symbolic link.
    pub fn make_symlink(
        self: &Arc<Self>,
        parent: NodeId,
        name: &[u8],
        target: &[u8],
        owner: Owner,
    ) -> Result<NodeId> {
        self.namespace.make_symlink(parent, name, target, owner)
    }

    /// Removes a value or symlink.
    pub fn unlink(&self, parent: NodeId, name: &[u8]) -> Result<()> {
        self.namespace.unlink(parent, name)
    }

    /// Deletes the entry `name` of `parent` if it is an expired value, so that the name can be used again. Fails
    /// while the disk has failed, since the name may then belong to a value that is only hidden.
    pub fn give_way(&self, parent: NodeId, name: &[u8]) -> Result<()> {
        self.namespace.delete_entry_if_expired(parent, name)
    }

    /// Renames a linked node within its tenant; a directory moves with its contents. `from` and `to` are each
    /// a directory and a name. Returns the node that was atomically replaced, if any.
    pub fn rename(
        &self,
        from: (NodeId, &[u8]),
        to: (NodeId, &[u8]),
        how: RenameHow,
    ) -> Result<Option<NodeId>> {
        self.namespace.rename(from, to, how)
    }

    /// [`Store::rename`] for a client. The eviction order treats the rename as that client's publication of
    /// the new key.
    pub fn rename_by(
        &self,
        from: (NodeId, &[u8]),
        to: (NodeId, &[u8]),
        how: RenameHow,
        opener: Option<Opener>,
    ) -> Result<Option<NodeId>> {
        self.namespace.rename_for_client(from, to, how, opener)
    }

    /// The number of entries in the attached legacy directory that removals leave in place. It is counted at the start
    /// and at each removal. `None` if no directory is attached.
    pub fn left_alone(&self) -> Option<u64> {
        self.recovery.rejected_legacy_entry_count()
    }

    /// The status as one tenant sees it: with its own usage, counters and errors.
    ///
    /// # Errors
    /// [`crate::error::Kind::UnknownTenant`].
    pub fn status_of(self: &Arc<Self>, tenant: &Tenant) -> Result<StoreStatus> {
        self.reporter.status_for(&crate::scope::Audience::Tenant(tenant.clone()))
    }

    /// A snapshot of the store's state.
    pub fn status(self: &Arc<Self>) -> StoreStatus {
        self.reporter.status()
    }

    /// The figures for statfs(2) on a node. They describe the node's tenant if that tenant never evicts or the mount shows
    /// only that tenant (`is_view`), and the whole store otherwise.
    pub fn space_report(&self, at: NodeId, is_view: bool) -> SpaceReport {
        self.reporter.statfs_figures(at, is_view)
    }

    /// Ends all mutations and writes the state of a clean stop. Called once, after the last mount is gone.
    pub fn close(&self) -> Result<()> {
        self.lifecycle.close()
    }
}
