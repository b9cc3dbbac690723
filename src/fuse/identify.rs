//! Identifies callers on a mount with `--allow-idmap`.
//!
//! Once a connection allows idmapped mounts, the kernel names no user in its requests, not even in those through an ordinary mount
//! (`fuse_get_req` in fs/fuse/dev.c). It checks file permissions itself, and tells a request that creates a file its owner. So most
//! requests need no user. For the others it is read from /proc, while the thread waits for the reply. Nothing that grants access is
//! cached, because a thread can change its user between two requests.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use fuser::{InitFlags, KernelConfig};

use super::caller::{Caller, CallerIdMapping};
use crate::os::access::Credentials;
use crate::os::idmap::{self, ContainerMountNamespace, UNKNOWN_ID};

/// Whether the connection allows idmapped mounts.
#[derive(Default)]
pub(super) struct IdmappedMountSupport {
    is_allowed: AtomicBool,
    connection: AtomicU32,
}

impl IdmappedMountSupport {
    /// Records that `--allow-idmap` is on. Call this before the kernel's INIT.
    pub(super) fn allow(&self) {
        self.is_allowed.store(true, Ordering::Relaxed);
    }

    /// Records the number of the FUSE connection. Call this before the first request.
    pub(super) fn set_connection(&self, number: u32) {
        self.connection.store(number, Ordering::Relaxed);
    }

    /// Asks the kernel for idmapped mounts, if they are allowed.
    pub(super) fn negotiate(&self, config: &mut KernelConfig) {
        if self.is_allowed.load(Ordering::Relaxed)
            && config.add_capabilities(InitFlags::FUSE_ALLOW_IDMAP).is_err()
        {
            self.is_allowed.store(false, Ordering::Relaxed);
            log::warn!(
                "--allow-idmap has no effect, so pods with hostUsers: false cannot use this mount; it needs Linux 6.12 and --allow-other"
            );
        }
    }

    /// The caller of a request, without asking /proc.
    pub(super) fn caller(&self, req: &fuser::Request) -> Caller {
        let unknown =
            Caller { request: req.request_id().0, ..Caller::new(UNKNOWN_ID, UNKNOWN_ID, req.pid()) };
        if self.is_allowed.load(Ordering::Relaxed) {
            Caller {
                ids: CallerIdMapping::Withheld { connection: self.connection.load(Ordering::Relaxed) },
                ..unknown
            }
        } else {
            Caller { uid: req.uid().unwrap_or(UNKNOWN_ID), gid: req.gid().unwrap_or(UNKNOWN_ID), ..unknown }
        }
    }
}

impl Caller {
    /// Returns the caller with its user and group on the host. This is safe to call while serving a close.
    pub(in crate::fuse) fn with_host_ids(self) -> Caller {
        let CallerIdMapping::Withheld { .. } = self.ids else { return self };
        let (uid, gid) = idmap::filesystem_uid_and_gid_of(self.tid).unwrap_or((UNKNOWN_ID, UNKNOWN_ID));
        Caller { uid, gid, ids: CallerIdMapping::OfHost, ..self }
    }

    /// Adds the caller's host ids and its container. Never call it for a close: see [`ContainerMountNamespace::of`].
    pub(in crate::fuse) fn with_host_ids_and_container(self) -> Caller {
        let CallerIdMapping::Withheld { connection } = self.ids else { return self };
        let ids = ContainerMountNamespace::of(self.tid).map_or(CallerIdMapping::OfHost, |container| {
            CallerIdMapping::InContainer { container, connection }
        });
        Caller { ids, ..self.with_host_ids() }
    }

    /// The caller's credentials, for the permission checks that the daemon makes itself.
    pub(in crate::fuse) fn credentials(self) -> Credentials {
        let who = self.with_host_ids_and_container();
        let mapping = match who.ids {
            CallerIdMapping::InContainer { container, connection } => {
                container.idmap_of_fuse_mounts(connection)
            }
            CallerIdMapping::OfHost | CallerIdMapping::Withheld { .. } => None,
        };
        Credentials::through_idmap(mapping, who.uid, who.gid, who.tid)
    }
}
