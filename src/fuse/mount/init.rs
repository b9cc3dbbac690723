//! INIT: what the daemon agrees on with the kernel.

use fuser::{InitFlags, KernelConfig};

use super::fs::Fs;
use crate::config::Passthrough;
use crate::fuse::{MAX_WRITE_BYTES, passthrough};
use crate::os::kernel;

/// The capabilities that fuser asks for by itself, and the mount declines. With `FUSE_ASYNC_DIO`, the kernel does not
/// invalidate its page cache after an asynchronous direct write, so a concurrent reader would keep seeing old bytes.
/// `file_io/read_ahead.rs` makes large reads parallel without it. Neither may change while a connection lives.
const DECLINED_CAPABILITIES: InitFlags = InitFlags::FUSE_ASYNC_DIO.union(InitFlags::FUSE_SETXATTR_EXT);
/// The capabilities that the mount asks for.
const WANTED_CAPABILITIES: [InitFlags; 14] = [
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
    // name_to_handle_at(2) handles would fail once the kernel drops the inode. Without them, virtiofsd keeps descriptors.
    InitFlags::FUSE_NO_EXPORT_SUPPORT,
];
/// Multiplied by the threads that one tenant may use, this gives FUSE's congestion threshold, at which read-ahead stops.
const BACKGROUND_REQUESTS_PER_THREAD: usize = 16;

impl Fs {
    /// Answers INIT. An event loop that is added later gets a fake INIT, which changes nothing.
    pub(super) fn negotiate(&self, config: &mut KernelConfig) {
        if self.is_greeted.swap(true, std::sync::atomic::Ordering::Relaxed) {
            return;
        }
        config.remove_capabilities(DECLINED_CAPABILITIES);
        // With `FUSE_POSIX_ACL`, the kernel checks permissions whatever the mount's options say.
        let unwanted = self.shared.settings.only_root_sees_it().then_some(InitFlags::FUSE_POSIX_ACL);
        for flag in WANTED_CAPABILITIES.into_iter().filter(|flag| Some(*flag) != unwanted) {
            if config.add_capabilities(flag).is_err() {
                log::info!("this kernel does not offer {flag:?}");
            } else if flag == InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP {
                self.shared.cache.note_direct_io_mmap_supported();
            }
        }
        self.idmap.negotiate(config);
        if config.set_max_write(MAX_WRITE_BYTES).is_err() {
            log::info!("cannot raise the maximum size of a FUSE write; using the kernel's default");
        }
        let congested =
            u16::try_from(BACKGROUND_REQUESTS_PER_THREAD * self.shared.workers.tenant_concurrency().threads)
                .unwrap_or(u16::MAX);
        // No limit may delay a RELEASE, since the daemon waits for last closes. The congestion threshold still limits
        // read-ahead.
        if config.set_max_background(u16::MAX).and(config.set_congestion_threshold(congested)).is_err() {
            log::info!("background requests stay at the library's limit");
        }
        if !passthrough::is_offered(config) {
            kernel::mark_feature_missing(kernel::FuseKernelFeature::Passthrough);
        }
        let offered = self.shared.settings.passthrough != Passthrough::Off
            && passthrough::negotiate(config, self.store.disk.may_be_on_stacked_filesystem());
        self.shared.opens.set_passthrough(offered);
    }
}
