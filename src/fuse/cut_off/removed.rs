//! Revokes the files that a removal has deleted while they were open for writing, so that a pool gives no removed byte.

use std::fs::File;
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use fuser::INodeNo;

use super::{
    DescriptorDisablingMethod, DescriptorRevoker, InodeAliasTarget, OwnMountPathAndDevice, WeakRevokerHandle,
};
use crate::error::{Error, Kind, Result};
use crate::fuse::kernel_cache::invalidate::Invalidation;
use crate::fuse::open_files::table::Handle;
use crate::key::Tenant;
use crate::os;
use crate::store::values::survivors::descriptors::FuseConnectionAndInode;

/// How long one attempt at a removal waits for one file. A failed attempt is repeated.
const REVOCATION_TIMEOUT: Duration = Duration::from_secs(10);

impl WeakRevokerHandle {
    pub(super) fn revoke_writers(&self, tenants: &[Tenant]) -> Result<()> {
        let Some(revoker) = self.revoker.upgrade() else { return Ok(()) };
        for handle in revoker.shared.opens.handles().into_values() {
            if tenants.contains(&handle.open.tenant_epoch.tenant) && writes_readable_removed_file(&handle) {
                self.run_in_time(move |revoker, route| revoker.revoke_handle(&handle, route))?;
            }
        }
        self.revoke_inherited_writers(tenants)
    }

    /// Revokes the files that were opened under an earlier daemon.
    pub(super) fn revoke_inherited_writers(&self, tenants: &[Tenant]) -> Result<()> {
        let Some(revoker) = self.revoker.upgrade() else { return Ok(()) };
        // The store's list of open files lacks one that was opened just before a crash, but the journal has its inode.
        let adopted_holder = |id| {
            Some(FuseConnectionAndInode {
                connection: self.connection?,
                inode: revoker.shared.inodes.adopted_file_number(id)?,
            })
        };
        for (file, holders) in revoker.store.survivors.readable_written_files(tenants, adopted_holder) {
            // The descriptors of an earlier mount are out of reach.
            if holders.iter().all(|holder| Some(holder.connection) == self.connection) {
                let inodes = holders.iter().map(|holder| INodeNo(holder.inode)).collect();
                self.run_in_time(move |revoker, route| revoker.revoke_inherited(&file, inodes, route))?;
            }
        }
        Ok(())
    }

    /// The call on the daemon's own mount may need a directory's lock, whose holder waits for this removal.
    fn run_in_time(
        &self,
        revoke: impl FnOnce(&DescriptorRevoker, &OwnMountPathAndDevice) -> Result<()> + Send + 'static,
    ) -> Result<()> {
        let Some((revoker, route)) = self.upgrade_to_revoker_and_path() else { return Ok(()) };
        let (sender, outcome) = mpsc::channel();
        Arc::clone(&revoker).aliases.pool.run(move || _ = sender.send(revoke(&revoker, &route)));
        let done = outcome.recv_timeout(REVOCATION_TIMEOUT).unwrap_or_else(|_| Err(too_slow()));
        done.map_err(|e| e.context("cannot revoke a file that is open for writing (close it)"))
    }
}

fn writes_readable_removed_file(handle: &Handle) -> bool {
    let can_read = match &handle.writing {
        // The other descriptors of this inode only read the old value.
        Some(writing) if handle.is_overwriting_through_old_inode() => {
            writing.state(|write| write.is_read_write)
        }
        _ => handle.open.uses.cut.is_readable.load(Ordering::SeqCst),
    };
    can_read && handle.check_not_cancelled_by_removal().is_err()
}

fn too_slow() -> Error {
    Error::new(Kind::Busy, "the kernel does not answer")
}

impl DescriptorRevoker {
    fn revoke_handle(&self, handle: &Handle, route: &OwnMountPathAndDevice) -> Result<()> {
        let open = &handle.open;
        if !open.uses.cut.is_revoked.load(Ordering::SeqCst) {
            // Without passthrough, a memory map has pages of the kernel's inode, which no invalidation reaches later.
            if open.backing.is_none() {
                self.shared.cache.queue_awaited_invalidation(Invalidation::Inode {
                    ino: self.shared.inodes.number(open.node),
                });
                if !self.shared.cache.wait_for_request_blocking_invalidations(REVOCATION_TIMEOUT) {
                    return Err(too_slow());
                }
            }
            let target = InodeAliasTarget::Node(open.node, DescriptorDisablingMethod::Revoke);
            let revoked = self.make_syscall_on_inode_alias(target, route);
            if self.shared.opens.open_inode_of(open.node).is_none() {
                return Ok(());
            }
            revoked?;
            open.uses.cut.is_revoked.store(true, Ordering::SeqCst);
        }
        // With passthrough, a memory map has the pages of the store's file.
        os::truncate(&**handle.file.file_after_write_blocking(), 0)
    }

    fn revoke_inherited(
        &self,
        file: &File,
        inodes: Vec<INodeNo>,
        route: &OwnMountPathAndDevice,
    ) -> Result<()> {
        for ino in inodes {
            self.make_syscall_on_inode_alias(InodeAliasTarget::Earlier(ino), route)?;
        }
        os::truncate(file, 0)
    }
}
