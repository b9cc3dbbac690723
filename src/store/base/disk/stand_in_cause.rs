//! Why a stand-in store serves instead of the real one. The cause decides the status, the metric, the alert and the advice.

use crate::error::{Error, Kind};

/// What keeps the real store from serving, so that an in-memory stand-in store serves instead.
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
