//! Empty files that the daemon precreates in the staging directory while a client writes its value. The create of the next
//! temporary file then need not wait for the store's filesystem.

use std::fs::File;
use std::time::{Duration, Instant};

use super::Disk;
use crate::os::Timespec;

/// The most precreated empty files that exist at once: enough for several concurrent writers.
const MAX_PRECREATED_FILES: usize = 8;
/// The precreated empty files are deleted once no client has created a temporary file for this long.
const PRECREATED_FILES_IDLE_TIMEOUT: Duration = Duration::from_millis(500);

/// An empty file that was created in staging in advance, for a client's next temporary file.
pub(in crate::store) struct PrecreatedStagingFile {
    pub(in crate::store) name: String,
    pub(in crate::store) file: File,
    mode: u32,
    made_at: Timespec,
}

#[derive(Default)]
pub(super) struct PrecreatedStagingFilePool {
    /// The mode of the last temporary file that a client created, and the time of that create.
    wanted: Option<(u32, Instant)>,
    /// How many more empty files may be precreated. Each create by a client allows one more.
    to_make: usize,
    /// The files that wait to be used, oldest first.
    files: std::collections::VecDeque<PrecreatedStagingFile>,
}

tables!(PrecreatedStagingFilePool { files });

impl Disk {
    /// Takes the oldest precreated file, unless it has another mode or `is_outdated`. Files precreated later get this mode.
    pub(in crate::store) fn take_precreated_file(
        &self,
        mode: u32,
        is_outdated: impl Fn(Timespec) -> bool,
    ) -> Option<PrecreatedStagingFile> {
        let mut ready = self.ready.lock();
        ready.wanted = Some((mode, Instant::now()));
        ready.to_make = MAX_PRECREATED_FILES.min(ready.to_make + 1);
        let oldest = ready.files.pop_front()?;
        drop(ready);
        if oldest.mode == mode && !is_outdated(oldest.made_at) {
            return Some(oldest);
        }
        self.delete_precreated_file(&oldest);
        None
    }

    /// Precreates an empty file, at most one for each create by a client. A failure is left for the next create to report.
    pub(in crate::store) fn precreate_staging_file(&self) {
        let mut ready = self.ready.lock();
        let is_due = ready.to_make > 0 && ready.files.len() < MAX_PRECREATED_FILES;
        let Some((mode, _)) = ready.wanted.filter(|_| is_due) else { return };
        ready.to_make -= 1;
        drop(ready);
        let name = format!("ready.{}", self.next_file_name_serial());
        let made_at = Timespec::now();
        if let Ok(file) = self.staging.create_file(&name, mode) {
            self.ready.lock().files.push_back(PrecreatedStagingFile { name, file, mode, made_at });
        }
    }

    /// Deletes the precreated empty files if no client has created a temporary file lately.
    pub(in crate::store) fn delete_idle_precreated_files(&self) {
        self.delete_precreated_files_if_idle_for(PRECREATED_FILES_IDLE_TIMEOUT);
    }

    pub(in crate::store) fn delete_all_precreated_files(&self) {
        self.delete_precreated_files_if_idle_for(Duration::ZERO);
    }

    fn delete_precreated_files_if_idle_for(&self, time: Duration) {
        let mut ready = self.ready.lock();
        ready.wanted.take_if(|(_, at)| at.elapsed() >= time);
        let unwanted = if ready.wanted.is_none() { std::mem::take(&mut *ready).files } else { return };
        drop(ready);
        unwanted.iter().for_each(|file| self.delete_precreated_file(file));
    }

    fn delete_precreated_file(&self, file: &PrecreatedStagingFile) {
        if let Err(e) = self.staging.unlink(&file.name) {
            log::debug!("an empty file stays in data/.staging until the next start: {e}");
        }
    }
}
