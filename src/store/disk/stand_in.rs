//! Tells whether this store stands in for another one, and why.

use std::path::Path;

use super::Disk;
use super::stand_in_cause::StandInCause;
use crate::store::MissingDrive;

impl Disk {
    pub(crate) fn is_stand_in(&self) -> bool {
        self.health().is_stand_in()
    }

    /// Why this store stands in for another, if it does.
    pub(crate) fn stand_in_cause(&self) -> Option<StandInCause> {
        let opening = self.path_of_store_being_opened().map(|_| StandInCause::Opening);
        self.missing_drive().map(MissingDrive::cause).or(opening)
    }

    /// Makes this store the stand-in for a drive.
    pub(crate) fn stand_in_for(&self, drive: MissingDrive) {
        self.health().missing_drive.get_or_init(|| drive);
    }

    /// The drive that this store stands in for, if it does.
    pub(crate) fn missing_drive(&self) -> Option<&MissingDrive> {
        self.health().missing_drive.get()
    }

    /// The store that is being opened, if this one stands in for it.
    pub(crate) fn path_of_store_being_opened(&self) -> Option<&Path> {
        self.health().opening.get().map(|store| &*store.path)
    }
}
