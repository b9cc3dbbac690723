//! INIT: what the daemon agrees on with the kernel.

use fuser::{InitFlags, KernelConfig};

use super::fs::Fs;
use crate::config::Passthrough;
use crate::fuse::{MAX_WRITE_BYTES, passthrough};
use crate::os::kernel;

/// What the mount asks of the kernel, where the kernel has it. Not `FUSE_ASYNC_DIO`: with it the kernel does not look at its cache
/// again after a direct write that nobody waits for, and whoever read meanwhile goes on reading the old bytes from there. Older daemons could
/// not take such a connection over either. `file_io/read_ahead.rs` makes large reads parallel without the flag.
const WANTED: [InitFlags; 14] = [
    InitFlags::FUSE_ATOMIC_O_TRUNC,
    InitFlags::FUSE_BIG_WRITES,
    InitFlags::FUSE_ASYNC_READ,
    InitFlags::FUSE_PARALLEL_DIROPS,
    InitFlags::FUSE_AUTO_INVAL_DATA,
    InitFlags::FUSE_DO_READDIRPLUS,
    InitFlags::FUSE_READDIRPLUS_AUTO,
    InitFlags::FUSE_NO_OPENDIR_SUPPORT,
    InitFlags::FUSE_CACHE_SYMLINKS,
    InitFlags::FUSE_DONT_MASK,
    InitFlags::FUSE_POSIX_ACL,
    InitFlags::FUSE_HANDLE_KILLPRIV_V2,
    InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP,
    // A file handle would fail once the kernel has dropped its inode. Without one, virtiofsd keeps descriptors.
    InitFlags::FUSE_NO_EXPORT_SUPPORT,
];
/// For each thread of the host's depth, the background requests that the kernel sends before it reads no further ahead.
const READS_AHEAD: usize = 16;

impl Fs {
    /// Answers the kernel's first message. An event loop that is added later gets one too, which changes nothing.
    pub(super) fn negotiate(&self, config: &mut KernelConfig) {
        if self.is_greeted.swap(true, std::sync::atomic::Ordering::Relaxed) {
            return;
        }
        // With this one the kernel checks permissions whatever the mount's options say.
        let unwanted = self.settings.only_root_sees_it().then_some(InitFlags::FUSE_POSIX_ACL);
        for flag in WANTED.into_iter().filter(|flag| Some(*flag) != unwanted) {
            if config.add_capabilities(flag).is_err() {
                log::info!("this kernel does not offer {flag:?}");
            } else if flag == InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP {
                self.cache.note_maps_uncached();
            }
        }
        self.idmap.negotiate(config);
        if config.set_max_write(MAX_WRITE_BYTES).is_err() {
            log::info!("cannot raise the maximum size of a FUSE write; using the kernel's default");
        }
        let congested = u16::try_from(READS_AHEAD * self.workers.depth().threads).unwrap_or(u16::MAX);
        // RELEASE is a background request, and a wait for a last close counts on its having been sent. Read-ahead keeps its own limit.
        if config.set_max_background(u16::MAX).and(config.set_congestion_threshold(congested)).is_err() {
            log::info!("background requests stay at the library's limit");
        }
        if !passthrough::is_offered(config) {
            kernel::note_missing(kernel::Feature::Passthrough);
        }
        let offered = self.settings.passthrough != Passthrough::Off
            && passthrough::negotiate(config, self.store.disk().is_stacked());
        self.opens.set_passthrough(offered);
    }
}
