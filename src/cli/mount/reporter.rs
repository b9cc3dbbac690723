//! Tells how far a start, stop or hand-over is, and when the mount is live: to the supervisor or the mount command, or else to the
//! service manager and the terminal. Commands that wait for the store read the progress from its lock file.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use super::args::MountArgs;
use super::logging;
use super::underlay::UndoableMountpointChanges;
use crate::channels::lock_file::ProgressXattrWriter;
use crate::channels::pipe::ParentPipe;
use crate::cli::shared::progress::Progress;
use crate::error::Result;
use crate::long_step;
use crate::os::other_process::is_same_file;
use crate::supervision::service::ServiceNotifier;
use crate::supervision::setup::MountProgressListener;

/// Reports a daemon's or supervisor's progress and state to its parent and the service manager, from any of its threads.
pub(super) struct LifecycleReporter {
    store: PathBuf,
    /// Set while a stand-in store serves. No progress is then written to the real store's lock file, whose drive may hang.
    leaves_store_alone: AtomicBool,
    /// The pipe to the process that started this one, which passes the reports on.
    pub(super) parent: Option<Arc<ParentPipe>>,
    keeps_stderr: bool,
    pub(super) log_file: Option<File>,
    log_path: Option<PathBuf>,
    pub(super) service: Arc<ServiceNotifier>,
    /// Whether this process notifies the service manager. Only a supervisor does, or a daemon in the foreground.
    is_main_process: bool,
    progress_line: Mutex<Option<Progress>>,
    underlay: Mutex<UndoableMountpointChanges>,
}

impl LifecycleReporter {
    /// Makes the reporter, and starts this process's logging.
    pub(super) fn new(
        args: &MountArgs,
        parent: Option<Arc<ParentPipe>>,
        underlay: UndoableMountpointChanges,
    ) -> Result<Arc<LifecycleReporter>> {
        Ok(Arc::new(LifecycleReporter {
            // Make the path absolute now, since the daemon changes its directory later.
            store: std::path::absolute(&args.store).unwrap_or_else(|_| args.store.clone()),
            leaves_store_alone: AtomicBool::new(false),
            is_main_process: parent.is_none() || args.supervise,
            parent,
            keeps_stderr: args.keep_stderr,
            log_file: logging::start(args)?,
            log_path: args.log_file.as_ref().and_then(|path| std::path::absolute(path).ok()),
            service: Arc::new(ServiceNotifier::from_environment()),
            progress_line: Mutex::default(),
            underlay: underlay.into(),
        }))
    }

    /// Whether the log file has been moved or deleted, as by a rotation.
    pub(super) fn is_log_file_moved_or_deleted(&self) -> bool {
        let open = self.log_file.iter().map(|file| format!("/proc/self/fd/{}", file.as_raw_fd()));
        open.zip(&self.log_path).any(|(open, path)| !is_same_file(open, path))
    }

    /// Writes no more progress to the store's lock file.
    pub(super) fn stop_progress_in_lock_file(&self) {
        self.leaves_store_alone.store(true, Ordering::Relaxed);
    }

    /// Runs `work`, and reports the progress of its long steps, also through the store's lock file.
    pub(super) fn with_progress<T>(self: &Arc<Self>, work: impl FnOnce() -> T) -> T {
        let reporter = Arc::clone(self);
        let mut note = ProgressXattrWriter::new(&self.store);
        let listening = long_step::listen_to_progress(move |phase, count| {
            reporter.progress(phase, count);
            if !reporter.leaves_store_alone.load(Ordering::Relaxed) {
                note.set(phase, count);
            }
        });
        let done = work();
        drop(listening);
        *self.progress_line.lock() = None;
        done
    }
}

impl MountProgressListener for LifecycleReporter {
    fn progress(&self, phase: &str, count: u64) {
        match &self.parent {
            Some(parent) => parent.report_progress(phase, count),
            None => self.progress_line.lock().get_or_insert_with(Progress::new).update(phase, count),
        }
        if self.is_main_process {
            self.service.progress(phase, count);
        }
    }

    fn live(&self, mountpoint: &Path) -> Result<()> {
        *self.progress_line.lock() = None;
        self.underlay.lock().commit();
        if self.is_main_process {
            self.service.ready(mountpoint);
        }
        let Some(parent) = self.parent.as_ref().filter(|parent| parent.is_parent_awaiting_mount()) else {
            return Ok(());
        };
        if self.keeps_stderr {
            parent.report_live_without_detaching()
        } else {
            parent.detach_and_report_live(self.log_file.as_ref())
        }
    }
}
