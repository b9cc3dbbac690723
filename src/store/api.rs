//! [`Store`] is the interface for the mount and the commands. It builds the components, and takes the steps of a start
//! and of a stop in their order.

use std::path::Path;
use std::sync::Arc;

use crate::config::StoreSettings;
use crate::error::Result;
use crate::ledger::{Pending, StorageFile};
use crate::os::memory;
use crate::store::Outline;
use crate::store::base::Base;
use crate::store::base::root::store_root::NO_ROOM_TO_START_MESSAGE;
use crate::store::base::root::store_root::StoreRoot;
use crate::store::base::threads::turn::Turn;
use crate::store::names::namespace::NamespaceEditor;
use crate::store::names::tenants::TenantEditor;
use crate::store::opening::mark_open_and_build_shared_parts;
use crate::store::records::Records;
use crate::store::removal::Remover;
use crate::store::service::disk_check::DiskCheck;
use crate::store::service::keeper::Keeper;
use crate::store::service::recovery::Recovery;
use crate::store::service::recovery::checkpoint::{CleanStopMark, take_clean_stop_mark};
use crate::store::service::reporter::StatusReporter;
use crate::store::service::stand_in::StandInTransfer;
use crate::store::space::allocator::SpaceAllocator;
use crate::store::space::evictor::Evictor;
use crate::store::space::lifetimes::KeyLifetimes;
use crate::store::space::meter::SpaceMeter;
use crate::store::space::quotas::Quotas;
use crate::store::values::attributes::AttributeWriter;
use crate::store::values::editor::ValueEditor;
use crate::store::values::hits::HitCounter;
use crate::store::values::mover::RecordMover;
use crate::store::values::reader::ValueReader;
use crate::store::values::survivors::Survivors;
use crate::store::values::tree::KeyTree;
use crate::store::values::watch::WriteWatch;
use crate::store::values::writer::ValueWriter;

/// An open store. Dropping it stops its threads, and the lock is released once they and every staged value have ended.
///
/// The mount names a key or a directory by its `NodeId`. [`Base::child`] finds a node, and [`Base::node`] says what it is.
/// The fields have the operations. The store derefs to its [`Base`], which also has `disk` and `settings`.
pub(crate) struct Store {
    // These serve a start, a stop and the commands.
    pub(crate) keeper: Arc<Keeper>,
    pub(crate) reporter: Arc<StatusReporter>,
    pub(crate) recovery: Arc<Recovery>,
    pub(crate) stand_in: Arc<StandInTransfer>,
    pub(crate) disk_check: Arc<DiskCheck>,
    pub(crate) tenants: Arc<TenantEditor>,
    pub(crate) watch: Arc<WriteWatch>,
    pub(crate) remover: Arc<Remover>,
    pub(crate) evictor: Arc<Evictor>,
    pub(crate) quotas: Arc<Quotas>,

    // These serve the kernel's requests.
    /// Look-ups and listings: [`KeyTree::attr`] and [`KeyTree::list`]. A node that the kernel gets stays in the index from
    /// [`KeyTree::add_reference`] until [`KeyTree::release_references`].
    pub(crate) tree: Arc<KeyTree>,
    /// A get: [`ValueReader::open_value`], or [`ValueReader::open_value_to_pass_to_client`] for the library.
    pub(crate) reader: Arc<ValueReader>,
    /// A put: [`ValueWriter::stage`] gives an empty file, and [`ValueWriter::publish`] makes it the key's value. In between,
    /// [`ValueWriter::prepare_publication`] lets a close report a lack of space. Dropping the `Staged` discards the value.
    pub(crate) writer: Arc<ValueWriter>,
    /// An edit in place: [`ValueEditor::begin_edit`], [`ValueEditor::enforce_limits_at_edit_close`] at each close, and
    /// [`ValueEditor::end_edit`] after the last.
    pub(crate) editor: Arc<ValueEditor>,
    /// Room for a write that the daemon makes: [`SpaceAllocator::check_space_for_staged_write`] or
    /// [`SpaceAllocator::check_space_for_edit`], and then [`SpaceAllocator::write_with_evict_and_retry`].
    pub(crate) allocator: Arc<SpaceAllocator>,
    /// Changes of a published value or a directory: [`AttributeWriter::set_attr`],
    /// [`AttributeWriter::lock_record_and_set_xattr`], [`AttributeWriter::set_pinned`] and [`AttributeWriter::sync_value`].
    pub(crate) attributes: Arc<AttributeWriter>,
    /// Changes of names: [`NamespaceEditor::make_dir_for_client_thread`], [`NamespaceEditor::rename`],
    /// [`NamespaceEditor::unlink`] and [`NamespaceEditor::remove_dir`].
    pub(crate) namespace: Arc<NamespaceEditor>,
    /// The slow part of a mkdir or a rename, to be done while the kernel holds no lock: [`RecordMover::work_needed_before_rename`].
    pub(crate) mover: Arc<RecordMover>,
    /// Expiry and retentions. The mount must hide a key that [`KeyLifetimes::has_expired`], and cache none beyond
    /// [`KeyLifetimes::time_until_expiry`].
    pub(crate) lifetimes: Arc<KeyLifetimes>,
    /// The hits and misses that only the mount sees, such as a failed look-up or a second open of an inode.
    pub(crate) hits: Arc<HitCounter>,
    /// The files that stay open when a daemon ends, which the next one must count.
    pub(crate) survivors: Arc<Survivors>,

