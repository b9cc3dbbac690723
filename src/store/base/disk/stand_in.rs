//! Tells whether this is a stand-in, the in-memory fallback store that serves while the real store cannot, and why.

use std::path::Path;

use super::Disk;
use super::stand_in_cause::StandInCause;
use crate::store::MissingDrive;

impl Disk {
    pub(crate) fn is_stand_in_store(&self) -> bool {
        self.health().is_stand_in_store()
    }

    /// Why this store stands in for the real store; `None` if it is the real store.
    pub(crate) fn stand_in_cause(&self) -> Option<StandInCause> {
        let opening = self.path_of_store_being_opened().map(|_| StandInCause::Opening);
        self.missing_drive().map(MissingDrive::cause).or(opening)
    }

    /// Marks this store as the stand-in that serves in place of an unusable drive.
    pub(crate) fn mark_as_stand_in_for_drive(&self, drive: MissingDrive) {
        self.health().missing_drive.get_or_init(|| drive);
    }

    /// The unusable drive that this stand-in store replaces, if any.
    pub(crate) fn missing_drive(&self) -> Option<&MissingDrive> {
        self.health().missing_drive.get()
    }

    /// The path of the real store, if this is the stand-in store that serves while the real one is being opened.
    pub(crate) fn path_of_store_being_opened(&self) -> Option<&Path> {
        self.health().opening.get().map(|store| &*store.path)
    }
}
