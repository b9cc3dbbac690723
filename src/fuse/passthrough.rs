//! Negotiates FUSE passthrough, and tests whether the kernel accepts the store's files as backing files.
//!
//! # Memory limits of cgroups (docs/reference/operations.md)
//!
//! With passthrough, a value's pages in the page cache count for the cgroup of the engine that first uses them.
//! Without passthrough, a value that is written, or read at random, without O_DIRECT is cached twice, and the second copy
//! counts for the daemon's cgroup.
//! The kernel can reclaim both copies, but kubelet counts pages that were read twice as used memory.
//! vLLM and our adapters use O_DIRECT, which caches nothing.
//!
//! # GPUDirect Storage (docs/reference/operations.md)
//!
//! NVIDIA's library cuFile needs a block device, which a FUSE file lacks.
//! So vLLM's `FSOffloadingSpec` should refuse to start.
//! LMCache does not turn GDS off by itself, and its GDS backends at best copy the data through host memory.

use std::fs::File;
use std::os::fd::AsFd;
use std::path::Path;

use fuser::{BackingId, Config, Filesystem, InitFlags, KernelConfig, Request, Session, SessionACL};

use crate::config::MountSettings;
use crate::error::{Error, Kind, Result};
use crate::os::{device, mounts};
use crate::store::base::disk::Disk;
use crate::store::values::writer::ValueWriter;

/// Whether the kernel offers passthrough in its INIT.
pub(super) fn is_offered(config: &KernelConfig) -> bool {
    fail::fail_point!("kernel.passthrough", |_| false);
    config.capabilities().contains(InitFlags::FUSE_PASSTHROUGH)
}

/// Asks for passthrough in the answer to INIT. Returns whether the kernel offers it.
pub(super) fn negotiate(config: &mut KernelConfig, is_store_stacked: bool) -> bool {
    // The kernel stacks filesystems at most two deep. A depth of 1 leaves room for an overlay on top of the mount, but a
    // store that is on an overlay itself needs 2.
    let depth = if is_store_stacked { 2 } else { 1 };
    is_offered(config)
        && config.add_capabilities(InitFlags::FUSE_PASSTHROUGH).is_ok()
        && config.set_max_stack_depth(depth).is_ok()
}

/// Registers a backing file with a connection, releases it again, and returns the number that it had.
pub(super) fn try_register_backing_file(connection: impl AsFd, file: &File) -> Result<u32> {
    let number = BackingId::create_raw(&connection, file).map_err(|e| match e.raw_os_error() {
        Some(libc::EPERM) => Error::new(Kind::NotPermitted, "it needs root, with CAP_SYS_ADMIN"),
        _ => Error::os("the kernel refuses the store's files", e),
    })?;
    // The registered file would keep the drive busy for as long as any container holds the mount.
    if let Err(e) = device::close_backing(connection.as_fd(), number) {
        log::debug!("cannot release the file that tested passthrough: {e}");
    }
    Ok(number)
}

/// Tries passthrough on a temporary, detached mount. The number of event loops depends on the result, and must be chosen
/// before the real connection exists.
pub(super) fn probe_on_temporary_mount(store: &Path, disk: &Disk, writer: &ValueWriter) -> bool {
    let tried = || {
        let device = device::open_device()?;
        let _mount = mounts::create_detached_mount(&device, store, &MountSettings::default())
            .map_err(|e| Error::os("cannot mount", e))?;
        let trial = InitOnlyFilesystem { is_store_stacked: disk.may_be_on_stacked_filesystem() };
        let session = Session::from_fd(trial, device, SessionACL::Owner, Config::default());
        try_register_backing_file(
            session.map_err(|e| Error::os("cannot answer the kernel", e))?,
            &writer.create_unlinked_probe_file()?,
        )
    };
    tried().inspect_err(|e| log::debug!("a trial of passthrough failed: {e}")).is_ok()
}

/// A filesystem that only answers INIT.
struct InitOnlyFilesystem {
    is_store_stacked: bool,
}

impl Filesystem for InitOnlyFilesystem {
    fn init(&mut self, _req: &Request, config: &mut KernelConfig) -> std::io::Result<()> {
        negotiate(config, self.is_store_stacked);
        Ok(())
    }
}