    pub(super) meter: Arc<SpaceMeter>,
    pub(super) records: Arc<Records>,
    pub(crate) base: Arc<Base>,
}

tables!(Store { tenants, survivors, hits, remover, evictor, lifetimes, quotas, records, base } except { keeper, reporter, recovery, stand_in, disk_check, namespace, writer, watch, editor, attributes, mover, reader, tree, allocator, meter });

impl std::fmt::Debug for Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Store({})", self.base.root.path.display())
    }
}

/// The layers above reach the lowest parts as fields of the store.
impl std::ops::Deref for Store {
    type Target = Base;

    fn deref(&self) -> &Base {
        &self.base
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        self.stop_periodic_threads();
        self.base.disk.join_read_ahead_thread();
    }
}

impl Store {
    /// Opens and recovers a store. The tenants in the scope of a `pending` removal are not scanned, and stay closed to
    /// clients until [`Remover::open_scope`]. `progress` is called with a phase and a count.
    pub fn open(
        root: StoreRoot,
        settings: &StoreSettings,
        pending: &[Pending],
        progress: &mut dyn FnMut(&str, u64),
    ) -> Result<Arc<Store>> {
        let store = Store::open_without_background_work(root, settings, pending, progress)?;
        store.stand_in.take_over_from_stand_in_store(None, &Outline::default())?;
        store.remover.count_trash_bytes_from_before_start();
        store.keeper.start_keeper()?;
        Ok(store)
    }

    /// Like [`Store::open`], but nothing expires or is evicted in the background until `Keeper::start_keeper`.
    /// After a crash, the trash is not counted until [`Remover::empty_trash`].
    pub(crate) fn open_without_background_work(
        root: StoreRoot,
        settings: &StoreSettings,
        pending: &[Pending],
        progress: &mut dyn FnMut(&str, u64),
    ) -> Result<Arc<Store>> {
        let (base, opening) = mark_open_and_build_shared_parts(root, settings, pending)?;
        // Each component is given only components that were built before it.
        let records = Arc::new(Records::new(&base, opening.stopped_at, opening.attached));
        let quotas = Arc::new(Quotas::new(&base, opening.quota, opening.disk_bytes));
        let meter = Arc::new(SpaceMeter::new(&base, &records, &quotas));
        let lifetimes = Arc::new(KeyLifetimes::new(&base, &records, &quotas, &meter)?);
        let evictor = Arc::new(Evictor::new(&base, &records, &quotas, &meter, &lifetimes));
        let allocator = Arc::new(SpaceAllocator::new(&base, &quotas, &meter, &evictor));
        let remover = Arc::new(Remover::new(&base, &records, &quotas, &meter, pending));
        let tree = Arc::new(KeyTree::new(&base, &records, &lifetimes));
        let hits = Arc::new(HitCounter::new(&base, &quotas));
        let reader = Arc::new(ValueReader::new(&base, &records, &lifetimes, &tree, &hits));
        let mover = Arc::new(RecordMover::new(&base, &records, &quotas, &allocator, &remover, &reader));
        let attributes =
            Arc::new(AttributeWriter::new(&base, &records, &quotas, &meter, &lifetimes, &allocator, &mover));
        let editor = Arc::new(ValueEditor::new(
            &base,
            &records,
            &meter,
            &lifetimes,
            &allocator,
            &hits,
            &reader,
            &mover,
            &attributes,
        ));
        let survivors =
            Arc::new(Survivors::new(&base, &records, &meter, &evictor, &allocator, &attributes, &editor)?);
        let watch = Arc::new(WriteWatch::new(&base, &quotas, &meter, &allocator, &attributes, &survivors));
        let writer = Arc::new(ValueWriter::new(
            &base, &records, &quotas, &meter, &lifetimes, &evictor, &allocator, &tree, &hits, &reader,
            &mover, &editor, &survivors, &watch,
        ));
        let tenants = Arc::new(TenantEditor::new(
            &base,
            &records,
            &quotas,
            &lifetimes,
            &evictor,
            &remover,
            &tree,
            &attributes,
        ));
        let namespace = Arc::new(NamespaceEditor::new(
            &base,
            &records,
            &quotas,
            &meter,
            &evictor,
            &hits,
            &mover,
            &attributes,
            &writer,
            &tenants,
        ));
        let disk_check = Arc::new(DiskCheck::new(&base, &records, &allocator, &remover, &tree, &attributes));
        let stand_in = Arc::new(StandInTransfer::new(
            &base,
            &records,
            &quotas,
            &lifetimes,
            &remover,
            &tree,
            &reader,
            &attributes,
            &writer,
            &tenants,
            &namespace,
            &disk_check,
        ));
        let recovery =
            Arc::new(Recovery::new(&base, &records, &lifetimes, &remover, &mover, &survivors, &tenants));
        let reporter = Arc::new(StatusReporter::new(
            &base,
            &quotas,
            &meter,
            &remover,
            &hits,
            &watch,
            &disk_check,
            &recovery,
        ));
        let keeper = Arc::new(Keeper::new(
            &base, &records, &quotas, &meter, &lifetimes, &evictor, &remover, &mover, &survivors, &tenants,
            &recovery,
        ));
        let store = Arc::new(Store {
            keeper,
            reporter,
            recovery,
            stand_in,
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
            remover,
            allocator,
            evictor,
            lifetimes,
            meter,
            quotas,
            records,
            base,
        });
        store.start(opening.stop, opening.has_room, progress)?;
        Ok(store)
    }

