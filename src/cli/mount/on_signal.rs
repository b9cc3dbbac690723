//! What a daemon does at a signal: it applies the tenants file, releases the mount or detaches it.

use std::sync::Arc;

use rustix::process::Signal;

use super::outline_file::OutlineFile;
use super::reporter::LifecycleReporter;
use super::tenants::in_place::InPlaceReloader;
use crate::channels::signals;
use crate::cli::shared::containers;
use crate::fuse::Stopper;
use crate::os::mountinfo;
use crate::supervision::place::MountPaths;
use crate::supervision::supervised;

/// Handles the daemon's signals on their own thread, and holds what it needs to reload, hand over or unmount.
pub(super) struct SignalHandler {
    pub(super) stopper: Stopper,
    pub(super) in_place: InPlaceReloader,
    pub(super) reporter: Arc<LifecycleReporter>,
    pub(super) place: MountPaths,
    /// Where to save the store's tenants and directories at a hand-over. Set only if a stand-in store may serve next.
    pub(super) outline: Option<Arc<OutlineFile>>,
}

impl SignalHandler {
    pub(super) fn handle(&mut self, signal: Signal) {
        if self.stopper.has_handed_over_connection() {
            // Ignore the signal, since the mount may be another daemon's by now.
        } else if signal == signals::RELOAD_IN_PLACE {
            if let Err(e) = self.in_place.answer_reload_request(&self.reporter) {
                log::error!("cannot answer a reload: {e}");
            }
        } else if signal == signals::HAND_OVER || self.serves_while_real_store_opens() {
            self.hand_over_connection();
        } else if supervised::is_supervisor_known_not_stopping() && self.has_bind_or_container_mounts() {
            log::warn!(
                "signal {}: the mount has volumes, so a new daemon takes it over (to unmount, stop the supervisor)",
                signal.as_raw()
            );
            self.hand_over_connection();
        } else {
            log::info!("signal {}: unmounting", signal.as_raw());
            self.reporter.service.stopping();
            self.stopper.stop();
        }
    }

    fn serves_while_real_store_opens(&self) -> bool {
        self.in_place.store.disk.path_of_store_being_opened().is_some()
    }

    fn hand_over_connection(&self) {
        if let Some(outline) = &self.outline {
            outline.update(&self.in_place.store);
        }
        self.reporter.with_progress(|| self.stopper.leave());
        // A stand-in's daemon must exit for the real store's daemon even if the hand-over fails, as on a detached mount.
        if self.serves_while_real_store_opens() && !self.stopper.has_handed_over_connection() {
            std::process::exit(1);
        }
    }

    /// Whether a bind mount or a container would keep the connection after an unmount.
    fn has_bind_or_container_mounts(&self) -> bool {
        let mounts = mountinfo::read().unwrap_or_default();
        let own = mountinfo::topmost(&mounts, &self.place.mountpoint)
            .filter(|m| m.is_mount_of_store(&self.place.store));
        let Some(own) = own else { return false };
        let is_bound = mounts.iter().any(|other| other.device == own.device && other.id != own.id);
        is_bound
            || containers::container_volumes_of_store(&mounts, own)
                .iter()
                .any(|volume| volume.mount.device == own.device)
    }
}
