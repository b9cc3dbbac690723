//! Tells how far a daemon's start, stop or hand-over is: to its supervisor or the mount command, or else to the service
//! manager and the terminal; and through the store's lock file to any command that waits for the store.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use super::background;
use super::sd_notify::Service;
use crate::cli::progress::Progress;
use crate::cli::progress_note::ProgressNote;
use crate::long_step;

/// Reports one daemon's progress. Its clones can report from other threads.
#[derive(Clone)]
pub(super) struct Reporter(Arc<Audience>);

struct Audience {
    store: PathBuf,
    /// The pipe to the process that started the daemon, which passes the reports on.
    parent: Option<File>,
    service: Arc<Service>,
    shown: Mutex<Option<Progress>>,
}

impl Reporter {
    pub(super) fn new(store: &Path, parent: Option<File>, service: &Arc<Service>) -> Reporter {
        // The daemon changes its directory.
        let store = std::path::absolute(store).unwrap_or_else(|_| store.to_owned());
        Reporter(Arc::new(Audience { store, parent, service: Arc::clone(service), shown: Mutex::default() }))
    }

    /// Reports to those who watch this process.
    pub(super) fn tell(&self, phase: &str, count: u64) {
        let Audience { parent, service, shown, .. } = &*self.0;
        if let Some(parent) = parent {
            return background::send_progress(parent, phase, count);
        }
        shown.lock().get_or_insert_with(Progress::new).update(phase, count);
        service.progress(phase, count);
    }

    /// Runs `work`, and reports its long steps to everybody.
    pub(super) fn during<T>(&self, work: impl FnOnce() -> T) -> T {
        let (reporter, mut note) = (self.clone(), ProgressNote::new(&self.0.store));
        let listening = long_step::listen(move |phase, count| {
            reporter.tell(phase, count);
            note.set(phase, count);
        });
        let done = work();
        drop(listening);
        *self.0.shown.lock() = None;
        done
    }
}
