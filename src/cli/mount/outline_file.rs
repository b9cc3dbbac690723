//! Keeps the store's outline, a summary of its tenants and directories from which a stand-in store is built, in the
//! supervisor's memory. There it outlives the daemon and the drive. A copy in the store outlives the supervisor.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::channels::memory;
use crate::control::removals::Removals;
use crate::error::Result;
use crate::os;
use crate::store::{AttributeSource, Outline, Store};
use crate::supervision::supervised;
use crate::sync::spawn;

const THREAD_NAME: &str = "fencefs-outline";
const MIN_UPDATE_PAUSE: Duration = Duration::from_secs(2);
/// The pause after an update is at least this many times as long as the update, up to [`MAX_UPDATE_PAUSE`].
const PAUSE_TO_UPDATE_TIME_RATIO: u32 = 500;
/// Even if removals keep requesting updates of the store's outline, each pause is this many times an update's duration.
const MIN_PAUSE_TO_UPDATE_TIME_RATIO: u32 = 10;
const MAX_UPDATE_PAUSE: Duration = Duration::from_secs(60);
/// How long the last update may wait for a lock that a thread on a hung drive holds.
const FINAL_UPDATE_TIMEOUT: Duration = Duration::from_secs(2);

/// A daemon's handle on the supervisor's memfd with the store's outline, a summary of its tenants and directories.
pub(super) struct OutlineFile {
    file: File,
    /// The outline of tenants and directories that this process has last read from the memfd or written to it.
    last: Mutex<Arc<Outline>>,
    /// The outline of tenants and directories that this process has last saved in the store.
    saved: Mutex<Arc<Outline>>,
    /// The lines that follow the outline in the memfd, each with the time at which its directory went.
    gone: Mutex<Vec<(Instant, String)>>,
}

impl OutlineFile {
    /// Opens the supervisor's memfd. Returns `None` if this process's parent does not keep it.
    pub(super) fn of_supervisor() -> Option<Arc<OutlineFile>> {
        let file = supervised::supervisor_memfd(memory::STORE_OUTLINE_MEMFD)?;
        Some(Arc::new(OutlineFile {
            file,
            last: Mutex::default(),
            saved: Mutex::default(),
            gone: Mutex::default(),
        }))
    }

    /// Reads the outline of the store's tenants and directories. It is empty if no daemon has written a complete one.
    pub(super) fn read(&self) -> Arc<Outline> {
        let outline = Arc::new(Outline::parse(&os::read_all(&self.file).unwrap_or_default()));
        *self.last.lock() = Arc::clone(&outline);
        outline
    }

    pub(super) fn write(&self, outline: Outline) {
        self.write_as_of(Instant::now(), outline);
    }

    /// Replaces the outline by one whose building `began` then, and so may have directories that went since.
    fn write_as_of(&self, began: Instant, outline: Outline) {
        let mut last = self.last.lock();
        let mut gone = self.gone.lock();
        if **last == outline && gone.is_empty() {
            return;
        }
        gone.retain(|(at, _)| *at >= began);
        let mut bytes = outline.to_json();
        bytes.extend(gone.iter().flat_map(|(_, line)| line.bytes()));
        match self.file.write_all_at(&bytes, 0).and_then(|()| self.file.set_len(bytes.len() as u64)) {
            Ok(()) => *last = Arc::new(outline),
            Err(e) => log::warn!("cannot save the list of tenants and directories for a stand-in: {e}"),
        }
    }

    /// Appends the line for a directory that is gone, so that a crash before the next update does not bring it back.
    fn note_gone(&self, line: String) {
        let mut gone = self.gone.lock();
        let appended =
            self.file.metadata().and_then(|file| self.file.write_all_at(line.as_bytes(), file.len()));
        if let Err(e) = appended {
            log::warn!("a removed directory may return if the daemon crashes now: {e}");
        }
        gone.push((Instant::now(), line));
    }

    pub(super) fn update(&self, store: &Store) {
        if store.disk.is_disk_failed() {
            self.rebuild(store, AttributeSource::LastOutline);
        } else {
            self.rebuild(store, AttributeSource::Disk);
            self.save_in_store_if_changed(store);
        }
    }

    fn rebuild(&self, store: &Store, source: AttributeSource) {
        let last = Arc::clone(&self.last.lock());
        let began = Instant::now();
        self.write_as_of(began, store.stand_in.build_outline(&last, source));
    }

    fn save_in_store_if_changed(&self, store: &Store) {
        let mut saved = self.saved.lock();
        let outline = Arc::clone(&self.last.lock());
        if *saved != outline {
            match store.stand_in.save_outline(Some(&outline)) {
                Ok(()) => *saved = outline,
                Err(e) => log::debug!("cannot save the outline in the store: {e}"),
            }
        }
    }

    /// Updates the outline of tenants and directories without using the failed drive. Waits only briefly for the update.
    pub(super) fn update_without_disk_access(self: Arc<Self>, store: Arc<Store>) {
        let (done, is_done) = channel::<()>();
        drop(spawn(THREAD_NAME, move || {
            self.rebuild(&store, AttributeSource::LastOutline);
            drop(done);
        }));
        _ = is_done.recv_timeout(FINAL_UPDATE_TIMEOUT);
    }

    /// Starts a thread that keeps the memfd's outline of the store current while `serves` returns true, since the daemon
    /// may crash at any moment. Each removal triggers an update, so that the outline has the tenant's new epoch.
    pub(super) fn spawn_updater_thread(
        self: Arc<Self>,
        removals: &Removals,
        serves: impl Fn() -> bool + Send + 'static,
    ) -> Result<()> {
        let file = Arc::clone(&self);
        removals.store().on_directory_gone.get_or_init(|| {
            Box::new(move |tenant, key| file.note_gone(Outline::line_for_gone_directory(tenant, key)))
        });
        let store = Arc::downgrade(removals.store());
        let outcomes = removals.outcomes();
        spawn(THREAD_NAME, move || {
            while let Some(store) = store.upgrade().filter(|_| serves()) {
                let began = Instant::now();
                self.update(&store);
                drop(store);
                let took = began.elapsed();
                std::thread::sleep((took * MIN_PAUSE_TO_UPDATE_TIME_RATIO).min(MIN_UPDATE_PAUSE));
                let heard = outcomes.recv_timeout(
                    (took * PAUSE_TO_UPDATE_TIME_RATIO).clamp(MIN_UPDATE_PAUSE, MAX_UPDATE_PAUSE),
                );
                if heard == Err(RecvTimeoutError::Disconnected) {
                    return;
                }
                outcomes.try_iter().for_each(drop);
            }
        })
    }
}