    /// Recovers the store whose parts were just built, and starts its threads, except the one for eviction and expiry.
    fn start(
        &self,
        stop: Option<CleanStopMark>,
        has_room: bool,
        progress: &mut dyn FnMut(&str, u64),
    ) -> Result<()> {
        self.records.load_descriptors_passed_flag()?;
        self.tenants.load_tenants()?;
        self.quotas.update_limits_for_disk_size();
        let (undeleted, open) = self.recovery.recover(stop, progress)?;
        self.survivors.adopt_open_files_and_finish_edits(open);
        if !has_room {
            self.evict_until_store_can_be_marked_open()?;
        }
        if let Err(e) = self.records.note_bits_denied_by_loaded_directories() {
            log::warn!("cannot note the modes of the directories: {e}");
        }
        memory::release_free_pages();
        self.recovery.save_sync_time_and_report_losses()?;
        self.lifetimes.ttl_tracking_state().restart_deadline_scan();
        // If this fails, only the usage count is wrong, so note the error and let the start continue.
        if let Err(e) = self.remover.count_usage_of_undeleted_records(undeleted) {
            self.base
                .errors
                .note_private_error(format!("cannot count the bytes that removals have yet to delete: {e}"));
        }
        self.base.run_state.note_ready();
        self.disk_check.start_disk_check()?;
        self.watch.start_sampling_thread()?;
        self.quotas.wake_background_eviction();
        Ok(())
    }

    /// Evicts keys until the backing filesystem's quota lets the start write the mark that says the store is open.
    fn evict_until_store_can_be_marked_open(&self) -> Result<()> {
        log::warn!("the store's filesystem has no room for a start, so keys are evicted first");
        let data = self.base.disk.data_dir();
        let mark_open = || {
            take_clean_stop_mark(data)?;
            self.base.run_state.mark_store_open_on_disk(data)?;
            // The rest of the start creates files too.
            data.create_unnamed_file().map(drop)
        };
        self.allocator
            .evict_until_step_succeeds(mark_open)
            .map_err(|e| if e.is_full_disk() { e.context(NO_ROOM_TO_START_MESSAGE) } else { e })?;
        self.base.root.record_whether_closed_cleanly(false);
        Ok(())
    }

    /// Ends all mutations and writes the state of a clean stop. Called once, after the last mount is gone.
    pub(crate) fn close(&self) -> Result<()> {
        self.stop_periodic_threads();
        self.base.disk.delete_all_precreated_files();
        self.survivors.stop_polling_open_files();
        self.survivors.save_puts_at_stop();
        self.disk_check.delete_values_with_write_errors()?;
        self.mover.advance_all_directory_renames(crate::config::limits::FOLLOWERS_AT_ONCE, Turn::endless());
        if !self.meter.remeasure_all_scheduled_value_sizes() {
            self.base.run_state.invalidate_checkpoint();
        }
        self.recovery.join_eviction_order_writer();
        self.remover.ownership_proof_task().join();
        self.recovery.save_clean_stop_state()?;
        self.recovery.clear_unclean_stop_mark()?;
        self.base.root.record_whether_closed_cleanly(true);
        Ok(())
    }

    /// Stops the periodic threads: those that evict and expire keys, watch the size of open files, and check the disk.
    pub(crate) fn stop_periodic_threads(&self) {
        self.quotas.background_eviction_signal().stop();
        self.base.writes.stop_sampling_loop();
        self.base.disk.health().checker_wake_signal().stop();
    }

    /// The store's directory.
    pub fn path(&self) -> &Path {
        &self.base.root.path
    }

    /// The store's file of its persistent identity and of the removals that it has applied.
    pub fn storage(&self) -> &Arc<StorageFile> {
        &self.base.root.storage
    }

    /// The settings that the store was opened with.
    pub fn settings(&self) -> &StoreSettings {
        &self.base.settings
    }
}
