//! Opens and closes a store.

use std::sync::Arc;

use super::checkpoint::take_mark;
use crate::config::{DiskAmount, StoreSettings};
use crate::error::Result;
use crate::format::layout;
use crate::ledger::Pending;
use crate::os::memory;
use crate::store::counters::Counters;
use crate::store::disk::Disk;
use crate::store::disk::horizon::Horizon;
use crate::store::index::Index;
use crate::store::index::check::Checked;
use crate::store::mooncake::attach::attach;
use crate::store::open_writes::Writes;
use crate::store::records::RecordsState;
use crate::store::records::top_mode::top_attr;
use crate::store::removal::RemovalState;
use crate::store::report::errors::Errors;
use crate::store::report::events::Events;
use crate::store::root::run_state::RunState;
use crate::store::root::store_root::{ABOVE_QUOTA, StoreRoot};
use crate::store::sizing::Sizing;
use crate::store::space::CapacityState;
use crate::store::survivors::SurvivorsState;
use crate::store::threads::turn::Turn;
use crate::store::{Outline, Store, evict};

impl Store {
    /// Opens and recovers a store. Tenants covered by the `pending` removals are not scanned, and their fences stay
    /// closed until [`Store::open_scope`]. `progress` is called with a phase and a count.
    pub fn open(
        root: StoreRoot,
        settings: &StoreSettings,
        pending: &[Pending],
        progress: &mut dyn FnMut(&str, u64),
    ) -> Result<Arc<Store>> {
        let store = Store::open_without_keeper(root, settings, pending, progress)?;
        store.change_back(None, &Outline::default())?;
        store.removing().count_old_trash();
        store.start_keeper()?;
        Ok(store)
    }

    /// Like [`Store::open`], but nothing expires or is evicted in the background until [`Store::start_keeper`].
    /// After a crash, the trash is not counted until [`Store::collect_trash`].
    pub(crate) fn open_without_keeper(
        root: StoreRoot,
        settings: &StoreSettings,
        pending: &[Pending],
        progress: &mut dyn FnMut(&str, u64),
    ) -> Result<Arc<Store>> {
        let attached = attach(&root, settings.attach.as_ref(), pending)?;
        let data = root.data()?;
        let has_room = root.has_room_to_start(&data)?;
        root.note_closed(false);
        let stopped_at = root.dir.stat(layout::CHECKPOINT)?.map(|file| file.mtime).unwrap_or_default();
        let stop = if has_room {
            root.spare.retry(|| take_mark(&data))?
        } else {
            // The mark cannot be removed yet, so the checkpoint itself must go before any record does.
            root.dir.unlink(layout::CHECKPOINT)?;
            root.dir.sync()?;
            None
        };
        let disk = Arc::new(Disk::open(data, root.spare.clone(), settings.durability)?);
        let space = disk.data().space()?;
        let quota = settings.quota.size_bytes.map_or(DiskAmount::DEFAULT_QUOTA, DiskAmount::Bytes);
        let root_attr = top_attr(disk.tenants())?;
        let policy = if settings.evicts { evict::new } else { evict::keeping_all };
        let order = evict::Order::new(policy(settings.policy, settings.evict));
        disk.headroom().note(&space);
        disk.look_for_hidden_quota();
        let capacity = CapacityState::new(quota, space.total_bytes, disk.data())?;
        let run_state = RunState::open(disk.data(), stop.is_some())?;
        if has_room {
            root.spare.retry(|| run_state.mark_open(disk.data()))?;
        }
        let survivors = SurvivorsState::new(disk.data().attr()?.dev);
        let store = Arc::new(Store {
            removing: RemovalState::new(pending),
            capacity,
            records: RecordsState::new(disk.data(), stopped_at, attached),
            horizon: Horizon::of(&disk, run_state.was_unclean())?,
            disk,
            index: Checked::new(Index::new(order, root_attr)),
            writes: Arc::new(Writes::new()),
            survivors,
            events: Events::default(),
            errors: Errors::default(),
            declared: Default::default(),
            misfits: Default::default(),
            sizing: Sizing::new(settings),
            settings: settings.clone(),
            run_state,
            pending_hits: Default::default(),
            clients: Default::default(),
            counters: Counters::default(),
            root,
        });
        store.records().resume_lending()?;
        store.load_tenants()?;
        store.capacity().follow_disk_size();
        let (undeleted, open) = store.recover(stop, progress)?;
        store.survivors().adopt_all(open);
        if !has_room {
            store.evict_to_start()?;
        }
        memory::release_free_pages();
        store.resume_horizon()?;
        store.capacity().ttls().start_round();
        // If this fails, only the usage count is wrong, so note the error and let the start continue.
        if let Err(e) = store.removing().count_removed(undeleted) {
            store.errors.note_error(format!("cannot count the bytes that removals have yet to delete: {e}"));
        }
        store.run_state.note_ready();
        store.start_disk_check()?;
        store.start_watch()?;
        store.capacity().wake_keeper();
        Ok(store)
    }

    /// Evicts until a store that is above a quota of its filesystem can be marked as open.
    fn evict_to_start(&self) -> Result<()> {
        log::warn!("the store's filesystem has no room for a start, so keys are evicted first");
        let data = self.disk.data();
        let mark_open = || {
            take_mark(data)?;
            self.run_state.mark_open(data)?;
            // The rest of the start creates files too.
            data.create_unnamed_file().map(drop)
        };
        self.capacity()
            .evict_until_room_for(mark_open)
            .map_err(|e| if e.is_full_disk() { e.context(ABOVE_QUOTA) } else { e })?;
        self.root.note_closed(false);
        Ok(())
    }

    /// Ends all mutations and writes the state of a clean stop. Called once, after the last mount is gone.
    pub fn close(&self) -> Result<()> {
        self.stop_keeper();
        self.disk.drop_ready_files(true);
        self.survivors().end_looks();
        self.drop_damaged_values()?;
        self.advance_relocations(crate::config::limits::FOLLOWERS_AT_ONCE, Turn::endless());
        if !self.capacity().recount_waiting() {
            self.run_state.invalidate_checkpoint();
        }
        self.join_order_writer();
        self.removing().verifier().join();
        self.write_stop()?;
        self.note_clean()?;
        self.root.note_closed(true);
        Ok(())
    }

    /// Stops the periodic threads: the keeper, the write watch and the check of the disk.
    pub(crate) fn stop_keeper(&self) {
        self.capacity().keeper_signal().stop();
        self.writes.stop();
        self.disk.health().signal().stop();
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        self.stop_keeper();
        self.disk.join_read_ahead();
    }
}
