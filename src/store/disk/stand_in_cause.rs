//! Why a stand-in serves instead of the store. The cause decides the status, the metric, the alert and the advice.

use std::path::Path;

use super::Disk;
use crate::error::{Error, Kind};
use crate::store::MissingDrive;

/// What keeps the store from serving.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StandInCause {
    /// The store is being opened.
    Opening,
    /// The drive is not mounted, has failed or hangs.
    Drive,
    /// The drive works, but the store on it is damaged or refused.
    Store,
    /// The fleet's coordinator refuses the store, or its certificates cannot be used.
    Coordinator,
    /// The store's daemon does not start.
    Daemon,
}

impl StandInCause {
    pub(crate) const ALL: [Self; 5] =
        [Self::Opening, Self::Drive, Self::Store, Self::Coordinator, Self::Daemon];

    /// Classifies the error with which a store failed to open.
    pub(crate) fn of_error(error: &Error) -> Self {
        match error.kind() {
            _ if error.is_coordinator_failure() => Self::Coordinator,
            Kind::Io(_) if error.is_of_disk() => Self::Drive,
            _ => Self::Store,
        }
    }

    /// The name in the status and in the metrics.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Opening => "opening",
            Self::Drive => "drive",
            Self::Store => "store",
            Self::Coordinator => "coordinator",
            Self::Daemon => "daemon",
        }
    }

    /// The cause with this [`StandInCause::name`].
    pub(crate) fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|cause| cause.name() == name)
    }

    /// The words that follow "the mount serves" in a message.
    pub(crate) fn message_phrase(self) -> &'static str {
        match self {
            Self::Opening => "while its store is being opened",
            Self::Drive => "without its drive",
            Self::Store => "without its store, which does not open",
            Self::Coordinator => "without its store, which cannot join its fleet",
            Self::Daemon => "without its store, whose daemon does not start",
        }
    }
}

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
