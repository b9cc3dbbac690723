//! The file `puts`: the mount's list of unfinished puts, for the next mount. Only the mount can read the text.

use std::sync::Arc;
use std::time::Duration;

use super::Survivors;
use crate::config::Durability;
use crate::format::layout::PUTS_FILE;
use crate::store::base::root::root_file::{read_root_file, write_root_file};
use crate::store::base::threads::chore::OccasionalBackgroundTask;
use crate::sync::Mutex;

const SAVE_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct PutSaver {
    chore: OccasionalBackgroundTask,
    /// The newest text, until it is written.
    unsaved: Mutex<Option<String>>,
    /// Keeps two threads from writing the file at once.
    saving: Mutex<()>,
}

impl PutSaver {
    pub(super) fn new() -> PutSaver {
        PutSaver {
            chore: OccasionalBackgroundTask::new("fencefs-puts"),
            unsaved: Mutex::default(),
            saving: Mutex::default(),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MountStage {
    Serving,
    Ending,
}

impl Survivors {
    /// The text that the last daemon saved. An unreadable one counts as empty.
    pub(crate) fn read_saved_puts(&self) -> String {
        let bytes = read_root_file(&self.base.root.dir, PUTS_FILE, "the list of puts").ok().flatten();
        String::from_utf8_lossy(&bytes.unwrap_or_default()).into_owned()
    }

    /// Takes the mount's text if it has changed. Returns whether a text waits to be written.
    pub(super) fn fetch_puts(&self, stage: MountStage) -> bool {
        let is_last = stage == MountStage::Ending;
        let mut unsaved = self.puts.unsaved.lock();
        if let Some(text) = self.open_files_of_fuse_mount().and_then(|mount| mount.changed_puts(is_last)) {
            *unsaved = Some(text);
        }
        unsaved.is_some()
    }

    pub(in crate::store) fn save_puts_when_due(self: &Arc<Self>) {
        self.puts.chore.start_if_due(SAVE_INTERVAL, || {
            let survivors = self.fetch_puts(MountStage::Serving).then(|| Arc::clone(self))?;
            Some(move || survivors.save_puts())
        });
    }

    /// Saves the puts that are under way too, since a removal has taken their files.
    pub(crate) fn save_all_puts(&self) {
        // The mount gives a put once it has seen it twice.
        self.fetch_puts(MountStage::Serving);
        self.fetch_puts(MountStage::Serving);
        self.save_puts();
    }

    pub(in crate::store) fn save_puts_at_stop(&self) {
        self.puts.chore.join();
        self.save_puts();
    }

    /// Writes the file without a sync, since no writer outlives a power loss.
    fn save_puts(&self) {
        let _saving = self.puts.saving.lock();
        let Some(text) = self.puts.unsaved.lock().take() else { return };
        let saved = match text.as_str() {
            "" => self.base.root.dir.unlink(PUTS_FILE).map(drop),
            text => write_root_file(&self.base.root.dir, PUTS_FILE, text.as_bytes(), Durability::Rename),
        };
        if let Err(e) = saved {
            log::debug!("cannot save the list of unfinished puts: {e}");
            self.puts.unsaved.lock().get_or_insert(text);
        }
    }
}
