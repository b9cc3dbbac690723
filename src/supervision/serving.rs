//! Decides what serves a mount: while the real store cannot, a temporary *stand-in* store does, if the options allow it.
//!
//! The supervisor, its daemons and a new program's self-check all ask [`choose_store_or_stand_in`].

use std::time::Duration;

/// The pause before the next attempt to use a drive that passes its checks, but whose store did not open.
pub(crate) const DRIVE_RETRY_PAUSE: Duration = Duration::from_secs(60);

/// What answers the mount's requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StoreOrStandIn {
    /// The real store serves, however long it takes to open. If it does not open, the daemon's start fails.
    Store,
    StandIn,
}

/// The facts about a mount that decide whether the real store or a temporary stand-in store serves it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) struct StandInConditions {
    /// The mount has `--serve-without-drive`, and `--require-drive` names a drive.
    pub(crate) may_lack_drive: bool,
    /// The mount has `--max-wait`.
    pub(crate) bounds_wait: bool,
    /// A stand-in store would know no tenants, from a saved list or a tenants file, so the tenants' volumes would fail.
    pub(crate) lacks_tenants: bool,
    pub(crate) occasion: DaemonStartReason,
}

impl StandInConditions {
    pub(crate) fn allows_stand_in(self) -> bool {
        self.may_lack_drive || self.bounds_wait
    }
}

/// Why a daemon is started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) enum DaemonStartReason {
    NewMount,
    /// A reload or take-over of a store that works. If it fails, the store goes on with the old options.
    Reload,
    /// The last daemon has died, or has served a stand-in store in place of the real one.
    #[default]
    Restart,
}

impl DaemonStartReason {
    /// Says why a daemon starts. `has_served` means that some daemon has served the mount before. `is_requested` means that
    /// somebody has asked for this daemon in place of one that served the real store.
    pub(crate) fn from_served_and_requested_flags(has_served: bool, is_requested: bool) -> DaemonStartReason {
        match (has_served, is_requested) {
            (false, _) => DaemonStartReason::NewMount,
            (true, true) => DaemonStartReason::Reload,
            (true, false) => DaemonStartReason::Restart,
        }
    }

    /// Why a reload's daemon starts. If a stand-in store serves in place of the real one now, that counts as a restart.
    pub(crate) fn of_reload(has_stand_in: bool) -> DaemonStartReason {
        if has_stand_in { DaemonStartReason::Restart } else { DaemonStartReason::Reload }
    }
}

/// What keeps the store from serving.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StoreUnavailableCause {
    /// The store is being closed by the last daemon, or opened by the next.
    Opening,
    /// The store's drive has failed or hangs, or the store is damaged or deleted.
    Drive,
    /// Another mount has locked the store.
    Locked,
    /// The store does not open for a reason that may lie in the options, such as an unmounted drive or an unreachable etcd.
    Refused,
}

/// Decides whether a temporary stand-in store serves the mount while `obstacle` keeps the real store from serving.
pub(crate) fn choose_store_or_stand_in(
    situation: StandInConditions,
    obstacle: StoreUnavailableCause,
) -> StoreOrStandIn {
    let has_stand_in = match (obstacle, situation.occasion) {
        (StoreUnavailableCause::Opening, _) => situation.bounds_wait,
        // A mistake in a reload command must not replace the working store with a stand-in store.
        (StoreUnavailableCause::Locked | StoreUnavailableCause::Refused, DaemonStartReason::Reload) => false,
        (StoreUnavailableCause::Drive, DaemonStartReason::Reload) if situation.lacks_tenants => false,
        (StoreUnavailableCause::Locked, DaemonStartReason::NewMount) => false,
        _ => situation.may_lack_drive,
    };
    if has_stand_in { StoreOrStandIn::StandIn } else { StoreOrStandIn::Store }
}
